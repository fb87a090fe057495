"""Finds what would keep a capture from starting, without changing anything."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing

import psycopg

from raftlog.base.extras import needed_for
from raftlog.base.text.resemblance import resembled
from raftlog.clients.admin.queries.partitions import is_pattern
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import (
    ClientError,
    InvalidArgument,
    SubjectForbidden,
    Unreachable,
)
from raftlog.clients.connection.session import Session
from raftlog.clients.records.captured.definitions import definitions_topic
from raftlog.pipelines.job_state.problems import Cause, Problem
from raftlog.pipelines.jobs.runtime.exclusions import matching_nothing, refusal_of
from raftlog.pipelines.jobs.runtime.rights import may_use_topic, transaction_problems
from raftlog.pipelines.jobs.runtime.work import WorkReport

from .catalog import table_names
from .connections import USE_NO_POOLER, database_errors
from .continuity import check_slot, invalidation_of, unknown_slot
from .database import Database, Server, Survey
from .index_keys import with_index_keys
from .losses import Loss
from .options import SCHEMA_DEFAULT, CaptureOptions, matches, truncation_topic
from .requirements import VERSION_MIN, Requirements, server_problems
from .state import State, state_partition
from .topics import ensure_definitions_topic, ensure_event_topic, ensure_state_topic, read_state


def measure_slot(session: Session, options: CaptureOptions) -> WorkReport:
    """Return the size and the problems of a paused capture's slot. Raises ClientError."""
    with database_errors(), closing(Database(options)) as database:
        slot = database.slot()
    if slot is None:
        with Brokers(session) as brokers:
            if not read_state(brokers, options.name).position.lsn:
                return WorkReport()  # The capture has not begun, so it has nothing to lose.
    if slot is None or slot.is_lost:
        fate = f"PostgreSQL no longer has the slot {options.slot}"
        if slot is not None:
            fate = invalidation_of(options.slot, slot)
        detail = f"{fate}, so changes are lost"
        return WorkReport(problems=(Problem(Cause.POSITION_LOST, f"{options.prefix}.*", detail),))
    size_bytes = slot.retained_bytes or 0
    problems = []
    if slot.spare_bytes is not None and size_bytes >= slot.spare_bytes:
        detail = "That is over half of max_slot_wal_keep_size, beyond which changes are lost."
        problems.append(Problem(Cause.SLOT_LARGE, "", detail, {"wal_bytes": size_bytes}))
    return WorkReport(retained_wal_bytes=size_bytes, problems=tuple(problems))


def check_capture(session: Session, options: CaptureOptions) -> list[str]:
    """Return the problems, for `raftlog jobs check`. Raises ClientError."""
    with database_errors(), Brokers(session) as brokers, closing(Database(options)) as database:
        state = read_state(brokers, options.name)
        check_options(options, state)
        server = primary_of(database)
        problems = problems_of(options, state, brokers, database, server, is_strict=True)
        problems += _writer_problems(options, brokers)
        idle_exclusions(options, state, database)
        # The slot's LSN is not compared, because a running capture moves it.
        slot = database.slot()
        try:
            if slot is None or slot.is_lost:
                check_slot(options.slot, slot, state.position)
            elif state.identity is None:
                raise unknown_slot(options.slot, slot, options.name)
        except Loss as loss:
            raise loss.stop(options) from None
        return problems


def _writer_problems(options: CaptureOptions, brokers: Brokers) -> list[str]:
    """Check the transactional id and the registry. A real start tests them by using them."""
    if problems := transaction_problems(brokers, state_partition(options.name).topic):
        return problems
    if options.format == "avro":
        with needed_for("--format avro", extra="registry"):
            from .avro_encoding import AvroEncodings
        with closing(AvroEncodings(brokers.session, options.registry, options.prefix)) as encodings:
            try:
                encodings.check_rights()
            except SubjectForbidden:
                topic = truncation_topic(options.prefix)
                return [f"it needs READ, WRITE and ALTER_CONFIGS on the topic {topic}"]
    return []


def check_options(options: CaptureOptions, state: State) -> None:
    """Raise InvalidArgument if the capture of this name was created with other options."""
    identity = state.identity
    if identity is None:
        return
    if identity.prefix != options.prefix:
        raise InvalidArgument(
            f"the capture {options.name} has the prefix {identity.prefix}; "
            f"give --prefix {identity.prefix}, or another --name for a second capture"
        )
    if options.erases and not will_follow_migrations(options, state):
        raise InvalidArgument(
            f"the capture {options.name} is from before 0.4.0, so --erase needs --follow-migrations"
        )
    if identity.format != options.format:
        raise InvalidArgument(
            f"the topics of the capture {options.name} have {identity.format}; "
            f"give --format {identity.format}, or another --name and --prefix for new topics"
        )


def will_follow_migrations(options: CaptureOptions, state: State) -> bool:
    return state.identity is None or state.follows_migrations or options.follows_migrations


def primary_of(database: Database) -> Server:
    """Return the server, if it can have a capture at all. Raises ClientError, psycopg.Error."""
    if database.version < VERSION_MIN:
        raise ClientError(
            f"a capture needs PostgreSQL 15 or later, not {database.version // 10000}"
        )
    server = database.server()
    if server.is_standby:
        raise Unreachable("this PostgreSQL is a standby; a capture needs the primary")
    return server


def requirements_of(options: CaptureOptions, database: Database, server: Server) -> Requirements:
    return Requirements(options, server, publication_options=database.publication_options())


def problems_of(
    options: CaptureOptions,
    state: State,
    brokers: Brokers,
    database: Database,
    server: Server,
    *,
    is_strict: bool,
) -> list[str]:
    """Return all problems at once. Raises ClientError, psycopg.Error.

    Unless `is_strict`, this leaves out those that a running capture reports and works around:
    one table that was dropped must not stop the others.
    """
    slot = database.slot()
    may_replicate = _can_replicate(database, server)
    problems = list(server_problems(server, has_slot=slot is not None, may_replicate=may_replicate))
    if slot is not None and (slot.database, slot.plugin) != (server.database, "pgoutput"):
        problems.append(f"the slot {options.slot} belongs to something else: use another --name")

    survey = with_index_keys(database.survey(state.tables), options, state)
    requirements = requirements_of(options, database, server)
    if is_strict or not state.position.lsn:  # Later, a changed publication is a loss.
        problems += requirements.publication_problems(survey)
    table_problems = requirements.problems(survey)
    known = set() if is_strict else state.tables.keys()
    # A table that only matches a pattern prevents the start only if no other table can be captured.
    has_other_tables = bool(state.tables) or bool(survey.tables.keys() - table_problems.keys())
    problems += [
        problem
        for name, problem in table_problems.items()
        if name not in known and (name in options.tables or is_strict or not has_other_tables)
    ]
    # The slot keeps the changes of a followed table until the user has decided.
    problems += [
        f"{name}: {problem}"
        for name, table in survey.tables.items()
        if name in known and state.tables[name].is_followed
        for problem in requirements.value_problems(table)
    ]
    problems += _unmatched(options, survey, requirements, state)

    new = [name for name in survey.tables if name not in table_problems and name not in known]
    return problems + list(_cluster_problems(options, state, brokers, survey, new))


def _can_replicate(database: Database, server: Server) -> bool:
    """Try a replication command. Hosted databases grant this right through their own roles."""
    if server.may_replicate and server.wal_level == "minimal":  # It has no WAL senders.
        return True
    try:
        database.history()
    except psycopg.errors.SyntaxError:
        raise ClientError(
            f"the URL leads to a pooler, which passes on no replication commands; {USE_NO_POOLER}"
        ) from None
    except ClientError as error:
        if server.may_replicate or isinstance(error, Unreachable):
            raise
        return False
    return True


def _unmatched(
    options: CaptureOptions, survey: Survey, requirements: Requirements, state: State
) -> Iterator[str]:
    """Yield the patterns that are probably misspelt."""
    tables = {*survey.tables, *state.tables}
    for pattern in filter(is_pattern, options.tables):
        if not any(matches(name, pattern) for name in tables):
            yield f"no table matches {pattern}"
    for pattern in requirements.unmatched_exclusions(survey):
        if not any(matches(name, pattern.rpartition(".")[0]) for name in tables):
            yield f"--exclude-column {pattern} names none of the captured tables"


def idle_exclusions(options: CaptureOptions, state: State, database: Database) -> list[str]:
    """Return each `--exclude` that leaves out no table. It may be meant for a later one.

    Raises InvalidArgument for one that is probably misspelt, unless the last start had it too.
    """
    tables = table_names(database.connection)
    names = [
        name
        for name, (_, is_plain) in tables.items()
        if is_plain and any(matches(name, pattern) for pattern in options.tables)
    ]
    copied = [name for name in names if options.wants(name) and name not in options.tables]
    former = () if state.identity is None else state.identity.excluded_tables
    for pattern in matching_nothing(options.excluded_tables, tables):
        # The user may have left out the schema, and have meant another one than the default.
        similar = resembled(pattern.removeprefix(f"{SCHEMA_DEFAULT}."), copied)
        if similar and pattern not in former:
            raise InvalidArgument(refusal_of(pattern, similar, noun="table"))
    return matching_nothing(options.excluded_tables, names)


def _cluster_problems(
    options: CaptureOptions, state: State, brokers: Brokers, survey: Survey, tables: list[str]
) -> Iterator[str]:
    has_definitions = will_follow_migrations(options, state)
    event_topics = {name: state.topic_of(name, prefix=options.prefix) for name in tables}
    topics = [state_partition(options.name).topic, *event_topics.values()]
    if has_definitions:
        topics.append(definitions_topic(options.prefix))
    for topic in topics:
        if not all(may_use_topic(brokers, topic, each) for each in ("READ", "WRITE")):
            yield f"it needs READ and WRITE on the topic {topic}"
            return
    try:
        ensure_state_topic(brokers, options.name, validate_only=True)
        for name, topic in event_topics.items():
            has_key = bool(survey.tables[name].root.key)
            ensure_event_topic(brokers, options, topic, has_key=has_key, validate_only=True)
        if has_definitions:
            ensure_definitions_topic(brokers, options.prefix, validate_only=True)
    except Unreachable:
        raise
    except ClientError as error:
        yield str(error)
