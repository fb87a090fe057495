"""A run in which topics are deleted while a group's coordinator is away. With planted bugs."""

from __future__ import annotations

import asyncio
from typing import Any, Final
from unittest import mock

from raftlog.base.errors import ErrorCode
from raftlog.base.ids import GROUP_METADATA_TOPIC
from raftlog.node.core.coordinators.groups.records import OffsetValue
from raftlog.testing.simulation import virtual_time
from tests.simulation.cluster.checkers import Watch
from tests.simulation.cluster.clients import Admin
from tests.simulation.cluster.groups import commit_offsets, fetch_offsets, offsets_partition
from tests.simulation.cluster.plans import Plan
from tests.simulation.cluster.planting import mutant
from tests.simulation.cluster.simulate import Outcome, Run

CHECKER: Final = "offset of another topic"
GROUP: Final = "billing"
# `early` is created again at once, and `late` when the group has a new coordinator.
EXPECTED: Final = {("kept", 0): 100, ("early", 0): -1, ("late", 0): -1}


class RecreationRun(Run):
    @classmethod
    def of_seed(cls, seed: int) -> Outcome:
        return virtual_time.run(cls(Plan(seed, 0, (), nodes=3, voters=3, drifts=())).run())

    async def _run_cluster(self, watch: Watch) -> None:
        cluster = self._cluster
        for node_id in cluster.node_ids:
            cluster.start(node_id)
        await cluster.wait_until_ready()
        admin = Admin(*self._client("admin"))
        shape: dict[str, Any] = {"partitions": 1, "replicas": 2, "configs": {}}
        ids = {topic: await admin.create_topic(topic, **shape) for topic, _ in EXPECTED}
        while await commit_offsets(admin, GROUP, dict.fromkeys(EXPECTED, 100)) != ErrorCode.none:
            await admin.pause()

        partitions = cluster.newest.topics[GROUP_METADATA_TOPIC].partitions
        resume = cluster.pause(partitions[offsets_partition(GROUP)].leader)
        # Several clients ask, because one may wait for the paused node until after the failover.
        async with asyncio.TaskGroup() as tasks:
            for topic in ("early", "late") * 3:
                tasks.create_task(Admin(*self._client("admin")).delete_topic(ids[topic]))
            while "early" in cluster.newest.topics:  # noqa: ASYNC110 - the image has no event
                await asyncio.sleep(0.01)
            for _ in range(3):
                tasks.create_task(Admin(*self._client("admin")).create_topic("early", **shape))
        await self._check(admin)
        await admin.create_topic("late", **shape)
        resume()
        await cluster.wait_until_whole()
        await self._check(admin)

    async def _check(self, admin: Admin) -> None:
        while True:
            found = await fetch_offsets(admin, GROUP, list(EXPECTED))
            if found is not None and not found.is_deposed:
                break
            await admin.pause()
        if found.offsets != EXPECTED:
            self._cluster.failures.append(f"{CHECKER}: group {GROUP} has {found.offsets}")


@mutant("an offset applies to any topic of its name", own_run=RecreationRun.of_seed)
def offset_ignores_topic_id() -> Any:
    return mock.patch.object(OffsetValue, "belongs_to", lambda self, topic_id: bool(topic_id.int))
