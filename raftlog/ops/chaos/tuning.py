"""The settings in which a tuned run differs from the defaults, and their description.

Tuning makes sessions expire, segments roll and clients give up within a run of one minute. But it
hides the pauses that users would see. So the scenarios of failovers have `tuned = false`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

type Settings = Mapping[str, int]

# Short, so that a client soon finds the successor of a leader that does not respond.
METADATA_REFRESH_MS: Final = 400

NODES: Final[Mapping[str, str]] = {
    "replica.lag.time.max.ms": "4000",
    "leader.imbalance.check.interval.seconds": "10",
    "offsets.topic.num.partitions": "6",
    "transaction.state.log.num.partitions": "6",
    "group.initial.rebalance.delay.ms": "0",
    "log.segment.bytes": "1048576",
    "log.flush.offset.checkpoint.interval.ms": "5000",
}
LIBRDKAFKA: Final[Settings] = {
    "reconnect.backoff.max.ms": 500,
    "topic.metadata.refresh.interval.ms": METADATA_REFRESH_MS,
    "socket.timeout.ms": 5000,
}
# If a write times out that may have been stored, librdkafka sends the following ones again under a
# new producer epoch, which may duplicate them. The same happens if it gives up a request
# (`raftlog docs clients`). So these timeouts are longer than any fault.
IDEMPOTENT_PRODUCERS: Final[Settings] = {
    "message.timeout.ms": 120_000,
    "request.timeout.ms": 60_000,
    "socket.timeout.ms": 60_100,
}
# A machine that hangs keeps its connections open. So the producers without idempotence time out
# soon, and ask another node for the new leader.
PLAIN_PRODUCERS: Final[Settings] = {
    "message.timeout.ms": 8000,
    "request.timeout.ms": 500,
    "socket.timeout.ms": 600,  # This also limits metadata requests.
    "retries": 0,
}
CLASSIC_MEMBERS: Final[Settings] = {"session.timeout.ms": 6000}
AIOKAFKA_PRODUCERS: Final[Settings] = {
    "request_timeout_ms": 4000,
    "metadata_max_age_ms": METADATA_REFRESH_MS,
    "linger_ms": 5,
}
AIOKAFKA_CONSUMERS: Final[Settings] = {
    "request_timeout_ms": 8000,
    "metadata_max_age_ms": METADATA_REFRESH_MS,
}
CLIENTS: Final[Mapping[str, Settings]] = {
    "librdkafka": LIBRDKAFKA,
    "librdkafka's idempotent producers": IDEMPOTENT_PRODUCERS,
    "librdkafka's other producers": PLAIN_PRODUCERS,
    "librdkafka's members of classic groups": CLASSIC_MEMBERS,
    "aiokafka's producers": AIOKAFKA_PRODUCERS,
    "aiokafka's consumers": AIOKAFKA_CONSUMERS,
}
# Copiers have these in any run: the last one must take over from killed ones before its limit.
TRANSACTION_TIMEOUT_MS: Final = 10_000
COPIERS: Final[Settings] = {**CLASSIC_MEMBERS, "transaction.timeout.ms": TRANSACTION_TIMEOUT_MS}


def describe(
    nodes: Mapping[str, str], *, has_tuned_clients: bool, has_aiokafka: bool, copies: bool
) -> list[str]:
    """Return a line for each kind of process that does not run with its defaults."""
    tuned: dict[str, Mapping[str, object]] = {"nodes": nodes}
    if has_tuned_clients:
        tuned |= {
            kind: settings
            for kind, settings in CLIENTS.items()
            if has_aiokafka or "aiokafka" not in kind
        }
    if copies:
        tuned["copiers"] = COPIERS
    return [
        f"{kind}: " + ", ".join(f"{name}={value}" for name, value in settings.items())
        for kind, settings in tuned.items()
        if settings
    ]
