"""Cuts a few records out of a large batch, for a member that takes only a few at a time.

Without this, each fetch would read and send the whole batch, so the cost of a backlog would grow
with the square of the batch size. To a client, a cut looks like a batch after compaction.
"""

from __future__ import annotations

from array import array
from collections.abc import Generator
from contextlib import suppress
from typing import Final

from raftlog.base.environment import Buffer
from raftlog.base.errors import CorruptMessage, MessageTooLarge
from raftlog.base.ids import Offset
from raftlog.base.protocol.batches import (
    HEADER_BYTES,
    BatchHeader,
    build_batch,
    parse_header,
)
from raftlog.base.protocol.compression import Compression, decompress_bounded
from raftlog.base.protocol.record_fields import read_varint

WHOLE_BYTES_MAX: Final = 16 * 1024  # Sending a batch of this size costs less than decoding it.
CONTENT_BYTES_MAX: Final = 2 * 1024 * 1024  # Decompressing more would hold the event loop.
RECORDS_PER_STEP: Final = 500


def is_worth_keeping(header: BatchHeader, *, offset: Offset, count_max: int) -> bool:
    """True if a batch without gaps has more than `count_max` records from `offset` on."""
    return (
        header.record_count == header.last_offset_delta + 1
        and header.base_offset <= offset < header.end_offset - count_max
    )


class DecodedBatch:
    """The decompressed records of the first batch in a buffer, whose CRC was checked."""

    def __init__(self, batches: Buffer) -> None:
        self.header = parse_header(batches)
        self._positions = array("L", [0])  # Where each record begins, as far as that is known.
        self._content = b""
        payload = memoryview(batches)[HEADER_BYTES : self.header.size_bytes]
        codec = self.header.compression
        with suppress(CorruptMessage, MessageTooLarge):  # Then `cut` finds no record.
            content = decompress_bounded(
                payload, codec, size_bytes_max=CONTENT_BYTES_MAX, is_trial=True
            )
            self._content = bytes(content)

    def cut(self, offset: Offset, count_max: int) -> Generator[None, None, bytes | None]:
        """Return a batch with up to `count_max` records from `offset` on.

        Return None if the records are malformed or too large. Yield between steps of the work.
        """
        first = offset - self.header.base_offset
        end = min(first + count_max, self.header.record_count)
        while len(self._positions) <= end:
            if not self._pass_record():
                return None
            if len(self._positions) % RECORDS_PER_STEP == 0:
                yield
        header = self.header._replace(last_offset_delta=end - 1, record_count=end - first)
        content = self._content[self._positions[first] : self._positions[end]]
        return build_batch(header, content, compression=Compression.NONE)

    def _pass_record(self) -> bool:
        """Note where the next record ends. Return False if it is malformed."""
        try:
            size_bytes, body = read_varint(self._content, self._positions[-1])
            # The offset delta follows one byte of attributes and the timestamp.
            _, position = read_varint(self._content, body + 1)
            offset_delta, position = read_varint(self._content, position)
        except IndexError:
            return False
        end = body + size_bytes
        if offset_delta != len(self._positions) - 1 or not position < end <= len(self._content):
            return False
        self._positions.append(end)
        return True
