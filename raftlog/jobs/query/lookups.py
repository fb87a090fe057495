"""Gives a query the present rows of its tables and its files."""

from __future__ import annotations

from contextlib import ExitStack, closing
from typing import Final

from raftlog.jobs.runtime.retries import pause
from raftlog.jobs.runtime.work import PossiblyStale
from raftlog.records.reading.reader import Events
from raftlog.tables.client import TableClient

from .live_table import LiveTable
from .options import Options
from .query import Query

WAIT_S: Final = 0.2


class Lookups:
    """The tables are open until `stack` is closed. All methods raise ClientError."""

    def __init__(
        self, client: TableClient, query: Query, options: Options, events: Events, stack: ExitStack
    ) -> None:
        self.tables = [
            stack.enter_context(closing(LiveTable(client, name, query, options, events)))
            for name in query.tables
        ]
        self.problems: list[str] = []  # Why the result may be wrong at present.
        self._client = client
        self._query = query
        self._options = options
        self._events = events
        self._versions: list[int] = []

    def refresh(self) -> bool:
        """Read all that is new, and return True if anything has changed."""
        while awaited := self._read_tables():
            if self._options.until_end:
                raise PossiblyStale(f"the capture has not sent {awaited} yet; let it run")
            self._events.warn(f"waiting until the capture has sent {awaited}")
            pause(WAIT_S, self._events.polling)
        versions = [table.version for table in self.tables]
        is_changed = versions != self._versions
        self._versions = versions
        for table in self.tables if is_changed else ():
            self._query.use_table(table.topic.name, table.rows, table.content.usual_types)
        is_changed |= self._query.refresh_files()
        problems = [self._query.file_problem, *(table.find_problem() for table in self.tables)]
        if any(problems) and not self.problems:
            self._events.warn("; ".join(filter(None, problems)))
        self.problems = list(filter(None, problems))
        return is_changed

    def count_unread(self) -> int:
        """Return how many offsets the tables have gained since `refresh`. This reads no records."""
        return sum(
            max(kept.stop - table.position.offsets.get(number, 0), 0)
            for table in self.tables
            for number, kept in self._client.find(table.topic.name).offsets.items()
        )

    def _read_tables(self) -> str | None:
        free_bytes = self._options.memory_bytes
        for table in self.tables:
            table.refresh(free_bytes)
            free_bytes -= table.content.table.nbytes
        return next(filter(None, (table.awaited for table in self.tables)), None)
