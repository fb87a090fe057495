"""Records as CSV, and the count of the cells that an export guards against formulas."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from raftlog.base.text.display import counted, iso_time
from raftlog.base.text.formulas import guarded, unguarded

from .output_formats import headers_text
from .record_types import Consumed
from .rejects import csv_line

CSV_HEADER: Final = csv_line(("partition", "offset", "timestamp", "key", "value", "headers"))


@dataclass
class CellGuard:
    """Guards the texts of one export against formulas, unless it `is_exact`.

    It counts the changed cells. If it is exact, it counts those that a reader would change.
    """

    is_exact: bool = False
    count: int = 0

    def __call__(self, text: str) -> str:
        changed = unguarded(text) if self.is_exact else guarded(text)
        self.count += len(changed) != len(text)
        return text if self.is_exact else changed

    def report(self, note: Callable[[str], None]) -> None:
        """Say how many cells were counted since the last report, if any."""
        cells = counted(self.count, "cell")
        if self.count and self.is_exact:
            note(
                f"raftlog would read {cells} without the apostrophe before a formula; "
                "to read this file back unchanged, leave out --exact-text"
            )
        elif self.count:
            note(
                f"put an apostrophe into {cells} that a spreadsheet would run as a formula; "
                "raftlog removes it when it reads the file, and --exact-text leaves it out"
            )
        self.count = 0


def csv_record(record: Consumed, guard: Callable[[str], str] = guarded) -> bytes:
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
