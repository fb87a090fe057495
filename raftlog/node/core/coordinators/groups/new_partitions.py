"""Gives a group offset 0 on the partitions that are created while it uses their topic.

Without an offset, a client starts where `auto.offset.reset` says. By default that is the end, so
the client would skip the records that were written before it noticed the partition.

- When partitions are added, this applies to the groups that consume the topic or have offsets on
  it. A stopped group of raftlog's own jobs and workers is left out. They keep their state in the
  metadata of their offsets, and read a new partition from its start anyway.
- When a topic is created again, this applies to the groups that consumed it when it was deleted.

These offsets are *due* until they are written, and OffsetFetch already returns them. They never
replace a commit. A missing offset does not prove that a partition is new, so a new coordinator
finds the changes that it has missed by comparing the topics with the groups' stored assignments.

A group without commits does not keep these offsets; see `provisional.py`.
Share groups have no committed offsets; see `share/states.py`.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Final, NamedTuple

from raftlog.base.ids import NO_LEADER_EPOCH, NO_UUID, OWN_MARKS, GroupId, TopicId, TopicName
from raftlog.node.core.coordinators.groups.group import Group
from raftlog.node.core.coordinators.groups.offsets import Offsets
from raftlog.node.core.coordinators.groups.records import (
    NO_TIMESTAMP_MS,
    CoordinatorRecord,
    OffsetKey,
    OffsetValue,
)
from raftlog.node.core.coordinators.shard import TurnContext
from raftlog.node.core.coordinators.steps import Steps
from raftlog.node.core.metadata.image import MetadataImage, Topic

# Per group. One that subscribes to a pattern may see many topics that never come back.
AWAITED_TOPICS_MAX: Final = 1000

type Place = tuple[TopicName, int]


class Growth(NamedTuple):
    """The partitions of a topic are new from the number `first` on."""

    topic_id: TopicId
    first: int


class TopicChanges(NamedTuple):
    """What one change of the metadata has done to topics. A name may be deleted and created."""

    deleted: frozenset[TopicName]
    created: dict[TopicName, Growth]
    grown: dict[TopicName, Growth]

    def add(
        self,
        names: Iterable[TopicName],
        before: Mapping[TopicName, Topic],
        after: Mapping[TopicName, Topic],
    ) -> Steps[None]:
        """Add the topics with these names that were created, or have more partitions."""
        for name in names:
            yield 1
            old = before.get(name)
            new = after.get(name)
            if new is None:
                continue
            if old is None or old.topic_id != new.topic_id:
                self.created[name] = Growth(new.topic_id, 0)
            elif len(new.partitions) > len(old.partitions):
                self.grown[name] = Growth(new.topic_id, len(old.partitions))


class NewPartitions:
    """The due offsets of the groups of one shard. This state exists only in memory.

    Attributes:
        topics: The cluster's topics as of the last change that all groups were told about.
        due: The topics on which each group may have due offsets.
        awaited: The deleted topics that each group has consumed, the oldest first.
        committing: The groups that had commits when a topic was deleted, which may take them all.
    """

    def __init__(self) -> None:
        self.topics: Mapping[TopicName, Topic] = {}
        self.due: dict[GroupId, Mapping[TopicName, Growth]] = {}
        self.awaited: dict[GroupId, dict[TopicName, None]] = {}
        self.committing: set[GroupId] = set()

    def forget(self, group_id: GroupId) -> None:
        self.due.pop(group_id, None)
        self.awaited.pop(group_id, None)
        self.committing.discard(group_id)

    # -- noticing changes

    def note(self, group: Group, changes: TopicChanges, offsets: Offsets) -> None:
        """Note what a change of the metadata means for a group."""
        group_id = group.group_id
        consumed = group.consumed_topics
        self._await(group_id, changes.deleted.intersection(consumed), offsets)
        awaited = self.awaited.get(group_id, {})
        returned = awaited.keys() & changes.created.keys()
        for name in returned:
            del awaited[name]
        if not awaited:
            self.awaited.pop(group_id, None)
        self._replace(group, {name: changes.created[name] for name in returned})

        if changes.grown:
            used = _with_plain_offsets(offsets, group_id).union(consumed)
            self._add(group_id, {name: changes.grown[name] for name in changes.grown.keys() & used})

    def note_missed(self, group: Group, image: MetadataImage, offsets: Offsets) -> Steps[None]:
        """Note what happened to the topics of a running group while it had no coordinator."""
        consumed = group.consumed_topics
        if not consumed:
            return
        group_id = group.group_id
        replaced = {}
        for (name, _), value in list(offsets.with_pending(group_id)):
            topic = image.topics.get(name)
            if name in consumed and topic is not None and not value.belongs_to(topic.topic_id):
                replaced[name] = Growth(topic.topic_id, 0)
            yield 1

        counts = yield from group.assigned_counts(image)
        grown = {}
        missing = []
        for name in consumed:
            topic = image.topics.get(name)
            if topic is None:
                missing.append(name)
            elif 0 < counts.get(name, 0) < len(topic.partitions):
                grown[name] = Growth(topic.topic_id, counts[name])
            yield 1
        self._await(group_id, missing, offsets)
        if replaced:
            self._note_commits(group_id, offsets)
        self._replace(group, replaced)
        self._add(group_id, grown)

    def _await(self, group_id: GroupId, names: Collection[TopicName], offsets: Offsets) -> None:
        if names:
            self._note_commits(group_id, offsets)
            awaited = [*self.awaited.get(group_id, ()), *sorted(names)]
            self.awaited[group_id] = dict.fromkeys(awaited[-AWAITED_TOPICS_MAX:])

    def _note_commits(self, group_id: GroupId, offsets: Offsets) -> None:
        if offsets.has_commits(group_id):
            self.committing.add(group_id)

    def _replace(self, group: Group, topics: Mapping[TopicName, Growth]) -> None:
        if topics:
            group.topics_replaced(topics.keys())
            self._add(group.group_id, topics)

    def _add(self, group_id: GroupId, topics: Mapping[TopicName, Growth]) -> None:
        if not topics:
            return
        # A new mapping, so that a decision can tell whether more became due during its pauses.
        due = dict(self.due.get(group_id, {}))
        for name, growth in topics.items():
            earlier = due.get(name, growth)
            due[name] = min(earlier, growth) if earlier.topic_id == growth.topic_id else growth
        self.due[group_id] = due

    # -- the offsets

    def records(
        self, group_id: GroupId, offsets: Offsets, context: TurnContext
    ) -> Steps[list[CoordinatorRecord]]:
        """Return the records of a group's due offsets.

        They stay due until a later call finds them written, so that a failed write is retried.
        """
        due = self.due[group_id]
        committed = {
            place
            for place, value in offsets.with_pending(group_id)
            if place[0] in due and value.belongs_to(due[place[0]].topic_id)
        }
        is_provisional = group_id not in self.committing and not offsets.has_commits(group_id)
        records = []
        for place, topic_id in _places(due, context.image):
            if place not in committed:
                value = _start(topic_id, context.now.wall_ms, is_provisional=is_provisional)
                records.append(CoordinatorRecord(OffsetKey(group_id, *place), value))
            yield 1
        if not records and self.due.get(group_id) is due:
            del self.due[group_id]
        return records

    def fetch(
        self,
        group_id: GroupId,
        group: Group | None,
        offsets: Offsets,
        image: MetadataImage,
        places: Iterable[Place] | None,
    ) -> Steps[dict[Place, OffsetValue]]:
        """As `Offsets.valid`, but with the due offsets, and those that are about to be due."""
        # Take these at the same moment as the stored offsets, because a pause may change all.
        due = self.due.get(group_id, {})
        known = self.topics
        awaited = set(self.awaited.get(group_id, ()))
        asked = None if places is None else dict.fromkeys(places)
        found = yield from offsets.valid(group_id, image, asked)

        for place, topic_id in _places(due, image):
            if asked is None or place in asked:
                found.setdefault(place, _start(topic_id))
            yield 1

        # A member may be assigned a new partition before `note` has run. The leader of a classic
        # group may even have newer metadata than its coordinator.
        unknown = []
        for name, number in asked or ():
            if (name, number) not in found:
                topic = known.get(name)
                is_unknown = name in awaited if topic is None else number >= len(topic.partitions)
                if is_unknown:
                    unknown.append((name, number))
            yield 1
        if unknown and group is not None:
            counts = yield from group.assigned_counts(image)
            for name, number in unknown:
                if 0 <= number < counts.get(name, 0):
                    found[name, number] = _start(NO_UUID)
                yield 1
        return found


def _places(
    due: Mapping[TopicName, Growth], image: MetadataImage
) -> Iterator[tuple[Place, TopicId]]:
    """Yield the new partitions of the topics that still exist."""
    for name, growth in sorted(due.items()):
        topic = image.topics.get(name)
        if topic is not None and topic.topic_id == growth.topic_id:
            for number in range(growth.first, len(topic.partitions)):
                yield (name, number), topic.topic_id


def _start(
    topic_id: TopicId, now_ms: int = NO_TIMESTAMP_MS, *, is_provisional: bool = False
) -> OffsetValue:
    return OffsetValue(
        0, NO_LEADER_EPOCH, "", now_ms, topic_id=topic_id, is_provisional=is_provisional
    )


def _with_plain_offsets(offsets: Offsets, group_id: GroupId) -> set[TopicName]:
    """Return the topics on which a group has offsets, none of which has raftlog's own metadata."""
    marked = {
        name
        for (name, _), value in offsets.with_pending(group_id)
        if value.metadata.startswith(OWN_MARKS)
    }
    return {name for name, _ in offsets.places(group_id)} - marked
