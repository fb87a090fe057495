"""The list of jobs, such as mirrors and sinks, and the page of each job, with its buttons."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, InvalidArgument
from raftlog.ops.doctor.job_description import as_configured, describe_job, permitted_jobs
from raftlog.pipelines.job_state.control import JobControl, has_failed, outcome_of
from raftlog.pipelines.job_state.order import broken_first
from raftlog.pipelines.job_state.owners import Pipeline
from raftlog.pipelines.job_state.questions import details_of, ids_in
from raftlog.pipelines.job_state.reports import JobStatus

from ..lists import Column, listed
from ..page import cluster_of, done, form_of, name_of, path_part, render

PATH: Final = "/jobs"
TAB: Final = ("Jobs", PATH)
WAIT_S: Final = 20.0  # A waiting request takes one of the console's few threads.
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
    problems = found.status.problems
    loss_ids = ids_in(problems, "loss")
    ids = loss_ids | ids_in(problems, "change")
    return render(
        request,
        "pages/job.html",
        job=found.status,
        description=found,
        styles=STYLES,
        question="loss" if loss_ids else "change",
        ids=" ".join(sorted(ids)),
        details=details_of(problems, ids),
    )


async def request_action(request: Request) -> Response:
    name = name_of(request, "job")
    path = f"{PATH}/{path_part(name)}"
    fields = await form_of(request)
    try:
        status = await cluster_of(request).do(_act, name, fields)
    except ClientError as error:
        return done(path, problem=str(error))
    outcome = outcome_of(status, repair=fields.get("action") == "repair")
    return done(path, problem=outcome) if has_failed(status) else done(path, outcome)


def _act(brokers: Brokers, name: str, fields: Mapping[str, str]) -> JobStatus:
    control = JobControl(brokers, name, wait_s=WAIT_S)
    match fields.get("action"):
        case "pause":
            return control.pause()
        case "restart":
            return control.restart()
        case "resume":
            return control.resume(fields.get("ids", "").split())
        case "repair":
            return control.resume(repair=True)
    raise InvalidArgument("the form names no action: press the button again")


ROUTES: Final = (
    Route(PATH, jobs),
    Route(PATH + "/{job}", job),
    Route(PATH + "/{job}", request_action, methods=["POST"]),
)
