"""The steps of a decision about a consumer group.

The requests of both protocols are made of these steps, in this order:

1. A member is added, changed or removed.
2. A change bumps the group epoch.
3. A new group epoch leads to a new target assignment.
4. The member is moved towards its target.

Each step collects records and applies them to a copy of the group. Only the sessions change at
once, because no record stores them.

Source: KIP-848; Kafka's GroupMetadataManager.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from msgspec.structs import replace

from raftlog.base.config.group import GroupConfig
from raftlog.base.ids import ENDLESS_REBALANCE_MS, TopicId
from raftlog.node.core.coordinators.groups.consumer import records as r
from raftlog.node.core.coordinators.groups.consumer.assignors import ASSIGNORS, AssignedMember
from raftlog.node.core.coordinators.groups.consumer.group import ConsumerGroup
from raftlog.node.core.coordinators.groups.consumer.reconciliation import Reconciliation
from raftlog.node.core.coordinators.groups.members import Deadline, MemberUpdate
from raftlog.node.core.coordinators.groups.metadata_hash import topic_ids
from raftlog.node.core.coordinators.regexes import compile_regex
from raftlog.node.core.coordinators.steps import Steps


class GroupUpdate(MemberUpdate[ConsumerGroup]):
    @property
    def config(self) -> GroupConfig:
        """The group's configuration at this moment. The broker's settings are its defaults."""
        settings = self.context.settings
        return GroupConfig(
            settings.group_consumer_session_timeout_ms,
            settings.group_consumer_heartbeat_interval_ms,
        ).overridden(self.overrides)

    # -- members

    def set_metadata(self, member_id: str, metadata: r.MemberMetadata) -> bool:
        """Add or change a member. True if it subscribes to other topic names than before."""
        known = self.group.members.get(member_id)
        if known is not None and known.metadata == metadata:
            return False
        self.write(r.MemberMetadataKey(self.group.group_id, member_id), metadata)
        return metadata.topics != (() if known is None else known.metadata.topics)

    def set_regex(self, former: str | None, regex: str | None) -> bool:
        """Handle a change of a member's regular expression. Call it after `set_metadata`.

        Return True if the change takes effect at once: the new expression is already resolved, or
        the member has dropped its expression.

        Raises InvalidRegularExpression.
        """
        self._forget_regexes([former])
        if not regex:
            return bool(former)
        if regex not in self.group.regexes:
            # Only to validate the expression. It is resolved later, outside the shard.
            compile_regex(regex)
            return False
        return True

    def _forget_regexes(self, regexes: Iterable[str | None]) -> None:
        """Delete the expressions that no member uses any more."""
        group = self.group
        for regex in sorted(regex for regex in set(regexes) if regex):
            if regex in group.regexes and not group.subscribed_regexes[regex]:
                self.write(r.RegexKey(group.group_id, regex), None)

    def replace_static(self, former_id: str, member_id: str) -> Steps[None]:
        """Move the partitions of a restarted static member to its new member id, at epoch 0."""
        group_id = self.group.group_id
        former = self.group.members[former_id]
        target = self.group.targets.get(former_id, {})
        self._drop(former_id)
        yield len(former.current.assigned)
        current = replace(former.current, epoch=0, previous_epoch=0)
        self.write(r.MemberMetadataKey(group_id, member_id), former.metadata)
        self.write(r.TargetMemberKey(group_id, member_id), r.TargetMemberValue(target))
        self.write(r.CurrentAssignmentKey(group_id, member_id), current)
        yield len(current.assigned)

    def remove(self, member_ids: Iterable[str]) -> Steps[None]:
        """Remove members, and free the partitions that they owned."""
        regexes = []
        for member_id in member_ids:
            member = self.group.members[member_id]
            regexes.append(member.metadata.regex)
            self._drop(member_id)
            yield 1 + len(member.current.assigned)
        self._forget_regexes(regexes)
        self.raise_epoch((yield from self.group.compute_metadata_hash(self.context.image)))

    # -- epochs

    def raise_epoch(self, metadata_hash: int) -> None:
        # Until the records are applied, `topics_changed` knows only the former subscriptions.
        self._committed.metadata_checked = False
        self.write(
            r.ConsumerGroupKey(self.group.group_id),
            r.ConsumerGroupValue(self.group.epoch + 1, metadata_hash),
        )

    def bump_epoch_if_changed(self, *, has_changed: bool) -> Steps[None]:
        """Bump the group epoch if the subscriptions or the subscribed topics have changed.

        A new group always gets its first epoch.
        """
        has_changed = has_changed or self.group.epoch == 0
        if not has_changed and self._committed.metadata_checked:
            return
        metadata_hash = yield from self.group.compute_metadata_hash(self.context.image)
        if has_changed or metadata_hash != self.group.metadata_hash:
            self.raise_epoch(metadata_hash)
        else:
            # Set this only when the hash needs no record. If a write fails, the next heartbeat
            # compares the hashes again.
            self._committed.metadata_checked = self.has_current_topics
        if self.group.has_partition_metadata:
            self.write(r.PartitionMetadataKey(self.group.group_id), None)

    @property
    def assignment_delay_ms(self) -> int:
        """How long a due assignment must wait for `group.consumer.assignment.interval.ms`.

        Members that join together then cause few assignments (KIP-1263). A group's first member
        does not wait.
        """
        group = self.group
        assigned_ms = group.memory.assigned_ms
        if assigned_ms is None or self._committed.is_empty or group.epoch <= group.target_epoch:
            return 0
        due_ms = assigned_ms + self.context.settings.group_consumer_assignment_interval_ms
        return max(due_ms - self.context.now.monotonic_ms, 0)

    def update_target_assignment(self) -> Steps[None]:
        """Compute a new target assignment if the group's epoch is newer than the last one."""
        group = self.group
        image = self.context.image
        if group.epoch <= group.target_epoch:
            return
        assignors = self.context.settings.group_consumer_assignors
        name = group.preferred_assignor(assignors[0])
        # A former coordinator may have accepted an assignor that this one does not have.
        assign = ASSIGNORS[name if name in assignors else assignors[0]]

        # Most members have the same subscription, so look up each distinct one only once.
        subscribed: dict[tuple[tuple[str, ...], str | None], frozenset[TopicId]] = {}
        members = {}
        for member_id, member in group.members.items():
            subscription = member.metadata.topics, member.metadata.regex
            if subscription not in subscribed:
                subscribed[subscription] = yield from self._topic_ids(member.metadata)
            members[member_id] = AssignedMember(
                member.metadata.instance_id,
                subscribed[subscription],
                group.targets.get(member_id, {}),
            )
            yield 1
        counts = {}
        for topic_id in frozenset[TopicId]().union(*subscribed.values()):
            counts[topic_id] = len(image.topics[image.topic_names[topic_id]].partitions)
            yield 1

        targets = yield from assign(members, counts)
        for member_id, partitions in targets.items():
            yield 1 + len(partitions)
            target = group.targets.get(member_id)
            if target is not partitions and target != partitions:
                self.write(
                    r.TargetMemberKey(group.group_id, member_id), r.TargetMemberValue(partitions)
                )
        self.write(r.TargetEpochKey(group.group_id), r.TargetEpochValue(group.epoch))
        # After an assignment of nothing, as before a regex is resolved, the next one must not wait.
        group.memory.assigned_ms = self.context.now.monotonic_ms if counts else None

    def _topic_ids(self, metadata: r.MemberMetadata) -> Steps[frozenset[TopicId]]:
        """Return the existing topics that a member subscribes to."""
        return topic_ids(self.group.topics_of(metadata), self.context.image)

    def reconcile(
        self, member_id: str, *, owned: r.Partitions | None, has_changed: bool
    ) -> Steps[r.CurrentAssignment]:
        """Move a member towards its target, and return its assignment.

        `has_changed` is True if its subscription has just changed. Raises FencedMemberEpoch.
        """
        group = self.group
        member = group.members[member_id]
        if not has_changed and member.is_reconciled(group.target_epoch):
            return member.current
        subscribed = None
        if has_changed or group.epoch > group.target_epoch:
            subscribed = yield from self._topic_ids(member.metadata)
        current = yield from Reconciliation(
            member_id=member_id,
            current=member.current,
            target_epoch=group.target_epoch,
            target=group.targets.get(member_id, {}),
            owners=group.owners,
            owned=owned,
            subscribed=subscribed,
            revokes_singly=not member.is_classic
            and member.metadata.rebalance_timeout_ms == ENDLESS_REBALANCE_MS,
        ).next()
        if current is not member.current:
            yield len(current.assigned)
            self.write(r.CurrentAssignmentKey(group.group_id, member_id), current)
            if not member.is_classic:
                self._update_rebalance_deadline(member_id)
            yield len(current.assigned) + len(current.revoking)
        return current

    # -- regular expressions

    def resolve(self, resolved: Mapping[str, r.ResolvedRegex]) -> Steps[None]:
        """Store which topics match the group's expressions. New topics raise the epoch."""
        group = self.group
        has_changed = False
        for regex, found in sorted(resolved.items()):
            if group.subscribed_regexes[regex]:
                former = group.regexes.get(regex)
                has_changed = has_changed or former is None or former.topics != found.topics
                self.write(r.RegexKey(group.group_id, regex), found)
        metadata_hash = yield from self.group.compute_metadata_hash(self.context.image)
        if has_changed or metadata_hash != group.metadata_hash:
            self.raise_epoch(metadata_hash)

    # -- time

    def begin(self) -> None:
        """Restart all session and rebalance timeouts, after the group was loaded from the log."""
        for member_id, member in self.group.members.items():
            self.expect_heartbeat(member_id, member.metadata)
            if not member.is_classic:
                self._update_rebalance_deadline(member_id)

    def expect_heartbeat(self, member_id: str, metadata: r.MemberMetadata) -> None:
        """Start a new session, with the timeout that is currently configured."""
        timeout_ms = (
            self.config.session_timeout_ms
            if metadata.classic is None
            else metadata.classic.session_timeout_ms
        )
        self.group.memory.set(Deadline.SESSION, member_id, self.due_ms(timeout_ms))
