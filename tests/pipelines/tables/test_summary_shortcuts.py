"""The shortcuts for finding types give what the rules give for each value alone."""

import random
import re
from functools import reduce
from operator import or_

import pytest

from raftlog.clients.records.formats.values import NULL_WORDS
from raftlog.pipelines.tables.formats.summary import Summary, form_of_string
from raftlog.pipelines.tables.sql.long_numbers import _has_digits
from tests.seeds import seeds

CORES = [
    *sorted(NULL_WORDS),
    *("NaN", "Infinity", "-Infinity", "12", "-1.50", "007", "+49", ".5", "1e9", "3e", "word"),
    *("2026-01-31", "2026-01-31T12:00:00Z", "2026-01-31 12:00:00.1234567+01:00"),
]
EDGES = ["", "", "", "", " ", "\n", "\x1c", "\u00a0", "\u2003 ", "\u200b", "x", "0", "\ud800"]


def text_by(chance):
    core = chance.choice([str, str.upper, str.title])(chance.choice(CORES))
    return chance.choice(EDGES) + core + chance.choice(EDGES)


@pytest.mark.parametrize("seed", seeds(20, short=1, long=2))
def test_strings_have_their_forms(seed):
    chance = random.Random(seed)
    for _ in range(2000):
        texts = [text_by(chance) for _ in range(chance.randint(1, 3))]
        assert Summary.of(texts).forms == set(map(form_of_string, texts)), texts


@pytest.mark.parametrize("seed", seeds(20, short=1, long=2))
def test_objects_have_the_same_summary_with_their_fields_in_any_order(seed):
    chance = random.Random(seed)
    for _ in range(200):
        layouts = [chance.sample("abc", chance.randint(0, 3)) for _ in range(chance.randint(1, 2))]
        objects = [
            {name: chance.choice([None, 1, True, text_by(chance)]) for name in layout}
            for layout in chance.choices(layouts, k=4)
        ]
        found = Summary.of(objects)
        singly = reduce(or_, (Summary.of([each]) for each in objects))
        assert found == singly
        assert list(found.fields) == list(singly.fields)


def test_a_run_of_digits_is_found_as_a_pattern_finds_it():
    chance = random.Random(1)
    for _ in range(2000):
        text = bytes(chance.choices(b"0123456789" * 2 + b".-:\xff", k=chance.randint(0, 40)))
        assert _has_digits(text, 16) == bool(re.search(rb"[0-9.]{16}", text)), text
