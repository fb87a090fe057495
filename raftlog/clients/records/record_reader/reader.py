"""Reads the records of topics, for `Admin.consume` and `raftlog consume`.

In a consumer group, delivery is at least once. The order of the steps ensures that:

1. The reader yields a chunk of records, and the caller asks for the next one.
2. `Events.flush` lets the caller write out what it has buffered.
3. `Events.delivered_bytes` says that this output has arrived, for example that it has left a pipe.
4. Only then is the offset after the record stored for the next commit.

If records are deleted or truncated before they are read, the reader reports that through `Events`
before it continues at another offset.
"""

from __future__ import annotations

import math
import warnings
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Generator, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from heapq import heappush, heappushpop
from itertools import islice
from typing import TYPE_CHECKING, Any, Final

from raftlog.base.codes import Code
from raftlog.base.ids import NO_LEADER_EPOCH, NO_UUID, TopicId, TopicPartition
from raftlog.base.system.clocks import monotonic_s
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.deadlines import until
from raftlog.clients.connection.errors import ClientError, NotFound, Unreachable
from raftlog.clients.connection.lookups import EARLIEST, LATEST
from raftlog.clients.connection.session import Session
from raftlog.clients.connection.wire import WireClient
from raftlog.clients.records.delivery_problems import may_have_gaps, why_silent, why_unread
from raftlog.clients.records.text.record_types import Consumed

from .filters import every_record
from .membership import DISCOVERY_S, Membership
from .pending_offsets import PendingOffsets
from .ranges import Bounds, Range
from .windows import STEP_GROWTH, Unread

if TYPE_CHECKING:
    from raftlog.clients.records.batch_fetcher.fetcher import (
        Fetched,
        Gap,
        Lost,
        Recreated,
        Unreadable,
    )
    from raftlog.clients.records.batch_fetcher.unpacking import Batches

# Equal to a TopicPartition, and faster to create for each record.
type Place = tuple[str, int]
type Chunk = list[Consumed]  # It is never empty.

# A record is two objects, and the garbage collector would scan each chunk that has more than 2,000.
MESSAGES_PER_POLL_MAX: Final = 900
# A chunk ends when this much has been unpacked for it, because its records may be large.
CHUNK_BYTES_MAX: Final = 1 << 20
POLL_S: Final = 0.2
# Unless it follows, a reader gives up after this time without an answer. Long enough for a
# failover.
SILENCE_S_MAX: Final = 30.0
# For a missing topic, it gives up after this time. A broker that starts may not know the topic yet.
MISSING_S_MAX: Final = 3.0
# It waits this long for a leader to confirm that a partition still has nothing to read. A broker
# that is cut off never does, because it sends consumers away at the end of a partition.
EMPTY_S_MAX: Final = 2.0
# A rebalance waits for slow members, up to their max.poll.interval.ms. Kafka's default is 300 s.
JOIN_S_MAX: Final = 330.0
ID_CHECK_S: Final = 2.0  # The longest lookup of topic ids before a member gives up its partitions.
# Before a member gives up its partitions, it waits this long for its output to be delivered.
DELIVERY_WAIT_S: Final = 1.0
DELIVERY_POLL_S: Final = 0.01
CUT_OFF: Final = "a restore or an unclean election has cut off the log"
READ_UNCOMMITTED: Final = "read-uncommitted"
READ_COMMITTED: Final = "read-committed"
ISOLATIONS: Final = (READ_UNCOMMITTED, READ_COMMITTED)


@dataclass(frozen=True, slots=True, kw_only=True)
class Selection:
    """Which records to yield, and when to stop.

    With `follow`, the reader waits for new records at the end.
    """

    is_wanted: Callable[[Consumed], bool] = every_record
    count: int | None = None
    follow: bool = False
    # The records that are read for one chunk. Then a member stores its offset and polls again.
    batch_max: int = MESSAGES_PER_POLL_MAX
    # While this returns False, a member of a group stores no offsets.
    may_commit: Callable[[], bool] = lambda: True
    on_poll: Callable[[], None] = lambda: None


@dataclass(frozen=True, slots=True)
class Tail:
    """Selects the newest `count` records within the bounds, by time, from all topics together."""

    bounds: Bounds
    count: int


@dataclass(frozen=True, slots=True)
class Following:
    """Makes a reader read later partitions from their start, and outlast its topics."""

    existing: Collection[TopicPartition]  # The partitions at the beginning.
    numbers: Collection[int] | None = None  # Read only the partitions with these numbers.


class Events:
    """What a reader tells its caller besides the records. A method may raise to end the reading."""

    written_bytes = 0  # The size of the output at the last `flush`, if its delivery takes time.

    def polling(self) -> None:
        """The reader is about to wait for records. This is called several times a second."""

    def flush(self) -> None:
        """Write out the yielded records. Once they are delivered, the group counts them as read."""

    def delivered_bytes(self, *, wait_s: float = 0) -> int:
        """Return how much of `written_bytes` has arrived, after waiting up to `wait_s` for all.

        This method must not raise.
        """
        return self.written_bytes

    def delivering(self) -> None:
        """The reader has ended, but waits for the delivery. This is called many times a second."""

    def outage(self) -> None:
        """No broker can be reached. The reader keeps trying."""

    def gap(self, problem: str) -> None:
        """Records were deleted before they were read.

        If this returns, the reader continues at the start of the partition.
        """
        raise ClientError(problem)

    def cut_off(self, problem: str) -> None:
        """The log was truncated below the reader's position, so new records may reuse offsets.

        If this returns, the reader goes back to the offset of the truncation.
        """
        self.gap(problem)

    def too_slow(self, problem: str) -> None:
        """Handling records took so long that their locks expired, so they are delivered again.

        If this returns, the reader continues.
        """
        raise ClientError(problem)

    def warn(self, problem: str) -> None:
        """Report a problem after which the reader continues.

        For example, a group's offset was reset, records may be lost or can't be read yet, or a
        share group may deliver records again.
        """
        warnings.warn(problem, RuntimeWarning, stacklevel=2)


class _Rest:
    """The records of some batches that a reader has not taken yet."""

    def __init__(self, runs: Iterator[list[Consumed]]) -> None:
        self._runs = filter(None, runs)
        self._run: Iterator[Consumed] = iter(())

    def take(self, count_max: int) -> list[Consumed]:
        """Return the next records, which are all from one batch, or none at the end."""
        if records := list(islice(self._run, count_max)):
            return records
        self._run = iter(next(self._runs, ()))
        return list(islice(self._run, count_max))


class Reader:
    """Reads topics, alone or as a member of a group. Call `close` at the end."""

    def __init__(
        self,
        session: Session,
        topics: Sequence[str],
        *,
        events: Events,
        group: str | None = None,
        client_id: str | None = None,
        earliest: bool = True,
        isolation: str = READ_UNCOMMITTED,
        decode: Callable[[Consumed], Consumed] | None = None,
        following: Following | None = None,
        times_ms: range | None = None,
        connections: Sequence[WireClient] = (),
    ) -> None:
        """`decode` converts each record before it is selected. Raises Unreachable.

        The group shows the member with `client_id`, if there is one. With `times_ms`, only the
        records with these timestamps are read. The reader takes over the open `connections`.
        """
        # It imports the whole protocol, which --help does not need.
        from raftlog.clients.records.batch_fetcher.fetcher import Fetcher

        self.read = 0  # The number of records that were read.
        self.selected = 0  # How many of them were yielded.
        self._decode = decode
        self._session = session
        self._topics = topics
        self._events = events
        self._following = following
        self._times_ms = times_ms
        self._pending = PendingOffsets()
        self._may_commit: Callable[[], bool] = lambda: True
        # A member's partitions that have no valid commit, until it knows where it begins in them.
        self._unstarted: set[TopicPartition] = set()
        # Where a group without a commit has begun, and the id that the topic had then.
        self._first_ends: dict[TopicPartition, tuple[int, TopicId]] = {}
        # Where a group starts without a commit.
        self._reset = EARLIEST if earliest else LATEST
        self._fetcher = Fetcher(
            session,
            topics,
            is_committed=isolation == READ_COMMITTED,
            on_outage=events.outage,
            connections=connections,
        )
        self._member: Membership | None = None
        if group is not None:
            self._member = Membership(
                session,
                group,
                client_id=client_id,
                isolation=isolation,
                follows=following is not None,
                on_change=self._rebalanced,
            )
        # The batches that are being read, and the rest of their records.
        self._current: tuple[Batches, _Rest] | None = None
        self._assigned: set[Place] | None = None
        self._ended: set[Place] = set()  # Partitions that have been read to their end.
        self._empty: frozenset[Place] = frozenset()  # See `Range.empty`.
        # The problem of each partition whose leader can't read the next records.
        self._unreadable: dict[Place, str] = {}
        self._with_gaps: set[Place] = set()  # Partitions that lack offsets between their batches.
        self._may_have_gaps: dict[str, bool] = {}  # For the topics of those partitions.
        # Topics that were created again meanwhile. All their records are new.
        self._recreated: set[str] = set()
        # The topic id of the records that a member has read in each of its partitions.
        self._read_ids: dict[TopicPartition, TopicId] = {}
        # The offset and leader epoch of the first record that it has read in each of them.
        self._first_reads: dict[TopicPartition, tuple[int, int]] = {}
        # The offset at which to stop in each partition.
        self._ends: Mapping[TopicPartition, int] = {}

    def close(self) -> None:
        """Leave the group, and commit the offsets."""
        try:
            if self._member is not None:
                with closing(self._member):
                    self._store_last_offsets()
        finally:
            self._fetcher.close()

    def take_back_offsets(self) -> None:
        """Let the group read the records again that it has not committed yet.

        librdkafka commits only higher offsets, so the commits so far stay.
        """
        self._pending.clear()
        if self._member is not None:
            for key, (offset, epoch) in self._first_reads.items():
                self._member.store(key, offset, epoch)

    @property
    def has_partitions(self) -> bool:
        """False while the reader waits for an assignment from its group."""
        return self._assigned is not None

    @property
    def is_at_end(self) -> bool:
        return self._assigned is not None and self._assigned <= self._ended

    @property
    def hidden(self) -> Mapping[TopicPartition, int]:
        """The partitions that were fetched up to an open transaction, and its first offset."""
        return self._fetcher.hidden

    def seek(self, wanted: Range) -> None:
        """Read this range. Raises ClientError."""
        if wanted.last:
            self.assign(self._starts_of_newest(wanted.bounds, wanted.last), wanted.ends)
        else:
            self.assign(wanted.starts, wanted.ends)
        self._empty = wanted.empty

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
        """Fetch the new assignment from its committed offsets. None means that it was revoked."""
        self._store_last_offsets()
        self._first_reads = {}
        self._fetch(committed or {})
        self._unstarted = {key for key, (offset, _) in (committed or {}).items() if offset < 0}
        for key in sorted(self._unstarted):
            self._fetcher.seek(key, *self._start_without_commit(key))
        if committed is None:
            self._assigned = None

    def _store_delivered(self, *, wait_s: float = 0) -> None:
        if self._member is not None and self._pending and self._may_commit():
            delivered_bytes = self._events.delivered_bytes(wait_s=wait_s)
            for key, (offset, epoch) in self._pending.take(delivered_bytes).items():
                self._member.store(key, offset, epoch)

    def _await_delivery(self) -> None:
        """Stay in the group until all output is delivered, however long that takes."""
        while self._member is not None and self._pending and self._may_commit():
            self._events.delivering()
            self._member.poll(DELIVERY_POLL_S)
            self._store_delivered()

    def _store_last_offsets(self) -> None:
        """Prepare to give up the partitions. The group gets undelivered records again."""
        self._store_delivered(wait_s=DELIVERY_WAIT_S)
        self._pending.clear()
        self._take_back_stale_offsets()

    def _take_back_stale_offsets(self) -> None:
        """Before a member gives up its partitions, restart those whose topic was created again.

        librdkafka commits by name, so the broker would give the offset to the new topic. A member
        that keeps its partitions learns of that topic from its next fetch.
        """
        read_ids = self._read_ids
        self._read_ids = {}
        if self._member is None or not read_ids:
            return
        ids = {}
        with (
            suppress(ClientError),
            until(monotonic_s() + ID_CHECK_S),
            Brokers(self._session) as brokers,
        ):
            topics = brokers.metadata({key.topic for key in read_ids}).topics
            ids = {topic.name: topic.topic_id for topic in topics if not topic.error_code}
        for key, topic_id in read_ids.items():
            if ids.get(key.topic) not in (None, NO_UUID, topic_id):
                self._recreated.add(key.topic)
                self._member.restart(key)

    def _start_without_commit(self, key: TopicPartition) -> tuple[int, TopicId]:
        is_added = self._following is not None and key not in self._following.existing
        if self._reset == EARLIEST or is_added or key.topic in self._recreated:
            return EARLIEST, NO_UUID
        # Looking up the end again would skip the records that came during a rebalance.
        return self._first_ends.get(key, (LATEST, NO_UUID))

    def _add_new_partitions(self, following: Following) -> None:
        assert self._assigned is not None
        for key in self._fetcher.discover(DISCOVERY_S).keys() - self._assigned:
            if following.numbers is None or key.partition in following.numbers:
                self._assigned.add(key)
                self._fetcher.seek(key, EARLIEST)

    def _fetch(
        self, starts: Mapping[TopicPartition, tuple[int, int]], topic_id: TopicId = NO_UUID
    ) -> None:
        self._fetcher.assign(starts, self._ends, topic_id)
        self._assigned = set(starts)
        self._ended = set()
        self._empty = frozenset()
        self._current = None
        self._unreadable.clear()

    def _starts_of_newest(self, bounds: Bounds, count: int) -> dict[TopicPartition, int]:
        """Return the offset in each partition from which it has `count` records, or its start."""
        offsets: dict[Place, list[int]] = defaultdict(list)

        def take(record: Consumed) -> bool:
            push_newest(offsets[record.topic, record.partition], record.offset, count)
            return True

        self._read_back(bounds, count, take)
        self.read = 0
        # Each list is a heap, so its first offset is the lowest.
        return {
            key: offsets[key][0] if len(offsets[key]) == count else start
            for key, (start, _) in bounds.items()
        }

    def newest(self, selection: Selection, tail: Tail) -> Generator[Chunk]:
        """Yield the newest selected records in chunks, sorted by time.

        With `selection.follow`, continue with new records. Raises ClientError.
        """
        newest: list[tuple[int, str, int, int, Consumed]] = []

        def take(record: Consumed) -> bool:
            if not selection.is_wanted(record):
                return False
            order = (record.timestamp_ms or 0, record.topic, record.partition, record.offset)
            push_newest(newest, (*order, record), tail.count)
            return True

        self._read_back(tail.bounds, tail.count, take)
        for *_, record in sorted(newest):
            yield [record]
            self.selected += 1
        self._events.flush()
        if selection.follow:
            self.assign({key: end for key, (_, end) in tail.bounds.items()}, {})
            yield from self.chunks(selection)

    def _read_back(self, bounds: Bounds, count: int, take: Callable[[Consumed], bool]) -> None:
        """Read each partition backwards, in growing windows.

        A partition is finished when `take` has returned True for `count` of its records, or when
        its start is reached.
        """
        taken: Counter[Place] = Counter()
        selected = self.selected
        unread = {
            key: Unread(start, end, is_newest_first=True) for key, (start, end) in bounds.items()
        }
        size = count
        while True:
            windows = {
                key: rest.next_window(size)
                for key, rest in unread.items()
                if taken[key] < count and rest.start < rest.end
            }
            if not windows:
                break
            self.assign(
                {key: start for key, (start, _) in windows.items()},
                {key: end for key, (_, end) in windows.items()},
            )
            records = self.records(Selection(is_wanted=take))
            taken.update((record.topic, record.partition) for record in records)
            size *= STEP_GROWTH
        # The caller has not seen these records, so they do not count as selected.
        self.selected = selected

    def records(self, selection: Selection) -> Generator[Consumed]:
        """Like `chunks`, but yield the records one by one."""
        return records_in(self.chunks(selection))

    def chunks(self, selection: Selection) -> Generator[Chunk]:
        """Yield the selected records until the end or the count.

        A chunk has only records that have arrived together, so none waits for later ones.

        Raises ClientError, Unreachable.
        """
        answered_s = monotonic_s()
        had_partitions = False
        discovery_due_s = 0.0
        self._may_commit = selection.may_commit
        while selection.count is None or self.selected < selection.count:
            if self.is_at_end and not selection.follow:
                break
            self._events.polling()
            selection.on_poll()
            if self._member is not None:
                self._store_delivered()
                self._member.poll(0 if self._assigned else POLL_S)
            elif self._following and selection.follow and monotonic_s() >= discovery_due_s:
                discovery_due_s = monotonic_s() + POLL_S
                self._add_new_partitions(self._following)

            has_advanced = self._current is not None
            if not has_advanced and (self._assigned or self._member is None):
                has_advanced = self._handle(self._fetcher.next(POLL_S))
            if self._current is not None:
                left = MESSAGES_PER_POLL_MAX
                if selection.count is not None:
                    left = selection.count - self.selected
                yield from self._take(*self._current, min(selection.batch_max, left), selection)

            if has_advanced or selection.follow or self.has_partitions != had_partitions:
                answered_s = monotonic_s()
                had_partitions = self.has_partitions
            silence_s = monotonic_s() - answered_s
            if silence_s > EMPTY_S_MAX and not selection.follow:
                self._ended |= self._empty
            self._check_silence(silence_s, SILENCE_S_MAX if had_partitions else JOIN_S_MAX)
        self._await_delivery()

    def batches(self) -> Iterator[Batches]:
        """Yield what is fetched up to the assigned ends, without unpacking it.

        The caller must read each item to its end before it asks for the next one.

        Raises ClientError, Unreachable.
        """
        from raftlog.clients.records.batch_fetcher.fetcher import Recreated

        answered_s = monotonic_s()
        while not self.is_at_end:
            self._events.polling()
            fetched = self._fetcher.next(POLL_S)
            if isinstance(fetched, Recreated):
                problem = f"{fetched.key}: the topic was deleted and created again"
                self._events.gap(problem)
                # Reading can't continue, because the assigned ends are those of the old topic.
                raise ClientError(problem)
            if self._handle(fetched):
                if self._current is not None:
                    batches, _ = self._current
                    yield batches
                    self._finish(batches)
                answered_s = monotonic_s()
            self._check_silence(monotonic_s() - answered_s, SILENCE_S_MAX)

    def _check_silence(self, silence_s: float, silence_s_max: float) -> None:
        """Raise NotFound or Unreachable if the reader has waited too long."""
        if silence_s > MISSING_S_MAX and (missing := self._fetcher.missing_topics):
            raise NotFound(
                Code.UNKNOWN_TOPIC_OR_PARTITION,
                f"{min(missing)}: the topic was deleted before it was read to its end",
            )
        if silence_s > silence_s_max:
            reason = self._why_no_records()
            raise Unreachable(f"{reason}; no record arrived for {silence_s_max:.0f} s")

    def _why_no_records(self) -> str:
        """Ask the cluster why no records arrive, and return the first reason that is found."""
        with Brokers(self._session) as brokers:
            for topic in self._topics:
                if reason := why_silent(brokers, topic):
                    return reason
            if reason := min(self._unreadable.values(), default=None):
                return reason
            for topic in self._topics:
                if reason := why_unread(brokers, topic):
                    return reason
        return f"no answer from the cluster at {self._session.bootstrap_servers}"

    def _handle(self, fetched: Fetched | None) -> bool:
        """Handle a result of the fetcher, and return True if the reader has made progress."""
        from raftlog.clients.records.batch_fetcher.fetcher import (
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
            self._note_unreadable(fetched)
            return False

        self._unreadable.pop(key, None)
        if isinstance(fetched, End):
            # A new leader may report an earlier end for a moment.
            if key in self._ended or fetched.offset < self._ends.get(key, 0):
                return False
            self._ended.add(key)
            self._note_position(key, fetched.offset)
            return True
        if isinstance(fetched, Gap):
            self._note_gap(fetched)
            return True
        if isinstance(fetched, SuspectedTruncation):
            self._events.warn(_truncation_warning(key, offset=fetched.offset, end=fetched.end))
            return True

        self._ended.discard(key)
        if key in self._empty:
            self._empty -= {key}
        if isinstance(fetched, Recreated):
            self._restart_in_new_topic(fetched)
        elif not isinstance(fetched, Lost):
            self._current = fetched, _Rest(self._runs(fetched))
            if self._member is not None:
                self._note_topic_id(key)
                self._note_position(key, fetched.offset)
        elif self._member is not None:
            self._reset_group_offset(self._member, fetched)
        else:
            self._continue_after_loss(fetched)
        return True

    def _note_position(self, key: TopicPartition, offset: int) -> None:
        """If this is where a group begins in a partition, remember and commit it."""
        if self._member is None:
            return
        if self._reset == LATEST and key not in self._first_ends:
            leader = self._fetcher.discover(DISCOVERY_S).get(key)
            self._first_ends[key] = offset, leader.topic_id if leader else NO_UUID
        if key in self._unstarted:
            self._unstarted.remove(key)
            self._note_topic_id(key)
            self._member.start(key, offset)

    def _note_topic_id(self, key: TopicPartition) -> None:
        leader = self._fetcher.discover(math.inf).get(key)
        if leader is not None and leader.topic_id != NO_UUID:
            self._read_ids[key] = leader.topic_id

    def _note_unreadable(self, unreadable: Unreadable) -> None:
        """Warn once, and raise Unreachable if the partition has been unreadable for too long."""
        if unreadable.key not in self._unreadable:
            self._events.warn(f"{unreadable.problem}; still trying")
        self._unreadable[unreadable.key] = unreadable.problem
        # This limit also applies if the reader follows, or gets records from other partitions.
        if unreadable.duration_s > SILENCE_S_MAX:
            raise Unreachable(f"{unreadable.problem}; no record arrived for {SILENCE_S_MAX:.0f} s")

    def _restart_in_new_topic(self, recreated: Recreated) -> None:
        key = recreated.key
        self._first_reads.pop(key, None)
        self._pending.drop(key)
        self._recreated.add(key.topic)
        if self._member is not None:
            self._member.restart(key)
        elif recreated.offset > 0:
            problem = f"{key}: the topic was deleted and created again"
            if self._following is None:
                self._events.gap(problem)
            else:
                self._events.warn(f"{problem}; continuing at the start of the partition")
        self._fetcher.seek(key, EARLIEST)

    def _reset_group_offset(self, member: Membership, lost: Lost) -> None:
        """Warn that the group's offset is not in the partition, and continue at a valid one.

        That is never the end, where a new group may begin: the group has not read what is left.
        """
        if lost.end is not None:
            offset = lost.end
        elif lost.suspected_end is not None and self._reset == LATEST:
            # The committed epoch may be wrong, so it is used only if a reset would skip more.
            offset = lost.suspected_end
        else:
            offset = EARLIEST

        where = "the start" if offset == EARLIEST else f"offset {offset}"
        more = ""
        if offset >= 0 and lost.suspected_end == EARLIEST:
            more = ". Earlier records may have been replaced, too"
        self._events.warn(
            f"{lost.key}: the group's offset is not in the partition; continuing at {where}{more}"
        )
        self._first_reads.pop(lost.key, None)
        self._pending.drop(lost.key)
        self._unstarted.add(lost.key)
        member.rewind(lost.key)
        self._fetcher.seek(lost.key, offset)

    def _continue_after_loss(self, lost: Lost) -> None:
        """Report a loss to a reader without a group, and continue unless `Events` raises."""
        key = lost.key
        if lost.end is None:
            self._events.gap(f"{key}: the next record was deleted before it could be read")
            self._fetcher.seek(key, EARLIEST)
        elif lost.suspected_end == EARLIEST:
            self._events.gap(f"{key}: {CUT_OFF} at offset {lost.end} or earlier")
            self._fetcher.seek(key, EARLIEST)
        else:
            self._events.cut_off(f"{key}: {CUT_OFF} at offset {lost.end}")
            self._fetcher.seek(key, lost.end)

    def _note_gap(self, gap: Gap) -> None:
        """Warn of missing offsets once for each partition, unless its topic may have gaps.

        A gap is not an error, because the topic may have been compacted in the past.
        """
        key = gap.key
        if key in self._with_gaps or (key in self._ends and gap.offsets.start >= self._ends[key]):
            return
        self._with_gaps.add(key)
        if key.topic not in self._may_have_gaps:
            self._may_have_gaps[key.topic] = may_have_gaps(self._session, key.topic)
        if not self._may_have_gaps[key.topic]:
            self._events.warn(gap.problem)

    def _runs(self, batches: Batches) -> Iterator[list[Consumed]]:
        yield from batches.runs(self._ends.get(batches.key), self._times_ms)
        self._finish(batches)

    def _finish(self, batches: Batches) -> None:
        key = batches.key
        self._current = None
        if key in self._ends and batches.offset >= self._ends[key]:
            self._ended.add(key)

    def _take(
        self, batches: Batches, rest: _Rest, count: int, selection: Selection
    ) -> Generator[Chunk]:
        """Read at most `count` records, and yield the wanted ones as one chunk.

        A group will commit the offset after all records that were read, wanted or not. An error is
        raised after the records before it have been yielded.
        """
        decode = self._decode
        is_wanted = selection.is_wanted
        bytes_max = batches.unpacked_bytes + CHUNK_BYTES_MAX
        chunk: Chunk = []
        read = 0
        first = last = failure = None
        epoch = NO_LEADER_EPOCH
        try:
            while read < count:
                opened_bytes = batches.unpacked_bytes
                if not (records := rest.take(count - read)):
                    break
                # One batch has several runs only if it is large.
                is_large = read > 0 and batches.unpacked_bytes == opened_bytes
                if first is None:
                    first = records[0].offset, batches.leader_epoch
                if decode is None and is_wanted is every_record:
                    chunk += records
                    read += len(records)
                    last, epoch = records[-1], batches.leader_epoch
                else:
                    for record in records if decode is None else map(decode, records):
                        read += 1
                        if is_wanted(record):
                            chunk.append(record)
                        last, epoch = record, batches.leader_epoch
                if is_large or batches.unpacked_bytes > bytes_max:
                    break
        except Exception as error:
            failure = error
        self.read += read

        try:
            if chunk:
                yield chunk
                self.selected += len(chunk)
        finally:
            # Flush first, so that only records that the caller has written out are committed. That
            # can fail if the reader of a pipe has ended, or if the disk is full.
            self._events.flush()
        if self._member is not None:
            if first is not None and last is not None:
                self._first_reads.setdefault(batches.key, first)
            if self._current is None:
                # Also pass the markers and aborted records after the last record.
                self._reach(batches.key, batches.offset, batches.leader_epoch)
            elif last is not None:
                self._reach(batches.key, last.offset + 1, epoch)
        if failure is not None:
            raise failure

    def _reach(self, key: TopicPartition, offset: int, epoch: int) -> None:
        self._pending.add(key, (offset, epoch), written_bytes=self._events.written_bytes)
        self._store_delivered()


def records_in(chunks: Generator[Chunk]) -> Generator[Consumed]:
    """Yield the records one by one. A group commits a chunk only after its last record."""
    with closing(chunks):
        for chunk in chunks:
            yield from chunk


def _truncation_warning(key: TopicPartition, *, offset: int, end: int) -> str:
    """Return the warning for a `SuspectedTruncation`."""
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
