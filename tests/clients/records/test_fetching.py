"""Our own Fetch, with batches that grow a lot when they are unpacked."""

from __future__ import annotations

from random import Random
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import crc32c
import pytest

from raftlog.base.codes import Code
from raftlog.base.ids import TopicPartition
from raftlog.base.protocol import compression
from raftlog.base.protocol.batches import Compression, Record, decode_records, encode_batch
from raftlog.clients.admin.queries.fetch import FetchedPartition
from raftlog.clients.connection.errors import ClientError, Refused
from raftlog.clients.records.batch_fetcher import single_fetch
from raftlog.clients.records.batch_fetcher.unpacking import Batches, DamagedBatch

PARTITION = TopicPartition("t", 0)
BROKERS: Any = SimpleNamespace(leaders=lambda _topics: {})


def batch(offset: int, *values: bytes, control: bool = False) -> bytes:
    return encode_batch(
        [Record(0, 7, None, value) for value in values],
        base_offset=offset,
        compression=Compression.ZSTD,
        control=control,
    )


def test_a_batch_is_unpacked_only_if_it_is_wanted_and_small_enough(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    data = (
        batch(0, b"a", b"b")
        + batch(2, b"", control=True)
        + batch(3, b"c")
        + batch(4, bytes(200_000))
    )
    monkeypatch.setattr(
        single_fetch,
        "fetch",
        lambda _, offsets, **__: {PARTITION: Batches(PARTITION, data, offsets[PARTITION])},
    )
    monkeypatch.setattr(single_fetch, "UNPACKED_BYTES_MAX", 100_000)
    assert [record.value for record in single_fetch.read_windows(BROKERS, {PARTITION: (1, 4)})] == [
        b"b",
        b"c",
    ]
    with pytest.raises(
        ClientError,
        match=r"t-0: the batch at offset 4 has more than .* raftlog consume .*--offset 4",
    ):
        list(single_fetch.read_windows(BROKERS, {PARTITION: (0, 5)}))


@pytest.mark.parametrize("is_known", [False, True], ids="is_known={}".format)
def test_damage_is_passed_only_on_request(is_known: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    damaged = range(2, 1002)
    batches = {
        range(2): batch(0, b"a", b"b"),
        damaged: batch(2, *[b""] * len(damaged))[:-1] + b"!",
        range(1002, 1003): batch(1002, b"c"),
    }
    asked = []

    def fetch(_: Any, offsets: dict[TopicPartition, int], **__: Any) -> Any:
        offset = offsets[PARTITION]
        asked.append(offset)
        if is_known and offset in damaged:
            return {PARTITION: Refused(Code.CORRUPT_MESSAGE, "corrupt")}
        later = [content for each, content in batches.items() if each.stop > offset]
        return {PARTITION: Batches(PARTITION, later[0] if is_known else b"".join(later), offset)}

    monkeypatch.setattr(single_fetch, "fetch", fetch)
    windows = {PARTITION: (0, 1003)}
    with pytest.raises(DamagedBatch, match="offset 2"):
        list(single_fetch.read_windows(BROKERS, windows))

    skipped: list[single_fetch.Skipped] = []
    records = single_fetch.read_windows(BROKERS, windows, on_skipped=skipped.append)
    assert [record.value for record in records] == [b"a", b"b", b"c"]
    assert [each.offsets for each in skipped] == [damaged]
    assert len(asked) < 20


@pytest.mark.parametrize(
    ("window", "values"),
    [((0, 3), [b"b", b"c"]), ((0, 1), []), ((3, 9), [])],
    ids=["partly-deleted", "wholly-deleted", "beyond-the-end"],
)
def test_a_window_loses_only_its_deleted_records(
    window: tuple[int, int], values: list[bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    def fetch(_: Any, offsets: dict[TopicPartition, int], **__: Any) -> Any:
        offset = offsets[PARTITION]
        return {
            PARTITION: Batches(PARTITION, batch(0, b"a", b"b", b"c"), offset)
            if 1 <= offset < 3
            else Refused(Code.OFFSET_OUT_OF_RANGE, "gone")
        }

    monkeypatch.setattr(single_fetch, "fetch", fetch)
    monkeypatch.setattr(single_fetch, "bounds_of", lambda *_, **__: {PARTITION: (1, 3)})
    assert [
        record.value for record in single_fetch.read_windows(BROKERS, {PARTITION: window})
    ] == values


def test_a_window_waits_for_the_high_watermark_of_a_new_leader(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    answers = [FetchedPartition(2, is_at_end=True), FetchedPartition(2, batch(2, b"c"))]
    monkeypatch.setattr(
        single_fetch, "fetch_partitions", lambda *_, **__: {PARTITION: answers.pop(0)}
    )
    monkeypatch.setattr(single_fetch, "bounds_of", lambda *_, **__: {PARTITION: (0, 3)})
    records = single_fetch.read_windows(BROKERS, {PARTITION: (2, 3)})
    assert [record.value for record in records] == [b"c"]


def test_records_are_unpacked_as_the_protocol_reads_them() -> None:
    sizes = (None, 0, 1, 63, 64, 8191, 8192)
    contents = [None if size is None else bytes(size) for size in sizes]
    records = [
        Record(0, time_ms, key, value)
        for time_ms in (5000, 0, 2**40)
        for key in contents
        for value in contents
    ]
    records += [Record(0, 1, None, b"v", (("é", None), ("a", b"b")))] * 8200
    data = encode_batch(records, base_offset=5) + encode_batch(
        records[:2], base_offset=9000, log_append_time_ms=9, compression=Compression.GZIP
    )
    batches = Batches(PARTITION, data + data[:100], 6)
    assert [(*each[2:6], tuple(each.headers)) for each in batches.checked()] == decode_records(
        data
    )[1:]
    assert batches.offset == 9002


def test_aborted_transactions_are_left_out() -> None:
    steps = [
        (1, b"committed"),
        (1, None),
        (1, b"aborted"),
        (2, b"other"),
        (1, b"aborted"),
        (1, None),
        (1, b"next"),
    ]
    data = b"".join(
        encode_batch(
            [Record(0, 7, None, value)],
            base_offset=offset,
            producer_id=producer,
            transactional=True,
            control=value is None,
        )
        for offset, (producer, value) in enumerate(steps)
    )
    assert [each.value for each in Batches(PARTITION, data, 0, aborted=[(2, 1)]).checked()] == [
        b"committed",
        b"other",
        b"next",
    ]


def test_the_console_shows_no_time_for_a_timestamp_of_minus_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(
        single_fetch,
        "fetch",
        lambda *_, **__: {
            PARTITION: Batches(PARTITION, encode_batch([Record(0, -1, None, b"v")]), 0)
        },
    )
    assert [
        record.timestamp_ms for record in single_fetch.read_windows(BROKERS, {PARTITION: (0, 1)})
    ] == [None]


@pytest.mark.parametrize(
    ("position", "value", "reason"),
    [(57, 1, "more than the 1 records"), (23, 1, "the offset 2, which is outside")],
)
def test_a_batch_whose_header_hides_records_is_damaged(
    position: int, value: int, reason: str
) -> None:
    data = bytearray(batch(0, b"a", b"b", b"c"))
    data[position : position + 4] = value.to_bytes(4)
    data[17:21] = crc32c.crc32c(bytes(data[21:])).to_bytes(4)
    with pytest.raises(ClientError, match=f"t-0: the batch at offset 0 can't be read: .*{reason}"):
        list(Batches(PARTITION, bytes(data), 0).checked())


def test_the_number_of_headers_is_limited() -> None:
    with pytest.raises(ClientError, match="has 100001 headers"):
        list(
            Batches(
                PARTITION, encode_batch([Record(0, 7, None, b"", (("", None),) * 100_001)]), 0
            ).checked()
        )


def test_a_batch_like_the_one_before_is_decompressed_once(monkeypatch: pytest.MonkeyPatch) -> None:
    value = Random(0).randbytes(20_000) * 10
    allocate = Mock(wraps=compression._allocate)
    monkeypatch.setattr(compression, "_allocate", allocate)
    data = b"".join(batch(offset, value) for offset in range(5))
    assert [each.value for each in Batches(PARTITION, data, 0).checked()] == [value] * 5
    assert allocate.call_count == 6  # Only the first guess is too small.
