"""The in-flight records of one share partition.

They reach from the first unfinished record to the last delivered one. A member acquires a record,
and holds its lock until it acknowledges the record or the lock expires. A released or expired
record becomes available again after the group's back-off, until it reaches the delivery limit.
In a group with a back-off, it then goes to an active member that has not failed it, if there is
one. So one broken member can't use up its deliveries.

Only unfinished records count against the limit of locks. So any number of finished records can
follow a slow one, and no step of a delivery may walk over all spans.

Invariant: an acknowledgement takes effect only after the share coordinator has stored it. So it has
three steps:

1. `acknowledge` checks it, and notes it as the records' `next_state`.
2. The caller sends the result of `snapshot` to the share coordinator.
3. `stored` makes `next_state` the state, or rolls it back if the write has failed.

"Archived" is Kafka's word for a record that is given up. It is unrelated to raftlog's archive.

Source: KIP-932, KIP-1191 (dead letters), KIP-1206 (acquire modes), KIP-1222 (renewed locks),
KIP-1395 (back-off).
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from enum import IntEnum
from functools import partial
from heapq import heappop, heappush
from itertools import groupby
from operator import itemgetter
from typing import Final, NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from raftlog.base.environment import Buffer
from raftlog.base.errors import InvalidRecordState, InvalidRequest
from raftlog.base.ids import LeaderEpoch, Offset, ProducerId
from raftlog.base.protocol.batches import iterate_headers
from raftlog.base.protocol.letter_headers import NO_FAILURE, Failure
from raftlog.node.core.sharing.spans import Spans

DELIVERY_COUNT_MAX: Final = 2**15 - 1  # An int16 in all messages.
FINISHED_COUNT_MAX: Final = 2**31 - 1  # An int32. A gap in the log can have more offsets.
# Only with a delivery limit of at least this is a record delivered alone in its last attempt.
SINGLE_LIMIT_MIN: Final = 3
# Finished spans are merged when there are this many more than the unfinished records need.
SPARE_SPANS_MAX: Final = 500

# The kinds of spans.
_READY: Final = 0  # Can be delivered now.
_WAITING: Final = 1  # In its back-off, or reserved for its holder.
_BUSY: Final = 2  # With a member, or on its way to the dead-letter topic.
_DONE: Final = 3  # Finished, or will be once its acknowledgement is stored.


class RecordState(IntEnum):
    """The state of a record, as the share coordinator stores it. It never stores ACQUIRED."""

    AVAILABLE = 0
    ACQUIRED = 1  # A member has it.
    ACKNOWLEDGED = 2
    ARCHIVING = 3  # Given up, but not yet in the topic for dead letters.
    ARCHIVED = 4  # Given up, or there is no record at this offset.


class Acknowledgement(IntEnum):
    GAP = 0  # The member has found no record at this offset.
    ACCEPT = 1
    RELEASE = 2
    REJECT = 3
    RENEW = 4


_KINDS: Final = frozenset(Acknowledgement)
# Takes the place of the member once `take_dead_letters` has returned a record.
_TAKEN: Final = "dead letters"
FINISHED: Final = frozenset({RecordState.ACKNOWLEDGED, RecordState.ARCHIVED})


class Delivery(Struct, frozen=True, gc=False):
    """The state of one or more records.

    `next_state` is set while it is being stored; until then `state` holds.
    """

    state: RecordState
    deliveries: int = 0
    member: str = ""
    deadline_ms: int = 0  # When the lock or the back-off ends.
    next_state: RecordState | None = None
    is_rejected: bool = False  # By a member. Otherwise there were too many deliveries.
    is_dropped: bool = False  # True if `next_state` gives it up without a dead letter.
    failed_by: frozenset[str] = frozenset()  # The members that have released it. Not stored.
    failure: Failure = NO_FAILURE  # For its dead letter. Not stored.

    def is_for_others(self, member: str, active: frozenset[str]) -> bool:
        """True if `member` has failed it, and one of the `active` members has not."""
        return member in self.failed_by and not active <= self.failed_by

    @property
    def is_available(self) -> bool:
        return self.state is RecordState.AVAILABLE and not self.deadline_ms

    @property
    def will_be_finished(self) -> bool:
        return (self.state if self.next_state is None else self.next_state) in FINISHED

    def kind(self) -> int:
        if self.will_be_finished:
            return _DONE
        if self.is_available:
            return _READY
        return _WAITING if self.state is RecordState.AVAILABLE else _BUSY


UNDELIVERED: Final = Delivery(RecordState.AVAILABLE)
MISSING: Final = Delivery(RecordState.ARCHIVED)

type Range = tuple[Offset, Offset]
"""The first offset and the end."""


class Backoff(NamedTuple):
    """How long a released record waits. The wait doubles with each delivery."""

    first_ms: int
    longest_ms: int
    jitter: float = 0.0  # The fraction by which a wait may be shorter or longer.

    def wait_ms(self, deliveries: int, chance: float) -> int:
        """Return the wait after this many deliveries. `chance` is between -1 and 1."""
        doubled_ms = self.first_ms << min(deliveries - 1, self.longest_ms.bit_length())
        return min(round(doubled_ms * (1 + chance * self.jitter)), self.longest_ms)


class Rules(Struct, frozen=True, kw_only=True):
    """The configs of a group that concern its records."""

    lock_ms: int
    deliveries_max: int
    locks_max: int  # The most unfinished records that may be in flight in a share partition.
    may_renew: bool = True
    has_dead_letters: bool = False
    backoff: Backoff | None = None


class Acknowledged(NamedTuple):
    """A member's acknowledgement of the records from `first` up to `end`."""

    first: Offset
    end: Offset
    kind: Acknowledgement
    failure: Failure = NO_FAILURE
    is_unstarted: bool = False  # True for a release that takes the delivery back.


class Claim(NamedTuple):
    """A member's statement that it still works on a record."""

    offset: Offset
    deliveries: int  # The delivery count with which the member got it.
    log_epoch: LeaderEpoch  # The leader epoch of the last batch in that response.


class StoredBatch(NamedTuple):
    """The state of records, in the form of the share coordinator."""

    first: Offset
    last: Offset
    state: int
    deliveries: int


class Snapshot(NamedTuple):
    """What the share coordinator has to store.

    `finished_count` is the number of finished records from `start` on.
    """

    start: Offset
    finished_count: int
    batches: Sequence[StoredBatch]


class DeadLetters(NamedTuple):
    """Records that were given up."""

    first: Offset
    end: Offset
    deliveries: int
    is_rejected: bool
    failure: Failure = NO_FAILURE


class Acquired(NamedTuple):
    """The records that a member has acquired.

    Each of `ranges` has a first offset, a last offset and a delivery count. `batches` contains the
    records.
    """

    ranges: Sequence[tuple[Offset, Offset, int]]
    batches: Buffer

    @property
    def record_count(self) -> int:
        return sum(last - first + 1 for first, last, _ in self.ranges)


class RecordsInFlight:
    """The in-flight records of one share partition."""

    __slots__ = ("_backoffs", "_dropped_count", "_spans")

    def __init__(self, start: Offset, stored: Iterable[StoredBatch] = ()) -> None:
        """Continue from what the share coordinator has stored.

        An offset between the stored batches is available.
        """
        self._spans = Spans(start, Delivery.kind)
        self._backoffs: list[tuple[int, Offset, Offset]] = []  # A heap of deadlines with ranges.
        self._dropped_count = 0
        for first, last, state, deliveries in sorted(stored):
            self._spans.extend(first, UNDELIVERED)
            delivery = Delivery(RecordState(state), deliveries)
            self._spans.set(first, last + 1, delivery)
            self._spans.extend(last + 1, delivery)
        self._advance()

    def __iter__(self) -> Iterator[tuple[Offset, Offset, Delivery]]:
        return iter(self._spans)

    def __len__(self) -> int:
        """Return the number of offsets in flight."""
        return self._spans.end - self._spans.start

    @property
    def start(self) -> Offset:
        """The first offset that is not finished."""
        return self._spans.start

    @property
    def end(self) -> Offset:
        """The offset after the last record that was delivered."""
        return self._spans.end

    @property
    def unfinished_count(self) -> int:
        spans = self._spans
        return spans.end - spans.start - spans.counts[_DONE]

    @property
    def available_count(self) -> int:
        return self._spans.counts[_READY]

    @property
    def waiting_count(self) -> int:
        """The number of records in their back-off."""
        return self._spans.counts[_WAITING]

    @property
    def busy_count(self) -> int:
        """The number of records that are with a member, or whose dead letter is due."""
        return self._spans.counts[_BUSY]

    @property
    def is_quiet(self) -> bool:
        """True if no record is with a member or in its back-off, and no dead letter is due."""
        return not self.busy_count and not self.waiting_count

    # --- Delivering ---

    def next_offset(
        self, rules: Rules, member: str = "", active: frozenset[str] = frozenset()
    ) -> Offset | None:
        """Return the next offset to deliver to a member. `active` is as in `acquire`.

        Return None if no record is available again and too many are unfinished.
        """
        spans = self._spans
        if spans.counts[_READY]:
            for first, _, delivery in spans.of_kind(_READY):
                if not delivery.is_for_others(member, active):
                    return first
        return spans.end if self.unfinished_count < rules.locks_max else None

    def acquire(
        self,
        batches: Buffer,
        member: str,
        rules: Rules,
        *,
        offset: Offset,
        now_ms: int,
        count_max: int,
        is_strict: bool = False,
        has_others: bool = False,
        aborted: Iterable[tuple[ProducerId, Offset]] = (),
        active: frozenset[str] = frozenset(),
    ) -> Acquired:
        """Deliver records to a member.

        Offsets that have no record for members are finished at once: gaps, transaction markers and
        aborted records.

        Args:
            batches: The batches of the log from `offset` on.
            is_strict: Deliver at most `count_max` records. Otherwise the member gets whole batches,
                and may get more.
            has_others: The response already has records of other partitions.
            aborted: The producer and the first offset of each aborted transaction in `batches`.
            active: The members that can take the records that this member has failed.

        Raises:
            CorruptMessage: A batch is malformed.
        """
        acquired = Delivery(RecordState.ACQUIRED, 1, member, now_ms + rules.lock_ms)
        # The aborted transactions that have not begun yet. The next one is at the end.
        upcoming = sorted(aborted, key=itemgetter(1), reverse=True)
        aborted_producers: set[ProducerId] = set()
        ranges: list[tuple[Offset, Offset, int]] = []
        begin = stop = 0  # The part of `batches` that has the acquired records.
        left = count_max
        next_offset = offset
        may_continue = True
        for position, header in iterate_headers(batches):
            if left <= 0 or not may_continue:
                break
            while upcoming and upcoming[-1][1] <= header.last_offset:
                producer_id, _ = upcoming.pop()
                aborted_producers.add(producer_id)

            first = max(header.base_offset, next_offset)
            # Compaction may have left a gap before this batch.
            self._skip(next_offset, first)
            next_offset = max(header.end_offset, first)
            if header.is_control:
                aborted_producers.discard(header.producer_id)
            is_aborted = header.is_transactional and header.producer_id in aborted_producers
            if header.is_control or not header.record_count or is_aborted:
                self._skip(first, next_offset)
                continue

            take_max = left if is_strict else next_offset - first
            taken, may_continue = self._take(
                first,
                next_offset,
                acquired,
                rules,
                take_max,
                has_others=has_others or bool(ranges),
                active=active,
            )
            if taken:
                begin = begin if ranges else position
                stop = position + header.size_bytes
            for taken_first, taken_last, deliveries in taken:
                left -= taken_last - taken_first + 1
                _append_range(ranges, taken_first, taken_last, deliveries)
        self._advance()
        return Acquired(ranges, memoryview(batches)[begin:stop])

    def _take(
        self,
        first: Offset,
        end: Offset,
        acquired: Delivery,
        rules: Rules,
        count_max: int,
        *,
        has_others: bool,
        active: frozenset[str],
    ) -> tuple[list[tuple[Offset, Offset, int]], bool]:
        """Deliver the available records of one batch.

        Return them, and whether the member may get more after them.

        A record that has used half of its deliveries is *throttled*: each further attempt delivers
        it with fewer other records, and the last attempt delivers it alone. So one bad record does
        not use up the deliveries of its neighbours.
        """
        spans = self._spans
        throttled_from = max(2, (rules.deliveries_max + 1) // 2)
        taken: list[tuple[Offset, Offset, int]] = []
        in_flight = list(spans.between(first, end)) if self.available_count else []
        for start, stop, delivery in in_flight:
            if not delivery.is_available or delivery.is_for_others(acquired.member, active):
                continue
            if count_max <= 0:
                break
            stop = min(stop, start + count_max)
            count = min(delivery.deliveries + 1, DELIVERY_COUNT_MAX)
            is_throttled = delivery.deliveries >= throttled_from
            if is_throttled:
                if has_others or taken:
                    return taken, False
                is_last = count >= rules.deliveries_max >= SINGLE_LIMIT_MIN
                if is_last:
                    stop = start + 1
                else:
                    stop = start + max((stop - start) >> (count - throttled_from), 1)
            spans.set(
                start, stop, replace(acquired, deliveries=count, failed_by=delivery.failed_by)
            )
            taken.append((start, stop - 1, count))
            count_max -= stop - start
            if is_throttled:
                return taken, False
        if end > spans.end and count_max > 0 and self.unfinished_count < rules.locks_max:
            stop = min(end, spans.end + count_max)
            taken.append((spans.end, stop - 1, 1))
            spans.extend(stop, acquired)
        return taken, end <= spans.end

    def _skip(self, first: Offset, end: Offset) -> None:
        """Finish the available offsets of a range that has no records for members."""
        if first < end:
            self._spans.extend(end, UNDELIVERED)
            self._spans.change(
                first, end, lambda delivery: MISSING if delivery.is_available else delivery
            )

    # --- Acknowledgements ---

    def acknowledge(
        self, member: str, acknowledged: Sequence[Acknowledged], rules: Rules, *, now_ms: int
    ) -> list[Range]:
        """Note a member's acknowledgements, either all or none.

        Return the ranges that have to be stored, and then passed to `stored`. Records below `start`
        are already finished, and are ignored.

        Raises:
            InvalidRecordState: The member does not hold the lock of a record.
            InvalidRequest: A record was never delivered.
        """
        # Check everything first, so that an error changes nothing.
        spans = self._spans
        checked = -1
        for first, end, kind, _, _ in acknowledged:
            if end <= spans.start:
                continue
            if not len(spans) or first < checked:
                raise InvalidRecordState(f"the records from offset {first} on are not locked")
            if end > spans.end:
                raise InvalidRequest(f"offset {end - 1} was not delivered")
            if kind is Acknowledgement.RENEW and not rules.may_renew:
                raise InvalidRecordState(
                    "the group does not allow members to renew locks "
                    "(share.renew.acknowledge.enable)"
                )
            for start, _, delivery in spans.between(first, end):
                if (
                    delivery.state is not RecordState.ACQUIRED
                    or delivery.next_state is not None
                    or delivery.deadline_ms <= now_ms
                ):
                    raise InvalidRecordState(f"the record at offset {start} is not locked")
                if delivery.member != member:
                    raise InvalidRecordState(
                        f"the record at offset {start} is locked by another member"
                    )
            checked = end

        changed: list[Range] = []
        for first, end, kind, failure, is_unstarted in acknowledged:
            first = max(first, spans.start)
            if first >= end:
                continue
            if kind is Acknowledgement.RENEW:
                # Locks are not stored, so a renewal takes effect at once.
                spans.change(first, end, partial(_renewed, now_ms + rules.lock_ms))
                continue
            if is_unstarted:
                # Only deliveries that have ended are stored, so the stored state is right as it is.
                spans.change(first, end, _taken_back)
                continue
            spans.change(first, end, partial(_decided, kind, rules))
            if failure.exception and kind is not Acknowledgement.ACCEPT:
                spans.change(first, end, partial(replace, failure=failure))
            if changed and changed[-1][1] == first:
                changed[-1] = (changed[-1][0], end)
            else:
                changed.append((first, end))
        return changed

    def stored(self, ranges: Iterable[Range], *, has_failed: bool = False) -> None:
        """Apply the acknowledgements that the share coordinator has stored.

        With `has_failed`, roll them back: the members hold their records as before.
        """
        for first, end in ranges:
            if has_failed:
                self._spans.change(first, end, _undone)
            else:
                self._apply(first, end)
        self._advance()

    def _apply(self, first: Offset, end: Offset) -> None:
        """Make `next_state` the state."""
        for start, stop, delivery in self._spans.between(first, end):
            if delivery.is_dropped:
                self._dropped_count += stop - start
        self._spans.change(first, end, _done)

    # --- Back-off ---

    def begin_backoffs(
        self, ranges: Iterable[Range], backoff: Backoff, *, now_ms: int, chance: float
    ) -> int | None:
        """Let the released records in these ranges wait. Return when the next back-off ends.

        One `chance` serves all records, so that neighbours stay in one span.
        """
        for each in ranges:
            for first, end, delivery in list(self._spans.between(*each)):
                if delivery.is_available and delivery.deliveries:
                    deadline_ms = now_ms + backoff.wait_ms(delivery.deliveries, chance)
                    self._spans.set(first, end, replace(delivery, deadline_ms=deadline_ms))
                    heappush(self._backoffs, (deadline_ms, first, end))
        return self._backoffs[0][0] if self._backoffs else None

    def end_backoffs(self, *, now_ms: int) -> None:
        """Make the records available that have waited long enough."""
        while self._backoffs and self._backoffs[0][0] <= now_ms:
            _, first, end = heappop(self._backoffs)
            self._spans.change(first, end, partial(_after_wait, now_ms))

    # --- Locks of an earlier leader ---

    def reserve(self, *, until_ms: int) -> None:
        """Let all available records in flight wait, so that their holders can reclaim them."""
        for first, end, delivery in list(self._spans):
            if delivery.state is RecordState.AVAILABLE and delivery.deadline_ms < until_ms:
                self._spans.set(first, end, replace(delivery, deadline_ms=until_ms))
                heappush(self._backoffs, (until_ms, first, end))

    def reclaim(self, member: str, claim: Claim, rules: Rules, *, now_ms: int) -> bool:
        """Continue a delivery of an earlier leader. Return True if the member has the lock now.

        A lock that the member already has is not renewed.
        """
        spans = self._spans
        offset = claim.offset
        if not spans.start <= offset < spans.end + rules.locks_max:
            return False
        spans.extend(offset + 1, UNDELIVERED)
        _, _, delivery = next(spans.between(offset, offset + 1))
        if delivery.state is RecordState.ACQUIRED:
            return delivery.member == member
        # The stored count includes only the deliveries that have ended.
        if delivery.state is not RecordState.AVAILABLE or delivery.deliveries >= claim.deliveries:
            return False
        locked = Delivery(
            RecordState.ACQUIRED, delivery.deliveries + 1, member, now_ms + rules.lock_ms
        )
        spans.set(offset, offset + 1, locked)
        return True

    # --- Expired locks, and changes of the log ---

    def release(self, rules: Rules, *, now_ms: int, member: str | None = None) -> list[Range]:
        """Release the records whose lock has expired, or else all records of `member`.

        This takes effect at once. Return the ranges that have to be stored.
        """
        released: list[Range] = []
        for first, end, delivery in list(self._spans.of_kind(_BUSY)):
            is_due = delivery.deadline_ms <= now_ms if member is None else delivery.member == member
            if delivery.state is RecordState.ACQUIRED and delivery.next_state is None and is_due:
                self._spans.set(first, end, _decided(Acknowledgement.RELEASE, rules, delivery))
                self._apply(first, end)
                released.append((first, end))
        if released:
            self._advance()
        return released

    def next_deadline_ms(self) -> int | None:
        """Return when the next lock or back-off ends."""
        deadlines_ms = [
            delivery.deadline_ms
            for _, _, delivery in self._spans.of_kind(_BUSY)
            if delivery.state is RecordState.ACQUIRED and delivery.next_state is None
        ]
        if self._backoffs:
            deadlines_ms.append(self._backoffs[0][0])
        return min(deadlines_ms, default=None)

    def log_starts_at(self, offset: Offset) -> int:
        """Forget the records that were deleted from the log. Return how many were unfinished.

        Offsets that were never delivered count too, although some may have had no record.
        """
        before = self.unfinished_count + max(offset - self.end, 0)
        self._spans.forget_before(offset)
        self._advance()
        return before - self.unfinished_count

    def log_ends_at(self, offset: Offset) -> None:
        """Forget the records beyond the end of the log, which an unclean election has lost.

        New records will get their offsets.
        """
        assert not self._backoffs
        if self._spans.start > offset:
            self._spans = Spans(offset, Delivery.kind)
        self._spans.forget_from(offset)
        self._advance()

    # --- Dead letters ---

    def take_dead_letters(self, ranges: Iterable[Range]) -> list[DeadLetters]:
        """Return the records in these ranges that must be written to the dead letter topic.

        Each record is returned only once.
        """
        taken = []
        for range_first, range_end in ranges:
            for first, end, delivery in list(self._spans.between(range_first, range_end)):
                if delivery.state is RecordState.ARCHIVING and delivery.member != _TAKEN:
                    taken.append(
                        DeadLetters(
                            first, end, delivery.deliveries, delivery.is_rejected, delivery.failure
                        )
                    )
                    self._spans.change(
                        first, end, lambda delivery: replace(delivery, member=_TAKEN)
                    )
        return taken

    def take_dropped_count(self) -> int:
        """Return how many records were given up without a dead letter since the last call."""
        count = self._dropped_count
        self._dropped_count = 0
        return count

    def archive(self, first: Offset, end: Offset) -> list[Range]:
        """Finish dead letters. Return what has to be stored."""
        self._spans.change(
            first,
            end,
            lambda delivery: (
                _plain(RecordState.ARCHIVED, delivery)
                if delivery.state is RecordState.ARCHIVING
                else delivery
            ),
        )
        self._advance()
        return [(first, end)]

    # --- Storing ---

    def merge_finished(self) -> list[Range]:
        """Merge neighbouring finished spans, if there are many. Return what has to be stored.

        This bounds the state behind a slow record, here and in the share coordinator. A merged span
        gets the highest delivery count and state, because that replaces the stored ones.
        """
        spans = self._spans
        if len(spans) <= 2 * self.unfinished_count + SPARE_SPANS_MAX:
            return []
        merged = []
        for is_finished, group in groupby(list(spans), lambda span: span[2].state in FINISHED):
            neighbours = list(group)
            if is_finished and len(neighbours) > 1:
                deliveries, state = max((each.deliveries, each.state) for _, _, each in neighbours)
                merged.append((neighbours[0][0], neighbours[-1][1]))
                spans.set(*merged[-1], Delivery(state, deliveries))
        return merged

    def snapshot(self, ranges: Collection[Range]) -> Snapshot:
        """Return what the share coordinator has to store for these ranges.

        The result includes the acknowledgements that have not taken effect yet.
        """
        spans = self._spans
        start = next(
            (first for first, _, delivery in spans if not delivery.will_be_finished), spans.end
        )
        finished_count = spans.counts[_DONE] - (start - spans.start)
        batches: list[StoredBatch] = []
        reached = start
        for first, end in sorted(ranges):
            for begin, stop, delivery in spans.between(max(first, reached), end):
                state = delivery.state if delivery.next_state is None else delivery.next_state
                count = delivery.deliveries
                if state is RecordState.ACQUIRED:
                    # The record is with a member. Locks are not stored, so store the state before
                    # that delivery.
                    state = RecordState.AVAILABLE
                    count -= 1
                if batches and batches[-1].last + 1 == begin and batches[-1][2:] == (state, count):
                    batches[-1] = batches[-1]._replace(last=stop - 1)
                else:
                    batches.append(StoredBatch(begin, stop - 1, state, count))
            reached = max(reached, end)
        return Snapshot(start, min(finished_count, FINISHED_COUNT_MAX), batches)

    def _advance(self) -> None:
        """Forget the finished records at the start."""
        spans = self._spans
        if spans.counts[_DONE]:
            unfinished = (first for first, _, delivery in spans if delivery.state not in FINISHED)
            spans.forget_before(next(unfinished, spans.end))


def _append_range(
    ranges: list[tuple[Offset, Offset, int]], first: Offset, last: Offset, deliveries: int
) -> None:
    """Append a range, or extend the previous one if it is adjacent and has the same count."""
    if ranges:
        previous_first, previous_last, previous_deliveries = ranges[-1]
        if previous_last + 1 == first and previous_deliveries == deliveries:
            ranges[-1] = (previous_first, last, deliveries)
            return
    ranges.append((first, last, deliveries))


def _decided(kind: Acknowledgement, rules: Rules, delivery: Delivery) -> Delivery:
    """Return the delivery with what has to be stored after an acknowledgement."""
    if kind is Acknowledgement.ACCEPT:
        return replace(delivery, next_state=RecordState.ACKNOWLEDGED)
    if kind is Acknowledgement.GAP:
        return replace(delivery, next_state=RecordState.ARCHIVED)
    is_rejected = kind is Acknowledgement.REJECT
    if not is_rejected and delivery.deliveries < rules.deliveries_max:
        if rules.backoff is not None:
            delivery = replace(delivery, failed_by=delivery.failed_by | {delivery.member})
        return replace(delivery, next_state=RecordState.AVAILABLE)
    if rules.has_dead_letters:
        return replace(delivery, next_state=RecordState.ARCHIVING, is_rejected=is_rejected)
    return replace(delivery, next_state=RecordState.ARCHIVED, is_dropped=True)


def _after_wait(now_ms: int, delivery: Delivery) -> Delivery:
    """End a record's wait, unless it was reclaimed or has to wait longer."""
    if delivery.state is RecordState.AVAILABLE and delivery.deadline_ms <= now_ms:
        return _plain(RecordState.AVAILABLE, delivery)
    return delivery


def _taken_back(delivery: Delivery) -> Delivery:
    return Delivery(RecordState.AVAILABLE, delivery.deliveries - 1, failed_by=delivery.failed_by)


def _renewed(deadline_ms: int, delivery: Delivery) -> Delivery:
    return replace(delivery, deadline_ms=deadline_ms)


def _done(delivery: Delivery) -> Delivery:
    return delivery if delivery.next_state is None else _plain(delivery.next_state, delivery)


def _plain(state: RecordState, delivery: Delivery) -> Delivery:
    """Return a delivery in `state` that has no member and no lock, but keeps its count."""
    if state is RecordState.AVAILABLE:
        return Delivery(state, delivery.deliveries, failed_by=delivery.failed_by)
    if state is RecordState.ARCHIVING:
        return Delivery(
            state, delivery.deliveries, is_rejected=delivery.is_rejected, failure=delivery.failure
        )
    return Delivery(state, delivery.deliveries)


def _undone(delivery: Delivery) -> Delivery:
    if delivery.next_state is None:
        return delivery
    return replace(delivery, next_state=None, is_rejected=False, is_dropped=False)


def runs(first: Offset, last: Offset, kinds: Sequence[int]) -> Iterator[Acknowledged]:
    """Split an acknowledgement batch of a request into runs of the same kind.

    `kinds` has one entry for all offsets, or one for each. Raises InvalidRequest.
    """
    if first > last or len(kinds) not in (1, last - first + 1):
        raise InvalidRequest(
            f"the offsets {first} to {last} can't have {len(kinds)} types of acknowledgement"
        )
    if unknown := set(kinds) - _KINDS:
        raise InvalidRequest(f"unknown types of acknowledgement: {sorted(unknown)}")
    if len(kinds) == 1:
        yield Acknowledged(first, last + 1, Acknowledgement(kinds[0]))
        return
    begin = 0
    for index in range(1, len(kinds) + 1):
        if index == len(kinds) or kinds[index] != kinds[begin]:
            yield Acknowledged(first + begin, first + index, Acknowledgement(kinds[begin]))
            begin = index


def count_finished(batches: Iterable[tuple[Offset, Offset, int, int]]) -> int:
    """Return the number of finished records in stored batches, which must not overlap."""
    count = sum(last - first + 1 for first, last, state, _ in batches if state in FINISHED)
    return min(count, FINISHED_COUNT_MAX)
