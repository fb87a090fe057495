"""Waits until copies have all that their sources have committed now."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import Final, Protocol

from raftlog.base.text.display import duration_text
from raftlog.base.text.shell import shell_command
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError
from raftlog.pipelines.job_state.problems import KEEPS_LAST_ROWS
from raftlog.pipelines.job_state.reports import WORKING_STATES, JobStatus
from raftlog.pipelines.job_state.status import read_status
from raftlog.pipelines.jobs.capture.pgoutput import Lsn
from raftlog.pipelines.jobs.runtime.removal import is_running
from raftlog.pipelines.tables.client import TableClient

from .results import TableResult
from .sources import Source

POLL_S: Final = 0.5
# How long a job may leave a table where it is. A healthy sink may have a long interval, and a
# healthy capture may be copying other tables.
STALLED_S_MAX: Final = 150.0
HEALTHY_STALLED_S_MAX: Final = 2 * 3600.0
UNREADABLE_S_MAX: Final = 3.0  # A migration or a commit can make a copy unreadable for a moment.


class Followed(Protocol):
    """A captured table that a sink or a view reads."""

    @property
    def topic(self) -> str: ...

    @property
    def source(self) -> Source: ...

    @property
    def result(self) -> TableResult: ...

    def copy_offsets(self) -> dict[int, int] | None: ...


class _Unreadable(Exception):
    pass


class _Wait:
    """The wait for one table: first for its capture, and then for its sink or view."""

    def __init__(self, client: TableClient, table: Followed, lsn: Lsn, sink: str) -> None:
        self.table = table
        self._client = client
        self._lsn = lsn
        self._sink = sink
        self._end_offsets: dict[int, int] | None = None
        self._position: object = None
        self._moved_s = time.monotonic()
        self._readable_s = time.monotonic()

    @property
    def stalled_s(self) -> float:
        return time.monotonic() - self._moved_s

    def stalled_s_max(self, job: JobStatus) -> float:
        names = (self.table.result.source, self.table.result.copy)
        # Bad records that are not change events say nothing about the copy.
        harmless_count = sum(
            each.subject in names and not each.is_wrong for each in job.run.bad_tables
        )
        differs = sum(each.table in names for each in job.differences) > harmless_count
        is_healthy = job.state in WORKING_STATES and not differs
        return HEALTHY_STALLED_S_MAX if is_healthy else STALLED_S_MAX

    def awaited_job(self) -> str | None:
        """Return the name of the job that is behind, or None if the copy has caught up.

        Raises _Unreadable if the position of the copy can't be read, which no wait would change.
        """
        offsets = self._copy_offsets()
        source = self.table.source
        if self._end_offsets is None:
            is_delivered = source.delivered_lsn >= self._lsn
            has_all_rows = source.has_all_rows(self.table.topic)
            if not (is_delivered and has_all_rows):
                self._note_position(self._topic_ends() if is_delivered else source.delivered_lsn)
                return source.name
            self._end_offsets = self._topic_ends()
        self._note_position(offsets)
        if offsets is None:
            return self._sink
        ends = self._end_offsets.items()
        return self._sink if any(offsets.get(number, 0) < end for number, end in ends) else None

    def _copy_offsets(self) -> dict[int, int] | None:
        try:
            offsets = self.table.copy_offsets()
        except ClientError as error:
            if time.monotonic() - self._readable_s > UNREADABLE_S_MAX:
                raise _Unreadable(f"its position can't be read: {error}") from None
            return None
        self._readable_s = time.monotonic()
        return offsets

    def _topic_ends(self) -> dict[int, int]:
        offsets = self._client.find(self.table.topic).offsets
        return {number: kept.stop for number, kept in offsets.items() if kept}

    def _note_position(self, position: object) -> None:
        if position != self._position:
            self._position = position
            self._moved_s = time.monotonic()


def why_not_working(name: str, status: JobStatus | None) -> str | None:
    """Return why it is useless to wait for a job. `status` is None if no instance is alive."""
    if status is None:
        return f"the job {name} is not running"
    if status.state == "paused":
        return f"the job {name} is paused"
    # A stopped sink or capture may continue with its other tables.
    if status.state == "stopped" and status.kind == "sql":
        describe = shell_command("raftlog", "jobs", "describe", name)
        return f"the job {name} has stopped; see `{describe}`"
    for problem in status.problems:
        if KEEPS_LAST_ROWS in problem.figures:
            return f"the job {name} reports: {problem.detail}"
    return None


def catch_up(
    brokers: Brokers,
    client: TableClient,
    tables: Sequence[Followed],
    *,
    sink: str,
    on_wait: Callable[[str], None],
) -> dict[str, str]:
    """Return, by topic, why a copy has not caught up. Raises ClientError.

    `sink` is the name of a job. `on_wait` gets the name of a job that is behind.
    """
    lsns = {source: source.wal_end() for source in {table.source for table in tables}}
    waits = [_Wait(client, table, lsns[table.source], sink) for table in tables]
    reasons = {}
    jobs = (sink, *(source.name for source in lsns))
    while waits:
        # A job that has finished its work and ended meanwhile must not count as behind.
        running = {job: read_status(brokers, job) for job in jobs if is_running(brokers, job)}
        for source in lsns:
            source.refresh()
        awaited = {}
        for wait in waits:
            try:
                if (behind := wait.awaited_job()) is not None:
                    awaited[wait] = behind
            except _Unreadable as error:
                reasons[wait.table.topic] = str(error)
        waits = []
        for wait, job in awaited.items():
            if reason := why_not_working(job, running.get(job)):
                reasons[wait.table.topic] = reason
            elif wait.stalled_s > wait.stalled_s_max(running[job]):
                stalled = duration_text(wait.stalled_s)
                reasons[wait.table.topic] = (
                    f"the job {job} has not advanced it for {stalled}; "
                    f"see `{shell_command('raftlog', 'jobs', 'describe', job)}`"
                )
            else:
                waits.append(wait)
        if waits:
            on_wait(awaited[waits[0]])
            time.sleep(POLL_S)
    return reasons
