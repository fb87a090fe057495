"""The rows of a CSV, as spreadsheets, databases and people write it.

`table_layout` finds out which line names the columns, and so on.
"""

from __future__ import annotations

import csv
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain

from .decoding import FIX, decode_line
from .table_layout import (
    FIELD_CHARS_MAX,
    SEPARATORS,
    Ahead,
    Options,
    TableProblem,
    listed,
    place_of,
    problem_of,
    recognise,
)


class Table:
    """The rows of a CSV as texts by column, as they come."""

    def __init__(
        self,
        lines: Iterable[bytes],
        options: Options,
        *,
        note: Callable[[str], None],
        fix: str = FIX,
        refuse: Callable[[list[str], TableProblem], None] | None = None,
    ) -> None:
        """`lines` are in UTF-8. `note` gets what the user should know about the table. `refuse`
        gets the rows that do not fit the columns; without it, the first one ends the table. Raises
        TableProblem, NotText.
        """
        self._refuse = refuse
        self._note = note
        self._spell = options.spell
        csv.field_size_limit(FIELD_CHARS_MAX)
        text = _lines_with_newlines(_decoded(lines, fix))
        ahead = Ahead(text)
        self._layout = recognise(ahead, options)
        self._may_be_short = options.may_be_short
        self._text = chain(ahead.lines[self._layout.lines_before :], text)
        self.line = 0  # The first line of the latest row.
        self.names = [name for name in self._layout.names if name]
        self.may_lack_names = self._layout.may_lack_names
        if self._layout.note is not None:
            note(self._layout.note)

    def __iter__(self) -> Iterator[dict[str, str]]:
        """Raises TableProblem, NotText."""
        layout = self._layout
        names = layout.names
        width = len(layout.names)
        before = layout.lines_before
        is_plain = all(names)
        rows = csv.reader(
            self._text,
            delimiter=layout.separator,
            skipinitialspace=layout.skips_spaces,
            strict=True,
        )
        line = 1  # The first one of the row.
        # With one column, an empty line is a row whose cell is empty, unless no other row follows.
        blanks = 0
        try:
            for row in rows:
                if row and blanks:
                    for self.line in range(before + line - blanks, before + line):
                        yield {names[0]: ""}
                    blanks = 0
                self.line = before + line
                if not row:
                    blanks += width == 1
                elif len(row) == width and is_plain and row[0].strip():
                    yield dict(zip(names, row, strict=True))
                elif any(map(str.strip, row)) or width == 1:
                    # Spreadsheets write an empty row as separators only.
                    try:
                        fields = self._fitted(row, place_of(before + line, before + rows.line_num))
                    except TableProblem as problem:
                        if self._refuse is None:
                            raise
                        self._refuse(row, problem)
                    else:
                        yield fields
                line = rows.line_num + 1
        except csv.Error as error:
            raise problem_of(error, place_of(before + line, before + rows.line_num)) from None
        if blanks:
            self._note(
                f"the empty lines from line {before + line - blanks} to the end are left out; "
                'write "" for a row whose only cell is empty'
            )

    def _fitted(self, row: list[str], place: str) -> dict[str, str]:
        """The texts of a row that is not plain, by column.

        A column without a name is left out where it is empty. Raises TableProblem.
        """
        names = self._layout.names
        width = len(names)
        if any(row[width:]):
            raise TableProblem(f"{place}: {self._mismatch(row)}")
        if len(row) < width and any(names[len(row) :]) and not self._may_be_short:
            raise TableProblem(
                f"{place}: {self._mismatch(row)}; if the last ones are empty, "
                f"add {self._spell('short_rows')}"
            )
        row = row[:width] + [""] * (width - len(row))
        fields = [(name, text) for name, text in zip(names, row, strict=True) if name or text]
        unnamed = [text for name, text in fields if not name]
        if len(unnamed) > 1:
            raise TableProblem(
                f"{place}: {unnamed[0]!r} and {unnamed[1]!r} are in columns without a name; "
                f"say which line names them with {self._spell('header_line')}"
            )
        return dict(fields)

    def _mismatch(self, row: Sequence[str]) -> str:
        """Say that a row has another number of fields than there are columns."""
        names, separator = (
            self._layout.names,
            SEPARATORS.get(self._layout.separator, repr(self._layout.separator)),
        )
        count = f"{len(row)} field{'s' if len(row) > 1 else ''}"
        return (
            f"it has {count}, separated by {separator}, "
            f"for {len(names)} column{'s' if len(names) > 1 else ''} ({listed(names)})"
        )


def _decoded(lines: Iterable[bytes], fix: str) -> Iterator[str]:
    number = 0
    line = b""
    try:
        for line in lines:
            number += 1
            # Python's `csv` writes these on Windows.
            yield line.decode() if line[-3:] != b"\r\r\n" else line[:-3].decode() + "\n"
    except UnicodeDecodeError:
        decode_line(line, f"line {number}", fix=fix)


def _lines_with_newlines(text: Iterator[str]) -> Iterator[str]:
    r"""The same lines, also if rows end with \r and only line breaks in fields are \n, as Excel
    writes them on a Mac.
    """
    first = next(text, None)
    if first is None:
        return text
    names, end, _ = first.rstrip("\r\n").partition("\r")
    text = chain([first], text)
    if not end or names.count('"') % 2:  # A \r in quotation marks belongs to a name.
        return text
    return (
        each for line in text for each in re.findall(r"[^\n]*\n|[^\n]+", line.replace("\r", "\n"))
    )
