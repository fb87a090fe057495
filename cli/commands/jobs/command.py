"""`raftlog jobs`: run jobs from a file, and show their state."""

from __future__ import annotations

import os
import signal
import sys
import threading
import time
from contextlib import chdir, suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from raftlog.base.system.signals import STOP_SIGNALS
from raftlog.base.text.display import iso_time, size_text
from raftlog.base.text.pasting import is_to_paste, lines_of, tidied
from raftlog.base.text.shell import shell_command
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.default_address import DefaultNode
from raftlog.clients.connection.default_cluster import UNNAMED
from raftlog.pipelines.job_state.links import label_of
from raftlog.pipelines.job_state.order import broken_first
from raftlog.pipelines.job_state.owners import Pipeline

from ...command import CommandSession, command, make_session
from ...common_options import Given, given_to
from ...exits import EXIT_FAILED, EXIT_OK, EXIT_WARNINGS
from ...terminal.output import print_json, print_pairs, print_table, print_text, print_warning
from ...terminal.signals import check_interrupted, is_end_intended, noting_signals
from ...terminal.waiting import waiting
from .display import (
    job_document,
    last_error_of,
    print_findings,
    print_jobs,
    remarks_on,
    time_span,
    traffic_pairs,
)

if TYPE_CHECKING:
    from raftlog.pipelines.jobs.runtime.job_file import Job
    from raftlog.pipelines.jobs.runtime.outcomes import Outcome

app = typer.Typer()

FileArgument = Annotated[
    Path, typer.Argument(metavar="FILE", help="The file that declares the jobs, such as jobs.toml.")
]
_PRINTING: Final = threading.Lock()


@app.callback(invoke_without_command=True)
def list_by_default(context: typer.Context) -> None:
    """Run sinks, mirrors, captures, queries and HTTP inputs from a file, and show their state.

    Without a command, list the jobs.
    """
    if context.invoked_subcommand is None:
        list_all(make_session(given_to(context)))


@command(app, "list")
def list_all(session: CommandSession) -> None:
    """List the jobs with their state, lag and health, and the problems of jobs and workers."""
    from raftlog.ops.doctor.checks.jobs import is_urgent
    from raftlog.ops.doctor.diagnosis import diagnose_workers
    from raftlog.ops.doctor.job_description import problems_of
    from raftlog.pipelines.job_state.assessment import jobs_in

    with Brokers(session) as brokers, waiting("reading the reports of the jobs"):
        pipeline = Pipeline(brokers)
        jobs = jobs_in(pipeline)
        problems = {job.name: problems_of(pipeline, job) for job in jobs}
        if session.as_json:
            print_json([job_document(job, problems[job.name]) for job in jobs])
            return
        workers = diagnose_workers(pipeline)

    print_jobs(jobs)
    for job in broken_first(jobs):
        if found := problems[job.name]:
            worst = next(filter(is_urgent, found), found[0])
            more = shell_command("raftlog", "jobs", "describe", names=[job.name])
            print_text(f"{worst.level.upper()}: {worst.text}; `{more}` says what to do")
        for remark in remarks_on(job):
            print_text(tidied(f"{job.name}: {remark}"))
    print_findings(workers)
    for note in workers.notes:
        print_text(note)
    if workers.skipped:
        print_text(f"not all workers were checked: {workers.skipped[0].reason}")


@command(app, "describe", "jobs describe lake")
def describe(
    session: CommandSession,
    name: Annotated[str, typer.Argument(metavar="NAME", help="The name of the job.")],
) -> None:
    """Show a job's source, target, query, margin and bad records, and how to fix its problems.

    The margin is the time until retention may delete records that the job has not delivered.
    """
    from raftlog.ops.doctor.job_description import describe_job

    with Brokers(session) as brokers, waiting(f"reading the report of job {name}"):
        found = describe_job(brokers, name)
    job = found.status
    if session.as_json:
        print_json(job_document(job, found.problems) | {"bad_records": found.bad_records})
        return
    pairs = {
        "job": job.name,
        "kind": job.kind,
        "state": job.state,
        "health": job.health,
        "cluster": job.run.cluster,
        "source": job.destination.topics if job.destination else job.origin,
        "target": job.destination and f"{label_of(job.destination)} ({job.destination.format})",
        "computes": job.computes,
        "lag_records": job.lag_records,
        "behind_by": time_span(job.lag_s),
        "margin": time_span(job.retention_left_s)
        or ("nothing waits" if found.is_caught_up else "-"),
        "retained_WAL": job.retained_wal_bytes and size_text(job.retained_wal_bytes),
        "age_of_group_offsets": time_span(job.moment_age_s),
        "bad_records": "; ".join(found.bad_records) or "none reported",
        **traffic_pairs(job),
        "host": job.host,
        "last_report": iso_time(job.reported_ms) if job.reported_ms else None,
        "last_error": _without_statements(last_error_of(job)),
        "warnings": _without_statements("; ".join(job.warnings)),
    }
    print_pairs({key: value for key, value in pairs.items() if value is not None})
    print_text(f"\n{job.query}\n" if job.query else "")
    rows = [[link.source, link.target, link.group] for link in job.links]
    print_table(["source", "target", "group"], rows)
    print_findings(found.problems)


def _without_statements(text: str | None) -> str | None:
    """A value has only one line. The findings below it have the statements."""
    lines = list(lines_of(text or ""))
    return f"{lines[0]} … (see below)" if len(lines) > 1 else text or None


@command(app, "run", "jobs run jobs.toml")
def run(
    session: CommandSession,
    file: FileArgument,
    child: Annotated[
        str | None, typer.Option("--job", hidden=True, help="Names the process of one job.")
    ] = None,
    awaits_reload: Annotated[
        bool, typer.Option("--await-reload", hidden=True, help="A reload will start the jobs.")
    ] = False,
    is_unnamed: Annotated[
        bool, typer.Option("--unnamed", hidden=True, help="The runner was given no address.")
    ] = False,
) -> None:
    """Run the jobs of a file until Ctrl-C, each in its own process.

    Outages and crashes are retried for ever. A possible loss stops that job. The same file on a
    second machine is a standby. `raftlog docs run-jobs` has an example.
    """
    from raftlog.clients.children.processes import raftlog_command
    from raftlog.pipelines.jobs.runtime.absences import Home
    from raftlog.pipelines.jobs.runtime.launcher import Preparation
    from raftlog.pipelines.jobs.runtime.processes import run_processes

    from . import prepared
    from .tasks import checked_file

    if is_unnamed:
        session = replace(session, default_node=DefaultNode())
    given = _default_cluster(session)
    if child is not None:
        _run_own_job(session, given)
        return
    file = file.absolute()

    def command_of(job: Job) -> list[str]:
        return raftlog_command("jobs", "run", str(file), f"--job={job.name}", *_options_of(given))

    def log(name: str, text: str) -> None:
        now = iso_time(int(time.time() * 1000))
        # A full disk or a closed pipe must not stop the jobs.
        with _PRINTING, suppress(OSError):
            if session.as_json:
                print_json({"time": now, "job": name, "text": text})
            else:
                print_text(text if is_to_paste(text) else f"{now} {name}: {text}")
            sys.stdout.flush()

    with noting_signals() as is_stopped:
        run_processes(
            file,
            lambda skipped: checked_file(file, given, skipped),
            command_of,
            home=Home(make_session(given), session.is_chosen),
            is_stopped=is_stopped,
            log=log,
            awaits_reload=awaits_reload,
            preparation=Preparation(prepared.COMMAND, prepared.modules_of),
            is_intended=is_end_intended,
        )


def _run_own_job(session: CommandSession, given: Given) -> None:
    from raftlog.base.system.memory import keep_heap_trimmed
    from raftlog.pipelines.jobs.runtime.processes import own_job
    from raftlog.pipelines.jobs.runtime.runner import Abandoned, run_job

    from .tasks import task_of

    def log(text: str) -> None:
        with suppress(OSError):  # The parent, which reads the output, may have been killed.
            print_text(tidied(text))

    def tell_outcome(outcome: Outcome) -> None:
        with suppress(OSError):  # One write, so that no other thread's text gets into it.
            os.write(sys.stdout.fileno(), f"{outcome.line}\n".encode())

    job, start = own_job()
    keep_heap_trimmed()
    task = task_of(job, given)
    # A second signal must not interrupt the stop: Linux sends one for each thread of a dead parent.
    signals: list[int] = []
    for number in STOP_SIGNALS:
        signal.signal(number, lambda received, _frame: signals.append(received))
    check_interrupted()
    try:
        run_job(
            job,
            task,
            is_stopped=lambda: bool(signals),
            log=log,
            crash=start.crash,
            probation_s=start.probation_s,
            home=session if start.has_home else None,
            is_orphan=start.is_orphan,
            is_intended=lambda: signal.SIGINT in signals,  # The runner passes Ctrl-C on.
            on_outcome=tell_outcome,
        )
    except Abandoned as error:
        log(f"{error}; ending its process")
        os._exit(EXIT_OK)  # A normal exit would wait for the threads of the work.


def _default_cluster(session: CommandSession) -> Given:
    """Return the cluster of this command in a form that is valid in any directory."""
    config = None if session.config is None else session.config.absolute()
    servers = session.bootstrap_servers if session.default_node is None else UNNAMED
    return Given(servers, timeout_s=session.timeout_s, config=config)


def _options_of(given: Given) -> list[str]:
    config = [] if given.config is None else [f"--client-config={given.config}"]
    return [
        f"--bootstrap-server={given.bootstrap_servers}",
        f"--timeout={given.timeout_s}",
        *config,
        *(["--unnamed"] if given.bootstrap_servers is UNNAMED else []),
    ]


@command(app, "check", "jobs check jobs.toml")
def check(session: CommandSession, file: FileArgument) -> int:
    """Find wrong keys, addresses and missing rights in a file of jobs. Nothing is copied.

    The exit status is 1 if a job can't work, and 4 if it only can't report or have a standby.
    """
    from raftlog.clients.children.variables_file import variables_of
    from raftlog.pipelines.jobs.runtime.job_file import read_file

    from .check import check_job

    found = read_file(file)
    if not found.jobs:
        found.refuse_mistakes()
    given = _default_cluster(session)
    with variables_of(file, print_warning), chdir(file.absolute().parent):
        results = []
        for job in found.jobs:
            with waiting(f"checking the source and the target of job {job.name}"):
                results.append(check_job(job, found.jobs, given))
    if session.as_json:
        print_json(results)
    else:
        for result in results:
            lines = [*result["problems"], *(f"warning: {text}" for text in result["warnings"])]
            if others := ", ".join(result.get("waits_for", ())):
                lines.append(f"ok so far; its source is yet to be created by {others}")
            for line in lines or ["ok"]:
                print_text(tidied(f"{result['name']}: {line}"))
    found.refuse_mistakes()
    if any(result["problems"] for result in results):
        return EXIT_FAILED
    return EXIT_WARNINGS if any(result["warnings"] for result in results) else EXIT_OK


@command(app, "snapshot", "jobs snapshot shop public.orders")
def snapshot(
    session: CommandSession,
    name: Annotated[str, typer.Argument(metavar="NAME", help="The name of the capture.")],
    tables: Annotated[
        list[str],
        typer.Argument(metavar="TABLE...", help="Its tables, or patterns such as 'public.*'."),
    ],
) -> None:
    """Let a capture copy tables again.

    Each topic gets all rows again, after an event that truncates the table if that is needed. A
    running capture begins within seconds, and a stopped one at its next start.
    """
    from raftlog.pipelines.jobs.capture.requests import request_snapshots

    with Brokers(session) as brokers, waiting(f"storing the request to the capture {name}"):
        chosen = request_snapshots(brokers, name, tables)
    if session.as_json:
        print_json({"name": name, "tables": chosen})
    else:
        print_text(f"the capture {name} will copy {', '.join(chosen)} again")
