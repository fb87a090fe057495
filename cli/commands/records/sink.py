"""`raftlog sink`: copy a topic into a table of Delta Lake, Iceberg or PostgreSQL."""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Annotated, Final

import typer

from raftlog.base.system.memory import release_large_buffers, share_heap
from raftlog.base.text.display import counted
from raftlog.base.text.passwords import without_passwords
from raftlog.clients.admin.connected import connect
from raftlog.clients.admin.queries.partitions import is_pattern
from raftlog.clients.connection.errors import InvalidArgument
from raftlog.clients.records.schemas.declared_types import parse_declaration, without_topic
from raftlog.pipelines.jobs.runtime.job_file import NAME
from raftlog.pipelines.jobs.runtime.logged import WarningLog
from raftlog.pipelines.jobs.runtime.work import (
    Decisions,
    Destination,
    OnReport,
    Task,
    Work,
    work_id_of,
)
from raftlog.pipelines.jobs.sink import INTERVAL_S_DEFAULT, POSTGRES_INTERVAL_S_DEFAULT
from raftlog.pipelines.jobs.sink.destinations import Tables, job_name_of, matching, published
from raftlog.pipelines.jobs.sink.paused import renew_groups

from ...command import CommandSession, command
from ...exits import EXIT_INTERRUPTED
from ...terminal.output import print_error, print_json, print_text
from ...work import as_plain_command
from .sql import REGISTRY_HELP
from .table_options import TypesOption, parse_interval

if TYPE_CHECKING:
    from raftlog.pipelines.jobs.sink.bad_records.rows import Reason
    from raftlog.pipelines.jobs.sink.options import Committed, Options, Repaired
    from raftlog.pipelines.jobs.sink.sink import Sink
    from raftlog.pipelines.jobs.sink.stores.store import Store
    from raftlog.pipelines.tables.client import TableClient

_PRINTING: Final = threading.Lock()  # The sinks of a pattern run on several threads.
TOPIC_HELP: Final = "The topic to copy, or a pattern such as 'shop.public.*'."
DELTA_HELP: Final = "The directory or URL of a Delta table. With a pattern: that of all tables."
NAME_HELP: Final = (
    "Report as a job with this name. Default: the name of the table. With a pattern: that of the "
    "directory or the namespace, or DATABASE-copy."
)
ICEBERG_HELP: Final = (
    "The directory of an Iceberg table, with the SQLite catalog `catalog.db` beside it. "
    "With --catalog: NAMESPACE.TABLE. With a pattern: the directory or namespace of all tables."
)
GROUP_HELP: Final = (
    "The group that shows the lag. Default: sink-delta-NAME, sink-iceberg-NAME or "
    "sink-postgres-NAME, with the name of the table."
)
TABLE_HELP: Final = (
    "With --postgres: the table, as NAME or SCHEMA.NAME. Default: the topic's name after its last "
    "dot."
)
UPSERT_HELP: Final = (
    "Keep only the newest row of each key, and apply deletes and truncations. It takes the "
    "changes of `raftlog capture` and Debezium, and records with keys and tombstones."
)
INTERVAL_HELP: Final = "The time between commits. Default: 60, or 1 with --postgres."
LOSS_HELP: Final = (
    "Continue if records were deleted before they were in the table, "
    "or if the topic was created again."
)
PARTITION_HELP: Final = (
    "Partition a new table by `day` of the records' time, by `day(COLUMN)`, or by a column. "
    "Can be repeated."
)
REPAIR_HELP: Final = (
    "Copy to the end, and then move the bad records that fit now into the table. "
    "Use it with --types."
)


def register(app: typer.Typer) -> None:
    command(
        app,
        "sink",
        "sink orders --delta lake/orders",
        "sink orders --iceberg warehouse/orders --until-end",
        "sink orders --iceberg shop.orders --catalog production",
        "sink shop.public.orders --delta lake/orders --upsert",
        "sink 'shop.public.*' --delta lake --upsert",
        "sink totals --postgres postgresql://app@db/reports --upsert",
        "sink orders --delta lake/orders --partition-by day",
        "sink orders --delta lake/orders --types price=double --repair",
    )(as_plain_command(sink))


def sink(
    session: CommandSession,
    topic: Annotated[str, typer.Argument(metavar="TOPIC", help=TOPIC_HELP)],
    delta: Annotated[
        str | None,
        typer.Option("--delta", metavar="PATH", help=DELTA_HELP),
    ] = None,
    iceberg: Annotated[
        str | None, typer.Option("--iceberg", metavar="PATH", help=ICEBERG_HELP)
    ] = None,
    catalog: Annotated[
        str | None,
        typer.Option(
            "--catalog", metavar="NAME", help="An Iceberg catalog in pyiceberg's settings."
        ),
    ] = None,
    postgres: Annotated[
        str | None,
        typer.Option("--postgres", metavar="URL", help="A database: postgresql://USER@HOST/NAME."),
    ] = None,
    table: Annotated[str | None, typer.Option("--table", metavar="NAME", help=TABLE_HELP)] = None,
    upsert: Annotated[bool, typer.Option("--upsert", help=UPSERT_HELP)] = False,
    until_end: Annotated[
        bool,
        typer.Option("--until-end", help="End when the records that exist now are in the table."),
    ] = False,
    interval: Annotated[
        float | None, typer.Option("--interval", metavar="SECONDS", help=INTERVAL_HELP)
    ] = None,
    group: Annotated[str | None, typer.Option("--group", help=GROUP_HELP)] = None,
    accept_loss: Annotated[bool, typer.Option("--accept-loss", help=LOSS_HELP)] = False,
    registry: Annotated[
        str | None, typer.Option("--registry", metavar="URL", help=REGISTRY_HELP)
    ] = None,
    types: TypesOption = None,
    partition_by: Annotated[
        list[str] | None, typer.Option("--partition-by", metavar="COLUMN", help=PARTITION_HELP)
    ] = None,
    stop_at_bad: Annotated[
        bool,
        typer.Option(
            "--stop-at-bad", help="Stop before the first bad record, with the exit status 1."
        ),
    ] = False,
    repair: Annotated[bool, typer.Option("--repair", help=REPAIR_HELP)] = False,
    name: Annotated[str | None, typer.Option("--name", metavar="NAME", help=NAME_HELP)] = None,
) -> Task:
    """Copy each committed record of a topic exactly once into Delta Lake, Iceberg or PostgreSQL.

    It runs until it is stopped, unless --until-end is given.

    It creates the table, and continues after the table's last commit. It stops before a value that
    a guessed type can't hold, and names the --types that continues. Other records that do not fit
    go into a second table, whose name ends in _errors. `raftlog docs sink` has the details.

    With a pattern, each topic gets its own table, also a topic that appears later. With --upsert
    or a pattern, --until-end has the exit status 1 if a table differs from its source.
    """
    if interval is None:
        interval = POSTGRES_INTERVAL_S_DEFAULT if postgres else INTERVAL_S_DEFAULT
    interval_s = parse_interval(interval)
    if partition_by and (upsert or postgres):
        raise InvalidArgument("--partition-by excludes --upsert and --postgres")
    if table is not None and postgres is None:
        raise InvalidArgument("--table needs --postgres")
    destination = _destination_of(
        topic, delta=delta, iceberg=iceberg, catalog=catalog, postgres=postgres, table=table
    )
    pattern = topic if is_pattern(topic) else None
    if name is not None and not NAME.fullmatch(name):
        raise InvalidArgument(f"--name may have only letters, digits, `.`, `_` and `-`: {name!r}")
    if pattern is not None:
        _check_pattern_options(pattern, table=table, types=types or ())
        name = name or job_name_of(destination)

    # This imports Arrow, which the process that only starts jobs should not load.
    def options_of(topic: str, *, is_job: bool = False) -> Options:
        from raftlog.pipelines.jobs.sink.options import Options
        from raftlog.pipelines.jobs.sink.patterns.pattern_sink import THREAD_COUNT
        from raftlog.pipelines.tables.declared import Wanted, as_job_key, as_option
        from raftlog.pipelines.tables.lake_partitions import parse_partitions

        declaration = parse_declaration(_types_of(topic, types or (), pattern=pattern))
        option = as_job_key if is_job else as_option
        prefix = "" if pattern is None else f"{topic}:"
        return Options(
            until_end=until_end or repair,
            interval_s=interval_s,
            group=group,
            registry=registry,
            accepts_loss=accept_loss,
            types=Wanted(declaration, lambda each: option(prefix + each)),
            partition_by=parse_partitions(partition_by or ()),
            stops_at_bad=stop_at_bad,
            repairs=repair,
            upserts=upsert,
            is_named=name is not None,
            buffer_count=1 if pattern is None else THREAD_COUNT,
        )

    opened = _opened if pattern is None else _opened_pattern

    def options_with(decisions: Decisions) -> Callable[[str], Options]:
        is_job = decisions.job is not None
        return lambda topic: replace(options_of(topic, is_job=is_job), decisions=decisions)

    return Task(
        session,
        open=lambda: opened(session, destination, options_of),
        open_with=lambda decisions: opened(session, destination, options_with(decisions)),
        check=lambda: _check(session, destination, options_of),
        check_with=lambda decisions: _check(session, destination, options_with(decisions)),
        name=name,
        default_name=_table_name_of(destination),
        work_id=_work_id_of(published(destination)),
        destination=published(destination),
        renew_position=lambda links: renew_groups(session, links),
        set_aside=partial(_set_aside, destination),
        interval_s=interval_s,
    )


def _set_aside(destination: Destination, topic: str) -> list[str]:
    from raftlog.pipelines.jobs.sink.refilling import set_aside

    return set_aside(destination, topic)


def _work_id_of(to: Destination) -> str:
    return work_id_of(to.topics, to.format, to.place, to.catalog, to.table)


def _table_name_of(destination: Destination) -> str:
    if destination.format == "postgres":
        return destination.table or destination.topics.rpartition(".")[2]
    return job_name_of(destination)


@contextmanager
def _opened(
    session: CommandSession, destination: Destination, options_of: Callable[[str], Options]
) -> Iterator[Work]:
    topic = destination.topics
    store = Tables(destination).store_of(topic)
    options = options_of(topic)
    log = WarningLog(_warn)

    from raftlog.pipelines.tables.client import TableClient

    def work(is_stopped: Callable[[], bool], report: OnReport) -> int:
        is_complete = copier.run(is_stopped, log.added_to(report))
        if is_complete:
            _print_end(topic, copier, repairs=options.repairs)
        return EXIT_INTERRUPTED if options.until_end and not is_complete else 0

    with closing(store), connect(TableClient, session) as client:
        copier = _new_sink(
            client, topic, store, options, log, json_fields={} if session.as_json else None
        )
        yield work


@contextmanager
def _opened_pattern(
    session: CommandSession, destination: Destination, options_of: Callable[[str], Options]
) -> Iterator[Work]:
    # Arrow's own allocator keeps freed memory for each thread. With three large Iceberg tables, the
    # system's needs 423 MiB instead of 560, and no more CPU time. Arrow reads this at its import.
    os.environ.setdefault("ARROW_DEFAULT_MEMORY_POOL", "system")
    # A table moves from thread to thread, and the libraries have more threads. Without these two,
    # each keeps the buffers of a commit: rows of 100 kB then need 1,200 MiB instead of 470.
    share_heap()
    release_large_buffers()
    log = WarningLog(_warn)
    tables = Tables(destination, warn=log.warn)
    tables.check_place()
    options = options_of(destination.topics)

    from raftlog.pipelines.jobs.sink.patterns.pattern_sink import PatternSink
    from raftlog.pipelines.tables.client import TableClient

    def new_sink(topic: str, store: Store) -> Sink:
        fields = (
            {"topic": topic, "table": without_passwords(store.place)} if session.as_json else None
        )
        return _new_sink(client, topic, store, options_of(topic), log, json_fields=fields)

    def work(is_stopped: Callable[[], bool], report: OnReport) -> int:
        copier = PatternSink(
            client,
            destination.topics,
            tables,
            new_sink,
            interval_s=options.interval_s,
            until_end=options.until_end,
            on_end=partial(_print_end, repairs=options.repairs),
            warn=log.warn,
            repairs=options.decisions.repairs,
        )
        is_complete = copier.run(is_stopped, log.added_to(report))
        return EXIT_INTERRUPTED if options.until_end and not is_complete else 0

    with closing(tables), connect(TableClient, session) as client:
        yield work


def _new_sink(
    client: TableClient,
    topic: str,
    store: Store,
    options: Options,
    log: WarningLog,
    *,
    json_fields: Mapping[str, str] | None,
) -> Sink:
    """Return a sink that prints each commit: as JSON with `json_fields`, or else as text."""
    from raftlog.pipelines.jobs.sink.sink import Sink

    def print_commit(commit: Committed) -> None:
        places = (store.place, copier.output.errors.place)
        with _PRINTING:
            _print_commit(commit, *places, options=options, json_fields=json_fields)

    copier = Sink(client, topic, store, options, report=print_commit, warn=log.warn)
    return copier


def _warn(text: str) -> None:
    with _PRINTING:
        print_error(text)


def _print_end(topic: str, copier: Sink, *, repairs: bool) -> None:
    with _PRINTING:
        if copier.output.store.state is None:
            place = without_passwords(copier.output.store.place, copier.output.store.place)
            print_error(f"{topic} has no committed records, so {place} was not created")
        elif repairs:
            _print_repaired(copier.output.repaired, copier.output.errors.place)


def _check(
    session: CommandSession, destination: Destination, options_of: Callable[[str], Options]
) -> list[str]:
    with closing(Tables(destination)) as tables:
        tables.check_place()

        from raftlog.pipelines.jobs.sink.checks import check_sink

        return check_sink(session, tables, options_of(destination.topics))


def _print_commit(
    commit: Committed,
    place: str,
    errors_place: str,
    *,
    options: Options,
    json_fields: Mapping[str, str] | None,
) -> None:
    upserts = options.upserts
    if json_fields is not None:
        print_json(
            {
                **json_fields,
                "rows": commit.rows,
                "errors": commit.errors,
                "offsets": {str(key): offset for key, offset in commit.offsets.items()},
            }
        )
    elif commit.rows or commit.errors:
        bad = (
            f", and {counted(commit.errors, 'bad record')} to {errors_place}"
            if commit.errors
            else ""
        )
        if upserts:
            added = f"applied {counted(commit.rows, 'change')}"
            bad = bad.replace(", and ", ", and added ", 1)
        else:
            added = f"added {counted(commit.rows, 'row')}"
        print_text(without_passwords(f"{added} to {place}{bad}"))
    sys.stdout.flush()
    _print_reasons(commit.reasons)
    if upserts and commit.errors:
        print_error(
            f"warning: a key whose newest record is bad keeps its earlier row in {place}, "
            "or has a null for each value that does not fit"
        )
    if commit.has_many_errors:
        share = f"{commit.errors:,} of {commit.rows + commit.errors:,} records are bad"
        missing = "" if upserts else f", and are missing in {place}"
        way = f"{options.types.option('COLUMN=TYPE')} --repair"
        if options.decisions.job:
            repair = options.command_for("repair")
            way = f"`types` in the job's file, `raftlog jobs reload` and {repair}"
        print_error(f"warning: {share}{missing}; if a type is wrong, add them with {way}")


def _print_reasons(reasons: Sequence[Reason]) -> None:
    for reason in reasons:
        first = f"partition {reason.partition}, offset {reason.offset}"
        print_error(f"{counted(reason.record_count, 'bad record')}, as in {first}: {reason.text}")


def _print_repaired(repaired: Repaired, place: str) -> None:
    left = f"; {place} still has {repaired.left:,} that do not fit" if repaired.left else ""
    print_text(
        without_passwords(f"repaired {counted(repaired.added, 'bad record')}{left}"),
        file=sys.stderr,
    )
    _print_reasons(repaired.reasons)


def _destination_of(
    topics: str,
    *,
    delta: str | None,
    iceberg: str | None,
    catalog: str | None,
    postgres: str | None,
    table: str | None,
) -> Destination:
    """Return the one destination that the options name. Raises InvalidArgument."""
    places = {"delta": delta, "iceberg": iceberg, "postgres": postgres}
    given = [(format, place) for format, place in places.items() if place is not None]
    if len(given) != 1 or not given[0][1] or (catalog is not None and iceberg is None):
        raise InvalidArgument(
            "name one table: --delta PATH, --iceberg PATH, "
            "--iceberg NAMESPACE.TABLE with --catalog NAME, or --postgres URL"
        )
    ((format, place),) = given
    return Destination(topics=topics, format=format, place=place, catalog=catalog, table=table)


def _types_of(topic: str, texts: Sequence[str], *, pattern: str | None) -> list[str]:
    """Return the values of --types for one topic. Under a pattern, each one names its topic."""
    if pattern is not None:
        texts = [text for text in texts if text.startswith(f"{topic}:")]
    return without_topic(texts, topic)


def _check_pattern_options(pattern: str, *, table: str | None, types: Sequence[str]) -> None:
    if table is not None:
        raise InvalidArgument(
            "--table needs one topic; the tables of a pattern are named like theirs"
        )
    for text in types:
        topic, colon, _ = text.partition(":")
        if not colon or is_pattern(topic) or not matching(pattern, [topic]):
            raise InvalidArgument(
                f"with a pattern, --types needs its topic, as in TOPIC:price=double, not {text!r}"
            )
