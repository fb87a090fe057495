"""Record batches, version 2: reading, checking and writing them.

Producing and fetching look only at the 61 bytes of the header. Coordinators and tools decode the
records.
Source: https://kafka.apache.org/documentation/#recordbatch
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import lru_cache
from operator import attrgetter
from typing import Final, NamedTuple

from raftlog.base.environment import Buffer
from raftlog.base.errors import (
    CorruptMessage,
    InvalidRecord,
    MessageTooLarge,
    UnsupportedForMessageFormat,
)
from raftlog.base.ids import NO_LEADER_EPOCH, LeaderEpoch, Offset, ProducerEpoch, ProducerId
from raftlog.base.protocol.compression import Compression, compress, decompress, decompress_bounded
from raftlog.base.protocol.record_fields import read_varint

__all__ = ["Compression"]


def _first_crc32c(data: Buffer, value: int = 0) -> int:
    """Import `crc32c` at the first checksum, and let later calls go straight to it.

    Its package takes 17 ms to import, and many commands that need this module compute no checksum.
    """
    global crc32c
    from raftlog.base.protocol import checksum

    crc32c = checksum.crc32c
    return checksum.crc32c(data, value)


crc32c: Callable[..., int] = _first_crc32c

MAGIC: Final = 2
HEADER_BYTES: Final = 61
PREFIX_BYTES: Final = 12  # Base offset and length. They give the batch's size.
EPOCH_END: Final = 16  # The end of base offset, length and leader epoch, which the leader writes.
MAGIC_POSITION: Final = 16
ATTRIBUTES_POSITION: Final = 22  # The position of the low byte. The high byte is unused.
CRC_START: Final = 21  # The CRC covers attributes and everything after them.
BATCH_BYTES_MIN: Final = HEADER_BYTES - PREFIX_BYTES  # The minimum of the length field.
# No codec compresses nearly this well, because each record has a different offset delta.
COMPRESSED_RECORDS_PER_BYTE_MAX: Final = 64

COMPRESSION_MASK: Final = 0x07
COMPRESSION_MAX: Final = max(Compression).value
LOG_APPEND_TIME: Final = 0x08
TRANSACTIONAL: Final = 0x10
CONTROL: Final = 0x20
# The base timestamp is when the batch's tombstones may be deleted (KIP-534).
DELETE_HORIZON: Final = 0x40

NO_PRODUCER_ID: Final = -1
NO_PRODUCER_EPOCH: Final = -1
NO_SEQUENCE: Final = -1
EPOCH_MAX: Final = 2**15 - 1  # A producer's epoch is an int16.
SEQUENCE_END: Final = 2**31  # Sequences are int32. After the last one they begin again at 0.

_HEADER: Final = struct.Struct(">qiibIhiqqqhii")
_PATCH: Final = struct.Struct(">qii")
_AFTER_CRC: Final = struct.Struct(">hiqqqhii")
_SIZE: Final = struct.Struct(">i")
_PEEK: Final = struct.Struct(">h4xqq")  # Attributes, the base timestamp and the largest timestamp.
_BEFORE_CRC: Final = struct.Struct(">qiibI")  # Base offset, length, leader epoch, magic, CRC.
# Base offset, length, attributes, last offset delta, record count.
READING_HEADER: Final = struct.Struct(">qi9xhi30xi")
_unpack_header: Final = _HEADER.unpack_from
pack_before_crc_start: Final = _BEFORE_CRC.pack

type HeaderFields = tuple[int, ...]
"""The fields of `BatchHeader`, perhaps as a plain tuple.

That is 0.2 µs cheaper to make, and Python reads its items faster.
"""
type CheckedBatch = tuple[HeaderFields, bytes]
"""A client's batch: its header, and its bytes from CRC_START on."""


class BatchHeader(NamedTuple):
    """The fields of a batch's header, in their order in the file."""

    base_offset: Offset
    length: int  # Bytes after this field.
    leader_epoch: LeaderEpoch
    magic: int
    crc: int
    attributes: int
    last_offset_delta: int
    base_timestamp_ms: int
    max_timestamp_ms: int
    producer_id: ProducerId
    producer_epoch: ProducerEpoch
    base_sequence: int
    record_count: int

    @property
    def size_bytes(self) -> int:
        """The size of the whole batch, with its header."""
        return self.length + PREFIX_BYTES

    @property
    def last_offset(self) -> Offset:
        return self.base_offset + self.last_offset_delta

    @property
    def end_offset(self) -> Offset:
        return self.base_offset + self.last_offset_delta + 1

    @property
    def last_sequence(self) -> int:
        """The sequence of the last record, or NO_SEQUENCE."""
        if self.base_sequence == NO_SEQUENCE:
            return NO_SEQUENCE
        return (self.base_sequence + self.last_offset_delta) % SEQUENCE_END

    @property
    def compression(self) -> int:
        return self.attributes & COMPRESSION_MASK

    @property
    def is_log_append_time(self) -> bool:
        return bool(self.attributes & LOG_APPEND_TIME)

    @property
    def is_transactional(self) -> bool:
        return bool(self.attributes & TRANSACTIONAL)

    @property
    def is_control(self) -> bool:
        return bool(self.attributes & CONTROL)

    @property
    def understates_time(self) -> bool:
        """True if the header's largest timestamp is before that of the first record.

        Some producers leave the field at -1, and earlier releases stored that. Only the records
        of such a batch tell its largest timestamp.
        """
        if self.max_timestamp_ms >= self.base_timestamp_ms:
            return False
        # After compaction, the base timestamp may belong to a record that was removed.
        has_all_records = self.record_count > self.last_offset_delta
        return has_all_records and not self.attributes & (LOG_APPEND_TIME | DELETE_HORIZON)

    @property
    def largest_known_ms(self) -> int:
        """The largest record timestamp that is known from the header alone."""
        return self.base_timestamp_ms if self.understates_time else self.max_timestamp_ms

    @property
    def delete_horizon_ms(self) -> int | None:
        """When the tombstones of the batch may be deleted.

        None until they are compacted for the first time.
        """
        return self.base_timestamp_ms if self.attributes & DELETE_HORIZON else None


type RecordHeaders = tuple[tuple[str, bytes | None], ...]


class Record(NamedTuple):
    offset: Offset
    timestamp_ms: int
    key: bytes | None
    value: bytes | None
    headers: RecordHeaders = ()


def parse_header(buffer: Buffer, position: int = 0) -> BatchHeader:
    """Return the header at `position` without checking it.

    Raises CorruptMessage if there are fewer than 61 bytes.
    """
    try:
        return tuple.__new__(BatchHeader, _unpack_header(buffer, position))
    except struct.error:
        raise CorruptMessage(
            f"{len(buffer) - position} bytes are too few for a record batch"
        ) from None


def peek(buffer: Buffer) -> tuple[int, int, int]:
    """Return the attributes, base timestamp and largest timestamp of the first batch, unchecked.

    Raises CorruptMessage.
    """
    try:
        return _PEEK.unpack_from(buffer, CRC_START)
    except struct.error:
        raise CorruptMessage(f"{len(buffer)} bytes are too few for a record batch") from None


def record_count_of(buffer: Buffer) -> int:
    """Return the number of records that the header of the first batch claims."""
    count: int = _SIZE.unpack_from(buffer, HEADER_BYTES - _SIZE.size)[0]
    return count


def size_at(buffer: Buffer, position: int = 0) -> int:
    """Return the size in bytes of the batch at `position`.

    At least PREFIX_BYTES of it must be there. Raises CorruptMessage.
    """
    length: int = _SIZE.unpack_from(buffer, position + 8)[0]
    if length < BATCH_BYTES_MIN:
        raise CorruptMessage(f"a record batch of length {length} is too small")
    return length + PREFIX_BYTES


def iterate_headers(buffer: Buffer, position: int = 0) -> Iterator[tuple[int, BatchHeader]]:
    """Yield the position and the header of each complete batch. Raises CorruptMessage."""
    end = len(buffer)
    while end - position >= HEADER_BYTES:
        size_bytes = size_at(buffer, position)
        if position + size_bytes > end:
            return
        yield position, tuple.__new__(BatchHeader, _unpack_header(buffer, position))
        position += size_bytes


def iterate_batches(buffer: Buffer) -> Iterator[tuple[BatchHeader, memoryview]]:
    """Yield each complete batch with its header. Raises CorruptMessage."""
    view = memoryview(buffer)
    for position, header in iterate_headers(view):
        yield header, view[position : position + header.size_bytes]


def validate(
    records: Buffer, *, batch_bytes_max: int, from_client: bool = True
) -> list[BatchHeader]:
    """Check the batches that are to be appended, and return their headers.

    The broker's own batches (`from_client` False) may be control batches, and need no sequence.
    Its control batches have no limit, because a transaction can't end without its markers.

    Raises:
        UnsupportedForMessageFormat: A batch has magic 0 or 1.
        CorruptMessage: A length or a CRC is wrong, or there is no batch at all.
        MessageTooLarge: A batch has more than `batch_bytes_max` bytes.
        InvalidRecord: A header contradicts itself in another way.
    """
    view = records if type(records) is memoryview else memoryview(records)
    end = len(view)
    headers = []
    position = 0
    while position < end:
        header = _check_frame(view, position, end)
        size_bytes = header.length + PREFIX_BYTES
        if size_bytes > batch_bytes_max and (from_client or not header.attributes & CONTROL):
            raise MessageTooLarge(
                f"the record batch of {size_bytes} bytes is larger than max.message.bytes "
                f"{batch_bytes_max}"
            )
        if crc32c(view[position + CRC_START : position + size_bytes]) != header.crc:
            raise CorruptMessage("the record batch's CRC does not match its content")
        _check_new_header(header, from_client=from_client)
        headers.append(header)
        position += size_bytes
    if not headers:
        raise CorruptMessage("there is no record batch")
    return headers


def sole_batch(frame: bytes, start: int, end: int) -> CheckedBatch | None:
    """Return `frame[start:end]` if it is exactly one valid batch from a client, else None.

    This is the fast path of `validate`, and takes half of its time. Use `validate` to learn what
    is wrong. A batch with more records than bytes also gives None, so that the offsets of batches
    that are appended together always fit into one segment.
    """
    size_bytes = end - start
    if size_bytes < HEADER_BYTES:
        return None
    header = _unpack_header(frame, start)
    covered = frame[start + CRC_START : end]
    (
        base_offset,
        length,
        _,
        magic,
        crc,
        attributes,
        last_delta,
        _,
        _,
        producer_id,
        epoch,
        sequence,
        count,
    ) = header
    if (
        length != size_bytes - PREFIX_BYTES
        or magic != MAGIC
        or base_offset != 0
        or not 0 < count <= size_bytes
        or count != last_delta + 1
        # Most batches have no attributes, and skip the two tests of the bits.
        or (
            attributes and (attributes & CONTROL or attributes & COMPRESSION_MASK > COMPRESSION_MAX)
        )
        or (producer_id >= 0 and (sequence < 0 or epoch < 0))
        or crc32c(covered) != crc
    ):
        return None
    return header, covered


def verify(records: Buffer, position: int = 0) -> BatchHeader:
    """Check the size and the CRC of the batch at `position`, and return its header.

    Use this for a batch from the disk or from another replica.
    Raises CorruptMessage, UnsupportedForMessageFormat.
    """
    view = memoryview(records)
    header = _check_frame(view, position, len(view))
    if crc32c(view[position + CRC_START : position + header.length + PREFIX_BYTES]) != header.crc:
        raise CorruptMessage(
            f"the CRC of the record batch at offset {header.base_offset} does not match its content"
        )
    if header.last_offset_delta < 0 or header.record_count < 0:
        raise CorruptMessage(
            f"the record batch at offset {header.base_offset} has a negative count or offset delta"
        )
    return header


def whole_batch(view: memoryview, position: int) -> HeaderFields | None:
    """Like `verify`, but return a plain tuple, or None if the batch is cut off.

    A follower calls this for each batch. It takes half the time of `size_at` and `verify`.
    """
    if len(view) - position < HEADER_BYTES:
        return None
    header: HeaderFields = _unpack_header(view, position)
    _, length, _, magic, crc, _, last_delta, _, _, _, _, _, count = header
    end = position + length + PREFIX_BYTES
    if end > len(view):
        return None
    if (
        length < BATCH_BYTES_MIN
        or magic != MAGIC
        or last_delta < 0
        or count < 0
        or crc32c(view[position + CRC_START : end]) != crc
    ):
        # The batch is invalid. One of these two calls raises the specific error.
        size_at(view, position)
        verify(view, position)
    return header


def _check_frame(view: memoryview, position: int, end: int) -> BatchHeader:
    """Check the magic and the length of the batch at `position`, and return its header."""
    # The magic is checked before the header's size: a message of an older format may be shorter.
    if end - position <= MAGIC_POSITION:
        raise CorruptMessage(f"{end - position} bytes are too few for a record batch")
    magic = view[position + MAGIC_POSITION]
    if magic != MAGIC:
        if magic < MAGIC:
            raise UnsupportedForMessageFormat(
                f"message format v{magic} is not supported; v2 is needed"
            )
        raise CorruptMessage(f"unknown message format v{magic}")
    if end - position < HEADER_BYTES:
        raise CorruptMessage(f"{end - position} bytes are too few for a record batch")
    header: BatchHeader = tuple.__new__(BatchHeader, _unpack_header(view, position))
    if header.length < BATCH_BYTES_MIN or position + header.length + PREFIX_BYTES > end:
        raise CorruptMessage(
            f"a record batch of length {header.length} does not fit the "
            f"{end - position} bytes there"
        )
    return header


def _check_new_header(header: BatchHeader, *, from_client: bool) -> None:
    """Raise InvalidRecord unless a batch with this header may be appended to a leader's log."""
    offset, length, _, _, _, attributes, last_delta, _, _, producer_id, epoch, sequence, count = (
        header
    )
    if count <= 0 or count != last_delta + 1:
        raise InvalidRecord(f"{count} records do not match the last offset delta {last_delta}")
    if count > length:  # Nearly all batches have more bytes than records, and skip the exact test.
        records_per_byte = COMPRESSED_RECORDS_PER_BYTE_MAX if attributes & COMPRESSION_MASK else 1
        if count > header.size_bytes * records_per_byte:
            raise InvalidRecord(
                f"a record batch of {header.size_bytes} bytes can't have {count} records"
            )
    if offset != 0:
        raise InvalidRecord(f"the base offset of a produced batch must be 0, not {offset}")
    if attributes & COMPRESSION_MASK > COMPRESSION_MAX:
        raise InvalidRecord(f"unknown compression {attributes & COMPRESSION_MASK}")
    if not from_client:
        return
    if attributes & CONTROL:
        raise InvalidRecord("clients may not write control batches")
    if producer_id >= 0 and (sequence < 0 or epoch < 0):
        raise InvalidRecord(f"producer {producer_id} sent epoch {epoch}, sequence {sequence}")


def patch(length: int, *, base_offset: Offset, leader_epoch: LeaderEpoch) -> bytes:
    """Return the first 16 bytes of a batch as the leader writes them. The CRC does not cover them.

    `length` is the header's. The rest of the batch, from EPOCH_END on, is written as it was
    received, without a copy.
    """
    return _PATCH.pack(base_offset, length, leader_epoch)


def stamp(
    batch: memoryview,
    header: BatchHeader,
    *,
    base_offset: Offset,
    leader_epoch: LeaderEpoch,
    log_append_time_ms: int,
) -> bytes:
    """Return the header of `batch` with LogAppendTime, and with a new CRC."""
    after_crc = _AFTER_CRC.pack(
        header.attributes | LOG_APPEND_TIME,
        header.last_offset_delta,
        header.base_timestamp_ms,
        log_append_time_ms,
        *header[9:],  # From the producer id to the record count.
    )
    crc = crc32c(batch[HEADER_BYTES : header.size_bytes], crc32c(after_crc))
    return _BEFORE_CRC.pack(base_offset, header.length, leader_epoch, MAGIC, crc) + after_crc


def build_batch(header: BatchHeader, content: bytes, *, compression: Compression) -> bytes:
    """Return a batch with `content`, which is compressed already.

    Length, magic and CRC are computed. The rest is from `header`.
    """
    attributes = header.attributes & ~COMPRESSION_MASK | compression
    # The slice has all fields after the attributes.
    covered = _AFTER_CRC.pack(attributes, *header[6:]) + content
    return _with_crc(covered, base_offset=header.base_offset, leader_epoch=header.leader_epoch)


def _with_crc(covered: bytes, *, base_offset: Offset, leader_epoch: LeaderEpoch) -> bytes:
    length = len(covered) + CRC_START - PREFIX_BYTES
    head = _BEFORE_CRC.pack(base_offset, length, leader_epoch, MAGIC, crc32c(covered))
    return head + covered


# --- encoding -------------------------------------------------------------------------------------

# Nearly all lengths and deltas of records are varints of one byte.
_SMALL_VARINTS: Final = tuple(bytes((number << 1,)) for number in range(64))
_TWO_BYTES: Final = struct.Struct("BB")
_timestamp_of: Final = attrgetter("timestamp_ms")
_NULL_LENGTH: Final = b"\x01"  # Zigzag of -1.


def varint(number: int) -> bytes:
    """Encode a signed varint (zigzag)."""
    if 0 <= number < 64:
        return _SMALL_VARINTS[number]
    if 0 <= number < 8192:
        return _TWO_BYTES.pack(number << 1 & 0x7F | 0x80, number >> 6)
    zigzag = (number << 1) if number >= 0 else (-number << 1) - 1
    out = bytearray()
    while zigzag > 0x7F:
        out.append((zigzag & 0x7F) | 0x80)
        zigzag >>= 7
    out.append(zigzag)
    return bytes(out)


# The same lengths and deltas return often. A hit needs no Python frame.
_kept_varint: Final = lru_cache(maxsize=8192)(varint)


def _encode_records(records: Sequence[Record], base_offset: Offset | None) -> bytes:
    """Without `base_offset`, the records get consecutive offsets."""
    number = _kept_varint
    base_timestamp_ms = records[0].timestamp_ms
    encoded: list[bytes] = []
    for place, (offset, timestamp_ms, key, value, headers) in enumerate(records):
        parts = [
            b"\x00",  # No attributes.
            number(timestamp_ms - base_timestamp_ms),
            number(place if base_offset is None else offset - base_offset),
            _NULL_LENGTH if key is None else number(len(key)),
            key or b"",
            _NULL_LENGTH if value is None else number(len(value)),
            value or b"",
            number(len(headers)),
        ]
        for name, content in headers:
            name_bytes = name.encode()
            parts += (number(len(name_bytes)), name_bytes)
            parts += (_NULL_LENGTH,) if content is None else (number(len(content)), content)
        body = b"".join(parts)
        encoded += (number(len(body)), body)
    return b"".join(encoded)


def encode_batch(
    records: Sequence[Record],
    *,
    base_offset: Offset = 0,
    leader_epoch: LeaderEpoch = NO_LEADER_EPOCH,
    producer_id: ProducerId = NO_PRODUCER_ID,
    producer_epoch: ProducerEpoch = NO_PRODUCER_EPOCH,
    base_sequence: int = NO_SEQUENCE,
    compression: Compression = Compression.NONE,
    control: bool = False,
    transactional: bool = False,
    log_append_time_ms: int | None = None,
    keeps_offsets: bool = False,
) -> bytes:
    """Encode one batch of at least one record.

    The offsets count from `base_offset`. Those of the records are ignored, unless `keeps_offsets`.

    With `log_append_time_ms`, the batch has the timestamp type LogAppendTime, and all its records
    have this time.
    """
    assert records, "a batch has at least one record"
    base_timestamp_ms = records[0].timestamp_ms
    content = _encode_records(records, base_offset if keeps_offsets else None)
    attributes = (
        (CONTROL if control else 0)
        | (TRANSACTIONAL if transactional else 0)
        | (0 if log_append_time_ms is None else LOG_APPEND_TIME)
    )
    max_timestamp_ms = log_append_time_ms
    if max_timestamp_ms is None:
        max_timestamp_ms = max(map(_timestamp_of, records))

    last_offset_delta = records[-1].offset - base_offset if keeps_offsets else len(records) - 1
    fields = _AFTER_CRC.pack(
        attributes | compression,
        last_offset_delta,
        base_timestamp_ms,
        max_timestamp_ms,
        producer_id,
        producer_epoch,
        base_sequence,
        len(records),
    )
    if compression is not Compression.NONE:
        content = compress(content, compression)
    return _with_crc(fields + content, base_offset=base_offset, leader_epoch=leader_epoch)


def encode_pairs(pairs: Iterable[tuple[bytes, bytes | None]], *, first_delta: int = 0) -> bytes:
    """Encode keys and values as records for `batch_of_pairs`, from this offset delta on.

    Coordinators use this, because `encode_batch` needs an object for each record.
    """
    number = _kept_varint
    encoded: list[bytes] = []
    for delta, (key, value) in enumerate(pairs, first_delta):
        value_length = _NULL_LENGTH if value is None else number(len(value))
        # The zeros are the attributes, the timestamp delta and the number of headers.
        parts = (b"\0\0", number(delta), number(len(key)), key, value_length, value or b"", b"\0")
        body = b"".join(parts)
        encoded += (number(len(body)), body)
    return b"".join(encoded)


def batch_of_pairs(
    content: bytes, *, count: int, timestamp_ms: int, transaction: tuple[int, int] | None = None
) -> bytes:
    """Return a batch of `count` records from `encode_pairs`, which all have one timestamp.

    `transaction` is the producer id and the epoch of a transactional batch.
    """
    attributes = 0 if transaction is None else TRANSACTIONAL
    producer = transaction or (NO_PRODUCER_ID, NO_PRODUCER_EPOCH)
    fields = _AFTER_CRC.pack(
        attributes, count - 1, timestamp_ms, timestamp_ms, *producer, NO_SEQUENCE, count
    )
    return _with_crc(fields + content, base_offset=0, leader_epoch=NO_LEADER_EPOCH)


# --- decoding -------------------------------------------------------------------------------------


def decode_records(buffer: Buffer) -> list[Record]:
    """Return the records of all complete batches, without control records.

    Raises CorruptMessage.
    """
    records: list[Record] = []
    for header, batch in iterate_batches(buffer):
        if not header.is_control:
            records += decode_batch(batch)
    return records


def decode_batch(batch: Buffer) -> list[Record]:
    """Return the records of the first batch in `batch`.

    The CRC is not checked. Raises CorruptMessage.
    """
    return list(iterate_records(batch))


def iterate_records(batch: Buffer, *, size_bytes_max: int | None = None) -> Iterator[Record]:
    """Yield the records of the first batch in `batch` one by one. The CRC is not checked.

    Raises CorruptMessage, and MessageTooLarge if compressed records have more than `size_bytes_max`
    when they are decompressed.
    """
    header = parse_header(batch)
    payload = memoryview(batch)[HEADER_BYTES : header.size_bytes]
    position = 0
    whole = payload.obj
    if (
        not header.compression
        and isinstance(whole, bytes)
        and len(whole) == len(batch) == header.size_bytes
    ):
        # The batch fills its whole buffer, as a large batch does. Read it in place, because
        # copying it would block the event loop.
        content = whole
        position = HEADER_BYTES
    elif size_bytes_max is None or not header.compression:
        content = decompress(payload, header.compression)
    else:
        content = bytes(
            decompress_bounded(payload, header.compression, size_bytes_max=size_bytes_max)
        )
    try:
        yield from _decode(content, position, header)
    except IndexError, UnicodeDecodeError:
        raise CorruptMessage(
            f"a record of the batch at offset {header.base_offset} is malformed"
        ) from None


def record_at(header: BatchHeader, content: bytes, position: int) -> Record:
    """Return the record at a position in the decompressed content. Raises CorruptMessage."""
    try:
        return next(iter(_decode(content, position, header)))
    except IndexError, UnicodeDecodeError:
        raise CorruptMessage(
            f"a record of the batch at offset {header.base_offset} is malformed"
        ) from None


def _decode(content: bytes, position: int, header: BatchHeader) -> Iterable[Record]:
    """Yield the records from `position` on. Raises IndexError for a malformed record."""
    base_offset = header.base_offset
    base_timestamp_ms = header.base_timestamp_ms
    fixed_timestamp_ms = header.max_timestamp_ms if header.is_log_append_time else None
    for _ in range(header.record_count):
        size_bytes, position = read_varint(content, position)
        end = position + size_bytes
        if size_bytes < 0 or end > len(content):
            raise IndexError
        # Skip one byte of attributes, which are unused.
        timestamp_delta_ms, position = read_varint(content, position + 1)
        offset_delta, position = read_varint(content, position)
        key, position = _read_bytes(content, position)
        value, position = _read_bytes(content, position)
        count, position = read_varint(content, position)
        headers: RecordHeaders = ()
        if count:
            headers, position = _read_headers(content, position, count)
        if position != end:
            raise IndexError
        timestamp_ms = (
            fixed_timestamp_ms
            if fixed_timestamp_ms is not None
            else base_timestamp_ms + timestamp_delta_ms
        )
        yield Record(base_offset + offset_delta, timestamp_ms, key, value, headers)


def _read_headers(content: bytes, position: int, count: int) -> tuple[RecordHeaders, int]:
    if not 0 <= count <= len(content):
        raise IndexError
    headers = []
    for _ in range(count):
        name, position = _read_bytes(content, position)
        if name is None:
            raise IndexError
        value, position = _read_bytes(content, position)
        headers.append((name.decode(), value))
    return tuple(headers), position


def _read_bytes(content: bytes, position: int) -> tuple[bytes | None, int]:
    size_bytes, position = read_varint(content, position)
    if size_bytes < 0:
        if size_bytes != -1:
            raise IndexError
        return None, position
    end = position + size_bytes
    if end > len(content):
        raise IndexError
    return content[position:end], end
