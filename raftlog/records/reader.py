"""Reads the records of topics with librdkafka, for `Admin.consume` and `raftlog consume`."""

from __future__ import annotations

import time
from collections import Counter, defaultdict
from collections.abc import Callable, Generator, Mapping, Sequence
from dataclasses import dataclass
from heapq import heappush, heappushpop
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from raftlog.client.brokers import Brokers
from raftlog.client.errors import ClientError, Unreachable
from raftlog.client.session import Session
from raftlog.client.wire import ALLOW
from raftlog.ids import TopicPartition

from .delivery_problems import error_of_kind, why_silent
from .ranges import Bounds, Range
from .text import Consumed
from .windows import STEP_GROWTH, Unread

if TYPE_CHECKING:
    from confluent_kafka import Consumer, KafkaError, Message
    from confluent_kafka import TopicPartition as Position

Place: TypeAlias = tuple[str, int]  # Equal to a TopicPartition, and faster to create for each record.

MESSAGES_PER_POLL_MAX: Final = 500
POLL_S: Final = 0.2
SILENCE_S_MAX: Final = 30.0  # Unless it follows, a reader gives up after this time without an answer. Long enough for a failover.
JOIN_S_MAX: Final = 330.0  # A rebalance waits for members that have crashed, up to their max.poll.interval.ms of 300 s.
READ_UNCOMMITTED: Final = "read-uncommitted"
READ_COMMITTED: Final = "read-committed"
ISOLATIONS: Final = (READ_UNCOMMITTED, READ_COMMITTED)
QUEUE_PAUSE_MS: Final = 10  # librdkafka's default of a second is longer than reading its full queue of 100,000 records.
# librdkafka unpacks all batches of an answer at once. A broker sends the first batch even if it is larger than this.
CAREFUL: Final = {"max.partition.fetch.bytes": 1024, "queued.max.messages.kbytes": 16_384}
UNUSED_GROUP: Final = "raftlog-cli"  # librdkafka needs a group id even if no group is joined.


@dataclass(frozen=True, slots=True, kw_only=True)
class Selection:
    """Which records to yield, and when to stop. With `follow`, the reader waits for new records at the end."""

    is_wanted: Callable[[Consumed], bool] = lambda record: True
    count: int | None = None
    follow: bool = False
    batch_max: int = MESSAGES_PER_POLL_MAX  # A group's offsets are stored, and its member polls again, after so many records.


@dataclass(frozen=True, slots=True)
class Tail:
    """Selects the newest `count` records within the bounds, by time, from all topics together."""

    bounds: Bounds
    count: int


class Events:
    """What a reader tells its caller besides the records. A method may raise to end the reading."""

    def polling(self) -> None:
        """The reader is about to wait for records. This is called several times a second."""

    def flush(self) -> None:
        """The records that were yielded will now count as read for the group, unless this raises."""

    def outage(self) -> None:
        """No broker can be reached. The reader keeps trying."""

    def gap(self, problem: str) -> None:
        """Records were deleted before they were read. If this returns, the reader continues at the start of the partition."""
        raise ClientError(problem)

    def too_slow(self, problem: str) -> None:
        """A share group delivers records again that were handled, because that took too long. If this returns, the reader continues."""
        raise ClientError(problem)


class Reader:
    """Reads topics with a librdkafka consumer, alone or as a member of a group. Call `close` at the end."""

    def __init__(
        self,
        session: Session,
        topics: Sequence[str],
        *,
        events: Events,
        group: str | None = None,
        earliest: bool = True,
        isolation: str = READ_UNCOMMITTED,
        decode: Callable[[Consumed], Consumed] | None = None,
        is_careful: bool = False,
    ) -> None:
        """`decode` converts each record before it is selected. If the reader `is_careful`, it fetches one batch at a time."""
        self.read = self.selected = 0  # Numbers of records.
        self._decode = decode
        self._session, self._topics, self._group, self._events = session, topics, group, events
        settings = consumer_settings(group, earliest=earliest, isolation=isolation) | (CAREFUL if is_careful else {})
        self._consumer = session.consumer(**settings, error_cb=self._report_outage)
        self._poll_max = 1 if is_careful else MESSAGES_PER_POLL_MAX
        self._assigned: set[Place] | None = None
        self._ended: set[Place] = set()  # Partitions that have been read to their end.
        self._ends: Mapping[Place, int] = {}  # The offset at which to stop in each partition.

    def close(self) -> None:
        """Leave the group, and commit the offsets."""
        self._consumer.close()

    @property
    def has_partitions(self) -> bool:
        """False while the reader waits for an assignment from its group."""
        return self._assigned is not None

    @property
    def is_at_end(self) -> bool:
        return self._assigned is not None and self._assigned <= self._ended

    def seek(self, wanted: Range) -> None:
        """Read this range. Raises ClientError."""
        self.assign(self._starts_of_newest(wanted.bounds, wanted.last) if wanted.last else wanted.starts, wanted.ends)

    def assign(self, starts: Mapping[TopicPartition, int], ends: Mapping[TopicPartition, int]) -> None:
        """Read these partitions from these offsets, up to `ends` in those that have one."""
        from confluent_kafka import TopicPartition as Position

        positions = [Position(*key, start) for key, start in starts.items()]
        self._ends = dict(ends.items())
        self._consumer.assign(positions)
        self._set_assigned(positions)
        self._ended = {key for key, end in ends.items() if starts[key] >= end}

    def subscribe(self) -> None:
        """Join the group."""

        def revoked(_consumer: Consumer, _partitions: list[Position]) -> None:
            self._assigned = None
            self._ended.clear()

        def assigned(_consumer: Consumer, partitions: list[Position]) -> None:
            self._set_assigned(partitions)

        self._consumer.subscribe(list(self._topics), on_assign=assigned, on_revoke=revoked, on_lost=revoked)

    def _set_assigned(self, partitions: list[Position]) -> None:
        self._assigned = {(partition.topic, partition.partition) for partition in partitions}
        self._ended &= self._assigned

    def _starts_of_newest(self, bounds: Bounds, count: int) -> dict[TopicPartition, int]:
        """Return the offset in each partition from which it has `count` records, or its start."""
        offsets: dict[Place, list[int]] = defaultdict(list)

        def take(record: Consumed) -> bool:
            push_newest(offsets[record[:2]], record.offset, count)
            return True

        self._read_back(bounds, count, take)
        self.read = 0
        return {key: offsets[key][0] if len(offsets[key]) == count else start for key, (start, _) in bounds.items()}

    def newest(self, selection: Selection, tail: Tail) -> Generator[Consumed]:
        """Yield the newest selected records in the order of their times, and then new ones if the selection follows. Raises ClientError."""
        newest: list[tuple[int, str, int, int, Consumed]] = []

        def take(record: Consumed) -> bool:
            if not selection.is_wanted(record):
                return False
            push_newest(newest, (record.timestamp_ms or 0, *record[:3], record), tail.count)
            return True

        self._read_back(tail.bounds, tail.count, take)
        for *_, record in sorted(newest):
            yield record
            self.selected += 1
        self._events.flush()
        if selection.follow:
            self.assign({key: end for key, (_, end) in tail.bounds.items()}, {})
            yield from self.records(selection)

    def _read_back(self, bounds: Bounds, count: int, take: Callable[[Consumed], bool]) -> None:
        """Read each partition until `take` was true for `count` of its newest records, or it has no more."""
        taken: Counter[Place] = Counter()
        selected = self.selected
        unread = {key: Unread(start, end, is_newest_first=True) for key, (start, end) in bounds.items()}
        size = count
        while windows := {key: rest.next_window(size) for key, rest in unread.items() if taken[key] < count and rest.start < rest.end}:
            self.assign({key: start for key, (start, _) in windows.items()}, {key: end for key, (_, end) in windows.items()})
            taken.update(record[:2] for record in self.records(Selection(is_wanted=take)))
            size *= STEP_GROWTH
        self.selected = selected

    def records(self, selection: Selection) -> Generator[Consumed]:
        """Yield the selected records until the end or the count. Raises ClientError, Unreachable."""
        answered_s = time.monotonic()
        had_partitions = False
        while selection.count is None or self.selected < selection.count:
            if self.is_at_end and not selection.follow:
                return
            self._events.polling()
            left = MESSAGES_PER_POLL_MAX if selection.count is None else selection.count - self.selected
            batch = self._consumer.consume(min(self._poll_max, selection.batch_max, left), POLL_S)
            yield from self._take(batch, selection)
            if batch or selection.follow or self.has_partitions != had_partitions:
                answered_s, had_partitions = time.monotonic(), self.has_partitions
            silence_s_max = SILENCE_S_MAX if had_partitions else JOIN_S_MAX
            if time.monotonic() - answered_s > silence_s_max:
                with Brokers(self._session) as brokers:
                    reasons = (why_silent(brokers, topic) for topic in self._topics)
                    reason = next(filter(None, reasons), f"no answer from the cluster at {self._session.bootstrap_servers}")
                raise Unreachable(f"{reason}; no record arrived for {silence_s_max:.0f} s")

    def _take(self, batch: list[Message], selection: Selection) -> Generator[Consumed]:
        """Yield the wanted records of a batch.

        In a group, the offsets of all records that were read are stored for the next commit, wanted or not.
        """
        read: list[Message] = []
        try:
            for message in batch:
                if message.error() is not None:
                    self._handle_error(message)
                    continue
                record = consumed(message)
                place = record[:2]
                end = self._ends.get(place)
                if end is None or record.offset + 1 < end:
                    self._ended.discard(place)
                else:
                    self._end(place)
                    if record.offset >= end:
                        continue
                if self._decode is not None:
                    record = self._decode(record)
                self.read += 1
                if selection.is_wanted(record):
                    yield record
                    self.selected += 1
                read.append(message)
        finally:
            self._events.flush()  # Commit only what was written: the reader of a pipe may have ended, or the disk may be full.
            for message in read if self._group is not None else ():
                self._consumer.store_offsets(message)

    def _end(self, place: Place) -> None:
        """Stop reading a partition: it has been read up to its end."""
        from confluent_kafka import TopicPartition as Position

        if place not in self._ended:
            self._ended.add(place)
            self._consumer.incremental_unassign([Position(*place)])

    def _report_outage(self, error: KafkaError) -> None:
        """librdkafka calls this for errors that it handles itself."""
        from confluent_kafka import KafkaError

        if error.code() == KafkaError._ALL_BROKERS_DOWN:
            self._events.outage()

    def _handle_error(self, message: Message) -> None:
        """Note the end of a partition. Raise errors that do not go away by themselves."""
        from confluent_kafka import OFFSET_BEGINNING, KafkaError
        from confluent_kafka import TopicPartition as Position

        error, topic, partition = message.error(), message.topic(), message.partition()
        assert error is not None and partition is not None
        topic = topic or self._topics[0]
        if error.code() == KafkaError._PARTITION_EOF:
            if (message.offset() or 0) >= self._ends.get((topic, partition), 0):  # A new leader may report an earlier end for a moment.
                self._ended.add((topic, partition))
        elif error.code() == KafkaError._AUTO_OFFSET_RESET:
            self._events.gap(f"{topic}-{partition}: the next record was deleted before it could be read")
            self._consumer.incremental_unassign([Position(topic, partition)])
            self._consumer.incremental_assign([Position(topic, partition, OFFSET_BEGINNING)])
        elif error.code() == KafkaError.GROUP_AUTHORIZATION_FAILED and self._group is None:
            return  # librdkafka looks for a coordinator although no group is joined.
        elif error.code() == KafkaError.GROUP_AUTHORIZATION_FAILED:
            raise error_of_kind(error, f"group {self._group}: {error.str().rstrip('.')}: {ALLOW}")
        elif not error.retriable():
            fix = f": {ALLOW}" if error.code() == KafkaError.TOPIC_AUTHORIZATION_FAILED else ""
            raise error_of_kind(error, f"{topic}: {error.str()}{fix}")


def push_newest(newest: list[Any], item: Any, count: int) -> None:
    """Add an item to a heap that keeps the `count` greatest."""
    if len(newest) < count:
        heappush(newest, item)
    else:
        heappushpop(newest, item)


def consumer_settings(group: str | None, *, earliest: bool, isolation: str) -> dict[str, Any]:
    """Settings of librdkafka. It commits only offsets that were stored, which is done after the caller has handled a record."""
    return {
        "group.id": group or UNUSED_GROUP,
        "enable.auto.commit": group is not None,
        "enable.auto.offset.store": False,
        "enable.partition.eof": True,
        "fetch.queue.backoff.ms": QUEUE_PAUSE_MS,
        "isolation.level": isolation.replace("-", "_"),
        "auto.offset.reset": "error" if group is None else "earliest" if earliest else "latest",
    }


def consumed(message: Message) -> Consumed:
    from confluent_kafka import TIMESTAMP_NOT_AVAILABLE

    kind, timestamp_ms = message.timestamp()
    when = None if kind == TIMESTAMP_NOT_AVAILABLE else timestamp_ms
    topic, partition, offset = message.topic(), message.partition(), message.offset()
    assert topic is not None and partition is not None and offset is not None
    headers: Any = message.headers() or []  # The type hints of confluent-kafka also allow other forms.
    return Consumed(topic, partition, offset, when, message.key(), message.value(), headers)
