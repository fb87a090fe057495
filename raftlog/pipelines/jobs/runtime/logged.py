"""Puts each warning of a job's log into its reports, too, because few people read logs."""

from __future__ import annotations

import re
import threading
import time
from collections.abc import Callable
from dataclasses import replace
from typing import Final

from raftlog.base.text.display import iso_time
from raftlog.pipelines.job_state.reports import LOGGED_KEPT_S

from .work import OnReport, WorkReport

KEPT_MAX: Final = 10


class LogOnly(str):
    """A line of progress or of general advice, or one that the report has in another form.

    Use it for each line that quotes a record of a query, because a report must not do that.
    """

    __slots__ = ()


class WarningLog:
    """Give the work `warn`, which any thread may call. Wrap its reports with `added_to`."""

    def __init__(self, print_line: Callable[[str], None]) -> None:
        self._print_line = print_line
        self._lock = threading.Lock()
        # The time and the text of the last warning of each kind, the newest last.
        self._warnings: dict[str, tuple[float, str]] = {}

    def warn(self, text: str) -> None:
        self._print_line(text)
        if isinstance(text, LogOnly):
            return
        kind = re.sub(r"\d+", "", text)
        with self._lock:
            self._warnings.pop(kind, None)
            self._warnings[kind] = time.time(), text
            if len(self._warnings) > KEPT_MAX:
                del self._warnings[next(iter(self._warnings))]

    def added_to(self, on_report: OnReport) -> OnReport:
        return lambda report: on_report(self._completed(report))

    def _completed(self, report: WorkReport) -> WorkReport:
        if not self._warnings:
            return report
        said = [*report.notes, *(each.detail for each in report.problems), report.error]
        since_s = time.time() - LOGGED_KEPT_S
        with self._lock:
            # If the work reports a warning itself, it also knows when that ends.
            self._warnings = {
                kind: (time_s, text)
                for kind, (time_s, text) in self._warnings.items()
                if time_s > since_s and not any(each and each in text for each in said)
            }
            logged = tuple(
                f"it logged at {iso_time(int(1000 * time_s))}: {text}"
                for time_s, text in self._warnings.values()
            )
        return replace(report, logged=(*report.logged, *logged))
