"""Short runs in which a wrong clock meets a cluster at a bad moment.

Each run writes records and commits an offset first. Neither may expire early.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final

from raftlog.base.ids import GROUP_METADATA_TOPIC, TopicPartition
from raftlog.base.protocol.clocks import ClockReport
from raftlog.node.core.coordinators.groups.offsets import CommitRequest, TopicOffset
from raftlog.node.storage.log.log import Log
from raftlog.testing.simulation import virtual_time
from tests.simulation.cluster import clocks
from tests.simulation.cluster.checkers import Watch
from tests.simulation.cluster.clients import Admin, Producer
from tests.simulation.cluster.plans import DAY_MS, Plan
from tests.simulation.cluster.simulate import Outcome, Run
from tests.waiting import until

TOPIC: Final = "orders"
ORDERS: Final = TopicPartition(TOPIC, 0)
GROUP: Final = "billing"
MONTH_MS: Final = 30 * DAY_MS
CHECKED_S: Final = 1.5  # All checks for expiry run at least once in this time.
SCENE_S_MAX: Final = 60.0
NOT_EXPIRED: Final = "expires late"


class ClockRun(Run):
    settings = (
        ("log.retention.check.interval.ms", "500"),
        ("offsets.retention.check.interval.ms", "500"),
        ("offsets.topic.num.partitions", "1"),
        ("auto.leader.rebalance.enable", "false"),
    )

    def __init__(self, plan: Plan, play: Callable[[ClockRun], Awaitable[None]]) -> None:
        super().__init__(plan)
        self._play = play

    async def _run_cluster(self, watch: Watch) -> None:
        self.cluster = cluster = self._cluster
        self.problems = watch.problems
        await self.start(*cluster.node_ids)
        configs = {"message.timestamp.type": "LogAppendTime"}
        replicas = self._plan.machines or len(cluster.node_ids)
        await Admin(*self._client("admin")).create_topic(
            TOPIC, partitions=1, replicas=replicas, configs=configs
        )
        await cluster.nodes[1].broker.auto_topics.ensure(GROUP_METADATA_TOPIC)
        await self.write()
        await self._commit()
        self.watching = cluster.loop.create_task(
            clocks.ClockWatch(cluster, self._plan, self.problems.append).run()
        )
        async with asyncio.timeout(SCENE_S_MAX):
            await self._play(self)
        if not self.watching.cancel() and not self.watching.cancelled():
            self.watching.result()  # A checker that has raised must fail the run.

    async def start(self, *node_ids: int) -> None:
        for node_id in node_ids:
            self.cluster.start(node_id)
        await self.cluster.wait_until_ready()

    async def stop(self, *node_ids: int) -> None:
        await asyncio.gather(*map(self.cluster.stop, node_ids))

    def set_clocks(self, ahead_ms: int, *node_ids: int) -> None:
        for node_id in node_ids:
            self.cluster.clocks[node_id].skew_ms = ahead_ms

    async def write(self) -> None:
        producer = Producer(
            *self._client("producer"), topic=TOPIC, partition=0, acks=-1, idempotent=False
        )
        await producer.send_until_acknowledged()

    def leader(self, topic: str = TOPIC) -> int:
        return self.cluster.newest.topics[topic].partitions[0].leader

    def logs(self) -> dict[int, Log]:
        found = {node_id: node.logs.get(ORDERS) for node_id, node in self.cluster.nodes.items()}
        return {node_id: log for node_id, log in found.items() if log is not None}

    def report(self, node_id: int) -> ClockReport:
        return self.cluster.nodes[node_id].clocks.report()

    async def _commit(self) -> None:
        offsets = (TopicOffset(TOPIC, 0, 1, -1, ""),)
        request = CommitRequest(
            member_id="", group_instance_id=None, generation=-1, offsets=offsets
        )
        groups = self.cluster.nodes[self.leader(GROUP_METADATA_TOPIC)].broker.coordinators
        await groups.ready(GROUP)
        await groups.decide(GROUP, lambda shard, context: shard.commit(GROUP, request, context))

    async def check_nothing_expired(self) -> None:
        await until(
            lambda: {self.leader(), self.leader(GROUP_METADATA_TOPIC)} <= set(self.cluster.running)
        )
        await self.write()
        await asyncio.sleep(CHECKED_S)
        for node_id, log in self.logs().items():
            if log.local_start_offset:
                self.problems.append(f"{clocks.EXPIRES_EARLY}: node {node_id} has deleted records")
        groups = self.cluster.nodes[self.leader(GROUP_METADATA_TOPIC)].broker.coordinators
        await groups.ready(GROUP)
        if GROUP not in groups.shard(GROUP).group_ids:
            self.problems.append(f"{clocks.EXPIRES_EARLY}: the group's offset is gone")

    def check_times_of_the_log(self) -> None:
        """The last record and its file have the right time, on all replicas.

        Call it soon after a write.
        """
        for node_id, log in self.logs().items():
            segment = log.segments.active
            for time_ms in (
                segment.newest_ms(),
                self.cluster.disks[node_id].modified_ms(segment.path()),
            ):
                if abs(time_ms - clocks.right_ms()) > clocks.ERROR_MS_MAX:
                    self.problems.append(f"{clocks.WRONG_TIMESTAMPS}: in the log of node {node_id}")

    async def lead_all(self, node_id: int) -> None:
        """Restart the other nodes, so that this one leads the topic and the group."""
        await self.cluster.wait_until_whole()
        others = [other for other in self.cluster.node_ids if other != node_id]
        for other in others:
            await self.stop(other)
        await self.start(*others)
        await self.cluster.wait_until_whole()
        assert self.leader() == self.leader(GROUP_METADATA_TOPIC) == node_id


async def starts_wrong_and_leads(run: ClockRun, ahead_ms: int) -> None:
    wrong = run.cluster.newest.topics[TOPIC].partitions[0].replicas[0]
    await run.stop(wrong)
    run.set_clocks(ahead_ms, wrong)
    await run.start(wrong)
    await run.lead_all(wrong)
    await run.check_nothing_expired()
    run.check_times_of_the_log()
    for node_id in run.cluster.running:
        await until(lambda node_id=node_id: run.report(node_id).ahead_ms.keys() == {wrong})


async def active_controller_is_set(run: ClockRun, ahead_ms: int) -> None:
    run.set_clocks(ahead_ms, run.cluster.active_controller())
    await run.check_nothing_expired()
    run.check_times_of_the_log()


async def is_set_without_a_quorum(run: ClockRun, ahead_ms: int) -> None:
    await run.stop(2, 3)
    run.set_clocks(ahead_ms, 1)
    await asyncio.sleep(CHECKED_S)
    await run.start(2)
    await run.check_nothing_expired()
    run.check_times_of_the_log()


async def starts_wrong_while_one_is_down(run: ClockRun, ahead_ms: int) -> None:
    down = run.cluster.active_controller()  # The next one has never seen its vote.
    wrong = down % 3 + 1
    await run.stop(down)
    await until(run.cluster.active_controller)
    await run.stop(wrong)
    run.set_clocks(ahead_ms, wrong)
    await run.start(wrong)
    await run.check_nothing_expired()
    run.check_times_of_the_log()


async def two_of_three_start_and_disagree(run: ClockRun, ahead_ms: int) -> None:
    await run.stop(1, 2, 3)
    run.set_clocks(ahead_ms, 1)
    await run.start(1, 2)
    await asyncio.sleep(CHECKED_S)
    await run.start(3)
    await until(lambda: all(run.report(node_id).is_confirmed for node_id in run.cluster.running))
    await run.check_nothing_expired()


async def wrong_machine_has_most_nodes(run: ClockRun, ahead_ms: int) -> None:
    """Nodes 1, 4 and 7 are on the first machine. Of the others, only 2 and 3 run."""
    await run.stop(5)
    await run.stop(6)
    await run.stop(1, 2, 3, 4, 7)
    run.set_clocks(ahead_ms, 1, 4, 7)
    await run.start(1, 2, 3, 4, 7)
    await asyncio.sleep(CHECKED_S)


async def only_controller_starts_wrong(run: ClockRun, ahead_ms: int) -> None:
    """The other brokers vote a little later than its own broker is ready."""
    await run.stop(1, 2, 3)
    run.set_clocks(ahead_ms, 1)
    run.cluster.start(1)
    await asyncio.sleep(1)
    await run.start(2, 3)
    await run.check_nothing_expired()


async def single_node_starts_ahead_twice(run: ClockRun) -> None:
    await run.stop(1)
    run.set_clocks(MONTH_MS, 1)
    run.watching.cancel()  # Nothing can correct its timestamps.
    await run.start(1)
    await run.check_nothing_expired()
    await run.cluster.kill(1)
    await run.start(1)
    await run.check_nothing_expired()


async def all_start_a_month_later(run: ClockRun) -> None:
    run.watching.cancel()
    await run.stop(1, 2, 3)
    run.set_clocks(MONTH_MS, 1, 2, 3)
    await run.start(1, 2, 3)
    await run.cluster.wait_until_whole()
    await asyncio.sleep(2 * CHECKED_S)
    if not all(log.local_start_offset for log in run.logs().values()):
        run.problems.append(
            f"{NOT_EXPIRED}: three machines agree on the time, but old records stay"
        )


@dataclass(frozen=True, slots=True)
class Scene:
    play: Callable[[ClockRun], Awaitable[None]]
    nodes: int = 3
    voters: int = 3
    machines: int = 0


def _both_ways(play: Callable[[ClockRun, int], Awaitable[None]], **shape: int) -> dict[str, Scene]:
    return {
        f"{play.__name__}, ahead": Scene(lambda run: play(run, MONTH_MS), **shape),
        f"{play.__name__}, behind": Scene(lambda run: play(run, -MONTH_MS), **shape),
    }


SCENES: Final = {
    **_both_ways(starts_wrong_and_leads),
    **_both_ways(active_controller_is_set),
    **_both_ways(is_set_without_a_quorum),
    **_both_ways(starts_wrong_while_one_is_down),
    **_both_ways(two_of_three_start_and_disagree),
    **_both_ways(wrong_machine_has_most_nodes, nodes=7, machines=3),
    **_both_ways(only_controller_starts_wrong, voters=1),
    "single_node_starts_ahead_twice": Scene(single_node_starts_ahead_twice, nodes=1, voters=1),
    "all_start_a_month_later": Scene(all_start_a_month_later),
}


def run_scene(scene: Scene, seed: int) -> Outcome:
    plan = Plan(
        seed, 0.0, (), nodes=scene.nodes, voters=scene.voters, drifts=(), machines=scene.machines
    )
    return virtual_time.run(ClockRun(plan, scene.play).run())
