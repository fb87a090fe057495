"""Output of all commands: tables on a terminal, aligned text in a pipe, JSON for programs."""

from __future__ import annotations

import json
import re
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, redirect_stderr, redirect_stdout, suppress
from typing import TYPE_CHECKING, Any, Final, TextIO

import typer

from raftlog.base.system.terminal import open_terminal, piped_answer
from raftlog.base.text.display import printable
from raftlog.base.text.passwords import without_passwords
from raftlog.base.text.pasting import lines_of, tidied
from raftlog.clients.connection.errors import ClientError, InvalidArgument
from raftlog.clients.connection.progress import Status

if TYPE_CHECKING:
    from rich.console import RenderableType
    from rich.live import Live

NUMBER: Final = re.compile(r"-?(\d+|\d{1,3}(,\d{3})+)(\.\d+)?( ([KMGT]i)?B|\+)?")
NO_VALUE: Final = "-"
COLUMN_GAP: Final = 3  # The width that a table needs between two columns.
COLUMNS_SHOWN_MIN: Final = 2
PADDED_WIDTH_MAX: Final = 300  # A longer value does not widen its column in the other rows.
STATUS_AFTER_S: Final = 1.0


def print_text(text: str = "", *, file: TextIO | None = None) -> None:
    """Print to standard output or to `file`.

    Control characters are escaped, also in a pipe: it often ends at a terminal.
    """
    print(printable(text), file=file or sys.stdout)


def print_error(message: str) -> None:
    """Print one line on standard error. Only a statement to paste gets a line of its own.

    Spaces within a line stay as they are: they may be part of a path or a command.
    """
    print_warning("raftlog: " + "\n".join(lines_of(message)))


def print_warning(text: str) -> None:
    """Print a line on standard error, without the passwords of URLs."""
    # In a log of both outputs, the line must follow what was printed before it.
    with suppress(OSError):  # The final flush reports that.
        sys.stdout.flush()
    print_text(tidied(without_passwords(text)), file=sys.stderr)


def print_json(data: Any) -> None:
    """Print one JSON document on one line."""
    print_text(json.dumps(data, ensure_ascii=False, separators=(", ", ": ")))


def print_table(
    columns: Sequence[str], rows: Sequence[Sequence[object]], *, title: str | None = None
) -> None:
    """Print a table on a terminal, aligned columns elsewhere.

    Columns of numbers are aligned to the right.

    On a narrow terminal, the last columns are left out, and named below the table.
    """
    if not sys.stdout.isatty():
        print_text(table_text(columns, rows))
        return
    cells, numeric = _cells(columns, rows)
    from rich.box import SIMPLE_HEAD
    from rich.console import Console
    from rich.table import Table

    console = Console(markup=False, highlight=False)
    widths = [max(map(len, column)) + COLUMN_GAP for column in zip(columns, *cells, strict=True)]
    count = len(columns)
    while count > COLUMNS_SHOWN_MIN and sum(widths[:count]) > console.width:
        count -= 1
    table = Table(
        title=title, title_justify="left", box=SIMPLE_HEAD, show_edge=False, pad_edge=False
    )
    for column, is_numeric in zip(columns[:count], numeric, strict=False):
        table.add_column(column, justify="right" if is_numeric else "left", overflow="fold")
    for row in cells:
        table.add_row(*row[:count])
    console.print(table)
    if count < len(columns):
        console.print(f"The terminal is too narrow for: {', '.join(columns[count:])}", style="dim")


def table_text(columns: Sequence[str], rows: Sequence[Sequence[object]]) -> str:
    """Return the rows as aligned columns, below their names."""
    cells, numeric = _cells(columns, rows)
    return _aligned([[column.upper() for column in columns], *cells], numeric)


def _cells(
    columns: Sequence[str], rows: Sequence[Sequence[object]]
) -> tuple[list[list[str]], list[bool]]:
    """Return the text of each cell, and whether each column has numbers."""
    cells = [[_cell(value) for value in row] for row in rows]
    return cells, [_is_numeric([row[i] for row in cells]) for i in range(len(columns))]


def print_rows(columns: Sequence[str], rows: Sequence[Mapping[str, Any]]) -> None:
    """Print a table of mappings. Each column is a key; its underscores are printed as spaces."""
    print_table(
        [column.replace("_", " ") for column in columns],
        [[row[column] for column in columns] for row in rows],
    )


def print_remark(text: str) -> None:
    """Print a warning of the library, after the name of the command."""
    print_warning(f"raftlog: {text}")


def print_list(columns: Sequence[str], rows: Sequence[Mapping[str, Any]], *, as_json: bool) -> None:
    """Print the rows as one JSON list, or these columns of them as a table."""
    if as_json:
        print_json(rows)
    else:
        print_rows(columns, rows)


def print_pairs(pairs: Mapping[str, object]) -> None:
    """Print `name  value` lines. On a terminal, long values continue below their start."""
    width = max(map(len, pairs)) + 2
    for name, value in pairs.items():
        line = f"{name.replace('_', ' ').ljust(width)}{_cell(value)}".rstrip()
        if sys.stdout.isatty():
            import textwrap

            line = textwrap.fill(
                line,
                terminal_width(),
                subsequent_indent=" " * width,
                break_long_words=False,
                break_on_hyphens=False,
            )
        print_text(line)


def terminal_width() -> int:
    import shutil  # This takes 10 ms.

    return shutil.get_terminal_size().columns


def is_at_terminal() -> bool:
    """True if a user can answer a question."""
    return sys.stdin is not None and sys.stdin.isatty()


def confirm(question: str, *, yes: bool) -> None:
    """Require consent to a step that can't be undone: `yes`, or the answer yes.

    Raises InvalidArgument if there is no answer, and ClientError if it is no.
    """
    if not yes and not _is_answered(question):
        raise InvalidArgument(f"{question} Without a terminal, confirm that with --yes")


def offer_to_stop(question: str, *, yes: bool) -> None:
    """Ask before a step that destroys nothing. Without an answer, the command continues.

    Raises ClientError if the answer is no.
    """
    if not yes:
        _is_answered(question)


def _is_answered(question: str) -> bool:
    """Return False if nobody answers. Raises ClientError if the answer is no."""
    if is_at_terminal():
        with _prompting_at_terminal():
            if not typer.confirm(printable(question), err=True):
                raise ClientError("nothing was done")
        return True
    answer = piped_answer()
    if answer is False:
        raise ClientError(
            "nothing was done, because the answer on standard input is no; --yes ignores it"
        )
    return answer is True


@contextmanager
def _prompting_at_terminal() -> Iterator[None]:
    """Show a prompt where the user types, also if the output goes to a file or a pipe."""
    sys.stdout.flush()  # The question may be about this output.
    with ExitStack() as stack:
        if not sys.stderr.isatty():
            with suppress(OSError):  # After `su`, the terminal belongs to another user.
                stack.enter_context(redirect_stderr(stack.enter_context(open_terminal())))
        stack.enter_context(redirect_stdout(sys.stderr))  # typer prints a part of it there.
        yield


@contextmanager
def progress_bar(*, total: float | None) -> Iterator[Callable[[float, str], None]]:
    """Show a progress bar and the time that is left, if standard error is a terminal.

    Yields a function that sets the completed part and the text. Without a total, the bar only shows
    that the command is working.
    """
    if not sys.stderr.isatty():
        yield lambda _completed, _text: None
        return
    from rich.console import Console
    from rich.progress import (
        BarColumn,
        Progress,
        TextColumn,
        TimeElapsedColumn,
        TimeRemainingColumn,
    )

    times = (TimeElapsedColumn(),) if total is None else (TimeRemainingColumn(), TextColumn("left"))
    columns = (TextColumn("{task.fields[text]}"), BarColumn(), *times)
    # rich prints standard output above the bar. That would take it away from a pipe.
    with Progress(
        *columns, console=Console(stderr=True), transient=True, redirect_stdout=sys.stdout.isatty()
    ) as bar:
        task = bar.add_task("", total=total, text="")
        if total is not None:
            # The time that is left is estimated from the first progress on, which may come late.
            bar.update(task, completed=total * 1e-9)
        yield lambda completed, text: bar.update(task, completed=completed, text=text)


class StatusLine(Status):
    """A line on the terminal that says what a command waits for, if that takes long.

    Call `clear` before printing anything else.
    """

    def __init__(self, *, enabled: bool = True) -> None:
        self._is_enabled = enabled and sys.stderr.isatty()
        self._is_shown = False
        self._quiet_since_s = time.monotonic()

    def show(self, text: str) -> None:
        """Show the text if there was no other output for a second."""
        if self._is_enabled and time.monotonic() - self._quiet_since_s > STATUS_AFTER_S:
            sys.stderr.write(f"\r{printable(text)[: terminal_width() - 1]}\x1b[K")
            sys.stderr.flush()
            self._is_shown = True

    def clear(self) -> None:
        self._quiet_since_s = time.monotonic()
        if self._is_shown:
            sys.stderr.write("\r\x1b[K")
            sys.stderr.flush()
            self._is_shown = False


class LiveDisplay:
    """Draws and redraws a part of the terminal, at most every `refresh_s` unless it is forced."""

    def __init__(self, render: Callable[[], RenderableType], *, refresh_s: float) -> None:
        self._render = render
        self._refresh_s = refresh_s
        self._drawn_s = float("-inf")
        self._live: Live | None = None

    def draw(self, *, force: bool = False) -> None:
        if time.monotonic() - self._drawn_s < self._refresh_s and not force:
            return
        if self._live is None:
            from rich.live import Live

            self._live = Live(auto_refresh=False)
            self._live.start()
        self._drawn_s = time.monotonic()
        self._live.update(self._render(), refresh=True)

    def close(self) -> None:
        if self._live is not None:
            self.draw(force=True)
            self._live.stop()


def _cell(value: object) -> str:
    """Return a value as one line, so that a name with a line break can't look like another row."""
    if isinstance(value, (list, tuple)):
        value = ",".join(map(str, value)) or None
    if value is None:
        return NO_VALUE
    return printable(str(value)).replace("\n", "\\u000a").replace("\t", "\\u0009")


def _is_numeric(cells: Sequence[str]) -> bool:
    values = [cell for cell in cells if cell != NO_VALUE]
    return bool(values) and all(map(NUMBER.fullmatch, values))


def _aligned(lines: Sequence[Sequence[str]], numeric: Sequence[bool]) -> str:
    widths = [
        max((len(cell) for cell in column if len(cell) <= PADDED_WIDTH_MAX), default=0)
        for column in zip(*lines, strict=True)
    ]
    padded = (
        [
            cell.rjust(width) if right else cell.ljust(width)
            for cell, width, right in zip(line, widths, numeric, strict=True)
        ]
        for line in lines
    )
    return "\n".join("  ".join(line).rstrip() for line in padded)
