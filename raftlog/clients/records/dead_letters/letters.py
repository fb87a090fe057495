"""The open dead letters of one group: those after its position in the dead-letter topic.

The position is the offset of the share group `GROUP.dead-letters`, which never has members. The
offsets of a consumer group would expire.

Each batch in a retry topic also ends with the position after it, so jobs and position are written
in one step. The latest of all these positions applies.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping

import msgspec

from raftlog.base.codes import Code
from raftlog.base.dead_letters import TOPIC_NAME
from raftlog.base.ids import TopicPartition
from raftlog.base.system.clocks import monotonic_s
from raftlog.clients.admin.arguments import one_name
from raftlog.clients.admin.queries.configs import (
    GROUP,
    SOURCES,
    Resource,
    describe_configs,
)
from raftlog.clients.admin.queries.groups import SHARE, describe_group
from raftlog.clients.admin.queries.offsets import bounds_of
from raftlog.clients.admin.queries.shares import set_share_offsets, share_offsets
from raftlog.clients.admin.queries.topics import partition_count_of
from raftlog.clients.admin.retry_topics import retry_prefix
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import NotFound
from raftlog.clients.connection.wire import check

from ..batch_fetcher.single_fetch import read_windows
from ..identity import mirror_configs, shared_ends
from ..text.record_types import Consumed
from .names import HEADER, POSITION_GROUP_SUFFIX, POSITION_HEADER


class Position(msgspec.Struct):
    """The JSON in POSITION_HEADER. The id tells a topic from an earlier one with its name."""

    topic_id: str
    offsets: dict[int, int]
    version: int = 1


def letter_topic_of(brokers: Brokers, group: str) -> str:
    """Return the dead-letter topic of a group, or an empty string. Raises ClientError."""
    for config in describe_configs(brokers, Resource(GROUP, group), [TOPIC_NAME]):
        topic: str = config.value or ""
        if not topic or SOURCES.get(config.config_source) == GROUP:
            return topic
        # A broker names a default topic for any group, but only a share group uses it.
        found = describe_group(brokers, group)
        is_used = found.type == SHARE if found else partition_count_of(brokers, topic) > 0
        return topic if is_used else ""
    return ""


def open_letters(brokers: Brokers, group: str) -> OpenLetters:
    """Return the open letters in a group's dead-letter topic. Raises ClientError."""
    topic = letter_topic_of(brokers, one_name(group, "group"))
    if not topic:
        raise NotFound(
            Code.RESOURCE_NOT_FOUND, f"group {group} has no dead-letter topic ({TOPIC_NAME})"
        )
    return OpenLetters(brokers, group, topic)


class OpenLetters:
    """The letters that were open when this object was created. All methods raise ClientError."""

    def __init__(self, brokers: Brokers, group: str, topic: str) -> None:
        self.group = group
        self._brokers = brokers
        self._topic = topic
        self._position_group = group + POSITION_GROUP_SUFFIX
        self.retry_ends: dict[str, int] = {}  # Where the retry topics ended at this position.

        (found,) = brokers.retry(lambda: brokers.metadata([topic])).topics
        if found.error_code != Code.UNKNOWN_TOPIC_OR_PARTITION:
            check(found.error_code, about=f"topic {topic}")
        keys = [TopicPartition(topic, each.partition_index) for each in found.partitions]
        bounds = bounds_of(brokers, keys, is_committed=False)
        self._ends = {key.partition: end for key, (_, end) in bounds.items()}
        starts = {key.partition: start for key, (start, _) in bounds.items()}
        self.position = Position(str(found.topic_id), dict.fromkeys(starts, 0))

        if self._windows():
            self._advance(self._stored_offsets())
        self._stored = dict(self.position.offsets)
        if self._windows():
            self._read_retry_topics()
        # The letters that were deleted while open. In a shared topic, they may be another group's.
        self.deleted_count = sum(
            max(0, starts[partition] - offset)
            for partition, offset in self.position.offsets.items()
        )
        self._advance(starts)

    def __iter__(self) -> Iterator[Consumed]:
        return filter(self._is_own, read_windows(self._brokers, self._windows()))

    def count(
        self, *, timeout_s: float, on_letter: Callable[[Consumed], None] = lambda letter: None
    ) -> tuple[int, bool]:
        """Return the number of letters, and False if the time was too short to count all."""
        deadline_s = monotonic_s() + timeout_s
        count = 0
        for record in read_windows(self._brokers, self._windows()):
            if self._is_own(record):
                count += 1
                on_letter(record)
            if monotonic_s() > deadline_s:
                return count, False
        return count, True

    @property
    def end(self) -> Position:
        """The position after the last letter."""
        return Position(self.position.topic_id, self._ends)

    def end_at(self, end: Position) -> None:
        """Leave out the letters that have arrived since an earlier object had this `end`."""
        seen = end.offsets if end.topic_id == self.position.topic_id else {}
        self._ends = {number: min(at, seen.get(number, 0)) for number, at in self._ends.items()}

    def store_position(self) -> None:
        changed = {
            TopicPartition(self._topic, partition): offset
            for partition, offset in self.position.offsets.items()
            if offset > self._stored[partition]
        }
        if changed:
            set_share_offsets(self._brokers, self._position_group, changed)
        self._stored = dict(self.position.offsets)

    def dismiss(self) -> int:
        """Close all letters without a retry, and return their number."""
        count = sum(1 for _ in self)
        self.close_all()
        return count

    def close_all(self) -> None:
        """Store the position after the last letter."""
        self._advance(self._ends)
        self.store_position()

    def position_before(self, retry_topic: str, end_offset: int) -> Position | None:
        """Return the position in the batch of a retry topic that ends at this offset."""
        window = {TopicPartition(retry_topic, 0): (end_offset - 1, end_offset)}
        for record in read_windows(self._brokers, window):
            with contextlib.suppress(msgspec.DecodeError):
                header = dict(record.headers).get(POSITION_HEADER) or b""
                return msgspec.json.decode(header, type=Position)
        return None

    def _stored_offsets(self) -> dict[int, int]:
        (found,) = share_offsets(self._brokers, [self._position_group], is_strict=True).values()
        return {
            key.partition: at.start or 0 for key, at in found.items() if key.topic == self._topic
        }

    def _read_retry_topics(self) -> None:
        prefix = retry_prefix(self.group)
        topics = {key.topic for key in self._brokers.leaders() if key.topic.startswith(prefix)}
        keys = [TopicPartition(topic, 0) for topic in topics]
        for key, (start, end) in bounds_of(self._brokers, keys, is_committed=False).items():
            self.retry_ends[key.topic] = end
            found = self.position_before(key.topic, end) if start < end else None
            if found is not None and found.topic_id == self.position.topic_id:
                self._advance(found.offsets)
            elif found is not None:  # A mirror may have brought both topics here.
                configs = mirror_configs(self._brokers, self._topic)
                ends = {
                    number: min(end, found.offsets.get(number, 0))
                    for number, end in self._ends.items()
                }
                self._advance(shared_ends(configs, ends).get(found.topic_id, {}))

    def _advance(self, offsets: Mapping[int, int]) -> None:
        for partition, offset in self.position.offsets.items():
            self.position.offsets[partition] = max(offset, offsets.get(partition, 0))

    def _windows(self) -> dict[TopicPartition, tuple[int, int]]:
        return {
            TopicPartition(self._topic, partition): (offset, self._ends[partition])
            for partition, offset in self.position.offsets.items()
            if offset < self._ends[partition]
        }

    def _is_own(self, record: Consumed) -> bool:
        return (f"{HEADER}group", self.group.encode()) in record.headers
