"""Snapshots of the metadata log, in KRaft's `.checkpoint` files.

A file has a control batch with a SnapshotHeader record, batches with metadata records, and a
control batch with a SnapshotFooter record. The header has Raft's index of the last entry in a
tagged field, which Kafka ignores. Source: KIP-630.

A file with the final name is always complete. It is written under a temporary name, synced, and
then renamed. A snapshot is checked before it is sent, so that damage does not spread to other
nodes.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import islice
from typing import Final, NamedTuple

from raftlog.base.environment import Files
from raftlog.base.errors import ApiError, PositionOutOfRange, SnapshotNotFound, StorageError
from raftlog.base.ids import LeaderEpoch, Offset
from raftlog.base.protocol.batches import (
    Record,
    decode_batch,
    encode_batch,
    iterate_batches,
    verify,
)
from raftlog.base.protocol.control_records import (
    ControlType,
    SnapshotHeader,
    control_type_of,
    decode_snapshot_header,
    encode_control_batch,
    encode_control_records,
    encode_snapshot_header,
)
from raftlog.base.slices import at_once
from raftlog.node.quorum.disk.snapshot_checks import check_snapshot
from raftlog.node.quorum.states import Snapshot, SnapshotId
from raftlog.node.quorum.voter_set import VoterSet, control_records, voters_of
from raftlog.node.storage.side_files.file_damage import MISSING, DamagedFile, read_content

BOOTSTRAP_FILE: Final = "bootstrap.checkpoint"
BATCH_RECORDS_MAX: Final = 500  # The records in one batch of a snapshot.
BATCH_BYTES_MAX: Final = 256 * 1024
SUFFIX: Final = ".checkpoint"
PART_SUFFIX: Final = ".checkpoint.part"  # An incomplete snapshot.
# The latest, and the previous one for brokers that are still fetching it.
SNAPSHOTS_KEPT: Final = 2

_NAME: Final = re.compile(r"(\d{20})-(\d{10})\.checkpoint")

_log = logging.getLogger(__name__)


def encode_snapshot(
    records: Iterable[bytes],
    *,
    epoch: LeaderEpoch,
    index: int | None,
    last_contained_ms: int,
    now_ms: int,
    voters: VoterSet | None = None,
    end_offset: Offset | None = None,
) -> Iterator[bytes]:
    """Yield the batches of a snapshot file.

    `last_contained_ms` is the time of the last entry. `voters` are in the file from `kraft.version`
    1 on.
    """
    header = encode_snapshot_header(
        SnapshotHeader(last_contained_ms=last_contained_ms, raft_index=index, end_offset=end_offset)
    )
    first = [(ControlType.SNAPSHOT_HEADER, header)]
    if voters is not None and voters.kraft_version:
        first += control_records(voters)
    yield encode_control_records(first, base_offset=0, epoch=epoch, timestamp_ms=now_ms)
    offset = len(first)
    values = iter(records)
    while chunk := _take(values):
        batch = [Record(offset + delta, now_ms, None, value) for delta, value in enumerate(chunk)]
        yield encode_batch(batch, base_offset=offset, leader_epoch=epoch)
        offset += len(chunk)
    yield encode_control_batch(
        ControlType.SNAPSHOT_FOOTER,
        b"\x00\x00\x00",
        base_offset=offset,
        epoch=epoch,
        timestamp_ms=now_ms,
    )


def _take(values: Iterator[bytes]) -> list[bytes]:
    """Return the record values for the next batch."""
    chunk: list[bytes] = []
    size_bytes = 0
    for value in islice(values, BATCH_RECORDS_MAX):
        chunk.append(value)
        size_bytes += len(value)
        if size_bytes >= BATCH_BYTES_MAX:
            break
    return chunk


class SnapshotContent(NamedTuple):
    raft_index: int | None  # None if the file has none.
    records: list[bytes]
    voters: VoterSet | None


def decode_snapshot(content: bytes, *, path: str) -> SnapshotContent:
    """Return the content of a snapshot file. Raises StorageError if the file is damaged."""
    control: list[tuple[int, bytes]] = []
    records: list[bytes] = []
    index: int | None = None
    position = 0
    try:
        while position < len(content):
            position += verify(content, position).size_bytes
        for header, batch in iterate_batches(content):
            for record in decode_batch(batch):
                if not header.is_control:
                    records.append(record.value or b"")
                    continue
                kind = control_type_of(record)
                value = record.value or b""
                control.append((kind, value))
                if kind == ControlType.SNAPSHOT_HEADER:
                    index = decode_snapshot_header(value).raft_index
        voters = voters_of(control)
    except ApiError as error:
        raise StorageError(f"snapshot {path} is damaged: {error}") from None
    kinds = [kind for kind, _ in control]
    if kinds[:1] != [ControlType.SNAPSHOT_HEADER] or kinds[-1:] != [ControlType.SNAPSHOT_FOOTER]:
        raise StorageError(f"snapshot {path} is incomplete")
    return SnapshotContent(index, records, voters)


def write_bootstrap_checkpoint(
    files: Files, directory: str, records: Sequence[bytes], *, now_ms: int = 0
) -> None:
    """Write `bootstrap.checkpoint`.

    It has the records that the first active controller of a new cluster writes to the log.
    """
    content = b"".join(
        encode_snapshot(records, epoch=0, index=None, last_contained_ms=0, now_ms=now_ms)
    )
    files.make_directory(directory)
    files.replace(f"{directory}/{BOOTSTRAP_FILE}", content)


def read_bootstrap_checkpoint(files: Files, directory: str) -> list[bytes]:
    """Return the record values of `bootstrap.checkpoint`, none if there is no such file.

    Raises StorageError.
    """
    path = f"{directory}/{BOOTSTRAP_FILE}"
    return decode_snapshot(files.read(path), path=path).records if files.exists(path) else []


class SnapshotFile(NamedTuple):
    id: SnapshotId
    path: str


def latest_snapshot_file(files: Files, directory: str) -> SnapshotFile | None:
    """Return the latest complete snapshot in a directory, which may be Kafka's."""
    ids = snapshot_ids(files, directory)
    return SnapshotFile(ids[-1], f"{directory}/{ids[-1]}{SUFFIX}") if ids else None


def snapshot_ids(files: Files, directory: str) -> list[SnapshotId]:
    """Return the complete snapshots in a directory, the oldest first."""
    found = (_NAME.fullmatch(name) for name in files.list(directory))
    return sorted(SnapshotId(*map(int, match.groups())) for match in found if match)


class SnapshotStore:
    """The snapshots in one directory."""

    def __init__(self, files: Files, directory: str) -> None:
        self._files = files
        self._directory = directory
        self._latest: Snapshot | None = None
        # The contents that have passed the check. Only these are sent to other nodes.
        self._served: dict[SnapshotId, bytes] = {}
        self._damaged: set[SnapshotId] = set()
        self.unreported: list[DamagedFile] = []  # Damage that was found since the last scrub.

    @property
    def latest(self) -> Snapshot | None:
        return self._latest

    @property
    def is_latest_damaged(self) -> bool:
        """True if a new snapshot is needed, because the latest one is damaged."""
        return self._latest is not None and self._latest.id in self._damaged

    def open(self) -> SnapshotContent | None:
        """Return the content of the latest snapshot, or None if there is none.

        Removes incomplete snapshots.

        Raises StorageError if the latest snapshot is damaged.
        """
        for name in self._files.list(self._directory):
            if name.endswith(PART_SUFFIX):
                self._files.remove(f"{self._directory}/{name}")
        ids = self._ids()
        if not ids:
            return None
        path = self.path_of(ids[-1])
        content = decode_snapshot(self._files.read(path), path=path)
        if content.raft_index is None:
            raise StorageError(
                f"snapshot {path} has no Raft index: "
                "it was copied into the directory of a running node"
            )
        self._latest = Snapshot(ids[-1], content.raft_index)
        return content

    def begin(self, snapshot: Snapshot, *, is_received: bool = False) -> SnapshotWriter:
        """Begin a new snapshot. It exists when the writer is finished.

        `is_received` is True if the snapshot comes from the leader.
        """
        return SnapshotWriter(self._files, self._directory, snapshot, is_received=is_received)

    def adopt(self, snapshot: Snapshot, *, in_use: Collection[SnapshotId] = ()) -> None:
        """Use a finished snapshot as the latest one, and delete old and damaged ones.

        Files that another program has locked stay, and so do intact ones that are `in_use`.
        """
        self._latest = snapshot
        self._damaged.discard(snapshot.id)
        self._served = {old: content for old, content in self._served.items() if old in in_use}
        unused = [old for old in self._ids()[:-SNAPSHOTS_KEPT] if old not in in_use]
        for old in (*unused, *sorted(self._damaged)):
            self._remove(old)

    def discard(self, snapshot_id: SnapshotId, reason: str) -> None:
        """Stop using a damaged snapshot. The latest one is removed when there is a new one."""
        if snapshot_id in self._damaged:
            return
        self._damaged.add(snapshot_id)
        self._served.pop(snapshot_id, None)
        damage = DamagedFile(self.path_of(snapshot_id), reason)
        self.unreported.append(damage)
        if self._latest is not None and self._latest.id == snapshot_id:
            _log.warning("%s; writing a new snapshot", damage)
        else:
            _log.warning("%s; removing it, since a later snapshot is in use", damage)
            self._remove(snapshot_id)

    def _remove(self, snapshot_id: SnapshotId) -> None:
        if not self._files.is_held(self.path_of(snapshot_id)):
            self._files.remove(self.path_of(snapshot_id))
            self._damaged.discard(snapshot_id)

    def load(self, snapshot: Snapshot) -> SnapshotContent:
        path = self.path_of(snapshot.id)
        return decode_snapshot(self._files.read(path), path=path)

    def read(
        self, snapshot_id: SnapshotId, *, position: int, size_bytes_max: int
    ) -> tuple[bytes, int]:
        """Return a part of a snapshot, and the size of the whole.

        Raises SnapshotNotFound, also if it is damaged; PositionOutOfRange.
        """
        if snapshot_id not in self._served:
            self._served[snapshot_id] = self._read_checked(snapshot_id)
        content = self._served[snapshot_id]
        if not 0 <= position < len(content):
            raise PositionOutOfRange(
                f"snapshot {snapshot_id} has {len(content)} bytes, and no position {position}"
            )
        return content[position : position + size_bytes_max], len(content)

    def _read_checked(self, snapshot_id: SnapshotId) -> bytes:
        """Read and check a snapshot. Raises SnapshotNotFound if it is missing or damaged."""
        if snapshot_id not in self._damaged:
            found = read_content(self._files, self.path_of(snapshot_id))
            problem = at_once(check_snapshot(found, snapshot_id)).problem
            if problem is None:
                return found.data
            # A missing old snapshot is not damage: it was deleted after a newer one was written.
            is_latest = self._latest is not None and self._latest.id == snapshot_id
            if problem != MISSING or is_latest:
                self.discard(snapshot_id, problem)
        raise SnapshotNotFound(f"no snapshot {snapshot_id}")

    def close(self) -> None:
        self._served.clear()

    def intact(self) -> list[SnapshotId]:
        """Return the snapshots that are not known to be damaged, the oldest first."""
        return [each for each in self._ids() if each not in self._damaged]

    def _ids(self) -> list[SnapshotId]:
        return snapshot_ids(self._files, self._directory)

    def path_of(self, snapshot_id: SnapshotId) -> str:
        return f"{self._directory}/{snapshot_id}{SUFFIX}"


class SnapshotWriter:
    """Writes a snapshot, of this voter or received from the leader.

    The file gets its final name when it is complete.
    """

    def __init__(
        self, files: Files, directory: str, snapshot: Snapshot, *, is_received: bool = False
    ) -> None:
        self._files = files
        self._directory = directory
        self.snapshot = snapshot
        # A voter that catches up during a transfer may write its own snapshot with the same id.
        stem = f"{snapshot.id}-received" if is_received else str(snapshot.id)
        self._part = f"{directory}/{stem}{PART_SUFFIX}"
        files.remove(self._part)
        self._file = files.open(self._part, create=True)
        self._is_closed = False
        self.position = 0

    def write(self, data: bytes) -> None:
        self._file.write_at(self.position, (data,))
        self.position += len(data)

    def is_free(self, *, durable: bool = True) -> bool:
        """Close the file, and return True if no other program has locked it.

        `finish` can then rename the file without waiting.
        """
        self._close(durable=durable)
        return not self._files.is_held(self._part)

    def _close(self, *, durable: bool) -> None:
        if not self._is_closed:
            if durable:
                self._file.sync()
            self._file.close()
            self._is_closed = True

    def finish(self, *, durable: bool = True) -> None:
        """Rename the file to its final name.

        If `durable`, sync it before and the directory after.
        """
        self._close(durable=durable)
        self._files.rename(self._part, f"{self._directory}/{self.snapshot.id}{SUFFIX}")
        if durable:
            self._files.sync_directory(self._directory)

    def problem(self) -> str | None:
        """Return what is wrong with the bytes that were written, or None if they are a snapshot."""
        written = read_content(self._files, self._part)
        return at_once(check_snapshot(written, self.snapshot.id)).problem

    def abandon(self) -> None:
        self._file.close()
        self._files.remove(self._part)
