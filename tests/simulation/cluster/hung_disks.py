"""A disk whose syncs do not return, or return late.

Only operations off the event loop wait. A blocking one would freeze the process: that is a pause.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterator
from typing import Final

from raftlog.base.errors import StorageError
from raftlog.base.ids import TopicPartition
from tests.simulation.cluster.fragile import FragileCluster

LOOK_EVERY_S: Final = 0.1
HANG_S: Final = 10.0  # What the manual states for the simulation's replica.lag.time.max.ms.


@contextlib.contextmanager
def delayed(
    cluster: FragileCluster, node_id: int, delay: Callable[[str], Awaitable[object]]
) -> Iterator[None]:
    """Let each sync of a node wait for `delay`, which gets the path."""
    disk = cluster.disks[node_id]

    async def wait(path: str) -> None:
        process = cluster.nodes.get(node_id)
        await delay(path)
        if cluster.nodes.get(node_id) is not process:
            raise StorageError(f"can't sync {path}: this node was killed")

    disk.sync_delay = wait
    try:
        yield
    finally:
        disk.sync_delay = None


@contextlib.contextmanager
def hanging(cluster: FragileCluster, node_id: int) -> Iterator[None]:
    """Let no sync of a node return."""
    works = asyncio.Event()
    try:
        with delayed(cluster, node_id, lambda _path: works.wait()):
            yield
    finally:
        works.set()
        cluster.note(f"the disk of node {node_id} works again")


def shared_partitions(cluster: FragileCluster, node_id: int) -> list[TopicPartition]:
    """Return the partitions whose ISR has this node and another one."""
    return [
        TopicPartition(name, number)
        for name, topic in sorted(cluster.newest.topics.items())
        for number, partition in topic.partitions.items()
        if node_id in partition.isr and len(partition.isr) > 1
    ]


def is_quorum_stuck(cluster: FragileCluster) -> bool:
    """Return True if so many voters have a hung disk that no majority is left.

    A voter's metadata log is on that disk. Nothing can change an ISR until one of the hangs ends.
    """
    hung = {node_id for node_id in cluster.voters if cluster.disks[node_id].waits()}
    return 2 * len(hung) >= len(cluster.voters)


async def check_resignation(cluster: FragileCluster, node_id: int, *, within_s: float) -> None:
    """Wait until a node with a hung disk has left each shared ISR, or report that it stays."""
    try:
        async with asyncio.timeout(within_s):
            while cluster.disks[node_id].waits() and shared_partitions(cluster, node_id):
                if is_quorum_stuck(cluster):
                    return
                await asyncio.sleep(LOOK_EVERY_S)
    except TimeoutError:
        names = ", ".join(map(str, shared_partitions(cluster, node_id)))
        cluster.failures.append(
            f"hung disk stays in sync: at {cluster.loop.time():.3f} s node {node_id}, in {names}"
        )
