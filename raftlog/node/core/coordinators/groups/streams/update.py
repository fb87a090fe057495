"""The steps of a decision about a streams group.

1. A member is added, changed or removed.
2. A change bumps the group epoch.
3. A new group epoch leads to a new target assignment.
4. The member is moved towards its target.

Each step collects records and applies them to a copy of the group. Only the group's `memory`
changes at once, because no record stores it.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from typing import Any, Final

from msgspec.structs import replace

from raftlog.base.config.group import StreamsGroupConfig
from raftlog.node.core.coordinators.groups.group import Groups
from raftlog.node.core.coordinators.groups.members import Deadline, MemberUpdate
from raftlog.node.core.coordinators.groups.metadata_hash import metadata_hash
from raftlog.node.core.coordinators.groups.records import CoordinatorRecord
from raftlog.node.core.coordinators.groups.streams import records as r
from raftlog.node.core.coordinators.groups.streams.assignor import (
    AssignedMember,
    WantedTasks,
    assign_sticky,
)
from raftlog.node.core.coordinators.groups.streams.group import StreamsGroup
from raftlog.node.core.coordinators.groups.streams.reconciliation import Reconciliation
from raftlog.node.core.coordinators.groups.streams.records import TaskSets
from raftlog.node.core.coordinators.groups.streams.topics import (
    ConfiguredTopology,
    Status,
    StatusCode,
    configure,
)
from raftlog.node.core.coordinators.groups.streams.warmups import cold_moves, target_of
from raftlog.node.core.coordinators.shard import LATER, Later, Outcome, TurnContext
from raftlog.node.core.coordinators.steps import Steps, stepwise

TARGETS_PER_WRITE: Final = 100  # Their records take a few milliseconds.
STANDBYS_CONFIG: Final = "num.standby.replicas"
TAGS_CONFIG: Final = "rack.aware.assignment.tags"

# Takes the last steps of a decision, and returns the reply.
type Finish = Callable[["StreamsUpdate"], Steps[Any]]


class StreamsUpdate(MemberUpdate[StreamsGroup]):
    @functools.cached_property
    def config(self) -> StreamsGroupConfig:
        """The group's configuration at this moment. The broker's settings are its defaults."""
        return StreamsGroupConfig.of(self.context.settings, self.overrides)

    # -- members

    def replace_static(self, former_id: str, member_id: str) -> None:
        """Move the tasks of a restarted static member to its new member id, at epoch 0."""
        group_id = self.group.group_id
        former = self.group.members[former_id]
        target = self.group.targets.get(former_id, TaskSets())
        self._drop(former_id)
        self.write(r.MemberMetadataKey(group_id, member_id), former.metadata)
        self.write(r.TargetMemberKey(group_id, member_id), target)
        self.write(
            r.CurrentAssignmentKey(group_id, member_id),
            replace(former.current, epoch=0, previous_epoch=0),
        )

    def remove(self, member_ids: Iterable[str]) -> None:
        """Remove members, and free the tasks that they had."""
        memory = self.group.memory
        for member_id in member_ids:
            if self.group.members[member_id].metadata.endpoint is not None:
                memory.endpoint_epoch += 1
            self._drop(member_id)
        self.write(
            r.StreamsGroupKey(self.group.group_id),
            replace(self.group.value, epoch=self.group.epoch + 1),
        )
        if self.group.is_empty:
            memory.shutdown_by = memory.first_assignment_ms = None
            self.write(r.TargetEpochKey(self.group.group_id), r.TargetEpochValue(self.group.epoch))

    def _drop(self, member_id: str) -> None:
        memory = self.group.memory
        memory.task_offsets.pop(member_id, None)
        memory.endpoints.pop(member_id, None)
        super()._drop(member_id)

    # -- epochs

    @property
    def configured(self) -> ConfiguredTopology:
        """The group's topology with its topics as they were in the last `bump_epoch_if_changed`."""
        configured = self.group.memory.configured
        assert configured is not None
        return configured

    def bump_epoch_if_changed(self, *, has_changed: bool) -> Steps[None]:
        """Bump the group epoch if members, topics or assignment configs have changed.

        Raises StreamsInvalidTopology.
        """
        value = self.group.value
        topology = self.group.topology
        memory = self.group.memory
        assert topology is not None
        topics_hash = value.metadata_hash
        if (
            memory.configured is None
            or memory.configured.topology is not topology
            or not memory.metadata_checked
        ):
            memory.configured = yield from configure(topology, self.context.image)
            memory.endpoints.clear()
            topics_hash = yield from metadata_hash(topology.required_topics(), self.context.image)
            # Compare with the committed hash, so that the next heartbeat checks again if this
            # decision's records are not written.
            memory.metadata_checked = (
                topics_hash == self._committed.value.metadata_hash
                and topology is self._committed.topology
                and self.has_current_topics
            )

        followed = replace(
            value,
            metadata_hash=topics_hash,
            validated_epoch=topology.epoch if memory.configured.problem is None else r.NO_EPOCH,
            configs=_assignment_configs(self.config),
        )
        if has_changed or followed != value:
            self.write(
                r.StreamsGroupKey(self.group.group_id), replace(followed, epoch=value.epoch + 1)
            )

    def assignment_delay(self) -> Status | None:
        """Return why the tasks can't be assigned yet, or None."""
        if self.group.memory.first_assignment_ms is not None:
            return Status(
                StatusCode.ASSIGNMENT_DELAYED,
                "Assignment delayed due to the configured initial rebalance delay.",
            )
        past_ms = self.context.now.wall_ms - self.group.target_timestamp_ms
        if (
            self.group.epoch > self.group.target_epoch
            and 0 <= past_ms < self.config.assignment_interval_ms
        ):
            return Status(
                StatusCode.ASSIGNMENT_DELAYED,
                "Assignment delayed due to the configured assignment interval.",
            )
        return None

    # -- tasks

    def bump_epoch_for_warmups(self, member_id: str) -> None:
        """Start a new epoch with the same target when a warm-up changes a member's tasks.

        A reconciled member gets other tasks only with a new epoch.
        """
        group = self.group
        member = group.members[member_id]
        has_target = group.epoch == group.target_epoch and member.is_reconciled(group.epoch)
        if has_target and member.current.assigned != target_of(group, member_id, self.config):
            self.write(
                r.StreamsGroupKey(group.group_id), replace(group.value, epoch=group.epoch + 1)
            )
            self.write(
                r.TargetEpochKey(group.group_id),
                r.TargetEpochValue(self.group.epoch, group.target_timestamp_ms),
            )

    def reconcile(self, member_id: str, *, owned: TaskSets | None) -> Steps[r.CurrentAssignment]:
        """Move a member towards its target. Raises FencedMemberEpoch."""
        group = self.group
        member = group.members[member_id]
        if member.is_reconciled(group.target_epoch):
            return member.current
        target = target_of(group, member_id, self.config)
        process_id = member.metadata.process_id

        active_elsewhere = set()
        on_instance = set()
        for task in target.all:
            for holder in group.holders.get(task, ()):
                other = group.members[holder]
                if holder != member_id and other.runs(task):
                    active_elsewhere.add(task)
                if holder != member_id and other.metadata.process_id == process_id:
                    on_instance.add(task)
            yield 1

        current = Reconciliation(
            current=member.current,
            target_epoch=group.target_epoch,
            target=target,
            active_elsewhere=active_elsewhere,
            on_instance=on_instance,
            owned=owned,
        ).next()
        if current is not member.current:
            count = len(current.active) + len(current.standby) + len(member.current.active)
            yield count
            self.write(r.CurrentAssignmentKey(group.group_id, member_id), current)
            self._update_rebalance_deadline(member_id)
            yield count
        return current

    # -- time

    def begin(self) -> None:
        """Restart all session and rebalance timeouts, after the group was loaded from the log."""
        # Derive the endpoint epoch from the leader epoch, so that members do not mistake the
        # endpoints from a former coordinator for current ones.
        self.group.memory.endpoint_epoch = (self.context.leader_epoch & 0x7FFF) << 16
        for member_id in self.group.members:
            self.expect_heartbeat(member_id)
            self._update_rebalance_deadline(member_id)

    def expect_heartbeat(self, member_id: str) -> None:
        """Start a new session, with the timeout that is currently configured."""
        self.group.memory.set(
            Deadline.SESSION, member_id, self.due_ms(self.config.session_timeout_ms)
        )


def _assignment_configs(config: StreamsGroupConfig) -> tuple[r.AssignmentConfig, ...]:
    configs = [r.AssignmentConfig(STANDBYS_CONFIG, str(config.num_standby_replicas))]
    if config.rack_aware_assignment_tags:
        configs.append(r.AssignmentConfig(TAGS_CONFIG, ",".join(config.rack_aware_assignment_tags)))
    return tuple(configs)


# -- a new target assignment


def with_new_target(
    update: StreamsUpdate, finish: Finish | None, *, reply: Any = LATER
) -> Outcome[Any]:
    """Commit the update, assign all tasks, and call `finish`, all in one turn.

    A large group has thousands of tasks. So the assignment is computed in slices, and written in
    parts. The target epoch is written last. If the coordinator fails before that, the group epoch
    is still ahead, and the next coordinator assigns the tasks again.
    """
    group = update.group
    config = update.config
    found = list[tuple[str, TaskSets]]()
    configured = update.configured

    def store(shard: Groups, context: TurnContext) -> Outcome[Any]:
        stored = shard.require_type(group.group_id, StreamsGroup)
        # A group that was created by this update has been replayed without its in-memory state.
        stored.memory = group.memory
        return _store_targets(stored, found, finish, reply, context)

    return Outcome(
        reply, update.records, steps=_assign(group, configured, config, found), then=store
    )


def _assign(
    group: StreamsGroup,
    configured: ConfiguredTopology,
    config: StreamsGroupConfig,
    found: list[tuple[str, TaskSets]],
) -> Generator[None]:
    """Compute the assignment, and append each target that has changed to `found`.

    Members with an outdated topology get no tasks.
    """
    members: dict[str, AssignedMember] = {}
    for member_id, member in group.members.items():
        yield
        target = group.targets.get(member_id, TaskSets())
        current = member.current
        if member.metadata.topology_epoch >= configured.topology.epoch:
            offsets = group.memory.task_offsets.get(member_id)
            replicas = target.standby | current.standby | current.warmup
            with_state = replicas.union(current.active) - target.active
            process_id = member.metadata.process_id or member_id
            members[member_id] = AssignedMember(
                process_id, target.active, with_state, {} if offsets is None else offsets.offsets
            )

    wanted = WantedTasks(
        configured.task_counts if configured.problem is None else {},
        configured.stateful,
        config.num_standby_replicas,
    )
    targets: Mapping[str, TaskSets] = yield from assign_sticky(members, wanted)
    if config.num_warmup_replicas:
        group.memory.moves = yield from cold_moves(group, targets, configured, config)
    else:
        group.memory.moves = {}

    for member_id in group.members:
        yield
        target = targets.get(member_id, TaskSets())
        if group.targets.get(member_id) != target:
            found.append((member_id, target))


def _store_targets(
    group: StreamsGroup,
    targets: Sequence[tuple[str, TaskSets]],
    finish: Finish | None,
    reply: Any | Later,
    context: TurnContext,
) -> Outcome[Any]:
    """Write the next part of the targets. The last part adds the target epoch and `finish`."""
    records = [
        CoordinatorRecord(r.TargetMemberKey(group.group_id, member_id), target)
        for member_id, target in targets[:TARGETS_PER_WRITE]
    ]
    rest = targets[TARGETS_PER_WRITE:]
    if rest:
        return Outcome(
            reply,
            records,
            then=lambda _, context: _store_targets(group, rest, finish, reply, context),
        )

    update = StreamsUpdate(group, context)
    for key, target in records:
        update.write(key, target)
    # Without tasks, store the timestamp 0, so that the next assignment does not wait for the
    # assignment interval.
    has_tasks = update.configured.problem is None
    update.write(
        r.TargetEpochKey(group.group_id),
        r.TargetEpochValue(group.epoch, context.now.wall_ms if has_tasks else 0),
    )
    if finish is None:
        return Outcome(reply, update.records)
    return stepwise(_finished(update, finish))


def _finished(update: StreamsUpdate, finish: Finish) -> Steps[Outcome[Any]]:
    reply = yield from finish(update)
    return Outcome(reply, update.records)
