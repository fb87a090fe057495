"""Finds out whether a local cluster can use its archive, so that `up` and `status` can say so."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Final

from raftlog.clients.connection.errors import ClientError

if TYPE_CHECKING:
    from raftlog.clients.connection.brokers import Brokers

PAUSE_S: Final = 10.0


class ArchiveWatch:
    """Polls the cluster for problems with its archive, at most once in PAUSE_S.

    Only the first check makes a broker contact the store. Later checks read the brokers' reports.
    """

    def __init__(self) -> None:
        self._warning: str | None = None
        self._has_archive = True
        self._looked_s: float | None = None

    def warning(self, brokers: Brokers) -> str | None:
        """Return a warning for the user, or None. If a request fails, the last result stays."""
        is_first = self._looked_s is None
        is_due = self._looked_s is None or time.monotonic() - self._looked_s >= PAUSE_S
        if self._has_archive and is_due:
            try:
                problem = self._ask_store(brokers) if is_first else _reported_problem(brokers)
            except ClientError:
                return self._warning
            self._looked_s = time.monotonic()
            self._warning = problem and f"new records have no backup: {problem}"
        return self._warning

    def _ask_store(self, brokers: Brokers) -> str | None:
        from raftlog.clients.admin.queries.archive import ask_owner

        answer = ask_owner(brokers)
        self._has_archive = answer is not None
        if answer is None:
            return None
        return answer.error or _reported_problem(brokers)


def _reported_problem(brokers: Brokers) -> str | None:
    from raftlog.base.protocol.archive_report import CLAIM, FULL, REFUSED
    from raftlog.clients.admin.queries.archive import archive_reports

    reports = [report for report in archive_reports(brokers).values() if report is not None]
    problems = [each for report in reports if not report.is_read_only for each in report.problems]
    for kind in (REFUSED, FULL, CLAIM):
        for problem in problems:
            if problem.kind == kind:
                return problem.error
    return None
