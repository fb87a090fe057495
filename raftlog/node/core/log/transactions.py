"""The transactions of a partition: where the open ones begin, and the guard against late batches.

Consumers with `isolation.level=read_committed` read up to the last stable offset. It is the start
of the oldest transaction whose end marker is missing, or is not below the high watermark yet.
Source: KIP-98, KIP-890.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from operator import itemgetter
from typing import Final, NamedTuple

from raftlog.base.ids import Offset, ProducerEpoch, ProducerId
from raftlog.base.protocol.batches import SEQUENCE_END

STEPS_MAX: Final = 1000  # The limit of `OpenTransactions.steps`.
VERSION_2: Final = 2  # In this version, each transaction has its own producer epoch (KIP-890).


class Verification:
    """The guard against late batches, like Kafka's VerificationGuard.

    It admits the first batch of a transaction once the coordinator has confirmed that the
    transaction is open. All requests of a producer that wait for the coordinator share one guard.
    The guard becomes invalid with the producer's next transactional batch or end marker, because
    the coordinator's answer may then be about an earlier transaction. See `outlives`.
    """

    __slots__ = ("began_ms", "epoch", "lowest_sequence", "transaction_version")

    def __init__(
        self, epoch: ProducerEpoch, sequence: int, *, transaction_version: int, now_ms: int
    ) -> None:
        self.epoch = epoch
        # A batch with a later sequence must wait until the batch with this one is written.
        self.lowest_sequence = sequence
        self.transaction_version = transaction_version
        self.began_ms = now_ms

    def note(self, epoch: ProducerEpoch, sequence: int) -> None:
        """Note that another request of the producer waits for the coordinator."""
        if epoch > self.epoch or (epoch == self.epoch and _follows(self.lowest_sequence, sequence)):
            self.epoch = epoch
            self.lowest_sequence = sequence

    def outlives(self, marker_epoch: ProducerEpoch) -> bool:
        """True if a marker ends an earlier transaction than the one that is to be confirmed.

        Only from transaction version 2 on can the epochs show that.
        """
        return self.transaction_version >= VERSION_2 and self.epoch >= marker_epoch

    def must_wait(self, sequence: int) -> bool:
        """True if an earlier batch of the producer is not written yet.

        That batch would be refused if the batch with `sequence` were written first.
        """
        return _follows(sequence, self.lowest_sequence)


def _follows(sequence: int, other: int) -> bool:
    """True if `sequence` comes after `other`. After the last sequence they begin again at 0."""
    return 0 < (sequence - other) % SEQUENCE_END < SEQUENCE_END // 2


class AbortedTransaction(NamedTuple):
    """An aborted transaction, from its first record to its end marker.

    Readers of committed records skip it.
    """

    producer_id: ProducerId
    first_offset: Offset
    last_offset: Offset  # The offset of the marker.
    last_stable_offset: Offset  # As of the marker: later transactions begin at or after it.


class OpenTransactions:
    """Where the open transactions begin, in the order of their offsets."""

    __slots__ = ("starts", "steps")

    def __init__(self, starts: Mapping[ProducerId, Offset] | None = None) -> None:
        by_offset = sorted((starts or {}).items(), key=itemgetter(1))
        self.starts: dict[ProducerId, Offset] = dict(by_offset)
        # The future steps of the last stable offset. There is one for each marker at or above the
        # high watermark that has ended the oldest transaction. It has the marker's offset, and
        # the start of that transaction.
        self.steps: deque[tuple[Offset, Offset]] = deque()

    @property
    def oldest_start(self) -> Offset | None:
        """Where the oldest open transaction begins, or None."""
        return next(iter(self.starts.values()), None)

    def begin(self, producer_id: ProducerId, offset: Offset) -> None:
        """Add a transaction. It begins after all others."""
        self.starts[producer_id] = offset

    def end(self, producer_id: ProducerId, marker_offset: Offset) -> Offset:
        """End a producer's open transaction.

        Return the last stable offset once the marker is committed.
        """
        before = self.oldest_start
        del self.starts[producer_id]
        after = self.oldest_start
        if before is not None and before != after:
            if len(self.steps) == STEPS_MAX:
                # Merge with the last step. The last stable offset then waits for the later marker.
                _, before = self.steps.pop()
            self.steps.append((marker_offset, before))
            assert len(self.steps) <= STEPS_MAX
        return marker_offset + 1 if after is None else after

    def committed(self, high_watermark: Offset) -> None:
        """Note the new high watermark."""
        steps = self.steps
        while steps and steps[0][0] < high_watermark:
            steps.popleft()

    def stable_offset(self, high_watermark: Offset) -> Offset:
        """Return the last stable offset. It only moves with the high watermark."""
        if not self.starts and not self.steps:
            return high_watermark
        start = next(
            (start for marker_offset, start in self.steps if marker_offset >= high_watermark),
            self.oldest_start,
        )
        return high_watermark if start is None else min(start, high_watermark)

    def truncated(
        self, end_offset: Offset, starts: Mapping[ProducerId, Offset]
    ) -> OpenTransactions:
        """Return the transactions after a truncation. `starts` says which are open then."""
        after = OpenTransactions(starts)
        after.steps.extend(step for step in self.steps if step[0] < end_offset)
        return after
