"""A run in which an unclean election takes a group's committed offsets from two running brokers."""

from __future__ import annotations

import asyncio
import dataclasses

from raftlog.base.ids import GROUP_METADATA_TOPIC
from raftlog.node.core.coordinators.groups.offsets import CommitRequest, TopicOffset
from raftlog.node.core.coordinators.keys import partition_of
from raftlog.testing.simulation import virtual_time
from raftlog.testing.simulation.cluster import LOOK_EVERY_S
from tests.simulation.cluster import standbys
from tests.simulation.cluster.checkers import Watch
from tests.simulation.cluster.plans import Plan
from tests.simulation.cluster.simulate import Outcome, Run

PARTITIONS = 4  # One of them has no replica on the only controller.


class UncleanRun(Run):
    settings = (
        ("offsets.topic.num.partitions", str(PARTITIONS)),
        ("unclean.leader.election.enable", "true"),
        ("unclean.recovery.timeout.ms", "1000"),
    )

    async def _run_cluster(self, watch: Watch) -> None:
        cluster = self._cluster
        for node_id in cluster.node_ids:
            cluster.start(node_id)
        await cluster.wait_until_ready()
        await cluster.nodes[1].broker.auto_topics.ensure(GROUP_METADATA_TOPIC)
        partitions = cluster.newest.topics[GROUP_METADATA_TOPIC].partitions
        number = next(
            number for number, partition in partitions.items() if 1 not in partition.replicas
        )
        group_id = next(name for name in "abcd" if partition_of(name, PARTITIONS) == number)
        leader, follower, behind = partitions[number].replicas

        await self._commit(leader, group_id, range(2))
        await cluster.kill(behind)
        while behind in cluster.newest.topics[GROUP_METADATA_TOPIC].partitions[number].isr:  # noqa: ASYNC110 - the image has no event
            await asyncio.sleep(LOOK_EVERY_S)
        await self._commit(leader, group_id, range(2, 4))
        await asyncio.sleep(1)  # The follower replays them.
        resumes = [cluster.pause(node_id) for node_id in (leader, follower)]
        cluster.start(behind)
        while cluster.newest.topics[GROUP_METADATA_TOPIC].partitions[number].leader != behind:  # noqa: ASYNC110
            await asyncio.sleep(LOOK_EVERY_S)
        # More than were lost: the end of the log does not show the truncation.
        await self._commit(behind, group_id, range(4, 9))
        for resume in resumes:
            resume()
        await cluster.wait_until_whole()
        watch.problems += await standbys.wait_until_warm(cluster)

    async def _commit(self, node_id: int, group_id: str, numbers: range) -> None:
        """Commit an offset for each of these partitions of some topic, each in its own batch."""
        for number in numbers:
            request = CommitRequest(
                member_id="",
                group_instance_id=None,
                generation=-1,
                offsets=(TopicOffset(GROUP_METADATA_TOPIC, number, 1, -1, ""),),
            )
            groups = self._cluster.nodes[node_id].broker.coordinators
            await groups.decide(
                group_id,
                lambda shard, context, request=request: shard.commit(group_id, request, context),
            )


def run_unclean(plan: Plan) -> Outcome:
    """Run with the seed of a plan, without its faults."""
    return virtual_time.run(
        UncleanRun(
            dataclasses.replace(plan, nodes=4, voters=1, faults=(), min_isr=1, permissions=False)
        ).run()
    )
