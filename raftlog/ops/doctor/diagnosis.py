"""The doctor's entry points: for a running cluster, its pipeline, and the files of a node."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final, NamedTuple

from raftlog.base.version import RELEASE
from raftlog.clients.admin.arguments import Names, names_of
from raftlog.clients.admin.queries.groups import SHARE
from raftlog.clients.connection.errors import ClientError, InvalidArgument
from raftlog.clients.connection.progress import OnProgress
from raftlog.clients.connection.session import Session
from raftlog.pipelines.job_state.owners import Pipeline, has_ordered_workers
from raftlog.pipelines.job_state.reports import JobStatus

from .checks import CHECKS, examine, left_out
from .checks.archive import archive_notes
from .checks.clients import (
    backlog_notes,
    late_consumer_notes,
    loss_notes,
    unreported_backlogs,
    unreported_notes,
)
from .checks.damage import repair_notes, scrub_notes
from .checks.erasure import erasure_notes
from .checks.jobs import job_notes, unknown_job_notes, unknown_jobs
from .checks.leftovers import (
    deleted_queue_notes,
    lowered_minimum_notes,
    restored_notes,
    throttle_notes,
)
from .checks.power import power_notes
from .checks.producers import producer_id_notes
from .checks.queues import (
    dead_letter_notes,
    due_ages_s,
    ended_queue_notes,
    groups_with_long_jobs,
    late_queue_notes,
    long_job_notes,
    waiting_partition_notes,
)
from .checks.settings import replication_notes
from .checks.versions import all_run, version_notes
from .facts import Facts
from .findings import Diagnosis, Level, SkippedCheck

# The notes in their order, each with its check. Ignoring a check also hides its notes.
NOTES: Final = (
    ("archive", archive_notes),
    ("defaults", replication_notes),
    ("durability", power_notes),
    ("jobs", unknown_job_notes),
    ("jobs", job_notes),
    ("jobs", erasure_notes),
    ("producer-ids", producer_id_notes),
    ("lost-records", loss_notes),
    ("lag", late_consumer_notes),
    ("lag", backlog_notes),
    ("dead-letter-topics", dead_letter_notes),
    ("queues", waiting_partition_notes),
    ("queues", ended_queue_notes),
    ("queues", long_job_notes),
    ("queues", late_queue_notes),
    ("jobs", unreported_notes),
    ("set-aside", restored_notes),
    ("placement", throttle_notes),
    ("in-sync-minimum", lowered_minimum_notes),
    ("queues", deleted_queue_notes),
)
# The checks of jobs and queues use these parts of the facts too, if they are known.
SUPPORTING_PARTS: Final = ("broker_settings", "topic_settings", "health", "groups")
# Only their notes and fixes use these.
ADVICE_PARTS: Final = ("partitions", "readings")


def diagnose_cluster(session: Session, *, ignore: Names = ()) -> Diagnosis:
    """Find what is wrong with a cluster. See `Admin.diagnose`."""
    from .gathering import gather

    ignored = check_names(ignore, "ignore")
    return _diagnosis(gather(session), ignored)


def diagnose_for_console(session: Session) -> Diagnosis:
    """Do what `diagnose_cluster` does, but withhold what the pages of jobs withhold."""
    from .gathering import gather

    facts = gather(session, withholds=True)
    found = _diagnosis(facts, ())
    # A cluster that is not durable would show the note on power cuts for ever.
    hidden = {*found.routine_notes, *power_notes(facts)}
    notes = tuple(note for note in found.notes if note not in hidden)
    return replace(found, notes=notes, routine_notes=())


class Checkup(NamedTuple):
    """All that a monitor shows of a cluster."""

    cluster_id: str | None
    jobs: list[JobStatus]
    diagnosis: Diagnosis


def check_up(session: Session, *, ignored: Sequence[str] = ()) -> Checkup:
    """Do what `diagnose_cluster` does, and also return the jobs. Raises ClientError."""
    from .gathering import gather

    facts = gather(session)
    diagnosis = _diagnosis(facts, ignored)
    has_problem = any(finding.level is Level.PROBLEM for finding in diagnosis)
    # Without the jobs and without a problem, the cluster would look healthy.
    if facts.jobs is None and not has_problem:
        raise ClientError(facts.unknown["jobs"])
    return Checkup(facts.cluster_id, _all_jobs(facts), diagnosis)


def jobs_and_diagnosis(session: Session) -> tuple[list[JobStatus], Diagnosis]:
    """Return the jobs, sorted by name, and the checks of jobs and queues. Raises ClientError."""
    facts, diagnosis = _diagnose_parts(session, "jobs", "queues", more_parts=ADVICE_PARTS)
    if facts.jobs is None:
        raise ClientError(facts.unknown["jobs"])
    return _all_jobs(facts), diagnosis


def _all_jobs(facts: Facts) -> list[JobStatus]:
    return sorted([*(facts.jobs or ()), *facts.unreported_jobs], key=lambda job: job.name)


def diagnose_workers(pipeline: Pipeline) -> Diagnosis:
    """Run only the checks of queues, and only if the cluster has one."""
    try:
        has_queues = any(group.type == SHARE for group in pipeline.listed.values())
        if has_queues or any(has_ordered_workers(at.values()) for at in pipeline.commits.values()):
            _, diagnosis = _diagnose_parts(pipeline.brokers.session, "queues")
            return diagnosis
    except ClientError as error:
        return Diagnosis((), (SkippedCheck("queues", str(error)),))
    return Diagnosis((), ())


def _diagnose_parts(
    session: Session, *parts: str, more_parts: Sequence[str] = ()
) -> tuple[Facts, Diagnosis]:
    """Run the checks that need one of these `parts` of the facts. Also gather `more_parts`."""
    from .gathering import gather

    facts = gather(session, (*SUPPORTING_PARTS, *parts, *more_parts))
    ignored = [name for name, check in CHECKS.items() if set(parts).isdisjoint(check.needs)]
    notes = [note for check, notes_of in NOTES if check not in ignored for note in notes_of(facts)]
    return facts, replace(_diagnosis(facts, ignored), notes=tuple(notes), routine_notes=())


def diagnose_directory(
    path: str | os.PathLike[str],
    *,
    ignore: Names = (),
    scrub: bool = False,
    progress: OnProgress | None = None,
) -> Diagnosis:
    """Find what is wrong with the files of a node, or of all nodes of `raftlog up`.

    The nodes may be running. Nothing is changed.

    Args:
        path: The directory of a node, a log directory, or the directory of `raftlog up`.
        ignore: The names of checks to leave out.
        scrub: Read all segments, and not only the first 256 MiB.
        progress: Receives the progress while segments are read.

    Raises:
        InvalidArgument: `ignore` has a name that is not a check.
        ClientError: `path` is not such a directory, or can't be read.
    """
    from .directory import read_directory  # It imports large parts of the node.
    from .partition_files import add_partition_damage

    ignored = check_names(ignore, "ignore")
    facts = read_directory(Path(path))
    if "files" not in ignored:
        add_partition_damage(facts, Path(path), scrub=scrub, progress=progress)
    return _diagnosis(facts, ignored)


def check_names(given: Names, what: str) -> list[str]:
    """Return the same names. Raises InvalidArgument if one is not the name of a check."""
    names = names_of(given, "name of a check")
    unknown = next((name for name in names if name not in CHECKS), None)
    if unknown is not None:
        raise InvalidArgument(f"{what} {unknown!r} is none of {', '.join(CHECKS)}")
    return names


def _diagnosis(facts: Facts, ignored: Sequence[str]) -> Diagnosis:
    skipped = tuple(
        SkippedCheck(name, reason) for name, reason in left_out(facts, ignored=ignored).items()
    )
    versions = [f"checked with {RELEASE}", *version_notes(facts)]
    notes = [*versions, *facts.notes]
    routine = versions if all_run(facts, RELEASE) else []
    for check, notes_of in NOTES:
        if check not in ignored:
            notes += notes_of(facts)
    if "scrubs" not in ignored:
        scrubs = scrub_notes(facts)
        notes += scrubs + repair_notes(facts)
        routine += scrubs
    findings = tuple(examine(facts, ignored=ignored))
    unknown = tuple(_unknown_subjects(facts, ignored))
    return Diagnosis(findings, skipped, tuple(notes), tuple(routine), unknown, due_ages_s(facts))


def _unknown_subjects(facts: Facts, ignored: Sequence[str]) -> Iterator[str]:
    if "jobs" not in ignored:
        yield from (f"job {name}" for name in unknown_jobs(facts))
        yield from (f"group {name}" for name in unreported_backlogs(facts))
    if "queues" not in ignored:
        yield from (f"group {name}" for name in groups_with_long_jobs(facts))
