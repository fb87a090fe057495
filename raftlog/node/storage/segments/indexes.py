"""The indexes of a segment: Kafka's `.index`, `.timeindex` and `.txnindex`, as arrays in memory.

Entries are written to the files at a roll, flush or close. After a crash, indexes above the
recovery point are rebuilt.

In this module, a *position* is a byte position in the `.log` file, and a *place* is the number of
an entry in an index.
"""

from __future__ import annotations

import struct
import sys
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from typing import Final
from zlib import crc32

from raftlog.base.environment import Buffer
from raftlog.base.ids import NO_TIMESTAMP, Offset
from raftlog.node.core.log.transactions import AbortedTransaction

OFFSET_ENTRY_BYTES: Final = 8  # Offset relative to the base offset, position; both uint32.
TIME_ENTRY_BYTES: Final = 12  # Timestamp in ms, relative offset.
ABORTED_ENTRY_BYTES: Final = 34  # Version, then the fields of an AbortedTransaction.
SEGMENT_BYTES_MAX: Final = 2**31 - 1  # A position is an int32 in Kafka.

_TIME_ENTRY: Final = struct.Struct(">qi")
_ABORTED_ENTRY: Final = struct.Struct(">hqqqq")
_ABORTED_VERSION: Final = 0
_ABORTED_FIELDS: Final = 4


def index_end(base_offset: Offset) -> Offset:
    """Return the first offset that a segment can't hold: a relative offset is an int32 in Kafka.

    No batch or append reaches this far from its own first offset either.
    """
    return base_offset + 2**31


class OffsetIndex:
    """Maps an offset to the byte position of a batch at or before it.

    Offsets and positions grow from entry to entry.
    """

    __slots__ = (
        "_offsets",
        "_positions",
        "base_offset",
        "is_file_longer",
        "unchecked_position",
        "written_count",
    )

    def __init__(self, base_offset: Offset) -> None:
        self.base_offset = base_offset
        self.written_count = 0  # The number of entries that are in the file.
        self.is_file_longer = False  # If True, the file may have invalid entries after those.
        # The entries up to this position come from the file. See index_checks.py.
        self.unchecked_position = 0
        self._offsets = array("I")
        self._positions = array("I")

    def __len__(self) -> int:
        return len(self._offsets)

    @property
    def last_position(self) -> int:
        """The position of the last entry, or 0."""
        return self._positions[-1] if self._positions else 0

    def append(self, last_offset: Offset, position: int) -> None:
        """Add an entry: the batch at `position` ends with `last_offset`."""
        self._offsets.append(last_offset - self.base_offset)
        self._positions.append(position)

    def entries(self) -> Iterator[tuple[Offset, int]]:
        """Yield the offset and the position of each entry."""
        for place in range(len(self._offsets)):
            yield self.base_offset + self._offsets[place], self._positions[place]

    def position_for(self, offset: Offset) -> int:
        """Return the position of the last entry at or before `offset`, or 0. Search from there."""
        after = bisect_right(self._offsets, offset - self.base_offset)
        return self._positions[after - 1] if after else 0

    def last_entry_offset(self) -> Offset:
        """Return the offset of the last entry, or the base offset if there is none."""
        return self.base_offset + (self._offsets[-1] if self._offsets else 0)

    def position_reaching(self, offset: Offset) -> int | None:
        """Return the position of the first entry whose batch ends at or after `offset`, or None."""
        place = bisect_left(self._offsets, offset - self.base_offset)
        return self._positions[place] if place < len(self._positions) else None

    def boundary_before(self, position: int) -> int:
        """Return the last known position at or before `position` where a batch begins."""
        after = bisect_right(self._positions, position)
        return self._positions[after - 1] if after else 0

    def offsets_at(self, position: int) -> tuple[Offset, Offset]:
        """Return the first and last offset that the batch of the entry at `position` may have.

        The first is one above the offset of the previous entry. The last is this entry's offset.
        """
        place = bisect_left(self._positions, position)
        relative_start = self._offsets[place - 1] + 1 if place else 0
        return self.base_offset + relative_start, self.base_offset + self._offsets[place]

    def span_behind(self, offset: Offset, size_bytes: int) -> tuple[int, int] | None:
        """Return the positions of two entries after `offset`, at least `size_bytes` apart.

        Return None if the index has no such entries.
        """
        after = bisect_right(self._offsets, offset - self.base_offset)
        if after < len(self._offsets) and self._positions[after] <= self.unchecked_position:
            # If Kafka has written this entry for several batches, its position may be before
            # `offset`.
            after += 1
        if after == len(self._offsets):
            return None
        place = bisect_left(self._positions, self._positions[after] + size_bytes)
        if place == len(self._offsets):
            return None
        return self._positions[after], self._positions[place]

    def truncate(self, size_bytes: int) -> None:
        """Remove the entries of batches at `size_bytes` and beyond."""
        keep = bisect_left(self._positions, size_bytes)
        del self._offsets[keep:]
        del self._positions[keep:]
        self.unchecked_position = min(self.unchecked_position, self.last_position)
        if keep < self.written_count:
            self.written_count = keep
            self.is_file_longer = True

    def checksum(self) -> int:
        """Return a CRC of the entries. It depends on the byte order of the machine."""
        return crc32(self._positions, crc32(self._offsets))

    def unwritten(self) -> bytes:
        """Return the entries that the file lacks, in its format."""
        start = self.written_count
        pairs = array("I", bytes(4 * 2 * (len(self._offsets) - start)))
        pairs[0::2] = self._offsets[start:]
        pairs[1::2] = self._positions[start:]
        if sys.byteorder == "little":
            pairs.byteswap()
        return pairs.tobytes()

    @classmethod
    def parse(cls, base_offset: Offset, content: Buffer) -> OffsetIndex:
        """Parse the content of an index file.

        The index ends where the entries stop growing, because Kafka preallocates the file with
        zeros.
        """
        index = cls(base_offset)
        pairs = array("I")
        pairs.frombytes(bytes(content[: len(content) // OFFSET_ENTRY_BYTES * OFFSET_ENTRY_BYTES]))
        if sys.byteorder == "little":
            pairs.byteswap()
        index._offsets = pairs[0::2]
        index._positions = pairs[1::2]

        last_offset = -1
        last_position = 0
        for count, (offset, position) in enumerate(
            zip(index._offsets, index._positions, strict=True)
        ):
            if offset <= last_offset or position <= last_position:
                del index._offsets[count:], index._positions[count:]
                break
            last_offset = offset
            last_position = position
        index.written_count = len(index._offsets)
        index.unchecked_position = index.last_position
        index.is_file_longer = index.written_count * OFFSET_ENTRY_BYTES < len(content)
        return index


class TimeIndex:
    """Maps a timestamp to an offset. Entry (t, o): t is the largest timestamp up to offset o."""

    __slots__ = ("_offsets", "_timestamps", "base_offset", "is_file_longer", "written_count")

    def __init__(self, base_offset: Offset) -> None:
        self.base_offset = base_offset
        self.written_count = 0
        self.is_file_longer = False
        self._timestamps = array("q")
        self._offsets = array("I")

    def __len__(self) -> int:
        return len(self._timestamps)

    @property
    def last_entry(self) -> tuple[int, Offset]:
        """The largest timestamp in ms and its offset, or (NO_TIMESTAMP, base offset)."""
        if not self._timestamps:
            return NO_TIMESTAMP, self.base_offset
        return self._timestamps[-1], self._offsets[-1] + self.base_offset

    def append(self, timestamp_ms: int, offset: Offset) -> None:
        """Add the largest timestamp so far, unless the last entry has it already."""
        if not self._timestamps:
            if timestamp_ms == NO_TIMESTAMP:
                return
        elif timestamp_ms <= self._timestamps[-1]:
            return
        self._timestamps.append(timestamp_ms)
        self._offsets.append(offset - self.base_offset)

    def entries(self) -> Iterator[tuple[int, Offset]]:
        """Yield the timestamp in ms and the offset of each entry."""
        for place in range(len(self._timestamps)):
            yield self._timestamps[place], self.base_offset + self._offsets[place]

    def entry_before(self, timestamp_ms: int) -> tuple[int, Offset]:
        """Return the last entry with a timestamp below `timestamp_ms`. Search from its offset.

        Return (NO_TIMESTAMP, base offset) if there is no such entry.
        """
        before = bisect_left(self._timestamps, timestamp_ms)
        if not before:
            return NO_TIMESTAMP, self.base_offset
        return self._timestamps[before - 1], self._offsets[before - 1] + self.base_offset

    def truncate(self, end_offset: Offset) -> None:
        """Remove the entries at `end_offset` and beyond."""
        keep = bisect_left(self._offsets, max(end_offset - self.base_offset, 0))
        del self._timestamps[keep:]
        del self._offsets[keep:]
        if keep < self.written_count:
            self.written_count = keep
            self.is_file_longer = True

    def checksum(self) -> int:
        return crc32(self._timestamps, crc32(self._offsets))

    def unwritten(self) -> bytes:
        """Return the entries that the file lacks, in its format."""
        start = self.written_count
        pairs = zip(self._timestamps[start:], self._offsets[start:], strict=True)
        return b"".join([_TIME_ENTRY.pack(timestamp_ms, offset) for timestamp_ms, offset in pairs])

    @classmethod
    def parse(cls, base_offset: Offset, content: Buffer) -> TimeIndex:
        """Read the content of an index file. It ends where entries stop growing."""
        index = cls(base_offset)
        whole = memoryview(content)[: len(content) // TIME_ENTRY_BYTES * TIME_ENTRY_BYTES]
        last_timestamp_ms = NO_TIMESTAMP
        last_offset = -1
        for timestamp_ms, offset in _TIME_ENTRY.iter_unpack(whole):
            if timestamp_ms <= last_timestamp_ms or offset < last_offset or offset < 0:
                break
            index._timestamps.append(timestamp_ms)
            index._offsets.append(offset)
            last_timestamp_ms = timestamp_ms
            last_offset = offset
        index.written_count = len(index._timestamps)
        index.is_file_longer = index.written_count * TIME_ENTRY_BYTES < len(content)
        return index


class AbortedIndex:
    """The aborted transactions whose markers are in the segment, in the order of the markers.

    It is always in memory, because a fetch needs it also for transactions that began in earlier
    segments. An entry takes 32 bytes.
    """

    __slots__ = ("_fields", "is_file_longer", "written_count")

    def __init__(self) -> None:
        self.written_count = 0
        self.is_file_longer = False
        self._fields = array("q")

    def __len__(self) -> int:
        return len(self._fields) // _ABORTED_FIELDS

    def __getitem__(self, place: int) -> AbortedTransaction:
        start = place * _ABORTED_FIELDS
        return AbortedTransaction(*self._fields[start : start + _ABORTED_FIELDS])

    @property
    def last_offset(self) -> Offset:
        """The offset of the last abort marker. The index must not be empty."""
        return self[len(self) - 1].last_offset

    def append(self, transaction: AbortedTransaction) -> None:
        self._fields.extend(transaction)

    def _first_ending_at(self, offset: Offset) -> int:
        """Return the place of the first transaction whose marker is at or after `offset`."""
        return bisect_left(range(len(self)), offset, key=lambda place: self[place].last_offset)

    def ending_at(self, offset: Offset) -> AbortedTransaction | None:
        """Return the transaction whose marker is at `offset`, or None."""
        place = self._first_ending_at(offset)
        return self[place] if place < len(self) and self[place].last_offset == offset else None

    def ending_in(self, offsets: range) -> list[AbortedTransaction]:
        """Return the transactions whose markers are among these offsets."""
        places = range(self._first_ending_at(offsets.start), self._first_ending_at(offsets.stop))
        return [self[place] for place in places]

    def collect(
        self, start_offset: Offset, end_offset: Offset, found: list[AbortedTransaction]
    ) -> bool:
        """Add the transactions that overlap a range of offsets to `found`.

        Return True if later segments can't have any more of them.
        """
        for place in range(self._first_ending_at(start_offset), len(self)):
            transaction = self[place]
            if transaction.first_offset < end_offset:
                found.append(transaction)
            # Every transaction that began below `end_offset` had ended by this marker.
            if transaction.last_stable_offset >= end_offset:
                return True
        return False

    def truncate(self, end_offset: Offset) -> None:
        """Remove the transactions whose markers are at `end_offset` and beyond."""
        keep = self._first_ending_at(end_offset)
        del self._fields[keep * _ABORTED_FIELDS :]
        if keep < self.written_count:
            self.written_count = keep
            self.is_file_longer = True

    def checksum(self) -> int:
        return crc32(self._fields)

    def unwritten(self) -> bytes:
        """Return the entries that the file lacks, in its format."""
        return self._packed(range(self.written_count, len(self)))

    def written(self) -> bytes:
        """Return the entries that the file has, in its format."""
        return self._packed(range(self.written_count))

    def _packed(self, places: range) -> bytes:
        return b"".join([_ABORTED_ENTRY.pack(_ABORTED_VERSION, *self[place]) for place in places])

    @classmethod
    def parse(cls, content: Buffer) -> AbortedIndex:
        """Read the content of an index file. Raises ValueError if it is damaged."""
        index = cls()
        if len(content) % ABORTED_ENTRY_BYTES:
            raise ValueError("an entry is cut off")
        last_offset = -1
        for version, *fields in _ABORTED_ENTRY.iter_unpack(content):
            transaction = AbortedTransaction(*fields)
            if (
                version != _ABORTED_VERSION
                or transaction.last_offset <= last_offset
                or transaction.last_offset < transaction.first_offset
            ):
                raise ValueError(f"entry {len(index)} is damaged")
            last_offset = transaction.last_offset
            index.append(transaction)
        index.written_count = len(index)
        return index
