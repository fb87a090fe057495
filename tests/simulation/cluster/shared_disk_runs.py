"""Runs on one machine with one disk, on which only leaders flush. Its power fails.

`simulate` has all clients and random faults. A scene cuts the power at one bad moment.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Any, Final
from unittest import mock

from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.apis import ApiKey
from raftlog.node.broker.cluster.controller_channel import ControllerChannel
from raftlog.node.core.metadata.entities import Partition
from raftlog.testing.simulation import virtual_time
from raftlog.testing.simulation.schedule import Fault
from tests.simulation.cluster.checkers import Watch
from tests.simulation.cluster.clients import Admin, Consumer, Gone
from tests.simulation.cluster.plans import FAULTS_UNTIL_S, Plan, plan
from tests.simulation.cluster.simulate import RECOVERY_S_MAX, TOPIC, Outcome, Run

NAME: Final = TopicPartition(TOPIC, 0)
BEFORE_A_CUT: Final = ("kill", "kill leader", "isolate leader", "pause", "restart", "slow link")
CALM_S: Final = 7.0  # The ISRs become complete, so that followers skip flushes again.
LATE_S: Final = 12.0  # Longer than the controller waits for the report of a log.
RECORDS: Final = 8


def simulate(
    seed: int, *, faults_until_s: float = FAULTS_UNTIL_S, windows: bool = False
) -> Outcome:
    drawn = plan(seed, until_s=faults_until_s, windows=windows)
    rng = random.Random(f"{seed} shared disk")
    nodes = range(1, drawn.nodes + 1)
    faults = []
    at_s = rng.uniform(1, 3)
    while at_s < faults_until_s:
        for kind in rng.sample(BEFORE_A_CUT, rng.randint(0, 2)):
            struck = tuple(rng.sample(nodes, 2 if kind == "slow link" else 1))
            faults.append(Fault(at_s, kind, rng.uniform(0.1, 4), struck, rng.random()))
            at_s += rng.choice((0, rng.uniform(0, 4)))
        kind = rng.choice(("power cut", "power cut at an election"))
        late_s = rng.choice((0, 1, LATE_S))
        faults.append(Fault(at_s, kind, late_s, (rng.choice(nodes),), rng.random()))
        at_s += late_s + rng.uniform(0.5, 1.5) * CALM_S
    return run_plan(replace(drawn, faults=tuple(faults), durable=True, shared_disk=True))


def run_plan(drawn: Plan) -> Outcome:
    return virtual_time.run(SharedDiskRun(drawn).run())


class SharedDiskRun(Run):
    settings = (("log.flush.shared.disk", "box"),)


Steps = Callable[["Scene"], Awaitable[None]]


def run_scene(steps: Steps, seed: int, configs: dict[str, str] | None = None) -> Outcome:
    return virtual_time.run(Scene(steps, seed, configs or {}).run())


class Scene(SharedDiskRun):
    """Writes to one partition, takes the steps, starts all nodes, and reads what is left."""

    def __init__(self, steps: Steps, seed: int, configs: dict[str, str]) -> None:
        super().__init__(Plan(seed, 60, (), nodes=3, voters=3, drifts=(), durable=True, min_isr=2))
        self._steps = steps
        self._configs = configs

    @property
    def state(self) -> Partition:
        return self.cluster.newest.topics[TOPIC].partitions[0]

    def flushed_copies(self) -> int:
        logs = [node.logs.get(NAME) for node in self.cluster.nodes.values()]
        return sum(log.flusher.synced_offset == log.log_end_offset for log in logs)

    async def write(self) -> None:
        for _ in range(RECORDS):
            await self._write_once(*NAME)

    async def move(self, target: tuple[int, ...]) -> None:
        self._moves.asked(NAME, target)
        with contextlib.suppress(Gone):
            await self._admin.reassign({NAME: target})

    async def cut_power(self, *, without: int) -> None:
        await self.cluster.cut_power()
        for node_id in set(self.cluster.node_ids) - {without}:
            self.cluster.start(node_id)
        await asyncio.sleep(LATE_S)

    async def start_first(self, node_id: int) -> None:
        """Start all nodes after a cut. This one registers first, and so leaves a full ISR."""
        request = ControllerChannel.request

        async def in_order(channel: Any, api_key: ApiKey, fields: Any, **options: Any) -> Any:
            if api_key is ApiKey.BROKER_REGISTRATION and fields["broker_id"] != node_id:
                while node_id in self.state.isr:
                    await self.cluster.wait_for_image()
            return await request(channel, api_key, fields, **options)

        with mock.patch.object(ControllerChannel, "request", in_order):
            for each in self.cluster.node_ids:
                self.cluster.start(each)
            await asyncio.sleep(CALM_S)

    async def _start_all(self) -> None:
        for node_id in set(self.cluster.node_ids).difference(self.cluster.running):
            self.cluster.start(node_id)
        await self.cluster.wait_until_whole()

    async def _run_cluster(self, watch: Watch) -> None:
        self.cluster = self._cluster
        self._moves = watch.moves
        await self._start_all()
        self._admin = Admin(*self._client("admin"))
        await self._admin.create_topic(TOPIC, partitions=1, replicas=3, configs=self._configs)
        await asyncio.sleep(1)
        await self.write()
        async with asyncio.timeout(RECOVERY_S_MAX):
            await self._steps(self)
            await self._start_all()
            await self._write_once(*NAME)
            await watch.wait_for_metadata()
            await Consumer(*self._client("final"), topic=TOPIC, partition=0).read_to_end()


async def the_leader_is_late(scene: Scene) -> None:
    await scene.cut_power(without=scene.state.leader)


async def the_leader_was_just_killed(scene: Scene) -> None:
    leader = scene.state.leader
    killing = asyncio.ensure_future(scene.cluster.kill(leader))
    await scene.cluster.wait_for_election()
    await scene.cut_power(without=leader)
    await killing


async def the_leader_was_just_removed(scene: Scene) -> None:
    """The only remaining replica is frozen for a moment, so it can't flush at once."""
    cluster = scene.cluster
    retained = min(set(cluster.node_ids) - {scene.state.leader, cluster.active_controller()})
    cluster.loop.call_later(1, cluster.pause(retained))
    moves = asyncio.gather(
        *(scene.move((retained,)) for _ in range(3))
    )  # Some ask the frozen node.
    while scene.state.replicas != (retained,):
        await cluster.wait_for_image()
    await cluster.cut_power()
    await moves
