"""Whether the certificates of a node fit the addresses that it gives to others.

A node with a wrong certificate would lead partitions that no client can reach, so it does not
start. It only warns where such a certificate may be intended: if it does not check names itself, or
if only clients use the listener and another authority has issued it.
"""

from __future__ import annotations

import os
import ssl
from collections.abc import Iterator, Mapping
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final, NamedTuple

from raftlog.config.node import Settings
from raftlog.config.security import HTTPS, SecuritySettings
from raftlog.errors import ConfigError
from raftlog.network.security.certificates import OwnCertificate
from raftlog.network.security.keystores import read_stores
from raftlog.text.shell import shell_command

AUTHORITY_NAME: Final = "raftlog cluster"  # The name of the authority that `--secure` creates.
AUTHORITY_PLACE: Final = ("security", "ca.pem")
EXPIRY_WARNING_S: Final = 30 * 24 * 3600
NO_HOSTS: Final = ("", "0.0.0.0", "::")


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
    """The listeners of a node, each with the name or address by which others connect to it."""
    found = (
        [(end.listener, end.host) for end in settings.advertised_endpoints]
        if settings.is_broker
        else []
    )
    if settings.is_controller:
        own = [voter.host for voter in settings.voters if voter.node_id == settings.node_id]
        found.append(
            (
                settings.controller_listener_names[0],
                own[0] if own else settings.controller_endpoint.host,
            )
        )
    return [(listener, host) for listener, host in found if host not in NO_HOSTS]


def hosts_of(settings: Settings) -> list[str]:
    """All names and addresses of a node in its settings."""
    metrics = (settings.metrics_listener or "").rpartition(":")[0].strip("[]")
    hosts = (
        *(host for _, host in advertised_hosts(settings)),
        *(end.host for end in settings.endpoints),
        metrics,
    )
    return list(dict.fromkeys(host for host in hosts if host not in NO_HOSTS))


def flaws_of(settings: Settings, config: Path, *, now_s: float) -> list[Flaw]:
    """Examine the certificates of a node, whose .properties file is `config`.

    Files that can't be used are reported when the node loads them.
    """
    flaws: dict[str, Flaw] = {}
    for listener, host in advertised_hosts(settings):
        if settings.protocol_of(listener).has_tls:
            for flaw in _flaws_of_listener(
                settings, config.absolute(), listener=listener, host=host, now_s=now_s
            ):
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
    # A node does not need the key of the authority.
    has_key = os.path.exists(Path(own.ssl_truststore_location or "").parent / "ca.key")
    issue = (
        "raftlog",
        "certificates",
        "issue",
        "-c",
        config,
        *(() if has_key else ("--authority-key", "FILE")),
    )
    try:
        certificate = OwnCertificate(own)
    except (ConfigError, ssl.SSLError):
        is_secure = Path(own.ssl_truststore_location or "").parts[-2:] == AUTHORITY_PLACE
        if is_secure and path and not own.ssl_keystore_key and not os.path.lexists(path):
            yield Flaw(
                f"the certificate {path} is missing",
                "Issue a new one",
                shell_command(*issue),
                path,
                stops_node=True,
            )
        return
    fields = certificate.fields()
    is_ours = not own.ssl_keystore_key and fields.get("issuer") == (
        (("commonName", AUTHORITY_NAME),),
    )
    is_checked = own.ssl_endpoint_identification_algorithm.lower() == HTTPS
    if is_checked and certificate.is_wrong_for(host):
        names = ", ".join(names_in(fields))
        text = f"the certificate in {path} is not valid for {host}, the address of this node" + (
            f", but for {names}" if names else ""
        )
        if is_ours:
            yield Flaw(
                text,
                "Correct the address, or issue a new certificate",
                shell_command(*issue, "--host", host),
                path,
                stops_node=True,
            )
        else:
            advice = (
                "Get one for this address from your authority. If nobody checks names, "
                "set ssl.endpoint.identification.algorithm to nothing"
            )
            yield Flaw(
                text,
                advice,
                "",
                path,
                stops_node=listener
                in (settings.inter_broker_listener_name, *settings.controller_listener_names),
            )
    if (
        last_s := _end_of_authority(own, fields.get("issuer"))
    ) is not None and last_s < now_s + EXPIRY_WARNING_S:
        trusted = (
            "ssl.truststore.certificates"
            if own.ssl_truststore_certificates
            else own.ssl_truststore_location or ""
        )
        advice = (
            "Renew it on each node, and give clients the new one"
            if is_ours
            else "Get its new certificate, also for the clients"
        )
        command = shell_command(*issue, "--renew-authority") if is_ours else ""
        yield Flaw(
            f"the authority in {trusted} {_expiry(last_s, now_s)}",
            advice,
            command,
            trusted,
            is_urgent=last_s < now_s,
        )
    if (
        "notAfter" in fields
        and (end_s := ssl.cert_time_to_seconds(fields["notAfter"])) < now_s + EXPIRY_WARNING_S
    ):
        text = f"the certificate in {path} {_expiry(end_s, now_s)}"
        advice, command = (
            ("Renew it", shell_command(*issue))
            if is_ours
            else ("Get a new one from your authority", "")
        )
        yield Flaw(text, advice, command, path, is_urgent=end_s < now_s)


def _expiry(end_s: float, now_s: float) -> str:
    return (
        f"{'has expired' if end_s < now_s else 'expires'} on "
        f"{datetime.fromtimestamp(end_s, UTC):%Y-%m-%d}"
    )


def _end_of_authority(settings: SecuritySettings, issuer: object) -> float | None:
    """When the last trusted certificate of this issuer ends, or else the last of all.

    None if the settings trust no authority.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    if trusted := read_stores(settings).trusted:
        context.load_verify_locations(cadata=trusted)
    found: list[dict[str, Any]] = context.get_ca_certs()
    return max(
        (
            ssl.cert_time_to_seconds(each["notAfter"])
            for each in [one for one in found if one["subject"] == issuer] or found
        ),
        default=None,
    )


def names_in(fields: Mapping[str, Any]) -> list[str]:
    """The names and addresses for which a certificate is valid."""
    return [
        name for kind, name in fields.get("subjectAltName", ()) if kind in ("DNS", "IP Address")
    ]
