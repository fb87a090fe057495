"""Rebuilds the leader epochs of a log from its batches, if their checkpoint is damaged or old."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing
from pathlib import PurePosixPath

from raftlog.base.environment import Files
from raftlog.base.ids import Offset
from raftlog.base.protocol.batches import BatchHeader
from raftlog.node.core.log.epochs import EpochCache
from raftlog.node.storage.damage.inspection import NEVER, ExpectedSegment
from raftlog.node.storage.damage.intact_batches import Salvaged, salvage
from raftlog.node.storage.segments.segment_reader import SegmentReader


async def epochs_in(files: Files, segment_paths: Sequence[str]) -> EpochCache:
    """Return the leader epochs of these segments, which are in order. Raises StorageError."""
    epochs = EpochCache()
    # No CRC covers the epoch. So the first batch of an epoch counts only if the next batch does not
    # contradict it.
    unconfirmed: BatchHeader | None = None
    for path in segment_paths:
        base_offset = int(PurePosixPath(path).stem)
        expected = ExpectedSegment(
            base_offset=base_offset,
            end_offset=NEVER,
            size_bytes=NEVER,
            epochs=EpochCache(),
            is_end_known=False,
        )
        with closing(SegmentReader.open(files, path)) as reader:
            async for piece in salvage(reader, expected, ends_early=True):
                if not isinstance(piece, Salvaged):
                    continue
                epoch = piece.header.leader_epoch
                if epoch < epochs.latest_epoch:
                    continue
                if unconfirmed is not None and unconfirmed.leader_epoch <= epoch:
                    epochs.assign(unconfirmed.leader_epoch, unconfirmed.base_offset)
                unconfirmed = piece.header if epoch > epochs.latest_epoch else None
    if unconfirmed is not None:
        epochs.assign(unconfirmed.leader_epoch, unconfirmed.base_offset)
    return epochs


def continued_epochs(
    known: EpochCache, found: EpochCache, *, start_offset: Offset, bad: BatchHeader | None
) -> EpochCache:
    """Return the `known` epochs below `start_offset`, and then those that `epochs_in` has `found`.

    `bad` is the header of a damaged batch. The scan has skipped it, but it may begin an epoch.
    """
    starts = {start: epoch for epoch, start in found.entries()}
    if bad is not None and bad.leader_epoch <= found.epoch_at(bad.end_offset):
        starts.setdefault(bad.base_offset, bad.leader_epoch)
    epochs = EpochCache.from_text(known.to_text())
    epochs.truncate_from_end(start_offset)
    for start, epoch in sorted(starts.items()):
        if epoch > epochs.latest_epoch:
            # The first batch of a log needs an epoch, too, even if its own is destroyed.
            epochs.assign(epoch, start if len(epochs) else min(start, start_offset))
    return epochs
