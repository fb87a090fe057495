"""A condition for fields selects what it says, or is refused."""

from __future__ import annotations

import json
from datetime import UTC

import pytest

from raftlog.clients.connection.errors import InvalidArgument
from raftlog.clients.records.record_reader.field_checks import FieldChecks
from raftlog.clients.records.record_reader.filters import compile_filter
from raftlog.clients.records.text.record_types import Consumed

VALUES = [
    {"s": "paid", "t": 50, "g": "rock and roll", "first name": "O'Neil"},
    {"s": "paid", "t": 150, "g": "", "url": "/a?b=1", "tags": ["a", "b"]},
    {"s": "new", "t": 200, "g": '"Heroes"', "state": "OR"},
]


def selected(*where: str, values: list[dict[str, object]] = VALUES) -> list[int]:
    is_wanted = compile_filter(key=None, grep=None, where=where, zone=UTC)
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


@pytest.mark.parametrize(
    ("where", "offsets"),
    [("id>00ff", [0, 1, 2]), ("id<12aa", [0]), ("id<A100", [0, 1]), ("id>1e5f-00", [2])],
)
def test_a_code_of_digits_is_compared_like_the_others(where: str, offsets: list[int]) -> None:
    values: list[dict[str, object]] = [{"id": each} for each in ("1234", "12ab", "B7", 1234)]
    assert selected(where, values=values) == offsets


@pytest.mark.parametrize(
    "field",
    [
        "2027-01-09T10:00:00Z",
        "2027-01-09 10:00",
        "2027-01-09T12:00:00.000+02:00",
        "2027-01-09T05:00:00-0500",
        "2027-01-09 11:00:00+01",
        "2027-01-09T11:00:00+01:00[Europe/Paris]",
        "2027-01-09 11:00:00 +0100 CET",
        "Sat, 09 Jan 2027 10:00:00 GMT",
        "09.01.2027 10:00",
        1_799_488_800,
        1_799_488_800.0,
        1_799_488_800_000_000_000,
    ],
)
def test_times_are_compared_as_times(field: object) -> None:
    values: list[dict[str, object]] = [{"at": field}]
    for where in (
        "at=2027-01-09 10:00",
        "at>2027-01-09 9:59",
        "at<2027-01-09T10:00:00.000000001Z",
        "at>2027-01-09T11:30+02:00",
        "at>=2027-01 and at<2027-02",
        "at>-10000d",
    ):
        assert selected(where, values=values) == [0], where
    for where in ("at>2027-01-09 10:00", "at!=2027-01-09T10:00:00.0Z", "at<-10000d"):
        assert selected(where, values=values) == [], where


@pytest.mark.parametrize(
    ("where", "value", "is_mistake"),
    [
        ("error=x", {"order": 1, "err_count": 0}, False),
        ("user.error=x", {"user": {"email": "a"}}, False),
        ("error.code=1", {"error": None}, False),
        ("lines.1.price>1", {"lines": [{"price": 1}]}, False),
        ("error=x", {}, False),
        ("n!=x", {"n": 1}, False),
        ("userId=1", {"user_id": 1}, True),
        ("usr.id=1", {"user": {"id": 1}}, True),
        ("n=x", {"n": 1}, True),
        ("n>5", {"n": "1,200"}, True),
        ("n>10k", {"n": "7"}, True),
        ("ok>false", {"ok": True}, True),
        ("at>soon", {"at": "2027-01-09T10:00:00Z"}, True),
        ("at>2027-13-01", {"at": "2027-01-09T10:00:00Z"}, True),
        ("at=2027-01-09", {"at": "2027-01-09T10:00:00Z"}, True),
        ("at=2027-01", {"at": "2027-01-09T10:00:00Z"}, True),
        ("at=2027-01-09", {"at": "2027-01-09 10:00:00+00"}, True),
        ("at>2027-01-09 10:30 CET", {"at": "2027-01-09T10:00:00+0000"}, True),
        ("at>-10m", {"at": "1/9/2020 10:00"}, True),
        ("at<now", {"at": "1/9/2099 10:00"}, True),
        ("at>10:30", {"at": "9:00 AM"}, True),
        ("at>soon", {"at": "2027-01-09T10:00:00+0000"}, True),
        ("at>2027-13-01", {"at": "2027-01-09 10:00:00+00"}, True),
        ("at=2027-01-09", {"at": "2027-01-09T10:00:00.000-0500"}, True),
        ("at=2027-01-09", {"at": 1_799_488_801}, True),
        ("at=2027-01-09", {"at": 1_799_488_801_000}, True),
        ("day=2027-01-08", {"day": 20270109}, None),
        ("day=2027-01-08", {"day": "2027-01-09"}, None),
        ("n>5", {"n": None}, None),
        ("n=null", {"n": 1}, None),
        ("s=True", {"s": "False"}, None),
        ("s>now", {"s": "a"}, None),
    ],
)
def test_only_a_likely_mistake_is_refused(
    where: str, value: object, is_mistake: bool | None
) -> None:
    """None stands for a condition that gets no warning either."""
    checks = FieldChecks()
    is_wanted = compile_filter(key=None, grep=None, where=[where], checks=checks)
    is_wanted(Consumed("t", 0, 0, 0, None, json.dumps(value).encode(), []))
    finding = checks.finding()
    assert (finding and finding.is_mistake) is is_mistake


@pytest.mark.parametrize("unset", [0, False, "", "never"])
def test_a_group_may_meet_only_times_that_are_not_set(unset: object) -> None:
    checks = FieldChecks(is_group=True)
    is_wanted = compile_filter(key=None, grep=None, where=["at>-1h"], checks=checks)
    assert not is_wanted(Consumed("t", 0, 0, 0, None, json.dumps({"at": unset}).encode(), []))
    assert not checks.has_mistake()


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
