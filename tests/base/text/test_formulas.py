"""No part of a guarded cell is a formula, and each reader gets the text back."""

from __future__ import annotations

import re
from itertools import product

import duckdb
import pyarrow as pa

from raftlog.base.text.formulas import GUARDS_IN_RE2, MAY_NEED_GUARD, guarded, unguarded

TEXTS = ["".join(each) for size in range(5) for each in product("a1+=;' \t\n\"\u00a0", repeat=size)]


def test_no_part_of_a_cell_is_a_formula() -> None:
    cells = {
        "=1": "'=1",
        "'=1": "''=1",
        "a;=1+1": "a;'=1+1",
        " =1": "' =1",
        "a\n@b": "a\n'@b",
        'a;"+1"': 'a;\'"+1"',
        "-1+1": "'-1+1",
        "+49 30 123": "'+49 30 123",
        "\tx": "'\tx",
    }
    assert {text: guarded(text) for text in cells} == cells
    for text in ("-1", "+4930123", "-1.5e3", "-.5", "a=1", "a;-1;b", '{"a": -1}', "'tis", "a\nb"):
        assert guarded(text) == text


def test_a_number_in_an_earlier_export_loses_its_guard() -> None:
    assert unguarded("'+4930123") == "+4930123"


def test_each_short_text_comes_back() -> None:
    cells = list(map(guarded, TEXTS))
    assert list(map(unguarded, cells)) == TEXTS
    changed = (text for text, cell in zip(TEXTS, cells, strict=True) if text != cell)
    assert all(re.search(MAY_NEED_GUARD, text) for text in changed)
    with duckdb.connect() as database:
        database.register("cells", pa.table({"cell": cells}))
        query = r"select regexp_replace(regexp_replace(cell, ?, '\1\2', 'g'), ?, '\1\2', 'g')"
        rows = database.execute(f"{query} from cells", GUARDS_IN_RE2).fetchall()
    assert [text for (text,) in rows] == TEXTS
