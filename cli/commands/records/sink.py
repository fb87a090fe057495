"""`raftlog sink`: copy a topic into a table of Delta Lake, Iceberg or PostgreSQL."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from functools import partial
from typing import TYPE_CHECKING, Annotated, Final

import typer

from raftlog.admin.checked_calls import seconds_of
from raftlog.admin.connected import connect
from raftlog.client.errors import InvalidArgument
from raftlog.extras import needed_for, require
from raftlog.jobs.work import OnReport, Task, Work
from raftlog.records.schemas.declared_types import parse_declaration, without_topic
from raftlog.tables.sinks import INTERVAL_S_DEFAULT, POSTGRES_INTERVAL_S_DEFAULT
from raftlog.text.display import counted

from ...command import CommandSession, command
from ...exits import EXIT_INTERRUPTED
from ...terminal.output import print_error, print_json, print_text
from ...work import as_plain_command
from .sql import REGISTRY_HELP
from .table_options import TypesOption

if TYPE_CHECKING:
    from raftlog.tables.sinks.bad_records import Reason
    from raftlog.tables.sinks.sink import Committed, Options, Repaired, Sink
    from raftlog.tables.sinks.store import Store

INTERVAL_S_MAX: Final = 86_400
ICEBERG_HELP: Final = (
    "The directory of an Iceberg table, with the SQLite catalog `catalog.db` beside it. "
    "With --catalog: NAMESPACE.TABLE."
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
        "sink totals --postgres postgresql://app@db/reports --upsert",
        "sink orders --delta lake/orders --partition-by day",
        "sink orders --delta lake/orders --types price=double --repair",
    )(as_plain_command(sink))


def sink(
    session: CommandSession,
    topic: Annotated[str, typer.Argument(metavar="TOPIC", help="The topic to copy.")],
    delta: Annotated[
        str | None,
        typer.Option("--delta", metavar="PATH", help="The directory or URL of a Delta table."),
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
) -> Task:
    """Copy each committed record of a topic exactly once into Delta Lake, Iceberg or PostgreSQL.

    It runs until it is stopped, unless --until-end is given.

    It creates the table, and continues after the table's last commit. Records that do not fit the
    columns go into a second table, whose name ends in _errors. `raftlog docs sink` has the details.
    """
    if interval is None:
        interval = POSTGRES_INTERVAL_S_DEFAULT if postgres else INTERVAL_S_DEFAULT
    interval_s = seconds_of(interval, "--interval", minimum=0.01, maximum=INTERVAL_S_MAX)
    if partition_by and (upsert or postgres):
        raise InvalidArgument("--partition-by excludes --upsert and --postgres")
    if table is not None and postgres is None:
        raise InvalidArgument("--table needs --postgres")
    open_store: Callable[[], Store]
    if postgres and (delta, iceberg, catalog) == (None, None, None):
        name = topic.rpartition(".")[2] if table is None else table
        open_store = partial(_postgres_store, postgres, name)
    else:
        open_store = _store_opener(delta, iceberg, catalog, has_database=postgres is not None)

    # This imports Arrow, which the process that only starts jobs should not load.
    def make_options() -> Options:
        from raftlog.tables.declared import Wanted
        from raftlog.tables.sinks.partitions import parse_partitions
        from raftlog.tables.sinks.sink import Options

        return Options(
            until_end=until_end or repair,
            interval_s=interval_s,
            group=group,
            registry=registry,
            accepts_loss=accept_loss,
            types=Wanted(parse_declaration(without_topic(types or (), topic))),
            partition_by=parse_partitions(partition_by or ()),
            stops_at_bad=stop_at_bad,
            repairs=repair,
            upserts=upsert,
        )

    return Task(
        session,
        open=lambda: _opened(session, topic, open_store(), make_options()),
        check=lambda: _check(session, topic, open_store(), make_options()),
    )


@contextmanager
def _opened(session: CommandSession, topic: str, store: Store, options: Options) -> Iterator[Work]:
    from raftlog.tables.client import TableClient

    def print_commit(commit: Committed) -> None:
        places = (store.place, copier.errors.place)
        _print_commit(commit, *places, upserts=options.upserts, as_json=session.as_json)

    def work(is_stopped: Callable[[], bool], report: OnReport) -> int:
        is_complete = copier.run(is_stopped, report)
        if is_complete and store.state is None:
            print_error(f"{topic} has no committed records, so {store.place} was not created")
        elif is_complete and options.repairs:
            _print_repaired(copier.repaired, copier.errors.place)
        return EXIT_INTERRUPTED if options.until_end and not is_complete else 0

    with closing(store), connect(TableClient, session) as client:
        kind = _sink_class(store, options)
        copier = kind(client, topic, store, options, report=print_commit, warn=print_error)
        yield work


def _sink_class(store: Store, options: Options) -> type[Sink]:
    from raftlog.tables.sinks.lake_upserts import LakeUpsertSink
    from raftlog.tables.sinks.sink import Sink

    if store.FORMAT == "postgres":
        from raftlog.tables.sinks.postgres_sink import PostgresSink

        return PostgresSink
    return LakeUpsertSink if options.upserts else Sink


def _check(session: CommandSession, topic: str, store: Store, options: Options) -> list[str]:
    from raftlog.tables.sinks.checks import check_sink

    with closing(store):
        return check_sink(session, topic, store, registry=options.registry)


def _print_commit(
    commit: Committed, place: str, errors_place: str, *, upserts: bool, as_json: bool
) -> None:
    if as_json:
        print_json(
            {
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
        print_text(f"{added} to {place}{bad}")
    sys.stdout.flush()
    _print_reasons(commit.reasons)
    if upserts and commit.errors:
        print_error(
            f"warning: a key whose newest record is bad has no row in {place}, "
            "or a null for each value that does not fit"
        )
    if commit.has_many_errors:
        share = (
            f"{commit.errors:,} of {commit.rows + commit.errors:,} records are bad, "
            f"and are missing in {place}"
        )
        print_error(
            f"warning: {share}; if a type is wrong, add them with --types COLUMN=TYPE --repair"
        )


def _print_reasons(reasons: Sequence[Reason]) -> None:
    for reason in reasons:
        first = f"partition {reason.partition}, offset {reason.offset}"
        print_error(f"{counted(reason.record_count, 'bad record')}, as in {first}: {reason.text}")


def _print_repaired(repaired: Repaired, place: str) -> None:
    left = f"; {place} still has {repaired.left:,} that do not fit" if repaired.left else ""
    print_text(f"repaired {counted(repaired.added, 'bad record')}{left}", file=sys.stderr)
    _print_reasons(repaired.reasons)


def _store_opener(
    delta: str | None, iceberg: str | None, catalog: str | None, *, has_database: bool
) -> Callable[[], Store]:
    """Return a function that opens the one table that the options name. Raises InvalidArgument."""
    if delta and iceberg is None and catalog is None and not has_database:
        return partial(_delta_store, delta)
    if iceberg and delta is None and not has_database:
        return partial(_iceberg_store, iceberg, catalog)
    raise InvalidArgument(
        "name one table: --delta PATH, --iceberg PATH, "
        "--iceberg NAMESPACE.TABLE with --catalog NAME, or --postgres URL"
    )


def _postgres_store(url: str, table: str) -> Store:
    for extra in ("postgres", "tables"):
        require("--postgres", extra=extra)
    with needed_for("--postgres", extra="tables"):
        from raftlog.tables.sinks.postgres_store import Database, PostgresStore
    return PostgresStore(Database(url), table)


def _delta_store(place: str) -> Store:
    with needed_for("--delta", extra="delta"):
        from raftlog.tables.sinks.delta import DeltaStore
    return DeltaStore(place)


def _iceberg_store(place: str, catalog: str | None) -> Store:
    with needed_for("--iceberg", extra="iceberg"):
        from raftlog.tables.sinks.iceberg import IcebergStore
    return IcebergStore(place, catalog)
