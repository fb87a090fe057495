"""`raftlog transactions`: list, describe and abort transactions, and find hanging ones."""

from __future__ import annotations

import time
from functools import partial
from typing import Annotated, Any

import typer

from raftlog.base.ids import TopicPartition
from raftlog.base.text.display import duration_text, iso_time
from raftlog.clients.admin.connected import connect
from raftlog.clients.admin.queries.names import kafka_names
from raftlog.clients.admin.queries.partitions import grouped, parse_partition, partitions_text
from raftlog.clients.admin.queries.transactions import OpenTransaction, TransactionDescription
from raftlog.clients.admin.transactions import HANGING_AFTER, STATES, TransactionAdmin
from raftlog.clients.connection.errors import ClientError, InvalidArgument
from raftlog.clients.connection.time_arguments import parse_duration

from ..command import CommandSession, command
from ..completion import complete_transaction
from ..exits import EXIT_FAILED
from ..hidden import note_hidden
from ..options import PartitionsOption, YesOption
from ..outcomes import Outcome, about, problem_of, report
from ..terminal.output import confirm, print_error, print_json, print_list, print_pairs, print_text

app = typer.Typer(
    help="List, describe and abort transactions, and find hanging ones.", no_args_is_help=True
)

IdArguments = Annotated[
    list[str], typer.Argument(metavar="TRANSACTIONAL_ID", autocompletion=complete_transaction)
]


@command(app, "list", "transactions list --state ongoing --longer-than 1m")
def list_all(
    session: CommandSession,
    state: Annotated[
        list[str] | None,
        typer.Option("--state", help="Only in this state, such as ongoing. Can be repeated."),
    ] = None,
    longer_than: Annotated[
        str | None,
        typer.Option(
            "--longer-than",
            metavar="DURATION",
            help="Only transactions that are open for longer, such as 30s or 5m.",
        ),
    ] = None,
) -> None:
    """List transactional ids with the state of their last transaction, and their coordinator."""
    states = kafka_names(state, STATES, "--state")
    duration_ms = None if longer_than is None else parse_duration(longer_than, "--longer-than")
    with connect(TransactionAdmin, session) as admin:
        found = admin.list_transactions(states=states or None, longer_than_ms=duration_ms)
    rows = [
        {
            "transaction": one.transactional_id,
            "state": one.state,
            "producer": one.producer_id,
            "coordinator": one.coordinator,
        }
        for one in found
    ]
    print_list(["transaction", "state", "producer", "coordinator"], rows, as_json=session.as_json)
    note_hidden(session, rows, "transactional ids")


@command(app, "describe")
def describe(session: CommandSession, names: IdArguments) -> int:
    """Show the last transaction of transactional ids: its state, producer, age and partitions.

    With --json, each transactional id is one line.
    """
    status = 0
    with connect(TransactionAdmin, session) as admin:
        for place, name in enumerate(names):
            if place and not session.as_json:
                print_text()
            try:
                show(session, admin.describe_transaction(name))
            except ClientError as problem:
                print_error(about(f"transactional id {name}", problem))
                status = EXIT_FAILED
    return status


def show(session: CommandSession, transaction: TransactionDescription) -> None:
    started_ms = transaction.started_ms
    age_ms = None if started_ms is None else max(time.time_ns() // 1_000_000 - started_ms, 0)
    fields: dict[str, Any] = {
        "transaction": transaction.transactional_id,
        "state": transaction.state,
        "coordinator": f"{transaction.coordinator} ({transaction.coordinator_address})",
        "producer": transaction.producer_id,
        "epoch": transaction.producer_epoch,
    }
    if session.as_json:
        partitions = grouped(transaction.partitions)
        print_json(
            fields
            | {
                "timeout_ms": transaction.timeout_ms,
                "started_ms": started_ms,
                "age_ms": age_ms,
                "partitions": partitions,
            }
        )
        return
    age = (
        None
        if age_ms is None or started_ms is None
        else f"{duration_text(age_ms / 1000)} (since {iso_time(started_ms)})"
    )
    print_pairs(
        fields
        | {
            "timeout": duration_text(transaction.timeout_ms / 1000),
            "age": age,
            "partitions": partitions_text(transaction.partitions) or None,
        }
    )


@command(app, "find-hanging", "transactions find-hanging -t orders")
def find_hanging(
    session: CommandSession,
    partitions: PartitionsOption = None,
    older_than: Annotated[
        str,
        typer.Option(
            "--older-than",
            metavar="DURATION",
            help="Only transactions without a new record for this time.",
        ),
    ] = HANGING_AFTER,
) -> int:
    """Find transactions that are open in a partition, but that their coordinator does not know.

    They stay open until you abort them, and consumers with isolation level read-committed can't
    read past them. Abort them with `raftlog transactions abort --topic TOPIC:PARTITION
    --start-offset OFFSET`.
    """
    age_ms = parse_duration(older_than, "--older-than")
    problems: dict[TopicPartition, ClientError] = {}
    with connect(TransactionAdmin, session) as admin:
        hanging = admin.find_hanging_transactions(
            partitions or None, older_than_ms=age_ms, on_error=problems.__setitem__
        )
    rows = [row_of(one) for one in hanging]
    print_list(
        ["topic", "partition", "start_offset", "producer", "epoch", "last_record"],
        rows,
        as_json=session.as_json,
    )
    note_hidden(session, rows, "topics")
    for partition, problem in problems.items():
        print_error(f"{partition}: {problem}")
    return EXIT_FAILED if problems else 0


def row_of(transaction: OpenTransaction) -> dict[str, Any]:
    return {
        "topic": transaction.partition.topic,
        "partition": transaction.partition.partition,
        "start_offset": transaction.start_offset,
        "producer": transaction.producer_id,
        "epoch": transaction.producer_epoch,
        "last_record": iso_time(transaction.last_timestamp_ms),
    }


@command(
    app,
    "abort",
    "transactions abort order-service-1",
    "transactions abort --topic orders:3 --start-offset 1234",
)
def abort(
    session: CommandSession,
    names: Annotated[
        list[str] | None,
        typer.Argument(metavar="TRANSACTIONAL_ID", autocompletion=complete_transaction),
    ] = None,
    topic: Annotated[
        str | None,
        typer.Option(
            "--topic",
            "-t",
            metavar="TOPIC:PARTITION",
            help="The partition with a hanging transaction, see find-hanging.",
        ),
    ] = None,
    start_offset: Annotated[
        int | None,
        typer.Option("--start-offset", min=0, help="The first offset of the hanging transaction."),
    ] = None,
    yes: YesOption = False,
) -> int:
    """Abort the open transactions of transactional ids, or one hanging transaction in a partition.

    A producer whose transaction is aborted can't continue. It must be started again.
    """
    if bool(names) == (topic is not None) or (topic is None) != (start_offset is None):
        raise InvalidArgument("give either transactional ids, or --topic and --start-offset")
    if topic is not None and start_offset is not None:
        partition = parse_partition(topic, "--topic")
        return abort_hanging(session, partition, start_offset, yes=yes)

    confirm(f"Abort {', '.join(names or ())}?", yes=yes)
    with connect(TransactionAdmin, session) as admin:
        outcomes = [
            Outcome(
                f"transaction of {name}",
                {"transaction": name},
                problem_of(partial(admin.abort_transaction, name)),
            )
            for name in names or ()
        ]
    return report(session, outcomes, done="aborted")


def abort_hanging(
    session: CommandSession, partition: TopicPartition, start_offset: int, *, yes: bool
) -> int:
    subject = f"the transaction at offset {start_offset} of {partition}"
    confirm(f"Abort {subject}?", yes=yes)
    with connect(TransactionAdmin, session) as admin:
        admin.abort_hanging_transaction(partition, start_offset=start_offset)
        fields = {
            "topic": partition.topic,
            "partition": partition.partition,
            "start_offset": start_offset,
        }
        return report(session, [Outcome(subject, fields)], done="aborted")
