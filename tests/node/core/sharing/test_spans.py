"""Values of ranges of offsets, compared with one value per offset."""

from __future__ import annotations

import itertools
import random

import pytest

from raftlog.node.core.sharing.spans import Spans


@pytest.mark.parametrize("seed", range(40))
def test_spans_are_like_one_value_for_each_offset(seed: int) -> None:
    rng = random.Random(seed)
    start = rng.randrange(100)
    spans: Spans[int] = Spans(start, lambda value: value % 2)
    model: dict[int, int] = {}
    end = start
    for _ in range(200):
        first = rng.randrange(start - 5, end + 8)
        stop = rng.randrange(start - 5, end + 8)
        value = rng.randrange(3)
        match rng.randrange(6):
            case 0 | 1:
                spans.extend(stop, value)
                model |= dict.fromkeys(range(end, stop), value)
                end = max(end, stop)
            case 2:
                spans.set(first, stop, value)
                model |= {offset: value for offset in range(first, stop) if offset in model}
            case 3:
                spans.change(first, stop, lambda old: (old + 1) % 3)
                model |= {
                    offset: (model[offset] + 1) % 3
                    for offset in range(first, stop)
                    if offset in model
                }
            case 4 if rng.random() < 0.3:
                spans.forget_before(first)
                start = max(start, first)
                end = max(end, start)
            case 5 if rng.random() < 0.2:
                spans.forget_from(stop)
                end = min(end, max(stop, start))
        model = {offset: value for offset, value in model.items() if start <= offset < end}
        assert (spans.start, spans.end) == (start, end)
        entries = list(spans)
        assert {
            offset: value for begin, stop, value in entries for offset in range(begin, stop)
        } == model
        assert all(
            one[1] == two[0] and one[2] != two[2] for one, two in itertools.pairwise(entries)
        )
        assert len(spans) == len(entries)
        for kind in (0, 1):
            assert spans.counts[kind] == sum(value % 2 == kind for value in model.values())
            assert list(spans.of_kind(kind)) == [each for each in entries if each[2] % 2 == kind]
        middle = (start + end) // 2
        assert [
            value for begin, stop, value in spans.between(middle, end) for _ in range(begin, stop)
        ] == [model[o] for o in range(middle, end)]
