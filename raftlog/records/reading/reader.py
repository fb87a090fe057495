"""Reads the records of topics, for `Admin.consume` and `raftlog consume`."""

from __future__ import annotations

import time
import warnings
from collections import Counter, defaultdict
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from dataclasses import dataclass
from heapq import heappush, heappushpop
from itertools import islice
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from raftlog.client.brokers import Brokers
from raftlog.client.errors import ClientError, NotFound, Unreachable
from raftlog.client.lookups import EARLIEST, LATEST
from raftlog.client.session import Session
from raftlog.codes import Code
from raftlog.ids import NO_LEADER_EPOCH, NO_UUID, TopicId, TopicPartition
from raftlog.records.delivery_problems import may_be_compacted, why_silent, why_unread
from raftlog.records.text.lines import Consumed

from .membership import Membership
from .ranges import Bounds, Range
from .windows import STEP_GROWTH, Unread

if TYPE_CHECKING:
    from raftlog.records.fetching.fetcher import Fetched, Gap
    from raftlog.records.fetching.unpacking import Batches

# Equal to a TopicPartition, and faster to create for each record.
Place: TypeAlias = tuple[str, int]

MESSAGES_PER_POLL_MAX: Final = 500
POLL_S: Final = 0.2
# Unless it follows, a reader gives up after this time without an answer. Long enough for a
# failover.
SILENCE_S_MAX: Final = 30.0
# Or after this time, if a topic is missing. A broker that starts may not know it for a moment.
MISSING_S_MAX: Final = 3.0
# A rebalance waits for members that have crashed, up to their max.poll.interval.ms of 300 s.
JOIN_S_MAX: Final = 330.0
CUT_OFF: Final = "a restore or an unclean election has cut off the log"
READ_UNCOMMITTED: Final = "read-uncommitted"
READ_COMMITTED: Final = "read-committed"
ISOLATIONS: Final = (READ_UNCOMMITTED, READ_COMMITTED)


@dataclass(frozen=True, slots=True, kw_only=True)
class Selection:
    """Which records to yield, and when to stop.

    With `follow`, the reader waits for new records at the end.
    """

    is_wanted: Callable[[Consumed], bool] = lambda record: True
    count: int | None = None
    follow: bool = False
    # A group's offsets are stored, and its member polls again, after so many records.
    batch_max: int = MESSAGES_PER_POLL_MAX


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
        """Records were deleted before they were read.

        If this returns, the reader continues at the start of the partition.
        """
        raise ClientError(problem)

    def cut_off(self, problem: str) -> None:
        """The log has lost records that were read, and others may have their offsets.

        If this returns, the reader goes back to the first.
        """
        self.gap(problem)

    def too_slow(self, problem: str) -> None:
        """A share group delivers records again that were handled, because that took too long.

        If this returns, the reader continues.
        """
        raise ClientError(problem)

    def warn(self, problem: str) -> None:
        """A group's offset is moved, records may be lost or replaced or can't be read yet, or a
        share group may repeat some.

        The reader continues.
        """
        warnings.warn(problem, RuntimeWarning, stacklevel=2)


class Reader:
    """Reads topics, alone or as a member of a group. Call `close` at the end."""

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
    ) -> None:
        """`decode` converts each record before it is selected. Raises Unreachable."""
        # It imports the whole protocol, which --help does not need.
        from raftlog.records.fetching.fetcher import Fetcher

        self.read = self.selected = 0  # Numbers of records.
        self._decode = decode
        self._session = session
        self._topics = topics
        self._events = events
        # Where a group starts without a valid offset.
        self._reset = EARLIEST if earliest else LATEST
        self._fetcher = Fetcher(
            session, topics, is_committed=isolation == READ_COMMITTED, on_outage=events.outage
        )
        self._member = (
            None
            if group is None
            else Membership(session, group, isolation=isolation, on_change=self._rebalanced)
        )
        # What is being read, and the rest of its records.
        self._current: tuple[Batches, Iterator[Consumed]] | None = None
        self._assigned: set[Place] | None = None
        self._ended: set[Place] = set()  # Partitions that have been read to their end.
        # The problem of each partition whose leader can't read the next records.
        self._unreadable: dict[Place, str] = {}
        self._with_gaps: set[Place] = set()  # Partitions that lack offsets between their batches.
        self._is_compacted: dict[str, bool] = {}  # For their topics.
        # Topics that were created again meanwhile. All their records are new.
        self._recreated: set[str] = set()
        # The offset at which to stop in each partition.
        self._ends: Mapping[TopicPartition, int] = {}

    def close(self) -> None:
        """Leave the group, and commit the offsets."""
        try:
            if self._member is not None:
                self._member.close()
        finally:
            self._fetcher.close()

    @property
    def has_partitions(self) -> bool:
        """False while the reader waits for an assignment from its group."""
        return self._assigned is not None

    @property
    def is_at_end(self) -> bool:
        return self._assigned is not None and self._assigned <= self._ended

    def seek(self, wanted: Range) -> None:
        """Read this range. Raises ClientError."""
        self.assign(
            self._starts_of_newest(wanted.bounds, wanted.last) if wanted.last else wanted.starts,
            wanted.ends,
        )

    def assign(
        self,
        starts: Mapping[TopicPartition, int],
        ends: Mapping[TopicPartition, int],
        topic_id: TopicId = NO_UUID,
    ) -> None:
        """Read these partitions from these offsets, up to `ends` in those that have one.

        `topic_id` is that of their topic, if it is known.
        """
        self._ends = ends
        self._fetch({key: (start, NO_LEADER_EPOCH) for key, start in starts.items()}, topic_id)
        self._ended = {key for key, end in ends.items() if starts[key] >= end}

    def subscribe(self) -> None:
        """Join the group."""
        assert self._member is not None
        self._member.join(self._topics)

    def _rebalanced(self, committed: Mapping[TopicPartition, tuple[int, int]] | None) -> None:
        resets = {
            key: (EARLIEST if key.topic in self._recreated else self._reset, NO_LEADER_EPOCH)
            for key in committed or ()
        }
        self._fetch(
            resets | {key: found for key, found in (committed or {}).items() if found[0] >= 0}
        )
        if committed is None:
            self._assigned = None

    def _fetch(
        self, starts: Mapping[TopicPartition, tuple[int, int]], topic_id: TopicId = NO_UUID
    ) -> None:
        self._fetcher.assign(starts, self._ends, topic_id)
        self._assigned, self._ended, self._current = set(starts), set(), None
        self._unreadable.clear()

    def _starts_of_newest(self, bounds: Bounds, count: int) -> dict[TopicPartition, int]:
        """Return the offset in each partition from which it has `count` records, or its start."""
        offsets: dict[Place, list[int]] = defaultdict(list)

        def take(record: Consumed) -> bool:
            push_newest(offsets[record[:2]], record.offset, count)
            return True

        self._read_back(bounds, count, take)
        self.read = 0
        return {
            key: offsets[key][0] if len(offsets[key]) == count else start
            for key, (start, _) in bounds.items()
        }

    def newest(self, selection: Selection, tail: Tail) -> Generator[Consumed]:
        """Yield the newest selected records in the order of their times, and then new ones if the
        selection follows.

        Raises ClientError.
        """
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
        """Read each partition until `take` was true for `count` of its newest records, or it has no
        more.
        """
        taken: Counter[Place] = Counter()
        selected = self.selected
        unread = {
            key: Unread(start, end, is_newest_first=True) for key, (start, end) in bounds.items()
        }
        size = count
        while windows := {
            key: rest.next_window(size)
            for key, rest in unread.items()
            if taken[key] < count and rest.start < rest.end
        }:
            self.assign(
                {key: start for key, (start, _) in windows.items()},
                {key: end for key, (_, end) in windows.items()},
            )
            taken.update(record[:2] for record in self.records(Selection(is_wanted=take)))
            size *= STEP_GROWTH
        self.selected = selected

    def records(self, selection: Selection) -> Generator[Consumed]:
        """Yield the selected records until the end or the count.

        Raises ClientError, Unreachable.
        """
        answered_s = time.monotonic()
        had_partitions = False
        while selection.count is None or self.selected < selection.count:
            if self.is_at_end and not selection.follow:
                return
            self._events.polling()
            if self._member is not None:
                self._member.poll(0 if self._assigned else POLL_S)
            has_advanced = self._current is not None or (
                bool(self._assigned) and self._note(self._fetcher.next(POLL_S))
            )
            if self._current is not None:
                left = (
                    MESSAGES_PER_POLL_MAX
                    if selection.count is None
                    else selection.count - self.selected
                )
                yield from self._take(*self._current, min(selection.batch_max, left), selection)
            if has_advanced or selection.follow or self.has_partitions != had_partitions:
                answered_s = time.monotonic()
                had_partitions = self.has_partitions
            self._check_silence(
                time.monotonic() - answered_s, SILENCE_S_MAX if had_partitions else JOIN_S_MAX
            )

    def batches(self) -> Iterator[Batches]:
        """Yield what is fetched up to the assigned ends, without unpacking it.

        The caller reads each to its end before it asks for the next.

        Raises ClientError, Unreachable.
        """
        from raftlog.records.fetching.fetcher import Recreated

        answered_s = time.monotonic()
        while not self.is_at_end:
            self._events.polling()
            fetched = self._fetcher.next(POLL_S)
            if isinstance(fetched, Recreated):
                self._events.gap(
                    problem := f"{fetched.key}: the topic was deleted and created again"
                )
                raise ClientError(problem)  # The assigned ends are those of the old topic.
            if self._note(fetched):
                if self._current is not None:
                    yield (batches := self._current[0])
                    self._finish(batches)
                answered_s = time.monotonic()
            self._check_silence(time.monotonic() - answered_s, SILENCE_S_MAX)

    def _check_silence(self, silence_s: float, silence_s_max: float) -> None:
        """Raise NotFound or Unreachable if the reader has waited too long."""
        if silence_s > MISSING_S_MAX and (missing := self._fetcher.missing_topics):
            raise NotFound(
                Code.UNKNOWN_TOPIC_OR_PARTITION,
                f"{min(missing)}: the topic was deleted before it was read to its end",
            )
        if silence_s > silence_s_max:
            with Brokers(self._session) as brokers:
                reason = next(
                    filter(None, (why_silent(brokers, topic) for topic in self._topics)), None
                )
                reason = reason or min(self._unreadable.values(), default=None)
                reasons = (why_unread(brokers, topic) for topic in self._topics)
                reason = reason or next(
                    filter(None, reasons),
                    f"no answer from the cluster at {self._session.bootstrap_servers}",
                )
            raise Unreachable(f"{reason}; no record arrived for {silence_s_max:.0f} s")

    def _note(self, fetched: Fetched | None) -> bool:
        """Return True if what was fetched has brought the reader forward."""
        from raftlog.records.fetching.fetcher import (
            End,
            Gap,
            Lost,
            Recreated,
            SuspectedTruncation,
            Unreadable,
        )

        if fetched is None:
            return False
        key = fetched.key
        if isinstance(fetched, Unreadable):
            if key not in self._unreadable:
                self._events.warn(f"{fetched.problem}; still trying")
            self._unreadable[key] = fetched.problem
            # Also if the reader follows, or gets records of other partitions.
            if fetched.duration_s > SILENCE_S_MAX:
                raise Unreachable(f"{fetched.problem}; no record arrived for {SILENCE_S_MAX:.0f} s")
            return False
        self._unreadable.pop(key, None)
        if isinstance(fetched, End):
            # A new leader may report an earlier end for a moment.
            if key in self._ended or fetched.offset < self._ends.get(key, 0):
                return False
            self._ended.add(key)
            return True
        if isinstance(fetched, Gap):
            self._note_gap(fetched)
            return True
        if isinstance(fetched, SuspectedTruncation):
            self._events.warn(_doubt(key, offset=fetched.offset, end=fetched.end))
            return True
        self._ended.discard(key)
        if not isinstance(fetched, Lost | Recreated):
            self._current = fetched, self._records_in(fetched)
        elif isinstance(fetched, Recreated):
            self._recreated.add(key.topic)
            if self._member is not None:
                self._member.restart(key)
            elif fetched.offset > 0:
                self._events.gap(f"{key}: the topic was deleted and created again")
            self._fetcher.seek(key, EARLIEST)
        elif self._member is not None:
            # A wrong epoch must not skip more than the reset.
            ends = (fetched.end, fetched.doubted_end if self._reset == LATEST else None)
            offset = next((end for end in ends if end is not None), self._reset)
            where = {EARLIEST: "the start", LATEST: "the end"}.get(offset, f"offset {offset}")
            more = (
                ". Earlier records may have been replaced, too"
                if offset >= 0 and fetched.doubted_end == EARLIEST
                else ""
            )
            self._events.warn(
                f"{key}: the group's offset is not in the partition; continuing at {where}{more}"
            )
            self._member.rewind(key)
            self._fetcher.seek(key, offset)
        elif fetched.end is not None and fetched.doubted_end != EARLIEST:
            self._events.cut_off(f"{key}: {CUT_OFF} at offset {fetched.end}")
            self._fetcher.seek(key, fetched.end)
        elif fetched.end is not None:
            self._events.gap(f"{key}: {CUT_OFF} at offset {fetched.end} or earlier")
            self._fetcher.seek(key, EARLIEST)
        else:
            self._events.gap(f"{key}: the next record was deleted before it could be read")
            self._fetcher.seek(key, EARLIEST)
        return True

    def _note_gap(self, gap: Gap) -> None:
        """Warn once for each partition, unless compaction explains it.

        It is no error, because the topic may have been compacted earlier.
        """
        key = gap.key
        if key in self._with_gaps or (key in self._ends and gap.offsets.start >= self._ends[key]):
            return
        self._with_gaps.add(key)
        if key.topic not in self._is_compacted:
            self._is_compacted[key.topic] = may_be_compacted(self._session, key.topic)
        if not self._is_compacted[key.topic]:
            self._events.warn(
                f"{key}: {gap.broker} has no records from offset {gap.offsets.start} to "
                f"{gap.offsets[-1]}. The topic is not compacted. "
                "Unless it was earlier, they are lost or damaged (see `raftlog doctor`)"
            )

    def _records_in(self, batches: Batches) -> Iterator[Consumed]:
        yield from batches.checked(self._ends.get(batches.key))
        self._finish(batches)

    def _finish(self, batches: Batches) -> None:
        key = batches.key
        self._current = None
        if key in self._ends and batches.offset >= self._ends[key]:
            self._ended.add(key)

    def _take(
        self, batches: Batches, records: Iterator[Consumed], count: int, selection: Selection
    ) -> Generator[Consumed]:
        """Read at most `count` records, and yield the wanted ones.

        In a group, the offset after all records that were read is stored for the next commit,
        wanted or not.
        """
        decode = self._decode
        is_wanted = selection.is_wanted
        offset = epoch = None
        try:
            for record in islice(records, count):
                if decode is not None:
                    record = decode(record)
                self.read += 1
                if is_wanted(record):
                    yield record
                    self.selected += 1
                offset = record.offset
                epoch = batches.leader_epoch
        finally:
            # Commit only what was written: the reader of a pipe may have ended, or the disk may be
            # full.
            self._events.flush()
            if self._member is not None and offset is not None and epoch is not None:
                self._member.store(batches.key, offset + 1, epoch)


def _doubt(key: TopicPartition, *, offset: int, end: int) -> str:
    if end == EARLIEST:
        return (
            f"{key}: the leader does not know the leader epoch of the last record or commit; "
            f"continuing at offset {offset}. An unclean election "
            "may have replaced earlier records. The cause can also be compaction, "
            "or a client that has committed a wrong leader epoch"
        )
    return (
        f"{key}: the log was cut off at offset {end} since the group's commit, "
        "or a client has committed a wrong leader epoch. "
        f"The group continues at offset {offset}; reset it to {end} to read the records in between"
    )


def push_newest(newest: list[Any], item: Any, count: int) -> None:
    """Add an item to a heap that keeps the `count` greatest."""
    if len(newest) < count:
        heappush(newest, item)
    else:
        heappushpop(newest, item)
