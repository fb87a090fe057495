"""Reads the dates of a local file that do not begin with a full year, such as `2/1/2026`.

DuckDB would guess their format from a few rows, or for each value. So it reads them as text, and
all values of a field decide the format here.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence, Set
from datetime import datetime
from typing import Any, Final, NamedTuple

from raftlog.clients.records.formats.problems import quoted
from raftlog.clients.records.schemas.declared_types import Place, text_of_place

from ..query_uses import TableUses, name_in_query
from .doubts import Doubt
from .files import FORMAT_OPTIONS, IS_NULL_WORD, ONLY_ISO, FileReference
from .nested import fields_of, types_of, values_at, with_replaced
from .text import quoted_name, quoted_string

DAY: Final = re.compile(r"^[0-9]{1,2}([-/. ])[0-9]{1,2}[-/. ]([0-9]{4}|[0-9]{2})")
CLOCK: Final = r"(,?[ T][0-9]{1,2}:[0-9:.]+( ?[AaPp][Mm])?)?"
HAS_VALUE: Final = rf"regexp_matches(_0, '[\pL\pN]') and not {IS_NULL_WORD}"
SAMPLE_ROWS: Final = 2048  # They show which fields are worth reading to their end.


class Dates(NamedTuple):
    """The dates of a file."""

    query: str  # It selects the rows, with these dates.
    doubts: list[Doubt]


class Cells(NamedTuple):
    """The values of a field."""

    by_day: dict[str, str]  # One value for each day. Those that are no dates stand for themselves.
    clocks: list[str]  # The formats of what follows the days.
    forms: list[str]  # The formats that fit all days.

    @property
    def kind(self) -> str:
        return "TIMESTAMP" if any(self.clocks) else "DATE"


def dates_of(
    database: Any,
    file: FileReference,
    query: str,
    with_types: Callable[[Mapping[str, str]], str],
    words: Set[str],
    uses: TableUses,
) -> Dates:
    """`query` reads the file with DuckDB's types, and `with_types` returns one with given types."""
    rows = database.sql(query)
    kinds = dict(fields_of(rows))
    typed = [place for place, kind in kinds.items() if kind.startswith(tuple(FORMAT_OPTIONS))]
    # A query that parses text needs it as text.
    is_parsing = not words.isdisjoint({"strptime", "try_strptime"})
    texts = [place for place, kind in kinds.items() if kind == "VARCHAR"]

    def with_text_at(places: Sequence[Place]) -> str:
        casts = {place: "_0::varchar" for place in places if place in typed}
        return with_types(types_of(database.sql(with_replaced(query, casts)))) if casts else query

    found = _date_fields(database, with_text_at(typed), [*typed, *texts])
    given = [
        form.replace("%-", "%")
        for option in FORMAT_OPTIONS.values()
        if (form := file.options.get(option))
    ]
    as_text = with_text_at(list(found))
    conversions = {}
    doubts = []
    for place, cells in found.items() if ONLY_ISO not in given else ():
        named = [form for form in cells.forms if any(each.startswith(form) for each in given)]
        # A 13 in one field also decides for the others.
        proven = [form for form in cells.forms if any(c.forms == [form] for c in found.values())]
        forms = named or proven or cells.forms
        if not named and FORMAT_OPTIONS[cells.kind] in file.options:
            forms = []
        is_date = place in typed or bool(named and not is_parsing and not file.is_for_duckdb)
        if is_parsing and not is_date and not uses.may_compare(name_in_query(place)):
            continue
        is_misread = False
        if is_date and forms:
            parsed = f"strptime(trim(_0), {_with_clocks(forms[0], cells)})::{cells.kind}"
            conversions[place] = f"if({HAS_VALUE}, {parsed}, null)"
            is_misread = file.is_for_duckdb and _differ(
                rows, database.sql(with_replaced(as_text, conversions)), place
            )
        if named and is_date:
            continue
        if doubt := _doubt(file, place, cells, forms, is_date=is_date, is_misread=is_misread):
            doubts.append(doubt)
    return Dates(with_replaced(as_text, conversions), doubts)


def _differ(rows: Any, others: Any, place: Place) -> bool:
    return bool(values_at(rows, place).except_(values_at(others, place)).limit(1).fetchall())


def _date_fields(database: Any, query: str, places: Sequence[Place]) -> dict[Place, Cells]:
    """Return the fields of text in which at least half of the values look like such dates."""
    database.execute(f"create or replace temp table raftlog_sample as {query} limit {SAMPLE_ROWS}")
    sample = database.table("raftlog_sample")
    is_whole = len(sample) < SAMPLE_ROWS
    rows = sample if is_whole else database.sql(query)
    is_date = f"regexp_full_match(trim(_0), '{DAY.pattern}{CLOCK}')"
    day = f"if({is_date}, regexp_extract(trim(_0), '{DAY.pattern}'), _0)"
    clock = f"if({is_date}, regexp_replace(trim(_0), '{DAY.pattern}', ''), '')"
    kinds = dict(fields_of(sample))  # A column from the name of a folder keeps its type.
    found = {}
    for place in (place for place in places if kinds[place] == "VARCHAR"):
        for part in (sample, rows):  # The sample may have no value.
            first = values_at(part, place).filter(HAS_VALUE).limit(SAMPLE_ROWS)
            ((share,),) = first.aggregate(f"avg({is_date}::int)").fetchall()
            if share is not None:
                break
        if share is None or share < 0.5:
            continue
        values = values_at(rows, place).filter(HAS_VALUE)
        shapes = values.project(f"{day} d, regexp_replace({clock}, '[0-9]+', '0', 'g') c, _0")
        groups = sorted(shapes.aggregate("d, c, min(_0)", "d, c").fetchall())
        by_day = {text: cell for text, _, cell in groups}
        clocks = sorted({_clock_format(shape) for _, shape, _ in groups})
        forms = [form for form in _formats_like(by_day) if all(_fits(d, form) for d in by_day)]
        found[place] = Cells(by_day, clocks, forms)
    return found


def _doubt(
    file: FileReference,
    place: Place,
    cells: Cells,
    forms: Sequence[str],
    *,
    is_date: bool,
    is_misread: bool,
) -> Doubt | None:
    def meanings(day: str) -> list[str]:
        return [str(datetime.strptime(day, form).date()) for form in forms]

    def way_to(form: str) -> str:
        if file.is_for_duckdb and not is_date:  # DuckDB may keep the text in spite of a format.
            return f"try_strptime({quoted_name(place[0])}, {_with_clocks(form, cells)})"
        return file.with_options(**{FORMAT_OPTIONS[cells.kind]: form + cells.clocks[-1]})

    if "%d.%m.%Y" in forms:  # By convention, such a date has the day first.
        forms = ["%d.%m.%Y"]
    day = max(cells.by_day, key=lambda day: len(set(meanings(day))))
    field = f"{file.name or file.text}: {text_of_place(place)}"
    start = f"{field} has dates such as {quoted(cells.by_day[day])}"
    keeping = {"all_varchar": "true"} if file.is_for_duckdb else {"dateformat": ONLY_ISO}
    as_text = f"{file.with_options(**keeping)} keeps the text"
    if not forms:
        reason = "the given format does not fit" if cells.forms else "no format fits"
        problem = f"{start}, but {reason} all its values, so they can't be compared as dates"
        return Doubt(place, f"{problem}; {as_text}", is_refusal=is_date)

    is_ambiguous = len(set(meanings(day))) > 1
    if not is_date:
        problem = "which are sorted and compared as text"
    elif is_ambiguous:
        problem = "with several meanings"
    elif is_misread:
        problem = "some of which DuckDB reads in another format"
    elif "%y" in forms[0]:
        problem = "without a century, which are taken for 1969 to 2068"
    else:
        return None
    ways = ", or ".join(
        f"{way_to(form)} for {date}" for form, date in zip(forms, meanings(day), strict=True)
    )
    is_refusal = is_misread or (is_date and is_ambiguous)
    return Doubt(place, f"{start}, {problem}; write {ways}; {as_text}", is_refusal)


def _with_clocks(form: str, cells: Cells) -> str:
    """Return SQL for the list of formats that `strptime` needs."""
    return f"[{', '.join(quoted_string(form + clock) for clock in cells.clocks)}]"


def _formats_like(days: Mapping[str, str]) -> list[str]:
    """Return the possible formats of the first day, the usual one first."""
    mark, year = next(filter(None, map(DAY.match, days))).groups()
    orders = ["dm", "md"] if mark == "." else ["md", "dm"]
    if len(year) == 4:
        orders = [f"{order}Y" for order in orders]
    else:
        orders = [*(f"{order}y" for order in orders), "ymd"]
    return [mark.join(f"%{part}" for part in order) for order in orders]


def _fits(day: str, form: str) -> bool:
    try:
        datetime.strptime(day, form)
    except ValueError:
        return False
    return True


def _clock_format(clock: str) -> str:
    """Return the format of what follows a date, such as ` %H:%M` for ` 12:30`."""
    form = re.sub("(?i)[ap]m", "%p", clock)
    for part in ("%I" if "%p" in form else "%H", "%M", "%S", "%n"):
        form = re.sub("[0-9]+", part, form, count=1)
    return form
