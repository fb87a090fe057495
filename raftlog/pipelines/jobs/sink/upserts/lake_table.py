"""Keeps the newest row of each key in a Delta or Iceberg table.

Neither library can mark single rows as deleted, so a commit rewrites each file that has a
changed row. To keep that cheap, files are small and sorted by key, and the sink remembers the range
of each file's keys. It reads the keys of a file only if a changed key is in that range.

With scattered keys, each commit writes the whole table. So a full buffer moves to a stage, and a
commit that is due waits for the rest of a large transaction of the source.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cache, cached_property, partial
from itertools import chain
from typing import Any, Final, cast

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from raftlog.clients.connection.errors import ClientError
from raftlog.pipelines.tables.changes.arrow_rows import (
    arrow_type,
    changes_of,
    convert_rows,
    retyped,
    table_of,
)
from raftlog.pipelines.tables.changes.change import DELETE, Change, RowId, completed
from raftlog.pipelines.tables.changes.layout import EVENT_US, UNAVAILABLE, ChangeLayout, Column
from raftlog.pipelines.tables.changes.open_decimals import (
    too_narrow,
    widened,
)
from raftlog.pipelines.tables.changes.plain_json import type_of
from raftlog.pipelines.tables.columns import KEY, PARTITION, RAW_VALUE
from raftlog.pipelines.tables.formats.respelling import respeller
from raftlog.pipelines.tables.formats.summary import Summary

from ..appends.advice import advice_for
from ..stored_values import records_of, summary_of_numbers, with_column
from ..stores.store import DataFile, LakeStore, Replacement, joined
from ..turns import LONG_TURN_RECORDS_MIN, Turn
from .lake_stage import LakeStage, ranks_of
from .migrations import Migration
from .table import ChangeTable, Stage

FILE_BYTES: Final = 8 * 2**20  # In memory.
# With this many changes for each row of the table, a commit costs less than reading them did.
CHANGES_PER_ROW_MAX: Final = 2
LARGE_TRANSACTION_RECORDS_MIN: Final = 1000
TRANSACTION_PAUSE_S_MAX: Final = 5.0  # No event marks the end of a transaction, but a pause does.


class LakeTable(ChangeTable):
    _transaction: object = None  # The last record's transaction, identified by its commit time.
    _record_count = 0  # The size of the chunks that have ended in that transaction.
    _read_s = 0.0
    awaited_transaction: object = None  # A commit that is due waits for its end.

    @property
    def _store(self) -> LakeStore:
        return cast(LakeStore, self._output.store)

    @cached_property
    def _ranges(self) -> dict[str, tuple[str, str]]:
        """The first and the last rank of the keys in each file, by its path. Files never change."""
        return {}

    def prepare(
        self, changes: list[Change], stage: Stage | None, adopt: Callable[[ChangeLayout], None]
    ) -> None:
        with_rows = [each for each in changes if each.error is None and each.op != DELETE]
        if self._output.layout.may_widen:
            adopt(self._with_wider_decimals(with_rows, stage))
        # The advice is cached, because it is needed for each bad record.
        option = cache(partial(advice_for, self._output.layout, self._output.options.types.option))
        for change, reason in convert_rows(with_rows, self._output.changes_layout, option):
            change.error = reason

    def stored_numbers(self, column: Column) -> Summary:
        self._output.commit()  # The values in memory count, too.
        parts = self._store.tables([column.name]) if self._store.state else ()
        return summary_of_numbers(
            type_of(column), (rows.column(0).combine_chunks() for rows in parts)
        )

    def _with_wider_decimals(self, changes: list[Change], stage: Stage | None) -> ChangeLayout:
        """Give each open decimal a type that holds these values and those of the table."""
        layout = self._output.changes_layout
        narrow = too_narrow(layout, changes)
        if not narrow:
            return layout
        self._output.commit()  # The values in memory count, too.
        wider = {
            column: widened(column, chain(values, self._values_of(column, stage)))
            for column, values in narrow.items()
        }
        return layout.replacing(wider)

    def _values_of(self, column: Column, stage: Stage | None) -> Iterator[Any]:
        if isinstance(stage, LakeStage):
            parts = (rows[column.name] for rows, _, _ in stage.parts())
        else:
            parts = (rows.column(0) for rows in self._store.tables([column.name]))
        return chain.from_iterable(part.to_pylist() for part in parts)

    def new_stage(self, migration: Migration | None) -> LakeStage:
        return LakeStage(self._store, lambda: self._output.changes_layout, migration)

    def existing(self, names: Iterable[str]) -> set[str]:
        found = set(self._store.schema().names)
        return {name for name in names if self._store.column_name(name) in found}

    def has_values(self, name: str) -> bool:
        return any(rows.column(0).null_count < len(rows) for rows in self._store.tables([name]))

    def _rows_lacking(self, names: Sequence[str], count: int) -> Iterator[tuple[RowId, list[str]]]:
        if not self.has_values(UNAVAILABLE):  # This reads less than the keys.
            return
        for rows in self._store.tables([PARTITION, KEY, UNAVAILABLE]):
            for row in rows.filter(rows[UNAVAILABLE].is_valid()).to_pylist():
                if set(row[UNAVAILABLE]).intersection(names):
                    yield (row[self._partition_name], row[KEY]), row[UNAVAILABLE]

    def _count_surplus_rows(self) -> int:
        # The keys themselves might not fit into memory.
        keys = (rows[KEY].drop_null().to_pylist() for rows in self._store.tables([KEY]))
        hashes = np.fromiter(map(hash, chain.from_iterable(keys)), np.int64)
        hashes.sort()
        return int(np.count_nonzero(hashes[1:] == hashes[:-1]))

    def _own_columns(self, written: pa.Schema) -> list[str]:
        """Return the columns that the user has added. The sink writes those of `written`."""
        ours = set(map(self._store.column_name, written.names))
        return [name for name in self._store.schema().names if name not in ours]

    def protect_own_columns(self, migration: Migration, *, rebuilds: bool) -> None:
        super().protect_own_columns(migration, rebuilds=rebuilds)
        if not rebuilds:
            return
        written = table_of([], self._output.changes_layout).schema
        for name in filter(self.has_values, self._own_columns(written)):
            self._store.refresh(self._cursor.topic_id)
            raise ClientError(
                f"{self._store.place} must be built again, which would lose the values in your own "
                f"column {name}; keep them in another table, and drop the column or set it to null"
            )

    def commit_layout(self, migration: Migration) -> None:
        has_new_types = any(
            arrow_type(old.arrow_kind) != arrow_type(new.arrow_kind)
            for old, new in migration.retyped
        )
        is_new = self._store.state is None
        empty = table_of([], self._output.changes_layout)
        if has_new_types or migration.plain or migration.dropped or migration.renamed:
            self._output.layout = self._output.layout.rewritten()
            self._store.rewrite(self._output.state(), partial(self._migrated, migration))
        else:
            self._store.commit(self._output.state(), empty)
        if migration.added and self._output.layout.origin and not is_new:
            # Delta adds columns only with the next commit, and the source may write no row.
            self._store.commit(self._output.state(), empty)

    def commit_empty(self) -> None:
        self._output.layout = self._output.layout.rewritten()
        self._store.rewrite(self._output.state(), lambda rows: rows[:0])

    def _migrated(self, migration: Migration, rows: pa.Table) -> pa.Table:
        name_of = self._store.column_name
        gone = [name_of(old.name) for old in migration.dropped]
        names = {name_of(old.name): name_of(new.name) for old, new in migration.renamed}
        # A column of the user that has a new name has no values. See `protect_own_columns`.
        gone += [new for old, new in names.items() if old in rows.schema.names and new not in names]
        rows = rows.select([name for name in rows.schema.names if name not in gone])
        rows = rows.rename_columns([names.get(name, name) for name in rows.schema.names])
        option = self._output.options.types.option
        rows = self._with_plain_json(migration, rows)
        for _, column in migration.retyped:
            name = name_of(column.name)
            if name in rows.schema.names and rows[name].type != arrow_type(column.arrow_kind):
                values = rows[name]
                if values.type == pa.string() and not self._output.layout.origin:
                    clear = respeller(pa.list_(arrow_type(column.arrow_kind)), frozenset({()}))
                    values = pa.chunked_array([clear(values.to_pylist())], pa.string())
                rows = with_column(rows, name, retyped(values, column, option))
        return rows

    def _with_plain_json(self, migration: Migration, rows: pa.Table) -> pa.Table:
        """Decode the records of these rows again, for the fields that change their types."""
        name_of = self._store.column_name
        kept = [pair for pair in migration.kept if name_of(pair[1].name) in rows.schema.names]
        changed = tuple(new for _, new in kept if new.field in migration.plain)
        if not changed:
            return rows
        fields = {old.field: (name_of(new.name), type_of(old)) for old, new in kept}
        changes = self.decoded_again(records_of(rows, fields).to_pylist())
        layout = self._output.changes_layout._replace(columns=changed)
        for change in changes:
            change.row = {each.field: change.row.get(each.field) for each in changed}
        for _, reason in convert_rows(changes, layout, self._output.options.types.option):
            raise ValueError(f"a row in the table does not fit: {reason}")
        decoded = table_of(changes, layout)
        for column in changed:
            rows = with_column(rows, name_of(column.name), decoded[column.name])
        return with_column(rows, RAW_VALUE, decoded[RAW_VALUE]) if layout.keeps_bytes else rows

    # --- collecting a backlog ---

    def prolong_for_backlog(self, record_count: int, turn: Turn) -> None:
        """Call it before reading. A turn can't end while changes are staged."""
        if (
            record_count >= LONG_TURN_RECORDS_MIN
            and self._store.row_count() >= LONG_TURN_RECORDS_MIN
        ):
            turn.prolong()

    def note_chunk(self, record_count: int) -> None:
        """Call it after a chunk was buffered."""
        if self._output.is_full and self._is_worth_collecting:
            with self._output.writing():
                self._output.keep_staged(self._staged(self._output.parts))
        if (transaction := self.parser.last_commit_time()) != self._transaction:
            self._transaction = transaction
            self._record_count = 0
        self._record_count += record_count
        self._read_s = time.monotonic()

    def delays_commit(self) -> bool:
        """True if a large transaction is still arriving. A commit waits for only one."""
        is_arriving = (
            self._record_count >= LARGE_TRANSACTION_RECORDS_MIN
            and time.monotonic() < self._read_s + TRANSACTION_PAUSE_S_MAX
            and self.awaited_transaction in (None, self._transaction)
        )
        self.awaited_transaction = (
            self._transaction if is_arriving and self._is_worth_collecting else None
        )
        return self.awaited_transaction is not None

    @property
    def _is_worth_collecting(self) -> bool:
        change_count = sum(map(len, self._output.parts))
        return 0 < change_count < CHANGES_PER_ROW_MAX * self._store.row_count()

    def _staged(self, parts: list[Any]) -> LakeStage:
        """Move buffered parts into a stage. The first part may be that stage."""
        has_stage = parts and isinstance(parts[0], LakeStage)
        stage: LakeStage = parts.pop(0) if has_stage else self.new_stage(None)
        while parts:
            stage.add(parts.pop(0))
        return stage

    # --- committing changes ---

    def commit_parts(self, parts: list[Any]) -> int:
        schema = table_of([], self._output.changes_layout).schema
        stage = self._staged(parts)
        self._output.commit_summaries(schema.empty_table())
        self._store.replace_files(self._output.state(), schema, partial(self._replacement, stage))
        return len(stage)

    def _replacement(self, stage: LakeStage, files: Sequence[DataFile]) -> Replacement:
        """Find the files that have rows which these changes remove or replace."""
        for path in self._ranges.keys() - {file.path for file in files}:
            del self._ranges[path]
        removed = []
        for file in files:
            if not stage.may_touch(self._ranges.get(file.path)):
                continue
            ids = self._ids_of(file.read([self._partition_name, KEY, EVENT_US]))
            if len(ids):
                extremes = pc.min_max(ranks_of(ids[KEY])).as_py()
                self._ranges[file.path] = extremes["min"], extremes["max"]
            is_gone, split_key = stage.gone_among(ids)
            self._note_split_key(split_key)
            if is_gone.any():
                removed.append((file, pa.array(~is_gone)))
        self._note_split_key(stage.split_key())
        return Replacement([file for file, _ in removed], self._new_files(stage, removed))

    @property
    def _partition_name(self) -> str:
        return self._store.column_name(PARTITION)

    def _ids_of(self, rows: pa.Table) -> pa.Table:
        ids = rows.select([self._partition_name, KEY, EVENT_US])
        return ids.rename_columns([PARTITION, KEY, EVENT_US])

    def _new_files(
        self, stage: LakeStage, removed: Sequence[tuple[DataFile, pa.BooleanArray]]
    ) -> Iterator[pa.Table]:
        """Yield the rows that stay of each file, and then the new rows."""
        layout = self._output.changes_layout
        own = self._own_columns(table_of([], layout).schema)
        lacking = [each.name for each in layout.columns if each.field in stage.unavailable]
        inherited = [*own, *map(self._store.column_name, lacking)]
        stage.forget_replaced()  # An earlier attempt may have seen other files.
        for file, is_staying in removed:
            if not is_staying.true_count and not inherited:
                continue
            old = file.read(None)
            if inherited:
                stage.keep_replaced(self._ids_of(old), old.select(inherited).combine_chunks())
            if is_staying.true_count:
                yield old.filter(is_staying)

        for rows in joined(self._new_rows(stage, own), FILE_BYTES):
            yield rows.take(pc.sort_indices(ranks_of(rows[KEY])))

    def _new_rows(self, stage: LakeStage, own: Sequence[str]) -> Iterator[pa.Table]:
        """Yield the staged rows, with the values that they take from the rows that they replace."""
        layout = self._output.changes_layout
        names = {each.field: self._store.column_name(each.name) for each in layout.columns}
        for new, placeholder_counts, old in stage.parts():
            if any(placeholder_counts):
                changes = list(changes_of(new, layout, placeholder_counts))
                for index, row in enumerate(old.to_pylist()):
                    earlier = {field: row.get(name) for field, name in names.items()}
                    changes[index] = completed(changes[index], earlier)
                if any(change.unavailable for change in changes):
                    self._note_lacking_value()
                new = table_of(changes, layout)
            columns = {self._store.column_name(name): new[name] for name in new.column_names}
            yield pa.table(columns | {name: old[name] for name in own if len(old)})
