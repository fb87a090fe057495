"""Commands that can also be jobs. The function of such a command returns its work as a `Task`."""

from __future__ import annotations

import functools
import re
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from typing import Any, Final

from raftlog.base.text.display import counted
from raftlog.pipelines.job_state.problems import Problem
from raftlog.pipelines.jobs.runtime.logged import WarningLog
from raftlog.pipelines.jobs.runtime.work import OnReport, Task, WorkReport

from .command import CommandSession
from .exits import EXIT_FAILED, EXIT_OK
from .terminal.output import print_error, print_warning, progress_bar
from .terminal.signals import is_end_intended, noting_signals

BAR_AFTER_S: Final = 1.0
OUTAGE_ERRORS_MAX: Final = 10  # At most this many different errors are printed per outage.

# What such a command does instead if its arguments describe no work. It returns the exit status.
type Action = Callable[[], int]


def as_plain_command(prepare: Callable[..., Task | Action]) -> Callable[..., int]:
    """Return a command with the same options, which does the work once, without a standby.

    If the work returns a number, that is the exit status. Work that has reached its end fails if
    its last report has a table that differs.
    """

    @functools.wraps(prepare)
    def run(session: CommandSession, **options: Any) -> int:
        task = prepare(session, **options)
        if not isinstance(task, Task):
            return task()
        from raftlog.pipelines.jobs.runtime.dismissing import failing_differences
        from raftlog.pipelines.jobs.runtime.plain import refuse_other_job, reporting

        # The handlers of signals stay until the last report is written.
        with ExitStack() as signals, ExitStack() as stack:
            kind = prepare.__name__
            listeners: list[OnReport] = []
            if task.name or task.default_name:
                reports = reporting(kind, task, warn=print_warning, is_intended=is_end_intended)
                listeners.append(stack.enter_context(reports))
            if task.service is not None:
                stack.enter_context(task.service.answering())
            work = stack.enter_context(task.open())
            is_stopped = signals.enter_context(noting_signals())
            refuse_other_job(kind, task)
            if task.name is None:
                listeners.append(stack.enter_context(closing(CatchUpBar())).show)
            last = _LastProblems(listeners)
            result = work(is_stopped, last.note)
            has_finished = not is_stopped()
        status = result if type(result) is int else EXIT_OK
        if status == EXIT_OK and has_finished and task.fails_if_different:
            differences = failing_differences(task, last.problems)
            for difference in differences:
                print_error(str(difference))
            return EXIT_FAILED if differences else EXIT_OK
        return status

    return run


class _LastProblems:
    """Keeps the problems of the last report, and passes each report on."""

    def __init__(self, listeners: list[OnReport]) -> None:
        self.problems: tuple[Problem, ...] = ()
        self._listeners = listeners

    def note(self, report: WorkReport) -> None:
        self.problems = report.problems
        for listener in self._listeners:
            listener(report)


class CatchUpBar:
    """A progress bar on the terminal, from the start until the work has caught up."""

    def __init__(self) -> None:
        self._shown = ExitStack()
        self._update: Callable[[float, str], None] | None = None
        self._started_s = time.monotonic()
        self._lag_max = 0
        self._has_caught_up = False

    def show(self, report: WorkReport) -> None:
        if report.lag_records == 0 or report.is_idle:
            self.close()
        if self._has_caught_up or report.lag_records is None:
            return
        self._lag_max = max(self._lag_max, report.lag_records)
        if time.monotonic() - self._started_s < BAR_AFTER_S:
            return
        if self._update is None:
            self._update = self._shown.enter_context(progress_bar(total=1))
        text = f"{counted(report.lag_records, 'record')} behind"
        self._update(1 - report.lag_records / self._lag_max, text)

    def close(self) -> None:
        self._has_caught_up = True
        self._shown.close()


class ReportPrinter:
    """Prints each new error and warning of the reports, and passes them on with what was said."""

    def __init__(self, kind: str, on_report: OnReport) -> None:
        self.copied_count = 0
        self._kind = kind
        log = WarningLog(print_warning)
        self.say = log.warn
        self._on_report = log.added_to(on_report)
        self._last = WorkReport()
        self._errors: set[str] = set()  # The errors of this outage, without their digits.

    def show(self, report: WorkReport) -> None:
        if report.error is not None:
            gist = re.sub(r"\d+", "", report.error)
            if gist not in self._errors and len(self._errors) < OUTAGE_ERRORS_MAX:
                self._errors.add(gist)
                print_warning(f"{report.error}; trying again")
        elif self._last.error is not None:
            self._errors.clear()
            print_warning(f"the {self._kind} works again")
        for text in report.warnings:
            if text not in self._last.warnings:
                print_warning(text)
        for difference in report.differences:
            if difference not in self._last.differences:
                print_warning(str(difference))
        self._last = report
        self.copied_count = report.copied_count
        self._on_report(report)
