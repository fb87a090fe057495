"""Compaction's flat loops, compared with the plain reader of records."""

from __future__ import annotations

import random
from collections import Counter

import pytest

from raftlog.base.errors import CorruptMessage
from raftlog.base.protocol.batches import parse_header
from raftlog.base.protocol.partial_batches import place_records
from raftlog.base.protocol.record_keys import REMOVED, TOMBSTONE, VALUE, KeyReader, RecordCopier
from tests.odd_batches import batch_of, extreme_records, mutated_records
from tests.seeds import seeds


def compare(rng: random.Random, content: bytes, count: int) -> str:
    header = parse_header(batch_of(b"", count=count))
    header = header._replace(last_offset_delta=count - 1 + rng.choice((0, 0, 100)))
    try:
        placed = list(place_records(header, content))
    except CorruptMessage:
        with pytest.raises(CorruptMessage):
            KeyReader(header, content).step()
        return "refused"

    reader = KeyReader(header, content)
    assert reader.step() == [record.key for record in placed]
    for record, state in zip(placed, reader.states, strict=True):
        if record.key is None:
            assert state == REMOVED
        else:
            assert state == (VALUE if record.has_value else TOMBSTONE)

    states = bytes(rng.choice((REMOVED, VALUE, TOMBSTONE)) for _ in placed)
    kept = [record for record, state in zip(placed, states, strict=True) if state != REMOVED]
    copier = RecordCopier(content, shift_ms=0)
    copies = copier.step(states[:1]) + copier.step(states[1:])
    assert copies == b"".join(content[record.start : record.end] for record in kept)
    if kept:
        assert copier.largest_delta_ms == max(record.timestamp_delta_ms for record in kept)
    return "accepted"


@pytest.mark.parametrize("seed", seeds(20, short=1, long=1))
def test_the_loops_agree_with_the_plain_reader(seed: int) -> None:
    rng = random.Random(seed)
    makers = (mutated_records, extreme_records)
    outcomes = Counter(compare(rng, *rng.choice(makers)(rng)) for _ in range(2000))
    assert min(outcomes["accepted"], outcomes["refused"]) > 300
