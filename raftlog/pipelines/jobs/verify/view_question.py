"""Turns the text of a view into the question for PostgreSQL, and chooses its time zone."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import NamedTuple

import msgspec

from raftlog.clients.connection.errors import InvalidArgument
from raftlog.pipelines.jobs.capture.connections import database_errors
from raftlog.pipelines.jobs.capture.time_zone import read_time_zone
from raftlog.pipelines.jobs.query.named_topics import parsed
from raftlog.pipelines.jobs.query.options import UTC
from raftlog.pipelines.tables.client import TableClient
from raftlog.pipelines.tables.sql.other_answers import (
    has_all_children,
    lacking_children,
    zone_warning,
)
from raftlog.pipelines.tables.sql.short_names import ShortNames, with_other_tables
from raftlog.pipelines.tables.sql.tables import topics_among
from raftlog.pipelines.tables.sql.text import quoted_name, without_ending

from .sources import Source


class Question(NamedTuple):
    text: str
    zone: str
    warnings: list[str]  # Why the application may get another answer than the view.


def question_for(
    client: TableClient, source: Source, text: str, topics: Sequence[str], *, view_zone: str | None
) -> Question:
    """Only a zone that was chosen for the view replaces the database's. Raises ClientError."""
    # The capture may be paused, or of a release that publishes no zone.
    with database_errors():
        zone = read_time_zone(source.connection)
    definitions = {
        topic: msgspec.structs.replace(definition, time_zone=zone)
        for topic in topics
        if (definition := client.definitions.of(topic))
    }
    full_text = ShortNames(topics, has_files=False).in_query(text, parsed(text, topics))
    nodes = parsed(full_text, topics).nodes
    warnings = list(lacking_children(nodes, definitions))
    way_to = "change the view to --time-zone {}, and accept that change".format
    asked_zone = view_zone or UTC
    if warning := zone_warning(nodes, definitions, zone=asked_zone, way_to=way_to):
        warnings.append(warning)
        asked_zone = view_zone or zone
    # PostgreSQL would read the children of these twice.
    united = [
        topic
        for topic, definition in definitions.items()
        if definition.children and has_all_children(nodes, topic, definition)
    ]
    translated = _with_database_names(text, topics, source, united)
    return Question(translated, asked_zone, warnings)


def _with_database_names(
    text: str, topics: Sequence[str], source: Source, united: Collection[str]
) -> str:
    names = ShortNames(topics, has_files=False)

    def table_of(name: str) -> str:
        found = topics_among([[names.full(name)]], topics)
        if not found:
            raise InvalidArgument(
                f"the query reads {name}, but PostgreSQL can be asked only about the view's "
                f"captured tables: {', '.join(topics)}"
            )
        known = source.tables[found[0]]
        only = "ONLY " if found[0] in united else ""
        return f"{only}{quoted_name(known.schema)}.{quoted_name(known.table)}"

    return without_ending(with_other_tables(text, parsed(text, topics), table_of))
