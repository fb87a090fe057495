"""PURE: what to say about a known gap: how to get its records back, and how to give them up."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from raftlog.base.text.display import counted, iso_time
from raftlog.base.text.shell import shell_command, with_options
from raftlog.pipelines.job_state.open_gaps import LAST_MS, RESULT
from raftlog.pipelines.job_state.problems import Cause, Problem
from raftlog.pipelines.job_state.reports import JobStatus

from ..findings import Fix

KEY: Final = "_key"  # In place of a field, it stands for the key of the records.
CORRECTED_SUFFIX: Final = "_ms"


def gap_sentences(job: JobStatus, gap: Problem) -> Iterator[str]:
    """Yield the headline of a gap, its extent, and the way to repair it."""
    count = gap.figures.get("requests")
    if isinstance(count, int):
        yield f"job {job.name} has refused {counted(count, 'request')} of a known sender"
    else:
        yield f"job {job.name} has a gap in its result"
    yield f"The reason: {gap.detail}."
    last_ms = gap.figures.get(LAST_MS)
    if gap.since_ms and isinstance(last_ms, int):
        yield f"That was from {iso_time(gap.since_ms)} to {iso_time(last_ms)}."
    elif gap.since_ms:
        yield f"That began at about {iso_time(gap.since_ms)}."
    yield _way_back(job, gap)


def _way_back(job: JobStatus, gap: Problem) -> str:
    if gap.code is Cause.SENDER_REFUSED:
        return (
            "Nothing of these requests is stored. Remove the cause, have the sender deliver them "
            "again, and then dismiss this gap."
        )
    if gap.code is Cause.ROWS_DELETED:
        return (
            "The sink writes such a row again only when it changes. Stop what deletes them, and "
            "let the sink fill a new table. Or put the rows back, and dismiss this gap. If the "
            "source has deleted them too, only dismiss it."
        )
    if job.kind != "sql" and gap.code is Cause.SOURCE_GONE:
        return "If the table has a new name, capture it, and give its topic a sink."
    if job.kind != "sql":
        return "The topic still has the records. A new field gets a column of its own."

    edit = _edit_for(gap)
    if _keeps_target(job, gap):
        end = ""
        if gap.figures.get("field") == KEY:
            end = " Then dismiss this gap, if it is still open."
        return f"{edit}, and continue with --accept-change. That repairs all rows.{end}"
    return (
        f"Removing the cause helps only later records. {edit}, and give it a new target: "
        "it then reads again all that the source still has."
    )


def _keeps_target(job: JobStatus, gap: Problem) -> bool:
    """True if an edit is enough: in a view, or if no record of a stream has met the gap yet."""
    # Only a view reports what it computes. It computes all its rows again after an edit.
    return job.computes is not None or RESULT not in gap.figures


def _edit_for(gap: Problem) -> str:
    """Return the change of the query that brings the records back."""
    if gap.code is Cause.SOURCE_GONE:
        return "If the table has a new name, capture it, and name its topic in the query"
    if gap.code is Cause.TIME_IN_SECONDS:
        return (
            "The timestamps seem to be in seconds. Correct them with the query below, name "
            f'"{gap.subject}{CORRECTED_SUFFIX}" in this query instead of {gap.subject}'
        )
    if gap.code is Cause.NO_MATCH:
        return "Correct the lookup table"
    if gap.figures.get("field") == KEY:
        newest = "row_number() over (partition by FIELD order by _timestamp desc, _offset desc) = 1"
        return (
            f'If a FIELD of the value has the key, read (from "{gap.subject}" qualify {newest}) '
            "in the query instead of the table"
        )
    return "If the field has another name in these records, write coalesce(NEW, OLD) in the query"


def _time_fix(topic: str, cluster: tuple[str, ...]) -> Fix:
    time = "if(year(_timestamp) = 1970, to_timestamp(epoch_ms(_timestamp)), _timestamp)"
    query = f'select * replace ({time} as _timestamp) from "{topic}"'
    into = f"--into={topic}{CORRECTED_SUFFIX}"
    return Fix(
        shell_command("raftlog", "sql", query, into, *cluster),
        "copies all records with the right times; keep it running, or make it a job",
    )


def _edit_fixes(job: JobStatus, gap: Problem, cluster: tuple[str, ...]) -> Iterator[Fix]:
    if gap.code is Cause.TIME_IN_SECONDS:
        yield _time_fix(gap.subject, cluster)
    if job.run.file:
        reload = shell_command("raftlog", "jobs", "reload", names=[job.run.file])
        yield Fix(reload, f"on {job.host}, after you have edited the query")
    if job.run.file and _keeps_target(job, gap):
        options = with_options([job.name], "--accept-change", *cluster)
        resume = shell_command("raftlog", "jobs", "resume", *options)
        yield Fix(resume, "after that: continues with the edited query")
    groups = sorted({link.group for link in job.links if link.group})
    if groups and not _keeps_target(job, gap):
        delete = shell_command("raftlog", "groups", "delete", *cluster, names=groups)
        yield Fix(delete, "only after the query has a new target: retires the old one")


def gap_fixes(job: JobStatus, gap: Problem) -> Iterator[Fix]:
    cluster = ("-b", job.run.cluster) if job.run.cluster else ()
    if isinstance(size := gap.figures.get("advised_bytes"), int):
        options = with_options([gap.subject], "--config", f"max.message.bytes={size}", *cluster)
        when = "if the topic's limit was the reason: lets it take the largest body"
        yield Fix(shell_command("raftlog", "topics", "alter", *options), when)
    if job.kind == "sql":
        yield from _edit_fixes(job, gap, cluster)
    dismiss = shell_command("raftlog", "jobs", "dismiss-bad-records", *cluster, names=[job.name])
    yield Fix(dismiss, "if the result may stay as it is: closes its gaps and its bad records")
