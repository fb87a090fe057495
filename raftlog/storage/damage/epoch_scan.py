"""Rebuilds the leader epochs of a log from its batches, if their checkpoint is damaged."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing
from pathlib import PurePosixPath

from raftlog.core.log.epochs import EpochCache
from raftlog.environment import Files
from raftlog.protocol.batches import BatchHeader
from raftlog.storage.damage.inspection import NEVER, ExpectedSegment
from raftlog.storage.damage.intact_batches import Salvaged, salvage
from raftlog.storage.segments.segment_reader import SegmentReader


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
