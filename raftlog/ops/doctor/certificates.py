"""Checks the certificates and addresses of nodes, from their files and from connection errors."""

from __future__ import annotations

import errno
import socket
import time
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

from .facts import Damage, Facts
from .findings import Finding, Fix, Level

if TYPE_CHECKING:
    from raftlog.base.config.node import Settings


def damages_of_addresses(config: Path, settings: Settings) -> Iterator[Damage]:
    """Report what is wrong with the addresses and certificates of a node on this machine."""
    from raftlog.node.server.own_certificate import flaws_of

    for host in dict.fromkeys(endpoint.host for endpoint in settings.endpoints):
        if _is_foreign(host):
            text = (
                f"node {settings.node_id} listens on {host}, "
                "which is not an address of this machine"
            )
            meaning = (
                "The node can't start here. If the machine has a new address, "
                f"write it into {config}."
            )
            yield Damage(text, meaning, path=str(config))
    for flaw in flaws_of(settings, config, now_s=time.time()):
        effect = "Clients that check it can't connect" + ("" if flaw.is_urgent else " after that")
        meaning = f"{'The node does not start' if flaw.stops_node else effect}. {flaw.advice}."
        yield Damage(flaw.text, meaning, flaw.command, path=flaw.path, is_problem=flaw.is_urgent)


def _is_foreign(host: str) -> bool:
    """True for an IP address that this machine does not have. Names are not looked up."""
    try:
        family, kind, _, _, address = socket.getaddrinfo(
            host, 0, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST
        )[0]
        with socket.socket(family, kind) as probe:
            probe.bind(address)
    except (OSError, UnicodeError) as error:
        return getattr(error, "errno", None) == errno.EADDRNOTAVAIL
    return False


def check_certificates(facts: Facts) -> Iterator[Finding]:
    """PURE. Report nodes that can't be reached because of their certificates or addresses."""
    for damage in facts.address_damages:
        fixes = (Fix(damage.command),) if damage.command else ()
        yield Finding(
            Level.PROBLEM if damage.is_problem else Level.WARNING,
            damage.text,
            damage.meaning,
            fixes,
            (damage.path,),
        )
    for node, broker in sorted((facts.brokers or {}).items()):
        if broker.certificate_problem is not None:
            fix = Fix(
                "raftlog certificates issue -c FILE",
                f"on the machine of node {node}, if the cluster was created with --secure",
            )
            yield Finding(
                Level.PROBLEM,
                f"the certificate of {broker} is refused: {broker.certificate_problem.rstrip('.')}",
                (
                    "Clients can't use the partitions that it leads. "
                    "It needs a certificate that is valid for this address."
                ),
                (fix,) if facts.is_raftlog else (),
                (f"broker {node}",),
            )
