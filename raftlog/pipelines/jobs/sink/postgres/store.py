"""A table in PostgreSQL.

The table `raftlog_sinks` in the same schema has the state of each table, as JSON with a version.
Rows, bad records and both states are written in one transaction. That transaction first takes a
lock for the table, so the state that it then reads stays current until it commits.

Names are always quoted, and values are parameters or the data of COPY.
"""

from __future__ import annotations

import base64
import json
import tempfile
import uuid
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from typing import Annotated, Any, Final

import msgspec
import psycopg
import pyarrow as pa
from psycopg.sql import Identifier

from raftlog.base.text.pasting import joined, to_paste
from raftlog.clients.connection.errors import ClientError, InvalidArgument, Unreachable
from raftlog.pipelines.job_state.problems import Problem
from raftlog.pipelines.jobs.capture.connections import database_errors
from raftlog.pipelines.jobs.runtime.failures import explained
from raftlog.pipelines.jobs.runtime.retries import StillWaiting
from raftlog.pipelines.tables.changes.layout import Naming
from raftlog.pipelines.tables.columns import (
    ERROR,
    HEADERS,
    KEY,
    OFFSET,
    PARTITION,
    RAW_KEY,
    RAW_VALUE,
    TIMESTAMP,
    TOMBSTONE,
)

from ..bad_records.rows import ERRORS
from ..stores.layout import Layout
from ..stores.store import ERRORS_SUFFIX, IDENTITY, TOPIC_ID, LastRecord, OnLoss, State, Store
from .database import Database as Database
from .locks import TableLock, blocker_of
from .row_sample import RowSample, Sample

VERSION: Final = 1
STATES: Final = "raftlog_sinks"
NAMING: Final = Naming(63, ("tableoid", "xmin", "cmin", "xmax", "cmax", "ctid"))
LOCK_CLASS: Final = 0x72616674  # It keeps the sinks' advisory locks apart from those of others.
PART_ROWS: Final = 2000
ERROR_COLUMNS: Final = {
    PARTITION: "integer",
    OFFSET: "bigint",
    TIMESTAMP: "timestamp with time zone",
    HEADERS: "json",
    TOMBSTONE: "boolean",
    ERROR: "text",
    RAW_KEY: "bytea",
    RAW_VALUE: "bytea",
    TOPIC_ID: "text",
}
# The user's sink table stays where a query finds it, even if a new schema comes before it in the
# search path. Otherwise the sink would fill a second table, and the first would silently go stale.
SCHEMA_QUERY: Final = """
SELECT coalesce((
    SELECT nspname FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
    JOIN pg_attribute ON attrelid = c.oid AND attname = $2::text
    WHERE c.oid = to_regclass($1) AND relkind IN ('r', 'p')
    AND pg_get_userbyid(relowner) = current_user
), current_schema())
"""
# `problems` names the statement that fixes these.
SET_UP_ERRORS: Final = (psycopg.errors.InsufficientPrivilege, psycopg.errors.InvalidSchemaName)

type Count = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]


class _StoredState(msgspec.Struct):
    """The JSON in STATES. Others can change it, so its types are checked."""

    topic_id: str
    offsets: dict[Count, Count]
    layout: str
    topic_name: str | None
    bad_count: Count
    repaired_count: Count
    epochs: dict[Count, Count]
    complete_ms: Count
    other_topics: dict[str, dict[Count, Count]]
    last_records: dict[Count, LastRecord] = {}
    records_ahead: dict[Count, LastRecord] = {}
    open_from: dict[Count, Count] | None = None
    filenode: Count | None = None  # The file of the main table, if it had rows at the commit.
    sample: Sample = Sample()


def quote(*names: str) -> str:
    return Identifier(*names).as_string()


class PostgresStore(Store):
    """The state of a table, and the rows of a table of bad records.

    writer.py writes the rows of the main table, within `write`.
    """

    FORMAT = "postgres"
    CONFLICTS = ()
    creates_schema = False  # True for the tables of a pattern, whose schemas nobody has named.
    outwaits_locks = False  # True if even a sink with `until_end` never gives up at a lock.

    def __init__(self, database: Database, table: str, main: PostgresStore | None = None) -> None:
        """`table` is NAME or SCHEMA.NAME, without quotes. Raises InvalidArgument."""
        schema, dot, name = table.partition(".")
        self._schema_name = schema if dot else None
        name = name if dot else table
        names = [schema, name]
        if not all(names) or "\0" in table or name == STATES:
            raise InvalidArgument(f"{table!r} can't be the name of a sink's table")
        if any(NAMING.shortened(each) != each for each in names):
            raise InvalidArgument(f"{table}: a name has at most 63 bytes; choose one with --table")
        super().__init__(table, name, None)
        self.database = database
        self._main = main or self
        self._filenode: int | None = None  # See `_StoredState`.
        self._accepted_filenode: int | None = None
        self.sample = RowSample(database)

    def for_errors(self, suffix: str = ERRORS_SUFFIX) -> Store:
        name = NAMING.shortened(self.name + suffix)
        return PostgresStore(self.database, self.place.removesuffix(self.name) + name, self)

    def close(self) -> None:
        self.database.close()

    @property
    def public_place(self) -> str:
        """The table with its database, because another database may have a copy of that name."""
        return f"{self.place} in {self.database.address}"

    @property
    def schema_name(self) -> str:
        if self._main is not self:
            return self._main.schema_name
        if self._schema_name is None:
            ((self._schema_name,),) = self.database.run(SCHEMA_QUERY, quote(self.name), OFFSET)
        if self._schema_name is None:
            raise ClientError("the user may use no schema; name one with --table SCHEMA.NAME")
        return self._schema_name

    @property
    def sql_name(self) -> str:
        return quote(self.schema_name, self.name)

    @property
    def _states(self) -> str:
        return quote(self.schema_name, STATES)

    @contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            with database_errors():
                yield
        except Unreachable as error:
            if self.database.is_in_transaction:
                raise
            with closing(self.database):
                if isinstance(error.__context__, psycopg.errors.LockNotAvailable):
                    raise self._main._locked(error) from error
            raise
        except ClientError as error:
            if not isinstance(error.__context__, SET_UP_ERRORS):
                raise
            # Within a transaction, no query works until the outer block has rolled it back.
            if self.database.is_in_transaction:
                raise
            with database_errors():
                problems = self._problems()
                names = self._main._existing_names()
            raise explained(ClientError(joined([str(error), *problems])), **names) from None

    def _locked(self, timeout: Unreachable) -> Unreachable:
        """Return the error of a lock timeout, with the process that has the lock."""
        kind = StillWaiting if self.outwaits_locks else Unreachable
        pid = None
        if self._schema_name is not None:
            tables = [self.sql_name, quote(self.schema_name, self.for_errors().name)]
            pid = blocker_of(self.database, tables, self._states)
        if pid is None:
            return kind(str(timeout))
        text = f"{timeout}; {self.place} waits for the transaction of process {pid} to end"
        return explained(kind(text), pid=pid)

    def _existing_names(self) -> dict[str, str]:
        """Return the names for a GRANT of all that the sink needs."""
        tables = {"table": self.name, "errors_table": self.for_errors().name, "state_table": STATES}
        query = "SELECT tablename::text FROM pg_tables WHERE schemaname = $1::text"
        existing = self.database.run(query, self.schema_name)
        ((role,),) = self.database.run("SELECT current_user::text")
        names = {figure: name for figure, name in tables.items() if (name,) in existing}
        if secured := self._secured_tables():
            names["secured_table"] = secured[0]
        return {"role": role, "schema": self.schema_name, **names}

    def _secured_tables(self) -> list[str]:
        """Return the sink's tables whose row security applies to its user. No GRANT ends that."""
        found = self.database.run(
            "SELECT relname::text FROM pg_class WHERE relnamespace = to_regnamespace($1) "
            "AND relname = ANY($2::text[]) AND row_security_active(oid)",
            quote(self.schema_name),
            [self.name, self.for_errors().name],
        )
        return [name for (name,) in found]

    @contextmanager
    def transaction(self) -> Iterator[None]:
        if self.database.is_in_transaction:
            yield
            return
        with self._errors(), self.database.transaction():
            self._lock(self._main.sql_name)
            self._main._check_rows()
            yield

    def load(self, topic_id: str) -> None:
        is_writing = self.database.is_in_transaction
        with self._errors(), self.database.transaction():
            super().load(topic_id)
            if not is_writing:
                self._check_rows()

    def gap(self) -> Problem | None:
        loss = self.sample.loss
        return None if loss is None else loss.as_problem(self.place)

    def _check_rows(self) -> None:
        """Look for rows that somebody else has removed since the last commit."""
        if self.state is None or self.on_loss is None:
            return
        self._check_truncation(self.on_loss)
        # An accepted truncation has its own report.
        if self._accepted_filenode is None or self._accepted_filenode != self._filenode:
            self.sample.check(table=self.sql_name, states=self._states, name=self.name)

    def _check_truncation(self, on_loss: OnLoss) -> None:
        """Report a loss if the table is empty and has a new file. DELETE keeps the file."""
        if self._filenode in (None, self._accepted_filenode):
            return
        filenode = self._current_filenode()
        if filenode in (None, self._filenode) or self._has_rows():
            return
        # Another sink may have emptied it. A restored table has a new file, but also a new OID.
        query = (
            f"SELECT 1 FROM {self._states} WHERE table_name = $1 AND id = to_regclass($2) "
            "AND state->>'oid' = id::oid::text "
            "AND state->>'filenode' <> pg_relation_filenode(id)::text"
        )
        if self.database.run(query, self.name, self.sql_name):
            on_loss(
                f"{self.place} was truncated (its file is now {filenode}); to fill it again from "
                "the topic, drop it and its table of bad records, and restart the sink"
            )
            self._accepted_filenode = self._filenode

    def _current_filenode(self) -> int | None:
        query = "SELECT pg_relation_filenode(to_regclass($1))::bigint"
        filenode: int | None = self.database.run(query, self.sql_name)[0][0]
        return filenode

    def _lock(self, name: str) -> None:
        number = zlib.crc32(name.encode()) >> 1
        self.database.run("SELECT pg_advisory_xact_lock($1::int, $2::int)", LOCK_CLASS, number)

    def _attempt(self, state: State, write: Callable[[State], None]) -> None:
        with self.transaction():
            super()._attempt(state, write)

    def write(self, state: State, change: Callable[[], object]) -> None:
        """Change the table and replace the state in one step. Raises Overtaken."""

        def with_state(state: State) -> None:
            change()
            self._store_state(state)

        self._attempt(state, with_state)

    def rows_at(self, offsets: Mapping[int, range]) -> Iterator[list[tuple[Any, ...]]]:
        query = f"SELECT {', '.join(IDENTITY)}, to_json(t.*)::text FROM {self.sql_name} t"
        with self.transaction(), self.database.connection.cursor(uuid.uuid4().hex) as cursor:
            cursor.execute(f"{query} WHERE {_is_at(offsets)}")
            yield from iter(lambda: cursor.fetchmany(PART_ROWS), [])

    def remove_at(self, state: State, offsets: Mapping[int, range]) -> None:
        statement = f"DELETE FROM {self.sql_name} WHERE {_is_at(offsets)}"
        self.write(state, lambda: self.database.run(statement))

    def column_types(self, name: str | None = None) -> dict[str, str]:
        """Return the types of the table's columns, or nothing if it does not exist."""
        return dict(
            self.database.run(
                "SELECT attname::text, format_type(atttypid, atttypmod) FROM pg_attribute "
                "WHERE attrelid = to_regclass($1) AND attnum > 0 AND NOT attisdropped",
                name or self.sql_name,
            )
        )

    def base_types(self, name: str | None = None) -> dict[str, str]:
        """Return `column_types`, with each domain replaced by the type that it is based on."""
        query = (
            "WITH RECURSIVE found (name, type, modifier, suffix, depth) AS ("
            "SELECT attname::text, atttypid, atttypmod, '', 0 FROM pg_attribute "
            "WHERE attrelid = to_regclass($1) AND attnum > 0 AND NOT attisdropped UNION ALL "
            "SELECT name, typbasetype, typtypmod, "
            "CASE WHEN type = typarray THEN '[]' ELSE suffix END, depth + 1 "
            "FROM found JOIN pg_type ON typtype = 'd' AND type IN (oid, typarray)) "
            "SELECT name, format_type(type, modifier) || suffix FROM found ORDER BY depth"
        )
        with self._errors():
            return dict(self.database.run(query, name or self.sql_name))

    def _load(self, topic_id: str) -> State | None:
        self._refuse_unlogged()
        columns = self.column_types()
        stored = []
        # Without this column, the table was dropped, and perhaps created again by the user.
        if OFFSET in columns and self.column_types(self._states):
            query = f"SELECT state::text FROM {self._states} WHERE table_name = $1"
            stored = self.database.run(query, self.name)
        if not stored or self._was_replaced():
            if columns and self._has_rows():
                raise ClientError(
                    f"{self.place} has rows, but no offsets of raftlog sink; "
                    "choose a table that is empty or does not exist yet"
                )
            self._other_topics = {}
            self.sample.forget()
            return None
        try:
            return self._parse_state(json.loads(stored[0][0]), topic_id)
        except (ValueError, LookupError, TypeError, AttributeError) as error:
            raise ClientError(f"{self.place}: its row in {STATES} can't be read: {error}") from None

    def _set_aside(self, suffix: str) -> str | None:
        columns = self.column_types()
        if not columns:
            return None
        if OFFSET not in columns:
            raise self._not_of_sink()
        # The stored state stays. `_load` ignores that of a table which is gone.
        name = NAMING.shortened(self.name + suffix)
        self.database.run(f"ALTER TABLE {self.sql_name} RENAME TO {quote(name)}")
        return f"{self.schema_name}.{name}, with its views, indexes, constraints and grants"

    def _refuse_unlogged(self) -> None:
        for (name,) in self.database.run(
            "SELECT oid::regclass::text FROM pg_class WHERE relpersistence = 'u' AND relkind = 'r' "
            "AND oid = ANY(ARRAY(SELECT relid::oid FROM pg_partition_tree(to_regclass($1))) "
            "|| to_regclass($1)::oid || to_regclass($2)::oid)",
            self.sql_name,
            self._states,
        ):
            raise ClientError(
                f"{self.place}: a crash of the database empties the UNLOGGED table {name}, and "
                "rows and offsets then differ; change it with"
                + to_paste(f"ALTER TABLE {name} SET LOGGED")
            )

    def _has_rows(self) -> bool:
        return bool(self.database.run(f"SELECT 1 FROM {self.sql_name} LIMIT 1"))

    def _was_replaced(self) -> bool:
        """True if the table was dropped and created again, so that its stored state is stale.

        A copy that has taken its place also has a new OID, but it is not empty.
        """
        query = f"SELECT 1 FROM {self._states} WHERE table_name = $1 AND id = to_regclass($2)"
        is_same = self._main is not self or self.database.run(query, self.name, self.sql_name)
        return not is_same and not self._has_rows()

    def _parse_state(self, stored: Mapping[str, Any], topic_id: str) -> State:
        if stored["version"] != VERSION:
            raise ValueError("a newer version of raftlog has written it")
        found = msgspec.convert(stored, _StoredState, str_keys=True)
        self._other_topics = found.other_topics | {found.topic_id: found.offsets}
        self._filenode = found.filenode
        self.sample.stored = found.sample
        is_last = found.topic_id == topic_id
        if not found.offsets.keys() >= found.epochs.keys():
            raise ValueError("it has an epoch of a partition without an offset")
        return State(
            topic_id if is_last else None,
            self._other_topics.pop(topic_id, {}),
            Layout.parse(found.layout),
            found.topic_name,
            found.bad_count,
            found.repaired_count,
            found.epochs if is_last else {},
            found.complete_ms,
            found.last_records if is_last else {},
            found.records_ahead if is_last else {},
            found.open_from if is_last or found.open_from is None else {},
        )

    def _store_state(self, state: State) -> None:
        if self.state is None:
            self._lock(self._states)  # The sink of another table may create it at the same time.
            if not self.column_types(self._states):
                self.database.run(_states_definition(self._states))
        # People empty an appended table on purpose, after they have moved its rows elsewhere.
        changes = state.layout.changes
        is_copy = self._main is self and changes is not None and changes.is_upsert
        filenode = self._current_filenode() if is_copy else None
        self._filenode = filenode if filenode and self._has_rows() else None
        ((oid,),) = self.database.run("SELECT to_regclass($1)::oid::bigint", self.sql_name)
        found = {
            "version": VERSION,
            "oid": oid,
            **state._asdict(),
            "other_topics": self._other_topics,
        }
        if is_copy:
            found["sample"] = msgspec.to_builtins(self.sample.renew(self.sql_name))
        self.database.run(
            f"INSERT INTO {self._states} VALUES ($1, $2::json, to_regclass($3)) "
            "ON CONFLICT (table_name) DO UPDATE SET state = excluded.state, id = excluded.id",
            self.name,
            json.dumps(found | {"layout": state.layout.text(), "filenode": self._filenode}),
            self.sql_name,
        )

    def ensure_columns(self, wanted: Mapping[str, str]) -> bool:
        """Add the columns that are missing. Return True if the table had to be created."""
        found = self.column_types()
        for name in wanted.keys() - found.keys():
            # SQL folds a name without quotes, so the user has probably meant this field.
            if name.lower() in found.keys() - wanted.keys():
                rename = f"RENAME {quote(name.lower())} TO {quote(name)}"
                raise ClientError(
                    f"{self.place} has the column {name.lower()}, but the field is {name}; run"
                    + to_paste(f"ALTER TABLE {self.sql_name} {rename}")
                )
        missing = [f"{quote(name)} {kind}" for name, kind in wanted.items() if name not in found]
        if not found:
            self._ensure_schema()
            self.database.run(f"CREATE TABLE {self.sql_name} ({', '.join(missing)})")
        elif missing:
            TableLock(self.database, self.sql_name).take()
            self.database.run(f"ALTER TABLE {self.sql_name} ADD {', ADD '.join(missing)}")
        return not found

    def _ensure_schema(self) -> None:
        schema = quote(self.schema_name)
        # Unlike `to_regnamespace`, a query sees what was committed during the wait for the lock.
        query = "SELECT 1 FROM pg_namespace WHERE nspname = $1"
        if self.creates_schema and not self.database.run(query, self.schema_name):
            self._lock(self._states)
            if not self.database.run(query, self.schema_name):
                self.database.run(f"CREATE SCHEMA {schema}")

    def problems(self) -> list[str]:
        with self._errors():
            return self._problems()

    def _problems(self) -> list[str]:
        schema = quote(self.schema_name)
        ((user, has_schema, may_stage, database),) = self.database.run(
            "SELECT current_user::text, to_regnamespace($1) IS NOT NULL, "
            "has_database_privilege(current_database(), 'TEMP'), current_database()::text",
            schema,
        )
        user = quote(user)
        if not has_schema:
            if self.creates_schema and not self._lacks(
                "has_database_privilege", database, ["CREATE"]
            ):
                return []
            create = to_paste(f"CREATE SCHEMA {schema} AUTHORIZATION {user}")
            return [f"the schema is missing:{create}"]
        fixes = [] if may_stage else [f"GRANT TEMPORARY ON DATABASE {quote(database)} TO {user}"]
        if self._lacks("has_schema_privilege", self.schema_name, ["USAGE", "CREATE"]):
            fixes.append(f"GRANT USAGE, CREATE ON SCHEMA {schema} TO {user}")
        if not self._lacks("has_schema_privilege", self.schema_name, ["USAGE"]):
            fixes += self._table_fixes(user)
        return [f"a right is missing:{to_paste(fix)}" for fix in fixes]

    def _table_fixes(self, user: str) -> Iterator[str]:
        rights = ["SELECT", "INSERT", "UPDATE"]
        if self.column_types(self._states) and self._lacks(
            "has_table_privilege", self._states, rights
        ):
            yield f"GRANT {', '.join(rights)} ON {self._states} TO {user}"
        errors = quote(self.schema_name, self.for_errors().name)
        for table in (self.sql_name, errors):  # Only its owner can add columns to a table.
            if self.database.run(
                "SELECT 1 FROM pg_class WHERE oid = to_regclass($1) "
                "AND NOT pg_has_role(relowner, 'USAGE')",
                table,
            ):
                yield f"ALTER TABLE {table} OWNER TO {user}"
        for name in self._secured_tables():
            yield f"ALTER TABLE {quote(self.schema_name, name)} NO FORCE ROW LEVEL SECURITY"

    def _lacks(self, function: str, name: str, rights: Sequence[str]) -> bool:
        query = f"SELECT {function}($1::text, $2::text)"
        return not all(self.database.run(query, name, right)[0][0] for right in rights)

    def _schema(self) -> pa.Schema:
        """Return the columns that `tables` can read."""
        return ERRORS.append(pa.field(KEY, pa.string())) if self._main is self else ERRORS

    def _check(self, schema: pa.Schema) -> None:
        """Do nothing, because PostgreSQL checks the values."""

    def _create(self, state: State, schema: pa.Schema) -> None:
        if self.ensure_columns(ERROR_COLUMNS):
            # Otherwise a publication FOR ALL TABLES would make the DELETE of a repair fail.
            self.database.run(f"ALTER TABLE {self.sql_name} REPLICA IDENTITY FULL")
        self._store_state(state)

    def _commit(self, state: State, rows: pa.Table) -> None:
        self._add_bad(rows)
        self._store_state(state)

    def _add_bad(self, rows: pa.Table) -> None:
        statement = f"COPY {self.sql_name} ({', '.join(ERROR_COLUMNS)}) FROM STDIN"
        with self.database.connection.cursor() as cursor, cursor.copy(statement) as copy:
            for row in rows.to_pylist():
                headers = [
                    [key, value if value is None else base64.b64encode(value).decode()]
                    for key, value in map(dict.values, row[HEADERS])
                ]
                row |= {HEADERS: json.dumps(headers), ERROR: row[ERROR].replace("\0", "\\0")}
                copy.write_row([row[name] for name in ERROR_COLUMNS])

    def _rewrite(self, state: State, convert: Callable[[pa.Table], pa.Table]) -> None:
        # `_tables` has read all rows before it yields the first.
        for index, rows in enumerate(self._tables(ERRORS)):
            if index == 0:
                self.database.run(f"DELETE FROM {self.sql_name}")
            self._add_bad(convert(rows))
        self._store_state(state)

    def _tables(self, schema: pa.Schema) -> Iterator[pa.Table]:
        # The caller may commit while it reads, and behind a pooler no cursor outlives that.
        with tempfile.TemporaryFile() as file:
            with self.database.transaction(), pa.ipc.new_stream(file, schema) as writer:
                for rows in self._fetched(schema):
                    writer.write_table(rows)
            file.seek(0)
            yield from map(pa.table, pa.ipc.open_stream(file))

    def _fetched(self, schema: pa.Schema) -> Iterator[pa.Table]:
        with self.database.connection.cursor(uuid.uuid4().hex) as cursor:
            cursor.execute(f"SELECT {', '.join(schema.names)} FROM {self.sql_name}")
            while found := cursor.fetchmany(PART_ROWS):
                rows = [dict(zip(schema.names, each, strict=True)) for each in found]
                if HEADERS in schema.names:
                    for row in rows:
                        row[HEADERS] = [
                            {"key": key, "value": text if text is None else base64.b64decode(text)}
                            for key, text in row[HEADERS]
                        ]
                yield pa.Table.from_pylist(rows, schema)

    def _row_count(self) -> int:
        return int(self.database.run(f"SELECT count(*) FROM {self.sql_name}")[0][0])

    def _tidy(self) -> None:
        """Do nothing, because PostgreSQL vacuums by itself."""

    def _offsets_from(self, topic_id: str, partition: int, start: int) -> pa.ChunkedArray:
        found = self.database.run(
            f"SELECT {OFFSET} FROM {self.sql_name} "
            f"WHERE {TOPIC_ID} = $1 AND {PARTITION} = $2 AND {OFFSET} >= $3",
            topic_id,
            partition,
            start,
        )
        return pa.chunked_array([[offset for (offset,) in found]], pa.int64())


def _is_at(offsets: Mapping[int, range]) -> str:
    return " OR ".join(
        f"({PARTITION} = {partition} AND {OFFSET} >= {each.start} AND {OFFSET} < {each.stop})"
        for partition, each in offsets.items()
    )


def _states_definition(name: str) -> str:
    # A dump has the name of a `regclass`, so a restored state belongs to the restored table.
    return f"CREATE TABLE {name} (table_name text PRIMARY KEY, state json NOT NULL, id regclass)"
