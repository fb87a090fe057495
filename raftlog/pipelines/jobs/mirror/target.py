"""What a mirror needs from its target. Partitions and offsets here are always the source's."""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Mapping, Sequence
from typing import Final, NamedTuple, Protocol

from raftlog.base.ids import Offset, TopicName, TopicPartition
from raftlog.base.protocol.batches import BatchHeader
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.records.identity import Origin
from raftlog.clients.records.text.record_types import Consumed
from raftlog.pipelines.jobs.runtime.work import PossibleLoss

from .losses import Stop
from .source import SourceTopic

type Batch = tuple[BatchHeader, bytes | memoryview]

NO_TOPIC_IDS: Final = "a mirror needs Kafka 2.8 or later as its target, with topic ids"


class Promoted(PossibleLoss):
    """The target's topic was a mirror, and has been promoted."""


class Recreated(PossibleLoss):
    """The target's topic mirrors `origin`, which the source has replaced by a new topic."""

    def __init__(self, problem: str, origin: Origin) -> None:
        super().__init__(problem)
        self.origin = origin


class LastRecord(NamedTuple):
    """The last record that a target has of a partition, in enough detail to recognize it."""

    offset: Offset
    timestamp_ms: int
    digest: str

    @classmethod
    def of(cls, record: Consumed) -> LastRecord:
        content = repr((record.key, record.value, record.headers)).encode()
        timestamp_ms = -1 if record.timestamp_ms is None else record.timestamp_ms
        return cls(record.offset, timestamp_ms, hashlib.sha256(content).hexdigest()[:16])


class Position(NamedTuple):
    """The next offset to copy, and the last copied record, or None if the target has none."""

    offset: Offset = 0
    last: LastRecord | None = None


class Chunk(NamedTuple):
    """The committed batches of a partition from `start_offset`, its position, to `end_offset`.

    Records below `first_offset` are not wanted, although the first batch may have some. There may
    be gaps, and no batches at all.
    """

    key: TopicPartition
    start_offset: Offset
    first_offset: Offset
    end_offset: Offset
    batches: Sequence[Batch] = ()


class TargetTopic(NamedTuple):
    """The target of one source topic.

    `identity` changes if its positions no longer hold, as when it is deleted and created again.
    `caught_up_ms` is the last value of `Target.note_caught_up`, or None before the first.
    """

    identity: object
    caught_up_ms: int | None
    warning: str | None = None
    stop: Stop | None = None
    follows_retention: bool = False


class Target(Protocol):
    """A cluster that appends each record exactly once, and stores the position of each partition.

    One thread calls `write`, and another calls the rest, but never for the same partition at once.
    All methods raise ClientError if the whole cluster fails.
    """

    keeps_offsets: bool

    def prepare(
        self, topics: Sequence[SourceTopic]
    ) -> Mapping[TopicName, TargetTopic | ClientError]:
        """Create or update the target of each topic. This is repeated every few seconds.

        A topic that must not be copied gets a PossibleLoss. Other errors are retried.
        """

    def positions(
        self, partitions: Collection[TopicPartition]
    ) -> Mapping[TopicPartition, Position | ClientError]:
        """Return where each partition continues. It is called after each failed `write`."""

    def write(self, chunks: Sequence[Chunk]) -> Mapping[TopicPartition, ClientError]:
        """Append one chunk for each of some partitions, and return the errors of those that fail.

        A part of a failed chunk may have been appended. A raised PossibleLoss ends the mirror.
        """

    def note_caught_up(self, topic: TopicName, time_ms: int) -> None:
        """Store a time at which the mirror began, or had all records of the topic."""

    def note_stop(self, topic: TopicName, stop: Stop | None) -> None:
        """Store why a topic has stopped, or clear that."""

    def go_back(self, topic: TopicName, partitions: Collection[int]) -> None:
        """Clear the stop, and forget these positions, in one step. Only new offsets allow it."""

    def delete_before(self, offsets: Mapping[TopicPartition, Offset]) -> None:
        """Delete the records below these offsets, if the target can."""

    def close(self) -> None: ...


class Overtaken(ClientError):
    """The position was not the expected one: another mirror, or an earlier request, has written."""
