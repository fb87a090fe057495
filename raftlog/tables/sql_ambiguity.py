"""Finds the dates and numbers of a local file that have two meanings. DuckDB would choose one."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import datetime
from typing import Any, Final

from raftlog.records.formats.problems import quoted
from raftlog.text.decimal_marks import SEMICOLON, TWO_MEANINGS

from .sql_files import NUMBER_OPTIONS, FileReference
from .sql_text import quoted_name, quoted_string

SHORT_DATE: Final = re.compile(r"^[0-9]{1,2}([-/. ])[0-9]{1,2}[-/. ]([0-9]{4}|[0-9]{2})")
FRACTIONS: Final = {".": r"[+-]?[0-9,]*\.[0-9]+", ",": r"[+-]?[0-9.]*,[0-9]+"}


def columns_of_type(rows: Any, kind: str) -> list[str]:
    return [name for name, own in zip(rows.columns, rows.types, strict=True) if str(own) == kind]


def ambiguous_dates(
    texts: Any, columns: Sequence[str], advice: Callable[[str], str]
) -> Iterator[tuple[str, str]]:
    """Yield each column whose dates have several meanings, with the problem and the way out.

    The columns share one format, so a 13 in one of them decides for all. `texts` is a relation
    with their text. `advice` returns the call that reads the file with a format.
    """
    cells = {column: _cells_by_day(texts, column) for column in columns}
    days = [day for by_day in cells.values() for day in by_day]
    forms = _formats_of(days) if days else []
    for column, by_day in cells.items():
        for day, cell in by_day.items():
            meanings = {form: datetime.strptime(day, form).date() for form in forms}
            if len(set(meanings.values())) > 1:
                clock = _clock_format(cell.removeprefix(day))
                ways = (f"{advice(form + clock)} for {date}" for form, date in meanings.items())
                problem = f"{column} has dates such as {quoted(cell)}, with several meanings"
                yield column, f"{problem}; write {', or '.join(ways)}"
                break


def _cells_by_day(texts: Any, column: str) -> dict[str, str]:
    """Return one cell for each date that does not begin with a year of four digits."""
    cell = f"trim({quoted_name(column)})"
    found = texts.project(f"regexp_extract({cell}, '{SHORT_DATE.pattern}') as d, {cell} as cell")
    # The first date shows the form, so a large file with ISO dates is not read to its end.
    if not any(day for day, _ in found.filter("cell <> ''").limit(1).fetchall()):
        return {}
    return dict(sorted(found.filter("d <> ''").aggregate("d, min(cell)", "d").fetchall()))


def _formats_of(days: Sequence[str]) -> list[str]:
    """Return the formats that fit all dates."""
    first = SHORT_DATE.match(days[0])
    assert first is not None
    mark, year = first.groups()
    if mark == "." and len(year) == 4:  # By convention, such a date has the day first.
        return ["%d.%m.%Y"] if all(_fits(day, "%d.%m.%Y") for day in days) else []
    orders = ["mdy", "dmy", "ymd"] if len(year) == 2 else ["mdY", "dmY"]
    forms = (mark.join(f"%{part}" for part in order) for order in orders)
    return [form for form in forms if all(_fits(day, form) for day in days)]


def _fits(day: str, form: str) -> bool:
    try:
        datetime.strptime(day, form)
    except ValueError:
        return False
    return True


def _clock_format(clock: str) -> str:
    """Return the format of what follows a date, such as ` %H:%M` for ` 12:30`."""
    form = re.sub("(?i)[ap]m", "%p", clock)
    for part in ("%I" if "%p" in form else "%H", "%M", "%S", "%f"):
        form = re.sub("[0-9]+", part, form, count=1)
    return form


def ambiguous_numbers(
    texts: Any, columns: Sequence[str], file: FileReference, separator: str
) -> Iterator[tuple[str, str]]:
    """Like `ambiguous_dates`, for numbers such as `1.250`. `DecimalMarks` describes the rule."""

    def examples(mark: str, *, is_certain: bool) -> Mapping[str, str]:
        condition = (
            f"regexp_full_match(trim(_0), {quoted_string(FRACTIONS[mark])}) and "
            f"regexp_full_match(trim(_0), {quoted_string(TWO_MEANINGS.pattern)}) <> {is_certain}"
        )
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
            problem = f"{column} has numbers such as {quoted(cell)}, with two meanings"
            yield column, f"{problem}; {advice_for_number(file, column, cell)}"


def advice_for_number(file: FileReference, column: str, cell: str) -> str:
    """Return how to read a column with numbers like this one, for each decimal mark."""
    if re.search("[$€£%]", cell) or not NUMBER_OPTIONS.isdisjoint(file.options):
        name = quoted_name(column)
        comma = f"replace(regexp_replace({name}, '[^0-9,-]', '', 'g'), ',', '.')::double"
        point = f"regexp_replace({name}, '[^0-9.-]', '', 'g')::double"
    else:
        gap = re.search(r"[\s']", cell.strip())
        comma = file.with_options(decimal_separator=",", thousands=gap[0] if gap else ".")
        point = file.with_options(decimal_separator=".", thousands=gap[0] if gap else ",")
    return f"write {comma} for a decimal comma, or {point} for a decimal point"
