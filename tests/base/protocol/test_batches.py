"""Record batches: validation, encoding and decoding."""

from __future__ import annotations

import contextlib
import random
import struct
import tracemalloc
from typing import Any

import cramjam
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftlog.base.errors import (
    CorruptMessage,
    InvalidRecord,
    MalformedBatch,
    MessageTooLarge,
    UnsupportedForMessageFormat,
)
from raftlog.base.protocol import batches, compression
from raftlog.base.protocol.batches import Compression, Record
from raftlog.base.protocol.checksum import crc32c, state_file_crc32c
from raftlog.base.protocol.compression import compress, decompress, decompress_bounded
from raftlog.base.protocol.control_records import ControlType, control_record_key
from raftlog.base.protocol.produced_content import produced_content
from tests import odd_batches

NOBODY_MINDS = 1 << 30
T0 = 1_357_000_000_000

some_bytes = st.binary(max_size=300)
record_values = st.builds(
    Record,
    offset=st.just(0),
    timestamp_ms=st.integers(min_value=T0 - 10_000, max_value=T0 + 10**10),
    key=st.none() | some_bytes,
    value=st.none() | some_bytes,
    headers=st.lists(st.tuples(st.text(max_size=20), st.none() | some_bytes), max_size=3).map(
        tuple
    ),
)


def batch_of(*values: bytes, **arguments: object) -> bytearray:
    return bytearray(
        batches.encode_batch([Record(0, T0, None, value) for value in values], **arguments)
    )  # type: ignore[arg-type]


def resealed(batch: bytearray) -> bytearray:
    """Correct the CRC after a test has changed the content."""
    struct.pack_into(">I", batch, 17, crc32c(batch[21:]))
    return batch


def test_crc_of_the_known_vector() -> None:
    assert crc32c(b"123456789") == 0xE3069283  # RFC 3720's check value.


@given(
    st.lists(record_values, min_size=1, max_size=12),
    st.sampled_from(Compression),
    st.integers(min_value=0, max_value=2**60),
)
def test_round_trip(records: list[Record], compression: Compression, base_offset: int) -> None:
    batch = batches.encode_batch(
        records, base_offset=base_offset, leader_epoch=7, compression=compression
    )
    assert batches.decode_batch(batch) == [
        record._replace(offset=base_offset + i) for i, record in enumerate(records)
    ]
    header = batches.verify(batch)
    assert header.size_bytes == len(batch)
    assert header.end_offset == base_offset + len(records)
    assert header.leader_epoch == 7
    assert header.max_timestamp_ms == max(record.timestamp_ms for record in records)
    assert (
        header.crc
        == state_file_crc32c(batch[21:])
        == crc32c(memoryview(batch)[30:], crc32c(batch[21:30]))
    )


@given(st.binary(max_size=100_000), st.sampled_from(Compression))
def test_compression_round_trip(data: bytes, compression: Compression) -> None:
    assert decompress(compress(data, compression), compression) == data


@given(st.binary(max_size=200), st.sampled_from([kind for kind in Compression if kind]))
def test_decompressing_any_bytes_raises_no_other_error(
    data: bytes, compression: Compression
) -> None:
    with contextlib.suppress(CorruptMessage):
        decompress(data, compression)


@pytest.mark.parametrize("compression", [kind for kind in Compression if kind])
def test_random_bytes_are_reported_as_corrupt(compression: Compression) -> None:
    rng = random.Random(1)
    for size_bytes in range(20, 200):
        with pytest.raises(CorruptMessage):
            decompress(rng.randbytes(size_bytes), compression)


def test_bare_snappy_is_read() -> None:
    assert (
        decompress(bytes(cramjam.snappy.compress_raw(b"flight" * 50)), Compression.SNAPPY)
        == b"flight" * 50
    )


def test_snappy_is_framed_as_xerial() -> None:
    assert (
        compress(b"x", Compression.SNAPPY)[:16] == b"\x82SNAPPY\x00\x00\x00\x00\x01\x00\x00\x00\x01"
    )


def test_lz4_blocks_are_independent() -> None:
    flags = compress(b"flight" * 50_000, Compression.LZ4)[4]
    # Otherwise Kafka's Java clients fail with "Dependent block stream is unsupported".
    assert flags & 0x20


def test_validate_accepts_several_batches() -> None:
    headers = batches.validate(batch_of(b"a", b"b") + batch_of(b"c"), batch_bytes_max=NOBODY_MINDS)
    assert [header.record_count for header in headers] == [2, 1]


@pytest.mark.parametrize("size", [0, 1, 16, 17, 60, 61, 65], ids="size={}".format)
def test_cut_batch_is_corrupt(size: int) -> None:
    with pytest.raises(CorruptMessage):
        batches.validate(batch_of(b"flight")[:size], batch_bytes_max=NOBODY_MINDS)


@pytest.mark.parametrize("magic", [0, 1], ids="magic={}".format)
def test_old_format_is_unsupported(magic: int) -> None:
    batch = batch_of(b"a")
    batch[16] = magic
    with pytest.raises(UnsupportedForMessageFormat):
        batches.validate(batch, batch_bytes_max=NOBODY_MINDS)


def test_unknown_format_is_corrupt() -> None:
    batch = batch_of(b"a")
    batch[16] = 3
    with pytest.raises(CorruptMessage):
        batches.validate(batch, batch_bytes_max=NOBODY_MINDS)


@given(st.data())
def test_any_flipped_bit_under_the_crc_is_corrupt(data: st.DataObject) -> None:
    batch = batch_of(b"some value", b"another")
    position = data.draw(st.integers(min_value=17, max_value=len(batch) - 1))
    batch[position] ^= 1 << data.draw(st.integers(min_value=0, max_value=7))
    with pytest.raises(CorruptMessage):
        batches.validate(batch, batch_bytes_max=NOBODY_MINDS)


def test_too_large() -> None:
    batch = batch_of(b"a" * 100)
    batches.validate(batch, batch_bytes_max=len(batch))
    with pytest.raises(MessageTooLarge):
        batches.validate(batch, batch_bytes_max=len(batch) - 1)


@pytest.mark.parametrize(
    ("layout", "position", "value"),
    [
        pytest.param(">i", 57, 3, id="more-records-than-offsets"),  # More records than offsets.
        pytest.param(">i", 57, 0, id="no-records"),
        pytest.param(">i", 57, -1, id="negative-count"),
        pytest.param(">i", 23, 0, id="fewer-offsets-than-records"),  # Fewer offsets than records.
        pytest.param(">h", 21, batches.CONTROL, id="control-batch"),
        pytest.param(">h", 21, 5, id="unknown-compression"),  # An unknown compression type.
    ],
)
def test_inconsistent_header_is_invalid(layout: str, position: int, value: int) -> None:
    batch = batch_of(b"a", b"b")
    struct.pack_into(layout, batch, position, value)
    with pytest.raises(InvalidRecord):
        batches.validate(resealed(batch), batch_bytes_max=NOBODY_MINDS)


def test_base_offset_of_a_client_is_zero() -> None:
    with pytest.raises(InvalidRecord):
        batches.validate(batch_of(b"a", base_offset=1), batch_bytes_max=NOBODY_MINDS)


def test_producer_without_sequence_is_invalid() -> None:
    with pytest.raises(InvalidRecord):
        batches.validate(
            batch_of(b"a", producer_id=5, producer_epoch=0), batch_bytes_max=NOBODY_MINDS
        )


def test_patch_leaves_the_crc_valid() -> None:
    batch = batch_of(b"a", b"b")
    header = batches.parse_header(batch)
    moved = (
        batches.patch(header.length, base_offset=1000, leader_epoch=9) + batch[batches.EPOCH_END :]
    )
    after = batches.verify(moved)
    assert (after.base_offset, after.leader_epoch, after.last_offset) == (1000, 9, 1001)
    assert after[5:] == header[5:]


def test_stamp_sets_log_append_time() -> None:
    batch = batch_of(b"a", b"b")
    header = batches.parse_header(batch)
    stamped = batches.stamp(
        memoryview(batch), header, base_offset=10, leader_epoch=2, log_append_time_ms=T0 + 5
    )
    moved = stamped + batch[batches.HEADER_BYTES :]
    after = batches.verify(moved)
    assert after.is_log_append_time
    assert after.max_timestamp_ms == T0 + 5
    assert [record.timestamp_ms for record in batches.decode_batch(moved)] == [T0 + 5, T0 + 5]


def test_sequences_wrap_around() -> None:
    header = batches.parse_header(
        batch_of(b"a", b"b", b"c", producer_id=1, producer_epoch=0, base_sequence=2**31 - 2)
    )
    assert header.last_sequence == 0


def test_iteration_skips_an_incomplete_batch() -> None:
    first = batch_of(b"a")
    second = batch_of(b"b", base_offset=1)
    assert [header.base_offset for _, header in batches.iterate_headers(first + second[:-1])] == [0]
    assert [header.base_offset for header, _ in batches.iterate_batches(first + second)] == [0, 1]


def test_control_batches_have_no_data_records() -> None:
    marker = batches.encode_batch(
        [Record(0, T0, control_record_key(ControlType.COMMIT), b"\x00" * 6)], control=True
    )
    assert batches.decode_records(marker) == []
    assert batches.decode_batch(marker)[0].key == b"\x00\x00\x00\x01"


def test_malformed_records_are_reported_as_corrupt() -> None:
    """Each length in a record must fit: that of the record, of its key, of its value, and the
    number of its headers.
    """
    value = b"some value"
    for place in (0, 4, 5, 6 + len(value)):
        for length in (1, 3, 40):
            batch = batch_of(value, b"another", b"third")
            batch[batches.HEADER_BYTES + place] = 2 * length  # As a varint.
            with pytest.raises(CorruptMessage):
                batches.decode_batch(batch)


@given(st.data())
def test_damaged_records_are_corrupt_or_all_there(data: st.DataObject) -> None:
    batch = batch_of(b"some value", b"another", b"third")
    for _ in range(3):
        position = data.draw(st.integers(min_value=batches.HEADER_BYTES, max_value=len(batch) - 1))
        batch[position] = data.draw(st.integers(min_value=0, max_value=255))
    with contextlib.suppress(CorruptMessage):
        assert len(batches.decode_batch(batch)) == 3


def test_a_view_that_cuts_a_batch_off_is_not_read_beyond_its_end() -> None:
    batch = batches.encode_batch([Record(0, 0, b"key", b"value")])
    assert batches.decode_batch(memoryview(batch)) == batches.decode_batch(bytearray(batch))
    with pytest.raises(CorruptMessage):
        batches.decode_batch(memoryview(batch)[:-3])


STREAM_CODECS = pytest.mark.parametrize(
    "codec", [Compression.GZIP, Compression.LZ4, Compression.ZSTD], ids=lambda codec: codec.name
)


@STREAM_CODECS
@pytest.mark.parametrize("excess_bytes", [1, 8, 9, 100_000])
def test_the_limit_of_a_content_is_exact(codec: Compression, excess_bytes: int) -> None:
    for size_bytes in (0, 5, compression.OUTPUT_BYTES_MIN, 300_000):
        content = bytes(size_bytes + excess_bytes)
        packed = compress(content, codec)
        assert decompress_bounded(packed, codec, size_bytes_max=len(content)) == content
        with pytest.raises(MessageTooLarge):
            decompress_bounded(packed, codec, size_bytes_max=size_bytes)


@STREAM_CODECS
def test_a_content_may_look_like_the_canary(codec: Compression) -> None:
    content = compression._CANARY * 100_000
    assert decompress_bounded(compress(content, codec), codec, size_bytes_max=1 << 20) == content


@pytest.mark.parametrize("codec", compression._INTO, ids=lambda codec: codec.name)
@pytest.mark.parametrize("fills_buffer", [True, False])
def test_healthy_batches_do_not_depend_on_how_cramjam_fails(
    codec: Compression, fills_buffer: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    inflate = compression._INTO[codec]

    def other_release(data: bytes, output: memoryview) -> Any:
        try:
            inflate(data, output if fills_buffer else bytearray(len(output)))
        except cramjam.DecompressionError:
            raise cramjam.DecompressionError("another text") from None
        return inflate(data, output)

    monkeypatch.setitem(compression._INTO, codec, other_release)
    content = b"flight" * 200_000
    packed = compress(content, codec)
    assert decompress_bounded(packed, codec, size_bytes_max=1 << 21) == content
    with pytest.raises(CorruptMessage, match="another text"):
        decompress_bounded(b"!" + packed, codec, size_bytes_max=1 << 21)


def test_damage_is_reported_without_memory_for_the_limit() -> None:
    with pytest.raises(CorruptMessage):
        decompress_bounded(b"not zstd", Compression.ZSTD, size_bytes_max=1 << 60)


@pytest.mark.parametrize("has_size", [True, False])
@pytest.mark.parametrize("has_block_checksums", [True, False])
def test_only_the_totals_of_an_lz4_frame_may_be_wrong(
    has_size: bool, has_block_checksums: bool
) -> None:
    def tolerated(frame: bytes) -> tuple[bytes, bool]:
        batch = odd_batches.batch_of(frame, Compression.LZ4)
        return produced_content(batches.verify(batch), batch, size_bytes_max=1 << 20)

    options = {"store_size": has_size, "block_checksum": has_block_checksums}
    header_bytes = 15 if has_size else 7
    for count in range(1, 40):  # Each size gives the header another checksum.
        content = b"flight" * count * 101
        frame = odd_batches.lz4_frame(content, content_checksum=True, **options)
        assert tolerated(frame) == (content, False)
        assert tolerated(frame[:-4] + b"1234") == (content, True)
    if has_size:
        other = odd_batches.lz4_frame(content * 2, content_checksum=True, **options)
        assert tolerated(other[:header_bytes] + frame[header_bytes:]) == (content, True)
    header_checksum_at = header_bytes - 1
    first_token_at = header_bytes + 4
    for position in (header_checksum_at, first_token_at):
        damaged = bytearray(frame)
        damaged[position] ^= 0xFF
        with pytest.raises(MalformedBatch):
            tolerated(bytes(damaged))


def test_a_large_content_is_in_memory_only_once() -> None:
    packed = compress(bytes(15 << 20), Compression.ZSTD)
    tracemalloc.start()
    try:
        content = bytes(decompress_bounded(packed, Compression.ZSTD, size_bytes_max=32 << 20))
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert len(content) == 15 << 20
    assert peak_bytes < 20 << 20
