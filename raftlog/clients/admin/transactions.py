"""`Admin`'s methods about transactions and the producers of a partition."""

from __future__ import annotations

from typing import Final

from raftlog.base.codes import Code
from raftlog.base.ids import TopicPartition
from raftlog.base.system.clocks import wall_ms
from raftlog.clients.connection.errors import ClientError, Refused, errors_about

from .arguments import (
    Duration,
    Names,
    OnError,
    Partitions,
    choose,
    milliseconds_of,
    names_of,
    one_name,
    partition_of,
    successes,
    whole_number,
)
from .connected import Connected
from .queries import transactions as queries
from .queries.names import kafka_names
from .queries.transactions import (
    OpenTransaction,
    ProducerState,
    TransactionDescription,
    TransactionSummary,
)

STATES: Final = (
    "Empty",
    "Ongoing",
    "PrepareCommit",
    "PrepareAbort",
    "CompleteCommit",
    "CompleteAbort",
    "PrepareEpochFence",
    "Dead",
)
ONGOING: Final = "ongoing"
# Kafka's transaction.max.timeout.ms. After this time, the coordinator has ended every transaction
# that it knows.
HANGING_AFTER: Final = "15m"


class TransactionAdmin(Connected):
    """Transactions, as their coordinators and the partitions know them."""

    def list_transactions(
        self, *, states: Names | None = None, longer_than_ms: Duration | None = None
    ) -> list[TransactionSummary]:
        """Return the transactional ids, sorted, with the state of their last transaction.

        Args:
            states: Return only the transactions in these states, such as `"ongoing"`.
            longer_than_ms: Return only the transactions that are open for this long, such as
                `"30s"`.
        """
        wanted = (
            None if states is None else kafka_names(names_of(states, "state"), STATES, "the state")
        )
        duration_ms = (
            -1 if longer_than_ms is None else milliseconds_of(longer_than_ms, "longer_than_ms")
        )
        # In the request, an empty filter would mean all states.
        if wanted == []:
            return []
        return queries.list_transactions(
            self._brokers, states=wanted or (), duration_ms=duration_ms
        )

    def describe_transaction(self, transactional_id: str) -> TransactionDescription:
        """Return the last transaction of a transactional id, which may have ended.

        Args:
            transactional_id: The producer's `transactional.id`.

        Raises:
            NotFound: The coordinator does not know this id.
        """
        with errors_about(f"transactional id {transactional_id}"):
            return queries.describe_transaction(
                self._brokers, one_name(transactional_id, "transactional id")
            )

    def abort_transaction(self, transactional_id: str) -> None:
        """Abort the open transaction of a transactional id.

        This fences its producer, which must be restarted.

        Args:
            transactional_id: The producer's `transactional.id`.

        Raises:
            NotFound: The coordinator does not know this id.
            Refused: No transaction is open.
        """
        with errors_about(f"transactional id {transactional_id}"):
            transaction = queries.describe_transaction(
                self._brokers, one_name(transactional_id, "transactional id")
            )
            if transaction.state != ONGOING:
                raise Refused(
                    Code.INVALID_TXN_STATE, f"no transaction is open (state: {transaction.state})"
                )
            queries.fence_producer(self._brokers, transaction)

    def list_producers(self, partition: tuple[str, int]) -> list[ProducerState]:
        """Return the idempotent and transactional producers of a partition, sorted by id.

        The result has the producers that the partition's leader remembers.

        Args:
            partition: A topic and a partition number, such as `("orders", 0)`.

        Raises:
            NotFound: The partition does not exist.
        """
        key = partition_of(partition)
        return sorted(
            successes(queries.producers_of(self._brokers, [key]), None)[key],
            key=lambda producer: producer.producer_id,
        )

    def find_hanging_transactions(
        self,
        partitions: Partitions | None = None,
        *,
        older_than_ms: Duration = HANGING_AFTER,
        on_error: OnError[TopicPartition] | None = None,
    ) -> list[OpenTransaction]:
        """Return the transactions that are open in a partition, but unknown to their coordinator.

        They stay open until `abort_hanging_transaction` aborts them.

        Args:
            partitions: Topics, patterns or partitions, as for `list_partitions`. The default is
                all.
            older_than_ms: Return only the transactions that have had no new record for this long.
            on_error: Called with each partition that can't be searched, and its error. Without it,
                the first error is raised after all have been tried.

        Raises:
            NotFound: A topic or partition does not exist, or a pattern matches nothing.
        """
        before_ms = wall_ms() - milliseconds_of(older_than_ms, "older_than_ms")
        chosen = choose(self._brokers, partitions, internal=True)
        found = successes(queries.open_transactions(self._brokers, chosen), on_error)
        old = [one for each in found.values() for one in each if one.last_timestamp_ms <= before_ms]
        return queries.hanging_among(self._brokers, old)

    def abort_hanging_transaction(self, partition: tuple[str, int], *, start_offset: int) -> None:
        """Abort the hanging transaction that starts at an offset of a partition.

        Args:
            partition: A topic and a partition number, such as `("orders", 0)`.
            start_offset: The transaction's first offset, as `find_hanging_transactions` returns it.

        Raises:
            ClientError: No open transaction starts there, or its coordinator knows it. In the
                second case, use `abort_transaction`.
            NotAuthorized: The user may not describe all transactional ids, one of which may own it.
        """
        key = partition_of(partition)
        offset = whole_number(start_offset, "start_offset", minimum=0)
        found = queries.open_transactions(self._brokers, [key])[key]
        if isinstance(found, ClientError):
            raise found
        transaction = next((one for one in found if one.start_offset == offset), None)
        if transaction is None:
            raise ClientError(f"{key} has no open transaction that starts at offset {offset}")
        owner = queries.owners_of(self._brokers, [transaction]).get(transaction)
        if owner is not None:
            raise ClientError(
                f"this transaction is not hanging: it belongs to the transactional id {owner}; "
                "abort it by this id"
            )
        queries.check_owners_visible(self._brokers)
        queries.write_abort_marker(self._brokers, transaction)
