"""Tracks which partitions of a share group have a state at the share coordinators.

A partition is assigned only after its state is initialized. Initializing or deleting a state takes
three steps:

1. A decision records the partitions as `initializing`, or their topics as `deleting`.
2. The broker sends the requests to the share coordinators, outside the shard.
3. A second decision records the result.

The first record lets a new group coordinator see which work was interrupted.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple, TypeAlias, TypeVar

from raftlog.core.coordinators.groups.consumer.assignors import Place
from raftlog.core.coordinators.groups.group import Groups
from raftlog.core.coordinators.groups.records import CoordinatorRecord
from raftlog.core.coordinators.groups.share import records as r
from raftlog.core.coordinators.groups.share.group import ShareGroup
from raftlog.core.coordinators.shard import Outcome, TurnContext
from raftlog.core.metadata.image import MetadataImage
from raftlog.errors import GroupIdNotFound, NonEmptyGroup
from raftlog.ids import GroupId, Offset, TopicId, TopicName

# The partition's leader finds the offset, by the group's share.auto.offset.reset.
FOUND_BY_LEADER: Offset = -1

_Value = TypeVar("_Value")
_States: TypeAlias = Mapping[TopicId, r.TopicStates]


class InitializeStates(NamedTuple):
    """Work outside the shard: initialize the states of partitions at these offsets.

    `store_initialized` is called with the result.
    """

    group_id: GroupId
    state_epoch: int
    start_offsets: Mapping[Place, Offset]


# -- initializing


def new_partitions(group: ShareGroup, context: TurnContext) -> Mapping[Place, Offset]:
    """Return the start offset of each subscribed partition whose state must be initialized.

    A partition that was added to a topic which the group already reads starts at offset 0. A
    partition whose initialization is in progress is left out until the retry interval has passed.
    """
    if group.memory.has_all_states:
        return {}
    topics = context.image.topics
    found = {}
    is_complete = True
    tried_ms = context.now.monotonic_ms - context.settings.group_share_initialize_retry_interval_ms
    for name in sorted(group.subscribed_topics & topics.keys()):
        topic = topics[name]
        known = group.states.initialized.get(topic.topic_id)
        for number in topic.partitions.keys() - (() if known is None else known.partitions):
            place = (topic.topic_id, number)
            is_complete = False
            if group.memory.initializing_since_ms.get(place, tried_ms) <= tried_ms:
                found[place] = FOUND_BY_LEADER if known is None else 0
    group.memory.has_all_states = is_complete
    return found


def initialize(
    group: ShareGroup, start_offsets: Mapping[Place, Offset], context: TurnContext
) -> tuple[r.ShareStates, InitializeStates]:
    """Return the record that marks these partitions as initializing, and the work item."""
    group.memory.initializing_since_ms.update(
        dict.fromkeys(start_offsets, context.now.monotonic_ms)
    )
    states = group.states
    initializing = _with(states.initializing, start_offsets, context.image)
    deleting = {
        topic_id: name for topic_id, name in states.deleting.items() if topic_id not in initializing
    }
    after = r.ShareStates(initializing, states.initialized, deleting)
    return after, InitializeStates(group.group_id, group.epoch, start_offsets)


def store_initialized(
    shard: Groups, work: InitializeStates, done: Collection[Place], context: TurnContext
) -> Outcome[None]:
    """Record that the states of `done` are initialized. The others will be tried again.

    The group gets a new epoch, so that its members get the partitions.
    """
    group = shard.groups.get(work.group_id)
    if not isinstance(group, ShareGroup):
        return Outcome(None)
    for place in work.start_offsets:
        group.memory.initializing_since_ms.pop(place, None)

    states = group.states
    # A new topic is stored only if all its partitions succeeded. Otherwise `new_partitions` would
    # treat the rest as added partitions, and start them at offset 0.
    partial = {
        topic_id
        for topic_id, _ in work.start_offsets.keys() - set(done)
        if topic_id not in states.initialized
    }
    stored = [
        (topic_id, number)
        for topic_id, number in done
        if topic_id not in partial and topic_id in context.image.topic_names
    ]

    initialized = _with(states.initialized, stored, context.image)
    after = r.ShareStates(
        _without(states.initializing, work.start_offsets), initialized, states.deleting
    )
    records = [CoordinatorRecord(r.ShareStatesKey(group.group_id), after)]
    if stored:
        records.append(
            CoordinatorRecord(
                r.ShareGroupKey(group.group_id),
                r.ShareGroupValue(group.epoch + 1, group.metadata_hash),
            )
        )
    return Outcome(None, records)


# -- setting offsets


def set_offsets(
    shard: Groups, group_id: GroupId, offsets: Mapping[Place, Offset], context: TurnContext
) -> Outcome[InitializeStates]:
    """Set the start offsets of an empty group, which is created if it does not exist.

    The reply is the work item for the share coordinators. The group gets a new epoch, so that
    partition leaders can't continue with the former state.

    Raises GroupIdNotFound, NonEmptyGroup.
    """
    group = shard.groups.get(group_id)
    if group is None:
        group = ShareGroup(group_id)
    if not isinstance(group, ShareGroup):
        raise GroupIdNotFound(f"Group {group_id} is not a share group.")
    _check_empty(group)
    states, work = initialize(group, offsets, context)
    epoch = r.ShareGroupValue(group.epoch + 1, group.metadata_hash)
    records = [
        CoordinatorRecord(r.ShareGroupKey(group_id), epoch),
        CoordinatorRecord(r.ShareStatesKey(group_id), states),
    ]
    return Outcome(work._replace(state_epoch=epoch.epoch), records)


# -- deleting


def begin_deletion(
    shard: Groups, group_id: GroupId, names: Collection[TopicName] | None, context: TurnContext
) -> Outcome[Sequence[Place]]:
    """Mark the states of these topics, or of all topics for None, as being deleted.

    The reply has their partitions. Call `end_deletion` when their states are deleted.

    Raises GroupIdNotFound, NonEmptyGroup.
    """
    group = shard.require_type(group_id, ShareGroup)
    _check_empty(group)
    states = group.states
    image = context.image
    wanted = (
        image.topic_names.keys()
        if names is None
        else {image.topics[name].topic_id for name in names if name in image.topics}
    )
    places = {
        (topic_id, number)
        for topics in (states.initialized, states.initializing)
        for topic_id, topic in topics.items()
        for number in topic.partitions
    }
    # Also retry the topics whose earlier deletion has failed.
    places.update(
        (topic_id, number)
        for topic_id in states.deleting.keys() & wanted
        for number in image.topics[image.topic_names[topic_id]].partitions
    )
    chosen = sorted((topic_id, number) for topic_id, number in places if topic_id in wanted)
    if not chosen:
        return Outcome(())
    deleting = {
        **states.deleting,
        **{topic_id: image.topic_names[topic_id] for topic_id, _ in chosen},
    }
    after = r.ShareStates(
        _without(states.initializing, chosen), _without(states.initialized, chosen), deleting
    )
    return Outcome(chosen, [CoordinatorRecord(r.ShareStatesKey(group_id), after)])


def end_deletion(shard: Groups, group_id: GroupId, deleted: Collection[TopicId]) -> Outcome[None]:
    """Record that the states of these topics have been deleted."""
    group = shard.groups.get(group_id)
    if not isinstance(group, ShareGroup) or group.states.deleting.keys().isdisjoint(deleted):
        return Outcome(None)
    deleting = {
        topic_id: name
        for topic_id, name in group.states.deleting.items()
        if topic_id not in deleted
    }
    after = r.ShareStates(group.states.initializing, group.states.initialized, deleting)
    return Outcome(None, [CoordinatorRecord(r.ShareStatesKey(group_id), after)])


def without_deleted_topics(states: r.ShareStates, image: MetadataImage) -> r.ShareStates:
    """Return the states of topics that exist.

    The share coordinators delete the others themselves.
    """

    def kept(topics: Mapping[TopicId, _Value]) -> Mapping[TopicId, _Value]:
        return {
            topic_id: value for topic_id, value in topics.items() if topic_id in image.topic_names
        }

    return r.ShareStates(kept(states.initializing), kept(states.initialized), kept(states.deleting))


def _check_empty(group: ShareGroup) -> None:
    if not group.is_empty:
        raise NonEmptyGroup("The group is not empty.")


def _with(states: _States, places: Collection[Place], image: MetadataImage) -> _States:
    result = dict(states)
    for topic_id, number in places:
        known = result.get(topic_id, r.TopicStates(image.topic_names[topic_id], frozenset()))
        result[topic_id] = known._replace(partitions=known.partitions | {number})
    return result


def _without(states: _States, places: Collection[Place]) -> _States:
    gone = set(places)
    left = {
        topic_id: topic._replace(
            partitions=frozenset(
                number for number in topic.partitions if (topic_id, number) not in gone
            )
        )
        for topic_id, topic in states.items()
    }
    return {topic_id: topic for topic_id, topic in left.items() if topic.partitions}
