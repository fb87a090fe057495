"""Decides the leader epochs of the batches that recovery reads.

No CRC covers the epoch of a batch, and damage may have removed the batch that began an epoch.
`leader-epoch-checkpoint` has a checksum, so it is trusted for the offsets that were flushed with
it. As in an inspection, only two batches in a row can prove that the file is wrong.
"""

from __future__ import annotations

from raftlog.base.ids import NO_LEADER_EPOCH, LeaderEpoch, Offset
from raftlog.base.protocol.batches import BatchHeader
from raftlog.node.core.log.epochs import NO_OFFSET, EpochCache
from raftlog.node.storage.damage.inspection import has_known_epoch


class RecoveredEpochs:
    """Continues `epochs` with the batches from `start_offset` on."""

    def __init__(
        self,
        epochs: EpochCache,
        *,
        stored: EpochCache,
        start_offset: Offset,
        recovery_point: Offset,
        flushed_offset: Offset,
    ) -> None:
        """From `flushed_offset` on, a truncation may have replaced batches that `stored` knows."""
        epochs.truncate_from_end(start_offset)
        self._epochs = epochs
        self._stored = stored
        self._recovery_point = recovery_point
        self._flushed_offset = flushed_offset
        self._previous_offset = NO_OFFSET  # Where the last batch begins.
        self._previous_epoch = NO_LEADER_EPOCH
        self._next_offset = start_offset
        self._overruled: BatchHeader | None = None  # The last batch, if the file contradicts it.

    def add(self, header: BatchHeader) -> None:
        """Add the epoch of the next batch."""
        epoch = self._epoch_of(header)
        if self._corrects_previous_batch(epoch):
            self._epochs.truncate_from_end(self._previous_offset)
        elif 0 <= epoch < self._epochs.latest_epoch:
            self._go_back_if_confirmed(epoch, header)
        if epoch > self._epochs.latest_epoch:
            self._fill_gap(end_offset=header.base_offset, epoch_max=epoch)
            self._epochs.assign(epoch, header.base_offset)
        self._previous_offset = header.base_offset
        self._previous_epoch = epoch
        self._next_offset = header.end_offset

    def finish(self, end_offset: Offset) -> None:
        """Add the epochs that begin between the last batch and the end of the log."""
        self._fill_gap(end_offset=end_offset, epoch_max=self._stored.latest_epoch)

    def _corrects_previous_batch(self, epoch: LeaderEpoch) -> bool:
        """True if a lower `epoch` contradicts nothing but the batch before it.

        Otherwise the batch with the lower epoch is the damaged one. It must not remove the epochs
        of all earlier records.
        """
        if not 0 <= epoch < self._epochs.latest_epoch:
            return False
        *earlier, latest = self._epochs.entries()
        _, start_offset = latest
        if start_offset != self._previous_offset or latest in self._stored.entries():
            return False
        return all(earlier_epoch <= epoch for earlier_epoch, _ in earlier)

    def _go_back_if_confirmed(self, epoch: LeaderEpoch, header: BatchHeader) -> None:
        """Accept a lower `epoch` if the previous batch or the file confirms it.

        The higher epoch is then false, or is from before the log was given to another topic.
        """
        is_flushed = header.end_offset <= self._flushed_offset
        if epoch == self._previous_epoch:
            self._epochs.assign(epoch, self._previous_offset)
        elif is_flushed and epoch == self._stored.epoch_at(header.last_offset):
            self._epochs.assign(epoch, header.base_offset)

    def _epoch_of(self, header: BatchHeader) -> LeaderEpoch:
        """Return the epoch that counts for a batch: its own, or the one that the file has."""
        previous = self._overruled
        self._overruled = None
        if previous is not None and previous.leader_epoch != header.leader_epoch:
            previous = None  # The two batches do not confirm each other.
        if previous is None and header.end_offset > self._flushed_offset:
            return header.leader_epoch
        if has_known_epoch(header, self._stored):
            return header.leader_epoch
        if previous is None:
            # The batch stays as it is. A read or a scrub finds it, and the repair corrects it.
            self._overruled = header
            return self._stored.epoch_at(header.last_offset)

        # Two batches in a row have the same epoch and contradict the file. So the file is wrong.
        self._stored = EpochCache()
        if previous.leader_epoch > NO_LEADER_EPOCH:
            self._epochs.assign(previous.leader_epoch, previous.base_offset)
        return header.leader_epoch

    def _fill_gap(self, *, end_offset: Offset, epoch_max: LeaderEpoch) -> None:
        """Add the stored epochs that begin after the last batch, where no batch shows them."""
        end_offset = min(end_offset, self._recovery_point)
        for start_offset in self._stored.starts_between(self._next_offset - 1, end_offset):
            epoch = self._stored.epoch_at(start_offset)
            if self._epochs.latest_epoch < epoch <= epoch_max:
                self._epochs.assign(epoch, start_offset)
