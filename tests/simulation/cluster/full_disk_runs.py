"""Runs in which the producers fill disks, and an operator later makes room. With planted bugs."""

from __future__ import annotations

import asyncio
from typing import Any, Final
from unittest import mock

from raftlog.base.environment import Space
from raftlog.node.broker.replication.disks import full_disk
from raftlog.node.broker.replication.disks.full_disk import FullDisks
from raftlog.testing.simulation.memory_files import MemoryFiles
from tests.simulation.cluster.clients import Consumer, Producer
from tests.simulation.cluster.overload_runs import NODES, VICTIM, OverloadRun
from tests.simulation.cluster.planting import mutant
from tests.simulation.cluster.simulate import TOPIC

DISK_BYTES: Final = 10_000
ROOM_BYTES: Final = 1200  # A little more than the margin.
FULL_S: Final = 15.0
RESUME_S_MAX: Final = 5.0


class SmallDisk:
    """Lets a disk report little room, which only the records of TOPIC use up."""

    def __init__(self, files: MemoryFiles, directory: str) -> None:
        self._files = files
        self._directory = directory
        self.limit_bytes = self._used_bytes() + ROOM_BYTES
        files.space = lambda path: Space(DISK_BYTES, max(self.free_bytes(), 0))

    def free_bytes(self) -> int:
        return self.limit_bytes - self._used_bytes()

    def _used_bytes(self) -> int:
        folders = (f"{self._directory}/{TOPIC}-{number}" for number in range(NODES))
        return sum(
            self._files.size(f"{folder}/{name}")
            for folder in folders
            for name in self._files.list(folder)
            if name.endswith(".log")
        )


class FullDiskRun(OverloadRun):
    """One of four machines fills. It must stop in time, and all partitions must stay in use."""

    until_s = 24.0
    full_nodes: tuple[int, ...] = (VICTIM,)

    async def _strike(self) -> None:
        disks = [SmallDisk(self._cluster.disks[each], f"/node-{each}") for each in self.full_nodes]
        await asyncio.sleep(FULL_S)
        for number in range(NODES):
            await Consumer(*self._client("final"), topic=TOPIC, partition=number).read_to_end()
            if len(disks) == 1:
                await self._write_once(TOPIC, number)
        for disk in disks:
            if disk.free_bytes() < 0:
                self._report("disk overrun", f"{-disk.free_bytes()} bytes had no room")
            disk.limit_bytes += 1 << 30
        await asyncio.sleep(RESUME_S_MAX)
        if any(node.logs.directories[0].is_full for node in self._cluster.nodes.values()):
            raise TimeoutError("a disk with room still counts as full")


class AllDisksFullRun(FullDiskRun):
    """Nobody has room. Reads must continue, and writes must return by themselves."""

    full_nodes = tuple(range(1, NODES + 1))

    async def _strike(self) -> None:
        # Followers that pause do not hold this producer back.
        hasty = Producer(*self._client("hasty"), topic=TOPIC, partition=0, acks=1, idempotent=False)
        await asyncio.gather(super()._strike(), hasty.run(until_s=self.until_s))


@mutant("a leader takes records although its disk is full", own_run=AllDisksFullRun.of_seed)
def full_disk_ignored() -> Any:
    return mock.patch.object(FullDisks, "require_room", lambda *_: None)


@mutant("a follower takes records although its disk is full", own_run=FullDiskRun.of_seed)
def full_disk_follows() -> Any:
    return mock.patch.object(FullDisks, "may_follow", lambda *_: True)


@mutant("a disk that was full refuses records for ever", own_run=AllDisksFullRun.of_seed)
def full_for_ever() -> Any:
    return mock.patch.object(full_disk, "RESUME_FACTOR", 1 << 40)
