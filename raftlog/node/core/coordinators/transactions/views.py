"""What ListTransactions shows of transactions."""

from __future__ import annotations

from collections.abc import Iterator, Set
from typing import NamedTuple, TypedDict

from raftlog.base.ids import ProducerId
from raftlog.node.core.coordinators.regexes import NameRegex
from raftlog.node.core.coordinators.transactions.shard import TransactionShard
from raftlog.node.core.coordinators.transactions.transaction import Transaction


class ListedTransaction(TypedDict):
    """A transactional id as the response of ListTransactions shows it."""

    transactional_id: str
    producer_id: ProducerId
    transaction_state: str


class TransactionFilter(NamedTuple):
    """The filters of ListTransactions. An empty set or None matches every transaction."""

    states: Set[str]
    producer_ids: Set[ProducerId]
    started_before_ms: int | None
    regex: NameRegex | None

    def allows(self, transactional_id: str, transaction: Transaction) -> bool:
        return (
            (not self.states or transaction.state.label in self.states)
            and (not self.producer_ids or transaction.producer_id in self.producer_ids)
            and (self.started_before_ms is None or transaction.started_ms < self.started_before_ms)
            and (self.regex is None or bool(self.regex.matches([transactional_id])))
        )


def list_transactions(
    shard: TransactionShard, wanted: TransactionFilter
) -> Iterator[ListedTransaction | None]:
    """Yield each transaction that matches the filter, and None for each one that does not."""
    for transactional_id in list(shard.transactions):
        # The id may have expired while this generator was suspended.
        transaction = shard.transactions.get(transactional_id)
        if transaction is None or not wanted.allows(transactional_id, transaction):
            yield None
        else:
            state = transaction.state.label
            yield ListedTransaction(
                transactional_id=transactional_id,
                producer_id=transaction.producer_id,
                transaction_state=state,
            )
