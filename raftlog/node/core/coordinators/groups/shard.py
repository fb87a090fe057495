"""The group coordinator's decisions, for one partition of `__consumer_offsets`.

A group id belongs to a group of one type, or has only committed offsets. This module decides what
all types have in common, and leaves the rest to the type; see `group.py`. The requests of the newer
protocols are in the `heartbeat.py` of `consumer`, `share` and `streams`.

A group expires or can be deleted only while it is empty. The tombstones of its offsets come first,
and are committed together with those of the group.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import cache
from typing import Final

from raftlog.base.errors import (
    ErrorCode,
    GroupIdNotFound,
    IllegalGeneration,
    NonEmptyGroup,
    StaleMemberEpoch,
    UnknownMemberId,
)
from raftlog.base.ids import GroupId, Offset, ProducerId, TopicName
from raftlog.base.protocol.consumer_protocol import CONSUMER_PROTOCOL_TYPE, read_subscription
from raftlog.node.core.coordinators.groups.classic.group import NO_MEMBER_ID, ClassicGroup
from raftlog.node.core.coordinators.groups.classic.requests import (
    JoinReply,
    JoinRequest,
    MemberIdentity,
    SyncReply,
    SyncRequest,
)
from raftlog.node.core.coordinators.groups.consumer.group import ConsumerGroup
from raftlog.node.core.coordinators.groups.group import Decisions, Group
from raftlog.node.core.coordinators.groups.new_partitions import NewPartitions, Place, TopicChanges
from raftlog.node.core.coordinators.groups.offsets import MEMBER_EPOCHS_FROM, CommitRequest, Offsets
from raftlog.node.core.coordinators.groups.pending import PendingOffset
from raftlog.node.core.coordinators.groups.provisional import ProvisionalOffsets
from raftlog.node.core.coordinators.groups.records import CoordinatorRecord, OffsetKey, OffsetValue
from raftlog.node.core.coordinators.groups.share.group import ShareGroup
from raftlog.node.core.coordinators.groups.types import GROUP_TYPES
from raftlog.node.core.coordinators.shard import Outcome, TurnContext
from raftlog.node.core.coordinators.steps import Steps, stepwise, with_pauses
from raftlog.node.core.metadata.entities import EMPTY
from raftlog.node.core.metadata.image import MetadataDelta, MetadataImage

GROUPS_PER_STEP: Final = 10  # They are told about changed topics between two pauses.

_TYPES_BY_KEY: Final = {
    kind.key: group_type for group_type in GROUP_TYPES for kind in group_type.RECORDS
}


def _decisions(group: Group, context: TurnContext) -> Decisions:
    return GROUP_TYPES[type(group)](group, context)


def _keeps_owned(request: JoinRequest) -> Callable[[Place], bool]:
    """Return a test for the partitions that a member keeps as it joins. An eager one keeps none."""

    @cache
    def owned() -> Mapping[str, frozenset[int]]:
        try:
            return read_subscription(request.protocols[0].metadata).owned
        except IndexError, ValueError:
            return {}

    return lambda place: place[1] in owned().get(place[0], ())


class GroupShard:
    """The groups and offsets of one partition. Implements `core.coordinators.shard.Shard`.

    Every method that returns an `Outcome` is one decision about one group.
    """

    def __init__(self) -> None:
        self.groups: dict[GroupId, Group] = {}
        self.offsets = Offsets()
        # When each group's offsets are next checked for expiry.
        self.retention_checks_ms: dict[GroupId, int] = {}
        # The metadata offset of the last creation or deletion of a topic.
        self.topics_version: Offset = 0
        # The groups that may have stale offsets, with the names of topics known to be deleted.
        self._deleted_topics: dict[GroupId, frozenset[TopicName]] = {}
        self._new = NewPartitions()
        self._provisional = ProvisionalOffsets()

    @property
    def group_ids(self) -> list[GroupId]:
        return [
            *self.groups,
            *(group_id for group_id in self.offsets.group_ids if group_id not in self.groups),
        ]

    def find(self, group_id: GroupId) -> Group | None:
        """Return a group, or None. An id with only offsets counts as an empty classic group."""
        group = self.groups.get(group_id)
        return ClassicGroup(group_id) if group is None and group_id in self.offsets else group

    def require(self, group_id: GroupId) -> Group:
        """Return a group of any type. Raises GroupIdNotFound."""
        group = self.find(group_id)
        if group is None:
            raise GroupIdNotFound(f"Group {group_id} not found.")
        return group

    def require_type[AnyGroup: Group](
        self, group_id: GroupId, group_type: type[AnyGroup]
    ) -> AnyGroup:
        """Return a group of this type. Raises GroupIdNotFound, also for one of another type."""
        group = self.require(group_id)
        if not isinstance(group, group_type):
            raise GroupIdNotFound(f"Group {group_id} is not a {group_type.TYPE} group.")
        return group

    # -- the contract with the runtime

    def replay(self, record: CoordinatorRecord, offset: Offset) -> None:
        key, value = record
        if isinstance(key, OffsetKey):
            assert value is None or isinstance(value, OffsetValue)
            self.offsets.apply(key, value, offset)
            return

        group_type = _TYPES_BY_KEY[type(key)]
        group = self.groups.get(key.group_id)
        if group is None or type(group) is not group_type:
            if value is None:
                return  # The group has been replaced by one of another type.
            group = self.groups[key.group_id] = group_type(key.group_id)
        if value is None and type(key) is group_type.RECORDS[0].key:
            del self.groups[key.group_id]
        else:
            group.apply(key, value)

    def replay_pending(
        self, record: CoordinatorRecord, offset: Offset, producer_id: ProducerId
    ) -> None:
        """Hold an offset of an open transaction. No other records are written in one."""
        key, value = record
        if isinstance(key, OffsetKey):
            assert value is None or isinstance(value, OffsetValue)
            self.offsets.pending.add(producer_id, key, PendingOffset(offset, value))

    def end_transaction(self, producer_id: ProducerId, *, committed: bool) -> Iterator[GroupId]:
        return self.offsets.end_transaction(producer_id, committed=committed)

    def loaded(self, context: TurnContext) -> Iterator[GroupId]:
        self._new.topics = context.image.topics
        self.topics_version = context.image.offset
        for group_id in self.group_ids:
            group = self.groups.get(group_id)
            if group is not None:
                _decisions(group, context).begin()
                for _ in with_pauses(self._new.note_missed(group, context.image, self.offsets)):
                    yield group_id
            self._schedule_retention_check(group_id, context)
            for _ in with_pauses(self._mark_missed_deletions(group_id, context.image)):
                yield group_id
            yield group_id

    def _mark_missed_deletions(self, group_id: GroupId, image: MetadataImage) -> Steps[None]:
        """Find the topics that were deleted while the group had no coordinator.

        The image is at least as new as this election, and therefore as new as every record.
        """
        missing = set()
        is_replaced = False
        for (name, _), value in self.offsets.with_pending(group_id):
            if (topic := image.topics.get(name)) is None:
                missing.add(name)
            elif not value.belongs_to(topic.topic_id):
                is_replaced = True
            yield 1
        if missing or is_replaced:
            self._deleted_topics[group_id] = frozenset(missing)

    def metadata_changed(self, delta: MetadataDelta, context: TurnContext) -> Iterator[GroupId]:
        """Tell the groups about changed topics, and mark the offsets that `expire` must write."""
        deleted = frozenset(delta.deleted_topics.values())
        changed = deleted.union(delta.changed_topics)
        if deleted or any(name not in self._new.topics for name in changed):
            self.topics_version = context.image.offset
        yield from self._note_new_partitions(delta.changed_topics, deleted, context.image)

        if changed:
            for number, group_id in enumerate(list(self.groups), 1):
                # The group may have been deleted or replaced during a pause.
                group = self.groups.get(group_id)
                is_due = group is not None and group.topics_changed(changed)
                if is_due or number % GROUPS_PER_STEP == 0:
                    yield group_id
        if not deleted:
            return
        for group_id in list(self.offsets.group_ids):
            if any(topic in deleted for topic, _ in self.offsets.places(group_id)):
                known = self._deleted_topics.get(group_id, ())
                self._deleted_topics[group_id] = deleted.union(known)
            yield group_id

    def _note_new_partitions(
        self, changed: Iterable[TopicName], deleted: frozenset[TopicName], image: MetadataImage
    ) -> Iterator[GroupId]:
        changes = TopicChanges(deleted, created={}, grown={})
        # Without a group there is nothing to note, and no key to yield for a pause.
        any_id = next(iter(self.groups or self.offsets.group_ids), None) if changed else None
        if any_id is not None:
            for _ in with_pauses(changes.add(changed, self._new.topics, image.topics)):
                yield any_id
        group_ids = list(self._new.awaited) if changes.created else []
        if changes.deleted or changes.grown:
            group_ids = self.group_ids
        for group_id in group_ids:
            group = self.find(group_id)
            if group is not None and not isinstance(group, ShareGroup):
                self._new.note(group, changes, self.offsets)
            yield group_id
        self._new.topics = image.topics

    def deleted_topics(self) -> set[TopicName]:
        """Return the deleted topics on which groups may still have offsets."""
        return set().union(*set(self._deleted_topics.values()))

    def next_deadline_ms(self, group_id: GroupId) -> int | None:
        group = self.groups.get(group_id)
        if group is None and group_id not in self.offsets:
            self.retention_checks_ms.pop(group_id, None)
            self._deleted_topics.pop(group_id, None)
            self._new.forget(group_id)
            self._provisional.forget(group_id)
            return None
        if group_id in self._deleted_topics or group_id in self._new.due:
            return 0
        if group_id in self._provisional.spent:
            return 0
        deadline_ms = None if group is None else group.next_deadline_ms()
        retention_check_ms = self.retention_checks_ms.get(group_id, 0)
        return retention_check_ms if deadline_ms is None else min(retention_check_ms, deadline_ms)

    def expire(self, group_id: GroupId, context: TurnContext) -> Outcome[str]:
        """Do the first of these steps that has anything to write.

        1. Delete the group's offsets on deleted topics.
        2. Write offset 0 for its new partitions, or delete it if the group never commits.
        3. Delete the offsets that are past their retention, and the group if it is unused.
        4. Let the group's type act on its deadlines, such as the sessions of its members.
        """
        return stepwise(self._expire(group_id, context))

    def _expire(self, group_id: GroupId, context: TurnContext) -> Steps[Outcome[str]]:
        topics = self._deleted_topics.get(group_id)
        if topics is not None:
            if records := (yield from self.offsets.stale(group_id, context.image, topics)):
                return Outcome("", records)
            # Remove the mark only when no such offset is left, so that a failed write is retried.
            # A deletion during a pause has replaced the mark, and needs another check.
            if self._deleted_topics.get(group_id) is topics:
                del self._deleted_topics[group_id]
        if group_id in self._new.due and (
            records := (yield from self._new.records(group_id, self.offsets, context))
        ):
            return Outcome("", records)
        if group_id in self._provisional.spent and (
            records := (yield from self._provisional.tombstones(group_id, self.offsets))
        ):
            return Outcome("", records)
        if self.retention_checks_ms.get(group_id, 0) <= context.now.monotonic_ms:
            self._schedule_retention_check(group_id, context)
            # A commit may have been on its way to the log when its topic was deleted.
            stale = yield from self.offsets.stale(group_id, context.image)
            if records := stale or (yield from self._past_retention(group_id, context)):
                return Outcome("", records)
        group = self.groups.get(group_id)
        return Outcome("") if group is None else _decisions(group, context).expire()

    def _schedule_retention_check(self, group_id: GroupId, context: TurnContext) -> None:
        self.retention_checks_ms[group_id] = (
            context.now.monotonic_ms + context.settings.offsets_retention_check_interval_ms
        )

    def _past_retention(
        self, group_id: GroupId, context: TurnContext
    ) -> Steps[list[CoordinatorRecord]]:
        """Return tombstones for expired offsets, and for an unused group if none are left."""
        group = self.find(group_id)
        if group is None:
            return []
        count = len(self.offsets.places(group_id))
        records = yield from self.offsets.expired(group, context)
        if group.is_unused and len(records) == count:
            records += self._group_tombstones(group_id)
        return records

    def _group_tombstones(self, group_id: GroupId) -> list[CoordinatorRecord]:
        group = self.groups.get(group_id)
        return [] if group is None else group.tombstones()

    def hand_over(self, successor: GroupShard) -> Iterator[GroupId]:
        successor.offsets = self.offsets
        self.offsets = Offsets()
        for group_id in list(self.groups):
            group = self.groups.pop(group_id).as_stored()
            if group is not None:
                successor.groups[group_id] = group
            yield group_id

    def unload(self) -> Iterator[GroupId]:
        while self.groups:
            yield self.groups.popitem()[0]
        for group_id in list(self.offsets.group_ids):
            self.offsets.forget(group_id)
            yield group_id

    def note_partitions(
        self,
        group_id: GroupId,
        member_id: str,
        context: TurnContext,
        keeps: Callable[[Place], bool] | None,
    ) -> None:
        """Note which partitions a member keeps. `keeps` is None if the member leaves."""
        group = self.groups.get(group_id)
        if group is not None:
            self._provisional.note(group, member_id, self.offsets, context, keeps)

    # -- the classic protocol

    def join(
        self, group_id: GroupId, request: JoinRequest, context: TurnContext
    ) -> Outcome[JoinReply]:
        """Handle JoinGroup. The reply may wait until the next generation is complete.

        Raises UnknownMemberId, FencedInstanceId, InconsistentGroupProtocol.
        """
        group = self.groups.get(group_id)
        if group is None:
            if request.member_id != NO_MEMBER_ID:
                raise UnknownMemberId(f"Group {group_id} not found.")
            group = ClassicGroup(group_id, state_timestamp_ms=context.now.wall_ms)
        self.note_partitions(group_id, request.member_id, context, _keeps_owned(request))
        outcome = _decisions(group, context).join(request)
        # Store a new group only here, so that a join that raises leaves no group behind.
        self.groups[group_id] = group
        return outcome

    def sync(
        self, group_id: GroupId, request: SyncRequest, context: TurnContext
    ) -> Outcome[SyncReply]:
        """Handle SyncGroup. The reply waits until the assignment is committed.

        Raises the errors of `sync` of the group's type.
        """
        return self._require_decisions(group_id, context).sync(request)

    def heartbeat(
        self, group_id: GroupId, identity: MemberIdentity, generation: int, context: TurnContext
    ) -> Outcome[None]:
        """Handle Heartbeat.

        Raises UnknownMemberId, FencedInstanceId, IllegalGeneration, RebalanceInProgress.
        """
        self.note_partitions(group_id, identity.member_id, context, lambda _: True)
        return self._require_decisions(group_id, context).heartbeat(identity, generation)

    def leave(
        self, group_id: GroupId, members: Sequence[MemberIdentity], context: TurnContext
    ) -> Outcome[list[ErrorCode]]:
        """Return a code for each member. Raises UnknownMemberId if there is no such group."""
        for member in members:
            self.note_partitions(group_id, member.member_id, context, None)
        return self._require_decisions(group_id, context).leave(members)

    def _require_decisions(self, group_id: GroupId, context: TurnContext) -> Decisions:
        """Begin a decision about a group. Raises UnknownMemberId if there is no such group."""
        group = self.groups.get(group_id)
        if group is None:
            raise UnknownMemberId(f"Group {group_id} not found.")
        return _decisions(group, context)

    # -- offsets

    def commit(
        self, group_id: GroupId, request: CommitRequest, context: TurnContext
    ) -> Outcome[list[ErrorCode]]:
        """Handle OffsetCommit. The reply has an error code for each offset.

        Commits of a group do not depend on each other, and may be written at the same time. An
        idle member repeats its commit every few seconds. That needs no record.

        Raises GroupIdNotFound, IllegalGeneration, UnknownMemberId, FencedInstanceId,
        RebalanceInProgress, StaleMemberEpoch, UnsupportedVersion.
        """
        group = self.find(group_id)
        if group is not None:
            group.validate_commit(request, context)
        elif request.generation >= 0:
            error = GroupIdNotFound if request.version >= MEMBER_EPOCHS_FROM else IllegalGeneration
            raise error(f"Group {group_id} not found.")
        may_skip = (
            context.is_current
            and not request.names_no_member
            and group_id not in self._deleted_topics
        )
        replaced = self._replaced(group, request, context.image, ErrorCode.rebalance_in_progress)
        return stepwise(self._commit(group_id, request, context, replaced, may_skip=may_skip))

    def _replaced(
        self, group: Group | None, request: CommitRequest, image: MetadataImage, classic: ErrorCode
    ) -> Mapping[TopicName, ErrorCode]:
        """Return the names under which the member may still be reading a deleted topic.

        Each has the code that refuses a commit. A classic member gets `classic`, because it would
        retry UNKNOWN_TOPIC_OR_PARTITION instead of rejoining.
        """
        if isinstance(group, ConsumerGroup):  # Only its assignments have topic ids.
            names = group.replaced_topics(request.member_id, image)
            return dict.fromkeys(names, ErrorCode.unknown_topic_or_partition)
        if isinstance(group, ClassicGroup) and request.member_id in group.members:
            # An awaited topic is in the image just before `metadata_changed` tells the group.
            awaited = self._new.awaited.get(group.group_id, ())
            returned = (name for name in awaited if name in image.topics)
            return dict.fromkeys(group.replaced_topics.union(returned), classic)
        return EMPTY

    def _commit(
        self,
        group_id: GroupId,
        request: CommitRequest,
        context: TurnContext,
        replaced: Mapping[TopicName, ErrorCode],
        *,
        may_skip: bool,
    ) -> Steps[Outcome[list[ErrorCode]]]:
        codes, records = yield from request.records(group_id, context, replaced=replaced)
        if may_skip and (yield from self.offsets.are_repeated(records, context)):
            return Outcome(codes)
        return Outcome(codes, records)

    def commit_in_transaction(
        self, group_id: GroupId, request: CommitRequest, context: TurnContext
    ) -> Outcome[list[ErrorCode]]:
        """Handle TxnOffsetCommit. The reply has an error code for each offset.

        Members are fenced by their generation, but may commit during a rebalance (KIP-447).

        Raises GroupIdNotFound, StaleMemberEpoch, IllegalGeneration, UnknownMemberId,
        FencedInstanceId.
        """
        group = self.find(group_id)
        if group is None:
            if request.generation >= 0:
                refusal = GroupIdNotFound if request.knows_member_errors else IllegalGeneration
                raise refusal(f"Group {group_id} not found.")
        else:
            try:
                group.validate_commit(request, context, in_transaction=True)
            except StaleMemberEpoch as error:
                if request.knows_member_errors:
                    raise
                raise IllegalGeneration(str(error)) from None
        replaced = self._replaced(group, request, context.image, ErrorCode.illegal_generation)
        return stepwise(self._commit(group_id, request, context, replaced, may_skip=False))

    def fetch(
        self,
        group_id: GroupId,
        image: MetadataImage,
        *,
        member_id: str | None,
        epoch: int,
        places: Iterable[tuple[str, int]] | None = None,
    ) -> Steps[Mapping[tuple[str, int], OffsetValue]]:
        """Return the valid offsets of a group by topic and partition, in `places` or everywhere.

        Raises UnknownMemberId, StaleMemberEpoch, IllegalGeneration.
        """
        group = self.groups.get(group_id)
        if group is not None:
            group.validate_fetch(member_id=member_id, epoch=epoch)
        return self._new.fetch(group_id, group, self.offsets, image, places)

    def delete_offsets(
        self, group_id: GroupId, partitions: Sequence[tuple[str, int]]
    ) -> Outcome[list[ErrorCode]]:
        """Handle OffsetDelete. The reply has an error code for each partition.

        Raises GroupIdNotFound, also for a share group. Raises NonEmptyGroup if the group has
        members that are not consumers.
        """
        group = self.require(group_id)
        # Only a share group fails this check: it has no committed offsets.
        group.validate_fetch(member_id=None, epoch=-1)
        if (
            isinstance(group, ClassicGroup)
            and not group.is_empty
            and group.protocol_type != CONSUMER_PROTOCOL_TYPE
        ):
            raise NonEmptyGroup(f"The group {group_id} is not empty.")
        return stepwise(self._delete_offsets(group, partitions))

    def _delete_offsets(
        self, group: Group, partitions: Sequence[tuple[str, int]]
    ) -> Steps[Outcome[list[ErrorCode]]]:
        codes, records = yield from self.offsets.delete(group, partitions)
        return Outcome(codes, records)

    def delete_group(self, group_id: GroupId) -> Outcome[None]:
        """Delete an empty group and its offsets. Raises GroupIdNotFound, NonEmptyGroup."""
        if not self.require(group_id).is_empty:
            raise NonEmptyGroup(f"The group {group_id} is not empty.")
        return stepwise(self._delete_group(group_id))

    def _delete_group(self, group_id: GroupId) -> Steps[Outcome[None]]:
        records = yield from self.offsets.tombstones(group_id)
        return Outcome(None, records + self._group_tombstones(group_id))
