"""The file of `produce --rejects`: input that was refused, to be corrected and sent again."""

from __future__ import annotations

import csv
import io
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, Self

from raftlog.base.text.display import counted
from raftlog.clients.connection.errors import file_errors

PROBLEMS_REPORTED_MAX: Final = 20


class RefusedLines:
    """Takes the lines that can't be sent, so that reading continues. This class drops them."""

    keeps_lines = False  # If not, a reader need not prepare the line of each record.

    def begin(self, header: bytes) -> None:
        """Take the line that names the columns of a CSV."""

    def add(self, line: bytes, problem: str) -> None:
        """Take a line, and the reason why it is refused."""


class Rejects(RefusedLines):
    """Writes the refused lines as they were in the input.

    Use it as a context manager. If no line was refused, it deletes the file at the end.
    """

    keeps_lines = True

    def __init__(self, path: Path, *, warn: Callable[[str], None]) -> None:
        """Create the file.

        Raises ClientError if it exists, because it may be the input or hold an earlier run's lines.
        """
        self.path = path
        self._warn = warn
        self.count = 0
        with file_errors(path):
            self._file = path.open("xb")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._file.close()
        if not self.count:
            self.path.unlink(missing_ok=True)

    def begin(self, header: bytes) -> None:
        """Write the line that names the columns of a CSV."""
        self._file.write(header)

    def add(self, line: bytes, problem: str) -> None:
        """Keep a line. The first problems go to `warn`."""
        self.count += 1
        if self.count <= PROBLEMS_REPORTED_MAX:
            self._warn(problem)
        self._file.write(line.rstrip(b"\r\n") + b"\n")

    def __str__(self) -> str:
        return f"{counted(self.count, 'line')} refused, see {self.path}"


def csv_line(row: Sequence[str], separator: str = ",") -> bytes:
    text = io.StringIO()
    csv.writer(text, delimiter=separator).writerow(row)
    return text.getvalue().encode()
