"""Clients that exceed their quotas have to wait, on a real node."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Any
from unittest import mock

import pytest

from raftlog.base.config.loading import load
from raftlog.base.errors import ErrorCode
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.batches import Record, encode_batch
from raftlog.base.protocol.messages import Fields
from raftlog.base.protocol.quotas import IP, QuotaKey
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.network.listener import OsNetwork
from raftlog.node.network.peers import PeerConnection, PeerUnreachable
from raftlog.node.server.dispatch.quotas import QuotaMeter
from raftlog.testing import Cluster

TIMEOUT_MS = 30_000
BATCH = encode_batch([Record(0, 1_700_000_000_000, None, bytes(20_000), ())])


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(1, {"quota.window.num": 1}) as started:
        started.create_topic("t")
        yield started


async def connected(cluster: Cluster, client_id: str) -> PeerConnection:
    host, _, port = cluster.bootstrap_servers.partition(":")
    return await PeerConnection.open(
        OsNetwork(), host, int(port), client_id=client_id, timeout_ms=TIMEOUT_MS
    )


async def limit(cluster: Cluster, kind: str, name: str, key: QuotaKey, value: float | None) -> None:
    """Set a quota. None removes it."""
    admin = await connected(cluster, "admin")
    entity = [{"entity_type": kind, "entity_name": name}]
    entry = {
        "entity": entity,
        "ops": [{"key": key, "value": value or 0.0, "remove": value is None}],
    }
    answer = await admin.request(
        ApiKey.ALTER_CLIENT_QUOTAS,
        {"entries": [entry], "validate_only": False},
        timeout_ms=TIMEOUT_MS,
    )
    assert answer.entries[0].error_code is ErrorCode.none, answer
    admin.close()


async def produce(peer: PeerConnection) -> Fields:
    data = {"name": "t", "partition_data": [{"index": 0, "records": BATCH}]}
    fields = {"transactional_id": None, "acks": 1, "timeout": 5000, "topic_data": [data]}
    return await peer.request(ApiKey.PRODUCE, fields, version=12, timeout_ms=TIMEOUT_MS)


async def fetch(peer: PeerConnection) -> Fields:
    partition = {
        "partition": 0,
        "fetch_offset": 0,
        "partition_max_bytes": 10**6,
        "current_leader_epoch": -1,
        "log_start_offset": -1,
    }
    limits = {
        "replica_id": -1,
        "max_wait": 0,
        "min_bytes": 0,
        "max_bytes": 10**6,
        "isolation_level": 0,
        "session_id": 0,
        "session_epoch": -1,
    }
    topics = [{"topic": "t", "partitions": [partition]}]
    return await peer.request(
        ApiKey.FETCH,
        {**limits, "topics": topics, "forgotten_topics_data": [], "rack_id": ""},
        version=12,
        timeout_ms=TIMEOUT_MS,
    )


async def waited_ms(peer: PeerConnection, began_s: float) -> float:
    """Return how long after `began_s` the broker answers a cheap request."""
    await peer.request(
        ApiKey.FIND_COORDINATOR,
        {"key_type": 9, "coordinator_keys": []},
        version=4,
        timeout_ms=TIMEOUT_MS,
    )
    return (asyncio.get_running_loop().time() - began_s) * 1000


@pytest.mark.parametrize(
    ("key", "use"), [(QuotaKey.PRODUCE, produce), (QuotaKey.FETCH, fetch)], ids=["produce", "fetch"]
)
def test_a_client_that_sends_or_reads_too_much_has_to_wait(
    cluster: Cluster, key: QuotaKey, use: Any
) -> None:
    async def main() -> None:
        await produce(await connected(cluster, "filling"))
        await limit(cluster, "client-id", "greedy", key, 10_000)
        greedy = await connected(cluster, "greedy")
        other = await connected(cluster, "other")
        # A response is never larger than the quota allows at once, so the first may be within it.
        for _ in range(11):
            began_s = asyncio.get_running_loop().time()
            answer = await use(greedy)
            if answer.throttle_time:
                break
        assert answer.throttle_time > 0
        assert await waited_ms(greedy, began_s) >= answer.throttle_time * 0.9
        assert (await use(other)).throttle_time == 0
        await limit(cluster, "client-id", "greedy", key, None)
        assert (await use(greedy)).throttle_time == 0

    asyncio.run(main())


def test_a_client_that_takes_too_much_time_has_to_wait(cluster: Cluster) -> None:
    async def main() -> None:
        await limit(cluster, "client-id", "busy", QuotaKey.REQUEST, 0.001)  # 0.01 ms per second.
        busy = await connected(cluster, "busy")
        answer = await busy.request(
            ApiKey.METADATA, {"topics": None}, version=12, timeout_ms=TIMEOUT_MS
        )
        assert answer.throttle_time > 0
        assert [topic.name for topic in answer.topics] == ["t"]
        busy.close()

    asyncio.run(main())


def test_topics_beyond_the_quota_are_refused(cluster: Cluster) -> None:
    async def main() -> None:
        await limit(cluster, "client-id", "creator", QuotaKey.MUTATION, 1)
        creator = await connected(cluster, "creator")
        topics = [
            {
                "name": name,
                "num_partitions": 2,
                "replication_factor": 1,
                "assignments": [],
                "configs": [],
            }
            for name in ("a", "b")
        ]
        answer = await creator.request(
            ApiKey.CREATE_TOPICS,
            {"topics": topics, "timeout": 5000, "validate_only": False},
            version=7,
            timeout_ms=TIMEOUT_MS,
        )
        codes = {topic.name: topic.error_code for topic in answer.topics}
        assert codes == {"a": ErrorCode.none, "b": ErrorCode.throttling_quota_exceeded}
        assert answer.throttle_time > 0
        older = await creator.request(
            ApiKey.CREATE_TOPICS,
            {"topics": topics[1:], "timeout": 5000, "validate_only": False},
            version=5,
            timeout_ms=TIMEOUT_MS,
        )
        assert older.topics[0].error_code is ErrorCode.none
        assert older.throttle_time > 0

    asyncio.run(main())


def test_an_address_that_connects_too_often_has_to_wait(cluster: Cluster) -> None:
    async def main() -> None:
        keeper = await connected(cluster, "admin")
        await limit(cluster, "ip", "127.0.0.1", QuotaKey.CONNECTION, 2)
        with pytest.raises(PeerUnreachable):
            for _ in range(10):
                await connected(cluster, "many")
        entry = {
            "entity": [{"entity_type": "ip", "entity_name": "127.0.0.1"}],
            "ops": [{"key": QuotaKey.CONNECTION, "value": 0.0, "remove": True}],
        }
        await keeper.request(
            ApiKey.ALTER_CLIENT_QUOTAS,
            {"entries": [entry], "validate_only": False},
            timeout_ms=TIMEOUT_MS,
        )
        await connected(cluster, "many")

    asyncio.run(main())


def test_connections_beyond_the_quota_do_not_use_it_up() -> None:
    settings = load(
        overrides={
            "node.id": "1",
            "process.roles": "broker",
            "controller.quorum.voters": "2@h:1",
            "quota.window.num": "1",
        }
    )
    clock = mock.Mock()
    quotas = {((IP, "10.0.0.1"),): {QuotaKey.CONNECTION: 2.0}}
    meter = QuotaMeter(settings, clock)
    meter.follow(MetadataImage(quotas=quotas), mock.Mock())
    accepted = 0
    for now_ms in range(0, 60_000, 100):  # Ten in a second.
        clock.monotonic_ms.return_value = now_ms
        accepted += meter.new_connection_pause_ms("10.0.0.1") == 0
    assert 119 <= accepted <= 122
    assert meter.new_connection_pause_ms("10.0.0.2") == 0


def test_quotas_are_described(cluster: Cluster) -> None:
    async def main() -> None:
        await limit(cluster, "user", "ANONYMOUS", QuotaKey.FETCH, 1e9)
        admin = await connected(cluster, "admin")
        wanted = [{"entity_type": "user", "match_type": 2, "match": None}]
        answer = await admin.request(
            ApiKey.DESCRIBE_CLIENT_QUOTAS,
            {"components": wanted, "strict": True},
            timeout_ms=TIMEOUT_MS,
        )
        (entry,) = answer.entries
        assert (entry.entity[0].entity_name, entry.values[0].key, entry.values[0].value) == (
            "ANONYMOUS",
            QuotaKey.FETCH,
            1e9,
        )
        await limit(cluster, "user", "ANONYMOUS", QuotaKey.FETCH, None)

    asyncio.run(main())
