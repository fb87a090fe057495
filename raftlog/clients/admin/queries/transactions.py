"""Requests about transactions, to their coordinators and to the leaders of their partitions."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from raftlog.base.codes import ApiKey, Code
from raftlog.base.ids import TopicPartition
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, Refused
from raftlog.clients.connection.lookups import TRANSACTION
from raftlog.clients.connection.wire import check, error_of

from .names import state_name
from .partitions import grouped, partitions_in

if TYPE_CHECKING:
    from raftlog.base.protocol.messages import Fields


DURATION_VERSION_MIN: Final = 1  # From this version on, ListTransactions can filter by duration.


@dataclass(frozen=True, slots=True)
class TransactionSummary:
    """A transactional id, and the state of its last transaction. `coordinator` is a broker id."""

    transactional_id: str
    state: str
    producer_id: int
    coordinator: int


@dataclass(frozen=True, slots=True)
class TransactionDescription:
    """The last transaction of a transactional id.

    `coordinator` is a broker id. `started_ms` is None if the coordinator reports no start.
    """

    transactional_id: str
    state: str
    coordinator: int
    coordinator_address: str
    producer_id: int
    producer_epoch: int
    timeout_ms: int
    started_ms: int | None
    partitions: tuple[TopicPartition, ...]


@dataclass(frozen=True, slots=True)
class ProducerState:
    """What the leader of a partition remembers of a producer.

    `transaction_start_offset` is None unless it has an open transaction there.
    """

    producer_id: int
    producer_epoch: int
    last_sequence: int | None
    last_timestamp_ms: int | None
    coordinator_epoch: int | None
    transaction_start_offset: int | None


@dataclass(frozen=True, slots=True)
class OpenTransaction:
    """A transaction that is open in a partition.

    `coordinator_epoch` is None if no coordinator has ended a transaction of its producer there.
    """

    partition: TopicPartition
    start_offset: int
    last_timestamp_ms: int
    producer_id: int
    producer_epoch: int
    coordinator_epoch: int | None


def list_transactions(
    brokers: Brokers,
    *,
    states: Sequence[str] = (),
    duration_ms: int = -1,
    producer_ids: Iterable[int] = (),
) -> list[TransactionSummary]:
    """Return the transactional ids, sorted.

    Each argument is a filter: by state, by how long a transaction is open, or by producer id.
    """
    wanted = {
        "state_filters": list(states),
        "producer_id_filters": sorted(producer_ids),
        "duration_filter": duration_ms,
    }
    found = {}
    version_min = DURATION_VERSION_MIN if duration_ms >= 0 else 0
    answers = brokers.ask_all(ApiKey.LIST_TRANSACTIONS, wanted, version_min=version_min)
    for node_id, answer in answers.items():
        for one in answer.transaction_states:
            found[one.transactional_id] = TransactionSummary(
                one.transactional_id, state_name(one.transaction_state), one.producer_id, node_id
            )
    return [found[name] for name in sorted(found)]


def describe_transaction(brokers: Brokers, name: str) -> TransactionDescription:
    """Return the last transaction of a transactional id. Raises NotFound, ClientError."""

    def ask() -> TransactionDescription:
        node_id, host, port = brokers.coordinator(name, TRANSACTION)
        (one,) = brokers.ask(
            ApiKey.DESCRIBE_TRANSACTIONS, {"transactional_ids": [name]}, node_id=node_id
        ).transaction_states
        is_missing = int(one.error_code) == Code.TRANSACTIONAL_ID_NOT_FOUND
        check(one.error_code, "no such transactional id" if is_missing else None)
        return TransactionDescription(
            transactional_id=name,
            state=state_name(one.transaction_state),
            coordinator=node_id,
            coordinator_address=f"{host}:{port}",
            producer_id=one.producer_id,
            producer_epoch=one.producer_epoch,
            timeout_ms=one.transaction_timeout,
            started_ms=_known(one.transaction_start_time),
            partitions=tuple(
                sorted(
                    TopicPartition(topic.topic, number)
                    for topic in one.topics
                    for number in topic.partitions
                )
            ),
        )

    return brokers.retry(ask)


def fence_producer(brokers: Brokers, transaction: TransactionDescription) -> None:
    """Abort the open transaction of a transactional id.

    Its producer can't continue. Raises ClientError.
    """
    fields = {
        "transactional_id": transaction.transactional_id,
        "transaction_timeout": transaction.timeout_ms,
        "producer_id": -1,
        "producer_epoch": -1,
    }

    # InitProducerId bumps the producer's epoch, which makes the coordinator abort the transaction.
    def ask() -> None:
        answer = brokers.ask_coordinator(
            transaction.transactional_id, ApiKey.INIT_PRODUCER_ID, fields, key_type=TRANSACTION
        )
        check(answer.error_code)

    brokers.retry(ask)


def producers_of(
    brokers: Brokers, partitions: Iterable[TopicPartition]
) -> dict[TopicPartition, list[ProducerState] | ClientError]:
    """Return the producers of each partition, or the error if its leader did not answer."""

    def ask(
        node_id: int, partitions: Sequence[TopicPartition]
    ) -> Mapping[TopicPartition, list[ProducerState] | ClientError]:
        topics = [
            {"name": topic, "partition_indexes": numbers}
            for topic, numbers in grouped(partitions).items()
        ]
        answer = brokers.ask(ApiKey.DESCRIBE_PRODUCERS, {"topics": topics}, node_id=node_id)
        return {
            key: error_of(item.error_code, item.error_message)
            or [_producer(each) for each in item.active_producers]
            for key, item in partitions_in(answer.topics)
        }

    return brokers.ask_leaders(partitions, ask)


def _producer(item: Fields) -> ProducerState:
    optional = (
        item.last_sequence,
        item.last_timestamp,
        item.coordinator_epoch,
        item.current_txn_start_offset,
    )
    return ProducerState(item.producer_id, item.producer_epoch, *map(_known, optional))


def _known(number: int) -> int | None:
    return None if number < 0 else number


def open_transactions(
    brokers: Brokers, partitions: Iterable[TopicPartition]
) -> dict[TopicPartition, list[OpenTransaction] | ClientError]:
    """Return the open transactions of each partition, or the error of its leader."""
    return {
        key: found if isinstance(found, ClientError) else _open_in(key, found)
        for key, found in producers_of(brokers, partitions).items()
    }


def _open_in(key: TopicPartition, producers: Iterable[ProducerState]) -> list[OpenTransaction]:
    return [
        OpenTransaction(
            key,
            one.transaction_start_offset,
            one.last_timestamp_ms or 0,
            one.producer_id,
            one.producer_epoch,
            one.coordinator_epoch,
        )
        for one in producers
        if one.transaction_start_offset is not None
    ]


def hanging_among(
    brokers: Brokers, transactions: Sequence[OpenTransaction]
) -> list[OpenTransaction]:
    """Return the transactions that no coordinator will end. See `check_owners_visible`."""
    owned = owners_of(brokers, transactions)
    unknown = [one for one in transactions if one not in owned]
    if not unknown:
        return []
    # A coordinator also does not know a transaction that has just ended. Its age does not tell
    # these apart, because a producer may give new records old timestamps.
    ended = set()
    now_open = open_transactions(brokers, {one.partition for one in unknown})
    for one in unknown:
        found = now_open[one.partition]
        if isinstance(found, ClientError):
            continue
        if all(each.start_offset != one.start_offset for each in found):
            ended.add(one)
    hanging = [one for one in unknown if one not in ended]
    if hanging:
        check_owners_visible(brokers)
    return hanging


def check_owners_visible(brokers: Brokers) -> None:
    """Raise NotAuthorized if ACLs hide transactional ids, whose transactions would seem to hang."""
    # Only an ACL for all ids is likely to match this name. Any broker checks the ACLs.
    request = {"transactional_ids": ["~any"]}
    answer = brokers.retry(lambda: brokers.ask(ApiKey.DESCRIBE_TRANSACTIONS, request))
    code = answer.transaction_states[0].error_code
    if code == Code.TRANSACTIONAL_ID_AUTHORIZATION_FAILED:
        check(
            code,
            "an open transaction may hang, or belong to a transactional id that this user may not "
            "see. To tell that, it needs describe on all transactional ids",
        )


def owners_of(
    brokers: Brokers, transactions: Sequence[OpenTransaction]
) -> dict[OpenTransaction, str]:
    """Return the transactional id of each transaction that its coordinator will end."""
    producer_ids = {one.producer_id for one in transactions}
    known: dict[int, TransactionDescription] = {}
    for listed in list_transactions(brokers, producer_ids=producer_ids) if producer_ids else ():
        try:
            known[listed.producer_id] = describe_transaction(brokers, listed.transactional_id)
        except Refused as error:
            if error.code != Code.TRANSACTIONAL_ID_NOT_FOUND:
                raise
    return {
        one: known[one.producer_id].transactional_id
        for one in transactions
        if _is_in(one, known.get(one.producer_id))
    }


def _is_in(one: OpenTransaction, transaction: TransactionDescription | None) -> bool:
    return (
        transaction is not None
        and transaction.producer_id == one.producer_id
        and one.partition in transaction.partitions
    )


def write_abort_marker(brokers: Brokers, transaction: OpenTransaction) -> None:
    """End a hanging transaction in its partition. Raises ClientError."""
    topic, number = transaction.partition
    marker = {
        "producer_id": transaction.producer_id,
        "producer_epoch": transaction.producer_epoch,
        "transaction_result": False,
        "topics": [{"name": topic, "partition_indexes": [number]}],
        "coordinator_epoch": transaction.coordinator_epoch or 0,
    }

    def ask(
        node_id: int, partitions: Sequence[TopicPartition]
    ) -> Mapping[TopicPartition, ClientError | None]:
        (result,) = brokers.ask(
            ApiKey.WRITE_TXN_MARKERS, {"markers": [marker]}, node_id=node_id
        ).markers
        return {transaction.partition: error_of(result.topics[0].partitions[0].error_code)}

    problem = brokers.ask_leaders([transaction.partition], ask)[transaction.partition]
    if problem is not None:
        raise problem
