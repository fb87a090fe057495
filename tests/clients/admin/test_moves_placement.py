"""Plans for whole clusters: properties of random ones, and what they cost."""

from __future__ import annotations

import random
import tracemalloc
from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftlog.base.ids import TopicPartition
from raftlog.clients.admin.moves.placement import BYTES_MIN, BYTES_TOLERANCE, Assignment, plan_moves
from raftlog.clients.connection.errors import InvalidArgument

Racks = dict[int, str | None]


@st.composite
def clusters(draw: st.DrawFn) -> tuple[Assignment, Racks, dict[TopicPartition, int]]:
    """Partitions on some of the brokers, with 1 to 3 replicas and different sizes.

    Racks may differ in their number of brokers.
    """
    rng = random.Random(draw(st.integers(0, 10**6)))
    nodes = draw(st.integers(3, 9))
    racks_count = draw(st.sampled_from([0, 0, 2, 3, 4]))
    racks: Racks = {
        node: f"rack {rng.randrange(racks_count)}" if racks_count else None
        for node in range(1, nodes + 1)
    }
    used = draw(st.integers(3, nodes))
    current = {
        TopicPartition(f"t{topic}", number): tuple(rng.sample(range(1, used + 1), size))
        for topic in range(draw(st.integers(1, 4)))
        for size in [rng.randint(1, 3)]
        for number in range(rng.randint(1, 12))
    }
    return current, racks, {key: rng.choice((0, 1, 3, 10)) * BYTES_MIN for key in current}


def loads(plan: Assignment, racks: Racks) -> Counter[int]:
    return Counter(dict.fromkeys(racks, 0)) + Counter(
        node for replicas in plan.values() for node in replicas
    )


def spread(replicas: tuple[int, ...], racks: Racks) -> int:
    return len({racks[node] or node for node in replicas})


@given(clusters())
def test_the_plan_for_a_cluster(
    cluster: tuple[Assignment, Racks, dict[TopicPartition, int]],
) -> None:
    current, racks, sizes = cluster
    plan = plan_moves(current, racks, sizes=sizes)
    racks_count = len({rack or node for node, rack in racks.items()})
    for key, replicas in plan.items():
        assert len(set(replicas)) == len(replicas) == len(current[key])
        assert spread(replicas, racks) == min(len(replicas), racks_count), (
            "a rack is used twice while another one is free"
        )
    assert plan_moves(plan, racks, sizes=sizes) == plan, "a balanced cluster gives an empty plan"
    load = loads(plan, racks)
    if racks_count == len(racks):
        share = -(-sum(load.values()) // len(racks))
        assert max(load.values()) <= share, "a broker is above its share"
    # Also if racks make different shares necessary, no single move makes it better.
    for key, replicas in plan.items():
        for old in replicas:
            for new in racks.keys() - set(replicas):
                after = tuple(new if node == old else node for node in replicas)
                assert load[old] - load[new] < 2 or spread(after, racks) < spread(
                    replicas, racks
                ), (key, old, new)
    leads = Counter(replicas[0] for replicas in plan.values())
    for replicas in plan.values():
        assert all(leads[replicas[0]] - leads[node] < 2 for node in replicas)


@given(clusters())
def test_few_replicas_move(cluster: tuple[Assignment, Racks, dict[TopicPartition, int]]) -> None:
    current, racks, _ = cluster
    alone: Racks = dict.fromkeys(racks)
    plan = plan_moves(current, alone)
    load = Counter(dict.fromkeys(racks, 0)) + loads(current, alone)
    share, larger = divmod(sum(load.values()), len(racks))
    by_load = sorted((load[node] for node in racks), reverse=True)
    needed = sum(max(0, found - share - (place < larger)) for place, found in enumerate(by_load))
    assert sum(len(set(plan[key]) - set(current[key])) for key in current) == needed


@given(clusters(), st.integers(1, 9))
def test_emptying_a_broker_moves_only_its_replicas(
    cluster: tuple[Assignment, Racks, dict[TopicPartition, int]], gone: int
) -> None:
    current, racks, sizes = cluster
    others = {node: rack for node, rack in racks.items() if node != gone}
    if len(others) < 3:
        return
    plan = plan_moves(current, others, sizes=sizes, only_missing=True)
    for key, replicas in plan.items():
        assert gone not in replicas
        assert len(set(replicas)) == len(current[key])
        assert set(current[key]) - {gone} <= set(replicas)


def test_large_partitions_are_distributed() -> None:
    current = {TopicPartition("t", number): (1 + number % 2,) for number in range(20)}
    sizes = {key: (20 if replicas == (1,) else 1) * BYTES_MIN for key, replicas in current.items()}
    plan = plan_moves(current, {1: None, 2: None}, sizes=sizes)
    data = Counter(
        {
            node: sum(sizes[key] for key, replicas in plan.items() if node in replicas)
            for node in (1, 2)
        }
    )
    assert max(data.values()) <= sum(data.values()) / 2 * (1 + BYTES_TOLERANCE)
    assert loads(plan, {1: None, 2: None}) == {1: 10, 2: 10}
    assert plan_moves(current, {1: None, 2: None}) == current


def test_a_plan_needs_little_memory() -> None:
    rng = random.Random(1)
    racks: Racks = {node: f"rack {node % 3}" for node in range(12)}
    current = {
        TopicPartition(f"t{number % 100}", number // 100): tuple(rng.sample(range(9), 3))
        for number in range(1000)
    }
    sizes = {key: int(rng.paretovariate(1.1) * 50e6) for key in current}
    tracemalloc.start()
    plan = plan_moves(current, racks, sizes=sizes)
    peak_bytes = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert max(loads(plan, racks).values()) == 250
    assert peak_bytes < 5_000_000, "10,000 partitions must fit into 100 MB, with everything else"


def test_cordoned_brokers_keep_their_replicas_and_get_none() -> None:
    current = {
        TopicPartition("t", number): (number % 4 + 1, (number + 1) % 4 + 1) for number in range(12)
    }
    for racks in ({1: None, 2: None, 3: None, 5: None}, {1: "a", 2: "a", 3: "b", 5: "c"}):
        for only_missing in (True, False):
            plan = plan_moves(
                current,
                racks,
                sizes=dict.fromkeys(current, 2**31),
                only_missing=only_missing,
                cordoned={3, 5},
            )
            assert {node for key in plan for node in set(plan[key]) - set(current[key])} == {1, 2}
            assert all(len(set(replicas)) == 2 for replicas in plan.values())
            assert plan_moves(plan, racks, only_missing=only_missing, cordoned={3, 5}) == plan
    with pytest.raises(
        InvalidArgument,
        match=r"broker 2 is cordoned.*`raftlog configs unset broker 2 cordoned.log.dirs`",
    ):
        plan_moves(current, dict.fromkeys((1, 2, 3)), cordoned={2, 3})


@given(clusters(), st.randoms(use_true_random=True))
def test_no_machine_keeps_or_gets_two_replicas(
    cluster: tuple[Assignment, Racks, dict[TopicPartition, int]], rng: random.Random
) -> None:
    current, racks, sizes = cluster
    # The first broker of each one's machine.
    first = {node: node if node <= 3 else rng.randint(1, 4) for node in racks}
    first = {node: other if first.get(other) == other else node for node, other in first.items()}
    racks = {node: racks[first[node]] for node in racks}
    machines = {node: f"m{first[node]}" for node in racks}
    plan = plan_moves(current, racks, sizes=sizes, machines=machines)
    for key, replicas in plan.items():
        assert len({machines[node] for node in replicas}) == len(replicas) == len(current[key])
        assert None in racks.values() or spread(replicas, racks) == min(
            len(replicas), len(set(racks.values()))
        )
    assert plan_moves(plan, racks, sizes=sizes, machines=machines) == plan
    if len(racks) > 3:
        emptied = plan_moves(
            plan,
            {node: racks[node] for node in racks if node != max(racks)},
            only_missing=True,
            machines=machines,
        )
        assert all(
            len({machines[node] for node in replicas}) == len(replicas)
            for replicas in emptied.values()
        )


def test_further_brokers_take_over_replicas_of_their_own_machine() -> None:
    current = {TopicPartition("t", number): (10, 20, 30) for number in range(12)}
    racks: Racks = dict.fromkeys((10, 11, 20, 21, 30, 31))
    machines = {node: f"m{node // 10}" for node in racks}
    plan = plan_moves(current, racks, machines=machines)
    assert set(loads(plan, racks).values()) == {6}
    assert set(Counter(replicas[0] for replicas in plan.values()).values()) == {2}
    with pytest.raises(
        InvalidArgument, match="t-0 needs 4 machines for its replicas, but only 3 can have it"
    ):
        plan_moves(current, racks, machines=machines, replication_factor=4)
