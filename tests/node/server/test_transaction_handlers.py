"""The transaction APIs in every version, with the bytes that clients send and get."""

from __future__ import annotations

import pathlib
import sys
from typing import Any

import pytest

sys.path.insert(0, str(pathlib.Path(__file__).parents[2] / "node" / "broker"))

from asking import ask, router_of
from coordinator_fakes import virtually
from transaction_fakes import DATA, Broker

from raftlog.base.errors import ErrorCode
from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.apis import API_VERSIONS, ApiKey
from raftlog.base.protocol.messages import Fields
from raftlog.node.core.coordinators.transactions.transaction import Producer, State
from raftlog.node.server.apis.transactions import TransactionHandlers

UNKNOWN = TopicPartition("unknown", 0)
MISSING = TopicPartition(DATA.topic, 99)


def each_version(key: ApiKey, *, until: int | None = None) -> Any:
    low, high = API_VERSIONS[key]
    return pytest.mark.parametrize("version", range(low, (high if until is None else until) + 1))


class Client:
    """Sends requests to the router of one broker, which coordinates all transactional ids."""

    def __init__(self) -> None:
        self.broker = Broker()
        handlers = TransactionHandlers(
            self.broker.coordinators, auto_topics=self.broker.topics, clock=self.broker.clock
        )
        self.router = router_of(handlers)

    async def start(self) -> Producer:
        """Return the producer of the transactional id `a`."""
        await self.broker.elected(1)
        return await self.broker.init()

    async def ask(self, key: ApiKey, version: int, /, **fields: Any) -> Fields:
        return await ask(self.router, key, version, fields)

    async def add(
        self,
        version: int,
        producer: Producer,
        *partitions: TopicPartition,
        verify_only: bool = False,
    ) -> list[ErrorCode]:
        topics = [{"name": topic, "partitions": [number]} for topic, number in partitions]
        fields = {
            "transactional_id": "a",
            "producer_id": producer.id,
            "producer_epoch": producer.epoch,
            "topics": topics,
        }
        if version < 4:
            answer = await self.ask(
                ApiKey.ADD_PARTITIONS_TO_TXN,
                version,
                **{f"v3_and_below_{name}": value for name, value in fields.items()},
            )
            results = answer.results_by_topic_v3_and_below
        else:
            one = {
                "transactional_id": "a",
                "producer_id": producer.id,
                "producer_epoch": producer.epoch,
                "verify_only": verify_only,
                "topics": topics,
            }
            answer = await self.ask(ApiKey.ADD_PARTITIONS_TO_TXN, version, transactions=[one])
            (result,) = answer.results_by_transaction
            assert (answer.error_code, result.transactional_id) == (ErrorCode.none, "a")
            results = result.topic_results
        codes = {
            (topic.name, item.partition_index): item.partition_error_code
            for topic in results
            for item in topic.results_by_partition
        }
        return [ErrorCode(codes[partition]) for partition in partitions]

    async def end(self, version: int, producer: Producer, *, committed: bool = True) -> Fields:
        fields = {
            "transactional_id": "a",
            "producer_id": producer.id,
            "producer_epoch": producer.epoch,
            "committed": committed,
        }
        return await self.ask(ApiKey.END_TXN, version, **fields)


def fenced_code(version: int) -> ErrorCode:
    """Return what a fenced producer gets. Older clients do not know the new code."""
    return ErrorCode.producer_fenced if version >= 2 else ErrorCode.invalid_producer_epoch


@each_version(ApiKey.ADD_PARTITIONS_TO_TXN)
def test_add_partitions(version: int):
    async def scenario() -> None:
        client = Client()
        producer = await client.start()
        not_attempted = ErrorCode.operation_not_attempted
        unknown = ErrorCode.unknown_topic_or_partition
        assert await client.add(version, producer, DATA, UNKNOWN, MISSING) == [
            not_attempted,
            unknown,
            unknown,
        ]
        assert client.broker.state is State.EMPTY
        assert await client.add(version, producer, DATA) == [ErrorCode.none]
        assert client.broker.state is State.ONGOING
        assert await client.add(version, Producer(producer.id, 7), DATA) == [fenced_code(version)]
        assert await client.add(version, Producer(99, 0), DATA) == [
            ErrorCode.invalid_producer_id_mapping
        ]
        if version >= 4:
            other = TopicPartition(DATA.topic, 1)
            assert await client.add(version, producer, DATA, other, verify_only=True) == [
                ErrorCode.none,
                ErrorCode.transaction_abortable,
            ]

    virtually(scenario)


@each_version(ApiKey.ADD_OFFSETS_TO_TXN)
def test_add_offsets(version: int):
    async def scenario() -> None:
        client = Client()
        producer = await client.start()
        fields = {
            "transactional_id": "a",
            "producer_id": producer.id,
            "producer_epoch": producer.epoch,
            "group_id": "grp",
        }
        assert (
            await client.ask(ApiKey.ADD_OFFSETS_TO_TXN, version, **fields)
        ).error_code == ErrorCode.none
        (added,) = client.broker.coordinators.runtime.shard("a").require("a").partitions
        assert added.topic == "__consumer_offsets"
        answer = await client.ask(
            ApiKey.ADD_OFFSETS_TO_TXN, version, **(fields | {"producer_epoch": 7})
        )
        assert answer.error_code == fenced_code(version)

    virtually(scenario)


@each_version(ApiKey.END_TXN)
def test_end(version: int):
    async def scenario() -> None:
        client = Client()
        producer = await client.start()
        assert (await client.end(version, producer)).error_code == ErrorCode.invalid_txn_state
        await client.add(version, producer, DATA)
        answer = await client.end(version, producer)
        assert answer.error_code == ErrorCode.none
        assert client.broker.state is State.PREPARE_COMMIT
        if version >= 5:
            assert (answer.producer_id, answer.producer_epoch) == (producer.id, producer.epoch + 1)
        answer = await client.end(version, producer)
        assert answer.error_code == ErrorCode.none
        assert client.broker.state is State.COMPLETE_COMMIT
        answer = await client.end(version, Producer(producer.id, 7))
        assert answer.error_code == fenced_code(version)
        if version >= 5:
            assert (answer.producer_id, answer.producer_epoch) == (-1, -1)

    virtually(scenario)


def test_describe_transactions():
    async def scenario() -> None:
        client = Client()
        producer = await client.start()
        await client.add(3, producer, DATA)
        one, unknown = (
            await client.ask(ApiKey.DESCRIBE_TRANSACTIONS, 0, transactional_ids=["a", "b"])
        ).transaction_states
        assert (
            one.error_code,
            one.transactional_id,
            one.transaction_state,
            one.transaction_timeout,
        ) == (ErrorCode.none, "a", "Ongoing", 60_000)
        assert (one.producer_id, one.producer_epoch, one.transaction_start_time) == (
            *producer,
            client.broker.clock.wall_ms(),
        )
        assert [(topic.topic, list(topic.partitions)) for topic in one.topics] == [
            (DATA.topic, [DATA.partition])
        ]
        assert (unknown.error_code, unknown.transactional_id) == (
            ErrorCode.transactional_id_not_found,
            "b",
        )

    virtually(scenario)


@each_version(ApiKey.LIST_TRANSACTIONS)
def test_list_transactions(version: int):
    async def scenario() -> None:
        client = Client()
        producer = await client.start()
        await client.add(3, producer, DATA)

        async def listed(**filters: Any) -> list[tuple[str, int, str]]:
            answer = await client.ask(
                ApiKey.LIST_TRANSACTIONS,
                version,
                **({"state_filters": [], "producer_id_filters": []} | filters),
            )
            assert answer.error_code == ErrorCode.none
            assert list(answer.unknown_state_filters) == [
                state for state in filters.get("state_filters", ()) if state == "Bogus"
            ]
            return [
                (one.transactional_id, one.producer_id, one.transaction_state)
                for one in answer.transaction_states
            ]

        everything = [("a", producer.id, "Ongoing")]
        assert await listed() == everything
        assert await listed(state_filters=["Ongoing", "Bogus"]) == everything
        assert await listed(state_filters=["Bogus"]) == await listed(state_filters=["Empty"]) == []
        assert await listed(producer_id_filters=[producer.id]) == everything
        assert await listed(producer_id_filters=[producer.id + 1]) == []
        if version >= 1:
            assert await listed(duration_filter=-1) == everything
            assert await listed(duration_filter=1000) == []
        if version >= 2:
            assert await listed(transactional_id_pattern="[ab]") == everything
            assert await listed(transactional_id_pattern="b.*") == []
            answer = await client.ask(
                ApiKey.LIST_TRANSACTIONS,
                version,
                state_filters=[],
                producer_id_filters=[],
                transactional_id_pattern="[",
            )
            assert answer.error_code == ErrorCode.invalid_regular_expression

    virtually(scenario)
