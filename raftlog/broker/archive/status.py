"""Describes how far one partition is in the archive. See `core/archive/status.py`."""

from __future__ import annotations

from collections.abc import Generator
from typing import Final

from raftlog.broker.archive.partition_backup import Copy
from raftlog.broker.archive.partition_progress import Mode
from raftlog.broker.archive.replica_state import Tier
from raftlog.core.archive.backups import copy_key
from raftlog.core.archive.catalog import Catalog
from raftlog.core.archive.objects import LOG, key_of
from raftlog.core.archive.segments import RemotePartition
from raftlog.core.archive.status import PartitionStatus, Stored

SEGMENTS_PER_SLICE: Final = 500


def status_of(copy: Copy, catalog: Catalog) -> Generator[None, None, PartitionStatus]:
    """Works in slices."""
    led, partition, tier = copy.led, copy.led.partition, copy.led.tier
    remote, strays = (Stored(), Stored()) if tier is None else (yield from _segments(tier, catalog.of(tier.name)))
    if led.head is not None:
        remote = _sum(remote, Stored(len(led.head.pieces), led.head.size_bytes))
    for stray in copy.strays:
        pieces = Stored(len(stray.pieces), sum(piece.size_bytes for piece in stray.pieces), copy_key(led.name, stray.pieces[0].stamp) + LOG)
        remote, strays = _sum(remote, pieces._replace(first_key="")), _sum(strays, pieces)
    end_offset, is_tiered = led.archived_end(), led.mode is Mode.TIERED
    is_waiting = end_offset < partition.high_watermark
    return PartitionStatus(
        name=partition.name,
        is_tiered=is_tiered,
        unarchived_ms=led.unarchived_ms(),
        is_age_known=led.unarchived_ms_max() is not None,
        unarchived_bytes=led.bytes_from(end_offset) if is_waiting else 0,
        is_held=is_tiered and is_waiting and led.is_held(),
        remote=remote,
        strays=strays,
    )


def _sum(first: Stored, second: Stored) -> Stored:
    return Stored(first.segment_count + second.segment_count, first.size_bytes + second.size_bytes, first.first_key or second.first_key)


def _segments(tier: Tier, remote: RemotePartition) -> Generator[None, None, tuple[Stored, Stored]]:
    """Count all segments, and those whose last record is not the log's record at that offset. Two logs with one record agree on all before it."""
    log = tier.partition.log
    basis = (remote, len(remote.finished), remote.removal_count, tier.partition.leader_epoch, log.earliest_offset)
    if tier.counted is None or tier.counted[0] != basis:
        segments, size_bytes, strays = list(remote.finished), 0, Stored()
        for number, segment in enumerate(segments, 1):
            size_bytes += segment.size_bytes
            last_offset = segment.end_offset - 1
            if last_offset >= log.log_end_offset or (
                last_offset >= log.earliest_offset and log.epochs.epoch_at(last_offset) != segment.epoch_at(last_offset)
            ):
                strays = _sum(strays, Stored(1, segment.size_bytes, strays.first_key or key_of(tier.name, segment) + LOG))
            if number % SEGMENTS_PER_SLICE == 0:
                yield
        tier.counted = (basis, Stored(len(segments), size_bytes), strays)
    return tier.counted[1:]
