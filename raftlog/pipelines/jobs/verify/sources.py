"""Finds the capture and the database of a topic. All functions raise ClientError."""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import Final, NamedTuple

from msgspec.structs import replace

from raftlog.base.ids import CAPTURE_TOPIC_PREFIX
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, InvalidArgument, NotAuthorized
from raftlog.clients.records.captured.definition_reader import DefinitionReader
from raftlog.clients.records.captured.values import ValueType
from raftlog.pipelines.jobs.capture.addresses import url_of_stored
from raftlog.pipelines.jobs.capture.catalog import Table, Types, read_tables, table_names
from raftlog.pipelines.jobs.capture.connections import (
    Connection,
    address_of,
    database_errors,
    open_connection,
    parse_url,
)
from raftlog.pipelines.jobs.capture.options import is_selected, matches, slot_of
from raftlog.pipelines.jobs.capture.pgoutput import Lsn, parse_lsn
from raftlog.pipelines.jobs.capture.state import TableState
from raftlog.pipelines.jobs.capture.topics import read_state

from .database_table import APPLICATION, reading

# With `synchronous_commit = off`, a commit is visible before it is flushed, by default for 0.6 s.
FLUSH_WAIT_S_MAX: Final = 1.0
FLUSH_POLL_S: Final = 0.05
WAL_QUERY: Final = "SELECT pg_current_wal_insert_lsn()::text, pg_current_wal_flush_lsn()::text"
# The server stores its unsigned id in a signed column.
IDENTITY_QUERY: Final = """
SELECT ((system_identifier + 2::numeric ^ 64) % 2::numeric ^ 64)::numeric(20)::text,
    current_database()
FROM pg_control_system()
"""
PASSWORD_HINT: Final = "With --file jobs.toml, the passwords come from that file and from jobs.env"
ESTIMATE_QUERY: Final = """
SELECT coalesce(sum(greatest(reltuples, pg_stat_get_live_tuples(oid))), 0)::bigint
FROM pg_class WHERE oid = ANY(%s::oid[]) AND relkind = 'r'
"""


class Urls(NamedTuple):
    """Addresses with passwords. They replace those that jobs have stored, which have none."""

    source: str | None = None  # For every capture.
    by_job: Mapping[str, str] = {}  # For the captures and the sinks of a file.


class SourceTable(NamedTuple):
    """A table as the catalog has it now."""

    table: Table
    types: dict[str, ValueType]  # For each column that the capture sends.
    fields: dict[str, str]  # The name in events of each of those columns.
    excluded: list[str]
    required: list[str]  # All other columns, even those that the capture can't send.
    difference: str  # Why the capture says that the topic differs from it, if it does.


class Source:
    """One capture, and its database. `url` replaces the address that the capture has stored."""

    def __init__(self, brokers: Brokers, name: str, url: str | None) -> None:
        self.name = name
        self._brokers = brokers
        self._url = url
        self._definitions = DefinitionReader(brokers)
        self._connection: Connection | None = None
        self.refresh()

    def refresh(self) -> None:
        self._state = read_state(self._brokers, self.name)
        # A renamed table can leave its topic to another one, which is then the followed one.
        tables = sorted(self._state.tables.values(), key=lambda known: known.is_followed)
        self.tables: dict[str, TableState] = {known.topic: known for known in tables}

    @property
    def connection(self) -> Connection:
        if self._connection is None:
            identity = self._state.identity
            url = self._url or url_of_stored(identity.address if identity else "")
            try:
                self._connection = open_connection(url, application=APPLICATION)
            except ClientError as error:
                hint = f"--source URL gives it a password, or another address. {PASSWORD_HINT}"
                raise type(error)(f"the source {address_of(url)}: {error}; {hint}") from None
            self._check_database(self._connection, address_of(url))
        return self._connection

    def _check_database(self, connection: Connection, address: str) -> None:
        """Refuse another database. If it were the copy, all tables would look equal."""
        identity = self._state.identity
        assert identity is not None
        database = identity.database or parse_url(identity.address).get("dbname")
        with database_errors():
            ((found_id, found_database),) = connection.execute(IDENTITY_QUERY)
        if found_id != identity.system_id or database not in (None, found_database):
            raise InvalidArgument(f"{address} is not the source of the capture {self.name}")

    def close(self) -> None:
        if self._connection is not None:
            self._connection.close()

    def tables_without_topics(self) -> dict[str, str]:
        """Return each table that the capture is asked for and has never copied, with its topic."""
        self.refresh()
        identity = self._state.identity
        assert identity is not None
        with database_errors():
            names = table_names(self.connection)
        return {
            name: self._state.topic_of(name, prefix=identity.prefix)
            for name, (_, is_plain) in names.items()
            if is_plain
            and name not in self._state.tables
            and is_selected(name, identity.tables, excluded=identity.excluded_tables)
        }

    def describe(self, topic: str) -> SourceTable | None:
        """Return None if the database no longer has the table of this topic."""
        known = self.tables[topic]
        definition = self._definitions.of(topic)
        fields = {} if definition is None else {one.name: one.field for one in definition.columns}
        with database_errors(), reading(self.connection):
            table = self._catalog_table(known)
            if table is None:
                return None
            names = [*(column.name for column in table.columns), *table.unpublished]
            excluded = [name for name in names if self._is_excluded(known, name)]
            type_of = Types(self.connection).of
            types = {
                name: type_of(oid, modifier)
                for name, oid, modifier in table.columns
                if name not in (*excluded, *known.hidden)
            }
        return SourceTable(
            table,
            types,
            {name: fields.get(name, name) for name in types},
            excluded,
            [name for name in names if name not in excluded],
            "" if definition is None else definition.difference,
        )

    def _is_excluded(self, known: TableState, column: str) -> bool:
        """True if the user has left out a column, at the capture's last start or before."""
        assert self._state.identity is not None
        patterns = self._state.identity.excluded_columns
        is_named = any(matches(f"{known.name}.{column}", pattern) for pattern in patterns)
        return is_named or (column in known.hidden and column not in known.doubted)

    def _catalog_table(self, known: TableState) -> Table | None:
        name = f"{known.schema}.{known.table}"
        oid, _ = table_names(self.connection).get(name, (0, False))
        table = read_tables(self.connection, [oid], slot_of(self.name)).get(name)
        return None if table is None else table.with_index_key(known.key)

    def estimated_rows(self, topic: str) -> int:
        known = self.tables[topic]
        with database_errors():
            ((count,),) = self.connection.execute(ESTIMATE_QUERY, [list(known.shape.files)])
        return int(count)

    def wal_end(self) -> Lsn:
        """Return an LSN after all commits that are visible now."""
        deadline_s = time.monotonic() + FLUSH_WAIT_S_MAX
        written, flushed = self._wal_lsns()
        # Other records may stay unflushed for long, and a capture never gets beyond the flush.
        while flushed < written and time.monotonic() < deadline_s:
            time.sleep(FLUSH_POLL_S)
            _, flushed = self._wal_lsns()
        return min(written, flushed)

    def _wal_lsns(self) -> tuple[Lsn, Lsn]:
        with database_errors():
            ((written, flushed),) = self.connection.execute(WAL_QUERY)
        return parse_lsn(written), parse_lsn(flushed)

    @property
    def delivered_lsn(self) -> Lsn:
        return self._state.position.lsn

    def has_all_rows(self, topic: str) -> bool:
        """False while the capture has yet to notice a migration, or to read the table again."""
        known = self.tables[topic]
        definition = self._definitions.of(topic)
        if definition is not None and definition.is_repairing:
            return False
        if not known.is_followed:
            return True
        if known.description is None:  # It follows no migrations, and 0.3.0 stores other shapes.
            return known.snapshot == "done"
        with database_errors(), reading(self.connection):
            table = self._catalog_table(known)
        if known.snapshot != "done" or table is None:
            return False
        # A capture of an earlier release does not store these two.
        return known.shape in (table.shape, replace(table.shape, schema_xid=0, keys={}))


def find_sources(brokers: Brokers, urls: Urls) -> tuple[list[Source], list[str]]:
    """Return the captures, and why the state of others is unreadable. It opens no database."""
    sources = []
    problems = []
    for topic in brokers.retry(brokers.metadata).topics:
        if topic.name.startswith(CAPTURE_TOPIC_PREFIX):
            try:
                name = topic.name.removeprefix(CAPTURE_TOPIC_PREFIX)
                sources.append(Source(brokers, name, urls.source or urls.by_job.get(name)))
            except NotAuthorized:
                continue
            except ClientError as error:
                problems.append(str(error))
    return sources, problems
