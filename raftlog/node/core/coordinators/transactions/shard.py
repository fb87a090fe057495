"""The transaction coordinator's decisions, for one partition of `__transaction_state`.

A transaction ends in three steps:

1. Its outcome is committed here, as PREPARE_COMMIT or PREPARE_ABORT. The producer then gets its
   reply, and the outcome can never change.
2. A marker is written to every partition of the transaction. A new coordinator repeats this step
   for each prepared transaction that it finds in the log.
3. The transaction is recorded as complete. Only then can the producer start the next one.

Timeouts are measured on the monotonic clock, so that setting the wall clock never aborts a healthy
transaction. A new coordinator has only the wall time that another node stored. It allows for
`CLOCK_ERROR_MS_MAX`, and so assumes the latest time at which the transaction may have begun.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Set
from typing import Any, Final

from msgspec import Struct

from raftlog.base.errors import (
    ConcurrentTransactions,
    ErrorCode,
    InvalidProducerIdMapping,
    InvalidRequest,
    InvalidTransactionTimeout,
    InvalidTxnState,
    ProducerFenced,
    TransactionalIdNotFound,
)
from raftlog.base.ids import LeaderEpoch, Offset, ProducerEpoch, ProducerId, TopicPartition
from raftlog.base.protocol.batches import NO_PRODUCER_EPOCH
from raftlog.node.core.coordinators.shard import Instant, Outcome, TurnContext
from raftlog.node.core.coordinators.transactions.records import TransactionRecord
from raftlog.node.core.coordinators.transactions.transaction import (
    BUMPING_VERSION,
    EPOCH_MAX,
    Producer,
    State,
    Transaction,
)
from raftlog.node.core.metadata.features import TRANSACTION_VERSION_FEATURE
from raftlog.node.core.metadata.image import MetadataDelta

# The largest difference that is expected between this node's clock and the clock that wrote a
# stored timestamp.
CLOCK_ERROR_MS_MAX: Final = 3_600_000
# The reply of a decision that changed nothing, and must be repeated with a new producer id.
NEW_ID_NEEDED: Final = None


class WriteMarkers(Struct, frozen=True, kw_only=True):
    """Work outside the shard: write a marker to every partition of a prepared transaction.

    `TransactionShard.complete` is called afterwards.

    `transaction_version` is the version of the client that ended the transaction. From version 2
    on, this marker bumps the epoch to `producer_epoch`. `has_timed_out` is for the metrics.
    """

    transactional_id: str
    producer_id: ProducerId
    producer_epoch: ProducerEpoch
    coordinator_epoch: LeaderEpoch
    committed: bool
    partitions: frozenset[TopicPartition]
    transaction_version: int
    has_timed_out: bool = False


class TransactionShard:
    """The transactional ids of one partition. Implements `core.coordinators.shard.Shard`.

    Every method that returns an `Outcome` is one decision about one transactional id.
    """

    def __init__(self) -> None:
        self.transactions: dict[str, Transaction] = {}
        self.open_count = 0  # The number of transactions that have not ended.
        self.committing_count = 0  # The number of those that have committed, and may lack markers.
        # Transactions that the previous coordinator prepared, and whose markers this one has not
        # asked for yet.
        self._unmarked: set[str] = set()
        # The time of the last decision. None while the log is read.
        self._now: Instant | None = None
        # When each transaction began, or an id without one was last used, on the monotonic clock.
        self._since_ms: dict[str, int] = {}
        self._expiration_ms = 0

    # -- the contract with the runtime

    def replay(self, record: TransactionRecord, offset: Offset) -> None:
        transactional_id, transaction = record
        former = self.transactions.get(transactional_id)
        self.open_count += _is_open(transaction) - _is_open(former)
        self.committing_count += _is_committing(transaction) - _is_committing(former)
        if transaction is not None:
            self.transactions[transactional_id] = transaction
            # Adding partitions to an open transaction does not restart its timeout.
            if self._now is not None and not (_is_open(former) and _is_open(transaction)):
                self._since_ms[transactional_id] = self._now.monotonic_ms
        elif former is not None:
            del self.transactions[transactional_id]
            self._since_ms.pop(transactional_id, None)

    def loaded(self, context: TurnContext) -> Iterator[str]:
        self._remember_context(context)
        for transactional_id, transaction in self.transactions.items():
            if transaction.state.is_prepared:
                self._unmarked.add(transactional_id)
            stored_ms = transaction.started_ms if _is_open(transaction) else transaction.updated_ms
            lifetime_ms = self._lifetime_ms(transaction)
            age_ms = context.now.trusted_wall_ms(lifetime_ms) - stored_ms - CLOCK_ERROR_MS_MAX
            age_ms = min(max(age_ms, 0), lifetime_ms)
            self._since_ms[transactional_id] = context.now.monotonic_ms - age_ms
            yield transactional_id

    def metadata_changed(self, delta: MetadataDelta, context: TurnContext) -> Iterator[str]:
        """Nothing to do: `MarkerSender` skips deleted partitions."""
        return iter(())

    def next_deadline_ms(self, transactional_id: str) -> int | None:
        transaction = self.transactions.get(transactional_id)
        if transaction is None:
            return None
        if transaction.state.is_prepared:
            return 0 if transactional_id in self._unmarked else None
        return self._since_ms[transactional_id] + self._lifetime_ms(transaction)

    def expire(self, transactional_id: str, context: TurnContext) -> Outcome[str]:
        """Resume a prepared transaction, abort one that has timed out, or delete an unused id."""
        self._remember_context(context)
        transaction = self.transactions.get(transactional_id)
        if transaction is None:
            return Outcome("")
        if transaction.state.is_prepared:
            if transactional_id not in self._unmarked:
                return Outcome("")
            self._unmarked.discard(transactional_id)
            return Outcome("", work=[_markers(transactional_id, transaction, context)])

        deadline_ms = self._since_ms[transactional_id] + self._lifetime_ms(transaction)
        if context.now.monotonic_ms < deadline_ms:
            return Outcome("")
        if transaction.state is State.ONGOING:
            reason = f"aborted, because it took more than {transaction.timeout_ms} ms"
            return _fence(transactional_id, transaction, reason, context, has_timed_out=True)
        return Outcome("", [TransactionRecord(transactional_id, None)])

    def hand_over(self, successor: TransactionShard) -> Iterator[str]:
        successor.transactions = self.transactions
        self.transactions = {}
        successor.open_count = self.open_count
        self.open_count = 0
        successor.committing_count = self.committing_count
        self.committing_count = 0
        while self._since_ms:
            yield self._since_ms.popitem()[0]

    def unload(self) -> Iterator[str]:
        while self.transactions:
            transactional_id, _ = self.transactions.popitem()
            self._since_ms.pop(transactional_id, None)
            yield transactional_id

    def _remember_context(self, context: TurnContext) -> None:
        """Remember what `replay` and `next_deadline_ms` depend on."""
        self._now = context.now
        self._expiration_ms = context.settings.transactional_id_expiration_ms

    def _lifetime_ms(self, transaction: Transaction) -> int:
        """Return how long a transaction may take, or how long an id without one is kept."""
        return transaction.timeout_ms if _is_open(transaction) else self._expiration_ms

    # -- the producer

    def init_producer(
        self,
        transactional_id: str,
        *,
        timeout_ms: int,
        current: Producer | None,
        new_id: ProducerId | None,
        context: TurnContext,
    ) -> Outcome[Producer | None]:
        """Give the producer a new epoch, which fences the previous user of the id.

        `current` is set when a producer continues after an error: it is the identity that the
        producer has. `new_id` is an unused producer id. If one is needed and none is given, the
        reply is `NEW_ID_NEEDED`.

        Raises InvalidRequest, InvalidTransactionTimeout, ProducerFenced, and ConcurrentTransactions
        while the last transaction ends.
        """
        self._remember_context(context)
        _check_id(transactional_id)
        if not 0 < timeout_ms <= context.settings.transaction_max_timeout_ms:
            raise InvalidTransactionTimeout(
                f"the timeout {timeout_ms} ms is not within 1 and "
                f"{context.settings.transaction_max_timeout_ms}"
            )

        now_ms = context.now.wall_ms
        transaction = self.transactions.get(transactional_id)
        if transaction is None:
            if new_id is None:
                return Outcome(NEW_ID_NEEDED)
            transaction = Transaction(
                producer_id=new_id, epoch=0, timeout_ms=timeout_ms, updated_ms=now_ms
            )
            return Outcome(transaction.producer, [TransactionRecord(transactional_id, transaction)])

        # A producer that sends its previous identity retries a request whose response was lost.
        is_repeated = (
            current == transaction.last_producer and transaction.state is not State.ONGOING
        )
        if current is not None and current != transaction.producer and not is_repeated:
            raise _fenced_error(current, transaction)
        if transaction.state.is_prepared:
            raise _still_ending_error(transactional_id)
        if transaction.state is State.ONGOING:
            # Abort the open transaction first. The reply makes the producer try again.
            return _fence(
                transactional_id, transaction, _still_ending_error(transactional_id), context
            )

        if is_repeated and transaction.epoch < EPOCH_MAX:
            return Outcome(transaction.producer)
        if transaction.is_exhausted and new_id is None:
            return Outcome(NEW_ID_NEEDED)
        transaction = transaction.initialized(
            timeout_ms=timeout_ms,
            last_epoch=NO_PRODUCER_EPOCH if current is None else current.epoch,
            new_id=new_id if transaction.is_exhausted else None,
            now_ms=now_ms,
        )
        return Outcome(transaction.producer, [TransactionRecord(transactional_id, transaction)])

    # -- its transactions

    def add_partitions(
        self,
        transactional_id: str,
        producer: Producer,
        partitions: frozenset[TopicPartition],
        *,
        client_version: int,
        context: TurnContext,
    ) -> Outcome[None]:
        """Add partitions to the producer's transaction, and start one if none is open.

        Raises InvalidProducerIdMapping, ProducerFenced, and ConcurrentTransactions while the last
        transaction ends.
        """
        self._remember_context(context)
        transaction = self._require_owner(transactional_id, producer)
        if transaction.state.is_prepared:
            raise _still_ending_error(transactional_id)
        if transaction.state is State.ONGOING and partitions <= transaction.partitions:
            return Outcome(None)
        transaction = transaction.extended(
            partitions, client_version=client_version, now_ms=context.now.wall_ms
        )
        return Outcome(None, [TransactionRecord(transactional_id, transaction)])

    def verify_partitions(
        self, transactional_id: str, producer: Producer, partitions: Set[TopicPartition]
    ) -> Mapping[TopicPartition, ErrorCode]:
        """Return NONE for each partition in the transaction, and TRANSACTION_ABORTABLE otherwise.

        Raises InvalidProducerIdMapping, ProducerFenced, and ConcurrentTransactions while the last
        transaction ends.
        """
        transaction = self._require_owner(transactional_id, producer)
        if transaction.state.is_prepared:
            raise _still_ending_error(transactional_id)
        codes = dict.fromkeys(partitions, ErrorCode.transaction_abortable)
        for partition in partitions & transaction.partitions:
            codes[partition] = ErrorCode.none
        return codes

    def end(
        self,
        transactional_id: str,
        producer: Producer,
        *,
        committed: bool,
        client_version: int,
        new_id: ProducerId | None,
        context: TurnContext,
    ) -> Outcome[Producer | None]:
        """Commit or abort the producer's transaction.

        The reply is the producer's identity for its next transaction.

        From client version 2 on, ending a transaction bumps the epoch. A retried request then
        carries the previous epoch. Such a producer may also abort without an open transaction, so
        that its late writes are refused.

        Raises InvalidProducerIdMapping, ProducerFenced, InvalidTxnState, and ConcurrentTransactions
        while the transaction ends.
        """
        self._remember_context(context)
        is_bumped = client_version >= BUMPING_VERSION
        transaction = self.transactions.get(transactional_id)
        is_repeated = (
            transaction is not None
            and is_bumped
            and producer == transaction.last_producer
            and transaction.state.is_ended
        )
        if not is_repeated:
            transaction = self._require_owner(transactional_id, producer)
        assert transaction is not None
        state = transaction.state

        if state.is_prepared:
            raise _still_ending_error(transactional_id)
        # A retry of a request that has succeeded gets the same reply, and writes nothing.
        has_same_outcome = state.is_complete and committed == state.is_committed
        may_be_retry = is_repeated or not is_bumped
        if has_same_outcome and may_be_retry and transaction.epoch < EPOCH_MAX:
            return Outcome(transaction.producer)
        needs_open_transaction = committed or not is_bumped
        if is_repeated or (needs_open_transaction and state is not State.ONGOING):
            raise InvalidTxnState(
                f"{transactional_id} has no transaction to {'commit' if committed else 'abort'}: "
                f"its state is {state.label}"
            )

        if is_bumped and transaction.is_exhausted and new_id is None:
            return Outcome(NEW_ID_NEEDED)
        transaction = transaction.prepared(
            committed=committed,
            is_bumped=is_bumped,
            client_version=client_version,
            new_id=new_id if is_bumped and transaction.is_exhausted else None,
            now_ms=context.now.wall_ms,
        )
        return _end(transactional_id, transaction, transaction.next_producer, context)

    def complete(self, work: WriteMarkers, context: TurnContext) -> Outcome[None]:
        """Record that all markers are written, so that the next transaction can start."""
        self._remember_context(context)
        transaction = self.transactions.get(work.transactional_id)
        if (
            transaction is None
            or not transaction.state.is_prepared
            or transaction.producer != (work.producer_id, work.producer_epoch)
        ):
            return Outcome(None)
        completed = transaction.completed(context.now.wall_ms)
        return Outcome(None, [TransactionRecord(work.transactional_id, completed)])

    def require(self, transactional_id: str) -> Transaction:
        """Return the state of an id. Raises InvalidRequest, TransactionalIdNotFound."""
        _check_id(transactional_id)
        transaction = self.transactions.get(transactional_id)
        if transaction is None:
            raise TransactionalIdNotFound(f"there is no transactional id {transactional_id}")
        return transaction

    def _require_owner(self, transactional_id: str, producer: Producer) -> Transaction:
        """Return the state of an id that the producer owns.

        Raises InvalidRequest, InvalidProducerIdMapping, ProducerFenced.
        """
        _check_id(transactional_id)
        transaction = self.transactions.get(transactional_id)
        if transaction is None or transaction.producer_id != producer.id:
            raise InvalidProducerIdMapping(
                f"the transactional id {transactional_id} does not belong to producer {producer.id}"
            )
        if transaction.epoch != producer.epoch:
            raise _fenced_error(producer, transaction)
        return transaction


def _check_id(transactional_id: str) -> None:
    if not transactional_id:
        raise InvalidRequest("the transactional id is empty")


def _is_open(transaction: Transaction | None) -> bool:
    return transaction is not None and transaction.state is State.ONGOING


def _is_committing(transaction: Transaction | None) -> bool:
    return transaction is not None and transaction.state is State.PREPARE_COMMIT


def _end(
    transactional_id: str,
    prepared: Transaction,
    reply: Any,
    context: TurnContext,
    *,
    has_timed_out: bool = False,
) -> Outcome[Any]:
    """Commit the outcome of a transaction, then have the markers written."""
    if not prepared.partitions:
        # No markers are needed, so one record completes the transaction.
        completed = prepared.completed(context.now.wall_ms)
        return Outcome(reply, [TransactionRecord(transactional_id, completed)])
    work = _markers(transactional_id, prepared, context, has_timed_out=has_timed_out)
    return Outcome(reply, [TransactionRecord(transactional_id, prepared)], work=[work])


def _fence(
    transactional_id: str,
    ongoing: Transaction,
    reply: Any,
    context: TurnContext,
    *,
    has_timed_out: bool = False,
) -> Outcome[Any]:
    """Abort a transaction on the coordinator's own decision, and fence its producer."""
    version = context.image.features.get(TRANSACTION_VERSION_FEATURE, 0)
    prepared = ongoing.prepared(
        committed=False,
        is_bumped=True,
        client_version=version,
        new_id=None,
        now_ms=context.now.wall_ms,
    )
    return _end(transactional_id, prepared, reply, context, has_timed_out=has_timed_out)


def _markers(
    transactional_id: str,
    prepared: Transaction,
    context: TurnContext,
    *,
    has_timed_out: bool = False,
) -> WriteMarkers:
    return WriteMarkers(
        transactional_id=transactional_id,
        producer_id=prepared.producer_id,
        producer_epoch=prepared.epoch,
        coordinator_epoch=context.leader_epoch,
        committed=prepared.state.is_committed,
        partitions=prepared.partitions,
        transaction_version=prepared.client_version,
        has_timed_out=has_timed_out,
    )


def _still_ending_error(transactional_id: str) -> ConcurrentTransactions:
    return ConcurrentTransactions(f"the last transaction of {transactional_id} has not ended yet")


def _fenced_error(producer: Producer, transaction: Transaction) -> ProducerFenced:
    return ProducerFenced(
        f"epoch {producer.epoch} of producer {producer.id} is replaced by {transaction.producer}"
    )
