"""A condition for fields selects what it says, or is refused."""

from __future__ import annotations

import json

import pytest

from raftlog.clients.connection.errors import InvalidArgument
from raftlog.clients.records.record_reader.filters import compile_filter
from raftlog.clients.records.text.record_types import Consumed

VALUES = [
    {"s": "paid", "t": 50, "g": "rock and roll", "first name": "O'Neil"},
    {"s": "paid", "t": 150, "g": "", "url": "/a?b=1", "tags": ["a", "b"]},
    {"s": "new", "t": 200, "g": '"Heroes"', "state": "OR"},
]


def selected(*where: str, values: list[dict[str, object]] = VALUES) -> list[int]:
    is_wanted = compile_filter(key=None, grep=None, where=where)
    return [
        offset
        for offset, value in enumerate(values)
        if is_wanted(Consumed("t", 0, offset, 0, None, json.dumps(value).encode(), []))
    ]


@pytest.mark.parametrize(
    ("where", "offsets"),
    [
        ("s=paid AND t>100", [1]),
        ("s=paid&&t>100", [1]),
        ("s=paid or s=new", [0, 1, 2]),
        ("s=new || t<100", [0, 2]),
        ("s=new Or s=paid and t<100", [0, 2]),
        ('s="paid"', [0, 1]),
        ("s = 'paid' and t >= 150", [1]),
        ("s=\u201cpaid\u201d", [0, 1]),
        ('"s"=="paid"', [0, 1]),
        (" s= paid ", [0, 1]),
        ('s!="paid"', [2]),
        ("s<>paid", [2]),
        ('g="rock and roll" and t=50', [0]),
        (r'g="\"Heroes\""', [2]),
        ('g=""', [1]),
        ("g=", [1]),
        ("first name=O'Neil", [0]),
        ("url=/a?b=1", [1]),
        ('tags=["a", "b"]', [1]),
        ("state = OR and t=200", [2]),
    ],
)
def test_conditions_select_what_they_say(where: str, offsets: list[int]) -> None:
    assert selected(where) == offsets


@pytest.mark.parametrize(
    ("where", "offsets"),
    [
        ("n=1", [1, 2]),
        ("n=1.0", [1, 2, 4]),
        ("n=-0e5", [0]),
        ("n>0.5", [1, 2, 4, 5]),
        ("n<1.00000000000000000001", [0, 1, 2, 4]),
        (f"n>{2**64}", [5]),
        (f"n={2**64}.0", []),
        ("n<1e999999999", [0, 1, 2, 4, 5]),
        ("n>nan", []),
    ],
)
def test_numbers_are_compared_exactly(where: str, offsets: list[int]) -> None:
    values: list[dict[str, object]] = [{"n": each} for each in (0, 1, 1.0, True, "1.0", 2**64 + 1)]
    assert selected(where, values=values) == offsets


def test_each_repeated_condition_must_be_met() -> None:
    assert selected("s=new or s=paid", "t<100") == [0]


@pytest.mark.parametrize(
    "where",
    ["", "s", "=paid", "t>", "t>1<5", "(s=paid or s=new) and t>1", "t>1 and (s=a)", r's="\d"'],
)
def test_wrong_conditions_are_refused(where: str) -> None:
    with pytest.raises(InvalidArgument, match=r"^--where "):
        selected(where)


@pytest.mark.parametrize(
    "value",
    [
        "rock and roll",
        "paid or new",
        "paid and",
        "paid t>100",
        "paid,t>100",
        "paid & t>100",
        ">100",
        "~pa",
        '"paid',
        '"paid" t>100',
    ],
)
def test_an_unclear_value_is_refused_with_advice_that_finds_it(value: str) -> None:
    with pytest.raises(InvalidArgument) as refusal:
        selected(f"s={value}")
    advised = str(refusal.value).partition("put the value in quotes: ")[2]
    assert selected(advised, values=[{"s": "paid"}, {"s": value}]) == [1]
