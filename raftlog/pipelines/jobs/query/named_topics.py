"""Finds out at the start which topics a query means, and in which time zone they were computed."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace

import duckdb

from raftlog.clients.admin.queries.groups import commits_of
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import InvalidArgument, NotAuthorized
from raftlog.pipelines.jobs.runtime.work import Obstacle
from raftlog.pipelines.tables.sql.engine import OFFLINE
from raftlog.pipelines.tables.sql.short_names import ShortNames
from raftlog.pipelines.tables.sql.tables import Tables, tables_in

from .options import UTC, Options, group_of
from .position import Position, position_in


def parsed(text: str, topics: Sequence[str]) -> Tables:
    """Raises InvalidArgument unless the text is one query."""
    try:
        with duckdb.connect(config={"threads": 1, **OFFLINE}) as database:
            return tables_in(database, text, topics, is_confined=False)
    except duckdb.Error as error:
        raise InvalidArgument(str(error).partition("\n\nLINE ")[0]) from None


def with_full_names(options: Options, topics: Sequence[str]) -> Options:
    """Replace the short names of topics. Raises InvalidArgument.

    The fingerprint then has the full names. So if a name means another topic at a later start,
    that is a changed query, which the user must accept.
    """
    tables = parsed(options.text, topics)

    def among(known: Sequence[str]) -> Options:
        names = ShortNames(known, (*options.latest, *options.latest_rows))
        return replace(
            options,
            text=names.in_query(options.text, tables),
            latest=names.in_option(options.latest),
            latest_rows=names.in_option(options.latest_rows),
            types=names.in_types(options.types),
        )

    full = among(topics)
    if options.target and full != among(list({*topics, options.target})):
        raise InvalidArgument(
            f"a name in the query would mean its own target {options.target}; "
            "write the source's full name, or choose another target"
        )
    return full


def position_of(brokers: Brokers, target: str) -> Position | None:
    """Return the position of the query that writes this topic. Raises ClientError."""
    return position_in(commits_of(brokers, group_of(target)), source="")


def local_zone_of(brokers: Brokers, topic: str) -> str | None:
    """Return the time zone of the query that writes this topic, unless that is UTC."""
    with suppress(NotAuthorized, Obstacle):  # A reader needs no right to the writer's group.
        position = position_of(brokers, topic)
        layout = position.facts.layout if position else None
        if layout and layout.time_zone != UTC:
            return layout.time_zone
    return None
