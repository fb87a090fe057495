"""Moves a member of a streams group from its current tasks to its target.

1. The member revokes the tasks that are not in its target, and stays at its old epoch.
2. It gets the new epoch, and the free tasks of its target.
3. It waits for the remaining tasks until other members have revoked them.

A task can become active only when it is active on no other member. A task in any role is free only
when no other member of the same instance has it, because they share the state directory.

A change of role within one member needs no waiting, because the state stays where it is. A standby
that is to become active remains a standby until the task is free.

Source: KIP-1071; Kafka's streams.CurrentAssignmentBuilder.
"""

from __future__ import annotations

from collections.abc import Set

from msgspec import Struct
from msgspec.structs import replace

from raftlog.base.errors import FencedMemberEpoch
from raftlog.node.core.coordinators.groups.streams.records import (
    CurrentAssignment,
    MemberState,
    Task,
    TaskSets,
)


class Reconciliation(Struct, frozen=True, kw_only=True):
    """The next step of one member.

    `active_elsewhere` has the tasks of the target that another member has active, and `on_instance`
    those that another member of the same instance has in any role. `owned` is what the member says
    it has (None: it did not say).
    """

    current: CurrentAssignment
    target_epoch: int
    target: TaskSets
    active_elsewhere: Set[Task]
    on_instance: Set[Task]
    owned: TaskSets | None

    def next(self) -> CurrentAssignment:
        """Return the member's next assignment, or the current object if nothing changes.

        Raises FencedMemberEpoch.
        """
        current = self.current
        if current.state is MemberState.STABLE:
            if current.epoch == self.target_epoch:
                return current
            return self._towards_target(current.epoch)
        if current.state is MemberState.UNREVOKED:
            if self._has_any(current.revoking, current.assigned):
                return current
            return self._towards_target(min(current.epoch + 1, self.target_epoch))
        if current.state is MemberState.UNRELEASED:
            return self._towards_target(current.epoch)
        # A later release wrote a state that this one does not know. The member may continue only if
        # it owns nothing.
        if self.owned is None or self.owned:
            raise FencedMemberEpoch(
                "The streams group member is in a unknown state. "
                "The member must abandon all its tasks and rejoin."
            )
        return self._towards_target(self.target_epoch)

    def _has_any(self, lost: TaskSets, kept: TaskSets) -> bool:
        """True if the member may still have any of the `lost` tasks, which it must revoke.

        A task that it keeps in another role counts only while it still reports the old role.
        """
        if self.owned is None:
            return bool(lost)
        owned = self.owned
        same_role = (
            owned.active & lost.active or owned.standby & lost.standby or owned.warmup & lost.warmup
        )
        return bool(same_role or owned.all & (lost.all - kept.all))

    def _towards_target(self, epoch: int) -> CurrentAssignment:
        """Return the next assignment. The member stays at `epoch` while it must revoke tasks."""
        current = self.current
        target = self.target
        # "Replicas" are the tasks whose state the member keeps without processing them.
        replicas = current.standby | current.warmup
        wanted_replicas = target.standby | target.warmup
        lost = TaskSets(
            active=frozenset(current.active) - target.active,
            standby=current.standby - target.active - wanted_replicas,
            warmup=current.warmup - target.active - wanted_replicas,
        )
        must_wait = self._has_any(lost, target)

        free_active = target.active.difference(
            current.active, self.active_elsewhere, self.on_instance
        )
        active = {task: since for task, since in current.active.items() if task in target.active}
        # The member may keep the state of any task that it already has, in whichever role.
        kept = replicas.union(current.active)
        # It gets new tasks only after it has revoked the lost ones.
        if not must_wait:
            active |= dict.fromkeys(free_active, self.target_epoch)
            kept = kept.union(wanted_replicas - self.on_instance)
        # A replica that is to become active keeps its role until the task is free.
        waiting = (replicas & target.active) - active.keys()
        standby = (target.standby & kept) | (waiting & current.standby)
        warmup = (target.warmup & kept) | (waiting & current.warmup)

        if must_wait:
            revoking_active = {task: current.active[task] for task in lost.active}
            return self._moved(
                epoch,
                MemberState.UNREVOKED,
                replace(
                    current,
                    active=active,
                    standby=standby,
                    warmup=warmup,
                    revoking_active=revoking_active,
                    revoking_standby=lost.standby,
                    revoking_warmup=lost.warmup,
                ),
            )

        is_complete = (
            active.keys() == target.active and standby == target.standby and warmup == target.warmup
        )
        state = MemberState.STABLE if is_complete else MemberState.UNRELEASED
        none = frozenset[Task]()
        moved = replace(
            current,
            active=active,
            standby=standby,
            warmup=warmup,
            revoking_active={},
            revoking_standby=none,
            revoking_warmup=none,
        )
        return self._moved(self.target_epoch, state, moved)

    def _moved(self, epoch: int, state: MemberState, moved: CurrentAssignment) -> CurrentAssignment:
        previous_epoch = (
            self.current.previous_epoch if epoch == self.current.epoch else self.current.epoch
        )
        moved = replace(moved, epoch=epoch, previous_epoch=previous_epoch, state=state)
        return self.current if moved == self.current else moved
