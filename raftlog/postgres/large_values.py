"""Reads the large values that PostgreSQL leaves out of an UPDATE that does not change them.

Compaction keeps only the newest event of a key, so that event must have the whole row. The table
has only the row as it is now. Its values are used if its other columns are those of the event, so
an event never mixes two versions of a row. Otherwise a later event follows, which gets them.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import Final

import psycopg
from psycopg import sql

from raftlog.client.errors import Unreachable

from .catalog import Table
from .connections import Connection, is_temporary, reason_of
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
        rows = None if table is None else self._current_rows(table, events.shown, texts)
        if rows is None:
            self._tables.note_other_columns(events.table)
            return
        for gap, sent in zip(gaps, texts, strict=True):
            row = rows.get(tuple(sent[column] for column in events.table.key))
            is_same = row is not None and all(row[name] == text for name, text in sent.items())
            if row is None or not is_same:
                events.leave_gap(gap)
            elif not events.fill_gap(gap, row):
                self._tables.note_other_columns(events.table)

    def _current_rows(
        self, table: Table, columns: Sequence[str], wanted: list[Row]
    ) -> dict[tuple[str, ...], Row] | None:
        """Return the texts of rows by key, or None if the table no longer has these columns."""
        key = table.root.key
        keys = {tuple(row[column] for column in key) for row in wanted}
        query = sql.SQL("SET LOCAL search_path = {}; {} WHERE ({}) IN ({})").format(
            sql.SQL(table.search_path),
            table.select(map(sql.Identifier, columns)),
            table.typed_key(map(sql.Identifier, key)),
            sql.SQL(", ").join(
                sql.SQL("({})").format(table.typed_key(map(sql.Literal, each))) for each in keys
            ),
        )
        try:
            cursor = self._connection.execute(query)
        except psycopg.Error as error:
            if is_temporary(error):
                raise Unreachable(
                    f"can't read the large values of {table.name}: {reason_of(error)}"
                ) from None
            return None
        cursor.nextset()
        result = cursor.pgresult
        assert result is not None
        rows = {}
        for number in range(result.ntuples):
            row: Row = {}
            for place, column in enumerate(columns):
                value = result.get_value(number, place)
                row[column] = None if value is None else value.decode()
            rows[tuple(row[column] for column in key)] = row
        return rows
