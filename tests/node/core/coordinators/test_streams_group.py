"""One streams group: joining, the responses to members, and refusals that keep its state."""

from __future__ import annotations

import dataclasses
import pathlib
import random
import sys
from typing import Any

import pytest
from msgspec.structs import replace

sys.path.insert(0, str(pathlib.Path(__file__).parent))

from streams_model import GROUP, SETTINGS, TOPOLOGY, Bench, image_of, subtopology

from raftlog.base.errors import (
    FencedInstanceId,
    FencedMemberEpoch,
    GroupIdNotFound,
    GroupMaxSizeReached,
    InconsistentGroupProtocol,
    InvalidRequest,
    StaleMemberEpoch,
    UnknownMemberId,
    UnreleasedInstanceId,
)
from raftlog.base.slices import at_once
from raftlog.node.core.coordinators.groups.classic.group import MemberProtocol
from raftlog.node.core.coordinators.groups.classic.requests import JoinRequest, MemberIdentity
from raftlog.node.core.coordinators.groups.offsets import CommitRequest, TopicOffset
from raftlog.node.core.coordinators.groups.streams.assignor import (
    AssignedMember,
    WantedTasks,
    assign_sticky,
)
from raftlog.node.core.coordinators.groups.streams.records import (
    ClientTag,
    Endpoint,
    Task,
    TaskSets,
)
from raftlog.node.core.coordinators.groups.streams.requests import HeartbeatReply
from raftlog.node.core.coordinators.groups.streams.topics import StatusCode
from raftlog.node.core.coordinators.groups.streams.topology import Topology
from tests.seeds import seeds

TOPICS = {"in": 2, "log": 2}
ALL = {Task(name, number) for name in "01" for number in range(2)}
NEWER = Topology(1, (*TOPOLOGY.subtopologies, subtopology("2", "in")))


def bench_with(**settings: Any) -> Bench:
    return Bench(image_of(**TOPICS), dataclasses.replace(SETTINGS, **settings))


def codes(reply: HeartbeatReply) -> list[StatusCode]:
    return [status.code for status in reply.statuses]


def settle(bench: Bench, *members: str) -> dict[str, TaskSets]:
    """Exchange heartbeats until the group is stable. Returns the tasks of each member."""
    for _ in range(8):
        for member_id in members:
            current = bench.group.members[member_id].current
            bench.beat(member_id=member_id, member_epoch=current.epoch, owned=current.assigned)
    assert bench.group.state.value == "Stable"
    return {member_id: bench.group.members[member_id].current.assigned for member_id in members}


@pytest.mark.parametrize("has_coordinator", [True, False])
def test_added_partitions_are_read_from_the_start(has_coordinator: bool):
    bench = bench_with()
    bench.beat(member_id="a", member_epoch=0)
    if has_coordinator:
        bench.change_topics(**TOPICS)
        bench.change_topics(**TOPICS | {"in": 3})
    else:
        bench.image = image_of(**TOPICS | {"in": 3})
        list(bench.shard.loaded(bench.context))
    bench.pass_time(1)
    offsets = bench.shard.offsets.of_group(GROUP)
    assert {place: value.offset for place, value in offsets.items()} == {("in", 2): 0}


def test_tasks_move_to_a_new_member_without_stopping_the_others():
    bench = bench_with()
    first = bench.beat(member_id="a", member_epoch=0)
    assert first.tasks == TaskSets(active=frozenset(ALL)), "one instance has no standbys"
    second = bench.beat(member_id="b", member_epoch=0)
    assert second.tasks == TaskSets(), "the first member still has all tasks"
    told = bench.beat(member_id="a", member_epoch=first.member_epoch)
    assert told.tasks is not None
    assert len(told.tasks.active) == 2
    assert told.member_epoch == first.member_epoch
    assert bench.beat(member_id="b", member_epoch=second.member_epoch).tasks is None, (
        "they are not given up yet"
    )
    tasks = settle(bench, "a", "b")
    assert tasks["a"].active | tasks["b"].active == ALL
    assert not tasks["a"].active & tasks["b"].active
    assert {task for each in tasks.values() for task in each.standby} == {
        Task("1", 0),
        Task("1", 1),
    }
    bench.beat(member_id="a", member_epoch=-1)
    settle(bench, "b")
    assert bench.group.members["b"].current.active.keys() == ALL


def test_a_group_goes_on_after_bad_requests():
    bench = bench_with(group_streams_max_size=1)
    epoch = bench.beat(member_id="a", member_epoch=0).member_epoch
    other = Topology(0, (subtopology("0", "in"),))
    before = dict(bench.log)
    refusals: list[tuple[type[Exception], str, dict[str, Any]]] = [
        (
            GroupMaxSizeReached,
            "The streams group has reached its maximum capacity of 1 members.",
            {"member_id": "b", "member_epoch": 0},
        ),
        (
            InvalidRequest,
            "Topology updates are not supported yet.",
            {"member_id": "a", "member_epoch": 0, "topology": other},
        ),
        (
            UnknownMemberId,
            "Member b is not a member of group app.",
            {"member_id": "b", "member_epoch": 1},
        ),
        (FencedMemberEpoch, "greater member epoch", {"member_id": "a", "member_epoch": epoch + 1}),
        (FencedMemberEpoch, "smaller member epoch", {"member_id": "a", "member_epoch": epoch - 1}),
        (
            InvalidRequest,
            "Subtopology 9 does not exist",
            {
                "member_id": "a",
                "member_epoch": epoch,
                "owned": TaskSets(active=frozenset({Task("9", 0)})),
            },
        ),
        (
            InvalidRequest,
            "Number of tasks for this subtopology: 2",
            {
                "member_id": "a",
                "member_epoch": epoch,
                "owned": TaskSets(active=frozenset({Task("0", 2)})),
            },
        ),
    ]
    for error, text, request in refusals:
        with pytest.raises(error, match=text):
            bench.beat(**request)
    assert bench.log == before
    assert bench.beat(member_id="a", member_epoch=epoch).member_epoch == epoch


def test_missing_topics_have_a_status_until_they_exist():
    bench = Bench(image_of())
    assert codes(bench.beat(member_id="a", member_epoch=0)) == [StatusCode.MISSING_SOURCE_TOPICS]
    assert bench.group.state.value == "NotReady"
    bench.change_topics(**{"in": 2})
    reply = bench.beat(member_id="a", member_epoch=bench.group.members["a"].current.epoch)
    assert codes(reply) == [StatusCode.MISSING_INTERNAL_TOPICS]
    assert [(info.name, info.partitions) for info in reply.missing_topics] == [("log", 2)]
    bench.change_topics(**TOPICS)
    reply = bench.beat(member_id="a", member_epoch=reply.member_epoch)
    assert (codes(reply), reply.tasks) == ([], TaskSets(active=frozenset(ALL)))


def test_a_newer_topology_replaces_the_groups():
    bench = bench_with()
    bench.beat(member_id="old", member_epoch=0)
    new = bench.beat(member_id="new", member_epoch=0, topology=NEWER)
    assert codes(new) == []
    tasks = settle(bench, "old", "new")
    assert (tasks["old"], len(tasks["new"].active)) == (TaskSets(), 6), (
        "members with the old topology can't have its new tasks"
    )
    epoch = bench.group.members["old"].current.epoch
    assert codes(bench.beat(member_id="old", member_epoch=epoch)) == [StatusCode.STALE_TOPOLOGY]
    assert codes(bench.beat(member_id="late", member_epoch=0)) == [StatusCode.STALE_TOPOLOGY]


def test_an_application_can_be_stopped_changed_and_started():
    bench = bench_with()
    bench.beat(member_id="a", member_epoch=0)
    bench.beat(member_id="a", member_epoch=-1)
    reply = bench.beat(member_id="b", member_epoch=0, topology=replace(NEWER, epoch=0))
    assert reply.tasks is not None
    assert len(reply.tasks.active) == 6


def test_static_members_keep_their_tasks():
    bench = bench_with()
    epoch = bench.beat(member_id="a", member_epoch=0, instance_id="i").member_epoch
    with pytest.raises(UnreleasedInstanceId):
        bench.beat(member_id="b", member_epoch=0, instance_id="i")
    bench.beat(member_id="a", member_epoch=-2, instance_id="i")
    group_epoch = bench.group.epoch
    reply = bench.beat(member_id="b", member_epoch=0, instance_id="i", process_id="a")
    assert (reply.tasks, reply.member_epoch, bench.group.epoch) == (
        TaskSets(active=frozenset(ALL)),
        epoch,
        group_epoch,
    ), "no rebalance"
    with pytest.raises(FencedInstanceId):
        bench.beat(member_id="a", member_epoch=epoch, instance_id="i")
    assert list(bench.group.members) == ["b"]


def test_members_without_heartbeats_are_removed():
    bench = bench_with()
    bench.beat(member_id="a", member_epoch=0)
    bench.pass_time(44_000)
    bench.beat(member_id="b", member_epoch=0)
    bench.pass_time(2_000)
    assert list(bench.group.members) == ["b"]
    bench.fail_over()
    bench.pass_time(44_000)
    assert list(bench.group.members) == ["b"], "a new coordinator begins new sessions"
    bench.pass_time(2_000)
    assert bench.group.state.value == "Empty"


def test_the_first_tasks_wait_for_more_members():
    bench = bench_with(group_streams_initial_rebalance_delay_ms=3000)
    for member_id in "ab":
        reply = bench.beat(member_id=member_id, member_epoch=0)
        assert (codes(reply), reply.tasks) == ([StatusCode.ASSIGNMENT_DELAYED], TaskSets())
    bench.pass_time(3000)
    tasks = settle(bench, "a", "b")
    assert len(tasks["a"].active) == len(tasks["b"].active) == 2


def test_tasks_are_not_assigned_too_often():
    bench = bench_with(group_streams_assignment_interval_ms=1000)
    bench.beat(member_id="a", member_epoch=0)
    reply = bench.beat(member_id="b", member_epoch=0)
    assert codes(reply) == [StatusCode.ASSIGNMENT_DELAYED]
    bench.pass_time(1000)
    assert codes(bench.beat(member_id="b", member_epoch=reply.member_epoch)) == []
    assert bench.group.target_epoch == bench.group.epoch


def test_one_member_can_stop_the_application():
    bench = bench_with()
    epoch = bench.beat(member_id="a", member_epoch=0).member_epoch
    bench.beat(member_id="b", member_epoch=0)
    bench.beat(member_id="a", member_epoch=epoch, shutdown=True)
    reply = bench.beat(member_id="b", member_epoch=bench.group.members["b"].current.epoch)
    assert reply.statuses[-1] == (
        StatusCode.SHUTDOWN_APPLICATION,
        (
            "Streams group member a encountered a fatal error and requested a shutdown for the "
            "entire application."
        ),
    )
    for member_id in "ab":
        bench.beat(member_id=member_id, member_epoch=-1)
    assert codes(bench.beat(member_id="c", member_epoch=0)) == []


def test_members_without_the_wanted_tags_are_told():
    bench = bench_with(group_streams_rack_aware_assignment_tags=("zone", "rack"))
    reply = bench.beat(member_id="a", member_epoch=0, client_tags=(ClientTag("zone", "z"),))
    assert codes(reply) == [StatusCode.MISSING_CLIENT_TAGS]
    assert "[rack]" in reply.statuses[0].detail
    assert codes(bench.beat(member_id="b", member_epoch=0, version=0)) == []


def test_tasks_move_when_their_state_is_restored():
    bench = bench_with(
        group_streams_num_warmup_replicas=1,
        group_streams_num_standby_replicas=0,
        group_streams_acceptable_recovery_lag=10,
    )
    bench.beat(member_id="a", member_epoch=0, task_offsets={}, task_end_offsets={})
    bench.beat(member_id="b", member_epoch=0, task_offsets={}, task_end_offsets={})
    tasks = settle(bench, "a", "b")
    assert tasks["a"].active >= {Task("1", 0), Task("1", 1)}, (
        "tasks with state go on where they are"
    )
    (warm,) = tasks["b"].warmup
    for behind, is_there in ((11, False), (10, True)):
        epoch = bench.group.members["b"].current.epoch
        bench.beat(
            member_id="b",
            member_epoch=epoch,
            task_offsets={warm: 100 - behind},
            task_end_offsets={warm: 100},
        )
        tasks = settle(bench, "a", "b")
        assert (warm in tasks["b"].active, warm in tasks["a"].active) == (is_there, not is_there)
    assert tasks["b"].warmup == {Task("1", 1 - warm.partition)}, "the next one"


def test_interactive_queries_find_the_partitions():
    bench = bench_with()
    reply = bench.beat(member_id="a", member_epoch=0, endpoint=Endpoint("h", 1))
    entry = {
        "user_endpoint": {"host": "h", "port": 1},
        "active_partitions": [{"topic": "in", "partitions": [0, 1]}] * 2,
        "standby_partitions": [],
    }
    assert reply.endpoints == [entry]
    known = {"member_epoch": reply.member_epoch, "endpoint_epoch": reply.endpoint_epoch}
    assert bench.beat(member_id="a", **known).endpoints is None
    bench.fail_over()
    assert bench.beat(member_id="a", **known).endpoints == [entry], (
        "another coordinator counts from another number"
    )


def commit(member_id: str, epoch: int, partition: int = 0, version: int = 9) -> CommitRequest:
    offsets = (TopicOffset("in", partition, 5, -1, ""),)
    return CommitRequest(
        member_id=member_id,
        group_instance_id=None,
        generation=epoch,
        offsets=offsets,
        version=version,
    )


def test_only_members_commit_offsets():
    bench = bench_with()
    first = bench.beat(member_id="a", member_epoch=0).member_epoch
    bench.beat(member_id="b", member_epoch=0)
    settle(bench, "a", "b")
    group = bench.group
    context = bench.context
    newest = group.members["a"].current.epoch
    # The topic belongs to the subtopology that reads it last.
    active = {
        task.partition
        for task in group.members["a"].current.active
        if task.subtopology_id == group.readers["in"]
    }
    kept = next(iter(active), 0)
    other = next(iter({0, 1} - active), 1)
    group.validate_commit(commit("a", newest, other), context)
    if active:
        group.validate_commit(commit("a", first, kept), context)
    for request in (commit("a", newest + 1), commit("a", first, other), commit("a", first - 1)):
        with pytest.raises(StaleMemberEpoch):
            group.validate_commit(request, context)
    with pytest.raises(UnknownMemberId):
        group.validate_commit(commit("", -1), context)
    group.validate_commit(commit("", -1), context, in_transaction=True)
    with pytest.raises(StaleMemberEpoch):
        group.validate_fetch(member_id="a", epoch=first)


JOIN = JoinRequest(
    member_id="",
    group_instance_id=None,
    client_id="c",
    client_host="/h",
    session_timeout_ms=10_000,
    rebalance_timeout_ms=20_000,
    protocol_type="consumer",
    protocols=(MemberProtocol("stream", b"\0\0\0\0\0\0\xff\xff\xff\xff"),),
    member_id_required=False,
)


def test_an_application_moves_between_the_protocols_while_it_is_stopped():
    bench = bench_with()
    member = next(
        iter(
            bench.decide(lambda shard, context: shard.join(GROUP, JOIN, context))
            and bench.shard.groups[GROUP].members
        )
    )
    with pytest.raises(GroupIdNotFound, match="Group app is not a streams group"):
        bench.beat(member_id="a", member_epoch=0)
    bench.decide(lambda shard, context: shard.leave(GROUP, [MemberIdentity(member, None)], context))
    bench.pass_time(30_000)
    bench.decide(lambda shard, context: shard.commit(GROUP, commit("", -1), context))
    assert bench.beat(member_id="a", member_epoch=0).tasks == TaskSets(active=frozenset(ALL))
    assert list(bench.shard.offsets.of_group(GROUP)) == [("in", 0)]
    with pytest.raises(InconsistentGroupProtocol):
        bench.decide(lambda shard, context: shard.join(GROUP, JOIN, context))
    bench.beat(member_id="a", member_epoch=-1)
    bench.decide(lambda shard, context: shard.join(GROUP, JOIN, context))
    assert bench.shard.groups[GROUP].TYPE == "classic"
    bench.fail_over()
    assert GROUP not in bench.shard.groups, (
        "the log has a classic group once its first generation is complete"
    )


NEEDS_INTERMEDIARY = pytest.param(60347, id="no direct move helps")


@pytest.mark.parametrize("seed", [*seeds(500, short=20, long=100), NEEDS_INTERMEDIARY])
def test_standbys_even_out_the_load_while_members_come_and_go(seed: int) -> None:
    rng = random.Random(seed)
    standby_count = rng.randint(1, 2)
    wanted = WantedTasks(
        {"0": rng.randint(2, 8), "1": rng.randint(2, 8)}, frozenset("01"), standby_count
    )
    targets: dict[str, TaskSets] = {}
    for number in range(12):
        if len(targets) > standby_count + 1 and rng.random() < 0.3:
            del targets[rng.choice(sorted(targets))]
        else:
            targets[f"{rng.random()}-{number}"] = TaskSets()
        for _ in range(2):
            former = targets
            known = {
                member_id: AssignedMember(member_id, target.active, target.standby, {})
                for member_id, target in targets.items()
            }
            targets = at_once(assign_sticky(known, wanted))
        assert targets == former, "the second assignment changes nothing"
        for kind in ("active", "all"):
            loads = [len(getattr(target, kind)) for target in targets.values()]
            assert max(loads) - min(loads) <= 1
        assert sum(len(target.standby) for target in targets.values()) == sum(
            wanted.counts.values()
        ) * min(standby_count, len(targets) - 1)


def test_large_groups_are_assigned_evenly_in_small_steps():
    members = {
        f"m{number:04}": AssignedMember(f"p{number // 4}", (), (), {}) for number in range(1000)
    }
    wanted = WantedTasks({str(number): 1000 for number in range(10)}, frozenset({"0", "1", "2"}), 1)
    steps = assign_sticky(members, wanted)
    assert sum(1 for _ in assign_sticky(members, wanted)) > 100
    targets = at_once(steps)
    assert {len(target.active) for target in targets.values()} == {10}
    assert {len(target.all) for target in targets.values()} == {13}
    again = {
        member_id: members[member_id]._replace(active=target.active, standby=target.standby)
        for member_id, target in targets.items()
    }
    assert at_once(assign_sticky(again, wanted)) == targets
    del again["m0000"]
    moved = at_once(assign_sticky(again, wanted))
    assert (
        sum(len(moved[member_id].active - targets[member_id].active) for member_id in again) == 10
    ), "only the tasks of the lost member move"
