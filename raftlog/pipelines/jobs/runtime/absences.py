"""Tells the runner's own cluster about the jobs that have no process to report them."""

from __future__ import annotations

import os
import socket
import threading
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final, NamedTuple

from raftlog.base.errors import RaftlogError
from raftlog.clients.admin.queries.cluster import is_raftlog
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.session import Session
from raftlog.pipelines.job_state.owners import Pipeline
from raftlog.pipelines.job_state.problems import Cause, Problem
from raftlog.pipelines.job_state.reports import JobStatus, with_failure
from raftlog.pipelines.job_state.status import (
    REPORT_INTERVAL_S,
    UNKNOWN,
    StatusWriter,
    stored_status,
)

from .background import quiet_brokers, wait_for_last_report
from .failures import crash_of
from .job_file import JobFile
from .removal import is_running

TEXT_CHARS_MAX: Final = 2000


class Home(NamedTuple):
    """The cluster of a runner. `is_chosen` is False if its address is only the default."""

    session: Session
    is_chosen: bool


class Absences:
    """Reports from its own thread, so that an outage does not delay the start of a process."""

    def __init__(self, home: Home, path: Path) -> None:
        self._home = home
        self._path = os.path.abspath(path)
        self._brokers = quiet_brokers(home.session)
        self._known: tuple[JobFile, Mapping[str, str]] = (JobFile(), {})
        self._has_news = threading.Event()
        self._is_closed = False
        self._thread = threading.Thread(target=self._run, name="absences", daemon=True)
        self._thread.start()

    def note(self, file: JobFile, crashes: Mapping[str, str]) -> None:
        """Note the file with its mistakes, and how the processes of jobs have just ended."""
        if (file, crashes) != self._known:
            self._known = (file, crashes)
            self._has_news.set()

    def close(self) -> None:
        self._is_closed = True
        self._has_news.set()
        wait_for_last_report(self._thread, self._home.session)

    def _run(self) -> None:
        is_last = False
        with self._brokers:
            while not is_last:
                with suppress(ClientError):  # A report may have to say that the file is gone.
                    _ = self._brokers.session.login
                # Look again without news: an instance on another machine may have ended.
                self._has_news.wait(REPORT_INTERVAL_S)
                self._has_news.clear()
                is_last = self._is_closed
                file, crashes = self._known
                for name, problem in self._problems(file, crashes).items():
                    with suppress(ClientError, RaftlogError):  # The runner's log has it, too.
                        self._report(name, problem, file)

    def _problems(self, file: JobFile, crashes: Mapping[str, str]) -> dict[str, Problem]:
        problems = {name: crash_of(text) for name, text in crashes.items()}
        for mistake in file.mistakes:
            for name in [mistake.name] if mistake.name else self._vanished(file):
                problems[name] = Problem(mistake.code, detail=mistake.text[:TEXT_CHARS_MAX])
        return problems

    def _vanished(self, file: JobFile) -> list[str]:
        """Return the jobs that may be in the unreadable part of the file."""
        if file.is_empty:
            return []
        try:
            reports = Pipeline(self._brokers).stored_reports
        except ClientError:
            return []
        own = (each.name for each in reports if each.run.file == self._path)
        return [name for name in own if name not in file.kinds]

    def _report(self, name: str, problem: Problem, file: JobFile) -> None:
        kind = file.kinds.get(name) or UNKNOWN
        host = socket.gethostname()
        last = stored_status(self._brokers, name)
        if (last is None or last.run.file != self._path) and not self._may_add_jobs(file):
            return
        if last is None:
            last = JobStatus(name=name, kind=kind, state="dead", host=host, reported_ms=0)
        elif not self._may_amend(last, kind, problem):
            return
        now_ms = int(time.time() * 1000)
        run = replace(last.run, file=self._path, is_unnamed=False, is_guest=False)
        status = with_failure(replace(last, host=host, run=run), "dead", problem, now_ms=now_ms)
        StatusWriter(self._brokers).write(status, keeps_links=True)

    def _may_add_jobs(self, file: JobFile) -> bool:
        return file.uses_home or (self._home.is_chosen and is_raftlog(self._brokers))

    def _may_amend(self, last: JobStatus, kind: str, problem: Problem) -> bool:
        if last.run.file != self._path:
            is_other_kind = UNKNOWN not in (kind, last.kind) and kind != last.kind
            if is_other_kind or (last.run.file and last.host != socket.gethostname()):
                return False
        if last.state == "dead" and problem in last.problems:
            return False
        if last.state == "stopped" and problem.code is not Cause.CANNOT_START:
            return False
        return not is_running(self._brokers, last.name)
