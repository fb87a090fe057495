"""Runs on three machines with two brokers each.

Whole machines are killed or lose power, and no acknowledged record or offset may be lost.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from typing import Final

from raftlog.base.ids import TopicPartition
from raftlog.testing.simulation import virtual_time
from raftlog.testing.simulation.schedule import Fault
from tests.simulation.cluster.checkers import Watch
from tests.simulation.cluster.clients import Admin, Consumer, Gone, Producer
from tests.simulation.cluster.groups import Auditor, LoneConsumer
from tests.simulation.cluster.plans import Plan
from tests.simulation.cluster.simulate import PARTITIONS, RECOVERY_S_MAX, TOPIC, Outcome, Run
from tests.waiting import until

MACHINES: Final = 3
FAULT_EVERY_S: Final = 7.0
DOWN_S: Final = 5.0
# The run keeps all in-sync replicas of a partition on one machine for this time.
ALONE_S: Final = 2.0


def run_machines(seed: int) -> Outcome:
    """Let each machine fail once. Nodes 1 and 4 are on the first one, and so on."""
    rng = random.Random(f"{seed} machines")
    faults = tuple(
        Fault(
            1 + turn * FAULT_EVERY_S + rng.random(),
            rng.choice(("kill", "power loss")),
            DOWN_S,
            (first, first + MACHINES),
        )
        for turn, first in enumerate(rng.sample(range(1, MACHINES + 1), MACHINES))
    )
    plan = Plan(
        seed,
        MACHINES * FAULT_EVERY_S,
        faults,
        nodes=2 * MACHINES,
        voters=MACHINES,
        drifts=(),
        min_isr=2,
        machines=MACHINES,
    )
    return virtual_time.run(MachineRun(plan).run())


class MachineRun(Run):
    async def _run_cluster(self, watch: Watch) -> None:
        loop = asyncio.get_running_loop()
        cluster = self._cluster
        for node_id in cluster.node_ids:
            cluster.start(node_id)
        await cluster.wait_until_ready()
        admin = Admin(*self._client("admin"))
        await admin.create_topic(
            TOPIC, partitions=PARTITIONS, replicas=3, configs={"min.insync.replicas": "2"}
        )
        watching = loop.create_task(watch.run())
        self._tempo.begin(loop.time())
        numbers = range(PARTITIONS)
        clients: list[Producer | LoneConsumer | Auditor] = [
            self._producer(number) for number in numbers
        ]
        clients += [
            LoneConsumer(
                *self._client("consumer"), topic=TOPIC, partition=number, group=f"group-{number}"
            )
            for number in numbers
        ]
        clients.append(
            Auditor(
                *self._client("auditor"),
                groups=[(f"group-{number}", [(TOPIC, number)]) for number in numbers],
            )
        )
        await asyncio.gather(
            self._fail_machines(watch),
            *(client.run(until_s=loop.time() + self._plan.until_s) for client in clients),
        )
        async with asyncio.timeout(RECOVERY_S_MAX):
            await self._move_within_a_machine(admin, watch)
            await asyncio.gather(*(self._write_once(TOPIC, number) for number in numbers))
            await watch.wait_for_metadata()
            await asyncio.gather(
                *(
                    Consumer(*self._client("final"), topic=TOPIC, partition=number).read_to_end()
                    for number in numbers
                )
            )
        watching.cancel()
        await watch.check_end()

    def _producer(self, partition: int) -> Producer:
        return Producer(
            *self._client("producer"), topic=TOPIC, partition=partition, acks=-1, idempotent=True
        )

    async def _fail_machines(self, watch: Watch) -> None:
        """End all processes of one machine after the other.

        Every partition must get a leader on the other machines.
        """
        loop = asyncio.get_running_loop()
        cluster = self._cluster
        begin_s = loop.time()
        for fault in self._plan.faults:
            await asyncio.sleep(max(0.0, begin_s + fault.at_s - loop.time()))
            await asyncio.gather(
                *(
                    cluster.kill(node_id, power_loss=fault.kind == "power loss")
                    for node_id in fault.nodes
                )
            )
            await asyncio.sleep(fault.for_s)
            leaders = {
                partition.leader
                for topic in cluster.newest.topics.values()
                for partition in topic.partitions.values()
            }
            if not leaders <= set(cluster.running):
                watch.problems.append(
                    f"no failover: {fault.for_s} s after the end of nodes {fault.nodes}, "
                    f"the leaders are {sorted(leaders)}"
                )
            for node_id in fault.nodes:
                cluster.start(node_id)
            await cluster.wait_until_whole()

    async def _move_within_a_machine(self, admin: Admin, watch: Watch) -> None:
        """Move a replica from broker 4 to broker 1 while the other replicas are down.

        These two alone must not commit a record.
        """
        cluster = self._cluster
        name = TopicPartition(TOPIC, 0)

        async def move(target: tuple[int, ...], *, isr: set[int]) -> None:
            watch.moves.asked(name, target)
            while (
                state := cluster.newest.topics[TOPIC].partitions[0]
            ).target_replicas != target or set(state.isr) != isr:
                with contextlib.suppress(Gone):
                    await admin.reassign({name: target})
                await admin.pause()

        await move((4, 5, 6), isr={4, 5, 6})
        await asyncio.gather(cluster.kill(5), cluster.kill(6))
        await move((1, 5, 6), isr={1, 4})
        await until(
            lambda: all(
                node.image.offset >= cluster.newest.offset for node in cluster.nodes.values()
            )
        )
        writing = asyncio.gather(
            *(self._producer(0).run(until_s=cluster.loop.time() + ALONE_S) for _ in range(2))
        )
        await asyncio.sleep(ALONE_S)
        cluster.start(5)
        cluster.start(6)
        await writing
        await move((1, 5, 6), isr={1, 5, 6})
        await cluster.wait_until_whole()
