"""A PURE check of the limits by which brokers refuse new connections."""

from __future__ import annotations

from collections.abc import Iterator

from raftlog.base.protocol.health_report import (
    CONNECTION_RATE,
    MAX_CONNECTIONS,
    MAX_CONNECTIONS_PER_IP,
    Refusal,
)
from raftlog.base.text.display import counted, duration_text
from raftlog.base.text.shell import shell_command

from ..facts import Facts
from ..findings import Finding, Fix, Level


def check_refused_clients(facts: Facts) -> Iterator[Finding]:
    """Report brokers that refuse new clients because of a limit on connections."""
    for node, report in sorted((facts.health or {}).items()):
        for refusal in report.refusals:
            # Without a number of connections, the limit does what its operator has asked for.
            is_intended = bool(refusal.host) and not refusal.allowed
            clients = f"new clients from {refusal.host}" if refusal.host else "new clients"
            yield Finding(
                Level.WARNING if is_intended else Level.PROBLEM,
                f"broker {node} refuses {clients}: {_cause(refusal)}",
                f"The latest refusal was {duration_text(refusal.ago_ms / 1000)} ago. "
                f"Connected clients continue. {_advice(refusal)}",
                _fixes(node, refusal),
                (f"broker {node}", *filter(None, [refusal.host])),
            )


def _cause(refusal: Refusal) -> str:
    connections = counted(refusal.used, "connection")
    if refusal.limit == CONNECTION_RATE:
        return f"they connect more often than the quota {CONNECTION_RATE} allows"
    if not refusal.listener:
        return f"it has {connections}, and its limit of open files allows {refusal.allowed:,}"
    origin = " from there" if refusal.host else ""
    return (
        f"listener {refusal.listener} has {connections}{origin}, "
        f"and {refusal.limit} allows {refusal.allowed:,}"
    )


def _advice(refusal: Refusal) -> str:
    if refusal.limit == CONNECTION_RATE:
        return "Look for a client that connects for each request, or raise the quota."
    if refusal.limit == MAX_CONNECTIONS_PER_IP:
        return (
            "Look for a client there that leaks connections, or give the address "
            "a higher limit in max.connections.per.ip.overrides."
        )
    if refusal.listener:
        return "Look for a client that leaks connections, or raise the limit."
    return (
        "Look for a client that leaks connections, or raise the limit of open files "
        "(ulimit -Hn, LimitNOFILE) and restart the node."
    )


def _fixes(node: int, refusal: Refusal) -> tuple[Fix, ...]:
    if refusal.limit != MAX_CONNECTIONS:
        return ()
    setting = f"{MAX_CONNECTIONS}={max(2 * refusal.used, 100)}"
    command = shell_command("raftlog", "configs", "set", "broker", str(node), setting)
    return (Fix(command, "raises the limit"),)
