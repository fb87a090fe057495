"""Records as CSV, and the rule of all CSV exports: a user's text must not become a formula."""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from raftlog.base.text.display import counted, iso_time

from .output_formats import headers_text
from .record_types import Consumed
from .rejects import csv_line

CSV_HEADER: Final = csv_line(("partition", "offset", "timestamp", "key", "value", "headers"))
# The start of a cell that a spreadsheet would run as a formula. In some locales, spreadsheets begin
# a new cell after a semicolon or a tab, and a new row after a line break, even within quotes.
FORMULA: Final = re.compile(
    r'(?:^|[;\t\r\n])(?=[^\S\t\r\n]*+"*+[^\S\t\r\n'
    r"]*+(?:[=+@]|-(?![0-9][0-9.,]*+(?:[eE][+-]?[0-9]++)?(?:[;\t\r\n]|\Z))))"
)
# Finds all texts that `cell` changes, and a few others. Arrow's engine can run it on whole columns.
MAY_BE_FORMULA: Final = r"^[\t\r]|(^|[;\t\r\n])[^0-9A-Za-z]*[=+@-]"


def cell(text: str) -> str:
    """Return the text, with an apostrophe before each part that could be run as a formula."""
    guarded = FORMULA.sub(r"\g<0>'", text)
    return f"'{guarded}" if text.startswith(("\t", "\r")) else guarded


@dataclass
class CellGuard:
    """Applies `cell` to the texts of one export, unless it `is_exact`, and counts the changes."""

    is_exact: bool = False
    count: int = 0

    def __call__(self, text: str) -> str:
        guarded = text if self.is_exact else cell(text)
        self.count += len(guarded) != len(text)
        return guarded

    def report(self, note: Callable[[str], None]) -> None:
        """Say how many cells were changed since the last report, if any."""
        if self.count:
            note(
                f"put an apostrophe into {counted(self.count, 'cell')} that a spreadsheet would "
                "run as a formula; --exact-text leaves it out"
            )
        self.count = 0


def csv_record(record: Consumed, guard: Callable[[str], str] = cell) -> bytes:
    when = "" if record.timestamp_ms is None else iso_time(record.timestamp_ms)
    texts = (record.key or b"", record.value or b"", headers_text(record.headers))
    return csv_line(
        [
            str(record.partition),
            str(record.offset),
            when,
            *(guard(text.decode(errors="backslashreplace")) for text in texts),
        ]
    )
