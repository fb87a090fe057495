"""Plans that move replicas: properties of random plans, and small examples."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftlog.base.ids import TopicPartition
from raftlog.clients.admin.moves.placement import plan_moves
from raftlog.clients.admin.moves.plan import directories_of_items, plan_document, plan_of_items
from raftlog.clients.admin.moves.reassigning import status_of
from raftlog.clients.admin.moves.survey import Survey
from raftlog.clients.admin.moves.watch import busiest_broker, copied_bytes, written_bytes
from raftlog.clients.admin.queries.reassignments import Ongoing
from raftlog.clients.connection.errors import ClientError, InvalidArgument

NODES = range(1, 9)


@st.composite
def situations(
    draw: st.DrawFn,
) -> tuple[dict[TopicPartition, tuple[int, ...]], dict[int, str | None], int]:
    """A random assignment, the target brokers with their racks, and the new replication factor."""
    targets = draw(st.lists(st.sampled_from(NODES), min_size=1, max_size=6, unique=True))
    rack = st.sampled_from(["a", "b", "c"]) if draw(st.booleans()) else st.none()
    racks = {node: draw(rack) for node in targets}
    replicas = st.lists(st.sampled_from(NODES), min_size=1, max_size=4, unique=True).map(tuple)
    current = draw(
        st.dictionaries(
            st.builds(TopicPartition, st.sampled_from(["t", "u"]), st.integers(0, 9)),
            replicas,
            min_size=1,
            max_size=12,
        )
    )
    return current, racks, draw(st.integers(1, len(targets)))


@given(situations())
def test_a_plan_is_valid_and_even(
    situation: tuple[dict[TopicPartition, tuple[int, ...]], dict[int, str | None], int],
) -> None:
    current, racks, size = situation
    plan = plan_moves(current, racks, replication_factor=size)
    assert plan.keys() == current.keys()
    racks_count = len({rack if rack is not None else node for node, rack in racks.items()})
    for replicas in plan.values():
        assert len(set(replicas)) == len(replicas) == size
        assert set(replicas) <= racks.keys()
        spread = len({racks[node] if racks[node] is not None else node for node in replicas})
        assert spread == min(size, racks_count)
    if all(rack is None for rack in racks.values()):
        loads = [sum(node in replicas for replicas in plan.values()) for node in racks]
        assert max(loads) - min(loads) <= 1
    assert plan_moves(plan, racks, replication_factor=size) == plan, (
        "a plan carried out leaves nothing to do"
    )


def test_replicas_stay_if_possible() -> None:
    current = {
        TopicPartition("t", number): replicas
        for number, replicas in enumerate([(1, 2), (2, 3), (3, 1)])
    }
    assert plan_moves(current, dict.fromkeys((1, 2, 3))) == current
    plan = plan_moves(current, dict.fromkeys((1, 2, 3, 4)))
    assert sum(len(set(plan[key]) - set(current[key])) for key in current) == 1, (
        "one of six replicas makes it even"
    )


def test_the_preferred_leaders_are_even() -> None:
    current = {TopicPartition("t", number): (1, 2, 3) for number in range(6)}
    plan = plan_moves(current, dict.fromkeys((1, 2, 3)))
    assert sorted(replicas[0] for replicas in plan.values()) == [1, 1, 2, 2, 3, 3]
    assert all(set(replicas) == {1, 2, 3} for replicas in plan.values())


def test_a_rack_is_not_used_twice() -> None:
    racks: dict[int, str | None] = {1: "a", 2: "a", 3: "b"}
    (replicas,) = plan_moves({TopicPartition("t", 0): (1, 2)}, racks).values()
    assert replicas == (1, 3)


def test_too_few_brokers() -> None:
    with pytest.raises(
        InvalidArgument, match="3 replicas need 3 brokers, but there are only 2: 1, 2"
    ):
        plan_moves({TopicPartition("t", 0): (1, 2, 3)}, dict.fromkeys((1, 2)))


def test_the_format_of_a_plan() -> None:
    plan = {TopicPartition("t", 1): (2, 3), TopicPartition("t", 0): (1,)}
    document = plan_document(plan)
    assert document["partitions"][0] == {
        "topic": "t",
        "partition": 0,
        "replicas": [1],
        "log_dirs": ["any"],
    }
    assert plan_of_items(document["partitions"], "file") == plan


@pytest.mark.parametrize(
    ("items", "problem"),
    [
        ([], "has no partitions"),
        ([{"topic": "t"}], "is not like"),
        (["t"], "is not like"),
        ([{"topic": "t", "partition": 0, "replicas": ["a"]}], "is not like"),
        ([{"topic": "t", "partition": 0.5, "replicas": [1]}], "is not like"),
        ([{"topic": "t", "partition": 0, "replicas": []}], "must be different brokers"),
        ([{"topic": "t", "partition": 0, "replicas": [1, 1]}], "must be different brokers"),
        ([{"topic": "t", "partition": 0, "replicas": [-1]}], "must be different brokers"),
        ([{"topic": "t", "partition": 0, "replicas": [1]}] * 2, "t-0 is given twice"),
        (
            [{"topic": "t", "partition": 0, "replicas": [1], "log_dirs": ["/data", "any"]}],
            "has 1 replicas, but 2 log directories",
        ),
    ],
)
def test_invalid_plans(items: list[object], problem: str) -> None:
    with pytest.raises(ClientError, match=problem):
        plan_of_items(items, "plan.json")


def test_the_log_directories_in_a_plan() -> None:
    items = [
        {
            "topic": "t",
            "partition": number,
            "replicas": [1, 2],
            "log_dirs": ["any", f"/disks/{number % 2}"],
        }
        for number in range(3)
    ]
    partitions = [TopicPartition("t", number) for number in range(3)]
    assert plan_of_items(items, "file") == dict.fromkeys(partitions, (1, 2))
    assert directories_of_items(items) == {
        2: {"/disks/0": [partitions[0], partitions[2]], "/disks/1": [partitions[1]]}
    }


def test_the_state_of_a_partition() -> None:
    key = TopicPartition("t", 0)
    moving = {key: Ongoing((3, 1, 2), adding=(3,), removing=(1,))}
    assert moving[key].target == (3, 2)
    assert moving[key].origin == (1, 2)

    def state(
        planned: tuple[int, ...], replicas: tuple[int, ...] | None, *, is_moving: bool = False
    ) -> tuple[str, str | None]:
        status = status_of(
            key,
            planned,
            Survey({}, {key: replicas} if replicas else {}, moving if is_moving else {}, {}),
        )
        return status.state, status.problem

    assert state((3, 2), (3, 2), is_moving=True) == ("moving", None)
    assert state((1, 2), (3, 2), is_moving=True) == ("elsewhere", "moving to 3,2 instead of 1,2")
    assert state((3, 2), (3, 2)) == ("complete", None)
    assert state((3, 2), (2, 3)) == ("elsewhere", "on 2,3 instead of 3,2, and not moving")
    assert state((3, 2), None) == ("missing", "no such partition")


def test_progress_is_relative_to_the_largest_existing_replica() -> None:
    moves = {
        TopicPartition("t", 0): Ongoing((3, 4, 1, 2), adding=(3, 4), removing=(1, 2)),
        TopicPartition("t", 1): Ongoing((1, 2), (2,), ()),
    }
    sizes = {(1, "t", 0): 100, (2, "t", 0): 90, (3, "t", 0): 40, (1, "t", 1): 10, (2, "t", 1): 12}
    assert copied_bytes(moves, sizes) == (40 + 0 + 10, 100 + 100 + 10)
    assert copied_bytes(moves, {}) == (0, 0)


def test_what_clients_write_to_moving_partitions() -> None:
    first, second, new = (TopicPartition("a", number) for number in range(3))
    moves = {key: Ongoing((1, 2, 3), adding=(3,), removing=(1,)) for key in (first, second, new)}
    sizes = {
        (1, "a", 0): 1000,
        (2, "a", 0): 900,
        (3, "a", 0): 100,
        (1, "a", 1): 500,
        (1, "a", 2): 70,
    }
    starts = {first: 50, second: 0, new: 0}
    before = {first: 100, second: 0}
    ends = {first: 150, second: 0, new: 7}
    written = written_bytes(moves, sizes, starts, before, ends)
    assert written == {first: 500, second: 0}, "half of the records in the first partition are new"
    assert busiest_broker(written, {key: move.replicas for key, move in moves.items()}) == 500
    assert written_bytes(moves, sizes, {}, {}, {}) == {}
    assert busiest_broker({}, {}) == 0
