"""Reads the rows of a CSV file, as spreadsheets, databases and people write it.

table_layout.py detects the separator and the line that names the columns.
"""

from __future__ import annotations

import csv
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain
from operator import ne
from typing import Final

from .decoding import FIX, decode_line
from .display import counted
from .formulas import unguarded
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

# A group of rows ends at either limit.
GROUP_ROWS_MAX: Final = 512
GROUP_BYTES_MAX: Final = 256 * 1024

type Cells = dict[str, str]  # The texts of a row by column.


class Table:
    """The rows of a CSV file. Iterating yields each row as it arrives, as strings by column.

    Names and cells lose the apostrophes that guard them against formulas.
    """

    def __init__(
        self,
        lines: Iterable[bytes],
        options: Options,
        *,
        note: Callable[[str], None],
        fix: str = FIX,
        refuse: Callable[[list[str], TableProblem], None] | None = None,
        can_name_columns: bool = True,
    ) -> None:
        """Read the first lines, and detect the layout.

        Args:
            lines: The lines in UTF-8.
            note: Called with remarks for the user about the table.
            fix: The advice for a line that is not UTF-8.
            refuse: Called with each row that does not fit the columns. Without it, the first such
                row raises TableProblem.
            can_name_columns: The user has an option for the names, which a note may suggest.

        Raises:
            TableProblem: The layout is invalid or ambiguous.
            NotText: A line is not text.
        """
        self._refuse = refuse
        self._note = note
        self._spell = options.spell
        csv.field_size_limit(FIELD_CHARS_MAX)
        self._read_bytes = 0
        self._last_line = ""
        self._has_apostrophe = False  # Most files have none, and need no search for guards.
        self._unguarded_count = 0
        text = _lines_with_newlines(self._decoded(lines, fix))
        ahead = Ahead(text)
        self._layout = recognise(ahead, options)
        self.written_names = [name for name in self._layout.names if name]
        if options.names is None:
            self._layout = self._layout._replace(names=self._unguarded(self._layout.names))
        self._may_be_short = options.may_be_short
        self._text = chain(ahead.lines[self._layout.lines_before :], text)
        self.line = 0  # The first line of the latest row.
        self._row: list[str] = []
        self.names = [name for name in self._layout.names if name]
        self.separator = self._layout.separator
        self.may_lack_names = self._layout.may_lack_names
        if (self.may_lack_names or self._layout.has_doubtful_names) and can_name_columns:
            note(f"{self._layout.note}; if it is a record, name them with {self._spell('columns')}")
        elif self._layout.note is not None:
            note(self._layout.note)

    def __iter__(self) -> Iterator[Cells]:
        """Yield the rows. Raises TableProblem, NotText."""
        layout = self._layout
        names = layout.names
        width = len(layout.names)
        before = layout.lines_before
        is_plain = all(names)
        rows = csv.reader(
            self._noting_lines(),
            delimiter=layout.separator,
            skipinitialspace=layout.skips_spaces,
            strict=True,
        )
        line = 1  # The first line of the current row.
        # With one column, an empty line is a row whose cell is empty, unless no other row follows.
        blanks = 0
        try:
            for written in rows:
                row = self._unguarded(written) if self._has_apostrophe else written
                if row and blanks:
                    self._row = [""]
                    for self.line in range(before + line - blanks, before + line):
                        yield {names[0]: ""}
                    blanks = 0
                self.line = before + line
                self._row = written
                if not row:
                    blanks += width == 1
                elif len(row) == width and is_plain and row[0].strip():
                    yield dict(zip(names, row))  # noqa: B905  `strict` would take a third longer.
                # Spreadsheets write an empty row as separators only. Such a row is skipped.
                elif any(map(str.strip, row)) or width == 1 or '"' in self._last_line:
                    try:
                        fields = self._fitted(row, place_of(before + line, before + rows.line_num))
                    except TableProblem as problem:
                        if self._refuse is None:
                            raise
                        self._refuse(written, problem)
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
        if self._unguarded_count:
            cells = counted(self._unguarded_count, "cell")
            self._note(f"removed the apostrophe that guards against a formula from {cells}")

    @property
    def written_row(self) -> list[str]:
        """The cells of the latest row as the file has them, for each of the `names`."""
        cells = dict(zip(self._layout.names, self._row, strict=False))
        return [cells.get(name, "") for name in self.names]

    def groups(self) -> Iterator[tuple[list[Cells], list[int]]]:
        """Yield many rows at a time, with the numbers of their first lines.

        It waits for further rows, so it does not suit a pipe. An error is raised after the rows
        before it.
        """
        rows: list[Cells] = []
        numbers: list[int] = []
        end_bytes = GROUP_BYTES_MAX
        try:
            for row in self:
                rows.append(row)
                numbers.append(self.line)
                if len(rows) == GROUP_ROWS_MAX or self._read_bytes >= end_bytes:
                    yield rows, numbers
                    rows = []
                    numbers = []
                    end_bytes = self._read_bytes + GROUP_BYTES_MAX
        except Exception:
            if rows:
                yield rows, numbers
            raise
        if rows:
            yield rows, numbers

    def _noting_lines(self) -> Iterator[str]:
        for line in self._text:
            self._last_line = line
            yield line

    def _unguarded(self, cells: Sequence[str]) -> list[str]:
        texts = list(map(unguarded, cells))
        if texts != cells:
            self._unguarded_count += sum(map(ne, texts, cells, strict=True))
        return texts

    def _decoded(self, lines: Iterable[bytes], fix: str) -> Iterator[str]:
        number = 0
        line = b""
        has_two_returns = False
        try:
            for line in lines:
                number += 1
                self._read_bytes += len(line)
                text = line.decode()
                if "'" in text:
                    self._has_apostrophe = True
                # On Windows, Python's `csv` can end each line with two carriage returns.
                if number == 1:
                    has_two_returns = text.endswith("\r\r\n")
                yield text[:-3] + "\n" if has_two_returns and text.endswith("\r\r\n") else text
        except UnicodeDecodeError:
            decode_line(line, f"line {number}", fix=fix)  # This raises NotText with the reason.

    def _fitted(self, row: list[str], place: str) -> Cells:
        """Return the cells by column, for a row that is short or long, or has unnamed columns.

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
            first, second = unnamed[:2]
            raise TableProblem(
                f"{place}: {first!r} and {second!r} are in columns without a name; "
                f"say which line names them with {self._spell('header_line')}"
            )
        return dict(fields)

    def _mismatch(self, row: Sequence[str]) -> str:
        """Return the message for a row with too many or too few fields."""
        names = self._layout.names
        separator = SEPARATORS.get(self._layout.separator, repr(self._layout.separator))
        count = f"{len(row)} field{'s' if len(row) > 1 else ''}"
        return (
            f"it has {count}, separated by {separator}, "
            f"for {len(names)} column{'s' if len(names) > 1 else ''} ({listed(names)})"
        )


def _lines_with_newlines(text: Iterator[str]) -> Iterator[str]:
    r"""Return the lines, split at \r too if that is how the rows end.

    Excel on a Mac ends rows with \r, and writes \n only for line breaks in fields.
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
