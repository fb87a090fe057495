"""The files of one segment, their names, and what is known about them in memory.

segment.py has the methods that use them.
"""

from __future__ import annotations

import asyncio
from array import array
from contextlib import closing, suppress
from typing import Final, NamedTuple

from raftlog.base.compiled import mypyc_attr
from raftlog.base.environment import File
from raftlog.base.errors import DiskFull, StorageError
from raftlog.base.ids import NO_TIMESTAMP, Offset
from raftlog.base.protocol.batches import BatchHeader
from raftlog.node.storage.disk import locked_files
from raftlog.node.storage.disk.handles import PartitionDirectory
from raftlog.node.storage.segments.indexes import AbortedIndex, OffsetIndex, TimeIndex, index_end
from raftlog.node.storage.segments.scanning import read_warm
from raftlog.node.storage.segments.segment_checksums import NO_CHECKSUMS, Seal, SegmentChecksums

LOG_SUFFIX: Final = ".log"
INDEX_SUFFIX: Final = ".index"
TIME_INDEX_SUFFIX: Final = ".timeindex"
# Only there if the segment has markers of aborted transactions.
ABORTED_INDEX_SUFFIX: Final = ".txnindex"
CHECKSUMS_SUFFIX: Final = ".raftlog-checksums"  # Not in Kafka. See segment_checksums.py.
DERIVED_SUFFIXES: Final = (INDEX_SUFFIX, TIME_INDEX_SUFFIX, ABORTED_INDEX_SUFFIX, CHECKSUMS_SUFFIX)
SUFFIXES: Final = (*DERIVED_SUFFIXES, LOG_SUFFIX)

# Kafka's suffixes while compaction replaces segments. After a crash they say what to do with a
# file.
CLEANED: Final = ".cleaned"  # Incomplete: remove it.
SWAP: Final = ".swap"  # Complete: put it in the place of the segments that it covers.
DELETED: Final = ".deleted"  # Deleted: remove it.
# Not in Kafka, which removes them like any `.deleted` file. See chain.py.
REPLACED: Final = ".replaced" + DELETED  # Another segment has its offsets.
LAST_DELETED: Final = ".last" + DELETED  # An empty marker, named after the last deleted offset.


class RecordTimes(NamedTuple):
    """A range of batches, and the largest record timestamp in the segment up to its end."""

    start_offset: Offset
    end_offset: Offset
    largest_ms: int


def file_name(base_offset: Offset, suffix: str) -> str:
    return str(base_offset).zfill(20) + suffix


def base_of(name: str) -> Offset:
    """Return the base offset in the name of a segment's file, or -1."""
    stem = name.partition(".")[0]
    return int(stem) if stem.isdecimal() else -1


@mypyc_attr(allow_interpreted_subclasses=True)
class SegmentFiles:
    """The files and the state of the segment that begins at `base_offset`.

    The segment ends at `size_bytes`. Any bytes of the file after that are ignored. Every method
    that touches files raises StorageError.
    """

    __slots__ = (
        "_bytes_since_entry",
        "_directory",
        "_file",
        "_hints",
        "_index",
        "_is_damage_reported",
        "_is_newest_checked",
        "_is_newest_known",
        "_may_be_reserved",
        "_recent_ends",
        "_recent_positions",
        "_time_index",
        "_unsynced",
        "_written_checksums",
        "aborted",
        "base_offset",
        "created_ms",
        "cut_count",
        "ends_early",
        "first_timestamp_ms",
        "gaps_crc",
        "has_empty_batches",
        "has_stale_index_files",
        "has_understated_times",
        "index_end",
        "index_interval_bytes",
        "is_removed",
        "marked_bytes",
        "max_timestamp_ms",
        "max_timestamp_offset",
        "record_times",
        "seal",
        "size_bytes",
        "stage",
        "unconfirmed_end_offset",
        "used",
    )

    def __init__(
        self,
        directory: PartitionDirectory,
        base_offset: Offset,
        *,
        index_interval_bytes: int,
        now_ms: int,
        is_stored: bool = False,
    ) -> None:
        """Create an empty segment in memory. `now_ms` is wall time.

        Next, call `create` for a new file, or `stat`, `recover` or `load_tail` for an existing one.
        If the segment `is_stored`, its indexes stay on disk until they are needed.
        """
        self.base_offset = base_offset
        self.index_end = index_end(base_offset)
        self.stage = ""  # A suffix such as CLEANED; empty for a segment in use.
        self.index_interval_bytes = index_interval_bytes
        self.created_ms = now_ms
        # The first batch's timestamp. None if there is no batch, or if it was not read yet.
        self.first_timestamp_ms: int | None = None
        self.is_removed = False
        self.used = True
        self._directory = directory
        self._may_be_reserved = False  # The file may have preallocated space after its end.
        self._file: File | None = None
        self._unsynced: list[str] = []  # The suffixes of files that were written but not synced.
        # The batches were cut or checked again, and `write_indexes` has not followed yet.
        self.has_stale_index_files = False
        # The content of the checksum file. None if the file is damaged, or must be replaced.
        self._written_checksums: SegmentChecksums | None = NO_CHECKSUMS
        self.cut_count = 0  # How often the file was truncated.
        self._is_damage_reported = False
        self.seal: Seal | None = None  # None while the segment is active, or not adopted yet.
        self._reset(is_stored=is_stored)

    def _reset(self, *, is_stored: bool = False) -> None:
        self.size_bytes = 0
        self.marked_bytes = 0  # The size that the log's flush mark has for this segment.
        self.max_timestamp_ms: int = NO_TIMESTAMP
        self.max_timestamp_offset: Offset = self.base_offset
        self._is_newest_known = True  # If False, the two values above are in the time index.
        # If False, they rely on the time index, which may be damaged.
        self._is_newest_checked = True
        # If True, records may be newer than these values and the time index say.
        self.has_understated_times = False
        # Where the batches ended when these values were checked. The log compares it with the next
        # segment, because a file that was cut between two batches looks intact.
        self.unconfirmed_end_offset: Offset | None = None
        # What searches by time have found, if `has_understated_times`. See `reads/timestamps.py`.
        self.record_times: list[RecordTimes] = []
        self._index: OffsetIndex | None = None if is_stored else OffsetIndex(self.base_offset)
        self._time_index: TimeIndex | None = None if is_stored else TimeIndex(self.base_offset)
        self.aborted = AbortedIndex()
        self.has_empty_batches = False  # Placeholders, or what compaction has left of a batch.
        # The gaps that were written, for the seal. None unless all batches were seen.
        self.gaps_crc: int | None = 0
        self.ends_early = False  # An inspection has found a valid gap before the next segment.
        self._bytes_since_entry = 0
        self._recent_ends = array("q")  # The last offset of each recent batch ...
        self._recent_positions = array("I")  # ... and where the batch begins.
        self._hints: dict[Offset, int] = {}

    def path(self, suffix: str = LOG_SUFFIX) -> str:
        return f"{self._directory.path}/{file_name(self.base_offset, suffix)}{self.stage}"

    def create(self, reserve_bytes: int = 0) -> None:
        """Create the empty `.log` file, with room for `reserve_bytes`."""
        self._file = self._directory.handles.open(self.path(), self, create=True)
        self._file.truncate(0)
        if reserve_bytes:
            self._file.reserve(reserve_bytes)
            self._may_be_reserved = True

    @property
    def file(self) -> File:
        """The `.log` file, opened if necessary."""
        self.used = True
        if self._file is None:
            self._file = self._directory.handles.open(self.path(), self)
        return self._file

    def is_missing(self) -> bool:
        """True if the `.log` file is neither open nor in its directory. Raises StorageError.

        If the whole directory is gone, the disk has failed, and this is False.
        """
        if self._file is not None or self.is_removed:
            return False
        files = self._directory.files
        return not files.exists(self.path()) and files.exists(self._directory.path)

    def release(self) -> None:
        if self._file is not None:
            self._file.close()
            self._file = None

    def is_free(self) -> bool:
        """Close the segment, and return True if no other program has one of its files open.

        Only then can they be renamed or removed without waiting. See
        `node/storage/disk/locked_files.py`.
        """
        self.close()
        return not any(self._directory.files.is_held(self.path(suffix)) for suffix in SUFFIXES)

    async def wait_until_free(self) -> None:
        await locked_files.insist(self.is_free, self.path())

    def enter(self, stage: str) -> None:
        """Close the files, and rename them to the suffix of `stage`, in the order of `SUFFIXES`.

        Startup after a crash relies on that order. See interrupted_renames.py.
        """
        self.close()
        files = self._directory.files
        before = [self.path(suffix) for suffix in SUFFIXES]
        former_stage = self.stage
        self.stage = stage
        for path, suffix in zip(before, SUFFIXES, strict=True):
            # Missing files are skipped, except the `.log` file of a segment that stays in use.
            if (suffix == LOG_SUFFIX and not stage.endswith(DELETED)) or files.exists(path):
                try:
                    files.rename(path, self.path(suffix))
                except DiskFull as error:
                    if stage != DELETED:  # Only a startup can complete or undo half a swap.
                        raise StorageError(str(error)) from error
                    self.stage = former_stage  # The next attempt renames the other files.
                    raise

    def remove(self) -> None:
        """Remove the files. The `.log` file goes last."""
        self.close()
        self.is_removed = True
        for suffix in SUFFIXES:
            self._directory.files.remove(self.path(suffix))

    async def remove_later(self) -> None:
        """As `remove`, off the event loop: the file may be large."""
        self.close()
        self.is_removed = True
        for suffix in SUFFIXES:
            await self._directory.files.remove_later(self.path(suffix))

    async def remove_unless_used(self) -> None:
        """Remove a `.cleaned` segment that has not become part of the log. Wait if it is locked.

        It may stay only at a shutdown. While a `.cleaned` file exists, a startup also discards the
        later replacements above it.
        """
        task = asyncio.current_task()
        if self.stage == CLEANED and (self.is_free() or (task and not task.cancelling())):
            await self.wait_until_free()
            self.remove()

    def close(self) -> None:
        """Close the file without writing anything."""
        if self._file is not None:
            self._directory.handles.forget(self)
            self.release()

    @property
    def known_gaps_crc(self) -> int | None:
        """The checksum of the gaps. 0 means no gaps, and None unknown ones."""
        return self.gaps_crc if self.seal is None else self.seal.gaps_crc

    def seal_at(self, end_offset: Offset) -> Seal:
        """Return the seal for what was written so far."""
        return Seal(size_bytes=self.size_bytes, end_offset=end_offset, gaps_crc=self.gaps_crc)

    def is_sealed_at(self, end_offset: Offset) -> bool:
        """True if the segment has a seal with its size and this end."""
        seal = self.seal
        return (
            seal is not None
            and seal.size_bytes == self.size_bytes
            and seal.end_offset == end_offset
        )

    @property
    def end_offset(self) -> Offset:
        """The end of the last batch, while the segment is written or recovered."""
        return self._recent_ends[-1] + 1 if self._recent_ends else self.base_offset

    @property
    def index(self) -> OffsetIndex:
        """The offset index, read from its file if necessary, which blocks."""
        if self._index is None:
            self._index = OffsetIndex.parse(self.base_offset, self._read_index_now(INDEX_SUFFIX))
        return self._index

    @property
    def time_index(self) -> TimeIndex:
        if self._time_index is None:
            self._time_index = TimeIndex.parse(
                self.base_offset, self._read_index_now(TIME_INDEX_SUFFIX)
            )
        return self._time_index

    @property
    def is_index_loaded(self) -> bool:
        return self._index is not None

    async def load_indexes(self) -> None:
        """Read the indexes into memory, off the event loop if the disk is needed."""
        offsets = await self.read_index(INDEX_SUFFIX)
        times = await self.read_index(TIME_INDEX_SUFFIX)
        # Keep an index that was loaded during the awaits: it may be newer than these bytes.
        if self._index is None:
            self._index = OffsetIndex.parse(self.base_offset, offsets or b"")
        if self._time_index is None:
            self._time_index = TimeIndex.parse(self.base_offset, times or b"")

    async def read_index(self, suffix: str) -> bytes | None:
        """Return the content of an index file, or None if it is missing or unreadable."""
        if not self._directory.files.exists(self.path(suffix)):
            return None
        with closing(self._directory.files.open(self.path(suffix))) as file, suppress(StorageError):
            return bytes(await read_warm(file, 0, file.size()))
        return None  # The segment can be read without it, and the next scrub builds it again.

    def written_entry_counts(self) -> tuple[int, int]:
        """Return how many entries the files of the offset and time index have at least."""
        offset_count = 0 if self._index is None else self._index.written_count
        time_count = 0 if self._time_index is None else self._time_index.written_count
        return offset_count, time_count

    @property
    def open_file(self) -> File | None:
        """The `.log` file if it is open."""
        return self._file

    def newest(self) -> tuple[int, Offset]:
        """Return the largest timestamp in ms, or NO_TIMESTAMP, and its offset. May block.

        The offset is the last one of the first batch with that timestamp.
        """
        if not self._is_newest_known:
            self.max_timestamp_ms, self.max_timestamp_offset = self.time_index.last_entry
            self._is_newest_known = True
        return self.max_timestamp_ms, self.max_timestamp_offset

    @property
    def is_newest_proven(self) -> bool:
        """True if the batches have confirmed `max_timestamp_ms`, and no check of it is left."""
        return (
            self._is_newest_checked
            and not self.has_understated_times
            and self.unconfirmed_end_offset is None
        )

    def note_times(self, header: BatchHeader) -> None:
        """Remember if a batch of this segment has records that are newer than its header says."""
        if header.understates_time:
            self.has_understated_times = True

    def newest_ms(self) -> int:
        """Return the largest timestamp, for retention. May block.

        If the batch headers have no timestamp or understate it, the file's modification time counts
        too.
        """
        timestamp_ms, _ = self.newest()
        if timestamp_ms >= 0 and not self.has_understated_times:
            return timestamp_ms
        return max(timestamp_ms, self.modified_ms())

    def modified_ms(self) -> int:
        """Return when the `.log` file was last written.

        A file that was removed from outside counts as new, until the repair replaces it.
        """
        files = self._directory.files
        return files.modified_ms(self.path()) if files.exists(self.path()) else self.created_ms

    def set_modified_ms(self, modified_ms: int) -> None:
        """Correct a modification time that a wrong system clock gave the file.

        Records without a timestamp expire by that time.
        """
        if self._directory.files.exists(self.path()):
            self._directory.files.set_modified_ms(self.path(), modified_ms)

    def age_ms(self, now_ms: int) -> int:
        """Return the age of the newest record.

        If its timestamp is in the future, return that of the last write. May block.
        """
        newest_ms = self.newest_ms()
        return now_ms - (newest_ms if newest_ms <= now_ms else self.modified_ms())

    def _read_small(self, suffix: str) -> bytes:
        path = self.path(suffix)
        return self._directory.files.read(path) if self._directory.files.exists(path) else b""

    def _read_index_now(self, suffix: str) -> bytes:
        """As `read_index`, blocking. A file that can't be read has no entries."""
        try:
            return self._read_small(suffix)
        except StorageError:
            return b""

    def forget_indexes(self) -> None:
        """Free the memory of the indexes if their files are complete."""
        if self._index is not None and self._index.written_count == len(self._index):
            self._index = None
        if self._time_index is not None and self._time_index.written_count == len(self._time_index):
            self._time_index = None
        self._recent_ends = array("q")
        self._recent_positions = array("I")
