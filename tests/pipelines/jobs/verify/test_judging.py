"""How `jobs verify` reads values, and how it judges rows that differ."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from decimal import Decimal
from typing import Any

import pytest

from raftlog.pipelines.job_state.reports import JobState, JobStatus
from raftlog.pipelines.jobs.verify.catching_up import why_not_working
from raftlog.pipelines.jobs.verify.cells import normalized
from raftlog.pipelines.jobs.verify.results import Rows
from raftlog.pipelines.jobs.verify.suspects import Row, Suspects


@pytest.mark.parametrize(
    ("kind", "source", "same", "other"),
    [
        ("int8", "9007199254740993", 9007199254740993, 9007199254740992.0),
        ("numeric", "12.50", Decimal("12.5000"), Decimal("125")),
        ("numeric", "100", Decimal("1E+2"), "1"),
        ("numeric", "0.33333333333333333333", "0.33333333333333333333", Decimal(f"0.{'3' * 18}")),
        ("numeric", "Infinity", "POSITIVE_INFINITY", None),
        ("money", "-$1,234.56", Decimal("-1234.56"), Decimal("1234.56")),
        ("float4", "0.1", 0.10000000149011612, 0.1000001),
        ("float8", "0.30000000000000004", 0.1 + 0.2, 0.3),
        ("bool", "t", True, False),
        ("bytea", "\\x00ff", b"\x00\xff", "not base64"),
        ("text", "", "", None),
        ("text", "a ", "a ", "a"),
        ("date", "0044-03-15 BC", "-0043-03-15Z", "0044-03-15"),
        ("timestamptz", "2026-02-01 03:04:00+00", "2026-02-01 03:04:00.000000Z", "2026-02-01"),
        (
            "timestamp",
            "2026-02-01 03:04:05.1",
            "2026-02-01T03:04:05.100Z",
            "2026-02-01 03:04:05.01",
        ),
        ("timetz", "12:30:00.5+02", "12:30:00.5+02:00", "12:30:00.5Z"),
        ("interval", "P10M", "P0Y10M0DT0H0M0S", "P0Y0M0DT0H10M0S"),
        ("text[]", '{"a,b",NULL,"NULL","q\\""}', ["a,b", None, "NULL", 'q"'], ["a,b", None, None]),
        ("int4[]", "{{1,2},{3,4}}", "[[1,2],[3,4]]", [1, 2, 3, 4]),
        ("int4[]", "[0:1]={1,2}", "[0:1]={1,2}", [1, 2]),
    ],
)
def test_a_value_has_one_text(kind: str, source: str, same: Any, other: Any) -> None:
    delimiter = "," if kind.endswith("[]") else None
    texts = normalized([source, same, other], kind.removesuffix("[]"), delimiter)
    assert texts[0] == texts[1]
    assert texts[0] != texts[2]


def rows(side: str) -> Iterator[Row]:
    """`a1` is a row with the value `a` in its version 1, and `-` is no row."""
    return (Row("[1]", word[0].encode(), int(word[1]), b"") for word in side.split() if word != "-")


@pytest.mark.parametrize(
    ("rounds", "expected"),
    [
        pytest.param([("a1", "a7")], {}, id="equal"),
        pytest.param([("a1", "b2"), ("b2", "b2")], {}, id="behind"),
        pytest.param([("a1", "b2"), ("b2", "c3")], {}, id="one round behind"),
        pytest.param([("a1", "b2"), ("a1", "b2")], {"changed": 1}, id="changed"),
        pytest.param([("-", "b2"), ("-", "b2")], {"missing": 1}, id="missing"),
        pytest.param([("a1", "-"), ("a1", "-")], {"extra": 1}, id="extra"),
        pytest.param([("a1 a2", "a1"), ("a1 a2", "a1")], {"extra": 1}, id="twice"),
        pytest.param([("a1", "b2"), ("c3", "d4")], {"undecided": 1}, id="busy"),
        pytest.param([("a1", "b2"), ("a3", "b4")], {"undecided": 1}, id="back and forth"),
        pytest.param([("a1", "-"), ("a3", "-")], {"undecided": 1}, id="comes and goes"),
        pytest.param([("a1", "b2"), ("a1", "c3"), ("a1", "c3")], {"changed": 1}, id="stale"),
    ],
)
def test_only_a_row_that_rests_is_a_difference(
    rounds: list[tuple[str, str]], expected: dict[str, Any]
) -> None:
    with closing(Suspects()) as suspects:
        for number, (copy, source) in enumerate(rounds):
            suspects.add_round("t", copy=rows(copy), source=rows(source), is_first=number == 0)
        assert suspects.summary("t", key=[], columns=[]) == Rows(**expected)


def test_a_row_without_a_version_that_changes_back_is_no_difference() -> None:
    suspects = Suspects()
    for number, digest in enumerate((b"on", b"on", b"off")):
        copy = [Row("key", b"off", 1, b"")]
        source = [Row("key", digest, 0, b"")]
        suspects.add_round("view", copy=copy, source=source, is_first=not number, may_decide=False)
    assert suspects.summary("view", key=[], columns=[]) == Rows()
    suspects.close()


@pytest.mark.parametrize(
    ("kind", "state", "is_awaited"),
    [
        ("capture", "paused", False),
        ("sql", "stopped", False),
        ("sink", "stopped", True),
        ("sql", "retrying", True),
    ],
)
def test_only_a_job_that_can_advance_is_awaited(
    kind: str, state: JobState, is_awaited: bool
) -> None:
    status = JobStatus(name="shop", kind=kind, state=state, host="here", reported_ms=1)
    assert (why_not_working("shop", status) is None) == is_awaited
