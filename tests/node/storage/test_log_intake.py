"""Produced batches in a topic with its own compression, LogAppendTime or timestamp limits."""

from __future__ import annotations

import random

import pytest

from raftlog.base.errors import InvalidRecord, InvalidTimestamp, MessageTooLarge
from raftlog.base.protocol.batches import (
    Compression,
    Record,
    decode_records,
    encode_batch,
    iterate_headers,
    verify,
)
from raftlog.base.protocol.codec_calls import (
    COMPRESSED_INLINE_BYTES_MAX,
    DECOMPRESSED_INLINE_BYTES_MAX,
)
from raftlog.node.core.log.batch_validation import BatchValidation
from raftlog.node.core.log.intake import Intake, UnvalidatedBatch
from raftlog.node.storage.log.appending import Appended
from raftlog.node.storage.log.log import Log
from raftlog.node.storage.reads.timestamps import offset_for_timestamp
from raftlog.testing.simulation.memory_files import MemoryFiles
from tests.node.storage.storage_helpers import (
    T0,
    batch,
    config_of,
    new_log,
    open_log,
    read_all,
    run,
)
from tests.validation import admitted, finished


def append(log: Log, records: bytes, *, now_ms: int = T0) -> Appended:
    """Append a client's batch as the broker does."""
    batch = admitted(Intake(log.config), records, now_ms)
    return log.append_as_leader(batch, leader_epoch=3, now_ms=now_ms)


def noise(size_bytes: int) -> bytes:
    return random.Random(7).randbytes(size_bytes)


def test_batches_are_stored_in_the_topics_codec() -> None:
    log = new_log(MemoryFiles(), compression_type="lz4")
    for number, codec in enumerate(Compression):
        producer = {"producer_id": 5, "producer_epoch": 1, "base_sequence": 2 * number}
        appended = append(log, batch(b"a" * 100, b"b", compression=codec, **producer))
        assert (appended.first_offset, appended.last_offset) == (2 * number, 2 * number + 1)
    stored = read_all(log)
    headers = [verify(stored, position) for position, _ in iterate_headers(stored)]
    assert [header.compression for header in headers] == [Compression.LZ4] * 5
    assert [
        (header.base_offset, header.leader_epoch, header.producer_id, header.base_sequence)
        for header in headers
    ] == [(2 * number, 3, 5, 2 * number) for number in range(5)]
    assert [record.value for record in decode_records(stored)] == [b"a" * 100, b"b"] * 5


def test_a_repeated_batch_is_a_duplicate_after_its_conversion() -> None:
    log = new_log(MemoryFiles(), compression_type="zstd")
    sent = batch(b"x", producer_id=5, producer_epoch=0, base_sequence=0)
    first = append(log, sent)
    again = append(log, sent)
    assert again.duplicate
    assert again.first_offset == first.first_offset
    assert log.log_end_offset == 1


def test_log_append_time_with_a_conversion() -> None:
    files = MemoryFiles()
    log = new_log(files, compression_type="gzip", message_timestamp_type="LogAppendTime")
    for step in range(3):
        appended = append(log, batch(b"x", b"y", timestamp_ms=T0 - 10**9), now_ms=T0 + 1000 * step)
        assert appended.log_append_time_ms == T0 + 1000 * step
    stored = read_all(log)
    for step, (position, _) in enumerate(iterate_headers(stored)):
        header = verify(stored, position)
        assert header.is_log_append_time
        assert (header.compression, header.max_timestamp_ms) == (Compression.GZIP, T0 + 1000 * step)
    assert [record.timestamp_ms for record in decode_records(stored)] == [
        T0,
        T0,
        T0 + 1000,
        T0 + 1000,
        T0 + 2000,
        T0 + 2000,
    ]
    for opened in (log, _reopened(log, files)):
        found = run(offset_for_timestamp(opened, T0 + 1))
        assert found is not None
        assert (found.offset, found.timestamp_ms) == (2, T0 + 1000)


def _reopened(log: Log, files: MemoryFiles) -> Log:
    run(log.close())
    return open_log(files, clean_shutdown=True)


@pytest.mark.parametrize("count", [1, 2], ids="count={}".format)
def test_new_configs_apply_from_the_next_append(count: int) -> None:
    log = new_log(MemoryFiles())
    append(log, batch(*[b"x"] * count))
    log.reconfigure(config_of(compression_type="snappy"))
    append(log, batch(*[b"y"] * count))
    log.reconfigure(config_of(compression_type="uncompressed"))
    append(log, batch(*[b"z"] * count, compression=Compression.GZIP))
    assert [header.compression for _, header in iterate_headers(read_all(log))] == [
        0,
        Compression.SNAPPY,
        0,
    ]
    assert [record.value for record in decode_records(read_all(log))] == [b"x"] * count + [
        b"y"
    ] * count + [b"z"] * count


@pytest.mark.parametrize(
    ("size_bytes", "compression", "call_count"),
    [
        (100, Compression.GZIP, 0),
        (COMPRESSED_INLINE_BYTES_MAX, Compression.NONE, 1),
        (DECOMPRESSED_INLINE_BYTES_MAX, Compression.GZIP, 2),
    ],
)
def test_only_large_calls_of_codecs_are_left_to_a_thread(
    size_bytes: int, compression: Compression, call_count: int
) -> None:
    sent = batch(bytes(size_bytes), compression=compression)
    receive_buffer = bytearray(sent)
    unvalidated = Intake(config_of(compression_type="zstd")).admit(
        memoryview(receive_buffer), T0, True
    )
    assert isinstance(unvalidated, UnvalidatedBatch)
    receive_buffer[:] = bytes(len(sent))  # It is used for the next request.
    assert len(list(filter(None, BatchValidation(unvalidated).steps))) == call_count
    converted = finished(BatchValidation(unvalidated).steps)
    assert verify(converted).compression == Compression.ZSTD
    assert decode_records(converted) == decode_records(sent)


def test_refused_batches_are_not_written() -> None:
    log = new_log(
        MemoryFiles(),
        message_timestamp_before_max_ms=1000,
        compression_type="uncompressed",
        max_message_bytes=3000,
    )
    with pytest.raises(InvalidTimestamp):
        append(log, batch(timestamp_ms=T0 - 1001))
    with pytest.raises(InvalidTimestamp):
        append(log, batch(timestamp_ms=T0 + 3_600_001))
    with pytest.raises(InvalidRecord):
        append(
            log,
            encode_batch([Record(0, T0, None, b"x")]) + encode_batch([Record(0, T0, None, b"x")]),
        )
    with pytest.raises(MessageTooLarge):
        append(log, batch(bytes(4000), compression=Compression.LZ4))
    assert log.log_end_offset == 0
    assert read_all(log) == b""


def test_a_duplicate_returns_the_append_time_of_the_first() -> None:
    log = new_log(MemoryFiles(), message_timestamp_type="LogAppendTime")
    sent = batch(b"x", timestamp_ms=5, producer_id=5, producer_epoch=0, base_sequence=0)
    first = append(log, sent, now_ms=T0)
    again = append(log, sent, now_ms=T0 + 1000)
    assert again.duplicate
    assert first.log_append_time_ms == again.log_append_time_ms == T0
    state = log.producers.get(5)
    assert state is not None
    assert state.last_timestamp_ms == T0
