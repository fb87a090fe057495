"""Runs in which one machine is overloaded.

Its disk hangs or is slow, it is starved of CPU, or it runs out of descriptors or memory.

Nothing else goes wrong meanwhile, so the checks can be exact. Clients write and read as in other
runs.
"""

from __future__ import annotations

import asyncio
import contextlib
import struct
from collections.abc import Callable
from typing import Final
from unittest import mock

from raftlog.node.core.controller.judge import Judge
from raftlog.testing.simulation import virtual_time
from tests.simulation.cluster import hung_disks
from tests.simulation.cluster.checkers import Watch
from tests.simulation.cluster.clients import Admin, Consumer, Producer
from tests.simulation.cluster.hung_disks import HANG_S, LOOK_EVERY_S
from tests.simulation.cluster.plans import Plan
from tests.simulation.cluster.simulate import RECOVERY_S_MAX, TOPIC, Outcome, Run

NODES: Final = 4
VICTIM: Final = 4  # Only a broker.
IDLE: Final = "idle"
ALONE: Final = "alone"  # It has one replica.
SETTLE_S: Final = 6.0  # Longer than the interval of checkpoints, each of which needs the disk.
PAUSE_S: Final = 3.0
SHORT_PAUSE_S: Final = 0.7
CONNECTIONS_MAX: Final = 64
BUDGET_BYTES: Final = 512 * 1024
LARGE_BYTES: Final = 100_000
CROWD_S_MAX: Final = 30.0


class OverloadRun(Run):
    """Each node leads one partition of each topic. `_strike` injects the faults."""

    until_s = 60.0  # Clients write for this long.

    @classmethod
    def of_seed(cls, seed: int) -> Outcome:
        """Every second seed has a durable cluster."""
        plan = Plan(seed, cls.until_s, (), nodes=NODES, voters=3, drifts=(), durable=seed % 2 == 0)
        return virtual_time.run(cls(plan).run())

    async def _strike(self) -> None:
        raise NotImplementedError

    async def _run_cluster(self, watch: Watch) -> None:
        cluster = self._cluster
        cluster.connections_max = CONNECTIONS_MAX
        for node_id in cluster.node_ids:
            cluster.start(node_id)
        await cluster.wait_until_ready()
        admin = Admin(*self._client("admin"))
        await admin.create_topic(
            TOPIC, partitions=NODES, replicas=3, configs={"min.insync.replicas": "2"}
        )
        await admin.create_topic(IDLE, partitions=NODES, replicas=3, configs={})
        await admin.create_topic(ALONE, partitions=NODES, replicas=1, configs={})
        watching = cluster.loop.create_task(watch.run())
        self._tempo.begin(cluster.loop.time())
        producers = [
            Producer(
                *self._client("producer"), topic=TOPIC, partition=number, acks=-1, idempotent=True
            )
            for number in range(NODES)
        ]
        writing = asyncio.gather(
            *(producer.run(until_s=cluster.loop.time() + self.until_s) for producer in producers)
        )
        await asyncio.sleep(SETTLE_S)
        await self._strike()
        async with asyncio.timeout(RECOVERY_S_MAX):
            await writing
            await cluster.wait_until_whole()
            await asyncio.gather(*(self._write_once(TOPIC, number) for number in range(NODES)))
            await watch.wait_for_metadata()
            await asyncio.gather(
                *(
                    Consumer(*self._client("final"), topic=TOPIC, partition=number).read_to_end()
                    for number in range(NODES)
                )
            )
        watching.cancel()
        await watch.check_end()

    async def _holds(self, condition: Callable[[], object], *, for_s: float) -> bool:
        """Wait for `for_s`. Return False as soon as the condition is false."""
        for _ in range(round(for_s / LOOK_EVERY_S)):
            await asyncio.sleep(LOOK_EVERY_S)
            if not condition():
                return False
        return True

    def _report(self, checker: str, problem: str) -> None:
        self._cluster.failures.append(f"{checker}: at {self._cluster.loop.time():.3f} s {problem}")

    def _leaders(self, topic: str) -> list[tuple[int, int]]:
        """Return the leader and the leader epoch of each partition."""
        return [
            (each.leader, each.leader_epoch)
            for each in self._cluster.newest.topics[topic].partitions.values()
        ]


class HungDiskRun(OverloadRun):
    """The broker must leave in time, stay out, keep what only it has, and come back."""

    until_s = 30.0

    async def _strike(self) -> None:
        cluster = self._cluster
        alone = self._leaders(ALONE)
        with hung_disks.hanging(cluster, VICTIM):
            await self._holds(lambda: not cluster.disks[VICTIM].waits(), for_s=SETTLE_S)
            assert cluster.disks[VICTIM].waits(), "nothing has used the disk"
            await hung_disks.check_resignation(cluster, VICTIM, within_s=HANG_S + 2)
            idle = self._leaders(IDLE)
            if not await self._holds(
                lambda: (
                    not hung_disks.shared_partitions(cluster, VICTIM)
                    and self._leaders(IDLE) == idle
                ),
                for_s=SETTLE_S,
            ):
                self._report("hung disk is back in sync", f"node {VICTIM}")
            self._check_only_replicas(before=alone, after=self._leaders(ALONE))

    def _check_only_replicas(
        self, *, before: list[tuple[int, int]], after: list[tuple[int, int]]
    ) -> None:
        if after != before:
            self._report("only replica resigned", f"from {before} to {after}")


class UnjudgedHangRun(HungDiskRun):
    """The same under a controller that does not judge disks, like one of Apache Kafka.

    The broker is fenced at its own request, and returns for the partitions that only it has.
    """

    def _check_only_replicas(
        self, *, before: list[tuple[int, int]], after: list[tuple[int, int]]
    ) -> None:
        # The fencing and the return each begin a leader epoch.
        expected = [(leader, epoch + 2 * (leader == VICTIM)) for leader, epoch in before]
        if after != expected:
            self._report("not fenced once", f"from {before} to {after}")

    async def _strike(self) -> None:
        with (
            mock.patch.object(Judge, "_disk_fault", lambda *_: None),
            mock.patch.object(Judge, "wants_reports", lambda *_: False),
        ):
            await super()._strike()


class StuckQuorumRun(OverloadRun):
    """Voters start on hung disks. One of them leaves the ISR. With two, nothing can change."""

    until_s = 1.0

    async def _strike(self) -> None:
        cluster = self._cluster
        with contextlib.ExitStack() as hangs:
            for node_id, is_stuck in ((1, False), (2, True)):
                hangs.enter_context(hung_disks.hanging(cluster, node_id))
                await cluster.kill(node_id)
                cluster.start(node_id)
                await asyncio.sleep(1)
                assert hung_disks.is_quorum_stuck(cluster) == is_stuck
                await hung_disks.check_resignation(cluster, node_id, within_s=HANG_S)


class SlowDiskRun(OverloadRun):
    """Neither a slow disk nor a pause of the process is a hang."""

    async def _strike(self) -> None:
        cluster = self._cluster

        def delay_s(path: str) -> float:
            # The node's own syncs have much to write.
            return 1.0 if "probe" in path else 1.5 * HANG_S

        with hung_disks.delayed(cluster, VICTIM, lambda path: asyncio.sleep(delay_s(path))):
            if not await self._holds(self._is_trusted, for_s=2 * HANG_S):
                self._report("slow disk taken for hung", f"node {VICTIM}")
        await cluster.wait_until_whole()
        await self._holds(cluster.disks[VICTIM].waits, for_s=2 * HANG_S)
        with hung_disks.hanging(cluster, VICTIM):
            await self._holds(lambda: not cluster.disks[VICTIM].waits(), for_s=SETTLE_S)
            resume = cluster.pause(VICTIM)
            await asyncio.sleep(HANG_S)
            resume()
            if not await self._holds(self._is_trusted, for_s=2):
                self._report("pause taken for a hung disk", f"node {VICTIM}")

    def _is_trusted(self) -> bool:
        broker = self._cluster.nodes[VICTIM].broker
        return broker is not None and broker.replicas.health().hung_disk is None


class StarvedRun(OverloadRun):
    """A broker that is late again and again is fenced once for each kind of delay.

    Others are replaced as soon as ever.
    """

    until_s = 45.0

    async def _strike(self) -> None:
        cluster = self._cluster
        for pause_s, resets in ((PAUSE_S, False), (SHORT_PAUSE_S, True)):
            fencings = [await self._is_fenced_in_pause(pause_s, resets=resets) for _ in range(3)]
            if any(fencings[1:]):
                self._report("fenced again", f"node {VICTIM} in pauses of {pause_s} s: {fencings}")
        healthy = next(
            node_id for node_id in cluster.voters if node_id != cluster.active_controller()
        )
        for power_loss, limit_s in ((False, 0.5), (True, 2.5)):
            await cluster.kill(healthy, power_loss=power_loss)
            if await self._holds(lambda: not cluster.newest.brokers[healthy].fenced, for_s=limit_s):
                self._report(
                    "slow failover", f"node {healthy} still counts {limit_s} s after its end"
                )
            cluster.start(healthy)
            await cluster.wait_until_whole()

    async def _is_fenced_in_pause(self, pause_s: float, *, resets: bool) -> bool:
        cluster = self._cluster
        resume = cluster.pause(VICTIM)
        if resets:
            cluster.network.break_connections(VICTIM, cluster.active_controller())
        await asyncio.sleep(pause_s)
        is_fenced = cluster.newest.brokers[VICTIM].fenced
        resume()
        await asyncio.sleep(1)
        await cluster.wait_until_whole()
        return is_fenced


class CutOffLeaderRun(OverloadRun):
    """Followers that can't reach their leader report that to the doctor, only while it lasts."""

    until_s = 10.0

    async def _strike(self) -> None:
        cluster = self._cluster
        follower = next(
            node_id
            for node_id in cluster.voters
            if node_id != cluster.active_controller() and self._follows(node_id)
        )
        replicas = cluster.nodes[follower].broker.replicas
        cluster.network.cut(follower, VICTIM)
        if await self._holds(lambda: VICTIM not in replicas.health().unreachable_leaders, for_s=40):
            self._report("unreachable leader not reported", f"by node {follower}")
        cluster.network.join(())
        if await self._holds(lambda: replicas.health().unreachable_leaders, for_s=10):
            self._report("reachable leader reported", f"by node {follower}")

    def _follows(self, node_id: int) -> bool:
        partitions = self._cluster.newest.topics[TOPIC].partitions.values()
        return any(each.leader == VICTIM and node_id in each.replicas for each in partitions)


class FloodedRun(OverloadRun):
    """A client leaks connections to all listeners.

    They stay within the limit, and a restarted broker still gets through.
    """

    until_s = 20.0

    async def _strike(self) -> None:
        cluster = self._cluster
        leak = cluster.network.view("leak")
        leaked = []
        for node_id in cluster.voters:
            for port in cluster.nodes[node_id].ports.values():
                for _ in range(CONNECTIONS_MAX):
                    with contextlib.suppress(OSError):
                        transport, _ = await leak.connect(asyncio.Protocol, "127.0.0.1", port)
                        leaked.append(transport)
        await asyncio.sleep(1)
        for node_id in cluster.voters:
            node = cluster.nodes[node_id]
            count = sum(
                listener.connections
                for role in (node.broker, node.controller)
                for listener in role.listeners.values()
            )
            if count > CONNECTIONS_MAX:
                self._report("too many connections", f"node {node_id} has {count}")
        await cluster.kill(VICTIM)
        await asyncio.sleep(1)
        cluster.start(VICTIM)
        if await self._holds(lambda: not cluster.is_whole(), for_s=SETTLE_S):
            self._report("node locked out", f"node {VICTIM} is not in sync again")
        for transport in leaked:
            transport.close()


class CrowdedRun(OverloadRun):
    """Clients with large batches share a tiny budget with clients that send half a request.

    Each of the first kind gets through, and the budget is neither overdrawn nor leaked.
    """

    until_s = 15.0
    settings = (("queued.max.request.bytes", str(BUDGET_BYTES)), ("log.segment.bytes", "1048576"))

    async def _strike(self) -> None:
        cluster = self._cluster
        stuck = cluster.network.view("stuck")
        transports = []
        budgets = []
        for node in cluster.nodes.values():
            listener = next(iter(node.broker.listeners.values()))
            budgets.append(listener._budget)
            for _ in range(6):
                transport, _ = await stuck.connect(asyncio.Protocol, "127.0.0.1", listener.port)
                transport.write(struct.pack(">i", LARGE_BYTES) + bytes(LARGE_BYTES // 2))
                transports.append(transport)
        await asyncio.sleep(0.2)
        assert all(budget.is_short for budget in budgets), "the stuck clients hold no memory"

        crowd = asyncio.gather(*(self._write_and_read(number % NODES) for number in range(12)))
        if not await self._holds(
            lambda: all(budget.used_bytes <= 2 * BUDGET_BYTES for budget in budgets), for_s=2
        ):
            self._report("memory unbounded", "a budget is overdrawn")
        _, starved = await asyncio.wait([crowd], timeout=CROWD_S_MAX)
        if starved:
            self._report("client starved", "a client with large batches does not get through")
            crowd.cancel()
        for transport in transports:
            transport.close()
        if await self._holds(lambda: any(budget.used_bytes for budget in budgets), for_s=SETTLE_S):
            self._report("memory leaked", "a budget is in use without a large request")

    async def _write_and_read(self, partition: int) -> None:
        producer = Producer(
            *self._client("large"), topic=TOPIC, partition=partition, acks=-1, idempotent=True
        )
        producer.padding_bytes = LARGE_BYTES
        for _ in range(4):
            producer.acknowledged = 0
            await producer.send_until_acknowledged()
        await Consumer(*self._client("reader"), topic=TOPIC, partition=partition).read_to_end()
