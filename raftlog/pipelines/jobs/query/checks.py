"""Finds what would keep a continuous query from working, without changing anything."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack, closing
from dataclasses import replace
from glob import glob

import duckdb

from raftlog.clients.admin.queries.topics import create_topics
from raftlog.clients.connection.errors import ClientError, NotAuthorized
from raftlog.pipelines.jobs.runtime.rights import may_use_topic, transaction_problems
from raftlog.pipelines.jobs.runtime.work import MissingSource
from raftlog.pipelines.tables.client import TableClient
from raftlog.pipelines.tables.scan import Scanner
from raftlog.pipelines.tables.sql.short_names import is_short_for
from raftlog.pipelines.tables.sql.tables import tables_in, topics_among

from .lookups import Lookups
from .named_topics import with_full_names
from .options import Options, errors_topic_of, group_of, rights_text
from .query import Query
from .source import Source
from .source_types import choose_types
from .steps import Signals
from .target import Target
from .versions import versions_guard
from .view import View


def problems_of(client: TableClient, options: Options) -> list[str]:
    """Return the missing rights. Raises ClientError for all that a start would refuse."""
    assert options.target is not None
    topics = options.target, errors_topic_of(options.target)
    problems = [
        f"it needs {operation} on the topic {topic}"
        for topic in topics
        for operation in ("READ", "WRITE")
        if not may_use_topic(client.brokers, topic, operation)
    ]
    # The second topic is created at the first bad record, which may come months later.
    if missing := sorted(set(topics) - set(client.topic_names())):
        errors = create_topics(client.brokers, missing, partitions=1, validate_only=True)
        problems += [
            f"it can't create the topic {topic}: {error}"
            for topic, error in errors.items()
            if error
        ]
    problems += transaction_problems(client.brokers, group_of(options.target))
    if problems:
        return problems
    try:
        options = with_full_names(options, client.topic_names())
        return _start_problems(client, options)
    except ClientError as error:
        if sources := _missing_topics(options.text, client.topic_names()):
            raise MissingSource(str(error), sources) from None
        raise


def _missing_topics(text: str, topics: Sequence[str]) -> list[str]:
    """Return the tables of a query that are neither topics, nor files, nor defined by WITH."""
    try:
        with duckdb.connect() as database:
            tables = tables_in(database, text, topics, is_confined=False)
    except duckdb.Error, ClientError:
        return []
    maps = (node["cte_map"]["map"] for node in tables.nodes if "cte_map" in node)
    defined = {entry["key"].lower() for entries in maps for entry in entries}
    names = (".".join(parts) for parts in tables.names if not topics_among([parts], topics))
    unknown = (name for name in names if not any(is_short_for(name, topic) for topic in topics))
    return [name for name in unknown if name.lower() not in defined and not glob(name)]


def _start_problems(client: TableClient, options: Options) -> list[str]:
    assert options.target is not None
    signals = Signals(lambda _text: None)
    with closing(Query(options, client.topic_names(), warn=signals.warn)) as query:
        try:
            _try_start(client, query, options, signals)
        except NotAuthorized as error:
            return [f"{error}. {rights_text(' and '.join(query.wanted_by_topic), options.target)}"]
    return []


def _try_start(client: TableClient, query: Query, options: Options, signals: Signals) -> None:
    with ExitStack() as stack:
        lookups = Lookups(client, query, replace(options, until_end=True), signals, stack)
        lookups.refresh()
        if query.is_view:
            View(
                query, lookups, Target(client, options, signals, signals.warn), options, signals
            ).bind()
            return
    topic = client.find(query.topic)
    position = Target(client, options, signals, signals.warn).start(topic, query.fingerprint)
    query.continue_from(position)
    if guard := versions_guard(client.brokers, options):
        guard.check_topic(topic, signals)
    with closing(Scanner(client.session(), topic, signals)) as scanner:
        types = position.facts.types if position else None
        types = types or choose_types(client, scanner, topic, query, options, signals.warn)
    if types is not None:
        Source(client, topic, query, options, signals.warn, types)
