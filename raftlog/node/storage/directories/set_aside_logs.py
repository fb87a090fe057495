"""Writes, reads and removes the records that a replica has set aside instead of destroying them.

Format, version 1: the directory `aside+<topic>-<partition>.<32 hex digits>-stray` is in a log
directory. It has Kafka's segment files, `partition.metadata` and the description, `aside.json`.
`restored.json` says that the records are in a topic again.

Invariant: the description is written last, after the segments and the directory's name are on disk.
So a directory with a description is complete. An unfinished copy has the name of a deleted log, and
a startup removes it.

Kafka refuses to start with an unknown directory, but accepts those that end with `-stray`. It opens
them with the checkpoints of the partition in their name, and empties one that ends below that
partition's start. No topic has a `+` in its name, so this never applies.
"""

from __future__ import annotations

import asyncio
import hashlib
import os
import re
from contextlib import closing
from typing import Final

import msgspec

from raftlog.base.environment import Buffer, File, Files
from raftlog.base.errors import CorruptMessage, StorageError
from raftlog.base.ids import (
    NO_LEADER_EPOCH,
    NO_UUID,
    LeaderEpoch,
    Offset,
    TopicName,
    TopicPartition,
    format_uuid,
    parse_uuid,
)
from raftlog.base.protocol.batches import BatchHeader, iterate_headers, parse_header
from raftlog.node.core.metadata.history import Deletions
from raftlog.node.storage.directories.directory_names import (
    DELETED_SUFFIX,
    FILE_NAME_CHARACTERS_MAX,
    STRAY_SUFFIX,
    UNIQUE_CHARACTERS,
)
from raftlog.node.storage.disk import locked_files
from raftlog.node.storage.disk.free_space import SPARE_BYTES
from raftlog.node.storage.log.log import Log
from raftlog.node.storage.segments.copying import copy_segment
from raftlog.node.storage.segments.segment_files import LOG_SUFFIX, file_name
from raftlog.node.storage.side_files import checkpoints

VERSION: Final = 1
PREFIX: Final = "aside+"
DESCRIPTION: Final = "aside.json"
RESTORED: Final = "restored.json"
# Copied in one turn of the event loop. The headers of the smallest batches take 3 ms.
COPY_BYTES: Final = 256 * 1024
SEGMENT_BYTES_MAX: Final = 1 << 30
# Kafka's indexes count from the start of a segment, in 32 bits.
SEGMENT_OFFSETS_MAX: Final = 2**31 - 1
UNKNOWN_REASON: Final = "the node stopped before it had noted the reason"
DAMAGED_REASON: Final = f"the reason is not known, as {DESCRIPTION} is damaged"
_NAME: Final = re.compile(
    rf"{re.escape(PREFIX)}(?P<topic>[a-zA-Z0-9._-]+)-(?P<partition>\d+)"
    rf"\.[0-9a-f]{{32}}{STRAY_SUFFIX}"
)


class SetAsideInfo(msgspec.Struct, frozen=True, kw_only=True):
    """The content of `aside.json`.

    Records below `start_offset` were deleted before. `end_offset` is exclusive, and -1 if it is not
    known.
    """

    version: int = VERSION
    topic: TopicName
    partition: int
    topic_id: str
    start_offset: Offset
    end_offset: Offset
    size_bytes: int
    time_ms: int
    reason: str
    # If a move has set the log aside: the leader epoch of its last record.
    moved_epoch: LeaderEpoch = NO_LEADER_EPOCH

    def is_of_topic_in(self, deletions: Deletions) -> bool:
        try:
            return parse_uuid(self.topic_id) in deletions
        except ValueError:  # The description has no checksum.
            return False

    @property
    def name(self) -> TopicPartition:
        return TopicPartition(self.topic, self.partition)

    @property
    def offsets(self) -> str:
        """The offsets, for messages."""
        last = self.end_offset - 1 if self.end_offset >= 0 else "the end"
        return f"offsets {self.start_offset} to {last}"


def is_aside(path: str) -> bool:
    """True if the directory has the name of records that were set aside."""
    return _NAME.fullmatch(os.path.basename(path)) is not None


def find(files: Files, log_directory: str) -> list[str]:
    """Return the paths of all records that are set aside in a log directory.

    Raises StorageError.
    """
    return [
        f"{log_directory}/{name}"
        for name in files.list(log_directory)
        if name.startswith(PREFIX) and is_aside(name)
    ]


def segments_in(files: Files, path: str) -> list[str]:
    """Return the paths of the segments, oldest first. Raises StorageError."""
    return [
        f"{path}/{name}"
        for name in files.list(path)
        if name.endswith(LOG_SUFFIX) and name.removesuffix(LOG_SUFFIX).isdigit()
    ]


def is_restored(files: Files, path: str) -> bool:
    return files.exists(f"{path}/{RESTORED}")


def read(files: Files, path: str, *, now_ms: int) -> SetAsideInfo:
    """Return the description of a directory.

    If it is missing or damaged, derive one from the other files. Raises StorageError, also if the
    description has another format version.
    """
    description = f"{path}/{DESCRIPTION}"
    is_described = files.exists(description)
    if is_described:
        found = _parse(description, files.read(description))
        if found is not None:
            return found

    match = _NAME.fullmatch(os.path.basename(path))
    if match is None:
        raise StorageError(
            f"{path} has no records that were set aside: "
            f"such directories are named {PREFIX}TOPIC-PARTITION.ID{STRAY_SUFFIX}"
        )
    try:
        topic_id = checkpoints.read(
            files, f"{path}/{checkpoints.PARTITION_METADATA}", checkpoints.parse_partition_metadata
        )
    except StorageError:
        topic_id = NO_UUID
    segments = segments_in(files, path)
    return SetAsideInfo(
        topic=match["topic"],
        partition=int(match["partition"]),
        topic_id=format_uuid(topic_id),
        start_offset=int(os.path.basename(segments[0]).removesuffix(LOG_SUFFIX)) if segments else 0,
        end_offset=-1,
        size_bytes=size_of(files, path),
        time_ms=now_ms,
        reason=DAMAGED_REASON if is_described else UNKNOWN_REASON,
    )


def _parse(path: str, content: bytes) -> SetAsideInfo | None:
    """Return None if the content is damaged."""
    try:
        version = msgspec.json.decode(content, type=dict).get("version")
        if isinstance(version, int) and version != VERSION:
            raise StorageError(
                f"{path} can't be read: it has version {version}, "
                f"and this release reads version {VERSION}"
            )
        return msgspec.json.decode(content, type=SetAsideInfo)
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        return None


def size_of(files: Files, path: str) -> int:
    """Return the bytes that the segments have now. Raises StorageError."""
    return sum(map(files.size, segments_in(files, path)))


def describe(
    log: Log, *, start_offset: Offset, size_bytes: int, reason: str, now_ms: int
) -> SetAsideInfo:
    """Return the description of a log's records from `start_offset` on."""
    return SetAsideInfo(
        topic=log.topic_partition.topic,
        partition=log.topic_partition.partition,
        topic_id=format_uuid(log.topic_id),
        start_offset=start_offset,
        end_offset=log.log_end_offset,
        size_bytes=size_bytes,
        time_ms=now_ms,
        reason=reason,
    )


def path_for(log: Log, identity: bytes) -> str:
    """Return the directory for records of this log. The same `identity` gives the same one."""
    # The path must be spelled as `find` spells it. `dirname` would drop a trailing slash.
    log_directory = log.directory.rpartition("/")[0] or "."
    return f"{log_directory}/{name_for(log.topic_partition, identity)}"


def name_for(name: TopicPartition, identity: bytes) -> str:
    """Return the name of a directory for records of this partition."""
    unique = hashlib.sha256(identity).hexdigest()[:UNIQUE_CHARACTERS]
    return f"{stem_for(name)}.{unique}{STRAY_SUFFIX}"


def stem_for(name: TopicPartition) -> str:
    """Return the part before the last dot in the names of a partition's directories."""
    other_parts = f"{PREFIX}-{name.partition}.{DELETED_SUFFIX}"
    room = FILE_NAME_CHARACTERS_MAX - UNIQUE_CHARACTERS - len(other_parts)
    return f"{PREFIX}{name.topic[:room]}-{name.partition}"


async def complete(files: Files, path: str, aside: SetAsideInfo) -> None:
    """Bring the segments and the directory's name to disk, then write the description.

    Raises StorageError.
    """
    await _sync(files, path)
    await files.sync_directory_later(_parent(path))
    await files.replace_later(
        f"{path}/{DESCRIPTION}", msgspec.json.format(msgspec.json.encode(aside)) + b"\n"
    )


async def _sync(files: Files, path: str) -> None:
    for segment in segments_in(files, path):
        with closing(files.open(segment)) as file:
            await file.sync_later()
    await files.sync_directory_later(path)


async def copy_tail(
    files: Files, log: Log, offset: Offset, *, reason: str, now_ms: int
) -> tuple[str, SetAsideInfo]:
    """Set aside a copy of the batches that reach `offset` or beyond.

    Return its path and description, once it is on disk. A complete copy of the same batches from
    before a crash is reused.

    Raises StorageError if the copy can't be written, and KafkaStorageError if the log can't be
    read.
    """
    end_offset = log.log_end_offset
    first_header = await _first_header(log, offset)
    first_offset = offset if first_header is None else first_header.base_offset
    start_offset = max(first_offset, log.local_start_offset)

    # The path depends only on the batches, so an attempt after a crash finds the earlier copy.
    identity = (
        log.topic_id.int,
        log.topic_partition.partition,
        start_offset,
        end_offset,
        log.epochs.epoch_at(end_offset - 1),
    )
    header_text = "" if first_header is None else repr(tuple(first_header))
    path = path_for(log, (repr(identity) + header_text).encode())
    if files.exists(f"{path}/{DESCRIPTION}"):
        earlier = read(files, path, now_ms=now_ms)
        if earlier.end_offset == end_offset and earlier.size_bytes <= size_of(files, path):
            await files.sync_directory_later(path)
            return path, earlier
    await remove(files, path)

    await require_room(files, _parent(path), _tail_bytes(log, start_offset))
    # The copy has the name of a deleted log until it is complete. So after a crash, the next
    # startup removes it, even if that is a startup of Kafka.
    unfinished = _as_deleted(path)
    await _remove_files(files, unfinished)
    try:
        files.make_directory(unfinished)
        await files.replace_later(
            f"{unfinished}/{checkpoints.PARTITION_METADATA}",
            checkpoints.format_partition_metadata(log.topic_id),
        )
        try:
            await _copy_batches(
                files, log, unfinished, start_offset=start_offset, end_offset=end_offset
            )
        except CorruptMessage:
            await _copy_segments(files, log, unfinished, start_offset)
        size_bytes = size_of(files, unfinished)
        await files.sync_directory_later(unfinished)
        await locked_files.rename(files, unfinished, path)
    except Exception:
        await _remove_files(files, unfinished)
        raise

    aside = describe(
        log, start_offset=start_offset, size_bytes=size_bytes, reason=reason, now_ms=now_ms
    )
    await complete(files, path, aside)
    return path, aside


def _tail_bytes(log: Log, start_offset: Offset) -> int:
    """Return an upper bound for the size of the batches from `start_offset` on."""
    segments = log.segments.from_offset(start_offset)
    first = segments[0]
    skipped_bytes = first.index.position_for(start_offset) if first.is_index_loaded else 0
    return sum(segment.size_bytes for segment in segments) - skipped_bytes


async def require_room(files: Files, directory: str, size_bytes: int) -> None:
    """Raise StorageError unless a copy of this size leaves SPARE_BYTES free."""
    usable_bytes = (await files.space_later(directory)).usable_bytes
    if usable_bytes < size_bytes + SPARE_BYTES:
        raise StorageError(
            f"{directory} has {usable_bytes} bytes free, and {size_bytes + SPARE_BYTES} are needed"
        )


async def _read(log: Log, offset: Offset) -> Buffer:
    """Raises CorruptMessage. A wrong offset in a header would make the copy skip intact batches."""
    while True:
        changes = log.segments.changes
        offset = max(offset, log.local_start_offset)  # Retention continues meanwhile.
        end_offset = log.log_end_offset
        # Known damage is no reason to stop. No other replica can repair records that only this one
        # has.
        batches = await log.read_cold(
            offset,
            size_bytes_max=COPY_BYTES,
            end_offset=end_offset,
            minimum_one_batch=True,
            passes_damage=True,
        )
        await log.check(batches, start_offset=offset, end_offset=end_offset)
        if changes == log.segments.changes:
            return batches


async def _first_header(log: Log, offset: Offset) -> BatchHeader | None:
    """Return None if the log has no batch from `offset` on, or if that one is damaged."""
    try:
        first = await _read(log, offset)
        return parse_header(first) if len(first) else None
    except CorruptMessage:
        return None


async def _copy_segments(files: Files, log: Log, path: str, start_offset: Offset) -> None:
    """Replace the segments in `path` by whole ones of a damaged log, so that no byte is lost.

    `log restore` reads each up to its first bad batch, and says what it has left.
    """
    for partial_copy in segments_in(files, path):
        await files.remove_later(partial_copy)
    # The first segment may be much larger than its part of the tail.
    size_bytes = sum(each.size_bytes for each in log.segments.from_offset(start_offset))
    await require_room(files, _parent(path), size_bytes)
    for segment in log.segments.from_offset(start_offset):
        await copy_segment(files, segment, f"{path}/{file_name(segment.base_offset, LOG_SUFFIX)}")


async def _copy_batches(
    files: Files, log: Log, path: str, *, start_offset: Offset, end_offset: Offset
) -> None:
    """Write the batches into new segments, and sync them."""
    file: File | None = None
    offset = start_offset
    base_offset = 0
    position = 0
    try:
        while offset < end_offset and len(batches := await _read(log, offset)):
            offset = max(header.end_offset for _, header in iterate_headers(batches))
            if (
                file is None
                or position + len(batches) > SEGMENT_BYTES_MAX
                or offset - base_offset > SEGMENT_OFFSETS_MAX
            ):
                if file is not None:
                    await file.sync_later()
                    file.close()
                base_offset = parse_header(batches).base_offset
                position = 0
                file = files.open(f"{path}/{file_name(base_offset, LOG_SUFFIX)}", create=True)
            file.write_at(position, (batches,))
            position += len(batches)
            await asyncio.sleep(0)
        if file is not None:
            await file.sync_later()
    finally:
        if file is not None:
            file.close()


async def remove(files: Files, path: str) -> None:
    """Remove records that were set aside, if they exist.

    After a crash, the next start of the node finishes it. Raises StorageError.
    """
    if files.exists(path):
        await _remove_files(files, await mark_deleted(files, path))


async def mark_deleted(files: Files, path: str) -> str:
    """Give a directory the name of a deleted log, and return its new path. Raises StorageError."""
    deleted = _as_deleted(path)
    await _remove_files(files, deleted)
    await locked_files.rename(files, path, deleted)
    await files.sync_directory_later(_parent(path))
    return deleted


async def _remove_files(files: Files, path: str) -> None:
    for name in files.list(path):
        await files.remove_later(f"{path}/{name}")
    files.remove_tree(path)


def _as_deleted(path: str) -> str:
    return path.removesuffix(STRAY_SUFFIX) + DELETED_SUFFIX


def _parent(path: str) -> str:
    return os.path.dirname(path) or "."
