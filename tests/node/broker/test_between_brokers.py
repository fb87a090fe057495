"""Transactions between brokers.

The coordinator sends markers to the leaders, and the leaders send requests to the coordinator.
"""

from __future__ import annotations

import asyncio
import pathlib
import random
import uuid
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

import pytest
from replica_harness import Controller, settings_of

from raftlog.base.environment import Environment
from raftlog.base.errors import ErrorCode
from raftlog.base.ids import TRANSACTION_STATE_TOPIC, TopicPartition
from raftlog.base.protocol.apis import API_VERSIONS, ApiKey
from raftlog.base.protocol.messages import Fields
from raftlog.node.broker.cluster.metadata import MetadataFollower
from raftlog.node.broker.transactions.markers import WRITE_TXN_MARKERS, MarkerSender, TransactionEnd
from raftlog.node.broker.transactions.shared_requests import GatheredRequests
from raftlog.node.broker.transactions.verification import (
    ADD_PARTITIONS_TO_TXN,
    AddPartitions,
    TransactionVerifier,
)
from raftlog.node.core.coordinators.transactions.shard import WriteMarkers
from raftlog.node.core.coordinators.transactions.transaction import Producer
from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata.image import MetadataDelta, MetadataImage
from raftlog.node.network.listener import Listener
from raftlog.node.server.apis.transactions import TransactionMarkerHandlers
from raftlog.node.server.dispatch.router import Router
from raftlog.node.storage.disk.files import OsFiles
from raftlog.testing.simulation.simulated_network import SimulatedNetwork
from raftlog.testing.simulation.virtual_time import VirtualClock, run

T0, T1, T2 = (TopicPartition("t", number) for number in range(3))
STATE_TOPIC_ID = uuid.UUID(int=5000)


class Node:
    """A fake broker that writes markers into a list, and coordinates transactions by a table."""

    def __init__(self, world: World, node_id: int, overrides: Mapping[str, str]) -> None:
        self.node_id = node_id
        self.settings = settings_of(pathlib.Path("unused"), node_id, overrides)
        self.metadata = MetadataFollower(MetadataImage())
        self.environment = Environment(
            world.clock, random.Random(node_id), OsFiles(), world.network.view(node_id)
        )
        self.markers: list[tuple[int, TopicPartition, bool]] = []  # Producer, partition, committed.
        self.errors: dict[TopicPartition, ErrorCode] = {}
        self.request_count = 0
        self.asked: list[AddPartitions] = []
        self.codes: list[ErrorCode] = []  # For the next questions about transactions. Then NONE.
        handlers = {
            ApiKey.WRITE_TXN_MARKERS: TransactionMarkerHandlers(self).write_txn_markers,
            ApiKey.ADD_PARTITIONS_TO_TXN: self._add,
        }  # type: ignore[arg-type]
        self.router = Router(handlers, {}, API_VERSIONS)

        def requests(api: Any, handle: Callable[[Any], Awaitable[Any]]) -> GatheredRequests[Any]:
            return GatheredRequests(
                api, self.environment, self.settings, self.metadata, handle=handle
            )

        self.sender = MarkerSender(self.metadata, requests(WRITE_TXN_MARKERS, self.write))
        self.verifier = TransactionVerifier(
            self.settings, self.metadata, world.clock, requests(ADD_PARTITIONS_TO_TXN, self.answer)
        )

    async def listen(self) -> int:
        listener = Listener(
            self.environment.network,
            "127.0.0.1",
            0,
            self._dispatch,
            listener_name="PLAINTEXT",
            settings=self.settings,
        )
        await listener.start()
        return listener.port

    def _dispatch(self, context: Any, body: memoryview) -> Any:
        self.request_count += context.api_key != ApiKey.API_VERSIONS
        return self.router.dispatch(context, body)

    def see(self, image: MetadataImage, delta: MetadataDelta | None) -> None:
        self.metadata.publish(image, delta or MetadataDelta())

    async def write(self, end: TransactionEnd) -> dict[TopicPartition, ErrorCode]:
        """As MarkerWriter.write."""
        errors = {partition: self._write(partition, end) for partition in end.partitions}
        await asyncio.sleep(0.001)
        return errors

    def _write(self, partition: TopicPartition, end: TransactionEnd) -> ErrorCode:
        found = self.metadata.image.partition(partition)
        if found is None or found.leader != self.node_id:
            return ErrorCode.not_leader_or_follower
        if partition in self.errors:
            return self.errors[partition]
        self.markers.append((end.producer_id, partition, end.marker.committed))
        return ErrorCode.none

    async def answer(self, item: AddPartitions) -> dict[TopicPartition, ErrorCode]:
        self.asked.append(item)
        return dict.fromkeys(item.partitions, self.codes.pop(0) if self.codes else ErrorCode.none)

    async def _add(self, context: Any, request: Fields) -> Mapping[str, Any]:
        results = []
        for item in request.transactions:
            partitions = tuple(
                TopicPartition(topic.name, number)
                for topic in item.topics
                for number in topic.partitions
            )
            codes = await self.answer(
                AddPartitions(
                    item.transactional_id,
                    Producer(item.producer_id, item.producer_epoch),
                    item.verify_only,
                    partitions,
                )
            )
            topics = [
                {
                    "name": name,
                    "results_by_partition": [
                        {"partition_index": number, "partition_error_code": code}
                    ],
                }
                for (name, number), code in codes.items()
            ]
            results.append({"transactional_id": item.transactional_id, "topic_results": topics})
        return {"results_by_transaction": results}


class World:
    """Three brokers.

    Broker 1 leads partition 0 of the topic "t", broker 2 partition 1, and so on.
    """

    async def start(self, **overrides: str) -> World:
        loop = asyncio.get_running_loop()
        self.clock = VirtualClock(loop)
        self.network = SimulatedNetwork(loop, random.Random(1))
        self.controller = Controller()
        settings = {name.replace("_", "."): value for name, value in overrides.items()}
        self.nodes = {node_id: Node(self, node_id, settings) for node_id in (1, 2, 3)}
        for node_id, node in self.nodes.items():
            self.controller.register(node_id, await node.listen(), epoch=node_id)
            self.controller.brokers[node_id] = node  # type: ignore[assignment]
        self.controller.create_topic("t", (1,), (2,), (3,))
        return self

    def now_ms(self) -> int:
        return self.clock.monotonic_ms()

    def write(
        self, *partitions: TopicPartition, producer_id: int = 7, committed: bool = True
    ) -> asyncio.Task[None]:
        """Let broker 1 end a transaction."""
        work = WriteMarkers(
            transactional_id=f"id-{producer_id}",
            producer_id=producer_id,
            producer_epoch=0,
            coordinator_epoch=3,
            committed=committed,
            partitions=frozenset(partitions),
            transaction_version=2,
        )
        return asyncio.ensure_future(self.nodes[1].sender.write(work))

    async def ask(
        self,
        transactional_id: str = "id",
        *partitions: TopicPartition,
        adds: bool = True,
        **more: Any,
    ) -> set[ErrorCode]:
        """Let broker 1 ask about a transaction."""
        codes = await self.nodes[1].verifier.verify(
            transactional_id, Producer(7, 0), partitions or (T0,), adds=adds, **more
        )
        assert codes.keys() == set(partitions or (T0,))
        return set(codes.values())


def test_each_leader_gets_the_markers_of_its_partitions_in_one_request() -> None:
    async def main() -> None:
        world = await World().start()
        world.controller.create_topic("u", (2,), (2,), topic_id=uuid.UUID(int=77))
        others = [TopicPartition("u", number) for number in range(2)]
        await asyncio.gather(
            world.write(T0, T1, T2, *others), world.write(T1, producer_id=8, committed=False)
        )
        assert world.nodes[1].markers == [(7, T0, True)]
        assert world.nodes[3].markers == [(7, T2, True)]
        assert sorted(world.nodes[2].markers) == sorted(
            [(7, T1, True), *((7, other, True) for other in others), (8, T1, False)]
        )
        assert [node.request_count for node in world.nodes.values()] == [0, 1, 1]

    run(main())


def test_the_marker_follows_the_leader() -> None:
    async def main() -> None:
        world = await World().start()
        world.controller.hidden.add(2)
        world.nodes[2].errors[T1] = ErrorCode.not_leader_or_follower
        writing = world.write(T1, T2)
        await asyncio.sleep(30)
        assert not writing.done()
        assert world.nodes[3].markers == [(7, T2, True)]
        since_ms = world.now_ms()
        world.controller.change(1, leader=3, isr=(3,))
        await writing
        assert world.nodes[3].markers == [(7, T2, True), (7, T1, True)]
        assert world.now_ms() - since_ms < 20, "the new leader must end the pause"

    run(main())


def test_a_partition_without_a_leader_gets_its_marker_later() -> None:
    async def main() -> None:
        world = await World().start()
        world.controller.change(1, leader=-1)
        writing = world.write(T1)
        await asyncio.sleep(3600)
        assert not writing.done()
        world.controller.change(1, leader=2)
        await writing
        assert world.nodes[2].markers == [(7, T1, True)]

    run(main())


def test_a_deleted_topic_needs_no_marker() -> None:
    async def main() -> None:
        world = await World().start()
        world.nodes[2].errors[T1] = ErrorCode.not_enough_replicas
        writing = world.write(T0, T1)
        await asyncio.sleep(5)
        assert not writing.done()
        world.controller.commit(
            r.RemoveTopicRecord(topic_id=world.controller.image.topics["t"].topic_id)
        )
        await writing
        await world.write(T0, T1)
        assert world.nodes[1].markers == [(7, T0, True)]
        assert not world.nodes[2].markers

    run(main())


@pytest.mark.parametrize(
    "code",
    [ErrorCode.invalid_producer_epoch, ErrorCode.transaction_coordinator_fenced],
    ids=lambda code: code.name,
)
def test_a_marker_that_is_out_of_date_is_not_repeated(code: ErrorCode) -> None:
    async def main() -> None:
        world = await World().start()
        world.nodes[2].errors[T1] = code
        await world.write(T1)
        assert world.nodes[2].request_count == 1

    run(main())


def test_an_unreachable_leader_does_not_delay_the_others_and_is_left_when_it_is_fenced() -> None:
    async def main() -> None:
        world = await World().start()
        await world.write(T1, producer_id=6)
        world.network.join([(1, 2), (2, 1)])
        writing = world.write(T0, T1, T2)
        await asyncio.sleep(1)
        assert world.nodes[1].markers == [(7, T0, True)]
        assert world.nodes[3].markers == [(7, T2, True)]
        since_ms = world.now_ms()
        world.controller.fence(2)
        world.controller.change(1, leader=3, isr=(3,))
        await writing
        assert world.nodes[3].markers[-1] == (7, T1, True)
        assert world.now_ms() - since_ms < 100

    run(main())


def test_an_unreachable_leader_gets_the_marker_when_it_is_back() -> None:
    async def main() -> None:
        world = await World().start()
        world.network.join([(1, 2), (2, 1)])
        writing = world.write(T1)
        await asyncio.sleep(100)
        assert not writing.done()
        assert not world.nodes[2].markers
        world.network.heal()
        await writing
        assert (7, T1, True) in world.nodes[2].markers

    run(main())


def test_a_coordinator_that_resigns_stops_sending() -> None:
    async def main() -> None:
        world = await World().start()
        world.nodes[2].errors[T1] = ErrorCode.not_enough_replicas
        writing = world.write(T0, T1)
        await asyncio.sleep(5)
        writing.cancel()
        await asyncio.wait((writing,))
        count = world.nodes[2].request_count
        await asyncio.sleep(60)
        assert world.nodes[2].request_count == count

    run(main())


async def coordinated(by: int = 2, **overrides: str) -> World:
    """A world in which one broker coordinates all transactions."""
    world = await World().start(**overrides)
    world.controller.create_topic(TRANSACTION_STATE_TOPIC, (by,), topic_id=STATE_TOPIC_ID)
    return world


def test_questions_about_many_transactions_share_a_request() -> None:
    async def main() -> None:
        world = await coordinated()
        answers = await asyncio.gather(
            world.ask("a", T0, T1), world.ask("b"), world.ask("a", T2), world.ask("c", adds=False)
        )
        assert answers == [{ErrorCode.none}] * 4
        asked = [
            (item.transactional_id, item.verify_only, set(item.partitions))
            for item in world.nodes[2].asked
        ]
        assert asked == [
            ("a", False, {T0, T1}),
            ("b", False, {T0}),
            ("a", False, {T2}),
            ("c", True, {T0}),
        ]
        assert world.nodes[2].request_count == 2, "a request must not name an id twice"

    run(main())


def test_the_coordinator_may_be_this_broker_or_nobody() -> None:
    async def main() -> None:
        world = await World().start()
        assert await world.ask() == {ErrorCode.coordinator_not_available}
        world.controller.create_topic(TRANSACTION_STATE_TOPIC, (1,), topic_id=STATE_TOPIC_ID)
        assert await world.ask() == {ErrorCode.none}
        assert len(world.nodes[1].asked) == 1
        assert not world.nodes[1].request_count
        world.controller.change(0, topic_id=STATE_TOPIC_ID, leader=-1)
        assert await world.ask() == {ErrorCode.coordinator_not_available}

    run(main())


def test_a_coordinator_that_moves_while_it_is_asked() -> None:
    async def main() -> None:
        world = await coordinated()
        assert await world.ask() == {ErrorCode.none}
        world.network.join([(1, 2), (2, 1)])
        asking = asyncio.ensure_future(world.ask())
        await asyncio.sleep(1)
        world.controller.fence(2)
        world.controller.change(0, topic_id=STATE_TOPIC_ID, leader=3, isr=(3,))
        assert await asking == {ErrorCode.network_exception}  # The client asks again.
        assert await world.ask() == {ErrorCode.none}
        assert len(world.nodes[3].asked) == 1

    run(main())


def test_the_last_transaction_may_be_ending() -> None:
    async def main() -> None:
        world = await coordinated()
        world.nodes[2].codes = [ErrorCode.concurrent_transactions] * 3
        assert await world.ask() == {ErrorCode.none}
        assert len(world.nodes[2].asked) == 4
        world.nodes[2].codes = [ErrorCode.concurrent_transactions] * 1000
        since_ms = world.now_ms()
        assert await world.ask() == {ErrorCode.concurrent_transactions}
        assert 100 <= world.now_ms() - since_ms <= 130

    run(main())


def test_clients_get_error_codes_that_they_know() -> None:
    async def main() -> None:
        world = await coordinated()
        world.nodes[2].codes = [
            ErrorCode.producer_fenced,
            ErrorCode.transaction_abortable,
            ErrorCode.transaction_abortable,
        ]
        assert await world.ask() == {ErrorCode.invalid_producer_epoch}
        assert await world.ask(adds=False) == {ErrorCode.transaction_abortable}
        assert await world.ask(adds=False, knows_abortable=False) == {ErrorCode.invalid_txn_state}

    run(main())


def test_without_verification_the_coordinator_is_only_asked_to_add_partitions() -> None:
    async def main() -> None:
        world = await coordinated(transaction_partition_verification_enable="false")
        world.nodes[2].codes = [ErrorCode.invalid_txn_state]
        assert await world.ask(adds=False) == {ErrorCode.none}
        assert await world.ask(adds=True) == {ErrorCode.invalid_txn_state}

    run(main())
