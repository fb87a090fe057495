"""Converts a metadata log that Apache Kafka's controllers wrote into raftlog's journal.

Kafka counts records. This Raft engine counts entries, and all voters must give an entry the same
index although they have different snapshots. So the converted log has one entry for each record,
and the index of an entry follows from its offset. Entries that raftlog adds later may have many
records. They are counted from there, and raftlog's snapshots have the index in their header.

A log is Kafka's if its latest snapshot has no index, or if one of its LeaderChange records lists
the voters that granted their votes. The new log begins at the latest snapshot, and its LeaderChange
records list no votes. Kafka can still read it.

The new log is complete and on disk before the old one is touched:

1. Write the new log to a temporary file, sync it, and rename it to `*.adopted`.
2. Write the index into the latest snapshot.
3. Delete the old segments, and give the new log its final name.

After a crash, the next start repeats step 1 if there is no `*.adopted` file, and then the others.
"""

from __future__ import annotations

import logging
from collections.abc import Generator, Iterable, Sequence
from typing import Final, NamedTuple

from raftlog.base.environment import Files
from raftlog.base.errors import ApiError, StorageError
from raftlog.base.protocol.batches import (
    BatchHeader,
    Record,
    decode_batch,
    encode_batch,
    iterate_batches,
    iterate_headers,
)
from raftlog.base.protocol.control_records import (
    ControlType,
    SnapshotHeader,
    control_type_of,
    decode_leader_change,
    decode_snapshot_header,
    encode_leader_change,
    encode_snapshot_header,
)
from raftlog.node.quorum.disk.journal import FIRST_INDEX, log_names, segment_name, whole_batches
from raftlog.node.quorum.disk.snapshots import SnapshotFile, latest_snapshot_file

READY_SUFFIX: Final = ".adopted"  # The new log, complete.
PART_SUFFIX: Final = ".adopted.part"
BATCHES_PER_SLICE: Final = 100
# Files that Kafka keeps next to a log. They describe the old log, and Kafka can rebuild them.
DERIVED: Final = (".index", ".timeindex", ".txnindex", ".snapshot", "leader-epoch-checkpoint")

_log = logging.getLogger(__name__)


class StoredBatch(NamedTuple):
    header: BatchHeader
    content: memoryview


def adopt_log(files: Files, directory: str) -> Generator[None]:
    """Convert the log in a directory if Kafka has written to it. A damaged log stays as it is.

    Raises StorageError.
    """
    files.make_directory(directory)
    for name in files.list(directory):
        if name.endswith(PART_SUFFIX):
            files.remove(f"{directory}/{name}")
    if not is_interrupted(files, directory):
        snapshot = latest_snapshot_file(files, directory)
        start_offset = 0 if snapshot is None else snapshot.id.end_offset
        is_kafkas = (
            snapshot is not None
            and _index_in(files.read(snapshot.path), path=snapshot.path) is None
        )
        batches = yield from read_log(files, directory)
        if batches is None or not (is_kafkas or any(_elected_by_kafka(batch) for batch in batches)):
            return
        if batches and batches[0].header.base_offset > start_offset:
            return  # Entries are missing.
        yield from _write(
            files, f"{directory}/{segment_name(start_offset)}", batches, start_offset=start_offset
        )
        _log.info(
            "%s was written by Apache Kafka, and goes on here after offset %d",
            directory,
            batches[-1].header.last_offset if batches else -1,
        )
    _finish(files, directory)


def is_interrupted(files: Files, directory: str) -> bool:
    """True if a conversion has written the new log, but has not replaced the old one yet.

    The conversion must be finished before the log is checked.
    """
    return any(name.endswith(READY_SUFFIX) for name in files.list(directory))


def read_log(files: Files, directory: str) -> Generator[None, None, list[StoredBatch] | None]:
    """Return the batches up to an incomplete end, or None if the log is damaged before that."""
    batches: list[StoredBatch] = []
    names = log_names(files, directory)
    for name in names:
        content = memoryview(files.read(f"{directory}/{name}"))
        size_bytes = 0
        for header, batch in whole_batches(content):
            if batches and header.base_offset != batches[-1].header.end_offset:
                break
            batches.append(StoredBatch(header, batch))
            size_bytes += header.size_bytes
            if len(batches) % BATCHES_PER_SLICE == 0:
                yield
        if size_bytes < len(content) and name != names[-1]:
            return None
    return batches


def _elected_by_kafka(batch: StoredBatch) -> bool:
    return batch.header.is_control and any(
        control_type_of(record) == ControlType.LEADER_CHANGE
        and decode_leader_change(record.value or b"").granting_voters
        for record in decode_batch(batch.content)
    )


def _write(
    files: Files, path: str, batches: Iterable[StoredBatch], *, start_offset: int
) -> Generator[None]:
    """Write the new log: the records from `start_offset` on, each in its own batch."""
    part = f"{path}{PART_SUFFIX}"
    position = 0
    file = files.open(part, create=True)
    for count, batch in enumerate(batches, 1):
        if batch.header.end_offset > start_offset:
            single = [
                _single(record, batch.header)
                for record in decode_batch(batch.content)
                if record.offset >= start_offset
            ]
            file.write_at(position, single)
            position += sum(map(len, single))
        if count % BATCHES_PER_SLICE == 0:
            yield
    file.sync()
    file.close()
    files.rename(part, f"{path}{READY_SUFFIX}")
    files.sync_directory(path.rpartition("/")[0])


def _single(record: Record, header: BatchHeader) -> bytes:
    """Return a batch with one record. A LeaderChange record loses its list of granted votes."""
    if header.is_control and control_type_of(record) == ControlType.LEADER_CHANGE:
        change = decode_leader_change(record.value or b"")
        record = record._replace(
            value=encode_leader_change(
                change.leader_id, [voter.voter_id for voter in change.voters]
            )
        )
    return encode_batch(
        [record],
        base_offset=record.offset,
        leader_epoch=header.leader_epoch,
        control=header.is_control,
    )


def _finish(files: Files, directory: str) -> None:
    """Give the latest snapshot its index, and replace the old log by the new one.

    This can be repeated at any point.
    """
    snapshot = latest_snapshot_file(files, directory)
    if snapshot is not None:
        _set_index(files, snapshot)
    names = files.list(directory)
    derived = [name for name in names if name.endswith(DERIVED)]
    for name in (*log_names(files, directory), *derived):
        files.remove(f"{directory}/{name}")
    for name in names:
        if name.endswith(READY_SUFFIX):
            files.rename(f"{directory}/{name}", f"{directory}/{name.removesuffix(READY_SUFFIX)}")
    files.sync_directory(directory)


def _set_index(files: Files, snapshot: SnapshotFile) -> None:
    content = files.read(snapshot.path)
    index = snapshot.id.end_offset + FIRST_INDEX
    if _index_in(content, path=snapshot.path) == index:
        return
    header, first = next(iterate_batches(content))
    records: Sequence[Record] = decode_batch(first)
    value = encode_snapshot_header(
        SnapshotHeader(last_contained_ms=_header_of(records).last_contained_ms, raft_index=index)
    )
    records = [records[0]._replace(value=value), *records[1:]]
    files.replace(
        snapshot.path,
        encode_batch(records, leader_epoch=header.leader_epoch, control=True)
        + content[len(first) :],
    )


def _index_in(content: bytes, *, path: str) -> int | None:
    """Return Raft's index of a snapshot, or None if it has none. Raises StorageError."""
    try:
        _, header = next(iterate_headers(content))
        return _header_of(decode_batch(memoryview(content)[: header.size_bytes])).raft_index
    except (ApiError, StopIteration) as error:
        raise StorageError(f"snapshot {path} is damaged: {error}") from None


def _header_of(records: Sequence[Record]) -> SnapshotHeader:
    return decode_snapshot_header(records[0].value or b"")
