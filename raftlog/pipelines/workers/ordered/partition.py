"""One partition of an ordered worker.

Partitions share the handler threads. A partition gets a thread for a short time, called a turn, in
which the thread handles its records in order. This avoids a thread switch for each record.
`Handlers` runs each turn as one `Job`.

The position needs no lock: only the handler's thread changes it during a turn, and only the
worker's loop changes it between turns.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Final

from raftlog.base.ids import NO_LEADER_EPOCH, TopicId, TopicPartition
from raftlog.base.protocol.letter_headers import NO_FAILURE
from raftlog.base.system.clocks import monotonic_s, wall_ms
from raftlog.clients.admin.holdups import WORKER_DIED, Holdup
from raftlog.clients.admin.queries.groups import Commit
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.records.batch_fetcher.fetcher import Lost, SuspectedTruncation
from raftlog.clients.records.batch_fetcher.unpacking import Batches
from raftlog.clients.records.due_times import due_ms_in
from raftlog.clients.records.text.record_types import Consumed

from ..fetched_jobs import as_original
from ..handlers import Reject
from ..locks import Job
from ..skipped_waits import is_for_later
from .crash_search import SINGLES_MIN, CrashSearch

TURN_S: Final = 0.05  # After this, other partitions get the thread.
TURN_RECORDS_MAX: Final = 500
FIRST_PAUSE_S: Final = 0.5
PAUSE_S_MAX: Final = 30.0
SKIPPED_PAUSE_S: Final = 0.01  # In a test, a record that always fails must not take a whole core.
MAY_BE_INNOCENT: Final = "Unless that number keeps growing, another record may be the cause"


class Partition(Job):
    """`record` is the record that runs, or that has failed."""

    def __init__(
        self,
        key: TopicPartition,
        topic_id: TopicId,
        stored: Commit,
        *,
        is_retry: bool,
        skips_waiting: bool,
        should_stop: Callable[[], bool],
    ) -> None:
        super().__init__(None, 1)
        self.key = key
        self.place = topic_id, key.partition
        self.stored = stored  # The group's last commit.
        self.refresh_due_s = 0.0  # When to commit even an unchanged position.
        self.wait_check_s = 0.0  # When to try again to refuse a wait beyond the retention.
        holdup = Holdup.parse(stored.unmarked_metadata)
        self.holdup = holdup or Holdup()
        self.hold_id = self.holdup.hold_id or wall_ms()
        self.has_fetched_end = False
        # The record's runs up to its last `Retry`. They do not lengthen the pause after a failure.
        self._earlier_attempts = self.holdup.failures if self.holdup.due_ms else 0
        self._second_retry_s: float | None = None
        self.put_off_s = 0.0  # The time from the record's second `Retry` to its last.
        # The next offset, and the leader epoch before it. Some other clients commit wrong epochs.
        self.position = stored.offset, NO_LEADER_EPOCH if holdup is None else stored.leader_epoch
        self.rejection: BaseException | None = None  # Set until the dead letter is written.
        # What the fetcher has found after the last of `batches`.
        self.doubt: Lost | SuspectedTruncation | None = None
        self.batches: deque[Batches] = deque()
        self.size_bytes = 0  # The size of `batches`.
        # Each record with its leader epoch.
        self.records: deque[tuple[Consumed, int]] = deque()
        self._unpacking: Iterator[tuple[Consumed, int]] = iter(())
        self._unpacked_end: tuple[int, int] | None = None
        self._damage: ClientError | None = None
        self._is_retry = is_retry
        self._skips_waiting = skips_waiting
        self._should_stop = should_stop
        self._search: CrashSearch | None = None
        if not self.holdup.presence.has_left or self.is_suspect:
            self._search = CrashSearch(singles=max(SINGLES_MIN, self.holdup.turn_size))
        if not self.holdup.presence.has_left and self.holdup.turn_size == 1:
            problem = f"{WORKER_DIED} in attempt {self.holdup.failures + 1}. {MAY_BE_INNOCENT}"
            self.hold_up(problem, has_worker_died=True)
        self.cancel_turn()

    @property
    def is_suspect(self) -> bool:
        """True if the next record may have killed a worker."""
        return self.holdup.has_worker_died

    def unpack(self) -> bool:
        """Prepare the next turn, and return False if there is no record. Raises ClientError."""
        if not self.records:
            try:
                self.records.extend(islice(self._unpacking, TURN_RECORDS_MAX))
            except ClientError as error:
                self._damage = error  # The intact records before it run first.
        if self.records:
            return True
        if self._damage is not None:
            raise self._damage
        if self.batches:
            self._unpacking = self._unpack_all()
            return self.unpack()
        if self._unpacked_end is not None:
            # Pass transaction markers and aborted records, which would count as lag.
            self.move_to(*self._unpacked_end)
            self._unpacked_end = None
        if self.has_fetched_end:
            self._search = None
        return False

    def _unpack_all(self) -> Iterator[tuple[Consumed, int]]:
        while self.batches:
            batches = self.batches.popleft()
            self.size_bytes -= batches.size_bytes
            for record in batches.checked():
                yield record, batches.leader_epoch
            self._unpacked_end = batches.offset, batches.leader_epoch

    def plan_turn(self) -> bool:
        """After `unpack`, return False if the next record must wait, or is rejected."""
        self._load()
        try:
            due_ms = max(self.holdup.due_ms, self._not_before_ms())
        except ValueError as error:
            self.rejection = Reject(str(error))
            return False
        if self.is_early(due_ms):
            self.holdup = Holdup(self.holdup.failures, due_ms=due_ms)
            return False
        turn_size = 0
        if self._search is not None:
            turn_size = 1 if self._search.singles else len(self.records)
        self.holdup = self.holdup._replace(due_ms=0, turn_size=turn_size)
        return True

    def cancel_turn(self) -> None:
        self.holdup = self.holdup._replace(turn_size=0)

    def is_turn_announced(self) -> bool:
        """True if the last commit would tell the next worker enough about a crash in this turn."""
        stored = Holdup.parse(self.stored.metadata) or Holdup()
        if self.holdup.turn_size:
            is_current = self.stored.offset == self.position[0]
            return is_current and stored.turn_size == self.holdup.turn_size
        return not stored.presence.has_left

    def is_early(self, due_ms: int) -> bool:
        return due_ms > 0 and not self._skips_waiting and wall_ms() < due_ms

    def begin_turn(self) -> None:
        # Turns are given in the order of this time, so the partition goes to the back of the line.
        self.delayed_until_s = monotonic_s()

    def advance(self) -> bool:
        turn_size = self.holdup.turn_size
        self.finish_record()
        took_s = monotonic_s() - self.delayed_until_s
        if turn_size != 1 and took_s <= TURN_S and self._may_continue():
            if turn_size:  # A commit may come in the middle of the turn.
                self.holdup = Holdup(turn_size=turn_size)
            return True
        if self._search is not None and not self._search.count(took_s):
            self._search = None
        return False

    def _may_continue(self) -> bool:
        if not self.records or self._should_stop():
            return False
        if self._skips_waiting and self.first_wait_end_ms():
            return False
        self._load()
        try:
            return not self.is_early(self._not_before_ms())
        except ValueError:
            return False  # `plan_turn` rejects it.

    def first_wait_end_ms(self) -> int:
        """Return the time of the next record, if it is a delayed job that has not run. Else 0."""
        self._load()
        assert self.record is not None
        return self._not_before_ms() if self.attempt == 1 and is_for_later(self.record) else 0

    def _not_before_ms(self) -> int:
        """Return 0 for a record without a time. Raises ValueError."""
        assert self.record is not None
        return due_ms_in(self.record.headers) or 0

    def finish_record(self) -> None:
        record, epoch = self.records.popleft()
        self.move_to(record.offset + 1, epoch)

    def move_to(self, offset: int, epoch: int = NO_LEADER_EPOCH) -> None:
        self.holdup = Holdup()
        self.failure = NO_FAILURE
        self._earlier_attempts = 0
        self._second_retry_s = None
        self.put_off_s = 0.0
        self.position = offset, epoch

    def hold_up(self, problem: str, *, has_worker_died: bool = False) -> float:
        """Count a failure, and return the pause before the next attempt."""
        failures = self.holdup.failures - self._earlier_attempts
        pause_s = min(FIRST_PAUSE_S * (1 << min(failures, 16)), PAUSE_S_MAX)
        if self._skips_waiting:
            pause_s = SKIPPED_PAUSE_S
        self.holdup = Holdup(self.holdup.failures + 1, problem, has_worker_died=has_worker_died)
        self.delayed_until_s = monotonic_s() + pause_s
        return pause_s

    def postpone(self, after_s: float) -> None:
        """Count an attempt that has raised `Retry`."""
        # Both numbers are rounded up, so that the record is never early.
        due_ms = wall_ms() + 1 + math.ceil(after_s * 1000)
        self.holdup = Holdup(self.holdup.failures + 1, due_ms=due_ms)
        self._earlier_attempts = self.holdup.failures
        # A single `Retry` may ask for any wait, so the time counts from the second one.
        if self._second_retry_s is not None:
            self.put_off_s = monotonic_s() - self._second_retry_s
        elif self.holdup.failures > 1:
            self._second_retry_s = monotonic_s()
        self.delayed_until_s = monotonic_s() + SKIPPED_PAUSE_S

    def skip(self) -> None:
        """Reject the record at the position, once it is fetched. Raises ClientError."""
        if self.rejection is not None or not self.unpack():
            return
        self.delayed_until_s = 0.0
        record, epoch = self.records[0]
        if record.offset != self.position[0]:
            return self.move_to(record.offset, epoch)  # Compaction has removed it.
        why = self.failure.exception or self.holdup.problem or "it was not due"
        self.reject(Reject(f"skipped with skip-record: {why}"))

    def reject(self, rejection: Reject) -> None:
        """Give up the first of `records`, even if it is not due."""
        self._load()
        self.attempt = max(1, self.holdup.failures)
        self.rejection = rejection
        self.holdup = self.holdup._replace(due_ms=0)

    def _load(self) -> None:
        record, epoch = self.records[0]
        if record.offset != self.position[0]:
            # Pass markers and compacted offsets, so that a commit names exactly this record.
            self.position = record.offset, epoch
        self.record = as_original(record) if self._is_retry else record
        self.attempt = self.holdup.failures + 1
