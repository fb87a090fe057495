"""Hypothesis strategies for messy streams of JSON, and what plain Python makes of their values.

A value is its JSON text, so that `12.50` and `1e400` keep their spelling.
"""

from __future__ import annotations

import json
import re
from decimal import Decimal, localcontext

from hypothesis import strategies as st

NULL_WORDS = ["", "n/a", "NA", "null", " None "]
WORDS = ["12B", "pending", "DE", "1.2.3", "1,5", "é", "true"]
SPELLED = re.compile(r" *[+-]?([0-9]+\.?[0-9]*|\.[0-9]+)([eE][+-]?[0-9]+)? *")


def _texts(*values):
    return st.sampled_from(values)


def _quoted(texts):
    return texts.map(json.dumps)


def _object(fields):
    return "{" + ", ".join(f'"{name}": {text}' for name, text in fields.items()) + "}"


integers = st.integers(-200, 200).map(str)
large_integers = _texts(*map(str, (2**53 + 1, 2**63 - 1, -(2**63), 2**63, 10**21 + 7, 10**22)))
fractions = _texts("1.5", "12.50", "-0.25", "10.0", "0.0", "1e3", "2.5E-3", "0.1", "99.999")
long_fractions = _texts("0.30000000000000004", "0.10000000000000001", "3.141592653589793238462")
extremes = _texts("1e300", "1e400", "1e-300", str(10**40 + 1))
quoted_numbers = _quoted(integers | fractions | large_integers)
codes = _quoted(_texts("007", "01234", "+49", " 12", ".5"))
null_words = _quoted(_texts(*NULL_WORDS))
words = _quoted(_texts(*WORDS))
booleans = _texts("true", "false")
times = _quoted(_texts("2026-01-31", "2026-01-31T12:00:00Z", "2026-01-31T12:00:00.123456789+01:00"))
NUMBER_KINDS = [integers, large_integers, fractions, long_fractions, quoted_numbers, null_words]
SIMPLE_KINDS = [*NUMBER_KINDS, extremes, codes, words, booleans, times]


@st.composite
def _values(draw, kinds):
    """Draw the strategy for one field. It has only a few kinds, as real fields do."""
    chosen = draw(st.lists(st.sampled_from(kinds), min_size=1, max_size=3))
    return st.one_of(*chosen, *chosen, st.just("null"))


@st.composite
def streams(draw, *, kinds=SIMPLE_KINDS, is_nested=True):
    """Draw the records of a topic. Each is an object with the field `v`, and perhaps `w`."""
    values = draw(_values(kinds))
    if is_nested and draw(st.booleans()):
        objects = st.dictionaries(st.sampled_from("abc"), values, max_size=2).map(_object)
        lists = st.lists(values, max_size=2).map(lambda items: f"[{', '.join(items)}]")
        values = draw(_values([objects, objects, objects, lists, lists, values]))
    rows = st.fixed_dictionaries({"v": values}, optional={"w": draw(_values(kinds))})
    return draw(st.lists(rows.map(_object), min_size=1, max_size=10))


def parsed(text):
    """Parse JSON with exact numbers."""
    return json.loads(text, parse_float=Decimal)


def number_of(value):
    """Return what a parsed value computes as: a Decimal, or None. Raises ValueError for a word."""
    if value is None or value in NULL_WORDS:
        return None
    if type(value) in (int, Decimal) or (type(value) is str and SPELLED.fullmatch(value)):
        return Decimal(value)
    raise ValueError(value)


def exact_sum(numbers):
    with localcontext(prec=1000):
        return sum(numbers)
