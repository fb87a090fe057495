"""Keeps the net effect of changes in a temporary file, until a Delta or Iceberg table takes them.

The file has the rows of each chunk as one part, and the place of each key's newest row. A key is
stored as its rank: with its length in front, so that numbers sort by value.

The table's offsets only move with the commit. So after a crash or a full disk, the sink reads the
staged records again.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import cached_property
from itertools import groupby
from operator import itemgetter
from typing import Any, Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from raftlog.pipelines.tables.changes.arrow_rows import arrow_type, changes_of, retyped, table_of
from raftlog.pipelines.tables.changes.change import NO_HORIZON, Change, NetChanges, Refusal, RowId
from raftlog.pipelines.tables.changes.layout import EVENT_US, ChangeLayout
from raftlog.pipelines.tables.columns import KEY, PARTITION
from raftlog.pipelines.tables.temporary_database import temporary_database, temporary_file_errors

from ..bad_records.replaced_records import RecordId
from ..stores.store import LakeStore, State
from .migrations import Migration

SCHEMA: Final = """
PRAGMA cache_size = -8192;
CREATE TABLE parts (number INTEGER PRIMARY KEY, rows BLOB);
-- A deleted key has no part. `is_update` is false once the key was deleted.
CREATE TABLE newest (
    rank, partition, part, position, placeholder_count, is_update, PRIMARY KEY (rank, partition)
) WITHOUT ROWID;
-- The part `old` has values of the table's rows that `part` replaces.
CREATE TABLE replaced (part, old, PRIMARY KEY (part, old));
-- The keys of the current search in `newest`, each with its row number in a file of the table.
CREATE TABLE wanted (rank, partition, number);
"""
UPSERT: Final = """
INSERT INTO newest VALUES (?, ?, ?, ?, ?, 1) ON CONFLICT (rank, partition) DO UPDATE
SET part = excluded.part, position = excluded.position,
    placeholder_count = excluded.placeholder_count
"""
MATCHES: Final = "wanted CROSS JOIN newest USING (rank, partition)"
COMPRESSED: Final = pa.ipc.IpcWriteOptions(compression="lz4")
COMPRESSED_ROWS_MIN: Final = 200  # Compression costs a millisecond even for one row.
LENGTH_DIGITS: Final = 10
KEYS_IN_MEMORY_MAX: Final = 100_000


def ranks_of(keys: pa.Array) -> pa.Array:
    """Return texts that sort short keys first, so that increasing numbers stay together."""
    lengths = pc.utf8_lpad(pc.binary_length(keys).cast(pa.string()), LENGTH_DIGITS, "0")
    return pc.binary_join_element_wise(lengths, keys, "")


def _ranked(row_ids: Iterable[RowId]) -> list[tuple[str, int]]:
    """Return the primary keys in `newest`. They agree with `ranks_of`."""
    return [(str(len(key.encode())).zfill(LENGTH_DIGITS) + key, n) for n, key in row_ids]


class LakeStage:
    """With a `migration`, it replaces the table. Otherwise, lake_table.py merges it into the table.

    `layout` returns the current columns. A decimal may take another scale on the way.
    """

    unfinished: str | None = None

    def __init__(
        self,
        store: LakeStore,
        layout: Callable[[], ChangeLayout],
        migration: Migration | None = None,
    ) -> None:
        self._store = store
        self._layout = layout
        self._migration = migration
        self._file = temporary_database(SCHEMA, owner=self)
        self._truncated: set[int] = set()
        self._truncated_before = NO_HORIZON
        self._good_count = 0
        self.unavailable: set[str] = set()  # The fields for which some row has a placeholder.

    def __len__(self) -> int:
        """Return the number of good records that were added."""
        return self._good_count

    @temporary_file_errors()
    def add(self, changes: list[Change]) -> None:
        net = NetChanges(horizon=NO_HORIZON if self._migration else self._layout().horizon)
        run = self._file.executemany
        # A placeholder may stand for a value that is staged already.
        lacking = [each for each in changes if each.unavailable]
        row_ids = {(each.partition, each.key) for each in lacking if each.key is not None}
        self._want((*ranked, None) for ranked in _ranked(row_ids))
        for rows, placeholder_counts, _ in self.parts(MATCHES):
            net.add(changes_of(rows, self._layout(), placeholder_counts))
        net.add(changes)

        run("DELETE FROM newest WHERE partition = ?", [(each,) for each in net.truncated])
        run("REPLACE INTO newest VALUES (?, ?, NULL, NULL, 0, 0)", _ranked(net.deleted))
        newest = list(net.rows.values())
        part = self._write_part(table_of(newest, self._layout()))
        places = [
            (rank, partition, part, position, len(newest[position].unavailable))
            for position, (rank, partition) in enumerate(_ranked(net.rows))
        ]
        run(UPSERT, sorted(places, key=itemgetter(0)))  # This visits each page only once.
        self._truncated |= net.truncated
        self._truncated_before = max(self._truncated_before, net.truncated_before)
        self.unavailable.update(*(each.unavailable for each in lacking))
        self._good_count += len([each for each in changes if each.error is None])

    def parts(self, source: str = "newest") -> Iterator[tuple[pa.Table, Sequence[int], pa.Table]]:
        """Yield each part's newest rows, their placeholder counts, and the rows they replace."""
        query = (
            f"SELECT part, position, placeholder_count FROM {source} "
            "WHERE part IS NOT NULL ORDER BY part, position"
        )
        with temporary_file_errors():
            for part, places in groupby(self._file.execute(query), itemgetter(0)):
                _, positions, counts = map(list, zip(*places, strict=True))
                yield self._rows(part, positions), counts, self._replaced_by(part, positions)

    # --- replacing the table ---

    def prepare(self) -> Mapping[RecordId, Refusal]:
        return {}

    def commit(self, state: State) -> None:
        assert self._migration is not None
        gone = [old.name for old in (*self._migration.dropped, *dict(self._migration.renamed))]
        self._store.overwrite(
            state,
            table_of([], self._layout()).schema,
            gone,
            lambda: map(itemgetter(0), self.parts()),
        )

    def close(self) -> None:
        self._file.close()

    # --- merging, after the last `add`; `ids` are the partitions, keys and times of a file ---

    @temporary_file_errors()
    def may_touch(self, rank_range: tuple[str, str] | None) -> bool:
        """True if a file may have changed rows. None means that its keys are not known."""
        query = "SELECT 1 FROM newest" + (" WHERE rank BETWEEN ? AND ?" if rank_range else "")
        return bool(self._truncated or self._file.execute(query, rank_range or ()).fetchone())

    @temporary_file_errors()
    def gone_among(self, ids: pa.Table) -> tuple[np.ndarray, str | None]:
        """Tell which rows are removed or replaced.

        Also return the key of a row that stays, although another partition has a new row with it.
        """
        is_gone = self._want_untruncated(ids)
        query = (
            "SELECT number, wanted.partition = newest.partition, part IS NOT NULL "
            "FROM wanted CROSS JOIN newest USING (rank)"
        )
        found = np.fromiter(
            self._file.execute(query), [("number", int), ("is_same", bool), ("has_row", bool)]
        )
        is_gone[found["number"][found["is_same"]]] = True
        split = found["number"][found["has_row"] & ~is_gone[found["number"]]]
        return is_gone, ids[KEY][split[0]].as_py() if len(split) else None

    @temporary_file_errors()
    def split_key(self) -> str | None:
        """Return a key that has new rows in several partitions."""
        query = "SELECT rank FROM newest GROUP BY rank HAVING count(part) > 1 LIMIT 1"
        return next((rank[LENGTH_DIGITS:] for (rank,) in self._file.execute(query)), None)

    @temporary_file_errors()
    def keep_replaced(self, ids: pa.Table, rows: pa.Table) -> None:
        """Keep those rows that are replaced, without a delete or a truncation in between."""
        self._want_untruncated(ids)
        query = f"SELECT part, position, number FROM {MATCHES} WHERE is_update ORDER BY 1"
        for part, found in groupby(self._file.execute(query).fetchall(), itemgetter(0)):
            _, positions, numbers = map(list, zip(*found, strict=True))
            # No field has the name of this column, so it can hold the positions.
            old = self._write_part(rows.take(numbers).append_column(KEY, [positions]))
            self._file.execute("INSERT INTO replaced VALUES (?, ?)", [part, old])

    def _replaced_by(self, part: int, positions: list[int]) -> pa.Table:
        """Return the kept row, or nulls, for each position. It is empty if none was kept."""
        found = self._file.execute("SELECT old FROM replaced WHERE part = ?", [part]).fetchall()
        if not found:
            return pa.table({})
        rows = pa.concat_tables(self._read_part(old) for (old,) in found)
        return rows.take(pc.index_in(pa.array(positions), rows[KEY]))

    @temporary_file_errors()
    def forget_replaced(self) -> None:
        self._file.execute("DELETE FROM replaced")

    def _want_untruncated(self, ids: pa.Table) -> np.ndarray:
        """Tell which rows are truncated, and prepare a search for the others."""
        is_truncated = np.isin(ids[PARTITION].to_numpy(), list(self._truncated))
        time_us, partition = self._truncated_before
        if time_us:
            is_older = pc.less(ids[EVENT_US], time_us).fill_null(False)
            is_truncated |= np.asarray(is_older) & (ids[PARTITION].to_numpy() != partition)
        is_wanted = ~is_truncated
        # If all staged keys are in memory, Arrow narrows the search much faster than SQLite.
        if len(self._first_keys) < KEYS_IN_MEMORY_MAX:
            is_wanted &= np.asarray(pc.is_in(ids[KEY], self._first_keys))
        wanted = ids.filter(is_wanted)
        columns = ranks_of(wanted[KEY]), wanted[PARTITION], np.flatnonzero(is_wanted)
        self._want(zip(*(np.asarray(each).tolist() for each in columns), strict=True))
        return is_truncated

    @cached_property
    def _first_keys(self) -> pa.Array:
        found = self._file.execute("SELECT rank FROM newest LIMIT ?", [KEYS_IN_MEMORY_MAX])
        return pa.array([rank[LENGTH_DIGITS:] for (rank,) in found], pa.string())

    # --- the file ---

    def _want(self, rows: Iterable[tuple[Any, ...]]) -> None:
        self._file.execute("DELETE FROM wanted")
        self._file.executemany("INSERT INTO wanted VALUES (?, ?, ?)", rows)

    def _write_part(self, rows: pa.Table) -> int | None:
        data = pa.BufferOutputStream()
        options = COMPRESSED if len(rows) >= COMPRESSED_ROWS_MIN else None
        with pa.ipc.new_stream(data, rows.schema, options=options) as stream:
            stream.write_table(rows)
        blob = memoryview(data.getvalue())
        return self._file.execute("INSERT INTO parts (rows) VALUES (?)", [blob]).lastrowid

    def _read_part(self, part: int) -> pa.Table:
        ((data,),) = self._file.execute("SELECT rows FROM parts WHERE number = ?", [part])
        return pa.ipc.open_stream(data).read_all()

    def _rows(self, part: int, positions: Sequence[int]) -> pa.Table:
        rows = self._read_part(part).take(positions)
        for index, column in enumerate(self._layout().columns):
            if rows.schema.field(index).type != arrow_type(column.arrow_kind):
                rows = rows.set_column(index, column.name, retyped(rows[index], column))
        return rows
