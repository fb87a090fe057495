"""Reads the slot, and commits its changes. It confirms only LSNs that are committed in Kafka.

With `synchronous_standby_names = '*'`, PostgreSQL takes any connection that confirms an LSN for its
synchronous standby. Commits would then wait for the capture, and no real standby would have them.
So on such a server the stream confirms nothing, and the slot is advanced between two streams.
"""

from __future__ import annotations

import sys
import time
from contextlib import suppress
from typing import Final, NamedTuple

import psycopg

from raftlog.clients.connection.errors import Unreachable
from raftlog.pipelines.job_state.problems import Cause, Problem
from raftlog.pipelines.jobs.runtime.failures import explained
from raftlog.pipelines.jobs.runtime.work import Stopped

from .connections import Connection, reason_of
from .continuity import check_slot
from .copy_stream import CopyStream
from .database import Database, wait_until
from .decoder import Decoder, start_lsn_of
from .large_values import LargeValues
from .losses import Loss
from .pgoutput import Lsn, encode_status, lsn_text
from .progress import PATIENCE_S, Progress
from .requirements import standby_wait
from .shutdown_watch import ShutdownWatch
from .tables import FollowedTables
from .writer import Writer

COMMIT_INTERVAL_S: Final = 0.1
# A position without events is stored this often, so that quiet tables hold back no WAL.
IDLE_COMMIT_INTERVAL_S: Final = 5.0
STATUS_INTERVAL_S: Final = 1.0
# The server sends each transaction by itself. A pause lets one read take many of them.
GATHER_S: Final = 0.002
GATHER_MESSAGES_MAX: Final = 50
CONFIRM_S_MAX: Final = 2.0
KEEPING_UP_S: Final = 1.0
UNCONFIRMED_S_MAX: Final = 60.0  # How long a stream lasts that may not confirm.
NO_END: Final = sys.maxsize


class _Probe(NamedTuple):
    """Where the WAL ended at a time. The lag is how long the stream takes to get there."""

    time_s: float
    lsn: Lsn


class Stream:
    """One replication connection. All methods raise Loss, ClientError and psycopg.Error."""

    def __init__(
        self,
        slot: str,
        database: Database,
        tables: FollowedTables,
        writer: Writer,
        progress: Progress,
    ) -> None:
        self._database = database
        self._writer = writer
        self._progress = progress
        self._unread: bytes | None = None  # The first message after the LSN that was asked for.
        self._probe: _Probe | None = None
        self._standby_probe: _Probe | None = None  # The standbys should get there in time, too.
        self._committed_s = self._status_s = self._probed_s = 0.0
        self._opened_s = time.monotonic()
        self._may_confirm = not database.takes_any_standby()
        self._large_values = LargeValues(database.connection, tables, writer.batch)
        self._connection: Connection = database.open_replication()
        self._copy = CopyStream(self._connection)
        try:
            self._confirmed_lsn = self._start(slot)
        except BaseException:
            self._connection.close()
            raise
        self._decoder = Decoder(writer.state.position, tables, slot_lsn=self._confirmed_lsn)
        self._shutdown_watch = ShutdownWatch(self._connection, session=database.connection)

    def _start(self, name: str) -> Lsn:
        """Return the slot's own LSN."""
        position = self._writer.state.position
        slot = self._database.slot()
        check_slot(name, slot, position)
        if slot is not None and slot.active_pid is not None:
            self._database.end_sessions(slot.active_pid)
        try:
            self._copy.run(
                f"START_REPLICATION SLOT {name} LOGICAL {lsn_text(start_lsn_of(position))} "
                f"(proto_version '1', publication_names '{name}')",
                self._progress.check_stop,
            )
        except psycopg.errors.ObjectInUse as error:
            if slot is not None and slot.active_pid is not None:
                explained(error, pid=slot.active_pid)
            raise
        # Check again. Until this connection held the slot, another program could advance it.
        slot = self._database.slot()
        check_slot(name, slot, position)
        assert slot is not None
        return slot.confirmed_lsn

    def close(self) -> None:
        self._shutdown_watch.close()
        self._connection.close()

    def finish(self) -> None:
        """Close the stream after the server has taken the last confirmation."""

        def is_confirmed() -> bool:
            slot = self._database.slot()
            return slot is None or slot.confirmed_lsn >= self._confirmed_lsn

        def is_released() -> bool:
            slot = self._database.slot()
            return slot is None or slot.active_pid is None

        # After an error, the slot only retains more WAL until the next stream.
        with suppress(psycopg.Error):
            if self._may_confirm:
                wait_until(is_confirmed, CONFIRM_S_MAX)
            else:
                self.close()
                wait_until(is_released, CONFIRM_S_MAX)
                self._database.advance_slot(self._confirmed_lsn)
        self.close()

    @property
    def is_finish_due(self) -> bool:
        return not self._may_confirm and time.monotonic() - self._opened_s >= UNCONFIRMED_S_MAX

    def forget_tables(self) -> None:
        self._decoder.forget_tables()

    def follow_to(self, lsn: Lsn) -> None:
        """Deliver exactly the transactions that commit before an LSN. Raises Stopped."""
        self._send_status()  # The answer tells how far the server has read.
        while not self._decoder.has_reached(lsn):
            self._poll(lsn)
        self._commit()

    def follow_for(self, duration_s: float, *, held_s_max: float) -> None:
        """Deliver changes for a time. This may end within a transaction. Raises Stopped.

        It ends earlier once checkpoints have waited `held_s_max` for a survey.
        """
        deadline_s = time.monotonic() + duration_s
        while time.monotonic() < deadline_s:
            self._poll(NO_END)
            if self._writer.checkpoints.awaits_review:
                deadline_s = min(deadline_s, time.monotonic() + held_s_max)

    def keep_alive(self) -> None:
        """Keep the server from dropping the connection while the capture waits for something."""
        if time.monotonic() - self._status_s >= STATUS_INTERVAL_S:
            with suppress(psycopg.Error):  # The next read raises the error again.
                self._send_status()

    def _poll(self, end_lsn: Lsn) -> None:
        """Read the messages that have arrived, and commit and report if that is due."""
        self._shutdown_watch.note_read()
        seen_lsn = self._decoder.seen_lsn
        try:
            self._read(end_lsn)
        except (
            psycopg.errors.CharacterNotInRepertoire,
            psycopg.errors.UntranslatableCharacter,
        ) as error:
            # The change stays in the WAL, so each attempt would fail here.
            raise Loss(
                f"PostgreSQL can't send a change as UTF-8: {reason_of(error)}. "
                "Correct that value in its table first"
            ) from None
        except psycopg.Error as error:
            # The next attempt finds the cause, such as a slot that was invalidated.
            raise Unreachable(f"PostgreSQL has ended the stream: {reason_of(error)}") from None
        if self._progress.is_stopped():
            self._writer.checkpoints.hurry()
            self._commit()
            self.finish()
            raise Stopped
        self._writer.checkpoints.probe(self._database.wal_lsn)
        if self._writer.checkpoints.is_quiet and not self._writer.batch.records:
            self._writer.check_catalog()
        self._writer.send_idle_heartbeat(self._decoder.position)
        if self._is_commit_due():
            self._commit()
        self.keep_alive()
        self._measure_lag()
        self._progress.tick(is_moving=self._decoder.seen_lsn > seen_lsn)

    def _read(self, end_lsn: Lsn) -> None:
        """Take the messages that have arrived, until the batch is full."""
        batch = self._writer.batch
        gaps = batch.gaps
        handle = self._decoder.handle
        if self._unread is not None:
            batch.set_time(time.time_ns())
            if not handle(self._unread, end_lsn=end_lsn):
                return
            self._unread = None
        count = 0
        for count, data in enumerate(self._copy.receive(self._wait_s()), 1):
            if count == 1:
                batch.set_time(time.time_ns())
            if not handle(data, end_lsn=end_lsn):
                self._unread = data
                return
            if batch.boundary is None and self._decoder.is_between_transactions:
                batch.boundary = batch.end(self._decoder.seen_lsn)
            if gaps and len(gaps) >= self._large_values.gaps_max:
                self._large_values.fill(self.keep_alive)
            if batch.is_full:
                return
        if self._copy.has_ended:
            raise Unreachable("PostgreSQL has ended the stream, probably to shut down")
        if batch.records and 0 < count < GATHER_MESSAGES_MAX:
            time.sleep(GATHER_S)

    def _wait_s(self) -> float:
        if not self._writer.batch.records:
            return COMMIT_INTERVAL_S
        return max(self._committed_s + COMMIT_INTERVAL_S - time.monotonic(), 0)

    def _is_commit_due(self) -> bool:
        batch = self._writer.batch
        # A server that shuts down waits until all that it has sent is confirmed.
        is_urgent = bool(batch.records) or self._decoder.is_answer_wanted
        is_urgent = is_urgent or self._writer.has_news_at(self._decoder.position)
        interval_s = COMMIT_INTERVAL_S if is_urgent else IDLE_COMMIT_INTERVAL_S
        return batch.is_full or time.monotonic() - self._committed_s >= interval_s

    def _commit(self) -> None:
        self._committed_s = time.monotonic()
        self._large_values.fill(self.keep_alive)
        self._writer.state.position = self._decoder.position
        self._writer.batch.xids += self._decoder.take_xids()
        self._progress.note_commit(self._writer.commit())
        # After a restart, the stored position can be ahead of `seen_lsn`. Do not confirm that WAL
        # before the decoder has checked that the database still has the same transactions in it.
        self._confirmed_lsn = self._decoder.seen_lsn
        self._decoder.is_answer_wanted = False
        self._send_status()

    def _send_status(self) -> None:
        self._status_s = time.monotonic()
        self._copy.send(encode_status(self._confirmed_lsn, moves_slot=self._may_confirm))

    def _measure_lag(self) -> None:
        now_s = time.monotonic()
        if now_s - self._probed_s >= STATUS_INTERVAL_S:
            self._probed_s = now_s
            if self._may_confirm and self._database.takes_any_standby():
                self._may_confirm = False
                self._send_status()
            self._progress.retained_wal_bytes = self._database.retained_wal_bytes()
            self._probe = self._probe or _Probe(now_s, self._database.wal_lsn())
        probe = self._probe
        if probe is None:
            return
        is_recent = now_s - probe.time_s < KEEPING_UP_S
        has_no_events = self._decoder.has_reached(probe.lsn) and not self._writer.batch.records
        if has_no_events or self._confirmed_lsn >= probe.lsn:
            self._probe = self._standby_probe = None
            self._progress.delivered_s = probe.time_s
            self._progress.is_keeping_up = is_recent
            self._progress.failure = None
            self._progress.report()
        elif not is_recent:
            self._progress.is_keeping_up = False
            self._check_standbys(self._standby_probe or probe)

    def _check_standbys(self, probe: _Probe) -> None:
        """Report the standbys that lack old WAL. The primary sends only what they have."""
        now_s = time.monotonic()
        if now_s - probe.time_s < PATIENCE_S:
            return
        self._standby_probe = _Probe(now_s, self._database.wal_lsn())
        server = self._database.server()
        names = server.awaited_slots
        if names and (slots := self._database.slots_behind(names, probe.lsn)):
            self._progress.failure = Problem(Cause.ERROR, detail=standby_wait(server, slots))
