"""The committed offsets of the groups of one partition of `__consumer_offsets`.

An offset that is committed in a transaction stays pending until the transaction ends. Of two
commits for a partition, the one that is later in the log wins, whichever transaction ends first. An
offset never expires while a commit for it is pending, or while its group subscribes to the topic.

An offset belongs to one topic id. It is stale once that topic is deleted: no client gets it, even
before its tombstone is written. An offset without an id belongs to the topic that has its name.
"""

from __future__ import annotations

import sys
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from itertools import chain
from typing import Final, NamedTuple, Protocol

from msgspec import Struct
from msgspec.structs import replace

from raftlog.base.config.node import OFFSETS_RETENTION_MINUTES
from raftlog.base.errors import ErrorCode
from raftlog.base.grouping import grouped
from raftlog.base.ids import (
    NO_UUID,
    Offset,
    ProducerId,
    TopicId,
    is_throwaway,
)
from raftlog.node.core.coordinators.groups.pending import PendingOffsets
from raftlog.node.core.coordinators.groups.records import (
    NO_TIMESTAMP_MS,
    CoordinatorRecord,
    OffsetKey,
    OffsetValue,
    new_tuple,
)
from raftlog.node.core.coordinators.shard import TurnContext
from raftlog.node.core.coordinators.steps import Steps, in_parts
from raftlog.node.core.metadata.entities import EMPTY
from raftlog.node.core.metadata.first_epochs import is_own_epoch
from raftlog.node.core.metadata.image import MetadataImage

# Members of the consumer protocol need at least this version of OffsetCommit.
MEMBER_EPOCHS_FROM: Final = 9
# In OffsetCommit v2-4, this asks for the retention of the broker's setting.
DEFAULT_RETENTION_MS: Final = -1
THROWAWAY_RETENTION_MINUTES: Final = 7 * 24 * 60
# An unchanged offset is written again after this time, or after this share of its retention.
# Its timestamp decides when it expires, and tells monitors that the group is alive.
REFRESH_MS_MAX: Final = 300_000
REFRESH_SHARE_MAX: Final = 0.001


class TopicOffset(NamedTuple):
    """An offset to commit. `metadata` is the client's own text."""

    topic: str
    partition: int
    offset: int
    leader_epoch: int
    metadata: str


def topic_id_of(name: str, image: MetadataImage) -> TopicId:
    """Return the id of a topic, or NO_UUID if it does not exist."""
    topic = image.topics.get(name)
    return NO_UUID if topic is None else topic.topic_id


class CommitRequest(Struct, frozen=True, kw_only=True):
    """OffsetCommit by a member, or with generation -1 by a consumer that is not a member."""

    member_id: str
    group_instance_id: str | None
    generation: int
    offsets: Sequence[TopicOffset]
    retention_ms: int = DEFAULT_RETENTION_MS
    version: int = 9  # The version of the OffsetCommit request.
    # True if the client of a transaction knows the errors of OffsetCommit.
    knows_member_errors: bool = False
    # The topics when the request arrived. One may be created again before the request is decided.
    topic_ids: Mapping[str, TopicId] = {}

    @property
    def names_no_member(self) -> bool:
        return not self.member_id and self.group_instance_id is None

    def places(self, image: MetadataImage) -> Iterator[tuple[TopicId, int]]:
        """Return the topic id and the partition of each offset, without unknown topics."""
        return (
            (image.topics[item.topic].topic_id, item.partition)
            for item in self.offsets
            if item.topic in image.topics
        )

    def records(
        self, group_id: str, context: TurnContext, *, replaced: Mapping[str, ErrorCode] = EMPTY
    ) -> Steps[tuple[list[ErrorCode], list[CoordinatorRecord]]]:
        """Return a code for each offset, in order, and the records to write.

        The offsets on the topics in `replaced` belong to deleted topics, and get that code,
        unless their leader epoch shows that the client is already reading the new topic.
        """
        now_ms = context.now.wall_ms
        expire_ms = NO_TIMESTAMP_MS
        if self.retention_ms != DEFAULT_RETENTION_MS:
            expire_ms = now_ms + self.retention_ms
        metadata_bytes_max = context.settings.offset_metadata_max_bytes
        accepted = ErrorCode.none
        records: list[CoordinatorRecord] = []
        codes: list[ErrorCode] = []
        name = None
        topic_id: TopicId | None = None
        refusal: ErrorCode | None = None
        for part in in_parts(self.offsets):
            for topic, partition, offset, leader_epoch, metadata in part:
                if topic != name:
                    name = topic
                    topic_id = self._stored_id(topic, context.image)
                    refusal = replaced.get(topic)
                if refusal and not is_own_epoch(context.image, topic, partition, leader_epoch):
                    codes.append(refusal)
                elif topic_id is None:
                    codes.append(ErrorCode.unknown_topic_or_partition)
                elif len(metadata) > metadata_bytes_max:
                    codes.append(ErrorCode.offset_metadata_too_large)
                else:
                    key = new_tuple(OffsetKey, (group_id, topic, partition))
                    value = OffsetValue(offset, leader_epoch, metadata, now_ms, expire_ms, topic_id)
                    records.append(new_tuple(CoordinatorRecord, (key, value)))
                    codes.append(accepted)
            yield len(part)
        return codes, records

    def _stored_id(self, name: str, image: MetadataImage) -> TopicId | None:
        """Return the id to store with a topic's offsets, or None if the topic was replaced."""
        topic_id = topic_id_of(name, image)
        if self.topic_ids.get(name, topic_id).int != topic_id.int:
            return None
        # No version of the record has both an expiry and an id.
        return topic_id if self.retention_ms == DEFAULT_RETENTION_MS else NO_UUID


class OffsetsOwner(Protocol):
    """The part of a group of any type that decides when its offsets may be deleted."""

    group_id: str

    def is_subscribed(self, topic: str) -> bool: ...

    def offset_expiry_base_ms(self, commit_timestamp_ms: int) -> int | None:
        """Return when the retention of an offset began, or None if it has not."""


class Offsets:
    """The offsets by group, then by topic and partition."""

    def __init__(self) -> None:
        self._stored: dict[str, dict[tuple[str, int], OffsetValue]] = {}
        self.pending = PendingOffsets()
        self._pending_group_ids = self.pending.group_ids  # A live view, which saves a call.

    def __contains__(self, group_id: str) -> bool:
        """True if the group has offsets, including pending ones."""
        return group_id in self._stored or group_id in self.pending.group_ids

    @property
    def group_ids(self) -> Collection[str]:
        """The groups that have offsets, including pending ones."""
        return self._stored.keys() | self.pending.group_ids

    def of_group(self, group_id: str) -> Mapping[tuple[str, int], OffsetValue]:
        return self._stored.get(group_id, {})

    def with_pending(self, group_id: str) -> Iterable[tuple[tuple[str, int], OffsetValue]]:
        """Return all offsets of a group, each after its topic and partition."""
        return chain(self.of_group(group_id).items(), self.pending.values_of(group_id))

    def has_commits(self, group_id: str) -> bool:
        """True if the group has an offset that is not provisional, or a pending one."""
        stored = self.of_group(group_id).values()
        return group_id in self._pending_group_ids or not all(one.is_provisional for one in stored)

    def valid(
        self, group_id: str, image: MetadataImage, places: Iterable[tuple[str, int]] | None
    ) -> Steps[dict[tuple[str, int], OffsetValue]]:
        """Return a group's offsets in `places`, or all for None, without the stale ones.

        They are all from the moment of the first step.
        """
        stored = dict(self.of_group(group_id))
        found = {}
        for place in stored if places is None else places:
            value = stored.get(place)
            if value is not None and value.belongs_to(topic_id_of(place[0], image)):
                found[place] = value
            yield 1
        return found

    def stale(
        self, group_id: str, image: MetadataImage, deleted: Collection[str] = ()
    ) -> Steps[list[CoordinatorRecord]]:
        """Return tombstones for a group's offsets on deleted topics, pending ones included.

        `deleted` has names, and decides only about the offsets without an id.
        """
        places = self.places(group_id)
        # Take a copy, because a transaction may end during a pause.
        offsets = list(self.with_pending(group_id))
        yield len(offsets)
        # A tombstone removes all offsets of a partition, so one that is valid keeps the others.
        for place, value in offsets:
            topic, _ = place
            is_valid = value.belongs_to(topic_id_of(topic, image))
            if is_valid and (value.topic_id.int or topic not in deleted):
                places.discard(place)
            yield 1
        return (yield from tombstones_of(group_id, places))

    def places(self, group_id: str) -> set[tuple[str, int]]:
        """Return the topics and partitions of a group's offsets, pending ones included."""
        return self.of_group(group_id).keys() | self.pending.of_group(group_id)

    def are_repeated(
        self, records: Iterable[CoordinatorRecord], context: TurnContext
    ) -> Steps[bool]:
        """True if a commit would change nothing but timestamps that are still fresh."""
        for record in records:
            if not self._is_repeated(record, context):
                return False
            yield 1
        return True

    def _is_repeated(self, record: CoordinatorRecord, context: TurnContext) -> bool:
        key, value = record
        assert isinstance(key, OffsetKey)
        place = (key.topic, key.partition)
        stored = self.of_group(key.group_id).get(place)
        if stored is None or place in self.pending.of_group(key.group_id):
            return False
        now_ms = context.now.wall_ms
        retention_ms = context.settings.offsets_retention_minutes * 60_000
        refresh_ms = min(REFRESH_MS_MAX, REFRESH_SHARE_MAX * retention_ms)
        is_fresh = 0 <= now_ms - stored.commit_timestamp_ms < refresh_ms
        return is_fresh and replace(stored, commit_timestamp_ms=now_ms) == value

    def apply(self, key: OffsetKey, value: OffsetValue | None, log_offset: Offset) -> None:
        """Apply a committed record, which is at `log_offset`."""
        group_id, topic, partition = key
        if group_id in self._pending_group_ids:
            self.pending.replace(key, log_offset, deleted=value is None)
        offsets = self._stored.get(group_id)
        if value is not None:
            if offsets is None:
                offsets = self._stored[group_id] = {}
            # Intern the topic name, because each decoded record has its own copy of it.
            offsets[sys.intern(topic), partition] = value
        elif offsets is not None:
            offsets.pop((topic, partition), None)
            if not offsets:
                del self._stored[group_id]

    def end_transaction(self, producer_id: ProducerId, *, committed: bool) -> Iterator[str]:
        """Apply or forget the pending offsets of a producer, and yield the group of each.

        As in Kafka, an offset that was committed later, outside of the transaction or in another
        one, is kept.
        """
        for key, (log_offset, value) in self.pending.end(producer_id):
            if committed and value is not None:
                self.apply(key, value, log_offset)
            yield key.group_id

    def forget(self, group_id: str) -> None:
        """Free the memory of a group's offsets."""
        self._stored.pop(group_id, None)

    def tombstones(self, group_id: str) -> Steps[list[CoordinatorRecord]]:
        """Return tombstones for all offsets of a group."""
        return tombstones_of(group_id, self.places(group_id))

    def delete(
        self, group: OffsetsOwner, partitions: Sequence[tuple[str, int]]
    ) -> Steps[tuple[list[ErrorCode], list[CoordinatorRecord]]]:
        """Return a code for each partition, in order, and the tombstones.

        Offsets on topics that the group consumes are kept.
        """
        codes = []
        stored = self.places(group.group_id)
        deleted = set()
        for place in partitions:
            topic, _ = place
            if group.is_subscribed(topic):
                codes.append(ErrorCode.group_subscribed_to_topic)
            else:
                codes.append(ErrorCode.none)
                deleted.add(place)
            yield 1
        return codes, (yield from tombstones_of(group.group_id, deleted & stored))

    def expired(self, group: OffsetsOwner, context: TurnContext) -> Steps[list[CoordinatorRecord]]:
        """Return tombstones for the offsets that are past their retention and not pending.

        Source: KIP-211.
        """
        minutes = context.settings.offsets_retention_minutes
        # Any other value is an operator's choice, and a guess from a group's name must not shorten
        # it. The files of earlier releases spell out the default, so `given` can't decide this.
        if minutes == OFFSETS_RETENTION_MINUTES and is_throwaway(group.group_id):
            minutes = THROWAWAY_RETENTION_MINUTES
        retention_ms = minutes * 60_000
        now_ms = context.now.trusted_wall_ms(retention_ms)
        places = []
        # Take copies, because a transaction may end during a pause.
        pending = set(self.pending.of_group(group.group_id))
        for place, value in dict(self.of_group(group.group_id)).items():
            yield 1
            topic, _ = place
            since_ms = group.offset_expiry_base_ms(value.commit_timestamp_ms)
            if since_ms is None or place in pending or group.is_subscribed(topic):
                continue
            expire_ms = value.expire_timestamp_ms
            if expire_ms == NO_TIMESTAMP_MS:
                expire_ms = since_ms + retention_ms
            if expire_ms <= now_ms:
                places.append(place)
        return (yield from tombstones_of(group.group_id, places))


def tombstones_of(
    group_id: str, places: Collection[tuple[str, int]]
) -> Steps[list[CoordinatorRecord]]:
    """Return the tombstones in the order of topics and partitions."""
    by_topic = grouped(places)
    yield len(places)
    records = []
    for topic in sorted(by_topic):
        for partition in sorted(by_topic[topic]):
            records.append(CoordinatorRecord(OffsetKey(group_id, topic, partition), None))
            yield 1
    return records
