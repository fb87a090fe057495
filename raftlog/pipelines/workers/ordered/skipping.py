"""In a test, lets the partitions of an ordered worker continue in the order of their times."""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Collection
from operator import itemgetter

from raftlog.base.ids import TopicPartition
from raftlog.clients.admin.queries.offsets import bounds_of
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError

from ..handlers import Reject
from ..skipped_waits import Moment, SkippedWaits
from .partition import Partition


class Skipping:
    """Decides which of the waiting partitions is next."""

    def __init__(self, brokers: Brokers, *, must_end: bool) -> None:
        self._brokers = brokers
        self.waits = SkippedWaits[Partition](must_end=must_end)
        self._waiting: set[Partition] = set()
        self._due: set[Partition] = set()
        # The end offsets before each move of the clock. They show when a record was published.
        self._ends: dict[TopicPartition, list[tuple[int, Moment]]] = defaultdict(list)

    def must_wait(self, partition: Partition) -> bool:
        """After `unpack`, return True if the next record can't run yet. This may reject it."""
        if partition in self._due:
            self._due.remove(partition)
            return False
        if partition in self._waiting:
            return True
        if partition.holdup.due_ms:
            attempt = partition.holdup.failures + 1
            self.waits.add_retry(partition, partition.holdup.due_ms, attempt=attempt)
        elif due_ms := partition.first_wait_end_ms():
            try:
                self.waits.add(partition, due_ms, published=self._published(partition))
            except Reject as rejection:
                partition.rejection = rejection
                return True
        else:
            return False
        self._waiting.add(partition)
        self.waits.note_activity()
        return True

    def _published(self, partition: Partition) -> Moment:
        ends = self._ends[partition.key]
        index = bisect_right(ends, partition.position[0], key=itemgetter(0))
        return ends[index][1] if index < len(ends) else self.waits.now

    def advance(self, partitions: Collection[Partition], *, is_busy: bool) -> bool:
        """End the earliest wait if no other record can run first. Return True if one has ended."""
        waits = self.waits
        is_forced = waits.has_due or waits.is_stalled
        if not waits or (is_busy and not is_forced):
            return False
        try:
            bounds = bounds_of(self._brokers, [each.key for each in partitions], is_committed=True)
        except ClientError:
            return False  # The worker's heartbeats and fetches report an outage.
        ends = {key: end for key, (start, end) in bounds.items() if end > start}
        has_work = any(
            each.key in ends and each.position[0] < ends[each.key]
            for each in partitions
            if each not in self._waiting and not each.holdup.problem
        )
        if has_work and not is_forced:
            return False
        for key, end in ends.items():
            self._ends[key].append((end, waits.now))
        partition = waits.take_next()
        self._waiting.remove(partition)
        self._due.add(partition)
        return True
