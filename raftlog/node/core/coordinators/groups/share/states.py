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
from typing import NamedTuple

from raftlog.base.errors import GroupIdNotFound, NonEmptyGroup
from raftlog.base.ids import GroupId, Offset, TopicId, TopicName
from raftlog.node.core.coordinators.groups.consumer.assignors import Place
from raftlog.node.core.coordinators.groups.consumer.records import in_id_order
from raftlog.node.core.coordinators.groups.group import Groups
from raftlog.node.core.coordinators.groups.records import CoordinatorRecord
from raftlog.node.core.coordinators.groups.share import records as r
from raftlog.node.core.coordinators.groups.share.group import ShareGroup
from raftlog.node.core.coordinators.shard import Outcome, TurnContext
from raftlog.node.core.coordinators.steps import Steps, stepwise
from raftlog.node.core.metadata.image import MetadataImage

# The partition's leader finds the offset, by the group's share.auto.offset.reset.
FOUND_BY_LEADER: Offset = -1

type _States = Mapping[TopicId, r.TopicStates]


class InitializeStates(NamedTuple):
    """Work outside the shard: initialize the states of partitions at these offsets.

    `store_initialized` is called with the result.
    """

    group_id: GroupId
    state_epoch: int
    start_offsets: Mapping[Place, Offset]


# -- initializing


def new_partitions(group: ShareGroup, context: TurnContext) -> Steps[Mapping[Place, Offset]]:
    """Return the start offset of each subscribed partition whose state must be initialized.

    A partition that was added to a topic which the group already reads starts at offset 0. So does
    a topic that was created again while the group read it. A partition whose initialization is in
    progress is left out until the retry interval has passed.
    """
    if group.memory.has_all_states:
        return {}
    topics = context.image.topics
    found = {}
    is_complete = True
    deleted = yield from deleted_topics(group, context.image)
    tried_ms = context.now.monotonic_ms - context.settings.group_share_initialize_retry_interval_ms
    for name in sorted(group.subscribed_topics):
        yield 1
        topic = topics.get(name)
        if topic is None:
            continue
        known = group.states.initialized.get(topic.topic_id)
        for number in topic.partitions.keys() - (() if known is None else known.partitions):
            place = (topic.topic_id, number)
            is_complete = False
            if group.memory.initializing_since_ms.get(place, tried_ms) <= tried_ms:
                found[place] = FOUND_BY_LEADER if known is None and name not in deleted else 0
            yield 1
    group.memory.has_all_states = is_complete
    return found


def initialize(
    group: ShareGroup, start_offsets: Mapping[Place, Offset], context: TurnContext
) -> Steps[tuple[r.ShareStates, InitializeStates]]:
    """Return the record that marks these partitions as initializing, and the work item."""
    group.memory.initializing_since_ms.update(
        dict.fromkeys(start_offsets, context.now.monotonic_ms)
    )
    states = group.states
    initializing = yield from _with(states.initializing, start_offsets, context.image)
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
    return stepwise(_store_initialized(group, work, done, context))


def _store_initialized(
    group: ShareGroup, work: InitializeStates, done: Collection[Place], context: TurnContext
) -> Steps[Outcome[None]]:
    done_by_topic = yield from _by_topic(done)
    partial = set()
    for topic_id, number in work.start_offsets:
        group.memory.initializing_since_ms.pop((topic_id, number), None)
        if number not in done_by_topic.get(topic_id, ()):
            partial.add(topic_id)
        yield 1

    states = group.states
    # A new topic is stored only if all its partitions succeeded. Otherwise `new_partitions` would
    # treat the rest as added partitions, and start them at offset 0.
    partial.difference_update(states.initialized)
    stored = []
    for topic_id, numbers in done_by_topic.items():
        if topic_id not in partial and topic_id in context.image.topic_names:
            stored += [(topic_id, number) for number in numbers]
        yield 1

    initialized = yield from _with(states.initialized, stored, context.image)
    initializing = yield from _without(states.initializing, work.start_offsets)
    after = r.ShareStates(initializing, initialized, states.deleting)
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
    return stepwise(_set_offsets(group, offsets, context))


def _set_offsets(
    group: ShareGroup, offsets: Mapping[Place, Offset], context: TurnContext
) -> Steps[Outcome[InitializeStates]]:
    group_id = group.group_id
    states, work = yield from initialize(group, offsets, context)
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
    return stepwise(_begin_deletion(group, names, context.image))


def _begin_deletion(
    group: ShareGroup, names: Collection[TopicName] | None, image: MetadataImage
) -> Steps[Outcome[Sequence[Place]]]:
    states = group.states
    known = {**states.initialized, **states.initializing, **states.deleting}
    wanted = None if names is None else set(names)
    deleting = dict(states.deleting)
    chosen: list[Place] = []
    for topic_id, _ in in_id_order(known):
        yield 1
        name = image.topic_names.get(topic_id)
        if name is None or (wanted is not None and name not in wanted):
            continue
        numbers: set[int] = set()
        for topics in (states.initialized, states.initializing):
            if topic_id in topics:
                numbers |= topics[topic_id].partitions
        # Also retry the topics whose earlier deletion has failed.
        if topic_id in states.deleting:
            numbers.update(image.topics[name].partitions)
        if numbers:
            deleting[topic_id] = name
            chosen += [(topic_id, number) for number in sorted(numbers)]
    if not chosen:
        return Outcome(())
    initializing = yield from _without(states.initializing, chosen)
    initialized = yield from _without(states.initialized, chosen)
    after = r.ShareStates(initializing, initialized, deleting)
    return Outcome(chosen, [CoordinatorRecord(r.ShareStatesKey(group.group_id), after)])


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


def deleted_topics(group: ShareGroup, image: MetadataImage) -> Steps[frozenset[TopicName]]:
    """Return the subscribed names under which the group has read a topic that was then deleted."""
    names = set(group.memory.deleted_topics)
    for topic_id, topic in group.states.initialized.items():
        if topic_id in image.topic_names:
            names.discard(topic.name)
        else:
            names.add(topic.name)
        yield 1
    return group.subscribed_topics.intersection(names)


def without_deleted_topics(states: r.ShareStates, image: MetadataImage) -> Steps[r.ShareStates]:
    """Return the states of topics that exist.

    The share coordinators delete the others themselves.
    """

    def kept[Value](topics: Mapping[TopicId, Value]) -> Steps[Mapping[TopicId, Value]]:
        found = {}
        for topic_id, value in topics.items():
            if topic_id in image.topic_names:
                found[topic_id] = value
            yield 1
        return found

    initializing = yield from kept(states.initializing)
    initialized = yield from kept(states.initialized)
    return r.ShareStates(initializing, initialized, (yield from kept(states.deleting)))


def _check_empty(group: ShareGroup) -> None:
    if not group.is_empty:
        raise NonEmptyGroup("The group is not empty.")


def _by_topic(places: Collection[Place]) -> Steps[dict[TopicId, set[int]]]:
    found: dict[TopicId, set[int]] = {}
    for topic_id, number in places:
        found.setdefault(topic_id, set()).add(number)
        yield 1
    return found


def _with(states: _States, places: Collection[Place], image: MetadataImage) -> Steps[_States]:
    result = dict(states)
    added = yield from _by_topic(places)
    for topic_id, numbers in added.items():
        known = result.get(topic_id, r.TopicStates(image.topic_names[topic_id], frozenset()))
        result[topic_id] = r.TopicStates(known.name, known.partitions | numbers)
        yield 1
    return result


def _without(states: _States, places: Collection[Place]) -> Steps[_States]:
    gone = yield from _by_topic(places)
    left = {}
    for topic_id, topic in states.items():
        if numbers := topic.partitions.difference(gone.get(topic_id, ())):
            left[topic_id] = r.TopicStates(topic.name, numbers)
        yield 1
    return left
