"""Leaves out the start of an input, to continue an import that has stopped."""

from __future__ import annotations

from collections.abc import Iterator

from raftlog.base.text.display import counted
from raftlog.clients.connection.errors import ClientError

from .record_types import Record
from .rejects import RefusedLines


class Skipping(RefusedLines):
    """Drops the first `count` records of an input, whether they are valid or refused.

    Refused ones count, so that a number means the same place after the input is corrected.
    """

    def __init__(self, count: int, rejects: RefusedLines | None) -> None:
        self._count = count
        self._left = count
        self._rejects = rejects
        self.keeps_lines = rejects is not None and rejects.keeps_lines

    def begin(self, header: bytes) -> None:
        if self._rejects is not None:
            self._rejects.begin(header)

    def add(self, line: bytes, problem: str) -> None:
        if self._left:
            self._left -= 1
        elif self._rejects is None:
            raise ClientError(problem)
        else:
            self._rejects.add(line, problem)

    def rest_of(self, records: Iterator[Record]) -> Iterator[Record]:
        """Yield the records after the skipped ones. Raises ClientError if there are too few."""
        for record in records:
            if self._left:
                self._left -= 1
            else:
                yield record
        if self._left:
            found = counted(self._count - self._left, "record")
            raise ClientError(f"the input has only {found}, so {self._count:,} can't be skipped")
