"""PURE: says whether the newest rows of a topic are those of its table, and if not, what to do."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

from raftlog.base.text.shell import shell_command
from raftlog.clients.records.captured.definitions import Status
from raftlog.pipelines.job_state.problems import Cause

from .catalog import Table
from .column_names import awaits_survey
from .database import Survey
from .options import CaptureOptions
from .state import TableState

# Only the stream has shown this. A cause that a survey has found says more.
OTHER_COLUMNS: Final = "its columns were changed"
LACKS_VALUES: Final = "some events lack large values, because the table was locked or altered"
AMBIGUOUS: Final = "after a migration, it is unclear which column some events mean by"
AWAITS_SURVEY: Final = "The capture will check whether that needs a snapshot"
NEEDS_SNAPSHOT: Final = "its topic continues only with a new snapshot"


class Verdict(NamedTuple):
    """See the fields of `Definition` with these names."""

    status: Status = "followed"
    difference: str = ""
    is_repairing: bool = False
    renamed_to: str = ""
    has_right_values: bool = False
    code: Cause = Cause.DIFFERS  # The code of the difference, for the job's report.


def judge_followed(
    options: CaptureOptions,
    known: TableState,
    table: Table | None,
    *,
    problem: str | None,
    follows_migrations: bool,
    is_too_large: bool,
) -> Verdict:
    """`problem` is what keeps the table from getting a snapshot."""
    is_requested = known.snapshot == "requested"
    is_held_back = not follows_migrations or is_too_large
    causes = "; ".join([each for each in known.warnings if each != OTHER_COLUMNS] or known.warnings)
    is_running = known.snapshot == "running"
    if problem is not None and (causes or is_running or known.unfilled_keys):
        return Verdict(difference=f"it needs a snapshot, but {problem}")
    if causes and is_held_back and not is_requested:
        why = "it is too large for that to happen unasked"
        if not follows_migrations:
            why = "with --follow-migrations, that happens by itself"
        command = snapshot_command(options, known)
        return Verdict(
            difference=f"{causes}. To copy it again, run `{command}` ({why})",
            code=Cause.NEEDS_SNAPSHOT,
        )

    doubted = [
        column
        for column in known.doubted
        if column in known.columns and not options.excludes(known.name, column)
    ]
    if doubted and not is_requested:
        return Verdict(
            difference=f"the column {doubted[0]} is left out, because it may be an excluded one. "
            "If it is, give --exclude-column for it. "
            f"If it is not, run `{snapshot_command(options, known)}`",
            code=Cause.NEEDS_SNAPSHOT,
        )
    if causes:
        return Verdict(difference=f"{causes}. The capture will copy it again", is_repairing=True)
    if is_running and known.is_repair:
        return Verdict(difference="the capture is copying it again", is_repairing=True)
    if known.unfilled_keys:
        return Verdict(difference=f"{LACKS_VALUES}. The capture will send them", is_repairing=True)
    if awaits_survey(known):
        names = ", ".join(name for name in known.columns if name not in known.hidden)
        return Verdict(difference=f"{OTHER_COLUMNS} to {names}. {AWAITS_SURVEY}", is_repairing=True)
    omissions = "" if table is None else "; ".join(_omissions(options, table))
    return Verdict(difference=omissions, has_right_values=bool(omissions))


def _omissions(options: CaptureOptions, table: Table) -> Iterator[str]:
    """Yield what a query of the table returns, but no snapshot brings into its topic."""
    if children := [each for each in table.children if not options.wants(each)]:
        yield (
            "its topic lacks the rows of the tables that inherit from it, such as "
            f"{children[0]}. Each gets a topic of its own: capture them too, by name or by pattern"
        )
    if columns := [each for each in table.unpublished if not options.excludes(table.name, each)]:
        exclusions = shell_command(*(f"--exclude-column={table.name}.{each}" for each in columns))
        yield (
            f"the WAL lacks the generated column {' and '.join(columns)}. "
            f"To accept that, start the capture with `{exclusions}`"
        )


def judge_unfollowed(known: TableState, survey: Survey, *, problem: str | None) -> Verdict:
    if known.name not in survey.all_names:
        for name, oid in survey.all_names.items():
            if oid == known.oid:
                return Verdict("renamed", renamed_to=name)
        # A restore from a dump gives a renamed table another OID.
        if known.description and known.description.renamed_to in survey.all_names:
            return Verdict("renamed", renamed_to=known.description.renamed_to)
        return Verdict("dropped")
    if known.name not in survey.tables:
        return Verdict("stopped", "the capture no longer follows it")
    if problem is not None:
        return Verdict("stopped", f"its topic gets no changes: {problem}")
    return Verdict("stopped", NEEDS_SNAPSHOT, is_repairing=True)


def snapshot_command(options: CaptureOptions, known: TableState) -> str:
    return shell_command("raftlog", "jobs", "snapshot", names=[options.name, known.name])
