"""Warns of client properties that have no effect on sending or reading records.

Producers and consumers often share one file, so the settings of the other side get no warning.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from . import partitioners

# The next three tuples hold prefixes of property names.
OF_LOGINS: Final = ("sasl.", "schema.registry.", "basic.auth.", "bearer.auth.")
OF_PRODUCERS: Final = (
    "acks",
    "request.required.acks",
    "batch.",
    "buffer.memory",
    "compression.",
    "delivery.",
    "enable.idempotence",
    "linger.ms",
    "max.block.ms",
    "max.in.flight",
    "max.request.size",
    "message.timeout.ms",
    "partitioner",
    "queue.buffering.",
    "retries",
    "sticky.partitioning.",
    "transaction",
    "key.serializer",
    "value.serializer",
)
OF_CONSUMERS: Final = (
    "auto.commit.",
    "auto.offset.",
    "check.crcs",
    "enable.auto.",
    "enable.partition.eof",
    "fetch.",
    "group.",
    "heartbeat.",
    "isolation.level",
    "max.partition.fetch.",
    "max.poll.",
    "partition.assignment.",
    "queued.",
    "session.timeout.ms",
    "key.deserializer",
    "value.deserializer",
)
SAME_VALUES: Final = {"acks": {"all", "-1"}}  # Values of a property that mean the same.
ALWAYS: Final = {"client.dns.lookup": "use_all_dns_ips"}  # All connections work like this.
FIXES: Final = {
    "partitioner.class": f"write {partitioners.PROPERTY}=java for Java's default partitioner"
}


def warn_for_producer(
    properties: Mapping[str, str], settings: Mapping[str, object], warn: Callable[[str], object]
) -> None:
    """Warn of the properties that a producer with these `settings` ignores.

    A property that has the same value as the producer's setting gets no warning.
    """
    ignored = []
    for name, value in _not_for_connections(properties).items():
        is_in_effect = name == partitioners.PROPERTY or (
            name in settings and _is_same(name, value, settings[name])
        )
        if not is_in_effect and not name.startswith(OF_CONSUMERS):
            ignored.append(name)
    _warn(ignored, "sending", warn)


def warn_for_reader(properties: Mapping[str, str], warn: Callable[[str], object]) -> None:
    """Warn of the properties that a reader ignores."""
    unused = _not_for_connections(properties).keys() - {"max.poll.interval.ms"}
    ignored = [name for name in unused if not name.startswith(OF_PRODUCERS)]
    _warn(ignored, "reading", warn)


def _not_for_connections(properties: Mapping[str, str]) -> dict[str, str]:
    """Return the properties that neither a connection nor a login uses."""
    if not properties:  # Commands start faster without these imports.
        return {}
    from raftlog.base.config.node import KEYS
    from raftlog.clients.connection.properties import DECISIVE

    def is_used(name: str) -> bool:
        is_for_tls = name.startswith("ssl.") and name in KEYS
        return (
            name in DECISIVE
            or name.startswith(OF_LOGINS)
            or is_for_tls
            or ALWAYS.get(name) == properties[name]
        )

    return {name: value for name, value in properties.items() if not is_used(name)}


def _is_same(name: str, given: str, used: object) -> bool:
    both = {given.lower(), str(used).lower()}
    return len(both) == 1 or both <= SAME_VALUES.get(name, set())


def _warn(names: list[str], activity: str, warn: Callable[[str], object]) -> None:
    """Name the ignored properties in one warning. Their values may be secret, and are not shown."""
    if names:
        fixes = "".join(f"; {FIXES[name]}" for name in names if name in FIXES)
        warn(
            f"these client properties have no effect on {activity}, which only options control: "
            f"{', '.join(sorted(names))}{fixes}"
        )
