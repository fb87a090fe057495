"""Finds what would keep a sink from working, without copying anything."""

from __future__ import annotations

from contextlib import closing
from typing import Final

from raftlog.clients.admin.connected import connect
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, NotFound, SubjectForbidden, Unreachable
from raftlog.clients.connection.session import Session
from raftlog.clients.records.captured.definitions import places_text
from raftlog.clients.records.record_reader.reader import Events
from raftlog.pipelines.jobs.capture.options import truncation_topic
from raftlog.pipelines.jobs.runtime.rights import may_use_topic
from raftlog.pipelines.jobs.runtime.work import MissingSource
from raftlog.pipelines.tables.changes.newer_records import has_captured_records
from raftlog.pipelines.tables.client import TableClient
from raftlog.pipelines.tables.sampling import sample_of
from raftlog.pipelines.tables.scan import Scanner, Topic

from .destinations import ANY_TABLE, Tables
from .options import Options
from .stores.layout import Layout
from .stores.store import ERRORS_SUFFIX, OTHER_ERRORS_SUFFIX, Store
from .versions import versions_guard

SAMPLE_RECORDS: Final = 10


def check_sink(session: Session, tables: Tables, options: Options) -> list[str]:
    """Return the problems. Raises ClientError for one that ends the check."""
    with Brokers(session) as brokers, connect(TableClient, brokers) as client:
        topics = tables.topics(client)
        if not tables.is_pattern:
            return _problems_of(brokers, client, tables, topics[0], options)
        # Its topics may appear later, but the place for their tables can be checked now.
        problems = [] if topics else tables.named(ANY_TABLE).problems()
        for topic in topics:
            try:
                problems += _problems_of(brokers, client, tables, topic, options)
            except Unreachable:
                raise
            except ClientError as error:
                problems.append(str(error))
        return list(dict.fromkeys(problems))


def _problems_of(
    brokers: Brokers, client: TableClient, tables: Tables, topic: str, options: Options
) -> list[str]:
    store = tables.store_of(topic)
    if not may_use_topic(brokers, topic, "READ"):
        return [f"it needs READ on the topic {topic}"]
    try:
        found = client.find(topic)
    except NotFound as error:
        if problems := store.problems():
            return problems
        raise MissingSource(str(error), [topic]) from None
    if guard := versions_guard(brokers, options):
        guard.check_topic(found, Events())
    registry = options.registry
    if registry is not None and (schemas := client.registry(registry)) is not None:
        schemas.has_schema(topic)
    if problems := [*_capture_problems(client, found, options), *store.problems()]:
        return problems
    store.advise_refill(options.decisions.job, topic)
    store.load(str(found.id))
    if store.state is not None and store.state.topic_name not in (None, topic):
        return [f"{store.place} has the records of the topic {store.state.topic_name}"]
    if store.state is not None:
        store.check_writable()
    if store.FORMAT == "delta":
        _check_bad_records(store, found, options)
    if options.upserts and store.FORMAT == "postgres":
        _check_foreign_keys(store)
    return []


def _check_bad_records(main: Store, topic: Topic, options: Options) -> None:
    """A sink also stops at a feature of its table of bad records. Raises ClientError."""
    for suffix in (ERRORS_SUFFIX, OTHER_ERRORS_SUFFIX):
        errors = main.for_errors(suffix)
        errors.advise_refill(options.decisions.job, topic.name)
        errors.load(str(topic.id))
        if errors.state is not None and errors.state.layout == Layout():
            errors.check_writable()
            return


def _capture_problems(client: TableClient, topic: Topic, options: Options) -> list[str]:
    """Return the missing rights on what a capture writes beside the topic."""
    definition = client.definitions.of(topic.name)
    if definition is None:
        is_needed = options.upserts and client.definitions.is_denied(topic.name)
        if is_needed and _is_captured(client, topic):
            return [f"to follow migrations, it needs READ on the topic {places_text(topic.name)}"]
        return []
    registry = client.registry(options.registry) if definition.format == "avro" else None
    if registry is None:
        return []
    # The prefix may have dots, so it is what the name has before SCHEMA.TABLE.
    prefix = topic.name.rsplit(".", definition.name.count(".") + 1)[0]
    try:
        registry.versions(truncation_topic(prefix), "key")
    except SubjectForbidden:
        return [f"it needs READ on the topic {truncation_topic(prefix)}"]
    return []


def _is_captured(client: TableClient, topic: Topic) -> bool:
    with closing(Scanner(client.session(), topic, Events())) as scanner:
        return any(map(has_captured_records, sample_of(scanner, topic.offsets, SAMPLE_RECORDS)))


def _check_foreign_keys(store: Store) -> None:
    # These need psycopg, which the sink of a lake may lack.
    from raftlog.pipelines.jobs.capture.connections import database_errors

    from .postgres.constraints import refuse_foreign_keys
    from .postgres.store import PostgresStore

    assert isinstance(store, PostgresStore)
    with database_errors():
        refuse_foreign_keys(store)
