"""Keeps the position of a job that waits for a person, because it is paused or stopped."""

from __future__ import annotations

import threading
from collections.abc import Sequence
from typing import Final

from raftlog.base.errors import RaftlogError
from raftlog.clients.connection.errors import ClientError
from raftlog.pipelines.job_state.links import Link
from raftlog.pipelines.job_state.reports import JobStatus, with_notes

from .work import Task

RENEW_DELAY_S: Final = 30.0  # Before the first renewal of a position, and after a failed one.
RENEW_INTERVAL_S: Final = 1800.0  # A renewal interrupts a plain command with the same target.
NOT_RENEWED: Final = (
    "it can't commit its position, which expires after offsets.retention.minutes; "
    "`raftlog jobs check` tests its rights"
)


class Renewal:
    """Commits the offsets of a job again and again, until `must_stop` is set."""

    def __init__(self, task: Task, must_stop: threading.Event) -> None:
        self._renew = task.renew_position
        self._must_stop = must_stop
        self._links: Sequence[Link] = ()
        self._has_started = False
        self._has_failed = False

    def keep(self, links: Sequence[Link]) -> None:
        """Renew these links from now on. Their work must rest, because a renewal may fence it."""
        self._links = links
        if not self._has_started:
            self._has_started = True
            threading.Thread(target=self._run, name="renew", daemon=True).start()

    def with_failure(self, status: JobStatus) -> JobStatus:
        return with_notes(status, NOT_RENEWED) if self._has_failed else status

    def _run(self) -> None:
        wait_s = RENEW_DELAY_S
        while self._renew is not None and not self._must_stop.wait(wait_s):
            try:
                self._renew(self._links)
                self._has_failed = False
            except ClientError, RaftlogError, OSError:
                self._has_failed = True
            wait_s = RENEW_DELAY_S if self._has_failed else RENEW_INTERVAL_S
