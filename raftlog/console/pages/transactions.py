"""Transactions: the open ones, the hanging ones, and the last one of each transactional id."""

from __future__ import annotations

import time
from typing import Final

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from raftlog.admin.connected import connect
from raftlog.admin.queries.partitions import parse_partition, partitions_text
from raftlog.admin.queries.transactions import OpenTransaction, TransactionDescription
from raftlog.admin.transactions import HANGING_AFTER, ONGOING, TransactionAdmin
from raftlog.client.brokers import Brokers
from raftlog.client.errors import ClientError
from raftlog.ids import TopicPartition

from ..lists import Column, listed
from ..page import changed, cluster_of, done, form_of, render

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


async def abort(request: Request) -> Response:
    """Abort the open transaction of a transactional id, or a hanging one in a partition."""
    fields = await form_of(request)
    if "transaction" in fields:
        name = fields["transaction"]
        notice = f"the transaction of {name} is aborted. Its producer must be started again."
        return await changed(
            request,
            PATH,
            notice,
            lambda brokers: connect(TransactionAdmin, brokers).abort_transaction(name),
        )
    try:
        partition = parse_partition(fields.get("partition", ""), "the partition")
        offset = int(fields.get("offset", ""))
    except (ClientError, ValueError):
        return done(PATH, problem="the form does not say which transaction to abort")
    return await changed(
        request,
        f"{PATH}?hanging=1",
        f"the transaction at offset {offset} of {partition} is aborted",
        lambda brokers: connect(TransactionAdmin, brokers).abort_hanging_transaction(
            partition, start_offset=offset
        ),
    )


ROUTES: Final = (Route(PATH, transactions), Route(PATH, abort, methods=["POST"]))
