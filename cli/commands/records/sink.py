"""`raftlog sink`: copy a topic into a table of Delta Lake or Iceberg."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING, Annotated, Final

import typer

from raftlog.admin.checked_calls import seconds_of
from raftlog.admin.connected import connect
from raftlog.client.errors import InvalidArgument
from raftlog.extras import needed_for
from raftlog.records.schemas.declared_types import parse_declaration, without_topic
from raftlog.tables.sinks import INTERVAL_S_DEFAULT
from raftlog.text.display import counted

from ...command import CommandSession, command
from ...exits import EXIT_INTERRUPTED
from ...terminal.output import print_error, print_json, print_text
from ...terminal.signals import noting_signals
from .sql import REGISTRY_HELP
from .table_options import TypesOption

if TYPE_CHECKING:
    from raftlog.tables.sinks.bad_records import Reason
    from raftlog.tables.sinks.sink import Repaired
    from raftlog.tables.sinks.store import Store

INTERVAL_S_MAX: Final = 86_400
ICEBERG_HELP: Final = (
    "The directory of an Iceberg table, with the SQLite catalog `catalog.db` beside it. "
    "With --catalog: NAMESPACE.TABLE."
)
GROUP_HELP: Final = (
    "The group that shows the lag. Default: sink-delta-NAME or sink-iceberg-NAME, "
    "with the name of the table."
)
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
        "sink orders --delta lake/orders --partition-by day",
        "sink orders --delta lake/orders --types price=double --repair",
    )(sink)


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
    until_end: Annotated[
        bool,
        typer.Option("--until-end", help="End when the records that exist now are in the table."),
    ] = False,
    interval: Annotated[
        float, typer.Option("--interval", metavar="SECONDS", help="The time between commits.")
    ] = INTERVAL_S_DEFAULT,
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
) -> int:
    """Copy each committed record of a topic exactly once into a table of Delta Lake or Iceberg.

    It runs until it is stopped, unless --until-end is given.

    It creates the table, and continues after the table's last commit. Records that do not fit the
    columns go into a second table, whose name ends in _errors. `raftlog docs sink` has the details.
    """
    interval_s = seconds_of(interval, "--interval", minimum=0.01, maximum=INTERVAL_S_MAX)
    store = _store(delta, iceberg, catalog)
    from raftlog.tables.client import TableClient
    from raftlog.tables.declared import Wanted
    from raftlog.tables.sinks.partitions import parse_partitions
    from raftlog.tables.sinks.sink import Committed, Options, Sink

    def report(commit: Committed) -> None:
        if session.as_json:
            print_json(
                {
                    "rows": commit.rows,
                    "errors": commit.errors,
                    "offsets": {str(key): offset for key, offset in commit.offsets.items()},
                }
            )
        elif commit.rows or commit.errors:
            bad = (
                f", and {counted(commit.errors, 'bad record')} to {copier.errors.place}"
                if commit.errors
                else ""
            )
            print_text(f"added {counted(commit.rows, 'row')} to {store.place}{bad}")
        sys.stdout.flush()
        _print_reasons(commit.reasons)
        if commit.has_many_errors:
            share = (
                f"{commit.errors:,} of {commit.rows + commit.errors:,} records are bad, "
                f"and are missing in {store.place}"
            )
            print_error(
                f"warning: {share}; if a type is wrong, add them with --types COLUMN=TYPE --repair"
            )

    options = Options(
        until_end=until_end or repair,
        interval_s=interval_s,
        group=group,
        registry=registry,
        accepts_loss=accept_loss,
        types=Wanted(parse_declaration(without_topic(types or (), topic))),
        partition_by=parse_partitions(partition_by or ()),
        stops_at_bad=stop_at_bad,
        repairs=repair,
    )
    with connect(TableClient, session) as client:
        copier = Sink(client, topic, store, options, report=report, warn=print_error)
        with noting_signals() as is_stopped:
            is_complete = copier.run(is_stopped)
    if is_complete and store.state is None:
        print_error(f"{topic} has no committed records, so {store.place} was not created")
    elif is_complete and repair:
        _print_repaired(copier.repaired, copier.errors.place)
    return EXIT_INTERRUPTED if options.until_end and not is_complete else 0


def _print_reasons(reasons: Sequence[Reason]) -> None:
    for reason in reasons:
        first = f"partition {reason.partition}, offset {reason.offset}"
        print_error(f"{counted(reason.record_count, 'bad record')}, as in {first}: {reason.text}")


def _print_repaired(repaired: Repaired, place: str) -> None:
    left = f"; {place} still has {repaired.left:,} that do not fit" if repaired.left else ""
    print_text(f"repaired {counted(repaired.added, 'bad record')}{left}", file=sys.stderr)
    _print_reasons(repaired.reasons)


def _store(delta: str | None, iceberg: str | None, catalog: str | None) -> Store:
    """Return the store of the one table that the options name. Raises ClientError."""
    if delta and iceberg is None and catalog is None:
        with needed_for("--delta", extra="delta"):
            from raftlog.tables.sinks.delta import DeltaStore
        return DeltaStore(delta)
    if iceberg and delta is None:
        with needed_for("--iceberg", extra="iceberg"):
            from raftlog.tables.sinks.iceberg import IcebergStore
        return IcebergStore(iceberg, catalog)
    raise InvalidArgument(
        "name one table: --delta PATH, --iceberg PATH, "
        "or --iceberg NAMESPACE.TABLE with --catalog NAME"
    )
