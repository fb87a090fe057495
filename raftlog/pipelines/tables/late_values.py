"""Starts a query or an export again if a value after the sample needs other columns."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from threading import Lock
from typing import Final

import pyarrow as pa

RESTARTS_MAX: Final = 10


class ReadAgain(Exception):
    """The columns have changed, so the rows that were read so far are void."""


class LateValues:
    """The records that the next attempt adds to the sample of each topic."""

    def __init__(self, restarts_max: int = RESTARTS_MAX) -> None:
        self.records: defaultdict[str, list[pa.RecordBatch]] = defaultdict(list)
        self._restarts_left = restarts_max
        self._is_void = False
        self._lock = Lock()  # DuckDB scans in its own threads.

    @property
    def may_restart(self) -> bool:
        return self._restarts_left > 0

    def begin_attempt(self) -> None:
        self._is_void = False

    def add(self, topic: str, raw: pa.RecordBatch) -> None:
        """Raise ReadAgain, unless it is too late for that."""
        with self._lock:
            if self._restarts_left:
                self._restarts_left -= 1
                self._is_void = True
                self.records[topic].append(raw)
                raise ReadAgain

    def forbid_restarts(self) -> None:
        """Make this attempt the last one. Raises ReadAgain if a scan has already given it up."""
        with self._lock:
            if self._is_void:
                raise ReadAgain
            self._restarts_left = 0


def with_restarts(export: Callable[[LateValues], None]) -> None:
    """Call `export` until its columns hold all values. It must leave nothing behind if it fails."""
    late = LateValues()
    while True:
        with suppress(ReadAgain):
            return export(late)
