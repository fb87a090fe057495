"""Decides when a table whose rows have changed without events is read again."""

from __future__ import annotations

import time
from typing import Final

from .catalog import Table
from .database import Database

# A deployment runs its migrations one after the other. One snapshot after the last is enough.
SETTLE_S: Final = 10.0
SETTLE_S_MAX: Final = 300.0  # A table that keeps changing is read after this time.
# A snapshot delays the changes of all tables, and sends each row again. Above this size on the
# database's disk, the operator chooses the time.
TABLE_BYTES_MAX: Final = 1024**3


class Rereads:
    """The tables of one attempt that wait for a snapshot. Methods raise psycopg.Error."""

    def __init__(self, database: Database, *, waits: bool) -> None:
        self.too_large: set[str] = set()
        self._database = database
        self._waits = waits
        self._first_change_s: dict[str, float] = {}
        self._last_change_s: dict[str, float] = {}

    def note_change(self, name: str) -> None:
        self._last_change_s[name] = time.monotonic()

    def forget(self, name: str) -> None:
        self.too_large.discard(name)
        self._first_change_s.pop(name, None)
        self._last_change_s.pop(name, None)

    def is_small(self, table: Table) -> bool:
        """True if the table would be read again unasked."""
        size_bytes = self._database.size_of(table) or self._database.estimated_size_of(table)
        return size_bytes <= TABLE_BYTES_MAX

    def is_due(self, table: Table) -> bool:
        """Call this regularly for each table that needs a snapshot. It updates `too_large`."""
        size_bytes = self._database.size_of(table)
        if size_bytes is None:  # A migration has locked it.
            return False
        if size_bytes > TABLE_BYTES_MAX:
            self.too_large.add(table.name)
            return False
        self.too_large.discard(table.name)
        now_s = time.monotonic()
        quiet_s = now_s - self._last_change_s.setdefault(table.name, now_s)
        waited_s = now_s - self._first_change_s.setdefault(table.name, now_s)
        return not self._waits or quiet_s >= SETTLE_S or waited_s >= SETTLE_S_MAX
