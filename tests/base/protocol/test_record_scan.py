"""The validation of records, compared with a plain parser that shares no code with it."""

from __future__ import annotations

import random
from collections import Counter

import pytest

from raftlog.base.errors import MalformedBatch
from raftlog.base.protocol.batches import parse_header
from raftlog.base.protocol.record_scan import STEP_ITEMS, RecordScan, skip_usual_records
from tests.odd_batches import (
    TIME_MS,
    batch_of,
    extreme_records,
    mutated_records,
    parsed,
    records,
    sized,
    varint,
)
from tests.seeds import seeds


def scan_of(content: bytes, count: int, *, checks_offsets: bool = True) -> RecordScan:
    header = parse_header(batch_of(b"", count=count))
    return RecordScan(
        header,
        content,
        checks_offsets=checks_offsets,
        needs_keys=True,
        oldest_ms=TIME_MS,
        newest_ms=TIME_MS + 1,
    )


def step_count(scan: RecordScan) -> int:
    count = 1
    while scan.step():
        count += 1
    return count


def compare(rng: random.Random, content: bytes, count: int) -> str:
    """Assert that the scan and its flat loop agree with the plain parser. Return the outcome."""
    checks_offsets = rng.random() < 0.5
    scan = scan_of(content, count, checks_offsets=checks_offsets)
    end, index, _, largest_delta_ms = skip_usual_records(
        content, 0, 0, count, False, -(2**70), 2**70
    )
    if (end, index) == (len(content), count):
        exact = parsed(content, count, offsets=True)
        assert TIME_MS + largest_delta_ms == max(time_ms for time_ms, _ in exact)

    try:
        expected = parsed(content, count, offsets=checks_offsets)
    except ValueError:
        with pytest.raises(MalformedBatch):
            step_count(scan)
        return "refused"
    step_count(scan)
    times = [time_ms for time_ms, _ in expected]
    assert scan.largest_ms == max(times)
    assert scan.keyless == [index for index, (_, is_null) in enumerate(expected) if is_null]
    assert scan.out_of_range == [
        (index, time_ms)
        for index, time_ms in enumerate(times)
        if time_ms not in (TIME_MS, TIME_MS + 1, -1)
    ]
    return "accepted"


@pytest.mark.parametrize("seed", seeds(20, short=1, long=1))
def test_the_scan_agrees_with_a_plain_parser(seed: int) -> None:
    rng = random.Random(seed)
    outcomes = Counter(compare(rng, *mutated_records(rng)) for _ in range(2000))
    assert min(outcomes["accepted"], outcomes["refused"]) > 400


@pytest.mark.parametrize("seed", seeds(20, short=1, long=1))
def test_the_scan_agrees_about_long_fields_and_huge_numbers(seed: int) -> None:
    rng = random.Random(seed)
    outcomes = Counter(compare(rng, *extreme_records(rng)) for _ in range(1500))
    assert min(outcomes["accepted"], outcomes["refused"]) > 300


def test_usual_records_need_only_the_flat_loop() -> None:
    count = 9000  # The last offset deltas have three bytes.
    shapes = [
        {},
        {"key": sized(None), "value": sized(None), "delta_ms": -(2**40)},
        {"key": sized(bytes(100)), "value": sized(bytes(200)), "delta_ms": 100},
    ]
    for shape in shapes:
        content = records(range(count), **shape)
        result = skip_usual_records(content, 0, 0, count, False, -(2**50), 2**50)
        assert result == (len(content), count, 0, shape.get("delta_ms", 0))
    long = sized(bytes(9000))
    content = records(key=long, value=long, headers=varint(2) + b"\2h\1" + sized(bytes(255)) + long)
    assert skip_usual_records(content, 0, 0, 3, True, 0, 0) == (len(content), 3, 6, 0)


@pytest.mark.parametrize("size_bytes", [0, 100, 9000, 200_000])
def test_a_header_key_must_be_utf_8(size_bytes: int) -> None:
    def with_key(key: bytes) -> bytes:
        return records(headers=varint(2) + b"\2h\1" + sized(key) + sized(b"\xa9\xff"))

    filler = b"k" * size_bytes
    for text in "", "é", "\U0001f600":
        content = with_key(b"k" + text.encode() * (1 + size_bytes // 4))
        step_count(scan_of(content, 3))
        if size_bytes < 256:
            assert skip_usual_records(content, 0, 0, 3, True, 0, 0) == (len(content), 3, 6, 0)
    for wrong in b"\xff", b"\x80", b"\xc3", b"\xc0\x80", b"\xed\xa0\x80":
        for key in wrong + filler, filler + wrong:
            with pytest.raises(MalformedBatch, match=r"record 0 .* key is not UTF-8"):
                step_count(scan_of(with_key(key), 3))


def test_a_step_is_short_with_many_records_and_with_many_headers() -> None:
    count = 20 * STEP_ITEMS
    assert step_count(scan_of(records(range(count)), count)) == 20
    assert step_count(scan_of(records([0], headers=varint(count) + b"\0\0" * count), 1)) >= 20
    usual = records(range(400), headers=varint(50) + b"\0\0" * 50)
    assert step_count(scan_of(usual, 400)) >= 19
