"""Messages from before Kafka 0.11, as kafka-python writes them."""

from __future__ import annotations

import struct
import zlib

import pytest
from kafka.record.legacy_records import LegacyRecordBatchBuilder

from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.batches import LOG_APPEND_TIME, Compression, Record, encode_batch
from raftlog.base.protocol.compression import compress
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.records.batch_fetcher import unpacking
from raftlog.clients.records.batch_fetcher.batch_order import Order, check_order
from raftlog.clients.records.batch_fetcher.unpacking import Batches

PARTITION = TopicPartition("t", 0)
CONTENTS = {10: (b"k", b"v"), 11: (None, bytes(2000)), 14: (b"", None)}  # Compacted.


def plain(magic: int, *, base_offset: int = 0) -> bytes:
    builder = LegacyRecordBatchBuilder(magic, 0, 1 << 20)
    for offset, (key, value) in CONTENTS.items():
        builder.append(offset - base_offset, 1000 + offset, key, value)
    return bytes(builder.build())


def stored(magic: int, compression: Compression, attributes: int = 0) -> bytes:
    """Return the messages as a broker stores them."""
    if not compression:
        return plain(magic)
    packed = compress(plain(magic, base_offset=10 * magic), compression)
    if compression == Compression.LZ4 and magic == 0:
        packed = packed[:6] + b"\x1a" + packed[7:]  # Kafka's wrong checksum.
    body = (
        bytes([magic, compression | attributes])
        + struct.pack(">q", 7) * magic
        + struct.pack(">ii", -1, len(packed))
        + packed
    )
    return struct.pack(">qiI", max(CONTENTS), len(body) + 4, zlib.crc32(body)) + body


@pytest.mark.parametrize("magic", [0, 1], ids="magic={}".format)
@pytest.mark.parametrize(
    "compression",
    [Compression.NONE, Compression.GZIP, Compression.SNAPPY, Compression.LZ4],
    ids=lambda compression: compression.name,
)
def test_old_messages_are_read_between_any_offsets(magic: int, compression: Compression) -> None:
    old = stored(magic, compression)
    assert check_order(old + old[:20], 0).trusted == Order(len(old), 15, -1)
    data = old + encode_batch([Record(0, 5, None, b"new")], base_offset=15)
    expected = [
        (offset, 1000 + offset if magic else None, *content) for offset, content in CONTENTS.items()
    ] + [(15, 5, None, b"new")]
    for start, end in ((0, None), (11, None), (10, 12), (12, 15), (15, 16)):
        batches = Batches(PARTITION, data, start)
        assert [record[2:6] for record in batches.checked(end)] == [
            each for each in expected if start <= each[0] < (end or 99)
        ]
        assert batches.offset >= (end or 16)


def test_the_append_time_of_a_wrapper_counts_for_its_messages() -> None:
    assert {
        record.timestamp_ms
        for record in Batches(PARTITION, stored(1, Compression.GZIP, LOG_APPEND_TIME), 0).checked()
    } == {7}


def test_large_and_damaged_messages_get_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(unpacking, "BATCH_BYTES_MAX", 1000)
    with pytest.raises(ClientError, match=r"offset 10 has more than .* begin at offset 15"):
        list(Batches(PARTITION, stored(1, Compression.GZIP), 10).checked())
    with pytest.raises(ClientError, match="can't be read: the CRC"):
        list(Batches(PARTITION, plain(1)[:-1] + b"x", 10).checked())
