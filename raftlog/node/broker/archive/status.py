"""Describes how much of one partition is archived. See `node/core/archive/status.py`."""

from __future__ import annotations

from collections.abc import Generator
from typing import Final

from raftlog.node.broker.archive.partition_backup import PartitionBackup
from raftlog.node.broker.archive.partition_progress import Mode
from raftlog.node.broker.archive.replica_state import TieredReplicaState
from raftlog.node.core.archive.backups import backup_key
from raftlog.node.core.archive.catalog import Catalog
from raftlog.node.core.archive.objects import LOG, key_of
from raftlog.node.core.archive.segments import RemotePartition
from raftlog.node.core.archive.status import PartitionStatus, Stored

SEGMENTS_PER_SLICE: Final = 500


def status_of(backup: PartitionBackup, catalog: Catalog) -> Generator[None, None, PartitionStatus]:
    """Return the status of a partition. The generator yields between slices of work."""
    progress = backup.progress
    partition = progress.partition
    tiered_state = progress.tiered_state
    remote = strays = Stored()
    if tiered_state is not None:
        remote, strays = yield from _segments(tiered_state, catalog.of(tiered_state.name))
    if progress.head is not None:
        remote = _sum(remote, Stored(len(progress.head.pieces), progress.head.size_bytes))
    for stray in backup.strays:
        pieces = Stored(
            len(stray.pieces),
            sum(piece.size_bytes for piece in stray.pieces),
            backup_key(progress.name, stray.pieces[0].stamp) + LOG,
        )
        remote = _sum(remote, pieces._replace(first_key=""))
        strays = _sum(strays, pieces)

    end_offset = progress.archived_end()
    is_tiered = progress.mode is Mode.TIERED
    is_waiting = end_offset < partition.high_watermark
    return PartitionStatus(
        name=partition.name,
        is_tiered=is_tiered,
        unarchived_ms=progress.unarchived_ms(),
        is_age_known=progress.unarchived_ms_max() is not None,
        unarchived_bytes=progress.bytes_from(end_offset) if is_waiting else 0,
        is_held=is_tiered and is_waiting and progress.is_held(),
        remote=remote,
        strays=strays,
    )


def _sum(first: Stored, second: Stored) -> Stored:
    return Stored(
        first.segment_count + second.segment_count,
        first.size_bytes + second.size_bytes,
        first.first_key or second.first_key,
    )


def _segments(
    tiered_state: TieredReplicaState, remote: RemotePartition
) -> Generator[None, None, tuple[Stored, Stored]]:
    """Count all remote segments, and the strays: those with records that the log does not have.

    It is enough to compare the last record, because two logs that share a record agree on all
    before it. The result is cached.
    """
    log = tiered_state.partition.log
    basis = (
        remote,
        len(remote.finished),
        remote.removal_count,
        tiered_state.partition.leader_epoch,
        log.log_start_offset,
    )
    if tiered_state.counted is not None:
        counted_basis, total, strays = tiered_state.counted
        if counted_basis == basis:
            return total, strays

    segments = list(remote.finished)
    size_bytes = 0
    strays = Stored()
    for number, segment in enumerate(segments, 1):
        size_bytes += segment.size_bytes
        last_offset = segment.end_offset - 1
        is_stray = last_offset >= log.log_end_offset or (
            last_offset >= log.log_start_offset
            and log.epochs.epoch_at(last_offset) != segment.epoch_at(last_offset)
        )
        if is_stray:
            first_key = strays.first_key or key_of(tiered_state.name, segment) + LOG
            strays = _sum(strays, Stored(1, segment.size_bytes, first_key))
        if number % SEGMENTS_PER_SLICE == 0:
            yield
    total = Stored(len(segments), size_bytes)
    tiered_state.counted = (basis, total, strays)
    return total, strays
