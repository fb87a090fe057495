"""One partition of an ordered worker.

Partitions share the handler threads. A partition gets a thread for a short time, called a turn, in
which the thread handles its records in order. This avoids a thread switch for each record.
`Handlers` runs each turn as one `Job`.

The position needs no lock: only the handler's thread changes it during a turn, and only the
worker's loop changes it between turns.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Final

from raftlog.admin.queries.groups import Commit
from raftlog.client.errors import ClientError
from raftlog.ids import NO_LEADER_EPOCH, TopicId, TopicPartition
from raftlog.pipeline.holdups import Holdup
from raftlog.records.fetching.fetcher import Lost, SuspectedTruncation
from raftlog.records.fetching.unpacking import Batches
from raftlog.records.text.lines import Consumed
from raftlog.system.clocks import monotonic_s

from ..fetched_jobs import as_original
from ..locks import Job

TURN_S: Final = 0.05  # After this, other partitions get the thread.
TURN_RECORDS_MAX: Final = 500
FIRST_PAUSE_S: Final = 0.5
PAUSE_S_MAX: Final = 30.0


class Partition(Job):
    """`record` is the record that runs, or that has failed."""

    def __init__(
        self,
        key: TopicPartition,
        topic_id: TopicId,
        stored: Commit,
        *,
        is_retry: bool,
        should_stop: Callable[[], bool],
    ) -> None:
        super().__init__(None, 1)
        self.key = key
        self.place = topic_id, key.partition
        self.stored = stored  # The group's last commit.
        self.refresh_due_s = 0.0  # When to commit even an unchanged position.
        holdup = Holdup.parse(stored.metadata)
        self.holdup = holdup or Holdup()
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
        self._should_stop = should_stop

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
        return False

    def _unpack_all(self) -> Iterator[tuple[Consumed, int]]:
        while self.batches:
            batches = self.batches.popleft()
            self.size_bytes -= batches.size_bytes
            for record in batches.checked():
                yield record, batches.leader_epoch
            self._unpacked_end = batches.offset, batches.leader_epoch

    def begin_turn(self) -> None:
        # Turns are given in the order of this time, so the partition goes to the back of the line.
        self.delayed_until_s = monotonic_s()
        self._load()

    def advance(self) -> bool:
        self.finish_record()
        is_turn_over = monotonic_s() > self.delayed_until_s + TURN_S
        if not self.records or is_turn_over or self._should_stop():
            return False
        self._load()
        return True

    def finish_record(self) -> None:
        record, epoch = self.records.popleft()
        self.move_to(record.offset + 1, epoch)

    def move_to(self, offset: int, epoch: int = NO_LEADER_EPOCH) -> None:
        self.holdup = Holdup()
        self.position = offset, epoch

    def hold_up(self, problem: str) -> float:
        """Count a failure, and return the pause before the next attempt."""
        pause_s = min(FIRST_PAUSE_S * (1 << min(self.holdup.failures, 16)), PAUSE_S_MAX)
        self.holdup = Holdup(self.holdup.failures + 1, problem)
        self.delayed_until_s = monotonic_s() + pause_s
        return pause_s

    def _load(self) -> None:
        record, _ = self.records[0]
        self.record = as_original(record) if self._is_retry else record
        self.attempt = self.holdup.failures + 1
