"""The first pass of compaction: finds the records that a later record of the same key supersedes.

The records get consecutive numbers, and each has one byte for its state. Keys are always compared
as a whole, never by a hash.

`KeyMap` keeps the keys of the log's dirty part in one table. If they are too many,
`PartitionedKeyMap` spreads the keys of the whole log over buckets, which its driver stores in a
file, and then fills a table for one bucket at a time (a grace hash join). So a round costs the same
for each record, however many keys there are. If that is not possible, a `KeyMap` fills the memory
with several tables.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections import deque
from collections.abc import Generator, Iterable, Iterator
from itertools import compress, count, islice
from typing import Final
from zlib import crc32

import msgspec

from raftlog.base.environment import Buffer
from raftlog.base.errors import CorruptMessage, MessageTooLarge
from raftlog.base.ids import Offset
from raftlog.base.protocol.batches import BatchHeader
from raftlog.base.protocol.codec_calls import Steps, decompressing
from raftlog.base.protocol.partial_batches import content_of
from raftlog.base.protocol.record_keys import REMOVED, KeyReader
from raftlog.node.core.log.intake import STORED_CONTENT_BYTES_MAX
from raftlog.node.core.log.transaction_tracker import TransactionTracker

ENTRY_BYTES: Final = 130  # The memory for one key in a table, without the key's own bytes.
BATCH_BYTES: Final = 16  # The memory for one batch, without the states of its records.
# A table grows and is freed in one step. With more keys, that would hold the event loop for 10 ms.
TABLE_KEYS_MAX: Final = 160_000
BUCKETS: Final = 512
BUFFERED_BYTES_MAX: Final = 16 * 1024 * 1024  # The keys that wait to be written to their buckets.

_NO_RECORD: Final = 0  # The number of a spare state, which saves a test for each new key.
_decode_piece: Final = msgspec.msgpack.Decoder(tuple[list[bytes], list[int]]).decode


class KeyMap:
    """The states of the records from `start_offset` to `end_offset`.

    When it has filled `size_bytes_max`, the map is full, and ends after the last batch that it has.
    """

    def __init__(
        self,
        *,
        start_offset: Offset,
        size_bytes_max: int,
        content_bytes_max: int = STORED_CONTENT_BYTES_MAX,
        has_one_table: bool = False,
    ) -> None:
        """A batch that decompresses to more than `content_bytes_max` is kept without being read."""
        self._has_one_table = has_one_table
        self.content_bytes_max = content_bytes_max
        self.start_offset = start_offset
        self.end_offset = start_offset
        self.transactions = TransactionTracker()
        self.is_full = False
        self._size_bytes_max = size_bytes_max
        self._last_numbers: dict[bytes | None, int] = {}  # The table: the last record of each key.
        self._full_tables: list[dict[bytes | None, int]] = []  # The earlier ones.
        self._table_bytes = 0
        self._states = bytearray(1)
        # For each batch that was read: its base offset, and the number of its first record.
        self._base_offsets = array("q")
        self._first_numbers = array("q")

    @property
    def has_many_keys(self) -> bool:
        """True if the table, and not the number of records, is what limits this map."""
        return self._has_full_table() or self._table_bytes > self._state_bytes()

    def learn(self, header: BatchHeader, batch: Buffer) -> Steps[None]:
        """Add the next batch, unless it was aborted or can't be read."""
        is_skipped = header.is_control or not header.record_count
        if header.is_control:
            self.transactions.end(header)
        elif header.is_transactional and self.transactions.is_aborted(header):
            is_skipped = True
        end_offset = header.end_offset
        if end_offset <= self.start_offset:
            return
        self.end_offset = end_offset
        if is_skipped:
            return

        # Read all keys first. A record that no consumer can read must not supersede another.
        steps: deque[list[bytes | None]] = deque()
        try:
            content = yield from self.content_of(header, batch)
            reader = KeyReader(header, content)
            steps.append(reader.step())
            while reader.index < header.record_count:
                yield None
                steps.append(reader.step())
        except CorruptMessage, MessageTooLarge:
            return

        number = len(self._states)
        self._base_offsets.append(header.base_offset)
        self._first_numbers.append(number)
        self._states += reader.states
        while steps:
            keys = steps.popleft()
            self._add(keys, number)
            number += len(keys)
            if steps:
                yield None
        self.is_full = self._is_at_limit()

    def reach(self, end_offset: Offset) -> None:
        """Extend the map to `end_offset`. No records may lie between the last batch and there."""
        self.end_offset = max(self.end_offset, end_offset)

    def content_of(self, header: BatchHeader, batch: Buffer) -> Steps[bytes]:
        """Return the decompressed records. Raises CorruptMessage, MessageTooLarge."""
        return decompressing(content_of, header, batch, size_bytes_max=self.content_bytes_max)

    def states_of(self, header: BatchHeader) -> bytearray | None:
        """Return the states of a batch in the map, or None if it could not be read."""
        place = bisect_left(self._base_offsets, header.base_offset)
        if place == len(self._base_offsets) or self._base_offsets[place] != header.base_offset:
            return None
        first = self._first_numbers[place]
        return self._states[first : first + header.record_count]

    def states_of_earlier(self, header: BatchHeader, content: bytes) -> Steps[bytearray]:
        """Return the states of a batch before the map's start. Raises CorruptMessage."""
        reader = KeyReader(header, content)
        states = reader.states
        while True:
            first_index = reader.index
            keys = reader.step()
            for table in (*self._full_tables, self._last_numbers):
                for index in compress(count(first_index), map(table.__contains__, keys)):
                    states[index] = REMOVED
            if reader.index == header.record_count:
                return states
            yield None

    def free(self) -> Generator[None]:
        """Free the tables one after the other, because each takes some milliseconds."""
        while self._full_tables:
            self._full_tables.pop()
            yield

    def _add(self, keys: list[bytes | None], first_number: int) -> None:
        if len(self._last_numbers) >= TABLE_KEYS_MAX:
            self._full_tables.append(self._last_numbers)
            self._last_numbers = {}
        for table in self._full_tables:
            for key in keys:
                self._states[table.get(key, _NO_RECORD)] = REMOVED
        self._supersede(keys, count(first_number))

    def _supersede(self, keys: Iterable[bytes | None], numbers: Iterable[int]) -> None:
        """Put records into the table, and remove those whose places they take."""
        states = self._states
        last_numbers = self._last_numbers
        known_count = len(last_numbers)
        for key, number in zip(keys, numbers, strict=False):
            states[last_numbers.get(key, _NO_RECORD)] = REMOVED
            last_numbers[key] = number
        if new_count := len(last_numbers) - known_count:
            new_keys = filter(None, islice(reversed(last_numbers), new_count))
            self._table_bytes += new_count * ENTRY_BYTES + sum(map(len, new_keys))

    def _state_bytes(self) -> int:
        return len(self._states) + len(self._base_offsets) * BATCH_BYTES

    def _is_at_limit(self) -> bool:
        size_bytes = self._table_bytes + self._state_bytes()
        return size_bytes >= self._size_bytes_max or (
            self._has_one_table and self._has_full_table()
        )

    def _has_full_table(self) -> bool:
        return bool(self._full_tables) or len(self._last_numbers) >= TABLE_KEYS_MAX


class PartitionedKeyMap(KeyMap):
    """A map that begins at the start of the log, and whose keys are not in memory.

    While the driver passes the batches to `learn`, it stores the result of `take_pieces` whenever
    the map `has_full_buffer`, and at the end. Then it calls `begin_bucket` for each bucket, and
    passes its pieces to `merge`, in order. Only after that are the states complete.

    Half of the memory is for the states. The other half is for the buffer, and later for a table.
    """

    def __init__(
        self, *, size_bytes_max: int, content_bytes_max: int = STORED_CONTENT_BYTES_MAX
    ) -> None:
        super().__init__(
            start_offset=0, size_bytes_max=size_bytes_max // 2, content_bytes_max=content_bytes_max
        )
        self._bucket_keys: list[list[bytes]] = [[] for _ in range(BUCKETS)]
        self._bucket_numbers: list[list[int]] = [[] for _ in range(BUCKETS)]
        self._buffered_bytes = 0

    @property
    def has_full_buffer(self) -> bool:
        return self._buffered_bytes >= min(self._size_bytes_max, BUFFERED_BYTES_MAX)

    def take_pieces(self) -> Iterator[tuple[int, bytes]]:
        """Empty the buffer. Yield each bucket that has got keys, with the piece that holds them."""
        self._buffered_bytes = 0
        for bucket, keys in enumerate(self._bucket_keys):
            if keys:
                numbers = self._bucket_numbers[bucket]
                piece = msgspec.msgpack.encode((keys, numbers))
                keys.clear()
                numbers.clear()
                yield bucket, piece

    def begin_bucket(self) -> None:
        self._last_numbers = {}
        self._table_bytes = 0

    def merge(self, piece: Buffer) -> bool:
        """Add a piece to the bucket's table. False if that is too large: discard the map then."""
        self._supersede(*_decode_piece(piece))
        return self._table_bytes <= self._size_bytes_max

    def _add(self, keys: list[bytes | None], first_number: int) -> None:
        bucket_keys = self._bucket_keys
        bucket_numbers = self._bucket_numbers
        for number, key in enumerate(keys, first_number):
            if key is not None:
                bucket = crc32(key) % BUCKETS
                bucket_keys[bucket].append(key)
                bucket_numbers[bucket].append(number)
        self._buffered_bytes += len(keys) * ENTRY_BYTES + sum(map(len, filter(None, keys)))

    def _is_at_limit(self) -> bool:
        return self._state_bytes() >= self._size_bytes_max
