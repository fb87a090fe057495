"""Keeps rows in a table of DuckDB, finds them by their ids, and remembers which have changed."""

from __future__ import annotations

import warnings
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Final

import duckdb
import pyarrow as pa

from raftlog.clients.connection.errors import ClientError
from raftlog.pipelines.jobs.runtime.work import Obstacle
from raftlog.pipelines.tables.formats.nested_casts import cast_rows
from raftlog.pipelines.tables.sql.text import quoted_name

from .options import BEYOND_MEMORY

ROW_ID: Final = "raftlog row"
# Scanning hashes is much faster than scanning the ids, and needs less memory than an index.
HASH: Final = '"raftlog hash"'
HAS_GIVEN_ID: Final = f'{HASH} = hash("raftlog id") and "{ROW_ID}" = "raftlog id"'
CHANGES_MAX: Final = 50_000  # With more changed rows, `changes` becomes None.
DELETED_BYTES_MIN: Final = 8 * 2**20  # Less is not worth a copy of the table.
BATCH_ROWS: Final = 16_384


class _Inbox:
    """Rows that DuckDB reads again in each statement. Registering a table would cost 0.6 ms."""

    def __init__(self, schema: pa.Schema) -> None:
        self.rows = pa.Table.from_batches([], schema)

    def __arrow_c_schema__(self) -> object:
        return self.rows.schema.__arrow_c_schema__()

    def __arrow_c_stream__(self, requested_schema: object = None) -> object:
        return self.rows.__arrow_c_stream__(requested_schema)


class StoredRows:
    """Rows with a column ROW_ID. Call `reset` first. All methods raise ClientError."""

    def __init__(self, database: duckdb.DuckDBPyConnection, name: str) -> None:
        self.name = quoted_name(f"raftlog rows of {name}")
        self.schema = pa.schema([])
        self.size_bytes = 0  # As Arrow would hold them.
        # The rows that were added or removed since `track_changes`, or None if they are unknown.
        self.changes: list[pa.Table] | None = None
        self._database = database
        self._inbox = _Inbox(self.schema)
        self._inbox_name = f"raftlog new rows of {name}"
        self._count = 0
        self._deleted_bytes = 0

    def __len__(self) -> int:
        return self._count

    def reset(self, schema: pa.Schema) -> None:
        """Remove all rows, and take these columns."""
        self._run(
            f"create or replace table {self.name} as "
            f"select *, 0::ubigint as {HASH} from raftlog_given",
            pa.Table.from_batches([], schema),
        )
        self.schema = schema
        self.size_bytes = 0
        self.changes = None
        self._count = 0
        self._deleted_bytes = 0

    def track_changes(self) -> None:
        self.changes = []

    def add(self, rows: pa.Table) -> None:
        if not len(rows):
            return
        if rows.schema != self._inbox.rows.schema:
            self._inbox = _Inbox(rows.schema)
            with machine_errors():
                self._database.register(self._inbox_name, self._inbox)
        self._inbox.rows = rows
        inbox = quoted_name(self._inbox_name)
        self._run(f'insert into {self.name} select *, hash("{ROW_ID}") from {inbox}')
        self._inbox.rows = pa.Table.from_batches([], rows.schema)  # Free their memory.
        self._count += len(rows)
        self.size_bytes += rows.nbytes
        self._note(rows)

    def select(
        self, names: Sequence[str], condition: str = "true", *, limit: int | None = None
    ) -> pa.Table:
        ending = "" if limit is None else f" limit {limit}"
        return self._fetch(f"{self.query_of(names)} where {condition}{ending}")

    def query_of(self, names: Sequence[str]) -> str:
        return f"select {', '.join(map(quoted_name, names))} from {self.name}"

    def find(self, names: Sequence[str], ids: pa.Array) -> pa.Table:
        """Return these columns of the rows with these ids, in any order."""
        text = f"{self.query_of(names)} semi join raftlog_given on {HAS_GIVEN_ID}"
        return self._fetch(text, self._table_of(ids))

    def has_only_nulls(self, name: str) -> bool:
        condition = f"{quoted_name(name)} is not null"
        return self._count > 0 and not len(self.select([name], condition, limit=1))

    def remove(self, ids: pa.Array) -> None:
        self.remove_distinct(ids.unique())

    def remove_distinct(self, ids: pa.Array) -> None:
        """Like `remove`, but faster. No id may occur twice."""
        if len(ids) == 1 and not ids.null_count:  # A constant takes 3 ms, and a join 5 ms.
            row_id = self._constant_of(ids[0])
            self.remove_where(f'{HASH} = hash({row_id}) and "{ROW_ID}" = {row_id}')
        elif len(ids):
            self._delete(f"using raftlog_given where {HAS_GIVEN_ID}", self._table_of(ids))

    def remove_where(self, condition: str) -> pa.Table:
        """Remove the rows that meet a condition, and return them."""
        return self._delete(f"where {condition}")

    def _constant_of(self, row_id: pa.Scalar) -> str:
        blob = f"from_hex('{row_id.as_buffer().to_pybytes().hex()}')"
        return f"decode({blob})" if self.schema.field(ROW_ID).type == pa.string() else blob

    def _table_of(self, ids: pa.Array) -> pa.Table:
        return pa.table({"raftlog id": ids.cast(self.schema.field(ROW_ID).type)})

    def _delete(self, clause: str, given: pa.Table | None = None) -> pa.Table:
        if not self._count:
            return pa.Table.from_batches([], self.schema)
        self._run(f"delete from {self.name} {clause} returning * exclude ({HASH})", given)
        # DuckDB advises `sql`. For a DELETE, that also copies the rows, and takes 0.7 ms longer.
        with machine_errors(), warnings.catch_warnings(action="ignore", category=UserWarning):
            rows = self._database.to_arrow_table()
        if not len(rows):
            return rows
        self._count -= len(rows)
        self.size_bytes -= rows.nbytes
        self._deleted_bytes += rows.nbytes
        self._note(rows)
        if self._deleted_bytes > max(self.size_bytes // 2, DELETED_BYTES_MIN):
            self._compact()
        return rows

    def _compact(self) -> None:
        """Copy the table, because a database in memory does not free deleted rows."""
        self._run(f"create or replace table {self.name} as from {self.name}")
        with machine_errors():
            rows = self._database.sql(self.query_of(self.schema.names))
            self.size_bytes = sum(batch.nbytes for batch in rows.to_arrow_reader(BATCH_ROWS))
        self._deleted_bytes = 0

    def _note(self, rows: pa.Table) -> None:
        if self.changes is None or sum(map(len, self.changes)) + len(rows) > CHANGES_MAX:
            self.changes = None
            return
        try:
            self.changes.append(cast_rows(rows, self.schema))
        except pa.ArrowException, ValueError:  # DuckDB does not return each type as it got it.
            self.changes = None

    def _run(self, text: str, given: pa.Table | None = None) -> None:
        with machine_errors():
            self._register(given)
            self._database.execute(text)

    def _fetch(self, text: str, given: pa.Table | None = None) -> pa.Table:
        with machine_errors():
            self._register(given)
            return self._database.sql(text).to_arrow_table()

    def _register(self, given: pa.Table | None) -> None:
        if given is not None:
            self._database.register("raftlog_given", given)


def numbered_names(count: int) -> list[str]:
    """Return names for a result's columns that need no quotes, and can't clash with our own."""
    return [f"c{number}" for number in range(count)]


@contextmanager
def machine_errors() -> Iterator[None]:
    """Translate the errors of statements that no row can make fail."""
    try:
        yield
    except duckdb.OutOfMemoryException:
        raise Obstacle(f"the query needs more memory; {BEYOND_MEMORY}") from None
    except duckdb.Error as error:
        raise ClientError(f"DuckDB can't keep the rows: {error}".partition("\n")[0]) from None
