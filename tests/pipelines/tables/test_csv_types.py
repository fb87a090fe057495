"""`produce --types auto` says which cell keeps a column text, and which time zone it applies."""

from __future__ import annotations

import re
import time

import pytest

from raftlog.base.text.decimal_marks import DecimalMarks
from raftlog.base.text.spelling import as_option
from raftlog.clients.records.text.record_types import Row
from raftlog.pipelines.tables.sql.csv_types import infer_types


def inferred(cells, decimal_mark=None):
    """Return the type of a column whose first cell is in line 2, the zone, and the warnings."""
    marks = DecimalMarks(decimal_mark, as_option)
    rows = (Row(cells={"x": cell}, line=line, marks=marks) for line, cell in enumerate(cells, 2))
    warnings = []
    types, zone = infer_types(rows, decimal_mark=decimal_mark, warn=warnings.append)
    return types["x"], zone, "".join(warnings)


@pytest.mark.parametrize(
    ("cells", "line"),
    [
        (["1.25", "n/a", "#DIV/0!", "Total"], 4),
        (["Total", "1"], 2),
        (["1", "$7"], 3),
        (["1", "2", "-"], 4),
        (["1", "9,50"], 3),
        (["1", "1,234.5"], 3),
        (["1/2/2026", "13/2/2026"], 2),
    ],
    ids=str,
)
def test_a_warning_quotes_the_first_misfit_and_its_advice_works(cells, line):
    kind, _, warning = inferred(cells)
    assert kind == "string"
    assert f"x stays text, because {cells[line - 2]!r} in line {line} " in warning
    marks = re.findall(r"--decimal-mark (\w+)", warning)
    assert len(marks) == ("," in cells[-1])
    for mark in marks:
        assert inferred(cells, mark) == ("double", None, "")


@pytest.mark.parametrize(
    ("cells", "kind"),
    [
        (["1", "n/a", "n/a", ""], "long"),
        (["01234", "80331"], "string"),
        (["9007199254740993", "0.5"], "decimal(38,1)"),
        (["0.1234567890123456789", "1", ""], "decimal(38,19)"),
        (["0.30000000000000004", "1"], "double"),
        (["9007199254740993", "1"], "long"),
        (["Anna", "Ben"], "string"),
        (["2026-01-31T12:00:00Z", "2026-01-31 12:00:00+01:00"], "timestamp"),
    ],
    ids=str,
)
def test_ordinary_columns_get_no_remark(cells, kind):
    assert inferred(cells) == (kind, None, "")


@pytest.mark.parametrize("first", ["2026-01-31 11:00:00", "2026-01-31T11:00:00Z"])
def test_the_zone_is_named_if_a_time_has_none(first):
    kind, zone, _ = inferred([first, "2026-01-31 12:00:00"])
    assert kind == "timestamp"
    assert time.tzname[0] in zone


@pytest.mark.parametrize("line_end", ["\r", "\n", "\r\n"], ids=repr)
@pytest.mark.parametrize("place", [0, 1])
def test_a_line_end_inside_a_cell_changes_no_type(line_end, place):
    marks = DecimalMarks(None, as_option)
    notes = ["plain", "plain"]
    notes[place] = f"two{line_end}lines"
    rows = [Row(cells={"n": "1", "note": note}, line=2, marks=marks) for note in notes]
    types, _ = infer_types(iter(rows), decimal_mark=None, warn=pytest.fail)
    assert types == {"n": "long", "note": "string"}
