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

from raftlog.core.coordinators.groups.pending import PendingOffsets
from raftlog.core.coordinators.groups.records import (
    NO_TIMESTAMP_MS,
    CoordinatorRecord,
    OffsetKey,
    OffsetValue,
)
from raftlog.core.coordinators.shard import TurnContext
from raftlog.core.metadata.image import MetadataImage
from raftlog.errors import ErrorCode
from raftlog.ids import (
    NO_UUID,
    OFFSETS_RETENTION_MINUTES_NEW,
    Offset,
    ProducerId,
    TopicId,
    is_throwaway,
)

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


def topic_ids_of(names: Iterable[str], image: MetadataImage) -> dict[str, TopicId]:
    """Return the id of each topic, or NO_UUID if it does not exist."""
    topics = {name: image.topics.get(name) for name in set(names)}
    return {name: NO_UUID if topic is None else topic.topic_id for name, topic in topics.items()}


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
        self, group_id: str, context: TurnContext
    ) -> tuple[list[ErrorCode], list[CoordinatorRecord]]:
        """Return a code for each offset, in order, and the records to write."""
        now_ms = context.now.wall_ms
        expire_ms = NO_TIMESTAMP_MS
        if self.retention_ms != DEFAULT_RETENTION_MS:
            expire_ms = now_ms + self.retention_ms
        records: list[CoordinatorRecord] = []
        codes: list[ErrorCode] = []
        ids = topic_ids_of((item.topic for item in self.offsets), context.image)
        deleted = {name for name, topic_id in self.topic_ids.items() if ids[name] != topic_id}
        for item in self.offsets:
            if item.topic in deleted:
                codes.append(ErrorCode.unknown_topic_or_partition)
                continue
            if len(item.metadata) > context.settings.offset_metadata_max_bytes:
                codes.append(ErrorCode.offset_metadata_too_large)
                continue
            # No version of the record has both an expiry and an id.
            topic_id = ids[item.topic] if expire_ms == NO_TIMESTAMP_MS else NO_UUID
            value = OffsetValue(
                item.offset, item.leader_epoch, item.metadata, now_ms, expire_ms, topic_id
            )
            records.append(
                CoordinatorRecord(OffsetKey(group_id, item.topic, item.partition), value)
            )
            codes.append(ErrorCode.none)
        return codes, records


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

    def valid(
        self, group_id: str, image: MetadataImage, places: Iterable[tuple[str, int]] | None
    ) -> dict[tuple[str, int], OffsetValue]:
        """Return a group's offsets in `places`, or all for None, without the stale ones."""
        stored = self.of_group(group_id)
        if places is not None:
            stored = {place: stored[place] for place in places if place in stored}
        ids = topic_ids_of((topic for topic, _ in stored), image)
        return {place: value for place, value in stored.items() if value.belongs_to(ids[place[0]])}

    def stale(
        self, group_id: str, image: MetadataImage, deleted: Collection[str] = ()
    ) -> list[CoordinatorRecord]:
        """Return tombstones for a group's offsets on deleted topics, pending ones included.

        `deleted` has names, and decides only about the offsets without an id.
        """
        places = self.places(group_id)
        ids = topic_ids_of((topic for topic, _ in places), image)
        # A tombstone removes all offsets of a partition, so one that is valid keeps the others.
        for place, value in self.with_pending(group_id):
            topic, _ = place
            if value.belongs_to(ids[topic]) and (value.topic_id.int or topic not in deleted):
                places.discard(place)
        return _tombstones(group_id, places)

    def places(self, group_id: str) -> set[tuple[str, int]]:
        """Return the topics and partitions of a group's offsets, pending ones included."""
        return self.of_group(group_id).keys() | self.pending.of_group(group_id)

    def is_repeated(self, record: CoordinatorRecord, context: TurnContext) -> bool:
        """True if a commit would change nothing but a timestamp that is still fresh."""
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
        self.pending.replace(key, log_offset, deleted=value is None)
        if value is not None:
            # Intern the topic name, because each decoded record has its own copy of it.
            self._stored.setdefault(key.group_id, {})[sys.intern(key.topic), key.partition] = value
            return
        offsets = self._stored.get(key.group_id, {})
        offsets.pop((key.topic, key.partition), None)
        if not offsets:
            self._stored.pop(key.group_id, None)

    def end_transaction(self, producer_id: ProducerId, *, committed: bool) -> set[str]:
        """Apply or forget the pending offsets of a producer. Returns their groups.

        As in Kafka, an offset that was committed later, outside of the transaction or in another
        one, is kept.
        """
        ended = self.pending.end(producer_id)
        for key, (log_offset, value) in ended.items():
            if committed and value is not None:
                self.apply(key, value, log_offset)
        return {key.group_id for key in ended}

    def forget(self, group_id: str) -> None:
        """Free the memory of a group's offsets."""
        self._stored.pop(group_id, None)

    def tombstones(self, group_id: str) -> list[CoordinatorRecord]:
        """Return tombstones for all offsets of a group."""
        return _tombstones(group_id, self.places(group_id))

    def delete(
        self, group: OffsetsOwner, partitions: Sequence[tuple[str, int]]
    ) -> tuple[list[ErrorCode], list[CoordinatorRecord]]:
        """Return a code for each partition, in order, and the tombstones.

        Offsets on topics that the group consumes are kept.
        """
        codes = [
            ErrorCode.group_subscribed_to_topic if group.is_subscribed(topic) else ErrorCode.none
            for topic, _ in partitions
        ]
        stored = self.places(group.group_id)
        deleted = {
            place
            for place, code in zip(partitions, codes, strict=True)
            if code is ErrorCode.none and place in stored
        }
        return codes, _tombstones(group.group_id, deleted)

    def expired(self, group: OffsetsOwner, context: TurnContext) -> list[CoordinatorRecord]:
        """Return tombstones for the offsets that are past their retention and not pending.

        Source: KIP-211.
        """
        minutes = context.settings.offsets_retention_minutes
        if minutes == OFFSETS_RETENTION_MINUTES_NEW and is_throwaway(group.group_id):
            minutes = THROWAWAY_RETENTION_MINUTES
        retention_ms = minutes * 60_000
        now_ms = context.now.trusted_wall_ms(retention_ms)
        places = []
        pending = self.pending.of_group(group.group_id)
        for place, value in self.of_group(group.group_id).items():
            topic, _ = place
            since_ms = group.offset_expiry_base_ms(value.commit_timestamp_ms)
            if since_ms is None or place in pending or group.is_subscribed(topic):
                continue
            expire_ms = value.expire_timestamp_ms
            if expire_ms == NO_TIMESTAMP_MS:
                expire_ms = since_ms + retention_ms
            if expire_ms <= now_ms:
                places.append(place)
        return _tombstones(group.group_id, places)


def _tombstones(group_id: str, places: Iterable[tuple[str, int]]) -> list[CoordinatorRecord]:
    return [CoordinatorRecord(OffsetKey(group_id, *place), None) for place in sorted(places)]
