"""A paused job. It keeps what the work last reported, and measures what the pause costs."""

from __future__ import annotations

import threading
import time
from contextlib import suppress
from dataclasses import replace
from typing import Final

from raftlog.base.errors import RaftlogError
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, NotAuthorized
from raftlog.pipelines.job_state.dismissals import without_dismissed
from raftlog.pipelines.job_state.problems import Cause, Form, form_of
from raftlog.pipelines.job_state.reports import JobState, JobStatus, with_notes, with_problems
from raftlog.pipelines.job_state.status import stored_status

from .observed import Observed
from .renewal import Renewal
from .work import Task, WorkReport

MEASURE_INTERVAL_S: Final = 30.0
MEASURED_S_MAX: Final = 120.0  # A source that has not answered for this long is not watched.


class Paused(Observed):
    """`last` is the last report that is known without asking the job's cluster."""

    def __init__(self, task: Task, last: JobStatus | None) -> None:
        super().__init__()
        self.has_begun = True
        self._task = task
        self._last = last
        self._last_s = time.monotonic()
        self._paused_ms = (last.run.paused_ms if last else None) or int(time.time() * 1000)
        self._is_recalled = False
        self._measured: WorkReport | None = None
        self._measured_s = time.monotonic()
        self._must_stop = threading.Event()
        self._renewal = Renewal(task, self._must_stop)
        self._measurer = threading.Thread(target=self._measure, name="measure", daemon=True)
        if last is not None:
            self._measurer.start()

    def look(self) -> tuple[JobState, str | None, WorkReport]:
        """No work runs, so its silence is no error."""
        return "paused", None, WorkReport()

    def stop(self) -> None:
        self._must_stop.set()

    def recall(self, brokers: Brokers, name: str) -> None:
        """Read the stored report once, and the dismissals. Raises ClientError, RaftlogError."""
        if not self._is_recalled:
            stored = None
            with suppress(NotAuthorized):  # The pause has then come from the runner's cluster.
                stored = stored_status(brokers, name)
            # A report from before the work began knows less than that of the job's old name.
            if stored is not None and (stored.links or not (self._last and self._last.links)):
                self._last = stored
                self._last_s = time.monotonic()
                self._paused_ms = stored.run.paused_ms or self._paused_ms
            self._is_recalled = True
            # Only the active instance gets here, so a standby never renews.
            self._renewal.keep(self._last.links if self._last else ())
        if self._measurer.ident is None:
            self._measurer.start()
        if self._last is not None:
            self._last = without_dismissed(brokers, self._last)

    def _measure(self) -> None:
        while self._task.measure is not None and not self._must_stop.is_set():
            with suppress(ClientError, RaftlogError, OSError):
                self._measured = self._task.measure(self._complete_ms())
                self._measured_s = time.monotonic()
            self._must_stop.wait(MEASURE_INTERVAL_S)

    def _complete_ms(self) -> int:
        """Return since when records may wait. Without a known lag, only the pause counts."""
        last = self._last
        return (last.run.complete_ms if last else None) or self._paused_ms

    def completed(self, status: JobStatus) -> JobStatus:
        status = replace(status, run=replace(status.run, paused_ms=self._paused_ms))
        last = self._last
        if last is not None and (last.kind, last.destination) == (status.kind, status.destination):
            if self._measured is not None and not self._measured.notes:
                # A complete measurement has the present size of each loss.
                others = (each for each in last.problems if each.code is not Cause.POSITION_LOST)
                last = replace(last, problems=tuple(others))
            status = _with_findings(status, last, age_s=time.monotonic() - self._last_s)
        return self._with_measurement(self._renewal.with_failure(status))

    def _with_measurement(self, status: JobStatus) -> JobStatus:
        age_s = time.monotonic() - self._measured_s
        is_watched = age_s <= MEASURED_S_MAX and not self._must_stop.is_set()
        status = replace(status, run=replace(status.run, is_watched=is_watched))
        if (found := self._measured) is None:
            return status
        left_s = _counted_down(found.retention_left_s, age_s)
        if status.run.complete_ms is None and left_s and status.retention_left_s is not None:
            left_s = min(left_s, status.retention_left_s)  # It may have lagged before the pause.
        status = replace(
            status,
            retained_wal_bytes=found.retained_wal_bytes,
            retention_left_s=left_s,
            run=replace(status.run, retentions_ms=found.retentions_ms),
        )
        # The last process may have measured the same.
        news = (each for each in found.problems if each not in status.problems)
        return with_notes(with_problems(status, news), *found.notes)


def _with_findings(status: JobStatus, last: JobStatus, *, age_s: float) -> JobStatus:
    """Add what a pause does not change, such as differences and a possible loss."""
    run = replace(
        status.run,
        bad_tables=last.run.bad_tables,
        dismissals_end=last.run.dismissals_end,
        ended_sources=last.run.ended_sources,
        retentions_ms=last.run.retentions_ms,
        exclusions=last.run.exclusions,
        complete_ms=last.run.complete_ms,
    )
    status = replace(
        status,
        links=last.links,
        retained_wal_bytes=last.retained_wal_bytes,
        retention_left_s=_counted_down(last.retention_left_s, age_s),
        run=run,
    )
    losses = [each for each in last.problems if each.code is Cause.POSSIBLE_LOSS]
    if losses:
        status = replace(status, state="stopped", last_error=last.last_error)
        status = with_notes(status, "it is also paused")
    lasting = (each for each in last.problems if form_of(each) in (Form.DIFFERENCE, Form.WARNING))
    return with_problems(status, [*losses, *lasting])


def _counted_down(left_s: float | None, age_s: float) -> float | None:
    return None if left_s is None else max(left_s - age_s, 0)
