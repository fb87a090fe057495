"""The steps of a decision about a share group, and the decisions that all types of groups have.

A step gathers records and applies them to a copy of the group. Only the group's memory changes at
once.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NoReturn

from raftlog.config.group import ShareGroupConfig
from raftlog.core.coordinators.groups.classic.requests import JoinRequest
from raftlog.core.coordinators.groups.members import Deadline, MemberUpdate, removal_text
from raftlog.core.coordinators.groups.metadata_hash import metadata_hash
from raftlog.core.coordinators.groups.share import records as r
from raftlog.core.coordinators.groups.share.assignor import assign_simple
from raftlog.core.coordinators.groups.share.group import ShareGroup
from raftlog.core.coordinators.groups.share.states import without_deleted_topics
from raftlog.core.coordinators.shard import Outcome
from raftlog.errors import InconsistentGroupProtocol


class ShareDecisions(MemberUpdate[ShareGroup]):
    """One decision about a share group. Implements `groups.group.Decisions`."""

    @property
    def config(self) -> ShareGroupConfig:
        """The group's configuration at this moment."""
        return ShareGroupConfig.of(self.context.settings, self.overrides)

    # -- members and epochs

    def remove(self, member_ids: Iterable[str]) -> None:
        group_id = self.group.group_id
        for member_id in member_ids:
            self._drop(member_id)
        self._raise_epoch(metadata_hash(self.group.subscribed_topics, self.context.image))
        if not self.group.members:
            self.write(r.ShareTargetEpochKey(group_id), r.ShareTargetEpoch(self.group.epoch))

    def _raise_epoch(self, topics_hash: int) -> None:
        self.write(
            r.ShareGroupKey(self.group.group_id),
            r.ShareGroupValue(self.group.epoch + 1, topics_hash),
        )

    def bump_epoch_if_changed(self, *, has_changed: bool) -> None:
        """Raise the epoch if the subscriptions have changed, or the topics in them.

        A new group always gets its first epoch.
        """
        has_changed = has_changed or self.group.epoch == 0
        if not has_changed and self._committed.metadata_checked:
            return
        topics_hash = metadata_hash(self.group.subscribed_topics, self.context.image)
        if has_changed or topics_hash != self.group.metadata_hash:
            self._raise_epoch(topics_hash)
        else:
            self._committed.metadata_checked = True

    def update_target_assignment(self) -> None:
        """Compute a new target assignment if the group's epoch is newer than the last one.

        Only partitions with a state are assigned.
        """
        group = self.group
        topics = self.context.image.topics
        if group.epoch <= group.target_epoch:
            return
        subscriptions = {
            member_id: frozenset(
                topics[name].topic_id for name in member.metadata.topics if name in topics
            )
            for member_id, member in group.members.items()
        }
        assignable = {
            topic_id: topic.partitions for topic_id, topic in group.states.initialized.items()
        }
        targets = assign_simple(subscriptions, group.targets, assignable)
        for member_id, partitions in targets.items():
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
        group = self.group
        if group.memory.may_lack_topics:
            states = without_deleted_topics(group.states, self.context.image)
            if states != group.states:
                self.write(r.ShareStatesKey(group.group_id), states)
                return Outcome("", self.records)
            # Clear the flag only when nothing is left to write, so that a failed write is retried.
            group.memory.may_lack_topics = False
        late = group.late_members(self.context.now.monotonic_ms)
        if late:
            self.remove(late)
        return Outcome(removal_text(late), self.records)

    def join(self, request: JoinRequest) -> NoReturn:
        """Refuse a classic member with InconsistentGroupProtocol."""
        raise InconsistentGroupProtocol(f"Group {self.group.group_id} is a share group.")
