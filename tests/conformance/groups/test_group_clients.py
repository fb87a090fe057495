"""Consumer groups of three client libraries survive the loss of their coordinator.

The coordinator is killed, or the only node is restarted.

The matrix tests the other features of groups.
"""

from __future__ import annotations

from collections.abc import Callable

import pytest
from matrix.client import Membership, Place, wait_for_members
from matrix.grouping import share
from matrix.members import AiokafkaMember, ConfluentMember, KafkaPythonMember, ThreadMember
from matrix.reference import PARTITIONS, Reference, spread_records, values

from raftlog.base.ids import GROUP_METADATA_TOPIC
from raftlog.node.core.coordinators.keys import partition_of
from raftlog.testing import Cluster

OFFSETS_PARTITIONS = 5
MEMBERSHIP = Membership(["t"], "g")
LIBRARIES = {
    "aiokafka": AiokafkaMember,
    "confluent-kafka": ConfluentMember,
    "kafka-python": KafkaPythonMember,
}

pytestmark = [pytest.mark.failover, pytest.mark.long]


def coordinator_of(cluster: Cluster, group: str) -> int:
    return cluster.leader_of(GROUP_METADATA_TOPIC, partition_of(group, OFFSETS_PARTITIONS))


def has_committed(reference: Reference, end: int) -> bool:
    """True if group `g` has committed the first `end` records, which are spread evenly over the
    partitions.
    """
    return reference.offsets_of("g") == {
        Place("t", number): end // PARTITIONS for number in range(PARTITIONS)
    }


def kill_coordinator(
    cluster: Cluster, reference: Reference, first: ThreadMember, second: ThreadMember
) -> int:
    """Kill the coordinator of group `g` after both members have committed 200 records.

    Let them read 200 more. Return the killed node.
    """
    wait_for_members(lambda: share(first, second), "both members to have partitions", first, second)
    wait_for_members(
        lambda: set(first.values + second.values) == set(values(0, 200)),
        "all records",
        first,
        second,
    )
    wait_for_members(
        lambda: has_committed(reference, 200), "all offsets to be committed", first, second
    )
    victim = coordinator_of(cluster, "g")
    cluster.kill(victim)
    cluster.wait_until(lambda: coordinator_of(cluster, "g") not in (victim, -1))
    assert has_committed(reference, 200), "the committed offsets must not change"
    reference.send("t", spread_records(200, first=200))
    wait_for_members(
        lambda: set(first.values + second.values) == set(values(0, 400)),
        "all records written after the kill",
        first,
        second,
    )
    return victim


@pytest.mark.parametrize("kind", LIBRARIES.values(), ids=LIBRARIES)
def test_a_group_survives_a_change_of_its_coordinator(
    kind: type[ThreadMember], raftlog_cluster_factory: Callable[..., Cluster]
) -> None:
    """The coordinator is killed, then another one is stopped cleanly."""
    cluster = raftlog_cluster_factory(nodes=3)
    cluster.create_topic("t", partitions=PARTITIONS, config={"min.insync.replicas": 2})
    reference = Reference(cluster.bootstrap_servers)
    reference.send("t", spread_records(200))
    with kind(cluster.bootstrap_servers, MEMBERSHIP) as first:
        # kafka-python 3.0.12 sometimes loses a wake-up between its threads if two rebalances follow
        # each other within milliseconds. Its `poll` then never returns.
        wait_for_members(lambda: share(first), "the first member to have all partitions", first)
        with kind(cluster.bootstrap_servers, MEMBERSHIP) as second:
            victim = kill_coordinator(cluster, reference, first, second)
            wait_for_members(
                lambda: has_committed(reference, 400), "all offsets to be committed", first, second
            )

            cluster.restart(victim)
            cluster.stop(coordinator_of(cluster, "g"))
            reference.send("t", spread_records(200, first=400))
            wait_for_members(
                lambda: set(first.values + second.values) == set(values(0, 600)),
                "all records written after the clean stop",
                first,
                second,
            )
            wait_for_members(
                lambda: has_committed(reference, 600), "all offsets to be committed", first, second
            )
    assert has_committed(reference, 600)


@pytest.mark.parametrize("kind", LIBRARIES.values(), ids=LIBRARIES)
def test_a_group_survives_a_restart_of_the_only_node(
    kind: type[ThreadMember], raftlog_cluster_factory: Callable[..., Cluster]
) -> None:
    cluster = raftlog_cluster_factory(nodes=1)
    cluster.create_topic("t", partitions=PARTITIONS)
    reference = Reference(cluster.bootstrap_servers)
    reference.send("t", spread_records(200))
    with kind(cluster.bootstrap_servers, MEMBERSHIP) as member:
        wait_for_members(lambda: set(member.values) == set(values(0, 200)), "all records", member)
        wait_for_members(
            lambda: has_committed(reference, 200), "all offsets to be committed", member
        )
        cluster.kill(1)
        cluster.restart(1)
        # A new client, because librdkafka's admin client keeps using the old connection.
        reference = Reference(cluster.bootstrap_servers)
        assert has_committed(reference, 200), "the committed offsets must not change"
        reference.send("t", spread_records(200, first=200))
        wait_for_members(
            lambda: len(member.values) >= 400, "all records written after the kill", member
        )
        wait_for_members(
            lambda: has_committed(reference, 400), "all offsets to be committed", member
        )
        assert sorted(member.values) == sorted(values(0, 400)), "all once"
