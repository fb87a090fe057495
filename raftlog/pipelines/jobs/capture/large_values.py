"""Reads the large values that PostgreSQL leaves out of an UPDATE that does not change them.

Compaction keeps only the newest event of a key, so that event must have the whole row. The table
has only the row as it is now. Its values are used if its other columns are those of the event, so
an event never mixes two versions of a row. Otherwise a later event follows, which gets them.

An event with placeholders is a `Gap` until it is filled. If the table is locked or has just lost a
column, it stays unfilled. Its key is committed with it, and a later step of the snapshots sends
that row again.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping
from typing import Final

import psycopg
from psycopg import errors, sql

from raftlog.clients.connection.errors import Unreachable

from .catalog import Table
from .column_names import numbers_by_name
from .connections import Connection, is_temporary, reason_of
from .database import short_lock_timeout
from .events import BATCH_BYTES_MAX, Batch, Gap, TableEvents
from .pgoutput import Row
from .tables import FollowedTables
from .visibility import wait_until_visible

GAPS_MAX: Final = 200  # For one query.


class LargeValues:
    """Fills the gaps of a batch. Methods raise Unreachable and psycopg.Error."""

    def __init__(self, connection: Connection, tables: FollowedTables, batch: Batch) -> None:
        # How many gaps may wait. It follows the size of the values, which bounds the memory.
        self.gaps_max = 1
        self._connection = connection
        self._tables = tables
        self._batch = batch

    def fill(self, on_wait: Callable[[], object]) -> None:
        gaps = self._batch.gaps
        if not gaps:
            return
        wait_until_visible(self._connection, {gap.xid for gap in gaps}, on_wait)
        by_table: defaultdict[TableEvents, list[Gap]] = defaultdict(list)
        for gap in gaps:
            by_table[gap.events].append(gap)
        size_before = self._batch.size_bytes
        for events, its_gaps in by_table.items():
            self._fill_table(events, its_gaps)

        if added_bytes := self._batch.size_bytes - size_before:
            fitting_count = BATCH_BYTES_MAX * len(gaps) // abs(added_bytes)
            self.gaps_max = max(min(fitting_count, 2 * self.gaps_max, GAPS_MAX), 1)
        else:
            self.gaps_max = min(self.gaps_max + 1, GAPS_MAX)
        gaps.clear()

    def _fill_table(self, events: TableEvents, gaps: list[Gap]) -> None:
        table = self._tables.surveyed(events.table)
        texts = [events.texts_of(gap) for gap in gaps]
        keys = [tuple(sent[column] for column in events.table.key) for sent in texts]
        rows = None
        try:
            if table is not None:
                rows = self._current_rows(table, _present_names(events, table), set(keys))
        except errors.LockNotAvailable, errors.UndefinedColumn:
            self._tables.note_unfilled(events.table.name, keys)
            return
        except psycopg.Error as error:
            if is_temporary(error):
                raise Unreachable(
                    f"can't read the large values of {events.table.name}: {reason_of(error)}"
                ) from None
        if rows is None:
            self._tables.note_other_columns(events.table)
            return
        for gap, key, sent in zip(gaps, keys, texts, strict=True):
            row = rows.get(key)
            is_same = row is not None and all(row[name] == sent[name] for name in row.keys() & sent)
            if row is None or not is_same:
                events.leave_gap(gap)
            elif not events.fill_gap(gap, row):
                self._tables.note_other_columns(events.table)

    def _current_rows(
        self, table: Table, columns: Mapping[str, str], keys: set[tuple[str, ...]]
    ) -> dict[tuple[str, ...], Row]:
        """Return the texts of rows by key. `columns` is the result of `_present_names`."""
        query = sql.SQL("SET LOCAL search_path = {}; {}{}").format(
            sql.SQL(table.search_path),
            table.select(map(sql.Identifier, columns.values())),
            table.where_key_in(keys),
        )
        with short_lock_timeout(self._connection):
            cursor = self._connection.execute(query)
        cursor.nextset()
        result = cursor.pgresult
        assert result is not None
        rows = {}
        for number in range(result.ntuples):
            row: Row = {}
            for place, column in enumerate(columns):
                value = result.get_value(number, place)
                row[column] = None if value is None else value.decode()
            rows[tuple(row[column] for column in table.root.key)] = row
        return rows


def _present_names(events: TableEvents, table: Table) -> dict[str, str]:
    """Return the name in the last survey for each column of the events, unless it was dropped."""
    numbers = numbers_by_name(events.table)
    names = {}
    for name in events.shown:
        if name in table.declarations or name not in numbers:
            names[name] = name
        elif (renamed := table.shape.columns.get(numbers[name])) is not None:
            names[name] = renamed.name
    return names
