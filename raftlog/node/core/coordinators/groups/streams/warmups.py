"""Restores the state of a task on another instance before the task moves there.

Without this, a task that moves would pause until its new member has read the changelog. Instead,
the old member continues to run the task, while the new member restores the state as a warm-up task.
The task moves when the new member has caught up.

Members report how much state they have from version 1 of the heartbeat on. A task moves at once to
a member that does not report it. All tasks also move at once after the coordinator has changed,
because no record stores these reports.
"""

from __future__ import annotations

from collections.abc import Generator, Mapping
from itertools import islice

from raftlog.base.config.group import StreamsGroupConfig
from raftlog.node.core.coordinators.groups.streams.assignor import TASKS_PER_STEP
from raftlog.node.core.coordinators.groups.streams.group import Move, StreamsGroup, TaskOffsets
from raftlog.node.core.coordinators.groups.streams.records import Task, TaskSets
from raftlog.node.core.coordinators.groups.streams.topics import ConfiguredTopology


def cold_moves(
    group: StreamsGroup,
    targets: Mapping[str, TaskSets],
    configured: ConfiguredTopology,
    config: StreamsGroupConfig,
) -> Generator[None, None, dict[Task, Move]]:
    """Return the moves of running tasks that must wait until their state is restored.

    Yields after each small step.
    """
    runners: dict[Task, str] = {}
    for member_id, member in group.members.items():
        yield
        if member.metadata.topology_epoch >= configured.topology.epoch:
            for task in member.current.active:
                if task.subtopology_id in configured.stateful:
                    runners[task] = member_id

    moves = {}
    for member_id, target in targets.items():
        yield
        offsets = group.memory.task_offsets.get(member_id)
        process_id = group.members[member_id].metadata.process_id
        if offsets is None:
            continue
        for index, task in enumerate(sorted(target.active & runners.keys())):
            if index % TASKS_PER_STEP == 0:
                yield
            is_elsewhere = group.members[runners[task]].metadata.process_id != process_id
            if is_elsewhere and not _has_caught_up(offsets, task, config):
                moves[task] = Move(runners[task], member_id)
    return moves


def end_warm_moves(group: StreamsGroup, member_id: str, config: StreamsGroupConfig) -> None:
    """Release the waiting moves to a member whose reported state has caught up."""
    memory = group.memory
    if memory.moves:
        offsets = memory.task_offsets.get(member_id, TaskOffsets())
        memory.moves = {
            task: move
            for task, move in memory.moves.items()
            if move.new != member_id or not _has_caught_up(offsets, task, config)
        }


def target_of(group: StreamsGroup, member_id: str, config: StreamsGroupConfig) -> TaskSets:
    """Return a member's target, adjusted for the tasks that wait for their warm-up."""
    target = group.targets.get(member_id, TaskSets())
    moves = group.memory.moves
    staying = frozenset(task for task, move in moves.items() if move.old == member_id)
    coming = frozenset(task for task, move in moves.items() if move.new == member_id)
    if not staying and not coming:
        return target
    # Only the first `num.warmup.replicas` moves of the whole group warm up at the same time.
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
