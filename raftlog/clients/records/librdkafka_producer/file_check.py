"""Reads a whole file before its first record is sent, so that a failed import can be repeated.

The file is converted twice, and the check keeps no records. So its memory does not grow.
"""

from __future__ import annotations

import math
import os
import stat
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, BinaryIO, Final

from raftlog.base.codes import Code
from raftlog.base.protocol import batches
from raftlog.base.system.clocks import wall_ms
from raftlog.base.text.display import iso_time
from raftlog.base.text.spelling import Spelling
from raftlog.clients.admin.queries.configs import BROKER, TOPIC, Resource, describe_configs
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, Refused
from raftlog.clients.records.delivery_problems import AHEAD_MAX, BEHIND_MAX, COMPACTED, SIZE_MAX
from raftlog.clients.records.text.record_types import ANY_PARTITION, Chunk, Record, parts_of

if TYPE_CHECKING:
    from raftlog.base.protocol.messages import Fields

NOTHING_SENT: Final = "nothing was sent"
REFRESH_EVERY: Final = 1000
# The header of a batch, and the shortest framing of a record in it.
OVERHEAD_BYTES_MIN: Final = 61 + 7
LENGTH_BYTES_MAX: Final = 5
PARTITIONS: Final = "num.partitions"
TIME_TYPE: Final = "message.timestamp.type"
CONFIGS: Final = (COMPACTED, SIZE_MAX, TIME_TYPE, AHEAD_MAX, BEHIND_MAX)
# The settings of a broker that a new topic inherits, and their names here.
INHERITED: Final = {
    "log.cleanup.policy": COMPACTED,
    "message.max.bytes": SIZE_MAX,
    PARTITIONS: PARTITIONS,
    **{f"log.{name}": name for name in (TIME_TYPE, AHEAD_MAX, BEHIND_MAX)},
}


def is_regular(source: BinaryIO) -> bool:
    """True if the input can be read twice, unlike a pipe, a terminal or a device."""
    try:
        return stat.S_ISREG(os.fstat(source.fileno()).st_mode) and source.seekable()
    except OSError:
        return False


@dataclass(frozen=True, kw_only=True)
class Limits:
    """What a topic accepts. A size or a count is 0 if it is not known."""

    topic: str
    exists: bool
    is_compacted: bool
    size_bytes_max: int
    partition_count: int
    # How far the time of a record may be from now.
    ahead_ms_max: float = math.inf
    behind_ms_max: float = math.inf


def limits_of(brokers: Brokers, topic: str) -> Limits:
    """Return the limits of a topic, or those that it would be created with. Raises ClientError."""
    (described,) = brokers.retry(lambda: brokers.metadata([topic])).topics
    return limits_in(brokers, described)


def limits_in(brokers: Brokers, described: Fields) -> Limits:
    """Like `limits_of`, for a topic whose metadata the caller has."""
    topic = described.name
    exists = described.error_code != Code.UNKNOWN_TOPIC_OR_PARTITION
    settings = {}
    with suppress(ClientError):  # A user who may write need not be allowed to read them.
        if exists:
            configs = describe_configs(brokers, Resource(TOPIC, topic), list(CONFIGS))
        else:
            broker = Resource(BROKER, str(brokers.node_ids()[0]))
            configs = describe_configs(brokers, broker, list(INHERITED))
        settings = {INHERITED.get(each.name, each.name): each.value for each in configs}
    times = settings if settings.get(TIME_TYPE) == "CreateTime" else {}
    return Limits(
        topic=topic,
        exists=exists,
        is_compacted="compact" in (settings.get(COMPACTED) or ""),
        size_bytes_max=int(settings.get(SIZE_MAX) or 0),
        partition_count=len(described.partitions) or int(settings.get(PARTITIONS) or 0),
        ahead_ms_max=float(times.get(AHEAD_MAX) or math.inf),
        behind_ms_max=float(times.get(BEHIND_MAX) or math.inf),
    )


@dataclass
class Needs:
    """What the records of a file need of their topic. A place is `line 7` or `record 7`."""

    size_bytes: int = 0
    size_place: str = ""
    partition: int = ANY_PARTITION
    partition_place: str = ""
    keyless_place: str = ""
    # Only records that have their own time count.
    newest_ms: int = 0
    newest_place: str = ""
    oldest_ms: int = 0
    oldest_place: str = ""

    def check_settings(self, limits: Limits, *, compression: str, spell: Spelling) -> None:
        """Raise Refused if the topic is certain to refuse a record, for its key, size or time."""
        topic = limits.topic
        if self.keyless_place and limits.is_compacted:
            raise Refused(
                Code.INVALID_RECORD,
                f"{self.keyless_place}: topic {topic} is compacted, so each record needs a key; "
                f"see {spell('key')}, {spell('key_separator')} and {spell('key_field')}",
            )
        limit = limits.size_bytes_max
        if limit and compression == "none" and self.size_bytes > limit:
            raise Refused(
                Code.MESSAGE_TOO_LARGE,
                f"{self.size_place}: the record is larger than {SIZE_MAX}={limit} of topic "
                f"{topic}; raise that setting, or use {spell('compression')} or {spell('rejects')}",
            )

        self._check_times(limits, spell)

    def _check_times(self, limits: Limits, spell: Spelling) -> None:
        now_ms = wall_ms()
        if self.newest_ms - now_ms > limits.ahead_ms_max:
            problem = f"{self.newest_place}: {iso_time(self.newest_ms)} is further in the future"
            setting = f"{AHEAD_MAX}={limits.ahead_ms_max:.0f}"
        elif self.oldest_place and now_ms - self.oldest_ms > limits.behind_ms_max:
            problem = f"{self.oldest_place}: {iso_time(self.oldest_ms)} is further in the past"
            setting = f"{BEHIND_MAX}={limits.behind_ms_max:.0f}"
        else:
            return
        raise Refused(
            Code.INVALID_TIMESTAMP,
            f"{problem} than {setting} of topic {limits.topic} allows; "
            f"correct the time, raise that setting, or use {spell('rejects')}",
        )

    def check_partitions(self, limits: Limits, *, spell: Spelling) -> None:
        """Raise Refused if a record names a partition that the topic lacks."""
        topic = limits.topic
        count = limits.partition_count
        if 0 < count <= self.partition:
            raise Refused(
                Code.UNKNOWN_TOPIC_OR_PARTITION,
                f"{self.partition_place}: no such partition in {topic!r}: it has 0 to {count - 1}; "
                f"{spell('partition')} -1 lets the keys choose the partitions",
            )


def read_through(records: Iterable[Record], refresh: Callable[[int], None] | None = None) -> Needs:
    """Read all records, which raises their first error. `refresh` gets the count so far."""
    needs = Needs()
    for number, record in _deciding(records, refresh):
        size_bytes = size_bytes_min(record)
        if size_bytes > needs.size_bytes:
            needs.size_bytes = size_bytes
            needs.size_place = place_of(record, number)
        if record.partition > needs.partition:
            needs.partition = record.partition
            needs.partition_place = place_of(record, number)
        if record.key is None and not needs.keyless_place:
            needs.keyless_place = place_of(record, number)
        if (time_ms := record.timestamp_ms) > 0:
            if time_ms > needs.newest_ms:
                needs.newest_ms = time_ms
                needs.newest_place = place_of(record, number)
            if time_ms < needs.oldest_ms or not needs.oldest_place:
                needs.oldest_ms = time_ms
                needs.oldest_place = place_of(record, number)
    return needs


def _deciding(
    records: Iterable[Record], refresh: Callable[[int], None] | None
) -> Iterator[tuple[int, Record]]:
    """Yield the records with their numbers, but of a chunk only the first and the largest."""
    count = refreshed_count = 0
    for part in parts_of(records):
        if isinstance(part, Chunk):
            index, largest = part.largest()
            yield count + 1, part.first
            yield count + 1 + index, largest
            count += len(part.values)
        else:
            count += 1
            yield count, part
        if refresh is not None and count >= refreshed_count + REFRESH_EVERY:
            refreshed_count = count
            refresh(count)


def size_bytes_min(record: Record) -> int:
    """Return the least size of an uncompressed batch with only this record."""
    size_bytes = OVERHEAD_BYTES_MIN + len(record.key or b"") + len(record.value or b"")
    for name, value in record.headers:
        size_bytes += len(name) + len(value or b"")
    return size_bytes


def is_larger(record: Record, size_bytes_max: int) -> bool:
    """True if an uncompressed batch with only this record exceeds a size."""
    spare_bytes = size_bytes_max - size_bytes_min(record)
    # That estimate lacks a part of the lengths: three for the record, and two for each header.
    if spare_bytes >= LENGTH_BYTES_MAX * (3 + 2 * len(record.headers)):
        return False
    if spare_bytes < 0:
        return True
    alone = batches.Record(0, 0, record.key, record.value, tuple(record.headers))
    return len(batches.encode_batch([alone])) > size_bytes_max


def place_of(record: Record, number: int) -> str:
    return f"record {number}" if record.row is None else f"line {record.row.line}"
