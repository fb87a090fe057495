"""Lets the state of a task be restored on another instance before the task moves there.

Without it, a task that moves stands still until its new member has read the changelog. Here the old
member goes on with the task, and the new one restores its state as a warm-up task. They change
places when the new one has caught up. Members say how much state they have since version 1 of the
heartbeat; a task moves at once to a member that does not. So does each task after another broker
has become the coordinator, because no record keeps what members have said.
"""

from __future__ import annotations

from collections.abc import Generator, Mapping
from itertools import islice
from typing import Final

from raftlog.config.group import StreamsGroupConfig
from raftlog.core.coordinators.groups.streams.group import Move, StreamsGroup, TaskOffsets
from raftlog.core.coordinators.groups.streams.records import Task, TaskSets
from raftlog.core.coordinators.groups.streams.topics import ConfiguredTopology

MEMBERS_PER_STEP: Final = 50


def cold_moves(
    group: StreamsGroup,
    targets: Mapping[str, TaskSets],
    configured: ConfiguredTopology,
    config: StreamsGroupConfig,
) -> Generator[None, None, dict[Task, Move]]:
    """Return the tasks that a member runs whose state must be restored elsewhere before they can
    move.

    Yields after each small step.
    """
    runners: dict[Task, str] = {}
    for place, (member_id, member) in enumerate(group.members.items()):
        if place % MEMBERS_PER_STEP == 0:
            yield
        if member.metadata.topology_epoch >= configured.topology.epoch:
            runners.update(
                {
                    task: member_id
                    for task in member.current.active
                    if task.subtopology_id in configured.stateful
                }
            )
    moves = {}
    for place, (member_id, target) in enumerate(targets.items()):
        if place % MEMBERS_PER_STEP == 0:
            yield
        offsets, process_id = (
            group.memory.task_offsets.get(member_id),
            group.members[member_id].metadata.process_id,
        )
        if offsets is None:
            continue
        for task in sorted(target.active & runners.keys()):
            is_elsewhere = group.members[runners[task]].metadata.process_id != process_id
            if is_elsewhere and not _has_caught_up(offsets, task, config):
                moves[task] = Move(runners[task], member_id)
    return moves


def end_warm_moves(group: StreamsGroup, member_id: str, config: StreamsGroupConfig) -> None:
    """A member has said how much state it has: the tasks whose state is restored may move to it."""
    memory = group.memory
    if memory.moves:
        offsets = memory.task_offsets.get(member_id, TaskOffsets())
        memory.moves = {
            task: move
            for task, move in memory.moves.items()
            if move.new != member_id or not _has_caught_up(offsets, task, config)
        }


def target_of(group: StreamsGroup, member_id: str, config: StreamsGroupConfig) -> TaskSets:
    """Return what a member should have now: its target, but for tasks whose state is not restored
    yet.
    """
    target = group.targets.get(member_id, TaskSets())
    moves = group.memory.moves
    staying = frozenset(task for task, move in moves.items() if move.old == member_id)
    coming = frozenset(task for task, move in moves.items() if move.new == member_id)
    if not staying and not coming:
        return target
    warming = coming.intersection(islice(moves, config.num_warmup_replicas))
    return TaskSets(
        active=(target.active - coming) | staying, standby=target.standby - staying, warmup=warming
    )


def _has_caught_up(offsets: TaskOffsets, task: Task, config: StreamsGroupConfig) -> bool:
    offset = offsets.offsets.get(task)
    end_offset = offsets.end_offsets.get(task)
    return (
        offset is not None
        and end_offset is not None
        and end_offset - offset <= config.acceptable_recovery_lag
    )
