"""Checks that the TLS certificates of a node match its advertised addresses and have not expired.

A node with a certificate for the wrong host would lead partitions that no client can reach, so it
does not start. Such a certificate may be intended in two cases. If the node does not verify host
names itself, it skips this check. If only clients use the listener and another authority has issued
the certificate, it only warns. An expiry is always only a warning.
"""

from __future__ import annotations

import os
import ssl
from collections.abc import Iterator, Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final, NamedTuple

from raftlog.base.config.node import Settings
from raftlog.base.config.security import HTTPS, SecuritySettings
from raftlog.base.errors import ConfigError
from raftlog.base.protocol.health_limits import EXPIRY_WARNING_S
from raftlog.base.text.shell import shell_command
from raftlog.node.network.security.certificates import OwnCertificate
from raftlog.node.network.security.keystores import read_apart, read_stores

AUTHORITY_NAME: Final = "raftlog cluster"  # The name of the authority that `--secure` creates.
AUTHORITY_PLACE: Final = ("security", "ca.pem")
WILDCARD_HOSTS: Final = ("", "0.0.0.0", "::")

# The words of the command that issues a new certificate, or None if another authority issues it.
type IssueCommand = Sequence[str | Path] | None


class Flaw(NamedTuple):
    """Something wrong with a certificate.

    `command` corrects it; it is empty if the certificate is from another authority.
    """

    text: str
    advice: str
    command: str
    path: str
    stops_node: bool = False
    is_urgent: bool = True  # Connections fail now.

    def __str__(self) -> str:
        return f"{self.text}. {self.advice}" + (f": `{self.command}`" if self.command else "")


def advertised_hosts(settings: Settings) -> list[tuple[str, str]]:
    """Return the listeners of a node, each with the host by which others connect to it."""
    found: list[tuple[str, str]] = []
    if settings.is_broker:
        found += [(endpoint.listener, endpoint.host) for endpoint in settings.advertised_endpoints]
    if settings.is_controller:
        voter_hosts = [voter.host for voter in settings.voters if voter.node_id == settings.node_id]
        controller_host = voter_hosts[0] if voter_hosts else settings.controller_endpoint.host
        found.append((settings.controller_listener_names[0], controller_host))
    return [(listener, host) for listener, host in found if host not in WILDCARD_HOSTS]


def hosts_of(settings: Settings) -> list[str]:
    """Return all host names and addresses of a node that its settings contain."""
    metrics = (settings.metrics_listener or "").rpartition(":")[0].strip("[]")
    hosts = (
        *(host for _, host in advertised_hosts(settings)),
        *(end.host for end in settings.endpoints),
        metrics,
    )
    return list(dict.fromkeys(host for host in hosts if host not in WILDCARD_HOSTS))


def flaws_of(settings: Settings, config: Path, *, now_s: float) -> list[Flaw]:
    """Examine the certificates of a node, whose .properties file is `config`.

    Files that can't be used are reported when the node loads them.
    """
    flaws: dict[str, Flaw] = {}
    for listener, host in advertised_hosts(settings):
        if not settings.protocol_of(listener).has_tls:
            continue
        for flaw in _flaws_of_listener(
            settings, config.absolute(), listener=listener, host=host, now_s=now_s
        ):
            # Listeners may share a certificate. Report each flaw once, as fatal if it is for any.
            if flaw.stops_node or flaw.text not in flaws:
                flaws[flaw.text] = flaw
    return sorted(flaws.values(), key=lambda flaw: (not flaw.stops_node, not flaw.is_urgent))


def _flaws_of_listener(
    settings: Settings, config: Path, *, listener: str, host: str, now_s: float
) -> Iterator[Flaw]:
    own = settings.for_listener(listener)
    path = (
        "ssl.keystore.certificate.chain"
        if own.ssl_keystore_key
        else own.ssl_keystore_location or ""
    )
    truststore = Path(own.ssl_truststore_location or "")
    issue: list[str | Path] = ["raftlog", "certificates", "issue", "-c", config]
    # A node runs without the authority's key, so the operator may keep that elsewhere.
    if not os.path.exists(truststore.parent / "ca.key"):
        issue += ["--authority-key", "FILE"]

    try:
        stores = read_stores(own)
        certificate = OwnCertificate(own, stores)
    except ConfigError, ssl.SSLError:
        trusts_our_authority = truststore.parts[-2:] == AUTHORITY_PLACE
        if trusts_our_authority and path and not own.ssl_keystore_key and not os.path.lexists(path):
            text = f"the certificate {path} is missing"
            yield Flaw(text, "Issue a new one", shell_command(*issue), path, stops_node=True)
        return
    fields = certificate.fields()
    issuer = fields.get("issuer")
    is_ours = not own.ssl_keystore_key and issuer == ((("commonName", AUTHORITY_NAME),),)
    issue_command = issue if is_ours else None

    checks_names = own.ssl_endpoint_identification_algorithm.lower() == HTTPS
    if checks_names and certificate.is_wrong_for(host):
        node_listeners = (settings.inter_broker_listener_name, *settings.controller_listener_names)
        yield _wrong_host(
            path, host, fields, issue_command, is_used_by_nodes=listener in node_listeners
        )

    warning_s = now_s + EXPIRY_WARNING_S
    authority_end_s = _end_of_authority(stores.trusted, issuer)
    if authority_end_s is not None and authority_end_s < warning_s:
        yield _expiring_authority(own, issue_command, end_s=authority_end_s, now_s=now_s)
    if "notAfter" in fields:
        end_s = ssl.cert_time_to_seconds(fields["notAfter"])
        if end_s < warning_s:
            yield _expiring_certificate(path, issue_command, end_s=end_s, now_s=now_s)


def _wrong_host(
    path: str,
    host: str,
    fields: Mapping[str, Any],
    issue_command: IssueCommand,
    *,
    is_used_by_nodes: bool,
) -> Flaw:
    text = f"the certificate in {path} is not valid for {host}, the address of this node"
    if names := ", ".join(names_in(fields)):
        text += f", but for {names}"
    if issue_command is not None:
        advice = "Correct the address, or issue a new certificate"
        command = shell_command(*issue_command, "--host", host)
        return Flaw(text, advice, command, path, stops_node=True)
    advice = (
        "Get one for this address from your authority. If nobody checks names, "
        "set ssl.endpoint.identification.algorithm to nothing"
    )
    return Flaw(text, advice, "", path, stops_node=is_used_by_nodes)


def _expiring_authority(
    settings: SecuritySettings, issue_command: IssueCommand, *, end_s: float, now_s: float
) -> Flaw:
    if settings.ssl_truststore_certificates:
        path = "ssl.truststore.certificates"
    else:
        path = settings.ssl_truststore_location or ""
    if issue_command is not None:
        advice = "Renew it on each node, and give clients the new one"
        command = shell_command(*issue_command, "--renew-authority")
    else:
        advice = "Get its new certificate, also for the clients"
        command = ""
    text = f"the authority in {path} {_expiry(end_s, now_s)}"
    return Flaw(text, advice, command, path, is_urgent=end_s < now_s)


def _expiring_certificate(
    path: str, issue_command: IssueCommand, *, end_s: float, now_s: float
) -> Flaw:
    if issue_command is not None:
        advice = "Renew it"
        command = shell_command(*issue_command)
    else:
        advice = "Get a new one from your authority"
        command = ""
    text = f"the certificate in {path} {_expiry(end_s, now_s)}"
    return Flaw(text, advice, command, path, is_urgent=end_s < now_s)


def _expiry(end_s: float, now_s: float) -> str:
    return (
        f"{'has expired' if end_s < now_s else 'expires'} on "
        f"{datetime.fromtimestamp(end_s, UTC):%Y-%m-%d}"
    )


def expiry_s_of(settings: SecuritySettings) -> float | None:
    """Return when a listener's certificate or its authority expires, whichever is first.

    Call it in a thread. Raises ConfigError and ssl.SSLError.
    """
    stores = read_apart(settings)
    fields = OwnCertificate(settings, stores).fields()
    if "notAfter" not in fields:
        return None
    end_s = ssl.cert_time_to_seconds(fields["notAfter"])
    return min(end_s, _end_of_authority(stores.trusted, fields.get("issuer")) or end_s)


def _end_of_authority(trusted: str, issuer: object) -> float | None:
    """Return when the last trusted certificate of this issuer expires.

    If none is of this issuer, all trusted certificates count. Return None if there are none.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    if trusted:
        context.load_verify_locations(cadata=trusted)
    found: list[dict[str, Any]] = context.get_ca_certs()
    of_issuer = [certificate for certificate in found if certificate["subject"] == issuer]
    ends_s = (ssl.cert_time_to_seconds(each["notAfter"]) for each in of_issuer or found)
    return max(ends_s, default=None)


def names_in(fields: Mapping[str, Any]) -> list[str]:
    """Return the host names and addresses for which a certificate is valid."""
    return [
        name for kind, name in fields.get("subjectAltName", ()) if kind in ("DNS", "IP Address")
    ]
