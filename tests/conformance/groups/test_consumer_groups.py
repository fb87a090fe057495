"""The consumer protocol (KIP-848) with librdkafka.

The tests cover assignment, regular expressions, static members, failures, and changes between the
protocols.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack

import pytest
from confluent_kafka import ConsumerGroupState, ConsumerGroupType
from confluent_kafka.admin import NewPartitions
from matrix.client import Membership, Place, wait_for_members
from matrix.grouping import share
from matrix.members import ConfluentMember
from matrix.reference import PARTITIONS, Reference, spread_records, values
from test_group_clients import has_committed, kill_coordinator

from raftlog.node.core.coordinators.groups.consumer import resolving
from raftlog.testing import Cluster

pytestmark = pytest.mark.failover

WAIT_S = 120.0
# Without these settings a test would wait 45 s for a session to end.
FAST = {
    "group.consumer.heartbeat.interval.ms": 200,
    "group.consumer.min.heartbeat.interval.ms": 100,
    "group.consumer.session.timeout.ms": 4000,
    "group.consumer.min.session.timeout.ms": 1000,
}
Join = Callable[..., ConfluentMember]


@pytest.fixture
def cluster(raftlog_cluster_factory: Callable[..., Cluster]) -> Cluster:
    cluster = raftlog_cluster_factory(nodes=1, settings=FAST)
    cluster.create_topic("t", partitions=PARTITIONS)
    return cluster


@pytest.fixture
def reference(cluster: Cluster) -> Reference:
    return Reference(cluster.bootstrap_servers)


@pytest.fixture
def join(raftlog_cluster_factory: Callable[..., Cluster]) -> Iterator[Join]:
    """Start members of group `g`. They are closed before their cluster."""
    with ExitStack() as stack:

        def begin(
            cluster: Cluster,
            *strategies: str,
            topic: str = "t",
            instance: str = "",
            protocol: str = "consumer",
        ) -> ConfluentMember:
            return stack.enter_context(
                ConfluentMember(
                    cluster.bootstrap_servers,
                    Membership([topic], "g", strategies, instance, protocol),
                )
            )

        yield begin


def type_of_group(reference: Reference) -> ConsumerGroupType:
    groups = reference.admin.list_consumer_groups(request_timeout=WAIT_S).result().valid
    return next(group.type for group in groups if group.group_id == "g")


@pytest.mark.parametrize("assignor", ["uniform", "range"])
def test_members_share_commit_and_leave(
    assignor: str, join: Join, cluster: Cluster, reference: Reference
) -> None:
    reference.send("t", spread_records(200))
    first = join(cluster, assignor)
    wait_for_members(
        lambda: set(first.values) == set(values(0, 200)),
        "the first member to read all records",
        first,
    )
    second = join(cluster, assignor)
    wait_for_members(lambda: share(first, second), "both members to have partitions", first, second)
    if assignor == "range":
        assert sorted(sorted(member.partitions) for member in (first, second)) == [[0, 1], [2, 3]]

    described = reference.group("g")
    assert (described.state, described.type) == (
        ConsumerGroupState.STABLE,
        ConsumerGroupType.CONSUMER,
    )
    assert described.partition_assignor == assignor
    held = sorted(
        place.partition
        for member in described.members
        for place in member.assignment.topic_partitions
    )
    assert held == list(range(PARTITIONS))

    reference.send("t", spread_records(200, first=200))
    wait_for_members(
        lambda: set(first.values + second.values) == set(values(0, 400)),
        "both members to read the rest",
        first,
        second,
    )
    second.close()
    wait_for_members(lambda: share(first), "the remaining member to have all partitions", first)
    first.close()
    assert has_committed(reference, 400)
    assert sorted(first.values + second.values) == sorted(values(0, 400)), (
        "no record may be read twice"
    )
    third = join(cluster, assignor)
    reference.send("t", spread_records(200, first=400))
    wait_for_members(
        lambda: len(third.values) >= 200, "a later member to read the new records", third
    )
    assert sorted(third.values) == sorted(values(400, 600)), "no committed record may be read again"
    third.close()
    reference.admin.delete_consumer_groups(["g"], request_timeout=WAIT_S)["g"].result()
    assert reference.offsets_of("g") == {}


@pytest.mark.long
def test_a_group_survives_a_killed_coordinator(
    join: Join, raftlog_cluster_factory: Callable[..., Cluster]
) -> None:
    cluster = raftlog_cluster_factory(nodes=3, settings=FAST)
    cluster.create_topic("t", partitions=PARTITIONS, config={"min.insync.replicas": 2})
    reference = Reference(cluster.bootstrap_servers)
    reference.send("t", spread_records(200))
    first = join(cluster)
    second = join(cluster)
    kill_coordinator(cluster, reference, first, second)
    assert share(first, second), "the members must keep their partitions"
    third = join(cluster)
    wait_for_members(
        lambda: share(first, second, third),
        "the third member to have partitions",
        first,
        second,
        third,
    )
    wait_for_members(
        lambda: has_committed(reference, 400), "all offsets to be committed", first, second, third
    )


@pytest.mark.long
def test_the_partitions_of_a_dead_member_are_reassigned(join: Join, cluster: Cluster) -> None:
    """The member stops sending heartbeats and gets no message from the group (KIP-848)."""
    first = join(cluster)
    second = join(cluster)
    wait_for_members(lambda: share(first, second), "both members to have partitions", first, second)
    cluster.kill(1)
    first.close()  # The group does not learn that it leaves.
    cluster.restart(1)
    wait_for_members(lambda: share(second), "the session of the dead member to end", second)


def test_regular_expressions(join: Join, cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    # tests/scenarios/groups/consumer_regex.txt shows the real pause.
    monkeypatch.setattr(resolving, "RESOLVE_PAUSE_MS", 500)
    cluster.create_topic("other")
    first = join(cluster, topic="^t.*")
    wait_for_members(lambda: len(first.assigned) == PARTITIONS, "what matches", first)
    second = join(cluster, topic="^t.*")
    wait_for_members(
        lambda: share(first, second),
        "both members with the same expression to have partitions",
        first,
        second,
    )
    cluster.create_topic("t2", partitions=2)
    everything = sorted(
        [*(Place("t", number) for number in range(PARTITIONS)), Place("t2", 0), Place("t2", 1)]
    )
    wait_for_members(
        lambda: sorted([*first.assigned, *second.assigned]) == everything,
        "the new topic to be found",
        first,
        second,
    )


def test_a_static_member_returns_to_its_partitions(join: Join, cluster: Cluster) -> None:
    first = join(cluster, instance="one")
    second = join(cluster, instance="two")
    wait_for_members(lambda: share(first, second), "both members to have partitions", first, second)
    held = second.assigned
    others = first.history.copy()
    second.close()
    again = join(cluster, instance="two")
    wait_for_members(
        lambda: again.assigned == held, "the returned member to have its partitions", first, again
    )
    assert first.history == others


def test_new_partitions_are_assigned(join: Join, cluster: Cluster, reference: Reference) -> None:
    member = join(cluster)
    wait_for_members(lambda: share(member), "all partitions", member)
    reference.admin.create_partitions([NewPartitions("t", 6)])["t"].result(WAIT_S)
    wait_for_members(lambda: len(member.assigned) == 6, "the new partitions to be assigned", member)


@pytest.mark.long
def test_a_rolling_upgrade_and_downgrade_of_the_protocol(
    join: Join, cluster: Cluster, reference: Reference
) -> None:
    """Consumers replace classic members one by one, and the other way round.

    No offset may be lost.
    """
    reference.send("t", spread_records(200))
    members = [join(cluster, protocol="classic"), join(cluster, protocol="classic")]
    wait_for_members(lambda: share(*members), "all classic members to have partitions", *members)
    everybody = list(members)
    changes = [(protocol, place) for protocol in ("consumer", "classic") for place in range(2)]
    for number, (protocol, place) in enumerate(changes, 1):
        members[place].close()
        members[place] = join(cluster, protocol=protocol)
        everybody.append(members[place])
        reference.send("t", spread_records(200, first=200 * number))
        wait_for_members(
            lambda: share(*members), "old and new members to have partitions", *members
        )
        sent = set(values(0, 200 * number + 200))
        wait_for_members(
            lambda sent=sent: {value for member in everybody for value in member.values} == sent,
            "all records",
            *members,
        )
        if place == 1:
            assert type_of_group(reference) == ConsumerGroupType[protocol.upper()]
    wait_for_members(
        lambda: has_committed(reference, len(sent)), "all offsets to be committed", *members
    )
    for member in members:
        member.close()
    assert has_committed(reference, len(sent))
