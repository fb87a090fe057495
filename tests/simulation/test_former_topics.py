"""A topic is deleted and created again. Then a file of the former topic comes back."""

from __future__ import annotations

import asyncio
import functools

import pytest

from raftlog.base.protocol.apis import ApiKey
from raftlog.node.network.peers import PeerConnection
from raftlog.node.storage.side_files import checkpoints
from raftlog.testing.simulation import virtual_time
from tests.simulation.damage.lived import (
    COMPACTED,
    PLAIN,
    START_OFFSET,
    Cluster,
    Disk,
    Lived,
    lived,
)
from tests.waiting import until

pytestmark = pytest.mark.failover

IDENTITY = f"{PLAIN}/{checkpoints.PARTITION_METADATA}"
FILES = [
    checkpoints.LOG_STARTS,
    checkpoints.RECOVERY_POINTS,
    checkpoints.HIGH_WATERMARKS,
    f"{PLAIN}/{checkpoints.LEADER_EPOCHS}",
    IDENTITY,
]


@functools.cache
def created_again() -> Lived:
    """The new log ends between the start and the end of the former one."""
    before = lived(1)

    async def main() -> Lived:
        cluster = await started(before, before.disks[1])
        # All these clusters have one seed, so their first processes choose the same ids.
        await cluster.stop_all()
        await cluster.start_all()
        await until(cluster.is_settled)
        peer = await PeerConnection.open(
            cluster.network.view("test"),
            "127.0.0.1",
            cluster.bootstrap_ports()[0],
            client_id="test",
            timeout_ms=5000,
        )
        names = [PLAIN.topic, COMPACTED.topic]
        await peer.request(
            ApiKey.DELETE_TOPICS,
            {"topic_names": names, "timeout": 5000},
            version=5,
            timeout_ms=10_000,
        )
        peer.close()
        await cluster.create_topics()
        await cluster.write(PLAIN, 5)
        view = await cluster.view(1, PLAIN)
        assert START_OFFSET < view.end_offset < before.views[PLAIN].end_offset
        await cluster.stop_all()
        return Lived({1: cluster.disk(1)}, before.disks, {PLAIN: view}, cluster.loop.time())

    return virtual_time.run(main())


async def started(before: Lived, disk: Disk) -> Cluster:
    cluster = Cluster(1)
    await asyncio.sleep(before.time_s)
    cluster.put_disk(1, disk)
    await cluster.start_all()
    return cluster


def is_of_log(path: str) -> bool:
    return path.startswith(f"/node-1/{PLAIN}/")


@pytest.mark.parametrize("is_killed", [False, True], ids=["stopped", "killed"])
@pytest.mark.parametrize("file", FILES)
def test_a_file_of_the_former_topic_is_built_again(file: str, is_killed: bool) -> None:
    before = created_again()
    path = f"/node-1/{file}"
    disk = {**before.disks[1], path: before.older_disks[1][path]}
    if is_killed:
        del disk[f"/node-1/{checkpoints.CLEAN_SHUTDOWN}"]

    async def main() -> None:
        cluster = await started(before, disk)
        for _ in range(2):
            await until(cluster.is_settled)
            assert await cluster.view(1, PLAIN) == before.views[PLAIN]
            report = await cluster.scrub(1)
            assert [(repair.outcome, repair.path) for repair in report.disks[0].repairs] == [
                ("rebuilt", path)
            ]
            await cluster.stop_all()
            await cluster.start_all()

    virtual_time.run(main())


def test_a_whole_log_of_the_former_topic_is_not_taken_for_the_new_one() -> None:
    before = created_again()
    disk = {path: content for path, content in before.disks[1].items() if not is_of_log(path)}
    disk |= {path: content for path, content in before.older_disks[1].items() if is_of_log(path)}

    async def main() -> None:
        cluster = await started(before, disk)
        await asyncio.sleep(10)
        assert cluster.log(1, PLAIN).log_end_offset == 0
        assert not cluster.broker(1).replicas.is_leader(PLAIN)  # The new topic's records are gone.
        assert any(name.endswith("-stray") for name in cluster.disks[1].list("/node-1"))

    virtual_time.run(main())


def test_an_operator_can_give_a_log_to_the_new_topic() -> None:
    before = created_again()
    disk = {path: content for path, content in before.disks[1].items() if not is_of_log(path)}
    disk |= {
        path: content
        for path, content in before.older_disks[1].items()
        if is_of_log(path) or path.removeprefix("/node-1/") in FILES
    }
    disk[f"/node-1/{IDENTITY}"] = before.disks[1][f"/node-1/{IDENTITY}"]

    async def main() -> None:
        cluster = await started(before, disk)
        for _ in range(2):
            await until(lambda: cluster.broker(1).replicas.is_leader(PLAIN))
            log = cluster.log(1, PLAIN)
            assert (log.local_start_offset, log.log_end_offset) == (
                START_OFFSET,
                lived(1).views[PLAIN].end_offset,
            )
            await cluster.stop_all()
            await cluster.start_all()

    virtual_time.run(main())
