"""Copies the rows of tables, in steps that are consistent with the stream.

A step reads the database as of one LSN, after the stream has delivered exactly the changes before
it. So each row is current at its place in the topic. The rows are read in the order of their keys,
and the last key is committed with them. The next step continues there, as of a later LSN.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import Final

from psycopg import errors, sql

from raftlog.base.text.display import counted
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import Unreachable
from raftlog.clients.records.captured.values import Values, parse_copy_line
from raftlog.clients.records.delivery_problems import why_key_needed
from raftlog.pipelines.jobs.runtime.logged import LogOnly
from raftlog.pipelines.jobs.runtime.work import Obstacle, PossibleLoss

from .catalog import Table
from .connections import Connection, reason_of
from .copy_stream import WAIT_S, CopyStream
from .database import USUAL_LOCK_TIMEOUT, Database, short_lock_timeout
from .events import Moment, TableEvents
from .index_keys import unknown_table
from .large_values import GAPS_MAX
from .losses import Loss
from .options import CaptureOptions
from .pgoutput import Lsn
from .progress import Progress
from .state import TableState
from .tables import FollowedTables
from .topic_configs import compaction_advice, prepare_compaction
from .topics import ensure_event_topic, topic_problem
from .writer import Writer

# The changes of all tables wait during a step, and the database keeps old rows for it.
STEP_S: Final = 60.0
# These functions see the catalog as it is now, and not as of the snapshot.
IS_UNCHANGED_QUERY: Final = """
SELECT to_regclass(%s)::oid = %s AND NOT EXISTS (
    SELECT FROM unnest(%s::oid[], %s::oid[]) AS part (oid, file)
    WHERE pg_relation_filenode(oid) IS DISTINCT FROM file
)
"""


class Step:
    """One step of the snapshots. `session` sees the database as of `lsn`."""

    def __init__(
        self,
        options: CaptureOptions,
        session: Connection,
        lsn: Lsn,
        brokers: Brokers,
        database: Database,
        tables: FollowedTables,
        writer: Writer,
        progress: Progress,
    ) -> None:
        self.locked: list[str] = []  # The tables that it has skipped.
        self._options = options
        self._session = session
        self._lsn = lsn
        self._brokers = brokers
        self._database = database
        self._tables = tables
        self._writer = writer
        self._progress = progress
        self._moment = Moment(time.time_ns() // 1000, None, lsn)
        self._deadline_s = time.monotonic() + STEP_S

    def copy(self, tables: list[Table]) -> None:
        """Copy rows until the time is over. Raises Stopped, ClientError, psycopg.Error."""
        self._session.execute("SAVEPOINT unlocked")
        for table in tables:
            self._progress.check_stop()
            if not self._try_lock(table):
                self.locked.append(table.name)
            elif not self._copy_table(table) or time.monotonic() >= self._deadline_s:
                return
            self._session.execute("ROLLBACK TO unlocked")

    def _copy_table(self, table: Table) -> bool:
        """Return True if the snapshot of the table is complete."""
        self._writer.batch.set_time(time.time_ns())
        if (events := self._tables.begin_filling(table)) is not None:
            return self._fill(table, events)
        events = self._tables.continue_snapshot(table) or self._begin(table)
        known = self._writer.state.tables[table.name]
        self._check_unchanged(table, known)

        source = events.source(self._moment, self._lsn)
        batch = self._writer.batch
        places = {column.name: place for place, column in enumerate(table.columns)}
        count = 0
        for count, values in enumerate(self._rows(table, known, _after_last_key(table, known)), 1):
            events.add_row(values, source)
            if not batch.is_full:
                continue
            last_key = tuple(values[places[column]] for column in known.key)
            self._commit(table, last_key=last_key or None)
            self._progress.check_stop()
            # Without a key, there is no row to continue after.
            if known.key and self._must_pause(table):
                self._progress.say(
                    LogOnly(f"{table.name}: copied {counted(count, 'row')}; continuing")
                )
                return False
        self._tables.complete_snapshot(table.name)
        self._writer.complete_snapshot(table.name)
        self._commit(table)
        self._progress.say(
            LogOnly(f"{table.name}: copied {counted(count, 'row')}; following its changes")
        )
        return True

    def _fill(self, table: Table, events: TableEvents) -> bool:
        """Send the rows again whose events lack large values. Return True if none is left."""
        known = events.table
        self._check_unchanged(table, known)
        source = events.source(self._moment, self._lsn)
        for start in range(0, len(known.unfilled_keys), GAPS_MAX):
            keys = known.unfilled_keys[start : start + GAPS_MAX]
            for values in self._rows(table, known, table.where_key_in(keys)):
                events.add_row(values, source)
                if self._writer.batch.is_full:
                    self._commit(table)
            self._tables.note_filled(table.name, len(keys))
            self._commit(table)
            if self._must_pause(table):
                return False
        return True

    def _must_pause(self, table: Table) -> bool:
        # The application's queries would queue behind a migration that waits for this step.
        return time.monotonic() >= self._deadline_s or self._database.is_being_altered(table)

    def _begin(self, table: Table) -> TableEvents:
        """Begin a snapshot. If the topic may have other keys than the table, begin with a `t`."""
        topic = self._writer.state.topic_of(table.name, prefix=self._options.prefix)
        has_key = bool(table.root.key)
        count = ensure_event_topic(self._brokers, self._options, topic, has_key=has_key)
        known = self._writer.state.tables.get(table.name)
        is_repeated = known is not None
        # After a loss, the state has only the table's names.
        was_keyless = known is not None and bool(known.columns) and not known.key
        if not is_repeated and (problem := topic_problem(self._brokers, topic, {})):
            raise Loss(problem, {table.name: unknown_table(self._brokers.session, table, topic)})

        events, truncates, number = self._tables.begin_snapshot(table, partition_count=count)
        if has_key and was_keyless and not why_key_needed(self._brokers.session, topic):
            self._prepare_compaction(table.name)
        if truncates:
            self._writer.restart_topic(topic)
            events.add_truncation(events.source(self._moment, self._lsn), snapshot_number=number)
        again = " again" if is_repeated else ""
        self._progress.say(LogOnly(f"{table.name}: copying its rows into {topic}{again}"))
        return events

    def _prepare_compaction(self, name: str) -> None:
        state = self._writer.state
        known = state.tables[name]
        if prepare_compaction(self._brokers, self._options, state, known):
            self._progress.say(
                f"{name} now has a key, so {known.topic} will be compacted "
                "once its earlier events are deleted"
            )
        else:
            self._progress.say(compaction_advice(known))

    def _try_lock(self, table: Table) -> bool:
        try:
            with short_lock_timeout(self._session):
                # Unlike LOCK TABLE, this needs no right to the columns that are left out.
                self._session.execute(table.select([]) + sql.SQL(" LIMIT 0"))
        except errors.LockNotAvailable:
            return False
        except errors.UndefinedTable:
            raise Unreachable(f"{table.name} was altered while its snapshot began") from None
        # The short timeout has outlived its savepoint.
        self._session.execute(f"SET LOCAL {USUAL_LOCK_TIMEOUT}")
        return True

    def _check_unchanged(self, table: Table, known: TableState) -> None:
        """Raise Unreachable if the table was rewritten since the LSN.

        A rewritten table would look empty to the snapshot.
        """
        changed = Unreachable(f"{table.name} was altered while its snapshot began")
        try:
            self._session.execute(_select(table, known) + sql.SQL(" LIMIT 0"))
        except errors.UndefinedColumn:
            raise changed from None
        files = table.shape.files
        parameters = [table.root.quoted, table.root.oid, list(files), list(files.values())]
        if self._session.execute(IS_UNCHANGED_QUERY, parameters).fetchone() != (True,):
            raise changed

    def _rows(self, table: Table, known: TableState, clauses: sql.Composable) -> Iterator[Values]:
        self._session.execute(
            f"SET LOCAL search_path = {table.search_path}; SET LOCAL enable_sort = off"
        )
        query = _select(table, known) + clauses
        copy = CopyStream(self._session)
        try:
            copy.run(f"COPY ({query.as_string(self._session)}) TO STDOUT", self._while_waiting)
            while not copy.has_ended:
                yield from map(parse_copy_line, copy.receive(WAIT_S))
                self._while_waiting()
        except (errors.CharacterNotInRepertoire, errors.UntranslatableCharacter) as error:
            problem = (
                f"PostgreSQL can't send a row of {table.name} as UTF-8: {reason_of(error)}. "
                "Correct that value"
            )
            job = self._options.decisions.job
            if job and known.key:
                raise Obstacle(problem) from None
            # Without a key, each attempt would write all the earlier rows again.
            restart = self._options.restart_advice("start the capture again")
            raise PossibleLoss(f"{problem}, and {restart}") from None

    def _while_waiting(self) -> None:
        self._progress.check_stop()
        self._progress.tick()

    def _commit(self, table: Table, **changes: object) -> None:
        self._writer.state.change_table(table.name, **changes)
        self._progress.note_commit(self._writer.commit())
        self._writer.batch.set_time(time.time_ns())


def _select(table: Table, known: TableState) -> sql.Composed:
    return table.select(
        sql.NULL if column.name in known.hidden else sql.Identifier(column.name)
        for column in table.columns
    )


def _after_last_key(table: Table, known: TableState) -> sql.Composable:
    """Return the clauses that select the rows after the last key, in order.

    PostgreSQL compares the keys, because only it knows their collations.
    """
    if not known.key:
        return sql.SQL("")
    columns = [sql.Identifier(name) for name in known.key]
    order = sql.SQL(" ORDER BY {}").format(sql.SQL(", ").join(columns))
    if not known.last_key:
        return order
    last = table.typed_key(map(sql.Literal, known.last_key))
    return sql.SQL(" WHERE ({}) > ({})").format(table.typed_key(columns), last) + order
