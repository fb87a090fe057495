"""Detects the layout of a CSV file: its separator, and the line that names its columns.

If a table can be read in two ways, a TableProblem names the line, and the option of
`raftlog produce` that resolves it.
"""

from __future__ import annotations

import csv
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import islice
from typing import Final, NamedTuple

from .spelling import Spelling, as_option

SEPARATORS: Final = {",": "commas", ";": "semicolons", "\t": "tabs", "|": "vertical bars"}
FIELD_CHARS_MAX: Final = 100_000_000
LINES_AHEAD_MAX: Final = 100  # Lines that are read to recognise the layout.
ROWS_COMPARED: Final = 5  # To choose between two separators, and to find the names below a title.
NAMES_SHOWN: Final = 8
REASONS: Final = {  # By the beginning of the error of `csv`.
    "unexpected end of data": "a quotation mark opens a field here, and none closes it",
    "field larger than": "a field is too long; is a quotation mark missing?",
    "new-line character": "a single carriage return is in a field without quotation marks",
}
OTHER_REASON: Final = (
    "text follows the closing quotation mark of a field; double the quotation marks in fields"
)
# A first line such as `sep=;` names the separator, as in Excel.
_SEPARATOR_LINE: Final = re.compile(r'"?sep=(.|\\t)"?[;,\t]*[\r\n]*', re.IGNORECASE)
_NUMBER: Final = re.compile(r"[-+]?[\d.,:/' -]*\d[\d.,:/' TZ-]*%?")  # Also matches dates and times.
_VALUE_FORMS: Final = (  # Mail addresses, links, hashes and UUIDs, and truth values.
    re.compile(r"[^@\s]+@[^@\s]+"),
    re.compile(r"https?://\S+"),
    re.compile(r"(?i)[0-9a-f-]{8,}"),
    re.compile(r"(?i)true|false"),
)


class TableProblem(ValueError):
    """A table can't be read, or not with certainty.

    `str()` names the line, the reason and how to fix it.
    """


class Options(NamedTuple):
    """What the user has specified about a table. Options that are None are detected."""

    separator: str | None = None
    names: Sequence[str] | None = None
    """The names of the columns, for a table without them."""
    names_line: int | None = None
    """The line that names the columns. The lines before it are left out."""
    may_be_short: bool = False
    """Rows may have fewer fields than there are columns. The missing ones are empty."""
    spell: Spelling = as_option
    """How messages name these options."""
    decimal_mark: str | None = None
    """`comma` or `point`, for the cells that are read as numbers."""


class Layout(NamedTuple):
    """How a table is written."""

    separator: str
    names: Sequence[str]
    lines_before: int  # Before the first row.
    skips_spaces: bool = False
    note: str | None = None  # What the user should know.
    may_lack_names: bool = False  # The line that is taken for the names may be a record.
    has_doubtful_names: bool = False  # They have no number, but look like the cells below them.


class Row(NamedTuple):
    line: int
    last_line: int
    fields: list[str]

    @property
    def is_title(self) -> bool:
        """True if exactly one field is not empty."""
        return sum(map(bool, self.fields)) == 1


class Ahead:
    """The first lines of a table.

    They are read when they are needed, because a stream may have no more of them yet.
    """

    def __init__(self, text: Iterator[str]) -> None:
        self.lines: list[str] = []
        self._text = text

    def lines_from(self, start: int) -> Iterator[str]:
        for index in range(start, start + LINES_AHEAD_MAX):
            while index >= len(self.lines):
                line = next(self._text, None)
                if line is None:
                    return
                self.lines.append(line)
            yield self.lines[index]

    def rows(self, separator: str, line: int, *, skips_spaces: bool = False) -> Iterator[Row]:
        """Yield the rows from a line on, without empty ones. Raises TableProblem."""
        reader = csv.reader(
            self.lines_from(line - 1), delimiter=separator, skipinitialspace=skips_spaces
        )
        first = line
        try:
            for fields in reader:
                last = line - 1 + reader.line_num
                if any(map(str.strip, fields)):
                    yield Row(first, last, fields)
                first = last + 1
        except csv.Error as error:
            raise problem_of(error, place_of(first, line - 1 + reader.line_num)) from None


def recognise(ahead: Ahead, options: Options) -> Layout:
    """Detect the layout from the first lines. Raises TableProblem."""
    spell = options.spell
    line = options.names_line or 1
    separator = options.separator
    marked = _SEPARATOR_LINE.fullmatch(next(ahead.lines_from(0), ""))
    if marked is not None:
        line = max(line, 2)
        separator = separator or marked[1].replace("\\t", "\t")
    if options.names_line is not None and not next(ahead.lines_from(line - 1), "").strip():
        raise TableProblem(f"{spell('header_line')} {line}: this line is empty, or does not exist")

    separators = [separator] if separator else list(SEPARATORS)
    separator, row = _first_row(ahead, line, separators, spell)
    if row is None:
        return Layout(separator, options.names or (), len(ahead.lines))
    if options.names is not None:
        return Layout(
            separator, options.names, row.last_line if options.names_line else row.line - 1
        )

    note = None
    if row.is_title and options.names_line is None:
        title = row
        separator, row = _below_title(ahead, title, separator, separators, spell)
        if row.line != title.line:
            note = (
                f"line {row.line} names the columns: {listed(row.fields)}; "
                "the text above it is left out"
            )

    skips_spaces = len(row.fields) > 1 and all(name.startswith(" ") for name in row.fields[1:])
    if skips_spaces:
        row = next(ahead.rows(separator, row.line, skips_spaces=True))
    names = [name.strip() for name in row.fields]
    _check(names, row, spell)
    may_lack_names = (
        note is None and options.names_line is None and any(map(_NUMBER.fullmatch, names))
    )
    has_doubtful_names = False
    if note is None and options.names_line is None and not may_lack_names:
        with suppress(TableProblem):  # The reader of the rows reports it.
            below = next(ahead.rows(separator, row.last_line + 1), None)
            has_doubtful_names = below is not None and any(
                map(_are_alike, names, below.fields, strict=False)
            )
    if may_lack_names or has_doubtful_names:
        note = f"{place_of(row.line, row.last_line)} names the columns: {listed(names)}"
    return Layout(
        separator, names, row.last_line, skips_spaces, note, may_lack_names, has_doubtful_names
    )


def _are_alike(name: str, cell: str) -> bool:
    """True if a name looks like the cell below it, as `A-1` and `B-27` do."""
    cell = cell.strip()
    if not name or name == cell:
        return bool(name)
    if any(form.fullmatch(name) and form.fullmatch(cell) for form in _VALUE_FORMS):
        return True
    return any(map(str.isdigit, name)) and _shape_of(name) == _shape_of(cell)


def _shape_of(text: str) -> str:
    return re.sub("[a-z]", "a", re.sub("[A-Z]", "A", re.sub("[0-9]+", "9", text)))


def _first_row(
    ahead: Ahead, line: int, separators: Sequence[str], spell: Spelling
) -> tuple[str, Row | None]:
    """Return the separator of the first row from this line on, and the row. Raises TableProblem."""
    firsts = {separator: next(ahead.rows(separator, line), None) for separator in separators}
    found = {
        separator: row
        for separator, row in firsts.items()
        if row is not None and len(row.fields) > 1
    }
    # A name may contain a separator. The real one gives all rows the same number of fields.
    if len(found) > 1:
        tables = {
            separator: list(islice(ahead.rows(separator, line), ROWS_COMPARED))
            for separator in found
        }
        even = [
            separator
            for separator, rows in tables.items()
            if len({len(row.fields) for row in rows}) == 1
        ]
        if len(even) != 1:
            first = next(iter(found.values()))
            place = place_of(first.line, first.last_line)
            raise TableProblem(
                f"{place}: {' or '.join(SEPARATORS[each] for each in found)} may separate the "
                f"columns; choose with {spell('delimiter')}"
            )
        return even[0], found[even[0]]
    return next(iter(found.items()), (separators[0], firsts[separators[0]]))


def _below_title(
    ahead: Ahead, title: Row, separator: str, separators: Sequence[str], spell: Spelling
) -> tuple[str, Row]:
    """Return the separator and the row that names the columns, if the first row may be a title.

    That is a row below the title, or else the first row itself. Raises TableProblem.
    """
    below = title
    for _ in range(ROWS_COMPARED):
        found, row = _first_row(ahead, below.last_line + 1, separators, spell)
        if row is None:
            return separator, title
        if not row.is_title:
            break
        below = row
    else:
        return separator, title

    following = next(ahead.rows(found, row.last_line + 1), None)
    has_values = following is not None and any(map(_NUMBER.fullmatch, following.fields))
    has_names = (
        "" not in row.fields
        and not any(map(_NUMBER.fullmatch, row.fields))
        and len(set(row.fields)) == len(row.fields)
    )
    is_even = following is None or len(following.fields) == len(row.fields)
    if has_names and is_even and (len(title.fields) != 2 or has_values):
        return found, row
    if len(title.fields) == 2:  # The other column may have no name.
        return separator, title
    raise TableProblem(
        f"{place_of(title.line, title.last_line)} has one text, {title.fields[0]!r}, "
        f"and line {row.line} has {len(row.fields)} fields: "
        f"give the line that names the columns with {spell('header_line')}, "
        f"or the names with {spell('columns')}; "
        f"for a single column, give a {spell('delimiter')} that is in no cell"
    )


def _check(names: Sequence[str], row: Row, spell: Spelling) -> None:
    """Raise TableProblem if these can't be the names of columns."""
    place = place_of(row.line, row.last_line)
    if names[0].startswith(("{", "[")):
        raise TableProblem(f"{place} is JSON, not the names of the columns")
    if names[0].startswith("<"):
        raise TableProblem(
            f"{place} is HTML or XML, not the names of the columns; save the table as CSV"
        )
    if any("\0" in name for name in names):
        raise TableProblem(
            f"{place} has a zero byte: the file is not text, or has another encoding; "
            f"give it with {spell('encoding')}"
        )
    repeated = next(
        (name for index, name in enumerate(names) if name and name in names[:index]), None
    )
    if repeated is not None:
        raise TableProblem(
            f"{place}: two columns are called {repeated!r}; rename them, "
            f"or add {spell('header_line')} {row.line} {spell('columns')} with other names"
        )


def problem_of(error: csv.Error, place: str) -> TableProblem:
    """Return an error of the `csv` module as a TableProblem with a clearer reason."""
    for start, reason in REASONS.items():
        if str(error).startswith(start):
            return TableProblem(f"{place}: {reason}")
    return TableProblem(f"{place}: {OTHER_REASON}")


def listed(names: Sequence[str]) -> str:
    """Return the first names for a message, without the line breaks that they may contain."""
    shown = ", ".join(" ".join(name.split()) for name in names[:NAMES_SHOWN])
    return f"{shown}, …" if len(names) > NAMES_SHOWN else shown


def place_of(first: int, last: int) -> str:
    return f"line {first}" if first == last else f"lines {first} to {last}"
