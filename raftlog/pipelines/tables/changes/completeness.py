"""Refuses latest rows that are known to be incomplete or outdated, in `sql` and `read`."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from raftlog.base.text.shell import shell_command
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.records.captured.definitions import Definition
from raftlog.clients.records.record_reader.reader import Events
from raftlog.pipelines.job_state.results import has_versions, loss_of_query

from ..client import TableClient
from ..scan import Offsets, Topic
from ..table import Cut
from .captured import Defect, checked_definition, defects_of, definition_of, has_whole_snapshot


def checked_cut(
    client: TableClient,
    topic: Topic,
    cut: Cut,
    events: Events,
    *,
    is_latest: bool | None,
    way_to_accept: str | None,
) -> tuple[Cut, Definition | None]:
    """Return the cut of all records or of the latest ones, and the topic's definition, if any.

    If `is_latest` is None, it is True for the target of a window or a view. Raises ClientError.
    """
    if is_latest is None:
        is_latest = has_versions(client.brokers, topic.name, topic.offsets, events)
        if is_latest and (loss := loss_of_query(client.brokers, topic.name)):
            events.warn(
                f"{topic.name}: its rows are outdated, because its query can't go on: {loss}"
            )
        way_to_accept = None  # Old windows may expire, and a view writes deleted rows again.
    if not is_latest:
        return cut, checked_definition(client, topic, events.warn)
    definition = check_latest(client, topic, cut.offsets, events.warn, way_to_accept=way_to_accept)
    is_by_partition = cut.is_by_partition or definition is not None  # A capture moves its keys.
    return replace(cut, is_latest=True, is_by_partition=is_by_partition), definition


def check_latest(
    client: TableClient,
    topic: Topic,
    offsets: Offsets,
    warn: Callable[[str], None],
    *,
    way_to_accept: str | None,
) -> Definition | None:
    """Check the latest rows at these offsets, and return the topic's definition, if it has one.

    Raises ClientError if rows may be wrong, with `way_to_accept` as its advice. If that is None,
    the user wants the rows as they are, and gets a warning instead.
    """
    definition = definition_of(client, topic, warn)
    defects = list(defects_of(client, definition, topic)) if definition else []
    if deletion := deleted_start(topic, offsets, definition):
        defects.append(Defect(deletion, has_wrong_rows=True))
    if way_to_accept and (wrong := [each.text for each in defects if each.has_wrong_rows]):
        raise ClientError(
            f"{topic.name}: {'; '.join(wrong)}. To read the rows as they are, {way_to_accept}"
        )
    for defect in defects:
        warn(f"{topic.name}: {defect.text}")
    return definition


def deleted_start(topic: Topic, offsets: Offsets, definition: Definition | None) -> str | None:
    """Return why the latest rows at these offsets may lack keys that were deleted, or None."""
    if not any(0 < kept.start >= offsets[n].start for n, kept in topic.offsets.items()):
        return None
    if definition is not None and has_whole_snapshot(definition, topic):
        return None
    problem = "its oldest records were deleted, so the keys that had no later record are missing"
    if definition is None or definition.status != "followed":
        return problem
    names = [definition.capture, definition.name]
    command = shell_command("raftlog", "jobs", "snapshot", names=names)
    return f"{problem}; `{command}` sends all rows again"
