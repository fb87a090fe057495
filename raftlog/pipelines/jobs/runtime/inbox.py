"""Follows the requests to a job, in its own cluster and in that of its runner.

Each cluster has a thread, so a dead link to one does not delay a request from the other. The newest
request is copied into both. So a standby and an edge that starts offline also know of a pause.
"""

from __future__ import annotations

import socket
import threading
import time
from contextlib import suppress
from typing import Final

from raftlog.base.errors import RaftlogError
from raftlog.base.protocol.acls import Operation
from raftlog.clients.admin.queries.rights import lacking_rights
from raftlog.clients.admin.queries.topics import partition_count_of
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, NotAuthorized
from raftlog.clients.connection.session import Session
from raftlog.pipelines.job_state.reports import Checkpoint, JobStatus, Request
from raftlog.pipelines.job_state.requests import Requests, newest_of
from raftlog.pipelines.job_state.status import job_topic, stored_status

from .background import quiet_brokers
from .job_file import Job
from .renaming import inherited_report
from .retries import is_transient
from .work import Task

FETCH_WAIT_S: Final = 2.0
RETRY_S: Final = 1.0
SLOW_RETRY_S: Final = 4.0  # For a refused login, and a cluster that does not list the job.
DENIED_RETRY_S: Final = 30.0
HOME_WAIT_S_MAX: Final = 5.0  # A job must also start while the cluster of its runner is down.


class Feed:
    """What is known about the requests in one cluster."""

    def __init__(self) -> None:
        self.checkpoint = Checkpoint()
        self.newest: Request | None = None
        self.is_current = False  # Also True if there is nothing that the job may read.
        self.is_denied = False
        self.error: Exception | None = None


class Inbox:
    """The newest request to a job. `home` is the cluster of its runner. No method blocks."""

    def __init__(self, job: Job, task: Task, home: Session | None) -> None:
        self.own = Feed()
        self.home = Feed()
        # The copy of its report at home. It is all that a job knows if it starts without a link.
        self.home_report: JobStatus | None = None
        self.inherited_report: JobStatus | None = None  # Set if it was paused under another name.
        self._may_inherit = True
        self._job = job
        self._task = task
        self._is_closed = threading.Event()
        self._home_deadline_s = time.monotonic() + (HOME_WAIT_S_MAX if home else 0)
        for feed, session in ((self.own, task.session), (self.home, home)):
            if session is not None:
                threading.Thread(
                    target=self._run, args=(feed, session), name="requests", daemon=True
                ).start()

    @property
    def newest(self) -> Request | None:
        return newest_of(self.own.newest, self.home.newest)

    @property
    def is_current(self) -> bool:
        """True if a stored pause would be known by now."""
        is_home_late = time.monotonic() >= self._home_deadline_s
        return self.own.is_current and (self.home.is_current or is_home_late)

    @property
    def is_deaf(self) -> bool:
        """True if the job can read requests in neither cluster."""
        return self.own.is_denied and not self.home.checkpoint.end

    def close(self) -> None:
        self._is_closed.set()

    def _run(self, feed: Feed, session: Session) -> None:
        with quiet_brokers(session) as brokers:
            while not self._is_closed.is_set():
                is_slow = feed is self.home
                try:
                    self._follow(feed, brokers)
                    feed.is_current = True
                except NotAuthorized:
                    feed.is_denied = feed.is_current = True
                except (ClientError, RaftlogError, OSError) as error:
                    feed.is_current = feed.is_denied
                    feed.error = error
                    is_slow = not is_transient(error)
                feed.checkpoint = Checkpoint()  # The topic may be replaced.
                pause_s = SLOW_RETRY_S if is_slow else RETRY_S
                self._is_closed.wait(DENIED_RETRY_S if feed.is_denied else pause_s)

    def _follow(self, feed: Feed, brokers: Brokers) -> None:
        """Read until the inbox is closed. Return at once if there is nothing to read."""
        topic = job_topic(self._job.name)
        # Ask first, because a refused fetch would count as a denial in the cluster.
        feed.is_denied = bool(lacking_rights(brokers, [topic], [Operation.READ]))
        if feed.is_denied:
            return
        if feed is self.own and self._may_inherit:
            self._inherit_pause(brokers)
        if not partition_count_of(brokers, topic):
            return
        if feed is self.home and not self._is_listed(brokers):
            return
        requests = Requests(brokers, self._job.name)
        requests.catch_up()
        copied = None
        while not self._is_closed.is_set():
            feed.newest = newest_of(feed.newest, requests.newest)
            feed.checkpoint = requests.checkpoint
            feed.error = None
            feed.is_current = True
            if (newest := self.newest) and newest not in (feed.checkpoint.request, copied):
                with suppress(NotAuthorized):
                    requests.add(newest)
                copied = newest
            requests.poll(min(FETCH_WAIT_S, brokers.session.timeout_s / 2))
            is_new = requests.newest not in (feed.newest, copied)
            if is_new and feed is self.home and not self._is_listed(brokers):
                return

    def _inherit_pause(self, brokers: Brokers) -> None:
        """The pause keeps its serial, so any later request to this job ends it."""
        last = self.inherited_report = inherited_report(brokers, self._job, self._task.work_id)
        if last is not None:
            self.own.newest = Request(serial=last.run.heard_serial, action="pause")
        self._may_inherit = False

    def _is_listed(self, brokers: Brokers) -> bool:
        """False if the name belongs to another job in the cluster of the runner."""
        last = stored_status(brokers, self._job.name)
        if last is None:
            return False
        is_same_file = last.run.file == self._job.file
        if last.run.cluster is None:
            return is_same_file and last.host == socket.gethostname()
        is_own = is_same_file or last.run.work_id == self._task.work_id
        self.home_report = last if is_own else None
        return is_own
