"""What a surviving broker tells its clients when another one is fenced, under the virtual clock."""

from __future__ import annotations

import asyncio
import random
from typing import Any

import pytest

from raftlog.base.errors import ErrorCode
from raftlog.base.protocol.batches import Record, encode_batch
from raftlog.base.protocol.messages import ApiKey, Fields
from raftlog.node.network.peers import PeerConnection
from raftlog.node.server.apis import fetch
from raftlog.node.server.apis.vanished_brokers import REFRESH_AFTER_S, follows_redirects
from raftlog.testing.simulation import virtual_time
from tests.simulation.cluster.clients import Admin
from tests.simulation.cluster.fragile import FragileCluster
from tests.simulation.cluster.history import Recorder
from tests.simulation.cluster.mutants import MUTANTS, hunt
from tests.simulation.cluster.simulate import ending_at_first_problem
from tests.simulation.cluster.vanished_runs import LIBRDKAFKA, VanishingRun, introduce

pytestmark = [pytest.mark.failover, pytest.mark.usefixtures("quiet")]

JAVA = ("apache-kafka-java", "4.4.0")
NOT_LEADER = ErrorCode.not_leader_or_follower


class Scene:
    """Three nodes. Clients talk to `survivor`, which leads `partition` of the topic "t"."""

    async def start(self, settings: dict[str, str] | None = None) -> Scene:
        self.cluster = cluster = FragileCluster(nodes=3, voters=3, seed=1, settings=settings or {})
        for node_id in cluster.node_ids:
            cluster.start(node_id)
        await cluster.wait_until_ready()
        self.network = cluster.network.view("client")
        recorder = Recorder(cluster.loop)
        admin = Admin(
            "admin", self.network, cluster.bootstrap_ports, recorder, random.Random(1), None, None
        )
        self.topic_id = await admin.create_topic("t", partitions=3, replicas=3, configs={})
        await asyncio.sleep(2)
        self.survivor = cluster.active_controller()
        self.victim = self.survivor % 3 + 1
        self.ports = {node_id: cluster.ports_of(node_id)[0] for node_id in cluster.node_ids}
        self.redirected = self.ports | {self.victim: self.ports[self.survivor]}
        partitions = cluster.newest.topics["t"].partitions
        self.partition = next(n for n, each in partitions.items() if each.leader == self.survivor)
        return self

    async def connect(self, software: tuple[str, str] | None, **options: int) -> PeerConnection:
        port = self.ports[self.survivor]
        connection = await PeerConnection.open(
            self.network, "127.0.0.1", port, client_id="c", timeout_ms=5000
        )
        if software is not None:
            await introduce(connection, software, **options)
        return connection

    async def until_fenced(self, is_fenced: bool = True) -> None:
        while self.cluster.newest.brokers[self.victim].fenced != is_fenced:
            await self.cluster.wait_for_image()
        await asyncio.sleep(0.1)

    async def vanish(self) -> None:
        await self.cluster.kill(self.victim, power_loss=True)
        await self.until_fenced()

    async def listed(self) -> set[int]:
        connection = await self.connect(JAVA)
        response = await connection.request(ApiKey.METADATA, {"topics": []}, timeout_ms=5000)
        return {broker.node_id for broker in response.brokers}

    async def produce(self, connection: PeerConnection, *, version: int = 10) -> dict[int, int]:
        """Write a record, which must succeed. Return the ports in the response, by node."""
        batch = encode_batch([Record(0, 1_700_000_000_000, None, b"x")])
        data = [{"name": "t", "partition_data": [{"index": self.partition, "records": batch}]}]
        fields = {"acks": -1, "timeout": 30_000, "topic_data": data}
        response = await connection.request(
            ApiKey.PRODUCE, fields, version=version, timeout_ms=30_000
        )
        (written,) = response.responses[0].partition_responses
        assert written.error_code == ErrorCode.none
        if ports := ports_in(response):
            assert written.current_leader.leader_id == self.survivor
        return ports

    async def fetch(self, connection: PeerConnection, **session: Any) -> Fields:
        wanted = {"partition": self.partition, "fetch_offset": 0, "partition_max_bytes": 10_000}
        topics = [{"topic_id": self.topic_id, "partitions": [wanted]}]
        fields = {"max_wait": 100, "min_bytes": 1, "topics": topics, **session}
        return await connection.request(ApiKey.FETCH, fields, version=16, timeout_ms=5000)

    async def told(self, connection: PeerConnection) -> tuple[ErrorCode, dict[int, int]]:
        """Fetch without a session. Return the partition's error, and the ports in the response."""
        response = await self.fetch(connection)
        return response.responses[0].partitions[0].error_code, ports_in(response)


def ports_in(response: Fields) -> dict[int, int]:
    return {each.node_id: each.port for each in getattr(response, "node_endpoints", None) or ()}


@pytest.mark.parametrize(
    ("software", "follows"),
    [
        (LIBRDKAFKA, True),
        (("librdkafka", "2.10.0"), True),
        (("confluent-kafka-go", "2.12.0"), True),
        (("a-binding", "v2.4.1-rdkafka-ruby-v0.22.0-librdkafka-v2.11.1"), True),
        (("librdkafka", "2.8.0"), False),
        (("confluent-kafka-python", "2.17.0-rdkafka-2.18.0"), True),
        (("librdkafka", "3.0.0"), True),
        (("librdkafka", "3.12.0"), True),
        (("librdkafka", "9" * 5000 + ".1"), False),
        (("apache-kafka-java", "2.12.0"), False),
        (("", ""), False),
    ],
)
def test_librdkafka_is_redirected_from_the_first_release_that_follows(software, follows):
    assert follows_redirects(software, checks_identity=False) == follows


def test_a_waiting_write_brings_one_redirect_and_the_return_takes_it_back():
    async def main() -> None:
        scene = await Scene().start()
        producer = await scene.connect(LIBRDKAFKA)
        unchanged = {
            await scene.connect(LIBRDKAFKA, version=5): 10,  # It could check who answers.
            await scene.connect(LIBRDKAFKA): 9,
            await scene.connect(JAVA): 10,
        }
        too_late = await scene.connect(LIBRDKAFKA)
        assert not await scene.produce(producer)

        await scene.cluster.kill(scene.victim, power_loss=True)
        assert await scene.produce(producer) == scene.redirected
        assert not await scene.produce(producer)
        assert scene.victim not in await scene.listed()
        for connection, version in unchanged.items():
            assert not await scene.produce(connection, version=version)
        assert not await scene.produce(await scene.connect(LIBRDKAFKA))

        scene.cluster.start(scene.victim)
        await scene.until_fenced(False)
        assert await scene.produce(producer) == scene.ports
        assert not await scene.produce(producer)
        assert not await scene.produce(too_late)
        assert scene.victim in await scene.listed()

    virtual_time.run(main())


@pytest.mark.parametrize("is_sliced", [False, True], ids=["small", "in slices"])
def test_each_consumer_gets_one_error(is_sliced, monkeypatch):
    if is_sliced:
        monkeypatch.setattr(fetch, "SMALL_FETCH_BYTES_MAX", 0)

    async def main() -> None:
        scene = await Scene().start()
        java, idle = await scene.connect(JAVA), await scene.connect(JAVA)
        librdkafka, own = await scene.connect(LIBRDKAFKA), await scene.connect(None)
        session_id = (await scene.fetch(idle, session_epoch=0)).session_id
        await scene.vanish()

        assert [await scene.told(java) for _ in range(2)] == [(NOT_LEADER, {}), (0, {})]
        assert await scene.told(own) == (0, {})

        assert [await scene.told(librdkafka) for _ in range(2)] == [(0, scene.redirected), (0, {})]
        await asyncio.sleep(REFRESH_AFTER_S)
        assert [await scene.told(librdkafka) for _ in range(2)] == [(NOT_LEADER, {}), (0, {})]

        refused = await scene.fetch(idle, session_id=session_id, session_epoch=1, topics=[])
        assert refused.error_code == ErrorCode.invalid_fetch_session_epoch
        await scene.produce(own)
        renewed = await scene.fetch(idle, session_id=session_id, session_epoch=0)
        assert renewed.responses[0].partitions[0].error_code == NOT_LEADER
        # The error has replaced a record. The session must send it again, without being asked.
        later = await scene.fetch(idle, session_id=renewed.session_id, session_epoch=1, topics=[])
        assert later.responses[0].partitions[0].records

    virtual_time.run(main())


@pytest.mark.parametrize("fault", ["kill", "stop", "cut from the controller"])
def test_a_broker_that_is_not_silent_stays_listed_and_no_client_is_told(fault):
    async def main() -> None:
        scene = await Scene().start()
        client = await scene.connect(LIBRDKAFKA)
        if fault == "cut from the controller":
            _, controller_port = scene.cluster.ports_of(scene.survivor)
            scene.cluster.network.block(scene.victim, controller_port)
        else:
            await getattr(scene.cluster, fault)(scene.victim)
        await scene.until_fenced()
        assert scene.victim in await scene.listed()
        assert await scene.told(client) == (0, {})
        assert not await scene.produce(client)

    virtual_time.run(main())


def test_the_setting_switches_only_the_redirect_off():
    async def main() -> None:
        scene = await Scene().start({"vanished.broker.redirect.enable": "false"})
        producer, consumer = await scene.connect(LIBRDKAFKA), await scene.connect(LIBRDKAFKA)
        scene.cluster.pause(scene.victim)
        await scene.until_fenced()
        assert not await scene.produce(producer)
        assert await scene.told(consumer) == (NOT_LEADER, {})
        assert scene.victim not in await scene.listed()

    virtual_time.run(main())


@pytest.mark.parametrize("seed", [1, 2], ids=["controller", "voter"])
def test_clients_continue_within_seconds(seed):
    assert not VanishingRun.of_seed(seed).problems


@pytest.mark.long
@pytest.mark.parametrize(
    "name", ["vanished-broker-listed", "producers-not-redirected", "consumers-not-told"]
)
def test_a_planted_bug_is_caught(name):
    with ending_at_first_problem("clients not freed"):
        caught = hunt(MUTANTS[name], seeds_max=1)
    assert caught is not None
    assert "clients not freed" in caught.checkers
