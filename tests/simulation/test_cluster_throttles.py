"""Replication quotas in a simulation: the rate alone decides how long a reassignment takes."""

from __future__ import annotations

import asyncio
import random

import pytest

from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.batches import Record, encode_batch
from raftlog.testing.simulation import virtual_time
from tests.simulation.cluster.clients import Admin
from tests.simulation.cluster.fragile import FragileCluster
from tests.simulation.cluster.history import Recorder

BATCHES = 100
BATCH_BYTES = 2000
RATE = 20_000  # Bytes per second. One second's worth passes at once, so the move takes 9 s.
MOVED = TopicPartition("moved", 0)
OTHER = TopicPartition("other", 0)


pytestmark = pytest.mark.usefixtures("quiet")


class _Move:
    """Moves a topic from node 1 to nodes 2 and 1 while node 1 also replicates another topic."""

    def __init__(
        self,
        settings: dict[str, str],
        configs: dict[str, str],
        *,
        freed_after_s: float | None = None,
        written_bytes: int = 10,
    ) -> None:
        """After `freed_after_s` dynamic broker configs raise the rates.

        Clients write `written_bytes` to the topic ten times a second.
        """
        self._settings = settings
        self._configs = configs
        self._freed_after_s = freed_after_s
        self._written_bytes = written_bytes

    async def run(self) -> float:
        """Return how long the move took, in virtual seconds."""
        loop = asyncio.get_running_loop()
        # Record timestamps come from the loop, which starts long before the nodes' wall clocks.
        # Retention must not delete them.
        small = {"replica.fetch.max.bytes": "4000", "log.retention.ms": "-1", **self._settings}
        self.cluster = cluster = FragileCluster(nodes=3, voters=3, seed=1, settings=small)
        for node_id in cluster.node_ids:
            cluster.start(node_id)
        await cluster.wait_until_ready()
        recorder = Recorder(loop)
        view = cluster.network.view("admin")
        self.admin = Admin(
            "admin", view, cluster.bootstrap_ports, recorder, random.Random(1), None, None
        )
        await self._create(MOVED.topic, (1, 3), self._configs)
        await self._create(OTHER.topic, (1, 2), {})
        for _ in range(BATCHES):
            await self._write(MOVED, acks=1)
        began_s = loop.time()
        await self.admin.reassign({MOVED: (2, 1)})
        while True:
            await self._write(OTHER, acks=-1)  # This topic is not throttled.
            state = cluster.newest.partition(MOVED)
            assert state is not None
            if not state.reassigning and state.replicas == (2, 1):
                return loop.time() - began_s
            assert loop.time() - began_s < 60
            if self._freed_after_s is not None and loop.time() - began_s > self._freed_after_s:
                await self._free()
            # New records must not make the throttled follower fetch in a busy loop.
            await self._write(MOVED, acks=1, size_bytes=self._written_bytes)
            await asyncio.sleep(0.1)

    async def _free(self) -> None:
        self._freed_after_s = None
        rates = ("leader.replication.throttled.rate", "follower.replication.throttled.rate")
        configs = [{"name": name, "config_operation": 0, "value": str(10**9)} for name in rates]
        resource = {"resource_type": 4, "resource_name": "", "configs": configs}
        answer = await self.admin.ask_anyone(
            ApiKey.INCREMENTAL_ALTER_CONFIGS, {"resources": [resource], "validate_only": False}
        )
        assert not answer.responses[0].error_code, answer

    async def _create(self, name: str, replicas: tuple[int, ...], configs: dict[str, str]) -> None:
        topic = {
            "name": name,
            "num_partitions": -1,
            "replication_factor": -1,
            "assignments": [{"partition_index": 0, "broker_ids": replicas}],
            "configs": [{"name": key, "value": value} for key, value in configs.items()],
        }
        answer = await self.admin.ask_anyone(
            ApiKey.CREATE_TOPICS, {"topics": [topic], "timeout": 5000}
        )
        assert not answer.topics[0].error_code, answer

    async def _write(
        self, partition: TopicPartition, *, acks: int, size_bytes: int = BATCH_BYTES
    ) -> None:
        loop = asyncio.get_running_loop()
        batch = encode_batch([Record(0, int(loop.time() * 1000), None, bytes(size_bytes))])
        data = [
            {
                "name": partition.topic,
                "partition_data": [{"index": partition.partition, "records": batch}],
            }
        ]
        began_s = loop.time()
        port = await self.admin.leader_port(*partition)
        answer = await self.admin.ask(
            port, ApiKey.PRODUCE, {"acks": acks, "timeout": 5000, "topic_data": data}
        )
        assert not answer.responses[0].partition_responses[0].error_code, answer
        assert loop.time() - began_s < 1.5, (
            "the replication of in-sync replicas must not be throttled"
        )


def move(settings: dict[str, str], configs: dict[str, str]) -> float:
    return virtual_time.run(_Move(settings, configs).run())


LEADER = {"leader.replication.throttled.rate": str(RATE)}
FOLLOWER = {"follower.replication.throttled.rate": str(RATE)}
FASTEST_S = BATCHES * BATCH_BYTES / RATE - 1.5


def test_without_a_throttle_a_move_is_fast() -> None:
    assert (
        move(
            {},
            {
                "leader.replication.throttled.replicas": "*",
                "follower.replication.throttled.replicas": "*",
            },
        )
        < 3
    )
    assert move({**LEADER, **FOLLOWER}, {}) < 3, (
        "rates apply only to the replicas that a topic lists"
    )
    assert (
        move(
            {**LEADER, **FOLLOWER},
            {
                "leader.replication.throttled.replicas": "0:2",
                "follower.replication.throttled.replicas": "0:1",
            },
        )
        < 3
    )


@pytest.mark.parametrize(
    ("settings", "configs"),
    [
        (LEADER, {"leader.replication.throttled.replicas": "0:1"}),
        (FOLLOWER, {"follower.replication.throttled.replicas": "0:2"}),
        (
            {**LEADER, **FOLLOWER},
            {
                "leader.replication.throttled.replicas": "*",
                "follower.replication.throttled.replicas": "*",
            },
        ),
    ],
    ids=["by the leader", "by the follower", "by both"],
)
def test_a_throttled_move_keeps_the_rate(settings: dict[str, str], configs: dict[str, str]) -> None:
    assert FASTEST_S < move(settings, configs) < 1.5 * FASTEST_S


@pytest.mark.long
def test_a_changed_rate_applies_at_once() -> None:
    settings = {
        "leader.replication.throttled.rate": "100",
        "follower.replication.throttled.rate": "100",
    }
    configs = {
        "leader.replication.throttled.replicas": "*",
        "follower.replication.throttled.replicas": "*",
    }
    assert 5 < virtual_time.run(_Move(settings, configs, freed_after_s=5).run()) < 7


@pytest.mark.long
def test_what_clients_write_does_not_use_up_the_rate() -> None:
    """The replicas in sync get 70 % of the rate, too.

    If that counted, the new one would never arrive.
    """
    configs = {
        "leader.replication.throttled.replicas": "*",
        "follower.replication.throttled.replicas": "*",
    }
    assert (
        virtual_time.run(
            _Move({**LEADER, **FOLLOWER}, configs, written_bytes=RATE * 7 // 100).run()
        )
        < 60
    )
