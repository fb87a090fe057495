"""Reads a few of a topic's newest records, so that a writer can follow the other producers."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from itertools import islice
from typing import Final

from raftlog.base.errors import CorruptMessage, MessageTooLarge
from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.acls import Operation
from raftlog.base.protocol.batches import Record, iterate_batches, iterate_records
from raftlog.base.system.clocks import monotonic_s
from raftlog.clients.admin.queries.fetch import FetchLimits, fetch_partitions
from raftlog.clients.admin.queries.offsets import offsets_at
from raftlog.clients.admin.queries.rights import lacking_rights
from raftlog.clients.connection.brokers import Brokers, is_retriable
from raftlog.clients.connection.deadlines import limited, until
from raftlog.clients.connection.errors import ClientError, Transient
from raftlog.clients.connection.lookups import EARLIEST, LATEST
from raftlog.clients.connection.session import Session

PARTITIONS_MAX: Final = 8
RECORDS_MAX: Final = 32  # For each partition.
LIMITS: Final = FetchLimits(partition_bytes_max=2**18, response_bytes_max=2**21)
DECOMPRESSED_BYTES_MAX: Final = 2**25
# A silent broker delays a writer only this long for each request, if another broker answers.
PROMPT_S: Final = 1.0

type Recent = Mapping[int, list[Record]]  # By partition.


def recent_records(session: Session, topic: str) -> Recent:
    """Return records from the ends of the fullest partitions.

    There are none if the topic is missing, or if the user may not read it. Raises ClientError if
    none of its leaders answers.
    """
    with Brokers(session) as brokers:
        # Ask first, because a refused request would count as a denial in the cluster.
        if lacking_rights(brokers, [topic], [Operation.READ]):
            return {}
        partitions = list(brokers.leaders([topic]))
        bounds = _answers(
            lambda retry_s: offsets_at(brokers, partitions, (EARLIEST, LATEST), retry_s=retry_s)
        )
        kept = {key: range(start.offset, end.offset) for key, (start, end) in bounds.items()}
        fullest = sorted(kept, key=lambda key: -len(kept[key]))[:PARTITIONS_MAX]
        starts = {key: kept[key][-RECORDS_MAX:].start for key in fullest if kept[key]}
        fetched = _answers(
            lambda retry_s: fetch_partitions(brokers, starts, LIMITS, retry_s=retry_s)
        )
    return {
        key.partition: list(islice(_records_in(each.data), RECORDS_MAX))
        for key, each in fetched.items()
    }


def _answers[T](
    ask: Callable[[float], Mapping[TopicPartition, T | ClientError]],
) -> dict[TopicPartition, T]:
    """Return the results of the partitions that answer promptly. If none does, wait for them."""
    found = None
    with suppress(ClientError), until(monotonic_s() + limited(PROMPT_S)):
        found = ask(0)
    if found is None or all(map(is_retriable, found.values())):
        found = ask(limited(float("inf")))
    if found and all(map(is_retriable, found.values())):
        key, error = next(iter(found.items()))
        raise Transient(f"{key}: {error}")
    return {key: each for key, each in found.items() if not isinstance(each, ClientError)}


def _records_in(data: bytes) -> Iterator[Record]:
    """Yield the records of the newest batch first. A batch that can't be read ends them."""
    with suppress(CorruptMessage, MessageTooLarge):
        for header, batch in reversed(list(iterate_batches(data))):
            if not header.is_control:
                yield from iterate_records(batch, size_bytes_max=DECOMPRESSED_BYTES_MAX)
