"""Finds the numbers of a local file that have two meanings. DuckDB would choose one."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from raftlog.base.text.decimal_marks import SEMICOLON, TWO_MEANINGS
from raftlog.clients.records.formats.problems import quoted

from .doubts import Doubt
from .files import NUMBER_OPTIONS, FileReference
from .text import quoted_name, quoted_string

FRACTIONS: Final = {".": r"[+-]?[0-9,]*\.[0-9]+", ",": r"[+-]?[0-9.]*,[0-9]+"}


def columns_of_type(rows: Any, kind: str) -> list[str]:
    return [name for name, own in zip(rows.columns, rows.types, strict=True) if str(own) == kind]


def ambiguous_numbers(
    texts: Any, columns: Sequence[str], file: FileReference, separator: str
) -> Iterator[Doubt]:
    """Yield the columns with numbers such as `1.250`. `DecimalMarks` describes the rule."""

    def examples(mark: str, *, is_certain: bool) -> Mapping[str, str]:
        is_fraction = f"regexp_full_match(trim(_0), {quoted_string(FRACTIONS[mark])})"
        has_two_meanings = f"regexp_full_match(trim(_0), {quoted_string(TWO_MEANINGS.pattern)})"
        condition = f"{is_fraction} and {'not' if is_certain else ''} {has_two_meanings}"
        items = (f"min(_0) filter ({condition})".replace("_0", quoted_name(c)) for c in columns)
        (cells,) = texts.aggregate(", ".join(items)).fetchall()
        return {column: cell for column, cell in zip(columns, cells, strict=True) if cell}

    doubtful = examples(".", is_certain=False) if columns else {}
    if not doubtful:
        return
    with_points = examples(".", is_certain=True)
    if (with_points or separator != SEMICOLON) and not examples(",", is_certain=True):
        return
    for column, cell in doubtful.items():
        if column not in with_points:
            problem = f"{file.name}: {column} has numbers such as {quoted(cell)}, with two meanings"
            yield Doubt((column,), f"{problem}; {advice_for_number(file, column, cell)}")


def advice_for_number(file: FileReference, column: str, cell: str) -> str:
    """Return how to read a column with numbers like this one, for each decimal mark."""
    if re.search("[$€£%]", cell) or not NUMBER_OPTIONS.isdisjoint(file.options):
        comma = _number_in(column, mark=",", gap=".")
        point = _number_in(column, mark=".", gap=",")
    else:
        gap = re.search(r"[\s']", cell.strip())
        comma = file.with_options(decimal_separator=",", thousands=gap[0] if gap else ".")
        point = file.with_options(decimal_separator=".", thousands=gap[0] if gap else ",")
    return f"write {comma} for a decimal comma, or {point} for a decimal point"


def _number_in(column: str, *, mark: str, gap: str) -> str:
    """Return SQL for amounts such as `($1,200.50)`. It fails at a sign that it does not know."""
    needless = rf"^\D*\z|[\p{{Sc}}\pZ%'']|[{gap}](\d{{3}})\b"
    digits = rf"regexp_replace({quoted_name(column)}, '{needless}', '\1', 'g')"
    return f"nullif(translate({digits}, '({mark})', '-.'), '')::double"
