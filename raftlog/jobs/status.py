"""The status of jobs, as the cluster has it."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal, TypeAlias

from raftlog.client.brokers import Brokers

JobState: TypeAlias = Literal["running", "retrying", "stuck", "stopped", "dead", "ended"]


@dataclass(frozen=True, kw_only=True)
class JobStatus:
    """The last report of a job. A value that is None is not known.

    Only the state `running` is healthy. A job is `retrying` after an error, `stuck` if it lags and
    makes no progress, and `stopped` at a possible loss. It is `dead` if it has stopped reporting,
    and `ended` if it was asked to stop.
    """

    name: str
    kind: str
    state: JobState
    host: str
    reported_ms: int
    lag_records: int | None = None
    lag_s: float | None = None
    retention_left_s: float | None = None
    last_error: str | None = None
    warnings: tuple[str, ...] = ()


def list_jobs(brokers: Brokers) -> list[JobStatus]:
    """Return the jobs that the user may see, sorted by name. Raises ClientError."""
    return []
