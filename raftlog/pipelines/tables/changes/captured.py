"""What the definition of a captured table means for `raftlog.read` and SQL."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import NamedTuple

from raftlog.clients.connection.errors import ClientError, Unreachable
from raftlog.clients.records.captured.definitions import Definition
from raftlog.pipelines.job_state.open_gaps import as_gap
from raftlog.pipelines.job_state.problems import Cause, Problem
from raftlog.pipelines.job_state.status import has_job_topic, read_status

from ..client import TableClient
from ..scan import Topic
from .kinds import known
from .layout import Column, Naming


class Defect(NamedTuple):
    """A way in which a topic differs from its table."""

    text: str
    has_wrong_rows: bool  # True if latest rows may be missing or outdated.


def checked_definition(
    client: TableClient, topic: Topic, warn: Callable[[str], None]
) -> Definition | None:
    """Return the definition of a topic's table, if any, and warn if the topic differs from it.

    Raises Unreachable.
    """
    definition = definition_of(client, topic, warn)
    for defect in defects_of(client, definition, topic) if definition else ():
        warn(f"{topic.name}: {defect.text}")
    return definition


def definition_of(
    client: TableClient, topic: Topic, warn: Callable[[str], None]
) -> Definition | None:
    """Raises Unreachable. The events can be read without a definition, so a bad one only warns."""
    try:
        definition = client.definitions.of(topic.name)
    except Unreachable:
        raise
    except ClientError as error:
        warn(str(error))
        return None
    return None if definition is None or has_other_producer(definition, topic) else definition


def has_other_producer(definition: Definition, topic: Topic) -> bool:
    """True if the topic has got records since its capture was removed."""
    ends = definition.final_offsets
    return definition.status == "removed" and any(
        kept.stop > ends.get(partition, 0) for partition, kept in topic.offsets.items()
    )


def _lacks_snapshot(definition: Definition, topic: Topic) -> bool:
    ends = definition.snapshot.end_offsets
    return ends is None or any(kept.stop < ends.get(n, 0) for n, kept in topic.offsets.items())


def defects_of(client: TableClient, definition: Definition, topic: Topic) -> Iterator[Defect]:
    """Yield what the capture knows against a topic. Raises ClientError."""
    name = definition.name
    is_followed = definition.status == "followed"
    if definition.difference:
        # To remove a capture ends the table on purpose, so its last rows are the right ones.
        is_right = (is_followed and definition.has_right_values) or definition.status == "removed"
        text = f"it differs from the table {name}: {definition.difference}"
        yield Defect(text, has_wrong_rows=not is_right)
    if _lacks_snapshot(definition, topic):
        text = f"the snapshot of {name} is not complete, so rows may be missing or outdated"
        if is_followed:
            text += (
                f"; try again when the capture {definition.capture} has finished it "
                "(`raftlog jobs` shows whether it runs)"
            )
        yield Defect(text, has_wrong_rows=True)
    if gone := gone_warning(definition, holder="the topic"):
        yield Defect(gone, has_wrong_rows=gone_gap(definition, topic) is not None)
    if is_followed and has_job_topic(client.brokers, definition.capture):
        job = read_status(client.brokers, definition.capture)
        if (job.kind, job.state) == ("capture", "stopped"):
            text = (
                f"the capture {job.name} has stopped at a possible loss, so rows may be missing "
                "or outdated; `raftlog jobs` says why"
            )
            yield Defect(text, has_wrong_rows=True)


def gone_warning(definition: Definition, *, holder: str) -> str | None:
    """Return why no further change of the table will come, or None."""
    name = definition.name
    rows = f"{holder} has its last rows"
    if definition.snapshot.is_emptied:
        rows = f"{holder} no longer has its rows"
    elif definition.erasure.emptying:
        rows += ", but the capture's --erase may delete them; `raftlog doctor` has the date"
    return {
        "dropped": f"the table {name} was dropped; {rows}",
        "renamed": f"the table {name} is now {definition.renamed_to}; {rows}",
        "removed": f"the capture {definition.capture} was removed, so later changes are missing",
    }.get(definition.status)


def gone_gap(
    definition: Definition | None, topic: Topic, *, is_used: bool = False
) -> Problem | None:
    """Return the gap of a job whose table is gone. To remove a capture ends a table on purpose.

    It ends when the table returns, unless a stream has used the last rows for its records.
    """
    if definition is None or definition.status not in ("dropped", "renamed"):
        return None
    detail = f"{topic.name}: {gone_warning(definition, holder='the topic')}"
    if is_used:
        new_name = f" to {definition.renamed_to}" if definition.status == "renamed" else ""
        detail = (
            f"records were looked up in {topic.name} after the table {definition.name} was "
            f"{definition.status}{new_name}"
        )
    gap = Problem(Cause.SOURCE_GONE, topic.name, detail)
    return as_gap(gap, definition.status, definition.snapshot.number, is_lasting=is_used)


def has_whole_snapshot(definition: Definition, topic: Topic) -> bool:
    """True if the topic still has the start of its latest snapshot, and needs no older record."""
    starts = definition.snapshot.start_offsets
    return all(kept.start <= starts.get(n, 0) for n, kept in topic.offsets.items())


def columns_of(definition: Definition) -> tuple[Column, ...]:
    """Return the columns of the source, with their names and types there."""
    columns: list[Column] = []
    for each in definition.columns:
        columns.append(Column(each.field, Naming().name_for(each.name, columns), known(each.type)))
    return tuple(columns)


def by_field(declared: Mapping[str, str], definition: Definition | None) -> dict[str, str]:
    """Return declared kinds by field. They may be declared by the name of a column or a field."""
    fields = {each.name: each.field for each in definition.columns} if definition else {}
    return {fields.get(name, name): kind for name, kind in declared.items()}
