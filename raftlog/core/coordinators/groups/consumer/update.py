"""The steps of a decision about a consumer group.

They gather records, and apply them to a copy of the group.

The requests of both protocols are made of these steps: members come, change and go; a change raises
the group's epoch; a new epoch needs a new target assignment; and a member is brought nearer to its
target. Only sessions change at once, since no record keeps them.
Source: KIP-848; Kafka's GroupMetadataManager.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from msgspec.structs import replace

from raftlog.config.group import GroupConfig
from raftlog.core.coordinators.groups.consumer import records as r
from raftlog.core.coordinators.groups.consumer.assignors import ASSIGNORS, AssignedMember
from raftlog.core.coordinators.groups.consumer.group import ConsumerGroup
from raftlog.core.coordinators.groups.consumer.reconciliation import Reconciliation
from raftlog.core.coordinators.groups.members import Deadline, MemberUpdate
from raftlog.core.coordinators.regexes import compile_regex
from raftlog.ids import TopicId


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
        """Follow a member that changed its regular expression, after `set_metadata`.

        True if the topics of the new one are known.

        Raises InvalidRegularExpression.
        """
        self._forget_regexes([former])
        if not regex:
            return bool(former)
        if regex not in self.group.regexes:
            compile_regex(regex)
            return False
        return True

    def _forget_regexes(self, regexes: Iterable[str | None]) -> None:
        """Delete the expressions that no member uses any more."""
        group = self.group
        for regex in sorted(regex for regex in set(regexes) if regex):
            if regex in group.regexes and not group.subscribed_regexes[regex]:
                self.write(r.RegexKey(group.group_id, regex), None)

    def replace_static(self, former_id: str, member_id: str) -> None:
        """A static member has started again: its new member id takes the partitions of the former
        one, from epoch 0.
        """
        group_id = self.group.group_id
        former = self.group.members[former_id]
        target = self.group.targets.get(former_id, {})
        self._drop(former_id)
        current = replace(former.current, epoch=0, previous_epoch=0)
        self.write(r.MemberMetadataKey(group_id, member_id), former.metadata)
        self.write(r.TargetMemberKey(group_id, member_id), r.TargetMemberValue(target))
        self.write(r.CurrentAssignmentKey(group_id, member_id), current)

    def remove(self, member_ids: Iterable[str]) -> None:
        """Remove members, and free the partitions that they owned."""
        regexes = []
        for member_id in member_ids:
            regexes.append(self.group.members[member_id].metadata.regex)
            self._drop(member_id)
        self._forget_regexes(regexes)
        self.raise_epoch(self.group.compute_metadata_hash(self.context.image))

    # -- epochs

    def raise_epoch(self, metadata_hash: int) -> None:
        self.write(
            r.ConsumerGroupKey(self.group.group_id),
            r.ConsumerGroupValue(self.group.epoch + 1, metadata_hash),
        )

    def follow_subscriptions(self, *, has_changed: bool) -> None:
        """Raise the epoch if the subscriptions have changed, or the topics in them.

        A new group always gets its first epoch.
        """
        has_changed = has_changed or self.group.epoch == 0
        if not has_changed and self._committed.metadata_checked:
            return
        metadata_hash = self.group.compute_metadata_hash(self.context.image)
        if has_changed or metadata_hash != self.group.metadata_hash:
            self.raise_epoch(metadata_hash)
        else:
            self._committed.metadata_checked = True
        if self.group.has_partition_metadata:
            self.write(r.PartitionMetadataKey(self.group.group_id), None)

    def follow_epoch(self) -> None:
        """Compute a new target assignment if the group's epoch is newer than the last one."""
        group = self.group
        image = self.context.image
        if group.epoch <= group.target_epoch:
            return
        assignors = self.context.settings.group_consumer_assignors
        name = group.preferred_assignor(assignors[0])
        # A former coordinator may have accepted an assignor that this one does not have.
        assign = ASSIGNORS[name if name in assignors else assignors[0]]
        # Most members have the same subscription.
        subscribed: dict[tuple[tuple[str, ...], str | None], frozenset[TopicId]] = {}
        members = {}
        for member_id, member in group.members.items():
            subscription = member.metadata.topics, member.metadata.regex
            if subscription not in subscribed:
                subscribed[subscription] = self._topic_ids(member.metadata)
            members[member_id] = AssignedMember(
                member.metadata.instance_id,
                subscribed[subscription],
                group.targets.get(member_id, {}),
            )
        topics = frozenset[TopicId]().union(*subscribed.values())
        counts = {
            topic_id: len(image.topics[image.topic_names[topic_id]].partitions)
            for topic_id in topics
        }
        for member_id, partitions in assign(members, counts).items():
            target = group.targets.get(member_id)
            if target is not partitions and target != partitions:
                self.write(
                    r.TargetMemberKey(group.group_id, member_id), r.TargetMemberValue(partitions)
                )
        self.write(r.TargetEpochKey(group.group_id), r.TargetEpochValue(group.epoch))

    def _topic_ids(self, metadata: r.MemberMetadata) -> frozenset[TopicId]:
        """Return the existing topics that a member subscribes to."""
        topics = self.context.image.topics
        return frozenset(
            topic.topic_id
            for name in self.group.topics_of(metadata)
            if (topic := topics.get(name)) is not None
        )

    def reconcile(
        self, member_id: str, *, owned: r.Partitions | None, has_changed: bool
    ) -> r.CurrentAssignment:
        """Bring a member nearer to its target.

        `has_changed`: its subscription just has. Raises FencedMemberEpoch.
        """
        group = self.group
        member = group.members[member_id]
        if not has_changed and member.is_reconciled(group.target_epoch):
            return member.current
        current = Reconciliation(
            member_id=member_id,
            current=member.current,
            target_epoch=group.target_epoch,
            target=group.targets.get(member_id, {}),
            owners=group.owners,
            owned=owned,
            subscribed=self._topic_ids(member.metadata) if has_changed else None,
        ).next()
        if current is not member.current:
            self.write(r.CurrentAssignmentKey(group.group_id, member_id), current)
            if not member.is_classic:
                self._time_revocation(member_id)
        return current

    # -- regular expressions

    def resolve(self, resolved: Mapping[str, r.ResolvedRegex]) -> None:
        """Store which topics match the group's expressions. New topics raise the epoch."""
        group = self.group
        has_changed = False
        for regex, found in sorted(resolved.items()):
            if group.subscribed_regexes[regex]:
                former = group.regexes.get(regex)
                has_changed = has_changed or former is None or former.topics != found.topics
                self.write(r.RegexKey(group.group_id, regex), found)
        metadata_hash = self.group.compute_metadata_hash(self.context.image)
        if has_changed or metadata_hash != group.metadata_hash:
            self.raise_epoch(metadata_hash)

    # -- time

    def begin(self) -> None:
        """Give all members a new session, and the whole time again to give up partitions: the group
        was read from the log.
        """
        for member_id, member in self.group.members.items():
            self.expect_heartbeat(member_id, member.metadata)
            if not member.is_classic:
                self._time_revocation(member_id)

    def expect_heartbeat(self, member_id: str, metadata: r.MemberMetadata) -> None:
        """Begin a new session, as long as is configured now."""
        timeout_ms = (
            self.config.session_timeout_ms
            if metadata.classic is None
            else metadata.classic.session_timeout_ms
        )
        self.group.memory.set(Deadline.SESSION, member_id, self.due_ms(timeout_ms))
