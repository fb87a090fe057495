"""The loop of a capture, from a start to the next error. Its state in memory ends with it."""

from __future__ import annotations

import time
from contextlib import closing
from typing import Final

from msgspec.structs import replace
from psycopg.errors import LockNotAvailable

from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError
from raftlog.pipelines.job_state.problems import Cause, Problem
from raftlog.pipelines.jobs.runtime.work import Link

from .catalog import Table
from .checks import primary_of, requirements_of
from .continuity import check_publication
from .database import Database, Survey
from .encodings import Encodings
from .erasure import Eraser
from .index_keys import with_index_keys
from .options import CaptureOptions
from .pgoutput import Lsn
from .progress import Blocker, Progress
from .requirements import partition_warnings, server_warnings
from .rereads import Rereads
from .snapshot import Step
from .standbys import Standbys
from .start import Starter
from .state import Position
from .stream import Stream
from .tables import FollowedTables
from .topics import read_requests

SURVEY_INTERVAL_S: Final = 5.0
# After DDL, views stand still until the next survey, so it comes early. It still leaves time for
# the other statements of a migration, and frequent DDL must not keep the catalog busy.
HELD_S_MIN: Final = 0.5
EARLY_SURVEY_SHARE_MAX: Final = 0.05  # The share of the capture's time for early surveys.
LOCKED_PAUSE_S: Final = 0.5  # Between two tries while there is no stream yet.


class Attempt:
    """One run of a capture. All methods raise Stopped, ClientError and psycopg.Error."""

    def __init__(
        self,
        options: CaptureOptions,
        brokers: Brokers,
        database: Database,
        encodings: Encodings,
        starter: Starter,
        progress: Progress,
    ) -> None:
        self._options = options
        self._brokers = brokers
        self._database = database
        self._progress = progress
        self._stream: Stream | None = None
        self._surveyed_s = 0.0
        self._survey_took_s = 0.0
        self._followed_lsn: Lsn = 0
        self._locked: list[str] = []  # The tables whose snapshots wait for a lock.
        self._blocker: Blocker | None = None  # The transaction that all snapshots wait for.
        self._standbys = Standbys(options, database)
        server = primary_of(database)
        self._writer = starter.start(brokers, database, server, self._wait_for_cluster)
        self._state = self._writer.state
        self._tables = FollowedTables(
            options,
            self._state,
            brokers,
            database,
            requirements_of(options, database, server),
            encodings,
            self._writer.batch,
            progress.say,
        )
        self._eraser = Eraser(
            options, brokers, self._writer, Rereads(database, waits=False), progress.say
        )
        self._writer.repeat_definitions()

    def close(self) -> None:
        if self._stream is not None:
            self._stream.close()

    def run(self) -> None:
        """Copy and stream until an error. With `until_end`, return once it has caught up."""
        while True:
            pending = self._survey()
            self._locked = self._copy(pending)
            if any(table.name not in self._locked for table in pending):
                continue
            if pending and not self._state.position.lsn:
                self._progress.check_stop()
                time.sleep(LOCKED_PAUSE_S)
            elif not self._state.position.lsn:
                raise ClientError("; ".join(self._tables.problems.values()) or "there is no table")
            elif self._options.until_end and not self._progress.is_copying:
                self._finish()
                return
            else:
                held_s_max = max(HELD_S_MIN, self._survey_took_s / EARLY_SURVEY_SHARE_MAX)
                self._open_stream().follow_for(SURVEY_INTERVAL_S, held_s_max=held_s_max)
                self._writer.check_ends()

    def _survey(self) -> list[Table]:
        """Stream up to a new survey, and return the tables that need a snapshot."""
        self._writer.checkpoints.probe(self._database.wal_lsn)
        survey = self._database.survey(self._state.tables)
        self._survey_took_s = time.monotonic() - survey.look.time_s
        survey = with_index_keys(survey, self._options, self._state)
        self._writer.checkpoints.note_survey(survey.look)
        self._tables.note_survey(survey)
        self._follow_to(survey.start_lsn)
        self._tables.note_survey_start()
        if survey.lsn != survey.start_lsn:
            self._follow_to(survey.lsn)
        self._tables.take_requests(read_requests(self._brokers, self._options.name))
        pending = self._review(survey)
        if self._stream is not None and self._stream.is_finish_due:
            self._finish_stream()
        self._surveyed_s = time.monotonic()
        return pending

    def _finish(self) -> None:
        self._progress.failure = None
        self._progress.report()
        self._open_stream().finish()
        if self._progress.table_problems:
            raise ClientError("; ".join(self._progress.table_problems))

    def _follow_to(self, lsn: Lsn) -> None:
        # Before the first snapshot, no change has a topic to go to.
        if self._state.position.lsn:
            self._open_stream().follow_to(lsn)
            self._followed_lsn = lsn

    def _open_stream(self) -> Stream:
        if self._stream is None:
            self._stream = Stream(
                self._options.slot, self._database, self._tables, self._writer, self._progress
            )
        return self._stream

    def _finish_stream(self) -> None:
        if self._stream is not None:
            self._stream.finish()
            self._stream = None

    def _review(self, survey: Survey) -> list[Table]:
        """Compare the tables with a survey. Return those that need a snapshot."""
        options = self._options
        assert self._state.identity is not None
        check_publication(
            options.slot, survey.publication, self._state.identity, self._state.position
        )
        if (publication := survey.publication) is not None:
            # Otherwise a new owner would explain all later changes too.
            self._state.identity = replace(
                self._state.identity,
                publication_xmin=publication.xmin,
                publication_owner_oid=publication.owner_oid,
            )
        followed = {name for name, known in self._state.tables.items() if known.is_followed}
        self._tables.review(survey)
        server = self._database.server()
        unerased = list(self._eraser.review(survey, followed, database_ms=server.now_ms))
        pending = self._tables.pending(survey)
        self._writer.checkpoints.note_review(self._database.watch.look, self._state)
        self._writer.commit()
        if self._stream is not None:
            self._stream.forget_tables()

        problems = self._tables.problems.items()
        differing = self._tables.differing
        repairs = [name for name, verdict in differing.items() if verdict.is_repairing]
        reasons = {
            name: Problem(each.code, name, each.difference)
            for name, each in differing.items()
            if name not in repairs
        }
        reasons |= self._tables.uncaptured()
        self._progress.differences = list(reasons.values())
        self._progress.links = tuple(
            Link(name, self._state.topic_of(name, prefix=options.prefix))
            for name in survey.tables
            if name in self._state.tables or name in reasons
        )
        self._progress.table_problems = [text for name, text in problems if name in options.tables]
        self._progress.blocker = self._blocker if pending else None
        self._progress.warnings = [
            *(
                f"a snapshot waits for the lock on {name} to end"
                for name in self._locked
                if pending
            ),
            *(f"{name}: {differing[name].difference}" for name in repairs),
            *unerased,
            *server_warnings(server, standbys_without_slot=self._standbys.without_slot()),
            *(text for name, text in problems if name not in (*options.tables, *repairs, *reasons)),
            *partition_warnings(survey, server),
        ]
        is_copying = bool(pending or repairs)
        self._progress.is_copying = is_copying
        self._progress.is_keeping_up &= not is_copying
        self._progress.retained_wal_bytes = self._database.retained_wal_bytes()
        self._progress.report()
        return pending

    def _copy(self, pending: list[Table]) -> list[str]:
        """Try one step of the snapshots. Return the tables that it has found locked."""
        locked = [table.name for table in pending if not self._publish(table)]
        if len(locked) == len(pending):
            return locked
        started_s = time.monotonic()
        session, lsn = self._database.open_snapshot(
            lambda blocker: self._wait_for_transaction(blocker, time.monotonic() - started_s)
        )
        self._blocker = None
        self._progress.failure = None

        with closing(session):
            if self._followed_lsn > lsn:  # Its rows could be older than events in the topics.
                return locked
            self._follow_to(lsn)
            self._tables.note_survey_start()
            if not self._state.position.lsn:
                self._state.position = Position(lsn, first_lsn=lsn)
            survey = self._database.survey_of_snapshot(session, lsn, self._state.tables)
            self._writer.checkpoints.note_survey(survey.look)
            pending = self._review(with_index_keys(survey, self._options, self._state))
            # An open stream that nobody reads would keep the database from shutting down.
            self._finish_stream()
            step = Step(
                self._options,
                session,
                lsn,
                self._brokers,
                self._database,
                self._tables,
                self._writer,
                self._progress,
            )
            step.copy([table for table in pending if table.membership_oid is not None])
        return locked + step.locked

    def _publish(self, table: Table) -> bool:
        """Return False if a lock keeps the table out of the publication."""
        try:
            if table.membership_oid is None:
                self._database.publish(table)
        except LockNotAvailable:
            return False
        return True

    def _wait_for_transaction(self, blocker: Blocker | None, waited_s: float) -> None:
        """Keep streaming, because the snapshot's LSN comes after the end of its blocker."""
        self._progress.check_stop()
        if blocker is None or not self._state.position.lsn:
            self._progress.note_blocker(blocker, waited_s)
            if self._stream is not None:
                self._stream.keep_alive()
        elif time.monotonic() - self._surveyed_s < SURVEY_INTERVAL_S:
            self._follow_to(self._database.wal_lsn())
        else:
            self._blocker = blocker
            self._survey()
            self._writer.check_ends()

    def _wait_for_cluster(self, waited_s: float) -> None:
        self._progress.note_wait("the cluster", waited_s, Cause.UNREACHABLE)
        if self._stream is not None:
            self._stream.keep_alive()
