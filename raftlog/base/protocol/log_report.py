"""A broker's report to the tools about its replica of one partition.

The report is JSON in a read-only config of the topic, which DescribeConfigs returns only to a
request that names it. Kafka and earlier releases leave it out. Nothing of it is stored.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

import msgspec

from raftlog.base.protocol.json_report import JsonReport

CONFIG_PREFIX: Final = "raftlog.log."  # The number of the partition follows.
CHUNKS_MAX: Final = 200  # With this limit, the report fits into a string of Kafka's protocol.


class Chunk(NamedTuple):
    """Adjacent segments. Their space is freed once all records before `end_offset` are deleted."""

    end_offset: int
    size_bytes: int


class Arrival(NamedTuple):
    """The records from `offset` on have arrived no more than `ago_ms` ago."""

    offset: int
    ago_ms: int


class LogReport(JsonReport, frozen=True):
    """`chunks` are the committed segments, and only a leader has `arrivals`. Both ascend."""

    start_offset: int = 0
    chunks: tuple[Chunk, ...] = ()
    arrivals: tuple[Arrival, ...] = ()

    def format(self) -> str:
        return msgspec.json.encode(self).decode()

    def first_arrived_within(self, time_ms: int) -> int | None:
        """Return the first offset that is known to have arrived within this time, or None."""
        return next((each.offset for each in self.arrivals if each.ago_ms <= time_ms), None)

    def age_ms_max(self, offset: int) -> int | None:
        """Return the longest time for which a record may have been in the log, or None."""
        return min((each.ago_ms for each in self.arrivals if each.offset <= offset), default=None)


def joined(segments: Iterable[Chunk], *, size_bytes: int) -> Iterator[Chunk]:
    """Join the segments of a log of this size into about CHUNKS_MAX chunks, or fewer."""
    pending = None
    for segment in segments:
        pending = Chunk(segment.end_offset, segment.size_bytes + (pending[1] if pending else 0))
        if pending.size_bytes > size_bytes // CHUNKS_MAX:
            yield pending
            pending = None
    if pending and pending.size_bytes:
        yield pending
