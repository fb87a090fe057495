"""The placement of new replicas: by rack, by load, and the new leaders after a broker failure."""

from __future__ import annotations

import random
import uuid
from collections import Counter
from collections.abc import Mapping
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftlog.base.config.loading import load
from raftlog.base.errors import ErrorCode, InvalidReplicaAssignment, InvalidReplicationFactor
from raftlog.base.slices import at_once
from raftlog.node.core.controller.placement import place
from raftlog.node.core.controller.reassignments import decide_alter_partition_reassignments
from raftlog.node.core.controller.topics import check_machines
from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.core.metadata.replay import apply_batch


def cluster(
    racks: dict[int, str | None],
    *,
    fenced: tuple[int, ...] = (),
    leaving: tuple[int, ...] = (),
    machines: Mapping[int, str] = {},
) -> MetadataImage:
    records = [
        r.RegisterBrokerRecord(
            broker_id=node_id,
            incarnation_id=uuid.UUID(int=node_id),
            broker_epoch=node_id,
            end_points=(),
            features=tuple(
                r.RecordFeature(
                    name=f"raftlog.machine.{name}", min_supported_version=0, max_supported_version=1
                )
                for name in filter(None, [machines.get(node_id)])
            ),
            rack=rack,
            fenced=node_id in fenced,
            in_controlled_shutdown=node_id in leaving,
            log_dirs=(uuid.UUID(int=1000 + node_id),),
        )
        for node_id, rack in racks.items()
    ]
    image, _ = apply_batch(MetadataImage(), records, offset=len(records), epoch=1)
    return image


def with_topic(image: MetadataImage, placements: list[tuple[int, ...]]) -> MetadataImage:
    topic_id = uuid.UUID(int=5000 + image.offset)
    records: list[r.MetadataRecord] = [r.TopicRecord(name=f"t{image.offset}", topic_id=topic_id)]
    for partition_id, replicas in enumerate(placements):
        records.append(
            r.PartitionRecord(
                partition_id=partition_id,
                topic_id=topic_id,
                replicas=replicas,
                isr=replicas,
                leader=replicas[0],
                leader_epoch=0,
                partition_epoch=0,
                directories=(uuid.UUID(int=1),) * len(replicas),
            )
        )
    return apply_batch(image, records, offset=image.offset + len(records), epoch=1)[0]


@given(
    st.dictionaries(
        st.integers(0, 30), st.sampled_from([None, "a", "b", "c"]), min_size=1, max_size=9
    ),
    st.integers(1, 9),
    st.integers(1, 40),
    st.integers(0, 2**32),
    st.data(),
)
def test_placements_are_valid(
    racks: dict[int, str | None], factor: int, partitions: int, seed: int, data: st.DataObject
) -> None:
    fenced = tuple(data.draw(st.sets(st.sampled_from(sorted(racks)))))
    image = cluster(racks, fenced=fenced)
    if factor > len(racks) or len(fenced) == len(racks):
        with pytest.raises(InvalidReplicationFactor):
            at_once(
                place(
                    image, partitions=partitions, replication_factor=factor, rng=random.Random(seed)
                )
            )
        return
    placements = at_once(
        place(image, partitions=partitions, replication_factor=factor, rng=random.Random(seed))
    )
    assert len(placements) == partitions
    for replicas in placements:
        assert len(replicas) == len(set(replicas)) == factor
        assert replicas[0] not in fenced
        spread = {racks[node_id] for node_id in replicas}
        assert len(spread) == min(factor, len(set(racks.values()))), (
            "as many racks as possible must have a replica"
        )


@pytest.mark.parametrize("seed", range(20))
def test_leaders_and_replicas_are_even(seed: int) -> None:
    rng = random.Random(seed)
    image = cluster({1: "a", 2: "a", 3: "b", 4: "b", 5: "c", 6: "c"})
    placements = at_once(place(image, partitions=60, replication_factor=3, rng=rng))
    assert set(Counter(replicas[0] for replicas in placements).values()) == {10}
    assert set(Counter(node_id for replicas in placements for node_id in replicas).values()) == {30}


@pytest.mark.parametrize("seed", range(20))
def test_the_partitions_of_a_dead_broker_get_different_leaders(seed: int) -> None:
    image = cluster(dict.fromkeys((1, 2, 3)))
    placements = at_once(place(image, partitions=60, replication_factor=3, rng=random.Random(seed)))
    for dead in (1, 2, 3):
        heirs = Counter(replicas[1] for replicas in placements if replicas[0] == dead)
        assert set(heirs.values()) == {10}, heirs


def test_single_partitions_go_to_the_least_loaded_broker() -> None:
    image = cluster({1: "a", 2: "b", 3: "c"})
    rng = random.Random(3)
    for _ in range(9):
        image = with_topic(
            image, at_once(place(image, partitions=1, replication_factor=2, rng=rng))
        )
    assert {node_id: image.load(node_id).preferred for node_id in (1, 2, 3)} == {1: 3, 2: 3, 3: 3}
    replicas = [image.load(node_id).replicas for node_id in (1, 2, 3)]
    assert max(replicas) - min(replicas) <= 2, replicas


def test_a_new_broker_is_filled_first() -> None:
    image = with_topic(cluster(dict.fromkeys((1, 2, 3, 4))), [(1, 2), (2, 3), (3, 1)] * 4)
    placements = at_once(place(image, partitions=4, replication_factor=1, rng=random.Random(0)))
    assert placements[0] == (4,)


def test_brokers_in_controlled_shutdown_get_no_replicas() -> None:
    image = cluster(dict.fromkeys((1, 2, 3)), leaving=(2,))
    placements = at_once(place(image, partitions=6, replication_factor=2, rng=random.Random(0)))
    assert {node_id for replicas in placements for node_id in replicas} == {1, 3}
    with pytest.raises(InvalidReplicationFactor, match="only 2 broker"):
        at_once(place(image, partitions=1, replication_factor=3, rng=random.Random(0)))


def test_a_stopped_broker_gets_replicas_like_a_killed_one() -> None:
    killed = cluster(dict.fromkeys((1, 2, 3)), fenced=(2,))
    stopped = cluster(dict.fromkeys((1, 2, 3)), fenced=(2,), leaving=(2,))
    for factor in (1, 2, 3):
        first, second = (
            at_once(place(image, partitions=6, replication_factor=factor, rng=random.Random(0)))
            for image in (killed, stopped)
        )
        assert first == second


def test_all_fenced() -> None:
    with pytest.raises(InvalidReplicationFactor, match="All brokers are currently fenced"):
        at_once(
            place(
                cluster({1: None}, fenced=(1,)),
                partitions=1,
                replication_factor=1,
                rng=random.Random(0),
            )
        )


def on_machines(*sizes: int, racks: int = 0, fenced: tuple[int, ...] = ()) -> MetadataImage:
    """Return a cluster whose machine 1 has the brokers 10, 11 and so on.

    A single broker names no machine.
    """
    nodes = [
        10 * machine + number for machine, size in enumerate(sizes, 1) for number in range(size)
    ]
    machines = {node: f"m{node // 10}" for node in nodes if sizes[node // 10 - 1] > 1}
    return cluster(
        {node: f"r{node // 10 % racks}" if racks else None for node in nodes},
        machines=machines,
        fenced=fenced,
    )


@given(
    st.lists(st.integers(1, 4), min_size=1, max_size=5),
    st.integers(0, 3),
    st.integers(1, 5),
    st.randoms(use_true_random=True),
)
def test_replicas_are_on_different_machines_and_in_as_many_racks_as_possible(
    sizes: list[int], racks: int, factor: int, rng: random.Random
) -> None:
    image = on_machines(2, *sizes, racks=racks, fenced=(10,))
    factor = min(factor, len(sizes) + 1)
    placed = at_once(place(image, partitions=30, replication_factor=factor, rng=rng))
    for replicas in placed:
        assert len({node // 10 for node in replicas}) == len(replicas) == factor
        assert len({image.brokers[node].rack for node in replicas}) == min(
            factor, len({broker.rack for broker in image.brokers.values()})
        )
        assert 10 not in replicas
    leaders = Counter(replicas[0] for replicas in placed)
    assert len(leaders) == len(image.brokers) - 1
    assert max(leaders.values()) - min(leaders.values()) <= 1


@pytest.mark.parametrize("sizes", [(4, 4, 4), (2, 2, 2, 2, 2), (3, 3, 2, 2, 1, 1)], ids=str)
def test_small_topics_together_are_even_on_machines(sizes: tuple[int, ...]) -> None:
    image = on_machines(*sizes)
    rng = random.Random(1)
    for _ in range(60):
        image = with_topic(
            image, at_once(place(image, partitions=2, replication_factor=3, rng=rng))
        )
    loads = [image.load(node) for node in image.brokers]
    assert {load.preferred for load in loads} == {120 // sum(sizes)}
    assert all(abs(load.replicas - 360 / sum(sizes)) <= 3 for load in loads)


def test_each_replica_needs_a_machine() -> None:
    with pytest.raises(InvalidReplicationFactor, match="on only 2 machine"):
        at_once(place(on_machines(4, 4), partitions=1, replication_factor=3, rng=random.Random(1)))
    with pytest.raises(
        InvalidReplicaAssignment, match="brokers 10 and 11, which are both on the machine m1"
    ):
        check_machines(on_machines(2, 2), (10, 20, 11))


@pytest.mark.parametrize(
    ("before", "targets", "is_allowed"),
    [
        pytest.param((10, 20), [(11, 20)], True, id="within-a-machine"),
        pytest.param((10, 20), [(11, 10)], False, id="onto-a-used-machine"),
        # Both have a replica during the move, but they may not keep them.
        pytest.param((10, 20), [(11, 20), (10, 11, 20)], False, id="during-another-move"),
        # They had their replicas before the machine had a name.
        pytest.param((10, 11), [(11, 10, 20)], True, id="already-shared"),
    ],
)
def test_a_reassignment_brings_no_second_replica_to_a_machine(
    before: tuple[int, ...], targets: list[tuple[int, ...]], is_allowed: bool
) -> None:
    image = with_topic(on_machines(2, 2), [before])
    topic = SimpleNamespace(
        name=next(iter(image.topics)),
        partitions=[SimpleNamespace(partition_index=0, replicas=to) for to in targets],
    )
    settings = load(
        overrides={
            "node.id": "1",
            "process.roles": "broker",
            "controller.quorum.voters": "2@host:1",
        }
    )
    request = SimpleNamespace(topics=[topic], allow_replication_factor_change=True)
    (response,) = at_once(
        decide_alter_partition_reassignments(image, request, settings=settings)
    ).reply["responses"]
    assert response["partitions"][-1]["error_code"] == (
        ErrorCode.none if is_allowed else ErrorCode.invalid_replica_assignment
    )
