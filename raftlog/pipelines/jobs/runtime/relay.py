"""Reports a job to the cluster of its runner, if it has another cluster or can't reach its own.

The relay has its own thread and connections, so a dead link to the job's cluster does not block it.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import Final, NamedTuple

from raftlog.base.errors import RaftlogError
from raftlog.base.system.clocks import monotonic_s
from raftlog.clients.admin.queries.cluster import is_raftlog
from raftlog.clients.connection.deadlines import until
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.session import Session
from raftlog.pipelines.job_state.reports import (
    LIVE_STATES,
    JobStatus,
    continued,
    with_failure,
    without_details,
)
from raftlog.pipelines.job_state.status import REPORT_INTERVAL_S, StatusWriter, stored_status

from .background import quiet_brokers, wait_for_last_report
from .observed import gist_of
from .work import Task

LOOK_S: Final = 1.0
SOURCE_S_MAX: Final = 2.0  # The dead link may also be the one to a mirror's source.
TOPICS_MAX: Final = 500  # A report must fit into a record.


class Sight(NamedTuple):
    """What an instance of a job knows at the moment."""

    status: JobStatus
    cluster_id: str | None  # None if its cluster has never answered.
    is_active: bool
    is_cut_off: bool  # True if it can't report to its cluster.


class Relay:
    """`look` must not block. It returns None if there is nothing to say, as for a standby."""

    def __init__(
        self, home: Session, task: Task, address: str, look: Callable[[], Sight | None]
    ) -> None:
        self._brokers = quiet_brokers(home)
        self._writer = StatusWriter(self._brokers)
        self._task = task
        self._address = address
        self._look = look
        self._source_id: str | None = None
        self._is_closed = threading.Event()
        self._thread = threading.Thread(target=self._run, name="relay", daemon=True)
        self._thread.start()

    def close(self) -> None:
        self._is_closed.set()
        wait_for_last_report(self._thread, self._brokers.session)

    def _run(self) -> None:
        due_s = -math.inf
        written = None
        is_last = False
        with self._brokers:
            while not is_last:
                is_last = self._is_closed.wait(LOOK_S)
                if (sight := self._look()) is None:
                    continue
                gist = gist_of(sight.status)
                if is_last or gist != written or time.monotonic() >= due_s:
                    written = gist
                    due_s = time.monotonic() + REPORT_INTERVAL_S
                    with suppress(ClientError, RaftlogError):
                        self._report(sight)

    def _report(self, sight: Sight) -> None:
        brokers = self._brokers
        if not is_raftlog(brokers):
            return
        brokers.metadata(())
        is_at_home = sight.cluster_id == brokers.cluster_id
        if not sight.is_cut_off and (is_at_home or sight.cluster_id is None):
            return
        status = sight.status
        last = stored_status(brokers, status.name)
        if last is not None and not _may_replace(last, sight, is_at_home=is_at_home):
            return
        if last is not None and status.run.complete_ms is None:
            status = replace(status, run=replace(status.run, complete_ms=last.run.complete_ms))
        if is_at_home:
            self._writer.write(status)
        elif sight.cluster_id is None and last is not None and last.links:
            # It has worked in this cluster before, and its links still tell what waits for it.
            self._writer.write(_continued(last, status), keeps_links=True)
        else:
            self._writer.write(self._copy_of(status), keeps_links=True)

    def _copy_of(self, status: JobStatus) -> JobStatus:
        """Readers would look for the topics of links and destinations in the wrong cluster."""
        topics = self._topics_at_home()
        if not topics:  # This cluster's ACLs do not say who may read about the other's topics.
            status = without_details(status, keeps_failure=True)
            status = replace(status, retention_left_s=None)  # Only its own cluster can judge that.
        run = replace(
            status.run,
            cluster=self._address,
            topics=topics,
            retentions_ms=(),
            exclusions=None,
            busy_sources=(),
            ended_sources=(),
            uncounted_sources=(),
            bad_tables=(),
        )
        return replace(status, links=(), destination=None, target=None, query=None, run=run)

    def _topics_at_home(self) -> tuple[str, ...]:
        source = self._task.source
        if source is None:
            return ()
        if self._source_id is None:
            deadline_s = monotonic_s() + SOURCE_S_MAX
            with suppress(ClientError), until(deadline_s), quiet_brokers(source.session) as brokers:
                brokers.metadata(())
                self._source_id = brokers.cluster_id
        if self._source_id != self._brokers.cluster_id:
            return ()
        names = (each.name for each in self._brokers.metadata().topics)
        return tuple(sorted(filter(source.is_read, names))[:TOPICS_MAX])


def _continued(last: JobStatus, status: JobStatus) -> JobStatus:
    if not status.problems:
        return continued(status, last)
    # The bad records stay in the report, and a dismissal needs their marks.
    run = replace(
        status.run, bad_tables=last.run.bad_tables, dismissals_end=last.run.dismissals_end
    )
    last = replace(last, run=run)
    return with_failure(last, status.state, status.problems[0], now_ms=status.reported_ms)


def _may_replace(last: JobStatus, sight: Sight, *, is_at_home: bool) -> bool:
    """False for the report of another job with this name, or of an instance that works."""
    own = sight.status
    is_from_here = (last.host, last.run.file) == (own.host, own.run.file)
    is_connected = sight.is_active and not sight.is_cut_off
    if last.state in LIVE_STATES and not is_connected:
        return is_from_here and (sight.is_active or last.state == "retrying")
    if is_from_here or is_at_home:
        return True
    if last.run.cluster is not None:
        return last.run.file == own.run.file or last.run.work_id == own.run.work_id
    if last.run.work_id is not None:
        return False
    # The job could not start, or an earlier release has written the report.
    is_alike = (last.host, last.kind, last.destination) == (own.host, own.kind, own.destination)
    return last.run.file == own.run.file or (is_alike and sight.cluster_id is None)
