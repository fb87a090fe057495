"""The list of jobs, such as mirrors and sinks, and the page of each job."""

from __future__ import annotations

from typing import Final

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from raftlog.doctor.job_description import as_configured, describe_job, permitted_jobs
from raftlog.pipeline.order import broken_first
from raftlog.pipeline.owners import Pipeline

from ..lists import Column, listed
from ..page import cluster_of, name_of, render

PATH: Final = "/jobs"
TAB: Final = ("Jobs", PATH)
COLUMNS: Final = {
    "name": Column("Job", lambda job: job.name),
    "state": Column("State", lambda job: job.state),
    "kind": Column("Kind", lambda job: job.kind),
    "lag": Column(
        "Lag", lambda job: job.lag_records, is_number=True, help="Records that are not delivered"
    ),
    "behind": Column(
        "Behind by",
        lambda job: job.lag_s,
        is_number=True,
        help="All that the source had this long ago is delivered",
    ),
    "left": Column(
        "Time left",
        lambda job: job.retention_left_s,
        is_number=True,
        help="Until the source's retention may delete records that are not delivered",
    ),
    "host": Column("Host", lambda job: job.host),
    "reported": Column("Last report", lambda job: job.reported_ms),
    "health": Column("Health", lambda job: job.health),
}
# The style of each health.
STYLES: Final = {
    "good": "good",
    "idle": "muted",
    "unknown": "muted",
    "warning": "warn",
    "problem": "bad",
}


async def jobs(request: Request) -> Response:
    found = await cluster_of(request).known(
        "jobs", lambda brokers: permitted_jobs(Pipeline(brokers))
    )
    listing = listed(request, [*map(as_configured, found)], COLUMNS, name=lambda job: job.name)
    first = next((each for each in broken_first(found) if each.problems), None)
    return render(request, "pages/jobs.html", listing=listing, first=first, styles=STYLES)


async def job(request: Request) -> Response:
    name = name_of(request, "job")
    found = await cluster_of(request).known(("job", name), describe_job, name)
    return render(request, "pages/job.html", job=found.status, description=found, styles=STYLES)


ROUTES: Final = (Route(PATH, jobs), Route(PATH + "/{job}", job))
