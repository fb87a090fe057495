"""The test kit and the simulation append records as production does."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from aiokafka import AIOKafkaProducer
from confluent_kafka import Producer

from raftlog.base.protocol.apis import ApiKey
from raftlog.node.server.apis.produce_fast_path import ProduceFastPath
from raftlog.testing import Cluster, Run, simulate
from raftlog.testing.simulation import changes, program_run
from raftlog.testing.transcripts.recording import Exchange, Recorder


@pytest.fixture
def taken(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The sizes of the Produce requests that the fast path has taken."""
    sizes: list[int] = []
    take = ProduceFastPath.take

    def counted(self: ProduceFastPath, connection: Any, frame: memoryview) -> Any:
        slot = take(self, connection, frame)
        # It also takes the fetches of followers, and the session's shared cluster may have some.
        if slot is not None and int.from_bytes(frame[:2]) == ApiKey.PRODUCE:
            sizes.append(len(frame))
        return slot

    monkeypatch.setattr(ProduceFastPath, "take", counted)
    return sizes


def send(producer: Producer, value: bytes) -> Any:
    """Return the offset, or the name of the error."""
    results: list[Any] = []
    producer.produce(
        "orders",
        value,
        callback=lambda error, message: results.append(error.name() if error else message.offset()),
    )
    assert producer.flush(60) == 0
    return results[0]


def test_a_cluster_takes_the_fast_path_unless_a_fault_may_hit(
    taken: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    recorded: list[Exchange] = []
    finish = Recorder.finish

    def kept(self: Recorder, exchange: Exchange, response: Any) -> None:
        finish(self, exchange, response)
        recorded.append(exchange)

    monkeypatch.setattr(Recorder, "finish", kept)
    with Cluster(1) as cluster:
        cluster.create_topic("orders")
        producer = Producer(
            {"bootstrap.servers": cluster.bootstrap_servers, "linger.ms": 0, "retries": 0}
        )
        assert [send(producer, b"a"), send(producer, b"b"), len(taken)] == [0, 1, 2]
        cluster.fail("Produce", error="INVALID_RECORD", times=1)
        assert [send(producer, b"c"), len(taken)] == ["INVALID_RECORD", 2]
        assert [send(producer, b"d"), len(taken)] == [2, 3]
    responses: list[Any] = [
        exchange.decoded_response() for exchange in recorded if exchange.api_key == ApiKey.PRODUCE
    ]
    assert [response.responses[0].partition_responses[0].base_offset for response in responses] == [
        0,
        1,
        -1,
        2,
    ]


@pytest.mark.parametrize("acks", [1, -1], ids=["acks-1", "acks-all"])
@pytest.mark.parametrize("size_bytes", [700, 40_000], ids=["fast path", "general path"])
def test_a_durable_topic_acknowledges_the_write_that_begins_a_segment(
    acks: int, size_bytes: int
) -> None:
    with Cluster(1) as cluster:
        cluster.create_topic(
            "orders", config={"flush.messages": 1, "segment.bytes": 3 * size_bytes}
        )
        producer = Producer(
            {
                "bootstrap.servers": cluster.bootstrap_servers,
                "linger.ms": 0,
                "retries": 0,
                "acks": acks,
            }
        )
        assert [send(producer, bytes(size_bytes)) for _ in range(5)] == list(range(5))


def test_a_simulated_program_takes_the_fast_path(
    taken: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    seen: list[str] = []

    def follow(connection: asyncio.BaseProtocol, on_change: Any) -> None:
        changes.follow(
            connection, lambda change: (seen.append(change.describe()), on_change(change))[1]
        )

    monkeypatch.setattr(program_run, "follow", follow)

    async def program(run: Run) -> None:
        async with AIOKafkaProducer(bootstrap_servers=run.bootstrap_servers) as producer:
            for _ in range(3):
                await producer.send_and_wait("orders", bytes(5000))
        await asyncio.Event().wait()

    simulate(program, {"orders": ["first"]}, checks=(), seeds=range(1), seconds=5)
    assert seen.count("writes to orders") >= sum(size > 5000 for size in taken) >= 3
