"""The rule that tells a missing field from an optional one."""

from __future__ import annotations

import json
from typing import Any

import pytest

from raftlog.pipelines.jobs.fields.rule import Seen, absence_of, outline_of

OLD = [{"id": 1, "amount": 1}]
NEW = [{"id": 1, "eur": 1}]
BARE = [{"id": 1}]
SALE = [{"type": "sale", "amount": 1}]
CLICK = [{"type": "click", "page": "/"}]


def judged(values: list[Any], *place: str) -> tuple[int, list[str]] | None:
    outlines = [outline_of(json.dumps(value).encode()) for value in values]
    history = [Seen(0, offset, 0, each) for offset, each in enumerate(outlines) if each]
    found = absence_of(place, history)
    return (found.first.offset, [".".join(each) for each in found.new_places]) if found else None


CASES: dict[str, tuple[list[Any], tuple[int, list[str]] | None]] = {
    "renamed": ([*OLD * 20, *NEW * 20], (20, ["eur"])),
    "dropped": ([*OLD * 20, *BARE * 200], (20, [])),
    "null": ([*OLD * 20, *[{"amount": None}] * 200], (20, [])),
    "moved": ([*OLD * 20, *[{"price": {"amount": 1}}] * 20], (20, ["price"])),
    "rolling upgrade": ([*OLD * 20, *(NEW + OLD) * 50, *NEW * 20], (120, ["eur"])),
    "in one kind": ([*[*SALE, *CLICK] * 20, *[{"type": "sale", "eur": 1}] * 20], (40, ["eur"])),
    "too early": ([*OLD * 20, *NEW * 19], None),
    "short pause": ([*OLD * 20, *BARE * 199], None),
    "returned": ([*OLD * 20, *NEW * 20, *OLD], None),
    "optional": ([*(OLD + BARE) * 50, *BARE * 500], None),
    "either or": ([*(OLD + NEW) * 50, *NEW * 500], None),
    "bursts": ([*(OLD * 30 + NEW * 30) * 2], None),
    "one burst": ([*BARE * 30, *OLD * 30, *BARE * 500], None),
    "another kind": ([*SALE * 50, *CLICK * 500], None),
}


@pytest.mark.parametrize("case", CASES)
def test_only_a_field_that_was_regular_is_missing(case: str) -> None:
    values, expected = CASES[case]
    assert judged(values, "amount") == expected


def test_a_field_may_be_within_a_list() -> None:
    values = [{"items": OLD}] * 20 + [{"items": NEW}] * 20
    assert judged(values, "items", "[]", "amount") == (20, ["items.[].eur"])


@pytest.mark.parametrize("value", [None, b"", b"[1]", b"\0\0\0\0\1", b'{"a": "\xff"}'])
def test_only_json_objects_are_evidence(value: bytes | None) -> None:
    assert outline_of(value) is None
