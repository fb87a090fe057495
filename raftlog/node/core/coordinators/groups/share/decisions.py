"""The steps of a decision about a share group, and the decisions that all types of groups have.

A step gathers records and applies them to a copy of the group. Only the group's memory changes at
once.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NoReturn

from raftlog.base.config.group import ShareGroupConfig
from raftlog.base.errors import InconsistentGroupProtocol
from raftlog.base.ids import TopicId
from raftlog.node.core.coordinators.groups.classic.requests import JoinRequest
from raftlog.node.core.coordinators.groups.members import Deadline, MemberUpdate, removal_text
from raftlog.node.core.coordinators.groups.metadata_hash import metadata_hash, topic_ids
from raftlog.node.core.coordinators.groups.share import records as r
from raftlog.node.core.coordinators.groups.share.assignor import assign_simple
from raftlog.node.core.coordinators.groups.share.group import ShareGroup
from raftlog.node.core.coordinators.groups.share.states import (
    deleted_topics,
    without_deleted_topics,
)
from raftlog.node.core.coordinators.shard import Outcome
from raftlog.node.core.coordinators.steps import Steps, stepwise


class ShareDecisions(MemberUpdate[ShareGroup]):
    """One decision about a share group. Implements `groups.group.Decisions`."""

    @property
    def config(self) -> ShareGroupConfig:
        """The group's configuration at this moment."""
        return ShareGroupConfig.of(self.context.settings, self.overrides)

    # -- members and epochs

    def remove(self, member_ids: Iterable[str]) -> Steps[None]:
        group_id = self.group.group_id
        for member_id in member_ids:
            self._drop(member_id)
        self._raise_epoch((yield from self._topics_hash()))
        if not self.group.members:
            self.write(r.ShareTargetEpochKey(group_id), r.ShareTargetEpoch(self.group.epoch))

    def _topics_hash(self) -> Steps[int]:
        return metadata_hash(self.group.subscribed_topics, self.context.image)

    def _raise_epoch(self, topics_hash: int) -> None:
        # Until the records are applied, `topics_changed` knows only the former subscriptions.
        self._committed.metadata_checked = False
        self.write(
            r.ShareGroupKey(self.group.group_id),
            r.ShareGroupValue(self.group.epoch + 1, topics_hash),
        )

    def bump_epoch_if_changed(self, *, has_changed: bool) -> Steps[None]:
        """Raise the epoch if the subscriptions have changed, or the topics in them.

        A new group always gets its first epoch.
        """
        has_changed = has_changed or self.group.epoch == 0
        if not has_changed and self._committed.metadata_checked:
            return
        topics_hash = yield from self._topics_hash()
        if has_changed or topics_hash != self.group.metadata_hash:
            self._raise_epoch(topics_hash)
        else:
            self._committed.metadata_checked = self.has_current_topics

    def update_target_assignment(self) -> Steps[None]:
        """Compute a new target assignment if the group's epoch is newer than the last one.

        Only partitions with a state are assigned.
        """
        group = self.group
        if group.epoch <= group.target_epoch:
            return
        # Most members have the same subscription, so look up each distinct one only once.
        by_names: dict[tuple[str, ...], frozenset[TopicId]] = {}
        subscriptions = {}
        for member_id, member in group.members.items():
            names = member.metadata.topics
            if names not in by_names:
                by_names[names] = yield from topic_ids(names, self.context.image)
            subscriptions[member_id] = by_names[names]
            yield 1
        assignable = {
            topic_id: topic.partitions for topic_id, topic in group.states.initialized.items()
        }
        targets = yield from assign_simple(subscriptions, group.targets, assignable)
        for member_id, partitions in targets.items():
            yield 1 + len(partitions)
            if group.targets.get(member_id) != partitions:
                self.write(r.ShareTargetKey(group.group_id, member_id), r.ShareTarget(partitions))
        self.write(
            r.ShareTargetEpochKey(group.group_id),
            r.ShareTargetEpoch(group.epoch, self.context.now.wall_ms),
        )

    def assign(self, member_id: str) -> r.ShareAssignment:
        """Give a member its target."""
        group = self.group
        current = self.group.members[member_id].current
        if current.epoch != group.target_epoch:
            current = r.ShareAssignment(
                epoch=group.target_epoch,
                previous_epoch=current.epoch,
                assigned=group.targets.get(member_id, {}),
            )
            self.write(r.ShareAssignmentKey(group.group_id, member_id), current)
        return current

    # -- time

    def begin(self) -> None:
        """Start new sessions for all members, after the group was loaded from the log."""
        for member_id in self.group.members:
            self.expect_heartbeat(member_id)
        self.group.memory.may_lack_topics = True

    def expect_heartbeat(self, member_id: str) -> None:
        """Start a new session, with the timeout that is currently configured."""
        self.group.memory.set(
            Deadline.SESSION, member_id, self.due_ms(self.config.session_timeout_ms)
        )

    def expire(self) -> Outcome[str]:
        """Forget deleted topics, and remove the members whose sessions have ended."""
        return stepwise(self._expire())

    def _expire(self) -> Steps[Outcome[str]]:
        group = self.group
        if group.memory.may_lack_topics:
            states = yield from without_deleted_topics(group.states, self.context.image)
            if states != group.states:
                group.memory.deleted_topics = yield from deleted_topics(group, self.context.image)
                self.write(r.ShareStatesKey(group.group_id), states)
                return Outcome("", self.records)
            # Clear the flag only when nothing is left to write, so that a failed write is retried.
            group.memory.may_lack_topics = not self.has_current_topics
        late = group.late_members(self.context.now.monotonic_ms)
        if late:
            yield from self.remove(late)
        return Outcome(removal_text(late), self.records)

    def join(self, request: JoinRequest) -> NoReturn:
        """Refuse a classic member with InconsistentGroupProtocol."""
        raise InconsistentGroupProtocol(f"Group {self.group.group_id} is a share group.")
