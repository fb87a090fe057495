"""Reports the work of a plain command as a job.

A command without a name reports only as far as that disturbs nobody: it prints nothing about it,
and never replaces the report of other work that runs or has failed.
"""

from __future__ import annotations

import re
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Final

from raftlog.base.protocol.acls import Operation
from raftlog.base.system.pipes import is_reader_gone
from raftlog.clients.admin.queries.rights import lacking_rights
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import InvalidArgument
from raftlog.pipelines.job_state.owners import Pipeline
from raftlog.pipelines.job_state.reports import LIVE_STATES, JobStatus
from raftlog.pipelines.job_state.same_work import is_same_work, may_replace, without_date
from raftlog.pipelines.job_state.status import (
    UNKNOWN,
    has_job_topic,
    job_topic,
    read_status,
    stored_status,
)

from .background import quiet_brokers, wait_for_last_report
from .failures import failure_of
from .job_file import Job
from .observed import Observed
from .removal import is_running
from .runner import POLL_S, Reporter
from .work import Fenced, OnReport, PossibleLoss, Task, WorkReport

NAME_CHARS_MAX: Final = 190  # This leaves room for the suffix.
SUFFIX_CHARS: Final = 6
TRIAL_S: Final = 75.0  # A command that still runs after this time is meant to, even if it fails.


@contextmanager
def reporting(
    kind: str,
    task: Task,
    *,
    warn: Callable[[str], None],
    is_intended: Callable[[], bool] = lambda: True,
) -> Iterator[OnReport]:
    """Write the status of the work in the block, from its first report to its end.

    `is_intended` is asked at that end. It is False if the work was meant to continue.
    """
    reporter = _PlainReporter(kind, task, warn if task.name else lambda _text: None)
    thread = threading.Thread(target=reporter.keep_writing, name="reports", daemon=True)
    thread.start()
    try:
        yield reporter.note
    except BaseException as error:  # A panic of a Rust library is not an Exception.
        reporter.note_error(error)
        raise
    finally:
        reporter.end(is_intended=is_intended())
        wait_for_last_report(thread, task.session)


def refuse_other_job(kind: str, task: Task) -> None:
    """Raise InvalidArgument if a named sink or input would replace another job's reports."""
    if task.name is None or (task.destination is None and task.service is None):
        return
    with Brokers(task.session) as brokers:
        if not has_job_topic(brokers, task.name):
            return
        status = read_status(brokers, task.name)
    if status.run.is_unnamed or status.run.cluster is not None:  # These give way.
        return
    is_other_kind = status.kind not in (kind, UNKNOWN)
    is_other_sink = status.state in LIVE_STATES and status.destination != task.destination
    if is_other_kind or is_other_sink:
        raise InvalidArgument(
            f"another {status.kind} reports as the job {task.name}; choose a name with --name"
        )


class _PlainReporter(Reporter):
    def __init__(self, kind: str, task: Task, warn: Callable[[str], None]) -> None:
        default = re.sub(r"[^A-Za-z0-9._-]", "_", task.default_name or "").lstrip("._-")
        job = Job(task.name or default[:NAME_CHARS_MAX] or kind, kind, {})
        super().__init__(job, quiet_brokers(task.session), None, warn, task)
        self.has_ended = threading.Event()
        self._observed = Observed()
        self._has_worked = False  # Until then, the command may be mistyped, and creates no job.
        self._has_failed = False
        self._is_silent = False
        self._place: JobStatus | None = None  # The report whose name and file it uses.

    def note(self, report: WorkReport) -> None:
        self._observed.note(report)
        knows_lag = report.lag_records is not None or report.lag_s is not None
        has_result = report.copied_count or report.losses
        if self._task.name or has_result or (knows_lag and report.failure is None):
            self._has_worked = True
        self._has_failed |= report.failure is not None

    def note_error(self, error: BaseException) -> None:
        """Note the error that ends the command."""
        if isinstance(error, KeyboardInterrupt) or is_reader_gone(error):  # As with `| head`.
            return
        is_mistyped = isinstance(error, InvalidArgument) and self._place is None
        self._is_silent = is_mistyped or isinstance(error, Fenced)
        if isinstance(error, PossibleLoss):
            with self._observed.lock:
                self._observed.health.note_loss(error)
        else:
            self._observed.cause_of_death = failure_of(error)
        self._has_failed = True

    def end(self, *, is_intended: bool) -> None:
        self._observed.is_terminated = not is_intended
        self.has_ended.set()

    def keep_writing(self) -> None:
        trial_end_s = time.monotonic() + TRIAL_S
        with self._brokers:
            while not self.has_ended.wait(POLL_S):
                if time.monotonic() >= trial_end_s:
                    self._has_worked = True
                if self._has_news():
                    self.tick(self._observed)
            if self._has_news():
                self._observed.health.note_end()
                self.write(self._observed)

    def _has_news(self) -> bool:
        return (self._has_worked or self._has_failed) and not self._is_silent

    def _stored_name(self, status: JobStatus) -> str | None:
        if self._task.name is not None:
            return status.name
        place = self._place or self._unnamed_place(status)
        return None if place is None else place.name

    def _store(self, status: JobStatus) -> None:
        is_named = self._task.name is not None
        self._place = self._named_place(status) if is_named else self._unnamed_place(status)
        if self._place is not None:
            known = self._place.run
            run = replace(
                status.run,
                file=known.file,
                is_unnamed=known.is_unnamed,
                is_guest=not is_named and not known.is_unnamed,
            )
            super()._store(replace(status, name=self._place.name, run=run))

    def _named_place(self, status: JobStatus) -> JobStatus | None:
        if self._place is not None:
            return self._place
        if not has_job_topic(self._brokers, status.name):
            return status if self._has_worked else None
        last = read_status(self._brokers, status.name)
        is_same = (last.kind, last.destination) == (status.kind, status.destination)
        is_vacant = is_same and last.state not in LIVE_STATES
        if not (self._has_worked or is_vacant or status.state == "stopped"):
            return None
        return last if is_same and not last.run.is_unnamed else status

    def _unnamed_place(self, status: JobStatus) -> JobStatus | None:
        # Look before each report: a job may have taken the name meanwhile.
        if self._place is not None:
            last = stored_status(self._brokers, self._place.name)
            if last is None or (_is_of_command(last) and is_same_work(last, status)):
                return self._place

        reports = Pipeline(self._brokers).stored_reports
        if same := [each for each in reports if is_same_work(each, status)]:
            last = max(same, key=lambda each: (not each.run.is_unnamed, each.reported_ms))
            return last if self._may_continue(last) else None
        if not self._has_worked:
            return None
        for earlier in reports:
            if may_replace(status, earlier):
                return earlier

        name = status.name
        if status.kind == "sink":  # The exports of later days will report under this name too.
            name = without_date(name).lstrip("._-") or status.kind
        # In the names of topics, `.` collides with `_`, and on some disks `A` with `a`.
        if _folded(name) in {_folded(each.name) for each in reports}:
            name += f"-{(status.run.work_id or '')[:SUFFIX_CHARS]}"
        is_taken = any(each.name == name and each.reported_ms for each in reports)
        needed = (Operation.READ, Operation.WRITE)
        if is_taken or lacking_rights(self._brokers, [job_topic(name)], needed):
            return None
        return replace(status, name=name, run=replace(status.run, is_unnamed=True))

    def _may_continue(self, last: JobStatus) -> bool:
        if _is_of_command(last):  # The report of a killed command looks live for a while.
            return self._has_worked or last.state not in LIVE_STATES
        return not is_running(self._brokers, last.name)


def _is_of_command(report: JobStatus) -> bool:
    return report.run.is_unnamed or report.run.is_guest


def _folded(name: str) -> str:
    return name.lower().replace(".", "_")
