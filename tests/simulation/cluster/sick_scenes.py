"""Scripted runs with default timeouts in which one machine is sick, or all are alike.

Each fault lasts longer than every timeout. The runs judge what the clients see:

    If one machine of three is hung, full or cut off, clients write and read again within 6 s.
    If it is only much slower than the others, it stops setting the pace within 15 s.
    If all machines suffer alike, nothing moves.

The simulation can't block an event loop. So it checks instead that no node flushes on its loop
while it knows that its disk hangs.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import Awaitable, Callable, Iterator
from typing import Final
from unittest import mock

from raftlog.base.environment import Space
from raftlog.node.core.controller.judge import Judge, Verdict
from raftlog.testing.simulation import virtual_time
from raftlog.testing.simulation.simulated_network import LinkQuality
from tests.simulation.cluster import hung_disks
from tests.simulation.cluster.fragile import second_disk
from tests.simulation.cluster.link_runs import (
    HOLD_S,
    LINKS,
    NO_PAUSE_S_MAX,
    PAUSE_S_MAX,
    SECOND_PAUSE_S_MAX,
    DefaultRun,
)
from tests.simulation.cluster.link_scenes import Scene
from tests.simulation.cluster.simulate import TOPIC, Outcome
from tests.waiting import until

SLOW_S_MAX: Final = 15.0
SLOW_FLUSH_S: Final = 0.3
FULL_SPEED_PAUSE_S_MAX: Final = 1.2  # Clients wait between their steps, but for no slow flush.
DURABLE: Final = (*DefaultRun.settings, ("log.flush.interval.messages", "1"))


class SickRun(Scene):
    """An even seed makes the active controller sick, and an odd seed another node."""

    def __init__(self, seed: int, hold_s: float) -> None:
        super().__init__(seed)
        self._role = "a" if seed % 2 else "c"
        self._hold_s = hold_s

    @classmethod
    def of_seed(cls, seed: int, *, hold_s: float = HOLD_S) -> Outcome:
        return virtual_time.run(cls(seed, hold_s).run())

    @property
    def _victim(self) -> int:
        return self._ids[self._role]

    async def _expect_failover(
        self,
        kind: str | None,
        *,
        within_s: float = PAUSE_S_MAX,
        pause_s_max: float = NO_PAUSE_S_MAX,
    ) -> None:
        """Hold a fault that has just begun. It must move partitions once, and cost seconds."""
        began_s = self._cluster.loop.time()
        await asyncio.sleep(within_s)
        faults = [fault.kind for fault in self._cluster.newest.brokers[self._victim].faults]
        if kind is not None and kind not in faults:
            self._report("fault not found", f"node {self._victim} has {faults}, and not {kind}")
        with self._without_failover():
            rest_s = self._hold_s - within_s
            await self._observe("pause after the failover", for_s=rest_s, pause_s_max=pause_s_max)
        self._check_pauses("slow failover", began_s, within_s)

    @contextlib.contextmanager
    def _hanging(self, node_id: int) -> Iterator[None]:
        disk = self._cluster.disks[node_id]
        watch = self._cluster.nodes[node_id].broker.replicas.disks
        usual = disk.on_operation

        def look(operation: str, path: str) -> None:
            # A flush in a thread gets here only after the hang.
            if operation.startswith("sync") and watch.hang is not None:
                self._report("loop blocked", f"node {node_id} flushes {path}")
            usual(operation, path)

        with hung_disks.hanging(self._cluster, node_id):
            with mock.patch.object(disk, "on_operation", look):
                yield
            assert disk.waits(), "nothing has used the disk"

    def _slow(self, node_id: int) -> contextlib.AbstractContextManager[None]:
        return hung_disks.delayed(self._cluster, node_id, lambda _: asyncio.sleep(SLOW_FLUSH_S))

    def _full(self, node_id: int) -> contextlib.AbstractContextManager[object]:
        disk = self._cluster.disks[node_id]
        return mock.patch.object(disk, "space", lambda _path: Space(10**9, 1000))

    @contextlib.contextmanager
    def _small_mtu(self, node_id: int) -> Iterator[None]:
        network = self._cluster.network
        for other in set(self._cluster.node_ids) - {node_id}:
            for link in ((node_id, other), (other, node_id)):
                network.quality_of[link] = LinkQuality(write_bytes_max=1400)
        yield
        network.quality_of.clear()

    @contextlib.contextmanager
    def _starved(self, node_id: int, pause_s: Callable[[], float]) -> Iterator[None]:
        """Let a node run for 10 ms after each pause."""

        async def starve() -> None:
            while True:
                resume = self._cluster.pause(node_id)
                try:
                    await asyncio.sleep(pause_s())
                finally:
                    resume()
                await asyncio.sleep(0.01)

        starving = asyncio.ensure_future(starve())
        yield
        starving.cancel()

    async def _expect_full_speed(self) -> None:
        """Hold a fault that has just begun. After SLOW_S_MAX, no write may wait for the victim."""
        await asyncio.sleep(SLOW_S_MAX)
        faults = [fault.kind for fault in self._cluster.newest.brokers[self._victim].faults]
        if faults != ["slow-node"]:
            self._report("fault not found", f"node {self._victim} has {faults}")
        with self._without_failover():
            await asyncio.sleep(self._hold_s - SLOW_S_MAX)
        for number, partition in self._cluster.newest.topics[TOPIC].partitions.items():
            if self._victim in partition.isr:
                self._report("slow node sets the pace", f"{TOPIC}-{number}: {partition}")

    async def _create_idle_topic(self, *, partitions: int) -> None:
        await self._admin.create_topic("idle", partitions=partitions, replicas=3, configs={})


class HungDisk(SickRun):
    settings = DURABLE

    async def _strike(self) -> None:
        with self._hanging(self._victim):
            await self._expect_failover("hung-disk")
        await self._repair()


class HungDiskAndNewTopic(SickRun):
    """No write waits for the disk. But the voter can't store the new topic."""

    async def _strike(self) -> None:
        watch = self._cluster.nodes[self._victim].broker.replicas.disks
        with self._hanging(self._victim):
            with self._without_failover():
                while watch.hang is None:
                    await self._observe("needless pause", for_s=2, pause_s_max=NO_PAUSE_S_MAX)
            creating = asyncio.ensure_future(self._create_idle_topic(partitions=3))
            await self._expect_failover(None)
            await creating
        await self._repair()


class HungDiskUnderOlderController(SickRun):
    """Nobody would tell a broker without metadata that it was deposed. So its voter continues."""

    settings = (*Scene.settings, ("replica.lag.time.max.ms", "10000"))

    async def _strike(self) -> None:
        cluster = self._cluster
        node = cluster.nodes[self._victim]
        with (
            mock.patch.object(Judge, "judge", lambda *_, **__: Verdict()),
            mock.patch.object(Judge, "wants_reports", lambda *_: False),
            hung_disks.hanging(cluster, self._victim),
        ):
            await until(lambda: not cluster.newest.load(self._victim).leading)
            await asyncio.sleep(1)
            if node.image.load(self._victim).leading:
                self._report("deposed leader not told", f"node {self._victim}")
        await self._repair()


class SlowDisk(SickRun):
    """The slow replica is kept up to date, and steps in when another node dies."""

    settings = DURABLE

    async def _strike(self) -> None:
        with self._slow(self._victim):
            await self._expect_failover(
                "slow-disk", within_s=SLOW_S_MAX, pause_s_max=FULL_SPEED_PAUSE_S_MAX
            )
            await self._cluster.kill(self._ids["b"])
            await self._observe("slow failover", for_s=12, pause_s_max=SECOND_PAUSE_S_MAX)
        self._cluster.start(self._ids["b"])


class StarvedNode(SickRun):
    """One node runs for 10 ms of every 500."""

    settings = DURABLE

    async def _strike(self) -> None:
        with self._starved(self._victim, lambda: 0.49):
            await self._expect_full_speed()
        await self._repair()


class SlowLink(SickRun):
    """All bytes between one node and the others arrive 150 ms late."""

    async def _strike(self) -> None:
        self._set_quality(self._role, LinkQuality(150, 155))
        await self._expect_full_speed()
        self._cluster.network.quality_of.clear()
        await self._repair()


class AllLinksSlow(SickRun):
    async def _strike(self) -> None:
        with self._without_failover():
            for role in "abc":
                self._set_quality(role, LinkQuality(150, 155))
            await asyncio.sleep(self._hold_s)
            self._cluster.network.quality_of.clear()
            await asyncio.sleep(8)


class OverloadedMachine(SickRun):
    """All nodes share a starved machine. The busiest is the slowest, and sometimes stands still."""

    settings = DURABLE

    async def _strike(self) -> None:
        rng = self._admin.rng
        pauses_s = itertools.cycle([*[0.1] * 20, *[0.5] * 16, 3.0])
        with self._without_failover(), contextlib.ExitStack() as machine:
            machine.enter_context(self._starved(self._victim, lambda: next(pauses_s)))
            for node_id in set(self._cluster.node_ids) - {self._victim}:
                machine.enter_context(self._starved(node_id, lambda: rng.uniform(0.04, 0.08)))
            await asyncio.sleep(self._hold_s)


class CrashOnBusyMachine(SickRun):
    """The patience of an overloaded controller is not for a process that has ended."""

    async def _strike(self) -> None:
        cluster = self._cluster
        with contextlib.ExitStack() as machine:
            for node_id in set(cluster.node_ids) - {self._victim}:
                machine.enter_context(self._starved(node_id, lambda: 0.065))
            await asyncio.sleep(4)
            await cluster.kill(self._victim)
            await asyncio.sleep(PAUSE_S_MAX)
            if not cluster.newest.brokers[self._victim].fenced:
                self._report("slow failover", f"node {self._victim} is not fenced")
        cluster.start(self._victim)


class FullDisk(SickRun):
    async def _strike(self) -> None:
        with self._full(self._victim):
            await self._expect_failover("full-disk")
        await self._repair()


class OneOfTwoDisksHangs(SickRun):
    settings = DURABLE
    has_second_disks = True

    async def _strike(self) -> None:
        cluster = self._cluster
        path = second_disk(self._victim)
        works = asyncio.Event()

        def delay(flushed: str) -> Awaitable[object]:
            return works.wait() if f"{flushed}/".startswith(f"{path}/") else asyncio.sleep(0)

        with hung_disks.delayed(cluster, self._victim, delay):
            await self._expect_failover("hung-disk")
            [fault] = cluster.newest.brokers[self._victim].faults
            for topic in cluster.newest.topics.values():
                for number, partition in topic.partitions.items():
                    is_on_bad_disk = partition.directory_of(self._victim) == fault.directory_id
                    if (self._victim in partition.isr) == is_on_bad_disk:
                        self._report("wrong disk blamed", f"{topic.name}-{number}: {partition}")
            works.set()
        await self._repair()


class SmallMtu(SickRun):
    """Heartbeats pass, but neither large records nor the metadata that deposes the node."""

    async def _strike(self) -> None:
        await self._create_idle_topic(partitions=60)
        await self._create_other(replicas=3)
        with self._small_mtu(self._victim):
            await self._write_other(self._role, self._led_by(self._role), size_bytes=5000)
            await self._expect_failover(None)
        await self._repair()


class MissedTopic(SickRun):
    """All links work for small records, but a node does not get the metadata of a new topic."""

    async def _strike(self) -> None:
        with self._small_mtu(self._victim):
            await self._create_idle_topic(partitions=40)
            # An active controller can't commit the topic, and is fenced by its successor.
            await self._expect_failover("stale-metadata" if self._role == "a" else None)
        await self._repair()


class SwitchOutage(SickRun):
    """All links between the nodes fail, and return one after the other."""

    async def _strike(self) -> None:
        cluster = self._cluster
        nodes = cluster.nodes.values()
        with self._without_failover():
            self._block("both", LINKS)
            await asyncio.sleep(8 + self._admin.rng.random())
            cluster.network.heal()
            self._block("both", [link for link in LINKS if self._role in link])
            async with asyncio.timeout(SECOND_PAUSE_S_MAX):
                await until(lambda: any(node.is_active_controller for node in nodes))
            await asyncio.sleep(0.3)
            await self._repair(pause_s_max=PAUSE_S_MAX)


class ShortOutageAfterRestarts(SickRun):
    """The connections that closed at the restarts say nothing about the outage."""

    async def _strike(self) -> None:
        cluster = self._cluster
        for role in "ab":
            await cluster.kill(self._ids[role])
            cluster.start(self._ids[role])
            await self._repair(pause_s_max=PAUSE_S_MAX)
        with self._without_failover():
            self._block("both", LINKS)
            await asyncio.sleep(3)
            await self._repair(pause_s_max=PAUSE_S_MAX)


class AllAlike(SickRun):
    """All disks are slow, then hang, and then are full. They recover one after the other."""

    settings = DURABLE

    async def _strike(self) -> None:
        controller = self._cluster.active_controller()
        with self._without_failover():
            for fault in (self._slow, self._hanging, self._full):
                await self._hold_everywhere(fault)
                await asyncio.sleep(3)
        if self._cluster.active_controller() != controller:
            self._report("needless failover", "of the active controller")

    async def _hold_everywhere(
        self, fault: Callable[[int], contextlib.AbstractContextManager[object]]
    ) -> None:
        faults = [contextlib.ExitStack() for _ in self._cluster.node_ids]
        for held, node_id in zip(faults, self._cluster.node_ids, strict=True):
            held.enter_context(fault(node_id))
        await asyncio.sleep(self._hold_s)
        for held in faults:
            held.close()
            await asyncio.sleep(0.3)


class ShortStalls(SickRun):
    settings = DURABLE

    async def _strike(self) -> None:
        with self._without_failover():
            for _ in range(max(round(self._hold_s / 15), 1)):
                with self._hanging(self._victim):
                    await asyncio.sleep(3)
                await asyncio.sleep(12)


SCENES: Final = tuple(SickRun.__subclasses__())
