"""Keeps a job's gaps in its reports after their cause has ended, and after a restart."""

from __future__ import annotations

import time
from typing import Final

from raftlog.base.errors import RaftlogError
from raftlog.clients.connection.brokers import Brokers, is_retriable
from raftlog.clients.connection.errors import ClientError
from raftlog.pipelines.job_state.open_gaps import gaps_in, lacking_gaps
from raftlog.pipelines.job_state.problems import Problem
from raftlog.pipelines.job_state.reports import JobStatus
from raftlog.pipelines.job_state.status import DEAD_AFTER_S, stored_status

# Instances that all serve take over each other's gaps, before the report of one that has ended
# stops counting.
RECALL_S: Final = DEAD_AFTER_S / 2


class GapMemory:
    """One thread changes it, and others may read `gaps`."""

    def __init__(self) -> None:
        self.gaps: tuple[Problem, ...] = ()
        self._recalled_s: float | None = None

    def is_due(self, status: JobStatus) -> bool:
        """True if `recall` must be called before this report replaces the stored one."""
        if self._recalled_s is None:
            return True
        return status.run.instance is not None and time.monotonic() > self._recalled_s + RECALL_S

    def recall(self, brokers: Brokers, name: str, status: JobStatus) -> JobStatus | None:
        """Return the stored report, and take its gaps. Raises ClientError if waiting may help."""
        try:
            last = stored_status(brokers, name)
        except (ClientError, RaftlogError) as error:
            if is_retriable(error):
                raise
            last = None  # A missing right or a damaged report must not silence the job for ever.
        if last and (last.kind, last.destination) == (status.kind, status.destination):
            self.gaps = tuple(lacking_gaps((), [*last.problems, *self.gaps]))
        self._recalled_s = time.monotonic()
        return last

    def keep(self, status: JobStatus) -> None:
        self.gaps = tuple(gaps_in(status.problems))
