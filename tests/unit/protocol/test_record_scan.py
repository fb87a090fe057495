"""The validation of records, compared with a plain parser that shares no code with it."""

from __future__ import annotations

import io
import random
from collections import Counter

import pytest

from raftlog.errors import MalformedBatch
from raftlog.protocol.batches import parse_header
from raftlog.protocol.record_scan import STEP_ITEMS, RecordScan
from tests.odd_batches import GZIP, NONE, TIME_MS, batch_of, mutated_records, records, varint
from tests.seeds import seeds


def require(condition: bool) -> None:
    if not condition:
        raise ValueError


class Stream(io.BytesIO):
    def take(self, size: int) -> bytes:
        data = self.read(size)
        require(len(data) == size)
        return data

    def number(self, bits: int = 32) -> int:
        total = 0
        for shift in range(0, bits, 7):
            more, digit = divmod(self.take(1)[0], 128)
            total = (total + digit * 2**shift) % 2**bits
            if not more:
                return -(total + 1) // 2 if total % 2 else total // 2
        raise ValueError

    def field(self) -> bytes | None:
        size = self.number()
        return None if size < 0 else self.take(size)


def parsed(content: bytes, count: int, *, offsets: bool, lengths: bool) -> list[tuple[int, bool]]:
    """Return each record's timestamp, and whether its key is null. Raises ValueError."""
    stream = Stream(content)
    found = []
    for index in range(count):
        size = stream.number()
        require(size >= 0)
        start = stream.tell()
        stream.take(1)
        time_ms = TIME_MS + stream.number(70)
        require(stream.number() == index or not offsets)
        found.append((time_ms, stream.field() is None))
        stream.field()
        header_count = stream.number()
        require(header_count >= 0)
        for _ in range(header_count):
            require(stream.field() is not None)
            stream.field()
        require(stream.tell() - start == size or not lengths)
    require(not stream.read())
    return found


def scan_of(count: int, codec: int = NONE, *, is_exact: bool = True) -> RecordScan:
    header = parse_header(batch_of(b"", codec, count=count))
    return RecordScan(
        header, is_exact=is_exact, needs_keys=True, oldest_ms=TIME_MS, newest_ms=TIME_MS + 1
    )


@pytest.mark.parametrize("seed", seeds(20, short=1, long=1))
def test_the_scan_agrees_with_a_plain_parser(seed: int) -> None:
    rng = random.Random(seed)
    outcomes: Counter[str] = Counter()
    for _ in range(2000):
        content, count = mutated_records(rng)
        codec = rng.choice((NONE, GZIP))
        is_exact = rng.random() < 0.3
        scan = scan_of(count, codec, is_exact=is_exact)
        try:
            expected = parsed(
                content, count, offsets=is_exact or codec == GZIP, lengths=is_exact or codec == NONE
            )
        except ValueError:
            outcomes["refused"] += 1
            with pytest.raises(MalformedBatch):
                list(scan.steps(content))
            continue
        outcomes["accepted"] += 1
        list(scan.steps(content))
        times = [time_ms for time_ms, _ in expected]
        assert scan.largest_ms == max(times)
        assert scan.keyless == [index for index, (_, is_null) in enumerate(expected) if is_null]
        assert scan.out_of_range == [
            (index, time_ms)
            for index, time_ms in enumerate(times)
            if time_ms - TIME_MS not in (0, 1)
        ]
    assert min(outcomes["accepted"], outcomes["refused"]) > 400


def test_a_step_is_short_with_many_records_and_with_many_headers() -> None:
    count = 20 * STEP_ITEMS
    assert len(list(scan_of(count).steps(records(range(count))))) == 20
    assert len(list(scan_of(1).steps(records([0], headers=varint(count) + b"\0\0" * count)))) == 20
