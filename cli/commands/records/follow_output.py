"""Shows the rows of `raftlog sql --follow`. It needs the packages of the extra `tables`."""

from __future__ import annotations

import shutil
import sys
from collections.abc import Sequence
from typing import Final

import pyarrow as pa
from rich.text import Text

from raftlog.base.text.display import counted
from raftlog.clients.connection.progress import Status
from raftlog.clients.records.text.csv_output import CellGuard
from raftlog.pipelines.jobs.query.output import BadRecord, Firsts, Output
from raftlog.pipelines.jobs.query.position import Position
from raftlog.pipelines.tables.rows import texts_of
from raftlog.pipelines.tables.scan import Topic

from ...terminal.output import LiveDisplay, print_text, table_text
from .table_output import print_batches

SPARE_LINES: Final = 3  # For the heading, a note and the prompt.


class Screen(Output):
    """Prints the rows of each step. On a terminal, it redraws the newest windows instead."""

    def __init__(self, form: str, guard: CellGuard | None = None) -> None:
        self._guard = guard or CellGuard()
        self._form = form
        self._position: Position | None = None
        self._parts: list[pa.Table] = []
        self._names: list[str] = []  # The columns that were printed last.
        self._heading = ""  # The last one that was printed.
        self._redraws = form == "table" and sys.stdout.isatty()
        self._windows: dict[int, pa.Table] = {}  # Those that are shown, by their starts.
        self._display = LiveDisplay(self._render, refresh_s=0)

    def start(self, source: Topic, fingerprint: str) -> Position | None:
        self._parts = []
        self._windows = {}  # The next rows may have other types.
        return self._position

    def add(self, rows: pa.Table) -> None:
        self._parts.append(rows)

    def replace(self, start_ms: int, rows: pa.Table, firsts: Firsts) -> int:
        if self._redraws:
            self._windows[start_ms] = rows
        else:
            self._parts.append(rows)
        return 0

    def commit(self, position: Position, bad: Sequence[BadRecord]) -> None:
        self._position = position
        if parts := [part for part in self._parts if len(part)]:
            rows = pa.concat_tables(parts)
            if self._form == "table":
                self._print_table(rows)
            else:
                has_header = rows.schema.names != self._names
                print_batches(
                    rows.to_reader(), self._form, Status(), self._guard, has_header=has_header
                )
            sys.stdout.flush()
            self._names = rows.schema.names
        self._parts = []
        if self._windows:
            self._display.draw()

    def close(self) -> None:
        self._display.close()

    def _print_table(self, rows: pa.Table) -> None:
        """Continue the table. Its heading is repeated only if the columns have moved."""
        heading, _, body = _text_of(rows).partition("\n")
        print_text(body if heading == self._heading else f"{heading}\n{body}")
        self._heading = heading

    def _render(self) -> Text:
        """Return the newest windows that fit the terminal, and forget the others."""
        line_count = max(shutil.get_terminal_size().lines - SPARE_LINES, 1)
        room = line_count
        shown: dict[int, pa.Table] = {}
        for start_ms in sorted(self._windows, reverse=True):
            rows = self._windows[start_ms]
            if shown and len(rows) > room:
                break
            shown[start_ms] = rows
            room -= max(len(rows), 1)
        self._windows = shown
        rows = pa.concat_tables(reversed(shown.values()))
        text = _text_of(rows[:line_count])
        if len(rows) > line_count:
            text += f"\nThe terminal is too short for {counted(len(rows) - line_count, 'row')}"
        return Text(text, no_wrap=True, overflow="ellipsis")


def _text_of(rows: pa.Table) -> str:
    cells = [
        row for part in rows.to_batches() for row in zip(*map(texts_of, part.columns), strict=True)
    ]
    return table_text(rows.schema.names, cells)
