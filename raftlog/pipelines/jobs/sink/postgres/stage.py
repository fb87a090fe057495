"""Builds a copy again in a temporary table, and then makes the real table equal to that.

Both happen in one transaction. The real table keeps each row whose key still exists, so no
trigger or foreign key sees a delete that the source has not made.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from typing import Final

from raftlog.pipelines.jobs.capture.connections import reason_of
from raftlog.pipelines.tables.changes.change import Change, Refusal
from raftlog.pipelines.tables.changes.layout import ChangeLayout
from raftlog.pipelines.tables.columns import KEY, PARTITION

from ..bad_records.replaced_records import RecordId
from ..stores.store import State
from ..upserts.following import without_snapshot
from ..upserts.migrations import Migration
from .columns import Columns, ensure_index
from .constraints import advice_for_references, refuse_foreign_keys
from .rows import wanted_columns
from .store import PostgresStore, quote
from .writer import REFERENCES, SAME_ROW, Writer

TABLE: Final = "pg_temp.raftlog_rebuilt"


class PostgresStage:
    """Use it within a transaction of the store."""

    def __init__(
        self,
        store: PostgresStore,
        layout: ChangeLayout,
        migration: Migration,
        warn: Callable[[str], None],
    ) -> None:
        self.unfinished: str | None = None
        self._store = store
        self._layout = layout
        self._migration = migration
        self._wanted = wanted_columns(layout)
        refuse_foreign_keys(store)
        self._columns = Columns(store, migration, warn)
        # Otherwise the sink would fill one stage after another during a long report.
        if (lock := self._columns.needed_lock(self._wanted)) is not None:
            lock.check()
        self._started_s = time.monotonic()
        types = self._columns.types_after(self._wanted)
        listed = ", ".join(f"{quote(name)} {kind}" for name, kind in types.items())
        store.database.run(
            f"CREATE TEMPORARY TABLE {TABLE} ({listed}, UNIQUE ({KEY}, {PARTITION})) ON COMMIT DROP"
        )
        self._writer = Writer(store, layout, TABLE)

    def add(self, changes: list[Change]) -> None:
        self._writer.apply_in_order(changes)

    def prepare(self) -> Mapping[RecordId, Refusal]:
        store = self._store
        store.database.run(f"ANALYZE {TABLE} ({KEY}, {PARTITION})")
        self._follow_keys()
        # These rows go first, because they may have a unique value that another row takes over.
        problem = self._delete_gone_rows()
        # To give up loses the stage, so the wait may take as long as that has.
        spent_s = time.monotonic() - self._started_s
        with self._columns.migrated(self._wanted, keeps_values=False, lock_wait_s=spent_s):
            writer = Writer(store, self._layout)
            writer.merge(TABLE)
            ensure_index(store, self._migration.new_key)
        # The new values may have ended the references within the table.
        if problem:
            self.unfinished = self._delete_gone_rows()
        return self._writer.refused | writer.refused

    def _delete_gone_rows(self) -> str | None:
        """Delete the rows that the source no longer has, or return which key prevents that."""
        store = self._store
        try:
            with store.database.connection.transaction():
                store.database.run(
                    f"DELETE FROM {store.sql_name} t "
                    f"WHERE NOT EXISTS (SELECT FROM {TABLE} s WHERE {SAME_ROW})"
                )
        except REFERENCES as error:
            if (advice := advice_for_references(store)) is None:
                raise
            return f"{store.place}: can't remove a row: {reason_of(error)}. {advice}"
        return None

    def _follow_keys(self) -> None:
        """Give each row that the source still has its new key and partition.

        Both can change while the row stays, such as when a column of the key is renamed.
        """
        names = {name: self._columns.current_name(name) for name in self._migration.key}
        same = [f"t.{quote(old)}::text = s.{quote(new)}::text" for new, old in names.items() if old]
        if not same or len(same) < len(names):
            return
        table = self._store.sql_name
        self._store.database.run(
            f"WITH unmatched AS MATERIALIZED (SELECT {KEY}, {PARTITION} FROM {table} t "
            f"WHERE NOT EXISTS (SELECT FROM {TABLE} s WHERE {SAME_ROW})), "
            f"moves AS (SELECT DISTINCT ON (s.{KEY}, s.{PARTITION}) s.{KEY}, s.{PARTITION}, "
            f"t.{KEY} AS old_key, t.{PARTITION} AS old_partition "
            f"FROM unmatched JOIN {table} t USING ({KEY}, {PARTITION}) "
            f"JOIN {TABLE} s ON {' AND '.join(same)} "
            f"WHERE NOT EXISTS (SELECT FROM {table} t WHERE {SAME_ROW})) "
            f"UPDATE {table} t SET {KEY} = s.{KEY}, {PARTITION} = s.{PARTITION} FROM moves s "
            f"WHERE t.{KEY} = s.old_key AND t.{PARTITION} = s.old_partition"
        )

    def commit(self, state: State) -> None:
        """Commit an unfinished stage too, but with a state that leads to another rebuild.

        The other copy may need the new rows before it releases the old ones.
        """
        if self.unfinished and state.layout.origin:
            state = state._replace(layout=without_snapshot(state.layout))
        elif self.unfinished:  # At the old position, the sink finds the missed deletes again.
            assert self._store.state is not None
            state = self._store.state._replace(
                layout=state.layout, bad_count=state.bad_count, records_ahead=state.last_records
            )
        # The table has all rows again, also those that somebody else had deleted.
        self._store.write(state, self._store.sample.forget)

    def close(self) -> None:
        """Do nothing, because the end of the transaction drops the temporary table."""
