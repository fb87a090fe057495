"""A PURE check of producers: clients that take a new producer id for each request."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Final

from raftlog.base.protocol.health_report import NEW_IDS_WINDOW_MS, IdTaker
from raftlog.base.text.display import printable
from raftlog.clients.connection.session import CLIENT_ID

from ..facts import Facts
from ..findings import Finding, Level

# One program seldom starts this many lasting producers on one machine within the window.
NOTED_IDS_MIN: Final = 100
# Fewer may be a deployment or a script's loop. At this rate, a day leaves 150,000 ids or more.
WARNED_IDS_MIN: Final = 1000


def check_producer_ids(facts: Facts) -> Iterator[Finding]:
    """Report clients that take a new producer id for each request."""
    for taker in _takers(facts):
        if taker.count >= WARNED_IDS_MIN:
            yield Finding(
                Level.WARNING,
                _text(taker),
                "Brokers keep each id in memory and in their snapshots for "
                f"producer.id.expiration.ms. {_advice(taker)}",
                (),
                (_client(taker), taker.host),
            )


def producer_id_notes(facts: Facts) -> list[str]:
    return [
        f"{_text(taker)}. That does no harm unless it continues. {_advice(taker)}"
        for taker in _takers(facts)
        if NOTED_IDS_MIN <= taker.count < WARNED_IDS_MIN
    ]


def _takers(facts: Facts) -> list[IdTaker]:
    """Return the ids that each client has taken from all brokers together."""
    counts = Counter[tuple[str, str]]()
    for report in (facts.health or {}).values():
        for taker in report.id_takers:
            counts[taker.client_id, taker.host] += taker.count
    return [IdTaker(client_id, host, count) for (client_id, host), count in sorted(counts.items())]


def _client(taker: IdTaker) -> str:
    return f"client {printable(taker.client_id)}" if taker.client_id else "a client without an id"


def _text(taker: IdTaker) -> str:
    return (
        f"{_client(taker)} on {taker.host} has taken {taker.count:,} producer ids "
        f"in the last {NEW_IDS_WINDOW_MS // 60_000} minutes"
    )


def _advice(taker: IdTaker) -> str:
    if taker.client_id == CLIENT_ID:
        return (
            "raftlog takes one for each `raftlog produce`, and for each topic of an Admin. "
            "Pipe all lines into one command, or reuse one Admin."
        )
    return (
        "If the program creates a producer for each request, let it create one and reuse it. "
        "If it can't, set enable.idempotence=false in that client."
    )
