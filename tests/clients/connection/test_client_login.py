"""Client properties for a protected cluster, for the command line and for librdkafka."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftlog.base.errors import ConfigError
from raftlog.clients.connection.login import ClientLogin
from raftlog.ops.local.security.authority import Authority

JAAS = 'Module required username="alice" password="secret";'


def test_properties_of_java_and_of_librdkafka(tmp_path: Path) -> None:
    authority = Authority.create("test")
    (tmp_path / "ca.pem").write_text(authority.certificate)
    own = authority.issue("alice")
    (tmp_path / "alice.pem").write_text(own)
    common = {"security.protocol": "SASL_SSL", "sasl.mechanism": "SCRAM-SHA-512", "client.id": "x"}
    java = {
        "ssl.truststore.location": str(tmp_path / "ca.pem"),
        "ssl.truststore.type": "PEM",
        "sasl.jaas.config": JAAS,
    }
    native = {
        "ssl.ca.location": str(tmp_path / "ca.pem"),
        "sasl.username": "alice",
        "sasl.password": "secret",
    }
    expected = {
        "security.protocol": "SASL_SSL",
        "sasl.mechanism": "SCRAM-SHA-512",
        "sasl.username": "alice",
        "sasl.password": "secret",
        "ssl.endpoint.identification.algorithm": "https",
        "ssl.ca.pem": authority.certificate,
    }
    assert (
        ClientLogin(common | java).librdkafka()
        == ClientLogin(common | native).librdkafka()
        == expected
    )
    with_certificate = ClientLogin(
        {"security.protocol": "ssl", "ssl.keystore.location": str(tmp_path / "alice.pem")}
    )
    assert with_certificate.librdkafka()["ssl.key.pem"] == own
    files = {
        "ssl.key.location": str(tmp_path / "alice.pem"),
        "ssl.certificate.location": str(tmp_path / "alice.pem"),
    }
    assert own in ClientLogin({"security.protocol": "ssl"} | files).librdkafka()["ssl.key.pem"]
    assert ClientLogin({}).librdkafka() == {"security.protocol": "PLAINTEXT"}


@pytest.mark.parametrize(
    ("properties", "problem"),
    [
        ({"security.protocol": "TLS"}, "'TLS' is not one of PLAINTEXT"),
        ({"security.protocol": "SASL_PLAINTEXT"}, "sasl.mechanism 'GSSAPI' is not one of PLAIN"),
        (
            {"security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": "PLAIN"},
            "no username and password",
        ),
        (
            {"security.protocol": "SSL", "ssl.truststore.location": "/no/such"},
            "can't read /no/such",
        ),
    ],
)
def test_wrong_properties(properties: dict[str, str], problem: str) -> None:
    with pytest.raises(ConfigError, match=problem):
        ClientLogin(properties)
