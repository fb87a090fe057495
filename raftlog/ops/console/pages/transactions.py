"""Transactions: the open ones, the hanging ones, and the last one of each transactional id."""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import Final

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from raftlog.base.ids import TopicPartition
from raftlog.clients.admin.connected import connect
from raftlog.clients.admin.queries.partitions import parse_partition, partitions_text
from raftlog.clients.admin.queries.transactions import (
    OpenTransaction,
    TransactionDescription,
    fence_producer,
)
from raftlog.clients.admin.transactions import HANGING_AFTER, ONGOING, TransactionAdmin
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, InvalidArgument

from ..lists import Column, listed
from ..page import changed, cluster_of, done, form_of, render
from ..shown import Outdated, fingerprint

PATH: Final = "/access/transactions"
OPEN_SHOWN_MAX: Final = 50
COLUMNS: Final = {
    "name": Column("Transactional id", lambda row: row.transactional_id),
    "state": Column("Last transaction", lambda row: row.state),
    "producer": Column("Producer id", lambda row: row.producer_id, is_number=True),
}


async def transactions(request: Request) -> Response:
    cluster = cluster_of(request)
    rows = await cluster.known(
        "transactions", lambda brokers: connect(TransactionAdmin, brokers).list_transactions()
    )
    names = tuple(row.transactional_id for row in rows if row.state == ONGOING)
    shown = names[:OPEN_SHOWN_MAX]
    ongoing = await cluster.known(("open transactions", *shown), described, shown)
    hanging, problems = (
        await cluster.ask(find_hanging) if "hanging" in request.query_params else (None, {})
    )
    return render(
        request,
        "pages/transactions.html",
        tab="Transactions",
        listing=listed(request, rows, COLUMNS),
        ongoing=ongoing,
        left=max(0, len(names) - OPEN_SHOWN_MAX),
        hanging=hanging,
        problems=problems,
        now_ms=time.time_ns() // 1_000_000,
        owns=partitions_text,
        state_of=state_of,
        hanging_after=HANGING_AFTER,
    )


def described(brokers: Brokers, names: tuple[str, ...]) -> list[TransactionDescription]:
    """Return the open transactions of these transactional ids, the oldest first.

    Raises ClientError.
    """
    admin = connect(TransactionAdmin, brokers)
    found = [
        transaction
        for name in names
        if (transaction := admin.describe_transaction(name)).started_ms is not None
    ]
    return sorted(found, key=lambda transaction: transaction.started_ms or 0)


def find_hanging(
    brokers: Brokers,
) -> tuple[list[OpenTransaction], dict[TopicPartition, ClientError]]:
    """Return the hanging transactions, and the partitions that could not be searched.

    Raises ClientError.
    """
    problems: dict[TopicPartition, ClientError] = {}
    admin = connect(TransactionAdmin, brokers)
    hanging = admin.find_hanging_transactions(on_error=problems.__setitem__)
    return hanging, problems


def state_of(transaction: TransactionDescription) -> str:
    """Return the fingerprint of a transaction. The next one may have the same epoch."""
    return fingerprint(transaction.producer_id, transaction.producer_epoch, transaction.started_ms)


def still_open(brokers: Brokers, fields: Mapping[str, str]) -> TransactionDescription:
    """Return the transaction that a link or a form names.

    Raises Outdated if it has ended, and ClientError.
    """
    name = fields["transaction"]
    found = connect(TransactionAdmin, brokers).describe_transaction(name)
    if found.state != ONGOING or fields.get("shown") != state_of(found):
        raise Outdated(f"that transaction of {name} has ended", "The list has the open ones")
    return found


def hanging_place(fields: Mapping[str, str]) -> tuple[TopicPartition, int]:
    """Return the partition and the first offset in a link or a form. Raises InvalidArgument."""
    try:
        partition = parse_partition(fields.get("partition", ""), "the partition")
        return partition, int(fields.get("offset", ""))
    except ClientError, ValueError:
        raise InvalidArgument("the form does not say which transaction to abort") from None


async def ask_to_abort(request: Request) -> Response:
    """Show one transaction, and the button that aborts it."""
    given = request.query_params
    is_open = "transaction" in given
    try:
        found = await cluster_of(request).ask(still_open, given) if is_open else None
        place = None if is_open else hanging_place(given)
    except ClientError as error:
        return done(PATH, problem=str(error))
    return render(
        request,
        "pages/confirm_abort.html",
        tab="Transactions",
        found=found,
        place=place,
        given=given,
        owns=partitions_text,
    )


async def abort(request: Request) -> Response:
    """Abort an open transaction of a transactional id, or a hanging one in a partition."""
    fields = await form_of(request)
    if "transaction" in fields:
        name = fields["transaction"]
        notice = f"the transaction of {name} is aborted. Its producer must be started again."
        return await changed(
            request,
            PATH,
            notice,
            lambda brokers: fence_producer(brokers, still_open(brokers, fields)),
        )
    try:
        partition, offset = hanging_place(fields)
    except InvalidArgument as error:
        return done(PATH, problem=str(error))
    return await changed(
        request,
        f"{PATH}?hanging=1",
        f"the transaction at offset {offset} of {partition} is aborted",
        lambda brokers: connect(TransactionAdmin, brokers).abort_hanging_transaction(
            partition, start_offset=offset
        ),
    )


ROUTES: Final = (
    Route(PATH, transactions),
    Route(PATH, abort, methods=["POST"]),
    Route(f"{PATH}/abort", ask_to_abort),
)
