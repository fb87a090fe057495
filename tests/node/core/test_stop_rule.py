"""The rule says yes exactly if removing the nodes from a model of a cluster costs nothing."""

from __future__ import annotations

from dataclasses import dataclass, replace
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftlog.base.ids import TopicPartition
from raftlog.clients.admin.stopping import BrokerView, agreed_partitions
from raftlog.node.core.stop_rule import PartitionFacts, StopCost, StopCosts

NODES = (1, 2, 3, 4, 5)
NAME = TopicPartition("orders", 0)
some_nodes = st.frozensets(st.sampled_from(NODES), min_size=1)


@dataclass(frozen=True)
class Model:
    """A cluster that does what Kafka does, and knows nothing of the rule."""

    voters: frozenset[int]
    running: frozenset[int]
    partitions: tuple[PartitionFacts, ...]

    def without(self, nodes: frozenset[int]) -> Model:
        """Stop the nodes, fence all that do not run, and elect leaders from the ISRs."""
        running = self.running - nodes
        partitions = []
        for each in self.partitions:
            isr = [node for node in each.isr if node in running]
            partitions.append(each._replace(isr=isr, leader=isr[0] if isr else -1))
        return Model(self.voters, running, tuple(partitions))

    def healed(self) -> Model:
        full = tuple(each._replace(isr=each.replicas) for each in self.partitions)
        return replace(self, running=frozenset(NODES), partitions=full)

    def failures(self) -> dict[TopicPartition | None, str]:
        """Try a change of the metadata, and a write with acks=all to each partition."""
        found: dict[TopicPartition | None, str] = {}
        if len(self.voters & self.running) <= len(self.voters - self.running):
            found[None] = "quorum"
        for each in self.partitions:
            if each.leader == -1:
                found[each.name] = "leader"
            elif len(each.isr) < each.min_insync_replicas and len(each.isr) < len(each.replicas):
                found[each.name] = "min-isr"
        return found

    def costs(self, stopping: frozenset[int]) -> tuple[StopCost, ...]:
        costs = StopCosts(stopping)
        costs.add_quorum(self.voters, working=self.running)
        for each in self.partitions:
            costs.add_partition(each, working=self.running)
        return costs.total()


@st.composite
def clusters(draw: st.DrawFn) -> Model:
    """The ISRs may still list nodes that have died."""
    partitions = []
    for index in range(draw(st.integers(0, 3))):
        replicas = sorted(draw(some_nodes))
        isr = draw(st.lists(st.sampled_from(replicas), min_size=1, unique=True))
        name = TopicPartition("orders", index)
        partitions.append(PartitionFacts(name, isr[0], replicas, isr, draw(st.integers(1, 3))))
    dead = draw(st.frozensets(st.sampled_from(NODES), max_size=2))
    return Model(draw(some_nodes), frozenset(NODES) - dead, tuple(partitions))


def named(costs: tuple[StopCost, ...]) -> dict[TopicPartition | None, str]:
    return {name: cost.kind for cost in costs for name in cost.partitions or [None]}


@given(clusters(), st.frozensets(st.sampled_from(NODES), min_size=1, max_size=2))
def test_the_costs_are_what_the_stop_does(cluster: Model, stopping: frozenset[int]) -> None:
    before = cluster.without(frozenset()).failures()
    after = cluster.without(stopping).failures()
    costs = cluster.costs(stopping)
    assert after.items() - before.items() <= named(costs).items() <= after.items()
    if not before:
        assert (not costs) == (not after)

    # A cost is lasting exactly if the stop has it in the healed cluster, too.
    at_best = cluster.healed().without(stopping).failures()
    lasting = named(tuple(cost for cost in costs if cost.is_lasting))
    assert lasting.items() == named(costs).items() & at_best.items()


@pytest.mark.parametrize(
    ("partition", "expected"),
    [
        (PartitionFacts(NAME, 1, [1], [1], 2), [("leader", True)]),
        (PartitionFacts(NAME, 1, [1, 2], [1], 2, is_moving=True), [("leader", False)]),
        (PartitionFacts(NAME, -1, [1], [1], 1), []),
        (PartitionFacts(NAME, 2, [1, 2], [2], 2), []),
        (PartitionFacts(NAME, 1, [1, 2], [1, 2], 1, loading=[2]), [("coordinator", False)]),
        (PartitionFacts(NAME, 2, [1, 2, 3], [1, 2, 3], 2, loading=[1, 3]), []),
    ],
)
def test_moves_and_coordinators(
    partition: PartitionFacts, expected: list[tuple[str, bool]]
) -> None:
    costs = StopCosts([1])
    costs.add_partition(partition, working=NODES)
    assert [(cost.kind, cost.is_lasting) for cost in costs.total()] == expected


def test_the_topics_of_users_are_named_first() -> None:
    costs = StopCosts([1])
    for topic in ("__consumer_offsets", "orders"):
        for index in range(6):
            facts = PartitionFacts(TopicPartition(topic, index), 1, (1, 2, 3), (1, 3), 2)
            costs.add_partition(facts, working=NODES)
    assert costs.total()[0].text.startswith("orders:0 orders:1 ")


def view(*isr: int, epoch: int = 0) -> BrokerView:
    partition = SimpleNamespace(
        partition_index=0,
        leader_id=isr[0],
        leader_epoch=epoch,
        isr_nodes=isr,
        replica_nodes=(1, 2, 3),
    )
    return BrokerView([SimpleNamespace(name="orders", partitions=[partition])])


@pytest.mark.parametrize(
    ("views", "isrs"),
    [
        ({1: view(1, 3), 2: view(1, 2, 3), 3: view(1, 2, 3)}, [{1, 3}]),  # The leader knows more.
        ({1: view(2, 1, 3), 2: view(2, 1), 3: view(2, 1, 3)}, [{1, 2}]),  # Node 3 has dropped out.
        ({1: view(2, 1), 2: view(2, 1, 3), 3: view(2, 1, 3)}, [{1, 2, 3}]),  # Node 1 is stale.
        ({2: view(2, 3), 3: view(2, 3, 1)}, [{1, 2, 3}]),
        ({2: view(2, 3, epoch=1), 3: view(1, 2, 3)}, []),
    ],
)
def test_a_stale_broker_gives_no_yes(views: dict[int, BrokerView], isrs: list[set[int]]) -> None:
    assert [each.isr for each in agreed_partitions(views, frozenset([1]))] == isrs
