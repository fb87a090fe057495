"""Who wins an archive, and what the archive coordinator writes, where that depends on time."""

from __future__ import annotations

import asyncio
import copy
from collections.abc import Mapping
from typing import Any
from uuid import UUID

import pytest

from raftlog.base.errors import StoreError
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.slices import at_once
from raftlog.node.broker.archive.claim import Refused
from raftlog.node.broker.archive.manager import ArchiveManager
from raftlog.node.broker.archive.renewals import LINKS_KEPT
from raftlog.node.core.archive.objects import topic_folder
from raftlog.node.core.archive.owners import link_key, tokens_of
from raftlog.node.core.archive.state import DeletedTopic, Head, Stamp, encode_note
from raftlog.node.core.metadata.records import RESOURCE_BROKER
from raftlog.node.storage.archive.archived_cluster import (
    link_numbers,
    read_deleted,
    read_owner,
    read_state,
    state_keys,
)
from raftlog.testing.simulation import virtual_time
from raftlog.testing.simulation.cluster import SimulatedCluster
from raftlog.testing.simulation.memory_store import StoreFault
from tests.simulation.cluster.operating.events import until

pytestmark = [pytest.mark.failover, pytest.mark.usefixtures("quiet")]

PERIOD_S = 6
SETTINGS = {"archive.url": "/archive", "archive.interval.ms": str(5000 * PERIOD_S)}


async def started(nodes: int = 1) -> SimulatedCluster:
    cluster = SimulatedCluster(nodes=nodes, voters=nodes, seed=1, settings=SETTINGS)
    for node_id in cluster.node_ids:
        cluster.start(node_id)
    await cluster.wait_until_ready()
    assert await until(
        lambda: any(
            archive_manager(cluster, node_id).coordinator.state_written_ms
            for node_id in cluster.running
        ),
        seconds_max=PERIOD_S,
    )
    return cluster


def copy_of(original: SimulatedCluster, seed: int) -> SimulatedCluster:
    """Return a stopped cluster with a clone of the only node's disk, and the same store."""
    second = SimulatedCluster(nodes=1, voters=1, seed=seed, settings=SETTINGS)
    disk = original.disks[1]
    second.disks[1] = copy.deepcopy(disk, {id(disk.wall_ms): disk.wall_ms, id(disk._locked): {}})
    second.store = original.store
    return second


def archive_manager(cluster: SimulatedCluster, node_id: int = 1) -> ArchiveManager:
    return cluster.nodes[node_id].broker.archive_manager


async def verdict(cluster: SimulatedCluster, node_id: int = 1) -> str:
    await cluster.wait_until_ready()
    try:
        await archive_manager(cluster, node_id).archive.claim.confirm()
    except Refused as error:
        return str(error)
    return "owner"


async def ask(cluster: SimulatedCluster, api_key: ApiKey, fields: Mapping[str, Any]) -> None:
    await cluster.nodes[cluster.running[0]].broker.channel.request(api_key, fields, timeout_ms=9000)


async def create(cluster: SimulatedCluster, name: str) -> None:
    topic = {
        "name": name,
        "num_partitions": 2,
        "replication_factor": 1,
        "assignments": [],
        "configs": [],
    }
    await ask(
        cluster, ApiKey.CREATE_TOPICS, {"topics": [topic], "timeout": 9000, "validate_only": False}
    )


async def set_for_all(
    cluster: SimulatedCluster,
    name: str,
    value: str,
    api_key: ApiKey = ApiKey.INCREMENTAL_ALTER_CONFIGS,
) -> None:
    config = {"name": name, "value": value} | (
        {} if api_key == ApiKey.ALTER_CONFIGS else {"config_operation": 0}
    )
    await ask(
        cluster,
        api_key,
        {
            "resources": [
                {"resource_type": RESOURCE_BROKER, "resource_name": "", "configs": [config]}
            ],
            "validate_only": False,
        },
    )


@pytest.mark.parametrize(
    "delay_s", [0.1, PERIOD_S - 0.5], ids=["early in the period", "late in the period"]
)
def test_a_running_original_wins_against_a_clone_that_starts_at_once(delay_s: float) -> None:
    async def main() -> None:
        original = await started()
        await asyncio.sleep(delay_s)
        second = copy_of(original, 2)
        second.start(1)
        assert "is used by a copy" in await verdict(second)
        assert await verdict(original) == "owner"

    virtual_time.run(main())


@pytest.mark.parametrize("seed", [2, 3])
def test_of_two_clones_that_start_together_exactly_one_wins(seed: int) -> None:
    async def main() -> None:
        original = await started()
        await original.stop(1)
        clusters = [original, copy_of(original, seed)]
        for cluster in clusters:
            cluster.start(1)
        verdicts = await asyncio.gather(*map(verdict, clusters))
        assert sorted("copy" if "is used by a copy" in each else each for each in verdicts) == [
            "copy",
            "owner",
        ]

    virtual_time.run(main())


def test_a_stale_clone_takes_the_archive_only_on_request_and_deletes_no_topic_it_lacks() -> None:
    async def main() -> None:
        original = await started()
        store = original.store.client()
        second = copy_of(original, 2)
        await create(original, "later")
        await asyncio.sleep(PERIOD_S * (2 * LINKS_KEPT + 2))
        numbers = await link_numbers(store)
        assert numbers[0] == 0
        assert numbers[1] > 2
        assert len(tokens_of(original.newest)) <= 3
        assert len(await state_keys(store)) <= 3  # Renewals cause none.
        await original.kill(1)
        before = dict(original.store.objects)
        second.start(1)
        assert "archive.claim=take" in await verdict(second)
        await asyncio.sleep(2 * PERIOD_S)
        assert original.store.objects == before
        await set_for_all(second, "archive.deleted.topics.retention.ms", "0")
        await set_for_all(second, "archive.claim", "take")
        await asyncio.sleep(3 * PERIOD_S)
        assert (await verdict(second), archive_manager(second).archive.claim.generation) == (
            "owner",
            2,
        )
        assert "archive.claim" not in second.newest.broker_configs(1)
        assert [
            (note.topic.name, note.head.is_deleted)
            for note in await read_deleted(store, notice=pytest.fail)
        ] == [("later", False)]

    virtual_time.run(main())


def test_a_link_that_lands_in_an_empty_mount_point_makes_no_archive() -> None:
    async def main() -> None:
        cluster = await started()
        cluster.store.set_fault(
            StoreFault.EMPTY,
            only=lambda method, _: method == "create" or bool(cluster.store.mount_point),
        )
        assert await until(lambda: bool(cluster.store.mount_point), seconds_max=2 * PERIOD_S)
        await asyncio.sleep(2 * PERIOD_S)
        assert "is missing or empty" in await verdict(cluster)
        assert len(cluster.store.mount_point) == 1
        cluster.store.set_fault(None)
        assert await verdict(cluster) == "owner"

    virtual_time.run(main())


def test_the_claim_outlasts_a_faulty_store_and_a_replacement_of_all_configs() -> None:
    async def main() -> None:
        cluster = await started()
        for fault in (
            StoreFault.LOSES_REPLIES,
            StoreFault.LATE,
            StoreFault.DAMAGES_READS,
            StoreFault.CUTS_WRITES,
        ):
            cluster.store.set_fault(fault, probability=0.4)
            await create(cluster, fault.name)
            await asyncio.sleep(2 * PERIOD_S)
        cluster.store.set_fault(None)
        await set_for_all(cluster, "log.retention.ms", "9999999", ApiKey.ALTER_CONFIGS)
        await asyncio.sleep(2 * PERIOD_S)
        assert (
            await verdict(cluster),
            archive_manager(cluster).archive.problems,
            archive_manager(cluster).coordinator.behind_ms(),
        ) == (
            "owner",
            {},
            0,
        )
        assert set(
            (await read_state(cluster.store.client(), notice=pytest.fail)).image.topics
        ) == set(cluster.newest.topics)

    virtual_time.run(main())


def test_callers_share_an_answer_but_never_one_that_was_asked_for_before_their_call() -> None:
    async def main() -> None:
        cluster = await started()
        claim = archive_manager(cluster).archive.claim
        store = cluster.store
        before = store.requests["list"]
        await asyncio.gather(*(claim.confirm() for _ in range(50)))
        assert store.requests["list"] - before < 5
        before = store.requests["get"]
        early = asyncio.ensure_future(claim.confirm())
        while store.requests["get"] == before:  # noqa: ASYNC110 - The store has no event for a request.
            await asyncio.sleep(0.0001)
        store.set_fault(StoreFault.DOWN, only=lambda method, _: method == "list")
        with pytest.raises(StoreError, match="is down"):
            await claim.confirm()
        await early

    virtual_time.run(main())


def test_the_next_archive_coordinator_notes_a_deletion_first_and_a_restart_does_not_wait() -> None:
    async def main() -> None:
        cluster = await started(3)
        store = cluster.store.client()
        await create(cluster, "orders")
        await asyncio.sleep(3)
        cluster.store.set_fault(
            StoreFault.DOWN,
            only=lambda method, key: method == "put" and key.startswith("raftlog/deleted/"),
        )
        await ask(cluster, ApiKey.DELETE_TOPICS, {"topics": [{"name": "orders"}], "timeout": 9000})
        (coordinator,) = (
            node_id
            for node_id in cluster.running
            if archive_manager(cluster, node_id).coordinator.is_active
        )
        await cluster.stop(coordinator)
        await asyncio.sleep(PERIOD_S)
        assert "orders" in (await read_state(store, notice=pytest.fail)).image.topics
        cluster.store.set_fault(None)
        await asyncio.sleep(3)
        assert "orders" not in (await read_state(store, notice=pytest.fail)).image.topics
        (note,) = await read_deleted(store, notice=pytest.fail)
        assert (note.topic.name, len(note.topic.partitions), note.head.is_deleted) == (
            "orders",
            2,
            True,
        )
        cluster.start(coordinator)
        await cluster.wait_until_ready()
        async with asyncio.timeout(1):
            assert await verdict(cluster, coordinator) == "owner"
        assert (await read_owner(store)).generation == 1

    virtual_time.run(main())


def test_a_damaged_link_can_be_deleted() -> None:
    async def main() -> None:
        cluster = await started()
        key = link_key((await read_owner(cluster.store.client())).number)
        cluster.store.objects[key] = b"damaged"
        await asyncio.sleep(2 * PERIOD_S)
        with pytest.raises(StoreError, match="delete that object"):
            await verdict(cluster)
        del cluster.store.objects[key]
        assert await verdict(cluster) == "owner"

    virtual_time.run(main())


def test_a_bucket_from_apache_kafka_is_claimed_only_if_the_cluster_knows_all_its_topics() -> None:
    async def main() -> None:
        cluster = SimulatedCluster(nodes=1, voters=1, seed=1, settings=SETTINGS)
        foreign = topic_folder("orders", UUID(int=7)) + "0/segment.log"
        cluster.store.objects[foreign] = b""
        cluster.start(1)
        await cluster.wait_until_ready()
        await create(cluster, "orders")
        assert "is not claimed yet" in await verdict(cluster)
        cluster.store.objects[
            topic_folder("orders", cluster.newest.topics["orders"].topic_id) + "0/segment.log"
        ] = b""
        del cluster.store.objects[foreign]
        await asyncio.sleep(PERIOD_S)
        assert await verdict(cluster) == "owner"

    virtual_time.run(main())


def test_a_deleted_topic_that_was_restored_loses_its_note_and_keeps_its_objects() -> None:
    async def main() -> None:
        cluster = await started()
        await create(cluster, "orders")
        await asyncio.sleep(PERIOD_S)
        note = DeletedTopic(
            Head(cluster_id="old", stamp=Stamp(0, 1, 1), written_ms=0, is_deleted=True),
            cluster.newest.topics["orders"],
            {},
        )
        segment = topic_folder("orders", note.topic.topic_id) + "0/segment.log"
        cluster.store.objects |= {note.key: at_once(encode_note(note)), segment: b""}
        await asyncio.sleep(6 * PERIOD_S)
        assert (note.key in cluster.store.objects, segment in cluster.store.objects) == (
            False,
            True,
        )

    virtual_time.run(main())
