"""Checks every byte of a snapshot file, without decoding its metadata records."""

from __future__ import annotations

from collections.abc import Generator, Sequence
from typing import Final, NamedTuple

from raftlog.base.errors import ApiError
from raftlog.base.protocol.batches import decode_batch
from raftlog.base.protocol.control_records import (
    ControlType,
    SnapshotHeader,
    control_type_of,
    decode_snapshot_header,
)
from raftlog.node.quorum.disk.batch_scan import ScannedBatch, scan_batches
from raftlog.node.quorum.states import SnapshotId
from raftlog.node.storage.side_files.file_damage import FLIPPED_BIT, Content

_ALL_OFFSETS: Final = 2**63  # A snapshot is synced as a whole before it gets its name.


class CheckedSnapshot(NamedTuple):
    """The intact batches of a snapshot file."""

    batches: Sequence[ScannedBatch]
    problem: str | None  # None if the file is exactly as it was written.
    is_whole: bool  # True if no batch is missing, perhaps after a correction.
    is_kafkas: bool = False

    @property
    def content(self) -> bytes:
        return b"".join(batch.content for batch in self.batches)


def check_snapshot(
    found: Content, snapshot_id: SnapshotId
) -> Generator[None, None, CheckedSnapshot]:
    """Check the content of the file that has the name of `snapshot_id`."""
    batches = yield from scan_batches(found.data, start_offset=0, synced_offset=_ALL_OFFSETS)
    header = _header_in(batches)
    if header is not None and header.end_offset not in (None, snapshot_id.end_offset):
        return CheckedSnapshot([], "it has the content of another snapshot", is_whole=False)
    problem = found.problem or _missing_part(batches, size_bytes=len(found.data))
    if problem is not None or header is None:
        return CheckedSnapshot(batches, problem or "it has no header", is_whole=False)
    # The CRC does not cover the epoch. If only some batches have a wrong one, it is corrected.
    if all(batch.header.leader_epoch != snapshot_id.epoch for batch in batches):
        return CheckedSnapshot([], "it has the content of another snapshot", is_whole=False)
    for batch in batches:
        if batch.header.leader_epoch != snapshot_id.epoch:
            batch.correct(base_offset=batch.header.base_offset, leader_epoch=snapshot_id.epoch)
    problem = FLIPPED_BIT if any(batch.is_corrected for batch in batches) else None
    return CheckedSnapshot(batches, problem, is_whole=True, is_kafkas=header.raft_index is None)


def _missing_part(batches: Sequence[ScannedBatch], *, size_bytes: int) -> str | None:
    position = 0
    for batch in batches:
        if batch.position != position:
            break
        position = batch.end_position
    if position < size_bytes:
        return f"it has no intact batch at byte {position}"
    if not batches or _control_value(batches[-1], ControlType.SNAPSHOT_FOOTER) is None:
        return "it is cut short"
    return None


def _header_in(batches: Sequence[ScannedBatch]) -> SnapshotHeader | None:
    value = _control_value(batches[0], ControlType.SNAPSHOT_HEADER) if batches else None
    try:
        return None if value is None else decode_snapshot_header(value)
    except ApiError:
        return None


def _control_value(batch: ScannedBatch, kind: ControlType) -> bytes | None:
    """Return the value of the batch's control record of this type, if it has one."""
    if not batch.header.is_control:
        return None
    for record in decode_batch(batch.content):
        if control_type_of(record) == kind:
            return record.value or b""
    return None
