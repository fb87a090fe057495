"""Records as CSV, for `consume --format csv` and the console's export."""

from __future__ import annotations

import re
from typing import Final

from raftlog.text.display import iso_time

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


def csv_record(record: Consumed) -> bytes:
    when = "" if record.timestamp_ms is None else iso_time(record.timestamp_ms)
    texts = (record.key or b"", record.value or b"", headers_text(record.headers))
    return csv_line(
        [
            str(record.partition),
            str(record.offset),
            when,
            *(cell(text.decode(errors="backslashreplace")) for text in texts),
        ]
    )


def cell(text: str) -> str:
    """Return the text, with an apostrophe before each part that could be run as a formula."""
    guarded = FORMULA.sub(r"\g<0>'", text)
    return f"'{guarded}" if text.startswith(("\t", "\r")) else guarded
