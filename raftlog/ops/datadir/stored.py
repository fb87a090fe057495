"""Reads what a node has stored, for `raftlog doctor`.

The node may be running, and may be one of Kafka's. Nothing is changed.
"""

from __future__ import annotations

import contextlib
import errno
import os
import re
from bisect import bisect_left
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final, NamedTuple

from raftlog.base.environment import Buffer
from raftlog.base.errors import CorruptMessage, RaftlogError
from raftlog.base.ids import METADATA_TOPIC, NodeId, TopicName, TopicPartition
from raftlog.base.protocol.batches import PREFIX_BYTES, decode_batch, size_at
from raftlog.base.system.files import native_path, open_file
from raftlog.node.core.coordinators.groups import codec
from raftlog.node.core.coordinators.groups.records import OffsetKey, OffsetValue
from raftlog.node.core.coordinators.groups.streams.records import TargetEpochValue
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.core.metadata.records import (
    METADATA_VERSION,
    METADATA_VERSION_FEATURE,
    FeatureLevelRecord,
    MetadataRecord,
    decode,
)
from raftlog.node.core.metadata.replay import apply_batch
from raftlog.node.quorum.disk.snapshots import decode_snapshot
from raftlog.node.quorum.membership.identity import FILE as VOTERS_FILE
from raftlog.node.quorum.membership.missing import FILE as MISSING_FILE
from raftlog.node.quorum.membership.missing import Missing as Missing
from raftlog.node.quorum.repair.stored_log import read_stored_log
from raftlog.node.storage.directories.directory_names import STRAY_SUFFIX, is_trash
from raftlog.node.storage.disk.files import OsFiles
from raftlog.node.storage.segments.scanning import Found, Scan
from raftlog.node.storage.segments.segment_files import INDEX_SUFFIX, LOG_SUFFIX
from raftlog.node.storage.side_files.checkpoints import META_PROPERTIES, MetaProperties
from raftlog.node.storage.side_files.file_damage import UNREADABLE

PARTITION: Final = re.compile(r"([a-zA-Z0-9._-]+)-(\d+)")
STRAY: Final = re.compile(rf"{PARTITION.pattern}(?:\.[0-9a-f]+)?{STRAY_SUFFIX}")
SNAPSHOT: Final = re.compile(r"(\d{20})-(\d{10})\.checkpoint")
IDENTITY: Final = "partition.metadata"
INDEX_ENTRY_BYTES: Final = 8
# Only this much of the newest segment is read. The rest was checked when it was written.
TAIL_BYTES_MAX: Final = 1 << 20
# The key prefixes of the records that a group coordinator writes after a rebalance.
GENERATION_KEYS: Final = (b"\0\2", b"\0\3", b"\0\x14")
COMMIT_KEY: Final = b"\0\1"


class Segment(NamedTuple):
    """A segment file. The time is that of its last change, in seconds."""

    path: str
    size_bytes: int
    modified_s: float


class PartitionFiles(NamedTuple):
    """The files of one partition.

    `began_s` is when the partition was created in this directory: the time of `partition.metadata`.
    """

    path: str
    topic: TopicName
    owner: int
    segments: tuple[Segment, ...]  # Oldest first.
    began_s: float = 0.0

    @property
    def name(self) -> str:
        return os.path.basename(self.path)

    @property
    def partition(self) -> TopicPartition:
        return TopicPartition(self.topic, int(self.name.rpartition("-")[2]))

    @property
    def size_bytes(self) -> int:
        return sum(segment.size_bytes for segment in self.segments)


class StoredMetadata(NamedTuple):
    """The result of replaying the metadata log.

    `newest_ms` is the latest timestamp in it. If the replay stopped early, `problem` says why.
    """

    image: MetadataImage = MetadataImage()
    newest_ms: int = 0
    problem: str | None = None
    is_newer: bool = False  # True if it can't be read because a later release wrote it.


def identity_of(directory: Path) -> MetaProperties | None:
    """Return the `meta.properties` of a log directory, or None if the directory is new.

    Raises ValueError if its file is damaged, OSError.
    """
    try:
        return MetaProperties.parse((directory / META_PROPERTIES).read_text(encoding="utf-8"))
    except FileNotFoundError:
        return None
    except ValueError:
        raise ValueError("a field is missing or has no valid value") from None
    except OSError as error:
        if error.errno == errno.EIO:
            raise ValueError(UNREADABLE) from None
        raise


def is_log_directory(directory: Path) -> bool:
    return (directory / META_PROPERTIES).exists() or any(
        PARTITION.fullmatch(name) for name in os.listdir(directory)
    )


def is_of_raftlog(directory: Path) -> bool:
    """True if raftlog has written the metadata log, and not Kafka."""
    return (directory / f"{METADATA_TOPIC}-0" / VOTERS_FILE).exists()


def missing_voters(directory: Path) -> Missing | None:
    """Return the controller's note on missing voters, if it last ran without a majority.

    Raises OSError.
    """
    try:
        return Missing.parse((directory / f"{METADATA_TOPIC}-0" / MISSING_FILE).read_bytes())
    except FileNotFoundError:
        return None


def stored_voters(directory: Path) -> frozenset[NodeId]:
    """Return the voters in the metadata log of a log directory.

    The result is empty if only the settings have the voters.
    """
    voters = read_stored_log(OsFiles(), str(directory / f"{METADATA_TOPIC}-0")).voters
    return frozenset() if voters is None else voters.ids


def read_metadata(directory: Path) -> StoredMetadata:
    """Replay the metadata log in a log directory, up to its end or to what can't be read.

    Raises OSError.
    """
    path = directory / f"{METADATA_TOPIC}-0"
    if not path.is_dir():
        return StoredMetadata()
    image = MetadataImage()
    newest_ms = 0
    level = 0
    latest = _latest_snapshot(path)

    def readable(values: Iterable[bytes | None]) -> Iterator[MetadataRecord]:
        """Decode the records, but leave out the feature levels.

        That way, a log of a newer release can be read as long as its records are known.
        """
        nonlocal level
        for record in (decode(value) for value in values if value is not None):
            if not isinstance(record, FeatureLevelRecord):
                yield record
            elif record.name == METADATA_VERSION_FEATURE:
                level = record.feature_level

    try:
        if latest is not None:
            snapshot = path / latest.group()
            end_offset, epoch = map(int, latest.groups())
            values = decode_snapshot(snapshot.read_bytes(), path=str(snapshot)).records
            image, _ = apply_batch(image, readable(values), offset=end_offset, epoch=epoch)

        for segment in sorted(path.glob(f"*{LOG_SUFFIX}")):
            scan = Scan(0, segment.stat().st_size, crc=True)
            for _, header, batch in _batches(segment, scan):
                newest_ms = max(newest_ms, header.largest_known_ms)
                if not header.is_control and header.base_offset >= image.offset:
                    records = readable(record.value for record in decode_batch(batch))
                    image, _ = apply_batch(
                        image, records, offset=header.end_offset, epoch=header.leader_epoch
                    )
            if scan.problem is not None and not _is_unfinished(segment, scan):
                return StoredMetadata(
                    image, newest_ms, f"{segment.name} at byte {scan.position}: {scan.problem}"
                )
    except RaftlogError as error:
        return StoredMetadata(image, newest_ms, str(error), is_newer=level > METADATA_VERSION)
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        return StoredMetadata(image, newest_ms, UNREADABLE)
    return StoredMetadata(image, newest_ms)


def _latest_snapshot(path: Path) -> re.Match[str] | None:
    """Return the match of SNAPSHOT for the newest snapshot in a metadata log, or None."""
    matches = filter(None, map(SNAPSHOT.fullmatch, os.listdir(path)))
    return max(matches, key=lambda match: match.group(), default=None)


def partitions_in(directory: Path) -> list[PartitionFiles]:
    """Return the partitions in a log directory.

    A running node may delete some meanwhile.
    """
    return _logs_in(directory, PARTITION)


def strays_in(directory: Path) -> list[PartitionFiles]:
    """Return the logs that the node has kept, although it does not host their replicas."""
    return _logs_in(directory, STRAY)


def _logs_in(directory: Path, names: re.Pattern[str]) -> list[PartitionFiles]:
    found = []
    with os.scandir(native_path(directory)) as entries:
        for entry in entries:
            match = names.fullmatch(entry.name)
            if match is None:
                continue
            topic, _ = match.groups()
            if topic == METADATA_TOPIC or not entry.is_dir():
                continue
            if is_trash(OsFiles(), str(directory), entry.name):
                continue
            with contextlib.suppress(FileNotFoundError):
                path = os.path.join(directory, entry.name)
                found.append(_files_of(path, topic, entry.stat().st_uid))
    return sorted(found)


def _files_of(path: str, topic: TopicName, owner: int) -> PartitionFiles:
    segments = []
    began_s = 0.0
    with os.scandir(native_path(path)) as entries:
        for entry in entries:
            if entry.name.endswith(LOG_SUFFIX):
                # On Windows, the entry may have an old size of a file that is open.
                state = os.stat(entry.path)
                segments.append(
                    Segment(os.path.join(path, entry.name), state.st_size, state.st_mtime)
                )
            elif entry.name == IDENTITY:
                began_s = entry.stat().st_mtime
    return PartitionFiles(path, topic, owner, tuple(sorted(segments)), began_s)


def oldest_ms(partition: PartitionFiles) -> int | None:
    """Return the least time among the first batches of the segments, or None without a batch.

    Raises OSError.
    """
    times_ms = []
    for segment in partition.segments:
        scan = Scan(0, segment.size_bytes, crc=False)
        for _, header, _ in _batches(Path(native_path(segment.path)), scan):
            times_ms.append(header.largest_known_ms)
            break
    return min(times_ms, default=None)


def is_damaged(segment: Segment) -> bool:
    """True if the end of a segment can't be read, other than because of an unfinished write.

    Raises OSError.
    """
    path = Path(native_path(segment.path))
    try:
        start = _indexed_position(path.with_suffix(INDEX_SUFFIX), segment.size_bytes)
        scan = Scan(start, segment.size_bytes, crc=True)
        if not 0 < segment.size_bytes - start <= TAIL_BYTES_MAX:
            return False
        for _ in _batches(path, scan):
            pass
        return scan.problem is not None and not _is_unfinished(path, scan)
    except FileNotFoundError:  # The node is running, and has deleted it.
        return False


def begins_inside(segment: Segment, previous: Segment) -> bool:
    """True if a segment is empty, and the previous one reaches beyond its base offset.

    Only the end of the previous one is read. Raises OSError.
    """
    if segment.size_bytes:
        return False
    base_offset = int(Path(segment.path).stem)
    path = Path(native_path(previous.path))
    try:
        start = _indexed_position(path.with_suffix(INDEX_SUFFIX), previous.size_bytes)
        batches = _batches(path, Scan(start, previous.size_bytes, crc=False))
        return any(header.end_offset > base_offset for _, header, _ in batches)
    except FileNotFoundError, PermissionError:  # The doctor reports files of another user.
        return False
    except OSError as error:
        if error.errno != errno.EIO:  # The check of the previous segment reports a read error.
            raise
        return False


def _indexed_position(index: Path, size_bytes: int) -> int:
    """Return the last position in an offset index that lies inside the segment, or 0.

    It uses a binary search, because the file may have millions of zeros after its entries.
    """
    try:
        with open(index, "rb", opener=open_file) as file:

            def position(entry: int) -> int:
                file.seek(entry * INDEX_ENTRY_BYTES + 4)
                return int.from_bytes(file.read(4), "big")

            entries = range(index.stat().st_size // INDEX_ENTRY_BYTES)
            used = bisect_left(
                entries, True, key=lambda entry: not 0 < position(entry) < size_bytes
            )
            return position(used - 1) if used else 0
    except FileNotFoundError:
        return 0


def _batches(path: Path, scan: Scan) -> Iterator[Found]:
    """Yield the whole batches of a file. `scan.problem` then has what is wrong after them."""
    with open(path, "rb", opener=open_file) as file:
        while (wanted := scan.wanted()) is not None:
            position, size_bytes = wanted
            file.seek(position)
            yield from scan.feed(file.read(size_bytes))


def _is_unfinished(path: Path, scan: Scan) -> bool:
    """True if a scan has ended at a batch that the end of the file cuts off.

    The batch is still being written, or the node died while writing it and will truncate it.
    """
    left_bytes = path.stat().st_size - scan.position
    with open(path, "rb", opener=open_file) as file:
        file.seek(scan.position)
        prefix = file.read(PREFIX_BYTES)
    try:
        return len(prefix) < PREFIX_BYTES or size_at(prefix) > left_bytes
    except CorruptMessage:
        return False


def commits_in(batch: Buffer) -> Iterator[tuple[str, TopicPartition, int, int]]:
    """Yield the group, partition, offset and time in ms of each commit in a batch."""
    for record in decode_batch(batch):
        if record.key is None or record.value is None or record.key[:2] != COMMIT_KEY:
            continue
        decoded = codec.decode(record.key, record.value)
        if decoded is None:
            continue
        key = decoded.key
        if isinstance(key, OffsetKey) and isinstance(decoded.value, OffsetValue):
            partition = TopicPartition(key.topic, key.partition)
            yield key.group_id, partition, decoded.value.offset, record.timestamp_ms


def generations_in(batch: Buffer) -> Iterator[tuple[str, int, int]]:
    """Yield the group, generation and time in ms of each rebalance in a batch of the offsets topic.

    Share groups are left out, because their members never stop for a rebalance. For a streams
    group, the time of the assignment serves as the generation. Its epoch would not do, because that
    also rises when one task moves to where its state was restored.
    """
    for record in decode_batch(batch):
        if record.key is None or record.value is None or record.key[:2] not in GENERATION_KEYS:
            continue
        decoded = codec.decode(record.key, record.value)
        value = None if decoded is None else decoded.value
        generation = getattr(value, "generation", getattr(value, "epoch", None))
        if isinstance(value, TargetEpochValue):
            generation = value.timestamp_ms or None
        if decoded is not None and generation is not None:
            yield decoded.key.group_id, generation, record.timestamp_ms
