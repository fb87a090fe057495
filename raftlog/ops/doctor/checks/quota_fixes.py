"""PURE: the commands that show and lift the quota which holds up a job."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from raftlog.base.text.shell import shell_command
from raftlog.clients.connection.session import CLIENT_ID
from raftlog.pipelines.job_state.problems import Cause, Problem
from raftlog.pipelines.job_state.reports import JobStatus, Throttle

from ..findings import Fix

BYTE_RATE: Final = 1_000_000_000  # More than a job can use.
REQUEST_PERCENT: Final = 1000
OF_SLOW_JOBS: Final = (Cause.FALLS_BEHIND, Cause.STANDS_STILL, Cause.STUCK)


def throttle_behind(job: JobStatus, problem: Problem) -> Throttle | None:
    """Return the quota that explains a problem, if one does."""
    return job.run.throttle if problem.code in OF_SLOW_JOBS else None


def quota_fixes(job: JobStatus, throttle: Throttle) -> Iterator[Fix]:
    """A response does not say whose quota applies. One for the user and the client id beats all.

    Unlike removing a default, it also leaves the limits of other clients as they are.
    """
    address = throttle.cluster if throttle.is_of_source else job.run.cluster
    if address and "${" in address:  # A report has the names of variables in place of their values.
        yield Fix("raftlog docs jobs-reference", "see Late records: lifts a quota")
        return
    cluster = ("-b", address) if address else ()
    yield Fix(shell_command("raftlog", "quotas", "list", *cluster), "shows the quotas")

    owner = [f"--client-id={CLIENT_ID}"]
    effect = "lifts it for raftlog's jobs and commands"
    if throttle.user:
        owner.append(f"--user={throttle.user}")
        effect += " of this user"
    else:
        effect += "; if the list has a quota for users, add the job's --user"
    rate = "consumer_byte_rate" if throttle.is_reading else "producer_byte_rate"
    for quota, when in (
        (f"{rate}={BYTE_RATE}", f"if the cluster's owner agrees: {effect}"),
        (f"request_percentage={REQUEST_PERCENT}", "only if the list has this quota: the same"),
    ):
        yield Fix(shell_command("raftlog", "quotas", "set", quota, *owner, *cluster), when)
