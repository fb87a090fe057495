"""`raftlog jobs pause`, `resume`, `restart` and `refill`."""

from __future__ import annotations

from contextlib import AbstractContextManager
from typing import Annotated

import typer

from raftlog.base.text.display import printable
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError
from raftlog.pipelines.job_state.owners import Pipeline
from raftlog.pipelines.job_state.questions import details_of
from raftlog.pipelines.job_state.reports import JobStatus, with_variable_names

from ...command import CommandSession, command
from ...exits import EXIT_FAILED, EXIT_OK
from ...options import YesOption
from ...terminal.output import offer_to_stop, print_json, print_text, print_warning
from ...terminal.waiting import waiting
from .command import app
from .display import job_document, print_findings

NameArgument = Annotated[str, typer.Argument(metavar="NAME", help="The name of the job.")]


@command(app, "pause", "jobs pause lake")
def pause(session: CommandSession, name: NameArgument) -> int:
    """Pause a job until it is resumed.

    The pause outlasts restarts, and holds for standbys. The job keeps its position.
    """
    from raftlog.pipelines.job_state.control import JobControl

    with Brokers(session) as brokers, waiting(f"waiting for job {name} to pause"):
        return _show(session, brokers, JobControl(brokers, name).pause())


@command(app, "resume", "jobs resume lake")
def resume(
    session: CommandSession,
    name: NameArgument,
    accept_loss: Annotated[
        bool, typer.Option("--accept-loss", help="Accept the loss that the job shows now.")
    ] = False,
    accept_change: Annotated[
        bool, typer.Option("--accept-change", help="Accept the change that the job shows now.")
    ] = False,
    repair: Annotated[
        bool, typer.Option("--repair", help="Let a sink try its bad records again, once.")
    ] = False,
    yes: YesOption = False,
) -> int:
    """Continue a job that is paused or has stopped.

    It prints a loss or a change before it accepts that, and never accepts a later one. The exit
    status is 1 if the job stops again or fails.
    """
    from raftlog.pipelines.job_state.control import JobControl, ids_to_accept

    with Brokers(session) as brokers:
        with _waiting_for_start(name):
            control = JobControl(brokers, name)
            control.wait_for_start()
        if ids := ids_to_accept(control.job, loss=accept_loss, change=accept_change):
            say = print_warning if session.as_json else print_text
            for detail in details_of(control.job.problems, ids):
                say(f"to accept: {printable(with_variable_names(control.job, detail))}")
            offer_to_stop(f"Accept this, and continue job {name}?", yes=yes)
        with _waiting_for_start(name):
            if ids:  # The user may have thought for long.
                control = JobControl(brokers, name)
            return _show(session, brokers, control.resume(ids, repair=repair), repair=repair)


@command(app, "restart", "jobs restart lake")
def restart(session: CommandSession, name: NameArgument) -> int:
    """Start a job in a new process, also if it hangs, has stopped or has ended.

    It continues at its position, and accepts no loss. The exit status is 1 if it stops or fails.
    """
    from raftlog.pipelines.job_state.control import JobControl

    with Brokers(session) as brokers, _waiting_for_start(name):
        return _show(session, brokers, JobControl(brokers, name).restart())


@command(app, "refill", "jobs refill lake", "jobs refill lake shop.public.orders")
def refill(
    session: CommandSession,
    name: Annotated[str, typer.Argument(metavar="NAME", help="The name of the sink.")],
    topics: Annotated[
        list[str] | None,
        typer.Argument(metavar="[TOPIC]...", help="With a pattern: the topics of the tables."),
    ] = None,
    yes: YesOption = False,
) -> int:
    """Let a sink fill a new table, if its table can't be repaired.

    The old table is kept under another name. The new one has the old name, and gets the records
    that the topic still has. It asks first. The exit status is 1 if the job then stops or fails.
    """
    from raftlog.pipelines.job_state.control import JobControl

    say = print_warning if session.as_json else print_text
    with Brokers(session) as brokers:
        with waiting(f"reading the report of job {name}"):
            chosen = JobControl(brokers, name).topics_to_refill(topics or ())
            deleted_counts = {topic: _deleted_count(brokers, topic) for topic in chosen}
        for topic, count in deleted_counts.items():
            if count:
                say(f"{topic} no longer has its first {count:,} offsets; a new table lacks them")
        offer_to_stop(f"Keep the old table of {', '.join(chosen)}, and fill a new one?", yes=yes)
        with _waiting_for_start(name):
            job = JobControl(brokers, name).refill(chosen)  # The user may have thought for long.
        assert job.run.refill is not None
        for note in job.run.refill.notes:
            say(note)
        if job.run.refill.error is not None:
            raise ClientError(job.run.refill.error)
        return _show(session, brokers, job)


def _deleted_count(brokers: Brokers, topic: str) -> int:
    """Raises ClientError if the topic does not exist, because no new table could be filled."""
    from raftlog.clients.admin.queries.offsets import EARLIEST, known_offsets

    partitions = list(brokers.leaders([topic]))
    if not partitions:
        raise ClientError(f"nothing was done: there is no topic {topic}, or you may not see it")
    return sum(known_offsets(brokers, partitions, EARLIEST).values())


def _waiting_for_start(name: str) -> AbstractContextManager[object]:
    return waiting(f"waiting for job {name} to start, and to check its source and its target")


def _show(
    session: CommandSession, brokers: Brokers, job: JobStatus, *, repair: bool = False
) -> int:
    from raftlog.ops.doctor.job_description import problems_of
    from raftlog.pipelines.job_state.control import has_failed, outcome_of

    problems = problems_of(Pipeline(brokers), job)
    if session.as_json:
        repaired = {"repaired_count": job.run.repaired_count} if repair else {}
        print_json(job_document(job, problems) | repaired)
    else:
        print_text(outcome_of(job, repair=repair))
        print_findings(problems)
    return EXIT_FAILED if has_failed(job) else EXIT_OK
