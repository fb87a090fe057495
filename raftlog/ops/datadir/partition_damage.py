"""Finds damage in the partition logs of a log directory. Files are opened only for reading.

The node may be running, or may have crashed. So a file counts as damaged only if neither a write in
progress nor an unsynced write explains its state.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from dataclasses import dataclass, field
from itertools import zip_longest
from pathlib import Path
from typing import Final, NamedTuple

from raftlog.base.ids import NO_UUID, Offset, TopicId, TopicPartition
from raftlog.base.slices import at_once
from raftlog.base.system.files import native_path, open_file
from raftlog.node.core.log.epochs import EpochCache
from raftlog.node.core.log.producers import ProducerStates
from raftlog.node.storage.damage.inspection import (
    MISSING_REASON,
    ExpectedSegment,
    Inspection,
    Pace,
    SegmentIndexes,
    inspect,
)
from raftlog.node.storage.damage.intact_batches import salvage
from raftlog.node.storage.damage.ranges import DAMAGE_FILE, OFFSET_MAX, DamagedRange, StoredDamage
from raftlog.node.storage.disk.files import OsFile
from raftlog.node.storage.log.producer_snapshots import SNAPSHOT_SUFFIX
from raftlog.node.storage.segments.chain import check_chain, deletion_marker
from raftlog.node.storage.segments.indexes import AbortedIndex, OffsetIndex, TimeIndex
from raftlog.node.storage.segments.segment_checksums import Seal, SegmentChecksums
from raftlog.node.storage.segments.segment_files import (
    ABORTED_INDEX_SUFFIX,
    CHECKSUMS_SUFFIX,
    INDEX_SUFFIX,
    LOG_SUFFIX,
    SWAP,
    TIME_INDEX_SUFFIX,
    base_of,
    file_name,
)
from raftlog.node.storage.segments.segment_reader import SegmentReader
from raftlog.node.storage.side_files import checked_json, checkpoints
from raftlog.ops.datadir.stored import PartitionFiles, Segment, begins_inside

DIRECTORY_CHECKPOINTS: Final = (
    checkpoints.RECOVERY_POINTS,
    checkpoints.HIGH_WATERMARKS,
    checkpoints.LOG_STARTS,
    checkpoints.CLEANED_OFFSETS,
    checkpoints.FIRST_SEGMENTS,
    checkpoints.TOPIC_IDS,
)


class DamagedSegment(NamedTuple):
    """A segment that is not intact. `lost` is empty if its own bytes are enough to repair it."""

    path: str
    problem: str
    lost: tuple[range, ...]


@dataclass
class _Link:
    """A segment in the chain of seals."""

    base_offset: Offset
    size_bytes: int
    seal: Seal | None


@dataclass
class DirectoryCheck:
    """Checks one log directory. Each method raises OSError and StorageError."""

    path: Path
    is_stopped_cleanly: bool = False
    stored: dict[str, checkpoints.TaggedOffsets] = field(default_factory=dict)  # By checkpoint.
    damaged_files: list[str] = field(default_factory=list)  # The node can rebuild these.

    def read_checkpoints(self) -> None:
        self.is_stopped_cleanly = (self.path / checkpoints.CLEAN_SHUTDOWN).exists()
        for name in DIRECTORY_CHECKPOINTS:
            self.read_checkpoint(name)

    def read_checkpoint(self, name: str) -> None:
        found = self.parse(
            self.path / name, lambda content: checkpoints.TaggedOffsets.parse(content.decode())
        )
        self.stored[name] = found or checkpoints.TaggedOffsets({}, {})

    def offset_in(self, checkpoint: str, log: TopicPartition, topic_id: TopicId) -> Offset | None:
        """Return a log's offset in a checkpoint.

        Return None if the checkpoint lacks the log, or has it for another topic of the same name.
        """
        stored = self.stored[checkpoint]
        if checkpoints.is_other_topic(stored.tags.get(log, ""), topic_id):
            return None
        return stored.offsets.get(log)

    def parse[Content](
        self, path: Path, parse: Callable[[bytes], Content], *, is_synced: bool = True
    ) -> Content | None:
        """Return the content of a small file, or None if it is missing or damaged.

        Damage is reported only if the file `is_synced`. Otherwise a crash may explain it.
        """
        try:
            with open(native_path(path), "rb", opener=open_file) as file:
                return parse(file.read())
        except FileNotFoundError, PermissionError:  # The doctor reports files of another user.
            return None
        except ValueError, OSError:
            if is_synced:
                self.damaged_files.append(str(path))
            return None


class LogCheck:
    """Checks one log.

    Creating it reads the log's small files. Each method raises OSError and StorageError.
    """

    def __init__(
        self, directory: DirectoryCheck, files: PartitionFiles, *, may_be_compacted: bool
    ) -> None:
        _, _, index = files.name.rpartition("-")
        self.name = TopicPartition(files.topic, int(index))
        self._directory = directory
        self._path = Path(files.path)

        # Another check reports a damaged partition.metadata.
        id_path = self._path / checkpoints.PARTITION_METADATA
        topic_id = directory.parse(id_path, _parse_topic_id, is_synced=False) or NO_UUID
        self._recovery_point = (
            directory.offset_in(checkpoints.RECOVERY_POINTS, self.name, topic_id) or 0
        )
        self._log_start = directory.offset_in(checkpoints.LOG_STARTS, self.name, topic_id) or 0
        was_compacted = (
            directory.offset_in(checkpoints.CLEANED_OFFSETS, self.name, topic_id) is not None
        )
        self._may_be_compacted = may_be_compacted or was_compacted

        named = [segment for segment in files.segments if Path(segment.path).stem.isdecimal()]
        # Apache Kafka and releases before 0.2.0 write no tags, and leave the seals out of date.
        is_own = bool(directory.stored[checkpoints.RECOVERY_POINTS].tags.get(self.name))
        self._seals = self._read_seals(named) if is_own else {}
        found_offset = min(map(_base_of, named), default=0)
        first_offset = self._first_offset(topic_id, found_offset) if is_own else found_offset
        if first_offset < found_offset and not directory.is_stopped_cleanly:
            # A running node may have written the checkpoint, and removed its marker, meanwhile.
            directory.read_checkpoint(checkpoints.FIRST_SEGMENTS)
            first_offset = self._first_offset(topic_id, found_offset)
        self._chain = check_chain(
            [_Link(_base_of(each), each.size_bytes, self._seals.get(each.path)) for each in named],
            first_offset=first_offset,
            start_offset=self._log_start,
        )
        self.strays = self._strays_among(named)
        self.segments = [segment for segment in named if segment not in self.strays]
        start_offset = max(first_offset, self._log_start)
        while (
            len(self.segments) > 1
            and _base_of(self.segments[1]) <= start_offset <= self._recovery_point
        ):
            del self.segments[0]  # It has only deleted records.

        epochs = directory.parse(
            self._path / checkpoints.LEADER_EPOCHS,
            lambda content: EpochCache.from_text(content.decode()),
        )
        self._epochs = EpochCache() if epochs is None else epochs
        stored = directory.parse(
            self._path / DAMAGE_FILE, lambda content: checked_json.decode(content, StoredDamage)
        )
        self.known_damage: tuple[DamagedRange, ...] = () if stored is None else stored.ranges

    def _first_offset(self, topic_id: TopicId, found_offset: Offset) -> Offset:
        """Return where the first segment should begin. It was found at `found_offset`."""
        entry = self._directory.offset_in(checkpoints.FIRST_SEGMENTS, self.name, topic_id)
        stored_offset = found_offset if entry is None else entry // checkpoints.FIRST_SEGMENT_FACTOR
        if self._directory.is_stopped_cleanly:
            return stored_offset
        try:
            names = os.listdir(native_path(self._path))
        except FileNotFoundError, PermissionError:
            return found_offset
        bases = (base_of(name) for name in names if name.endswith((LOG_SUFFIX, LOG_SUFFIX + SWAP)))
        if min(bases, default=None) != found_offset:
            return found_offset  # The first segment is being replaced or deleted.
        first_offset, _ = deletion_marker(names, stored_offset) or (stored_offset, None)
        return min(first_offset, found_offset)

    def _read_seals(self, segments: list[Segment]) -> dict[str, Seal | None]:
        """Return the seals of the closed segments up to the recovery point, by their paths."""
        is_clean = self._directory.is_stopped_cleanly
        seals = {}
        for segment, following in zip_longest(segments, segments[1:]):
            end_offset = OFFSET_MAX if following is None else _base_of(following)
            checksums = self._directory.parse(
                Path(segment.path).with_suffix(CHECKSUMS_SUFFIX),
                _parse_checksums,
                is_synced=is_clean or end_offset < self._recovery_point,
            )
            if checksums is not None and end_offset <= self._recovery_point:
                seals[segment.path] = checksums.seal
        return seals

    def lost_start(self) -> DamagedSegment | None:
        """Return the hole before the first segment, if there is one."""
        for hole in self._chain.holes:
            if hole.stop == _base_of(self.segments[0]):
                return self._missing_file(hole)
        return None

    def breaks_chain(self, place: int) -> bool:
        """True if this segment differs from its sealed size, or a hole follows it."""
        base_offset, *next_bases = map(_base_of, self.segments[place : place + 2])
        return any(link.base_offset == base_offset for link in self._chain.resized) or any(
            hole.stop in next_bases for hole in self._chain.holes
        )

    def _strays_among(self, segments: list[Segment]) -> list[Segment]:
        """Return the segments that begin inside an earlier one. A start takes them out."""
        leftovers = {link.base_offset for link in self._chain.leftovers}
        strays = []
        previous: Segment | None = None
        for segment in segments:
            # An empty segment at the known end of the log is valid, whatever the batches say.
            is_at_end = segment is segments[-1] and _base_of(segment) == self._recovery_point
            # A running node may have compacted the segment away since it was listed.
            if _base_of(segment) in leftovers and os.path.exists(native_path(segment.path)):
                strays.append(segment)
            elif segment.size_bytes:
                previous = segment
            elif previous is not None and not is_at_end and begins_inside(segment, previous):
                strays.append(segment)
        return strays

    async def check_segment(self, place: int, pace: Pace) -> DamagedSegment | None:
        """Check the segment with this index in `segments`, and its side files."""
        path = Path(self.segments[place].path)
        is_synced = self._is_synced(place)
        expected = self._expected(place)
        indexes = self._indexes(path, is_synced=is_synced)
        self._directory.parse(
            path.with_suffix(SNAPSHOT_SUFFIX),
            _parse_producers,
            is_synced=self._directory.is_stopped_cleanly,
        )
        with suppress(FileNotFoundError, PermissionError):  # A running node has deleted it.
            with closing(_reader_of(path)) as reader:
                found = await inspect(reader, expected, indexes, pace)
            damage = await self._damage_in(path, expected, found)
            wrong_files = list(self._wrong_files(path, found)) if is_synced else []
            # A running node may have changed the segment while it was read. That is not damage.
            if (damage is not None or wrong_files) and not self._has_changed(place):
                self._directory.damaged_files += wrong_files
                return damage
        return None

    def _is_synced(self, place: int) -> bool:
        """True if the segment, its indexes and its leader epochs are known to be on the disk."""
        if self._directory.is_stopped_cleanly:
            return True
        return (
            place + 1 < len(self.segments)
            and _base_of(self.segments[place + 1]) < self._recovery_point
        )

    def _expected(self, place: int) -> ExpectedSegment:
        segment = self.segments[place]
        is_last = place == len(self.segments) - 1
        is_synced = self._is_synced(place)
        return ExpectedSegment(
            base_offset=_base_of(segment),
            end_offset=self._recovery_point if is_last else _base_of(self.segments[place + 1]),
            size_bytes=segment.size_bytes,
            epochs=self._epochs if is_synced else EpochCache(),
            # After a clean stop, the log ends at its recovery point.
            is_closed=is_synced or not is_last,
            is_end_known=not is_last,
            seal=None if is_last else self._seals.get(segment.path),
            may_be_compacted=self._may_be_compacted and not is_last,
        )

    def _indexes(self, path: Path, *, is_synced: bool) -> SegmentIndexes | None:
        if not is_synced:
            return None
        base_offset = int(path.stem)
        parse = self._directory.parse
        offsets = parse(
            path.with_suffix(INDEX_SUFFIX), lambda content: OffsetIndex.parse(base_offset, content)
        )
        times = parse(
            path.with_suffix(TIME_INDEX_SUFFIX),
            lambda content: TimeIndex.parse(base_offset, content),
        )
        aborted = parse(path.with_suffix(ABORTED_INDEX_SUFFIX), AbortedIndex.parse)
        return SegmentIndexes(
            offsets=OffsetIndex(base_offset) if offsets is None else offsets,
            times=TimeIndex(base_offset) if times is None else times,
            aborted=AbortedIndex() if aborted is None else aborted,
            are_complete=False,  # An index that lacks entries only makes reads slower.
        )

    def _wrong_files(self, path: Path, found: Inspection) -> Iterator[str]:
        if found.problem is not None:
            return
        if found.are_indexes_wrong:
            yield f"{path.with_suffix(INDEX_SUFFIX)} or {TIME_INDEX_SUFFIX}"
        if found.is_aborted_wrong:
            yield str(path.with_suffix(ABORTED_INDEX_SUFFIX))
        if found.are_epochs_wrong:
            yield str(self._path / checkpoints.LEADER_EPOCHS)

    async def _damage_in(
        self, path: Path, expected: ExpectedSegment, found: Inspection
    ) -> DamagedSegment | None:
        """Return the damage of an inspected segment with the offsets that are lost, or None."""
        if found.problem is None:
            missing = tuple(
                offsets for offsets in self._undeleted(found.missing) if not self._is_known(offsets)
            )
            return DamagedSegment(str(path), MISSING_REASON, missing) if missing else None
        if found.is_seal_wrong:
            # Some batch has a wrong offset, and there is no way to tell which one.
            return DamagedSegment(
                str(path), found.problem, (range(expected.base_offset, expected.end_offset),)
            )

        # Salvage the batches without writing anything, to see which offsets can't be recovered.
        lost: list[range] = []
        is_corrected = False
        next_offset = expected.base_offset
        with closing(_reader_of(path)) as reader:
            pieces = salvage(reader, expected, ends_early=False, is_dense=expected.is_dense)
            async for piece in pieces:
                if isinstance(piece, range):
                    lost.append(piece)
                else:
                    is_corrected |= piece.is_corrected
                    next_offset = piece.header.end_offset
        if not expected.is_end_known:
            if expected.is_closed and next_offset < expected.end_offset:
                lost.append(range(next_offset, expected.end_offset))
            if not lost and not is_corrected:
                return None  # This is only a torn write, which the next start truncates.
        if len(lost) == 1 and lost[0] in self._chain.holes and not is_corrected:
            return self._missing_file(lost[0])
        return DamagedSegment(str(path), found.problem, self._undeleted(lost))

    def _missing_file(self, hole: range) -> DamagedSegment:
        path = self._path / file_name(hole.start, LOG_SUFFIX)
        return DamagedSegment(str(path), "the file is missing", self._undeleted([hole]))

    def _undeleted(self, ranges: list[range]) -> tuple[range, ...]:
        """Return the parts of the ranges from the log start offset on."""
        kept = (range(max(offsets.start, self._log_start), offsets.stop) for offsets in ranges)
        return tuple(offsets for offsets in kept if offsets)

    def _is_known(self, offsets: range) -> bool:
        return any(known.overlaps(offsets) for known in self.known_damage)

    def _has_changed(self, place: int) -> bool:
        """True if a running node has truncated, compacted or repaired the segment meanwhile."""
        names = os.listdir(native_path(self._path))
        if any(name.endswith(SWAP) for name in names):
            return True
        segment = self.segments[place]
        state = os.stat(native_path(segment.path))
        if place == len(self.segments) - 1:
            return state.st_size < segment.size_bytes
        name = os.path.basename(segment.path)
        strays = {os.path.basename(stray.path) for stray in self.strays}
        later = (other for other in names if other.endswith(LOG_SUFFIX) and other > name)
        next_name = min((other for other in later if other not in strays), default=None)
        is_same_file = (state.st_size, state.st_mtime) == (segment.size_bytes, segment.modified_s)
        return not is_same_file or next_name != os.path.basename(self.segments[place + 1].path)


def _reader_of(path: Path) -> SegmentReader:
    file = OsFile(str(path), open_file(native_path(path), os.O_RDONLY))
    return SegmentReader(file)


def _base_of(segment: Segment) -> Offset:
    return int(Path(segment.path).stem)


def _parse_checksums(content: bytes) -> SegmentChecksums:
    return checked_json.decode(content, SegmentChecksums)


def _parse_topic_id(content: bytes) -> TopicId:
    return checkpoints.parse_partition_metadata(content.decode())


def _parse_producers(content: bytes) -> ProducerStates:
    return at_once(ProducerStates.from_snapshot(content, end_offset=0, now_ms=0))
