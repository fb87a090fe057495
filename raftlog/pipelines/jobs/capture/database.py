"""What a capture asks of its database: the server's state, the slot, and the publication.

All methods raise psycopg.Error, and ClientError if they open a connection.
"""

from __future__ import annotations

import math
import re
import secrets
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from functools import cached_property
from typing import Any, Final, NamedTuple

import psycopg
from psycopg import sql
from psycopg.errors import LockNotAvailable
from psycopg.rows import namedtuple_row

from raftlog.clients.connection.errors import ClientError

from .catalog import GENERATED_VERSION, Table, oids_of, read_tables, table_names
from .catalog_watch import CatalogWatch, Look
from .connections import Connection, connect, process_of
from .copy_stream import CopyStream
from .options import CaptureOptions
from .pgoutput import Lsn, lsn_text, parse_lsn
from .progress import Blocker
from .state import TableState
from .time_zone import read_time_zone

APPLICATION: Final = "raftlog capture"
FAILOVER_VERSION: Final = 170000  # From this version on, a standby can keep a copy of a slot.
CANCEL_S_MAX: Final = 5.0
LOCK_WAIT_MS_MAX: Final = 20  # For a table. The changes of all others wait meanwhile.
# An autovacuum gives way only to a statement that has waited for `deadlock_timeout`, usually 1 s.
AUTOVACUUM_WAIT_MS_MAX: Final = 2000
PREPARED_BLOCKER_QUERY: Final = """
SELECT x.gid, x.database::text
FROM pg_prepared_xacts x JOIN pg_locks l ON l.transactionid = x.transaction
WHERE l.pid = %s AND NOT l.granted
"""
USUAL_LOCK_TIMEOUT: Final = "lock_timeout = '5s'"
# search_path: users' functions must not replace those of our queries.
# lock_timeout: for the catalogs. A statement that locks a table runs in `short_lock_timeout`.
# default_transaction_read_only: the capture alters its publication, but writes nothing else.
SESSION_SQL: Final = (
    f"SET search_path = pg_catalog; SET {USUAL_LOCK_TIMEOUT}; SET jit = off; "
    "SET default_transaction_read_only = off"
)
SERVER_QUERY: Final = """
SELECT current_database() AS database, quote_ident(current_database()) AS quoted_database,
    quote_ident(current_user) AS quoted_user, pg_is_in_recovery() AS is_standby,
    (extract(epoch FROM now()) * 1000)::int8 AS now_ms,
    current_setting('wal_level') AS wal_level,
    current_setting('max_slot_wal_keep_size') = '-1' AS keeps_all_wal,
    current_setting('max_replication_slots')::int AS slots_max,
    (SELECT count(*) FROM pg_replication_slots) AS slot_count,
    EXISTS (SELECT FROM pg_replication_slots WHERE slot_type = 'physical'
        AND slot_name <> 'wal_proposer_slot') AS has_standby,  -- That one is Neon's storage.
    current_setting('synchronized_standby_slots', true) AS awaited_standbys,
    (SELECT rolreplication OR rolsuper FROM pg_roles WHERE rolname = current_user) AS may_replicate,
    has_database_privilege(current_database(), 'CREATE') AS may_create,
    EXISTS (SELECT FROM pg_event_trigger WHERE evtname = %s AND evtenabled <> 'D') AS has_trigger,
    CASE WHEN to_regrole('rds_replication') IS NOT NULL THEN 'rds'
        WHEN to_regrole('neon_superuser') IS NOT NULL THEN 'neon' END AS service
"""
# Beside an open transaction, the WAL writer flushes only whole pages, and so stops within a record.
# The stream can't get there until something commits. A query that takes a transaction id commits.
# An empty page has a header of up to 40 bytes, which is no reason to wake an idle database.
WAL_END_QUERY: Final = """
SELECT flushed::text,
    CASE WHEN mod(flushed - '0/0', current_setting('wal_block_size')::int) = 0
        AND pg_current_wal_insert_lsn() - flushed > 40 THEN pg_current_xact_id() END
FROM pg_current_wal_flush_lsn() flushed
"""
# The size of the rows, with their large values and without indexes.
SIZE_QUERY: Final = """
SELECT coalesce(sum(pg_table_size(oid)), 0)::int8,
    coalesce(sum(pg_relation_size(nullif(reltoastrelid, 0))), 0)::int8
FROM pg_class WHERE oid = ANY(%s::oid[])
"""
# The same as of the last VACUUM or ANALYZE. It needs no lock.
ESTIMATE_QUERY: Final = """
SELECT coalesce(sum(part.relpages), 0) * current_setting('block_size')::int8
FROM pg_class c JOIN pg_class part ON part.oid IN (c.oid, c.reltoastrelid)
WHERE c.oid = ANY(%s::oid[])
"""
LOCKS_QUERY: Final = """
SELECT EXISTS (
    SELECT FROM pg_locks WHERE mode = 'AccessExclusiveLock' AND relation = ANY(%s::oid[])
        AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
)
"""
LOCKED_QUERY: Final = """
SELECT relation FROM pg_locks WHERE mode = 'AccessExclusiveLock' AND granted
    AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
"""
AUTOVACUUM_QUERY: Final = """
SELECT pid FROM pg_locks JOIN pg_stat_activity USING (pid)
WHERE relation = %s::oid AND datname = current_database() AND granted AND usesysid IS NULL
"""
SLOT_QUERY: Final = """
SELECT database, plugin, confirmed_flush_lsn::text, active_pid,
    coalesce(  -- Before PostgreSQL 17, a slot of a primary is lost for only one reason.
        to_jsonb(slot) ->> 'invalidation_reason',
        CASE wal_status WHEN 'lost' THEN 'wal_removed' END
    ) AS invalidation_reason,
    pg_current_wal_flush_lsn() - restart_lsn AS retained_bytes, safe_wal_size
FROM pg_replication_slots slot WHERE slot_name = %s
"""
AWAITED_SLOTS_QUERY: Final = """
SELECT name, CASE
    WHEN slot_name IS NULL THEN 'does not exist'
    WHEN slot_type <> 'physical' THEN 'is not a physical one'
    WHEN invalidation_reason IS NOT NULL THEN 'was invalidated'
    WHEN NOT active THEN 'has no standby connected'
    ELSE 'has a standby that lags' END
FROM unnest(%s::text[]) AS name LEFT JOIN pg_replication_slots ON slot_name = name
WHERE (slot_type = 'physical' AND invalidation_reason IS NULL AND restart_lsn >= %s::pg_lsn)
    IS NOT TRUE
"""
PUBLICATION_QUERY: Final = """
SELECT oid, pg_has_role(pubowner, 'USAGE'), puballtables,
    pubinsert AND pubupdate AND pubdelete AND pubtruncate AND pubviaroot
        AND coalesce(to_jsonb(p) ->> 'pubgencols', 's') = 's',
    xmin::text::int8, pubowner
FROM pg_publication p WHERE pubname = %s
"""
# Only a superuser may end the sessions of other users.
END_SESSIONS_QUERY: Final = """
SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_activity
WHERE application_name = %s AND usename = current_user AND pid <> pg_backend_pid()
    AND (%s::int IS NULL OR pid = %s)
"""


class Server(NamedTuple):
    """The settings of the server, and the rights of the user."""

    database: str
    quoted_database: str
    quoted_user: str
    is_standby: bool
    now_ms: int
    wal_level: str
    keeps_all_wal: bool
    slots_max: int
    slot_count: int
    has_standby: bool
    awaited_standbys: str | None  # `synchronized_standby_slots`, or None before PostgreSQL 17.
    may_replicate: bool
    may_create: bool
    has_trigger: bool  # True if the database has the triggers of set_up.sql.
    service: str | None  # "rds" or "neon". These do not allow ALTER SYSTEM.
    money_scale: int  # The decimals of the currency in the user's own `lc_monetary`.

    @property
    def awaited_slots(self) -> list[str]:
        """The names in `synchronized_standby_slots`. A slot's name has no capital letters."""
        return re.findall(r'[^\s,"]+', (self.awaited_standbys or "").lower())


class AwaitedSlot(NamedTuple):
    """A slot of `synchronized_standby_slots` for which the primary holds back changes."""

    name: str
    fault: str  # It completes "the slot NAME …".


class History(NamedTuple):
    """The timelines of a server's WAL. A failover or a restore ends one, and begins the next."""

    system_id: str
    timelines: tuple[tuple[int, Lsn], ...]  # Each timeline that has ended, and where.
    end_lsn: Lsn


class Slot(NamedTuple):
    database: str | None
    plugin: str | None
    confirmed_lsn: Lsn
    active_pid: int | None
    invalidation_reason: str | None  # As in `pg_replication_slots`.
    retained_bytes: int | None
    spare_bytes: int | None  # Until `max_slot_wal_keep_size`. None without such a limit.

    @property
    def is_lost(self) -> bool:
        return self.invalidation_reason is not None


class Publication(NamedTuple):
    oid: int
    is_owned: bool
    has_all_tables: bool
    has_all_changes: bool
    xmin: int  # The transaction that last changed its options or its owner.
    owner_oid: int


class Survey(NamedTuple):
    """The wanted tables, as they were at one moment between two LSNs."""

    start_lsn: Lsn
    lsn: Lsn
    tables: dict[str, Table]
    all_names: dict[str, int]  # The OID of each table, wanted or not. Views are left out.
    look: Look
    publication: Publication | None
    time_zone: str  # The zone of the application's sessions. Empty if it is not known.
    locked_oids: frozenset[int] = frozenset()  # What migrations had locked after `start_lsn`.

    def is_current(self, table: Table) -> bool:
        """True if the survey has seen each migration of the table that commits before `start_lsn`.

        The stream has a commit before queries see it. A migration keeps its lock until they do.
        """
        return table.root.oid not in self.locked_oids


class Database:
    """The database of one capture, with one connection for short queries."""

    def __init__(self, options: CaptureOptions) -> None:
        self._options = options
        self._application = APPLICATION
        self._autovacuums: dict[int, object] = {}  # The last one that was awaited, by table.
        self.connection = self.open_session()
        self.version = self.connection.info.server_version
        self.watch = CatalogWatch(self.connection, options.slot)

    def close(self) -> None:
        self.connection.close()

    def open_session(self) -> Connection:
        connection = connect(self._options.url, application=self._application)
        connection.execute(SESSION_SQL)
        return connection

    def open_replication(self) -> Connection:
        url = self._options.url
        connection = connect(url, application=self._application, replication="database")
        # The text of a `regclass` depends on this, and must be the same as in a snapshot.
        connection.execute("SET search_path = pg_catalog")
        return connection

    def mark_sessions(self, capture_id: str) -> None:
        """Give the sessions of this capture a name by which its successor finds them."""
        self._application = application_of(capture_id)
        self.connection.execute(
            "SELECT set_config('application_name', %s, false)", [self._application]
        )

    def end_sessions(self, pid: int | None = None) -> None:
        """End this capture's session with this pid, or else all except `self.connection`."""
        self.connection.execute(END_SESSIONS_QUERY, [self._application, pid, pid])

    def server(self) -> Server:
        return Server._make((*self._row(SERVER_QUERY, self._options.slot), self._money_scale))

    @cached_property
    def _money_scale(self) -> int:
        with self.connection.transaction():
            self.connection.execute("SET LOCAL lc_monetary TO DEFAULT")
            return int(self._row("SELECT scale(0::money::numeric)")[0])

    def wal_lsn(self) -> Lsn:
        """Return the end of the flushed WAL, and make sure that the stream can soon reach it."""
        return parse_lsn(self._row(WAL_END_QUERY)[0])

    def history(self) -> History:
        with closing(self.open_replication()) as connection:
            stream = CopyStream(connection)
            system_id, timeline, end, _ = stream.run("IDENTIFY_SYSTEM", lambda: None)
            text = None
            if timeline != "1":
                _, text = stream.run(f"TIMELINE_HISTORY {timeline}", lambda: None)
        lines = [line.split() for line in (text or "").splitlines() if line[:1].isdigit()]
        timelines = tuple((int(words[0]), parse_lsn(words[1])) for words in lines)
        return History(str(system_id), timelines, parse_lsn(str(end)))

    def slot(self) -> Slot | None:
        return read_slot(self.connection, self._options.slot)

    def retained_wal_bytes(self) -> int | None:
        slot = self.slot()
        return None if slot is None else slot.retained_bytes

    def slots_behind(self, names: list[str], lsn: Lsn) -> list[AwaitedSlot]:
        """Return those of these slots that have not passed the WAL up to an LSN to a standby."""
        rows = self.connection.execute(AWAITED_SLOTS_QUERY, [names, lsn_text(lsn)])
        return [AwaitedSlot(*row) for row in rows]

    def create_slot(self, on_wait: Callable[[Blocker | None], object]) -> None:
        failover = ", FAILOVER true" if self.version >= FAILOVER_VERSION else ""
        definition = f"{self._options.slot} LOGICAL pgoutput (SNAPSHOT 'nothing'{failover})"
        with closing(self.open_replication()) as connection:
            self._create_slot(connection, definition, on_wait)

    def open_snapshot(self, on_wait: Callable[[Blocker | None], object]) -> tuple[Connection, Lsn]:
        """Return an LSN, and a session that sees exactly the transactions that commit before it."""
        with closing(self.open_replication()) as exporter:
            name = f"raftlog_snapshot_{secrets.token_hex(8)}"
            definition = f"{name} TEMPORARY LOGICAL pgoutput (SNAPSHOT 'export')"
            _, lsn, snapshot, _ = self._create_slot(exporter, definition, on_wait)
            session = self.open_session()
            try:
                session.execute("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY")
                session.execute(f"SET TRANSACTION SNAPSHOT '{snapshot}'")
            except BaseException:
                session.close()
                raise
        return session, parse_lsn(str(lsn))

    def _create_slot(
        self, connection: Connection, definition: str, on_wait: Callable[[Blocker | None], object]
    ) -> list[str | None]:
        """Create a slot, which waits for all open transactions that have written.

        `on_wait` gets the transaction that blocks it, or None if none is known.
        """
        pid = process_of(connection)
        connection.execute("SET lock_timeout = 0")
        try:
            command = f"CREATE_REPLICATION_SLOT {definition}"
            return CopyStream(connection).run(command, lambda: on_wait(self._blocker_of(pid)))
        except BaseException:
            # The server does not notice a closed connection while it waits.
            with suppress(psycopg.Error):
                connection.cancel_safe(timeout=CANCEL_S_MAX)
            raise

    def _blocker_of(self, pid: int) -> Blocker | None:
        (pids,) = self._row("SELECT pg_blocking_pids(%s)", pid)
        if not pids:
            return None
        if pids[0] != 0:
            text = f"the open transaction of process {pids[0]}"
            return Blocker(text, {"pid": pids[0]}, f"SELECT pg_terminate_backend({pids[0]})")
        if (row := self._row(PREPARED_BLOCKER_QUERY, pid)) is None:
            return None
        gid, database = row
        text = f"the prepared transaction {gid!r} of database {database}"
        statement = f"ROLLBACK PREPARED {sql.quote(gid, self.connection).strip()}"
        return Blocker(text, {"gid": gid, "database": database}, statement)

    def publication(self) -> Publication | None:
        row = self._row(PUBLICATION_QUERY, self._options.slot)
        return None if row is None else Publication(*row)

    def publication_options(self) -> str:
        generated = ", publish_generated_columns = stored"
        return "publish = 'insert, update, delete, truncate', publish_via_partition_root = true" + (
            generated if self.version >= GENERATED_VERSION else ""
        )

    def create_publication(self) -> None:
        self.connection.execute(
            f"CREATE PUBLICATION {self._options.slot} WITH ({self.publication_options()})"
        )

    def publish_generated_columns(self) -> None:
        """Set the option that older versions lack. Raises ClientError if only the owner may."""
        statement = (
            f"ALTER PUBLICATION {self._options.slot} SET (publish_generated_columns = stored)"
        )
        try:
            self.connection.execute(statement)
        except psycopg.errors.InsufficientPrivilege:
            raise ClientError(
                f"after this upgrade, the publication's owner must run {statement};"
            ) from None

    def publish(self, table: Table) -> None:
        """Raises LockNotAvailable."""
        name = self._options.slot
        statement = f"ALTER PUBLICATION {name} ADD TABLE ONLY {table.root.quoted}"
        if self.server().has_trigger:  # With set_up.sql, the user need not own the table.
            statement = f"SELECT {name}.publish({sql.quote(table.root.quoted, self.connection)})"
        with suppress(psycopg.errors.UndefinedTable):  # A migration was faster.
            self._alter_publication(table.root.oid, statement)

    def unpublish(self, oid: int) -> bool:
        """Remove a table from the publication, or return False. Raises LockNotAvailable."""
        (quoted,) = self._row("SELECT %s::oid::regclass::text", oid)
        with suppress(psycopg.ProgrammingError):
            self._alter_publication(
                oid, f"ALTER PUBLICATION {self._options.slot} DROP TABLE ONLY {quoted}"
            )
            return True
        return False

    def _alter_publication(self, oid: int, statement: str) -> None:
        wait_ms = LOCK_WAIT_MS_MAX
        autovacuum = self._row(AUTOVACUUM_QUERY, oid)
        # One that prevents a wraparound never gives way, so each gets one chance.
        if autovacuum not in (None, self._autovacuums.get(oid)):
            self._autovacuums[oid] = autovacuum
            wait_ms = AUTOVACUUM_WAIT_MS_MAX
        with short_lock_timeout(self.connection, wait_ms):
            self.connection.execute(statement)

    def survey(self, known: Mapping[str, TableState]) -> Survey:
        """`known` are the tables that have topics."""
        time_s = time.monotonic()
        start_lsn = self.wal_lsn()
        locked_oids = frozenset(oid for (oid,) in self.connection.execute(LOCKED_QUERY))
        with self.connection.transaction():
            self.connection.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
            tables, names = self._wanted_tables(self.connection)
            look = self.watch.begin(self.connection, tables, known, time_s=time_s)
        lsn = self.wal_lsn()
        publication = self.publication()
        zone = self._time_zone()
        return Survey(start_lsn, lsn, tables, names, look, publication, zone, locked_oids)

    def survey_of_snapshot(
        self, session: Connection, lsn: Lsn, known: Mapping[str, TableState]
    ) -> Survey:
        tables, names = self._wanted_tables(session)
        look = self.watch.begin(session, tables, known, time_s=-math.inf)
        return Survey(lsn, lsn, tables, names, look, self.publication(), self._time_zone())

    def _time_zone(self) -> str:
        return read_time_zone(self.connection, self.open_session)

    def _wanted_tables(self, session: Connection) -> tuple[dict[str, Table], dict[str, int]]:
        names = table_names(session)
        oids = oids_of(session, self._options.tables) | {
            oid for name, (oid, is_plain) in names.items() if is_plain and self._options.wants(name)
        }
        all_names = {name: oid for name, (oid, _) in names.items()}
        return read_tables(session, list(oids), self._options.slot), all_names

    def column_names(self, oid: int) -> dict[int, str]:
        """Return the present name of each column of a table, by `attnum`."""
        query = "SELECT attnum, attname FROM pg_attribute WHERE attrelid = %s AND NOT attisdropped"
        return dict(self.connection.execute(query, [oid]).fetchall())

    def is_empty(self, oid: int) -> bool:
        """True if a table has never had a row, or has none after a VACUUM. False if locked."""
        with suppress(LockNotAvailable), short_lock_timeout(self.connection):
            return bool(self._row("SELECT pg_relation_size(%s::oid) = 0", oid)[0])
        return False

    def is_being_altered(self, table: Table) -> bool:
        """True if a statement such as ALTER TABLE has locked the table, or waits for that."""
        return bool(self._row(LOCKS_QUERY, list(table.part_oids))[0])

    def size_of(self, table: Table) -> int | None:
        """Return the bytes of a table's rows, or None if the query would wait for a lock."""
        with suppress(LockNotAvailable), short_lock_timeout(self.connection):
            return int(self._row(SIZE_QUERY, list(table.part_oids))[0])
        return None

    def estimated_size_of(self, table: Table) -> int:
        return int(self._row(ESTIMATE_QUERY, list(table.part_oids))[0])

    def may_have_large_values(self, table: Table) -> bool:
        with suppress(LockNotAvailable), short_lock_timeout(self.connection):
            return bool(self._row(SIZE_QUERY, list(table.part_oids))[1])
        return any(map(table.shape.toast_oid_of, table.shape.files))

    def takes_any_standby(self) -> bool:
        """True if any replication connection can become the synchronous standby."""
        return "*" in self._row("SELECT current_setting('synchronous_standby_names')")[0]

    def advance_slot(self, lsn: Lsn) -> None:
        """Move the slot, which no connection may be reading, unless it is past the LSN."""
        self.connection.execute(
            "SELECT pg_replication_slot_advance(slot_name, %(lsn)s::pg_lsn) "
            "FROM pg_replication_slots "
            "WHERE slot_name = %(slot)s AND confirmed_flush_lsn < %(lsn)s::pg_lsn",
            {"slot": self._options.slot, "lsn": lsn_text(lsn)},
        )

    def _row(self, query: str, *parameters: object) -> Any:
        return self.connection.execute(query, parameters or None).fetchone()


@contextmanager
def short_lock_timeout(connection: Connection, wait_ms: int = LOCK_WAIT_MS_MAX) -> Iterator[None]:
    """Begin a transaction or a savepoint, in which a locked table raises LockNotAvailable.

    After a savepoint that succeeds, the timeout holds for the rest of the outer transaction.
    """
    with connection.transaction():
        connection.execute(f"SET LOCAL lock_timeout = {wait_ms}")
        yield


def application_of(capture_id: str) -> str:
    return f"{APPLICATION} {capture_id}"


def read_slot(connection: Connection, name: str) -> Slot | None:
    row: Any = connection.cursor(row_factory=namedtuple_row).execute(SLOT_QUERY, [name]).fetchone()
    if row is None:
        return None
    retained_bytes = None if row.retained_bytes is None else int(row.retained_bytes)
    confirmed_lsn = parse_lsn(row.confirmed_flush_lsn or "0/0")
    return Slot(
        row.database,
        row.plugin,
        confirmed_lsn,
        row.active_pid,
        row.invalidation_reason,
        retained_bytes,
        row.safe_wal_size,
    )


def wait_until(condition: Callable[[], object], timeout_s: float) -> None:
    """Return when the condition is true, or when the time is over."""
    deadline_s = time.monotonic() + timeout_s
    while not condition() and time.monotonic() < deadline_s:
        time.sleep(0.02)
