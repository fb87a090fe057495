"""The output of `raftlog consume`: records on standard output, and a status line on a terminal."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Generator, Sequence
from contextlib import closing, suppress
from typing import Final

from raftlog.base.system.pipes import Delivery, check_reader
from raftlog.base.text.display import printable
from raftlog.clients.connection.errors import InvalidArgument
from raftlog.clients.connection.interrupts import Interrupts
from raftlog.clients.records.consuming import ConsumeOptions
from raftlog.clients.records.record_reader.reader import (
    DELIVERY_WAIT_S,
    POLL_S,
    Chunk,
    Events,
    Reader,
)
from raftlog.clients.records.share_groups.share_reader import ShareReader
from raftlog.clients.records.text.csv_output import CSV_HEADER, CellGuard, csv_record
from raftlog.clients.records.text.output_formats import (
    Format,
    compile_format,
    json_lines,
    printable_bytes,
)
from raftlog.clients.records.text.record_types import Consumed

from ...terminal.output import StatusLine, print_error

PRETTY: Final = r"%J\n"
JSON_FORMS: Final = ("json", "jsonl", "ndjson")  # Values of --format that mean --json.
# A share group can't take an acknowledgement back. So for this long in all, it also waits for the
# reader of a pipe to show whether it ends after the records that it has taken.
READER_WAIT_S: Final = 1.0
COLOURED_BYTES_MAX: Final = 100_000
# The time to colour an unterminated string grows with the square of its length.
COLOURED_LINE_BYTES_MAX: Final = 2_000


class Printer(Events):
    """Prints what a reader yields, until its end or Ctrl-C."""

    def __init__(
        self,
        write: Format,
        waiting_for: Callable[[], str],
        options: ConsumeOptions,
    ) -> None:
        self._write = write
        self._options = options
        self._printed = 0
        self._printed_bytes = 0
        self._delivery = Delivery()
        self._share_wait_s = READER_WAIT_S
        self._waiting_for = waiting_for
        self._status = StatusLine()
        # The program that reads our output may have stopped reading.
        self._interrupts = Interrupts(is_impatient=True)

    def print_all(self, chunks: Generator[Chunk]) -> bool:
        """Print the records. Return True at their end, and False after Ctrl-C.

        Raises an OSError if the reader of the pipe has ended first.
        """
        try:
            with self._interrupts, closing(chunks):
                for chunk in chunks:
                    self._status.clear()
                    self._print(self._write(chunk))
                    self._printed += len(chunk)
        except KeyboardInterrupt:
            return False
        finally:
            self._status.clear()
        return True

    def _print(self, text: bytes) -> None:
        # If the output is unbuffered, a signal can end a write early.
        while text:
            size_bytes = sys.stdout.buffer.write(text)
            self._printed_bytes += size_bytes
            text = text[size_bytes:]

    def polling(self) -> None:
        self._interrupts.check()
        check_reader()  # A quiet topic must not outlast `| head`.
        self._status.show(self._waiting_for())

    def flush(self) -> None:
        sys.stdout.buffer.flush()
        self.written_bytes = self._printed_bytes
        if self._options.share_group is not None:
            self._await_delivery()

    def delivered_bytes(self, *, wait_s: float = 0) -> int:
        # The reader is expected to end after --count records, and at Ctrl-C, which it gets too.
        may_end = (
            self._printed == self._options.count
            or self._interrupts.last_signal is not None
            or self._share_wait_s <= 0
        )
        return self._delivery.wait(self.written_bytes, wait_s=wait_s, reader_may_end=may_end)

    def delivering(self) -> None:
        self._interrupts.check()
        try:
            check_reader()
        except BrokenPipeError:
            if self.delivered_bytes() < self.written_bytes:
                raise

    def _await_delivery(self) -> None:
        """Return when a share group may acknowledge the printed records, or raise."""
        began_s = time.monotonic()
        while self.delivered_bytes(wait_s=POLL_S) < self.written_bytes:
            if self._interrupts.last_signal is None:
                self.delivering()
            elif self.delivered_bytes(wait_s=DELIVERY_WAIT_S) < self.written_bytes:
                raise KeyboardInterrupt
        self._share_wait_s -= time.monotonic() - began_s

    def outage(self) -> None:
        self._status.clear()
        print_error("no broker can be reached, still trying")

    def gap(self, problem: str) -> None:
        print_error(f"{problem}; continuing at the start of the partition")

    def cut_off(self, problem: str) -> None:
        print_error(f"{problem}; going back there")

    def warn(self, problem: str) -> None:
        print_error(problem)

    def too_slow(self, problem: str) -> None:
        print_error(problem)


def leave(reader: Reader | ShareReader) -> None:
    """Close a reader. Ctrl-C does not stop it from leaving its group."""
    with suppress(KeyboardInterrupt), Interrupts():
        reader.close()


def writer(form: str | None, *, pretty: bool, as_json: bool, guard: CellGuard) -> Format:
    """Return the function that turns records into output. Raises InvalidArgument."""
    if sum((form is not None, pretty, as_json)) > 1:
        raise InvalidArgument("--format, --pretty and --json exclude each other")
    for_terminal = sys.stdout.isatty()
    if form is not None and form.lower() == "csv":
        return csv_writer(guard, for_terminal=for_terminal)
    if as_json or (form is not None and form.lower() in JSON_FORMS):
        return printable_json_lines if for_terminal else json_lines
    if form is not None and len(form) > 1 and form.replace("-", "").isalnum():
        print_error(
            f"warning: --format {form} prints this word for each record; use csv, json, "
            "or a text with fields, such as '%k %v\\n'"
        )
    return compile_format(
        PRETTY if pretty else form or r"%v\n",
        for_terminal=for_terminal,
        colour=coloured_json if for_terminal else bytes,
    )


def printable_json_lines(records: Sequence[Consumed]) -> bytes:
    return printable(json_lines(records).decode()).encode()


def csv_writer(guard: CellGuard, *, for_terminal: bool) -> Format:
    """Return a function that formats records as CSV. Its first result includes the header."""
    before = iter([CSV_HEADER])

    def write(records: Sequence[Consumed]) -> bytes:
        lines = next(before, b"") + b"".join([csv_record(record, guard) for record in records])
        return printable_bytes(lines.replace(b"\r\n", b"\n")) if for_terminal else lines

    return write


def coloured_json(text: bytes) -> bytes:
    """Return JSON with terminal colours, unless it is too large. NO_COLOR=1 switches them off."""
    if len(text) > COLOURED_BYTES_MAX or max(map(len, text.split(b"\n"))) > COLOURED_LINE_BYTES_MAX:
        return text
    from rich.console import Console
    from rich.highlighter import JSONHighlighter

    console = Console(force_terminal=True, color_system="standard")
    with console.capture() as capture:
        console.print(JSONHighlighter()(text.decode()), end="", soft_wrap=True)
    return capture.get().encode()
