"""Users from the names in certificates.

The expected values are those of Kafka's SslPrincipalMapper.
"""

from __future__ import annotations

import pytest

from raftlog.base.errors import ConfigError
from raftlog.node.core.security.certificate_names import CertificateNames

RULES = (
    r"RULE:^CN=(.*?),OU=ServiceUsers.*$/$1/,RULE:^CN=(.*?),OU=(.*?),O=(.*?)$/$1@$2/L, "
    r"RULE:^.*[Cc][Nn]=([a-zA-Z0-9.]*).*$/$1/U,DEFAULT"
)


@pytest.mark.parametrize(
    ("rules", "name", "user"),
    [
        (RULES, "CN=Duke,OU=ServiceUsers,O=Org,C=US", "Duke"),
        (RULES, "CN=Duke,OU=SME,O=mycp", "duke@sme"),
        (RULES, "cn=Duke,OU=JavaSoft", "DUKE"),
        (RULES, "OU=JavaSoft,O=Sun", "OU=JavaSoft,O=Sun"),
        ("DEFAULT", "CN=a", "CN=a"),
        ("RULE:^CN=(.*?)$/$1@$4/", "CN=a", "a@$4"),
        (r"RULE:^CN=a\/b$/x\/y/", "CN=a/b", r"x/y"),
        ("RULE:^CN=b$/x/", "CN=a", None),
    ],
)
def test_rules(rules: str, name: str, user: str | None) -> None:
    assert CertificateNames(rules).user(name) == user


@pytest.mark.parametrize("rules", ["DEFAULT,x", "RULE:a", "RULE:a/b", "RULE:(/a/"])
def test_wrong_rules(rules: str) -> None:
    with pytest.raises(ConfigError, match=r"ssl\.principal\.mapping\.rules"):
        CertificateNames(rules)
