"""Keeps the newest row of each key in a Delta or Iceberg table.

Neither library can mark single rows as deleted, so a commit rewrites each file that has a
changed row. To keep that cheap, files are small and sorted by key, and the sink remembers the range
of each file's keys. It reads the keys of a file only if a changed key is in that range.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cached_property, partial
from itertools import chain
from typing import Any, Final, NamedTuple, cast

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from raftlog.client.errors import ClientError
from raftlog.tables.changes.arrow_rows import arrow_type, convert_rows, retyped, table_of
from raftlog.tables.changes.change import (
    DELETE,
    Change,
    NetChanges,
    RowId,
    completed,
)
from raftlog.tables.changes.layout import EVENT_US, UNAVAILABLE, ChangeLayout, Column
from raftlog.tables.changes.open_decimals import too_narrow, widened
from raftlog.tables.columns import KEY, PARTITION
from raftlog.tables.formats.null_words import without_null_words

from ..stores.store import DataFile, LakeStore, Replacement
from .lake_stage import LakeStage
from .migrations import Migration
from .table import ChangeTable, Stage

FILE_ROWS_MAX: Final = 100_000
LENGTH_DIGITS: Final = 10


class KeyRange(NamedTuple):
    """The first and the last key of a file, in the form of `_ranks`."""

    first: str
    last: str


def _ranks(keys: pa.Array) -> pa.Array:
    """Return texts that sort short keys first, so that increasing numbers stay together."""
    lengths = pc.utf8_lpad(pc.binary_length(keys).cast(pa.string()), LENGTH_DIGITS, "0")
    return pc.binary_join_element_wise(lengths, keys, "")


class LakeTable(ChangeTable):
    @property
    def _store(self) -> LakeStore:
        return cast(LakeStore, self._output.store)

    @cached_property
    def _ranges(self) -> dict[str, KeyRange]:
        """The key range of each file, by its path. It stays valid, because files never change."""
        return {}

    def prepare(
        self, changes: list[Change], stage: Stage | None, adopt: Callable[[ChangeLayout], None]
    ) -> None:
        with_rows = [each for each in changes if each.error is None and each.op != DELETE]
        if self._output.layout.may_widen:
            adopt(self._with_wider_decimals(with_rows, stage))
        for change, reason in convert_rows(with_rows, self._output.changes_layout):
            change.error = reason

    def _with_wider_decimals(self, changes: list[Change], stage: Stage | None) -> ChangeLayout:
        """Give each open decimal a type that holds these values and those of the table."""
        layout = self._output.changes_layout
        narrow = too_narrow(layout, changes)
        if not narrow:
            return layout
        self._output.commit()  # The values in memory count, too.
        wider = {
            column: widened(
                column, chain(values, chain.from_iterable(self._values_of(column, stage)))
            )
            for column, values in narrow.items()
        }
        return layout.replacing(wider)

    def _values_of(self, column: Column, stage: Stage | None) -> Iterator[list[Any]]:
        if isinstance(stage, LakeStage):
            return (rows[column.name].to_pylist() for rows in stage.tables())
        return (rows.column(0).to_pylist() for rows in self._store.tables([column.name]))

    def new_stage(self, migration: Migration) -> LakeStage:
        return LakeStage(self._store, lambda: self._output.changes_layout, migration)

    def existing(self, names: Iterable[str]) -> set[str]:
        found = set(self._store.schema().names)
        return {name for name in names if self._store.column_name(name) in found}

    def _has_values(self, name: str) -> bool:
        return any(rows.column(0).null_count < len(rows) for rows in self._store.tables([name]))

    def _rows_lacking(self, names: Sequence[str], count: int) -> Iterator[tuple[RowId, list[str]]]:
        if not self._has_values(UNAVAILABLE):  # This reads less than the keys.
            return
        for rows in self._store.tables([PARTITION, KEY, UNAVAILABLE]):
            for row in rows.filter(rows[UNAVAILABLE].is_valid()).to_pylist():
                if set(row[UNAVAILABLE]).intersection(names):
                    yield (row[self._partition_name], row[KEY]), row[UNAVAILABLE]

    def _own_columns(self, written: pa.Schema) -> list[str]:
        """Return the columns that the user has added. The sink writes those of `written`."""
        ours = set(map(self._store.column_name, written.names))
        return [name for name in self._store.schema().names if name not in ours]

    def protect_own_columns(self, migration: Migration, *, rebuilds: bool) -> None:
        super().protect_own_columns(migration, rebuilds=rebuilds)
        if not rebuilds:
            return
        written = table_of([], self._output.changes_layout).schema
        for name in filter(self._has_values, self._own_columns(written)):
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
        if has_new_types or migration.dropped or migration.renamed:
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
        for _, column in migration.retyped:
            name = name_of(column.name)
            if name in rows.schema.names and rows[name].type != arrow_type(column.arrow_kind):
                index = rows.schema.get_field_index(name)
                values = rows[name]
                if values.type == pa.string() and not self._output.layout.origin:
                    kind = pa.list_(arrow_type(column.arrow_kind))
                    texts = without_null_words(values.to_pylist(), kind)
                    values = pa.chunked_array([texts], pa.string())
                rows = rows.set_column(index, name, retyped(values, column))
        return rows

    def _commit_changes(self, changes: list[Change]) -> None:
        net = NetChanges(changes, horizon=self._output.changes_layout.horizon)
        schema = table_of([], self._output.changes_layout).schema
        self._store.replace_files(self._output.state(), schema, partial(self._replacement, net))

    def _replacement(self, net: NetChanges, files: Sequence[DataFile]) -> Replacement:
        """Find the files that have rows which these changes remove or replace."""
        for path in self._ranges.keys() - {file.path for file in files}:
            del self._ranges[path]
        changed = _Changed(net)
        removed = []
        for file in files:
            known = self._ranges.get(file.path)
            if not changed.may_touch(known):
                continue
            ids = self._ids_of(file.read([self._partition_name, KEY, EVENT_US]))
            if len(ids):
                extremes = pc.min_max(_ranks(ids[KEY])).as_py()
                self._ranges[file.path] = KeyRange(extremes["min"], extremes["max"])
            is_gone = changed.gone_among(ids)
            changed.note_staying(ids.filter(~is_gone))
            if is_gone.any():
                removed.append((file, is_gone.all()))
        self._note_split_key(changed.split_key)
        return Replacement([file for file, _ in removed], self._new_files(changed, removed))

    @property
    def _partition_name(self) -> str:
        return self._store.column_name(PARTITION)

    def _ids_of(self, rows: pa.Table) -> pa.Table:
        ids = rows.select([self._partition_name, KEY, EVENT_US])
        return ids.rename_columns([PARTITION, KEY, EVENT_US])

    def _new_files(
        self, changed: _Changed, removed: Sequence[tuple[DataFile, bool]]
    ) -> Iterator[pa.Table]:
        """Yield the rows that stay of each file, and then the new rows."""
        rows = dict(changed.net.rows)
        lacking = [key for (_, key), change in rows.items() if change.unavailable]
        own = self._own_columns(table_of([], self._output.changes_layout).schema) if rows else []
        own_parts = []
        for file, is_all_gone in removed:
            if is_all_gone and not lacking and not own:
                continue
            old = file.read(None)
            if lacking:
                is_kept = ~changed.truncated_among(self._ids_of(old))
                earlier = old.filter(is_kept & np.asarray(pc.is_in(old[KEY], pa.array(lacking))))
                self._complete(rows, changed.net, earlier)
            if own:
                updated = old.filter(changed.updated_among(self._ids_of(old)))
                own_parts.append(updated.select([self._partition_name, KEY, *own]))
            staying = old.filter(~changed.gone_among(self._ids_of(old)))
            if len(staying):
                yield staying

        if any(change.unavailable for change in rows.values()):
            self._note_lacking_value()
        new = table_of(list(rows.values()), self._output.changes_layout)
        new = new.rename_columns(list(map(self._store.column_name, new.column_names)))
        if own_parts:
            new = self._with_own_values(new, pa.concat_tables(own_parts), own)
        yield from _in_files(new)

    def _with_own_values(self, new: pa.Table, old: pa.Table, names: Sequence[str]) -> pa.Table:
        """Give new rows the user's own values from the rows that they replace."""
        new_ids, old_ids = (_joined(each[self._partition_name], each[KEY]) for each in (new, old))
        places = pc.index_in(new_ids, old_ids)
        for name in names:
            new = new.append_column(name, old[name].take(places))
        return new

    def _complete(
        self, rows: dict[tuple[int, str], Change], net: NetChanges, earlier: pa.Table
    ) -> None:
        """Give new rows the values that they lack, from the rows that they replace."""
        columns = self._output.changes_layout.columns
        for old in earlier.to_pylist():
            row_id = (old[self._partition_name], old[KEY])
            if row_id in rows and row_id not in net.deleted:
                values = {
                    each.field: old.get(self._store.column_name(each.name)) for each in columns
                }
                rows[row_id] = completed(rows[row_id], values)


def _in_files(rows: pa.Table) -> Iterator[pa.Table]:
    if len(rows):
        rows = rows.take(pc.sort_indices(_ranks(rows[KEY])))
    for start in range(0, len(rows), FILE_ROWS_MAX):
        yield rows.slice(start, FILE_ROWS_MAX)


class _Changed:
    """Finds the rows that net changes remove or replace, by their partitions and keys."""

    def __init__(self, net: NetChanges) -> None:
        self.net = net
        row_ids = [*net.deleted, *net.rows]
        keys = pa.array([key for _, key in row_ids], pa.string())
        self._ranks = _ranks(keys).sort().to_pylist()
        self._ids = _joined(pa.array([partition for partition, _ in row_ids], pa.int32()), keys)
        self._new_keys = pa.array([key for _, key in net.rows], pa.string())
        counts = self._new_keys.value_counts()
        repeated = counts.field("values").filter(pc.greater(counts.field("counts"), 1))
        self.split_key: str | None = repeated[0].as_py() if len(repeated) else None

    def may_touch(self, keys: KeyRange | None) -> bool:
        if self.net.truncated:
            return True
        index = 0 if keys is None else bisect_left(self._ranks, keys.first)
        return index < len(self._ranks) and (keys is None or self._ranks[index] <= keys.last)

    def truncated_among(self, ids: pa.Table) -> np.ndarray:
        is_truncated = np.isin(ids[PARTITION].to_numpy(), list(self.net.truncated))
        time_us, partition = self.net.truncated_before
        if time_us:
            is_older = pc.less(ids[EVENT_US], time_us).fill_null(False)
            is_truncated |= np.asarray(is_older) & (ids[PARTITION].to_numpy() != partition)
        return is_truncated

    def gone_among(self, ids: pa.Table) -> np.ndarray:
        is_changed = pc.is_in(_joined(ids[PARTITION], ids[KEY]), self._ids)
        return np.asarray(self.truncated_among(ids) | np.asarray(is_changed))

    def updated_among(self, ids: pa.Table) -> np.ndarray:
        """Tell which rows are replaced, without a delete or a truncation in between."""
        deleted = pa.array([f"{number}:{key}" for number, key in self.net.deleted], pa.string())
        is_deleted = np.asarray(pc.is_in(_joined(ids[PARTITION], ids[KEY]), deleted))
        return np.asarray(self.gone_among(ids) & ~self.truncated_among(ids) & ~is_deleted)

    def note_staying(self, ids: pa.Table) -> None:
        """Look for a row that stays although another partition has a new row with its key."""
        if self.split_key is None:
            split = ids[KEY].filter(pc.is_in(ids[KEY], self._new_keys))
            self.split_key = split[0].as_py() if len(split) else None


def _joined(partitions: pa.Array, keys: pa.Array) -> pa.Array:
    return pc.binary_join_element_wise(partitions.cast(pa.string()), keys, ":")
