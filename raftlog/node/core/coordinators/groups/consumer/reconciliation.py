"""Moves a member of a consumer group from its current assignment to its target.

1. The member revokes the partitions that are not in its target, and stays at its old epoch.
2. It gets the new epoch, and the partitions of its target that no other member owns.
3. It waits for the remaining partitions until their owners have revoked them.

So a partition is never assigned while another member owns it.

Source: KIP-848, "Reconciliation of the group".
"""

from __future__ import annotations

from collections.abc import Mapping

from msgspec import Struct
from msgspec.structs import replace

from raftlog.base.errors import FencedMemberEpoch
from raftlog.base.ids import TopicId
from raftlog.node.core.coordinators.groups.consumer.records import (
    CurrentAssignment,
    MemberState,
    Owned,
    Partitions,
)
from raftlog.node.core.coordinators.steps import Steps


class Reconciliation(Struct, frozen=True, kw_only=True):
    """The next step of one member.

    `owned` is what the member reports that it owns, or None if the request does not say.
    `subscribed` is set if its subscription may be newer than the target. It must then revoke other
    topics at once, even before a new target is computed.

    Kafka frees a member's revoked partitions together. With `revokes_singly`, each is free as soon
    as the member no longer reports it, so one slow record does not hold up the others.
    """

    member_id: str
    current: CurrentAssignment
    target_epoch: int
    target: Partitions
    owners: Mapping[tuple[int, int], str]  # See `ConsumerGroup.owners`.
    owned: Partitions | None
    subscribed: frozenset[TopicId] | None = None
    revokes_singly: bool = False

    def next(self) -> Steps[CurrentAssignment]:
        """Return the member's next assignment, or the current object if nothing changes.

        Raises FencedMemberEpoch.
        """
        current = self.current
        if current.state is MemberState.STABLE:
            if current.epoch != self.target_epoch:
                return (yield from self._towards_target(current.epoch))
            return (yield from self._without_unsubscribed())
        if current.state is MemberState.UNREVOKED:
            if self._holds(current.revoking):
                return self._without_revoked((yield from self._without_unsubscribed()))
            # A changed subscription can cause this state before there is a new target, so the epoch
            # must not pass the target's.
            return (yield from self._towards_target(min(current.epoch + 1, self.target_epoch)))
        if current.state is MemberState.UNRELEASED:
            return (yield from self._towards_target(current.epoch))
        # A later release wrote a state that this one does not know. The member may continue only if
        # it owns nothing.
        if self.owned is None or self.owned:
            raise FencedMemberEpoch(
                "The consumer group member is in an unknown state. "
                "The member must abandon all its partitions and rejoin."
            )
        return (yield from self._towards_target(self.target_epoch))

    def _holds(self, partitions: Owned) -> bool:
        """True if the member may still own any of these partitions."""
        if self.owned is None:
            return True
        return any(
            not self.owned.get(topic_id, frozenset()).isdisjoint(numbers)
            for topic_id, numbers in partitions.items()
        )

    def _without_revoked(self, current: CurrentAssignment) -> CurrentAssignment:
        if not self.revokes_singly or self.owned is None:
            return current
        revoking = {
            topic_id: {number: numbers[number] for number in sorted(held)}
            for topic_id, numbers in current.revoking.items()
            if (held := numbers.keys() & self.owned.get(topic_id, frozenset()))
        }
        return current if revoking == current.revoking else replace(current, revoking=revoking)

    def _towards_target(self, epoch: int) -> Steps[CurrentAssignment]:
        """Return the next assignment. The member stays at `epoch` while it must revoke any."""
        kept: dict[TopicId, Mapping[int, int]] = {}
        revoking: dict[TopicId, Mapping[int, int]] = {}
        free: dict[TopicId, Mapping[int, int]] = {}
        is_unreleased = False
        for topic_id in self.target.keys() | self.current.assigned.keys():
            target = self.target.get(topic_id, frozenset())
            if self.subscribed is not None and topic_id not in self.subscribed:
                target = frozenset()
            assigned = self.current.assigned.get(topic_id, {})
            missing = target - assigned.keys()
            released = {
                number: self.target_epoch
                for number in missing
                if self.owners.get((topic_id.int, number)) in (None, self.member_id)
            }
            is_unreleased = is_unreleased or len(released) < len(missing)
            retained = {number: since for number, since in assigned.items() if number in target}
            lost = {number: since for number, since in assigned.items() if number not in target}
            for gathered, numbers in ((kept, retained), (revoking, lost), (free, released)):
                if numbers:
                    gathered[topic_id] = numbers
            yield 1 + len(target)

        if revoking and self._holds(revoking):
            return self._moved(epoch, MemberState.UNREVOKED, kept, revoking)
        state = MemberState.UNRELEASED if is_unreleased else MemberState.STABLE
        return self._moved(self.target_epoch, state, (yield from _united(kept, free)), {})

    def _without_unsubscribed(self) -> Steps[CurrentAssignment]:
        """Stay at the same epoch, without topics that the member no longer subscribes to."""
        if self.subscribed is None:
            return self.current
        kept = {
            topic_id: numbers
            for topic_id, numbers in self.current.assigned.items()
            if topic_id in self.subscribed
        }
        dropped = {
            topic_id: numbers
            for topic_id, numbers in self.current.assigned.items()
            if topic_id not in self.subscribed
        }
        revoking = yield from _united(self.current.revoking, dropped)
        if not dropped:
            return self.current
        if self._holds(revoking):
            return self._moved(self.current.epoch, MemberState.UNREVOKED, kept, revoking)
        return self._moved(self.current.epoch, self.current.state, kept, {})

    def _moved(
        self, epoch: int, state: MemberState, assigned: Owned, revoking: Owned
    ) -> CurrentAssignment:
        current = self.current
        previous_epoch = current.previous_epoch if epoch == current.epoch else current.epoch
        moved = replace(
            current,
            epoch=epoch,
            previous_epoch=previous_epoch,
            state=state,
            assigned=assigned,
            revoking=revoking,
        )
        return current if moved == current else moved


def _united(first: Owned, second: Owned) -> Steps[Owned]:
    united = dict(first)
    for topic_id, numbers in second.items():
        united[topic_id] = {**first.get(topic_id, {}), **numbers}
        yield 1
    return united
