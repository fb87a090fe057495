"""CreateTopics, DeleteTopics and CreatePartitions.

The active controller decides these requests: see `node/core/controller/topics.py`. The declarations
are at the end of this file. The functions before them serve their fields `visible`, `mutations` and
`repeated`, which `../dispatch/api.py` explains.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from raftlog.base.config.node import Settings
from raftlog.base.errors import ErrorCode
from raftlog.base.ids import is_hidden_config
from raftlog.base.protocol.acls import Operation, ResourceType
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.messages import Fields
from raftlog.base.state_topics import needed_configs
from raftlog.node.core.controller import topics
from raftlog.node.core.controller.archive import BY_DEFAULT, ENABLE
from raftlog.node.core.controller.minimum_isr import is_automatic
from raftlog.node.core.metadata.features import MIN_ISR_CONFIG
from raftlog.node.core.metadata.image import MetadataImage, Topic
from raftlog.node.server.authorization import guards
from raftlog.node.server.authorization.items import Items
from raftlog.node.server.dispatch.api import Api, Mutations, Repetition, Shown

_UNKNOWN_TOPIC_ERRORS: Final = frozenset(
    {ErrorCode.unknown_topic_or_partition, ErrorCode.unknown_topic_id}
)


# `visible`: each function returns a predicate for an image that has the change.


def _created(before: MetadataImage, request: Fields, answer: Fields) -> Shown:
    names = [topic.name for topic in answer.topics if topic.error_code == ErrorCode.none]
    return lambda image: all(name in image.topics for name in names)


def _deleted(before: MetadataImage, request: Fields, answer: Fields) -> Shown:
    ids = {topic.topic_id for topic in answer.responses if topic.error_code == ErrorCode.none}
    names = {topic.name for topic in answer.responses if topic.error_code == ErrorCode.none}
    # The response has ids only from v6 on.
    ids |= {before.topics[name].topic_id for name in names if name in before.topics}
    return lambda image: not any(topic_id in image.topic_names for topic_id in ids)


def _partitions_increased(before: MetadataImage, request: Fields, answer: Fields) -> Shown:
    accepted = {result.name for result in answer.results if result.error_code == ErrorCode.none}
    return _has_partitions(
        {topic.name: topic.count for topic in request.topics if topic.name in accepted}
    )


def _has_partitions(counts: Mapping[str, int]) -> Shown:
    return lambda image: all(
        name not in image.topics or len(image.topics[name].partitions) >= count
        for name, count in counts.items()
    )


# `mutations`: each function returns how many partitions a change creates or deletes.


def _partitions_created(topic: Any, image: MetadataImage, settings: Settings) -> int:
    if topic.assignments:
        return len(topic.assignments)
    return settings.num_partitions if topic.num_partitions == -1 else max(topic.num_partitions, 0)


def _partitions_deleted(topic: Any, image: MetadataImage, settings: Settings) -> int:
    name = topic if isinstance(topic, str) else topic.name
    known = image.topic_by_id(topic.topic_id) if name is None else image.topics.get(name)
    return 0 if known is None else len(known.partitions)


def _partitions_added(topic: Any, image: MetadataImage, settings: Settings) -> int:
    known = image.topics.get(topic.name)
    return 0 if known is None else max(topic.count - len(known.partitions), 0)


# `repeated`: corrections of the response to a request that was retried on a second controller.


def _suspected_creations(before: MetadataImage, request: Fields, answer: Fields) -> set[str]:
    """Return the topics that "already exist", but did not exist before the request."""
    return {
        item.name
        for item in answer.topics
        if item.error_code == ErrorCode.topic_already_exists and item.name not in before.topics
    }


def _shows_created(request: Fields, names: set[str]) -> Shown:
    return lambda image: all(name in image.topics for name in names)


def _correct_created(
    names: set[str],
    before: MetadataImage,
    image: MetadataImage,
    request: Fields,
    answer: Fields,
    settings: Settings,
) -> None:
    asked = {topic.name: topic for topic in request.topics}
    created = {
        item.name: item
        for item in answer.topics
        if item.name in names
        and item.name in image.topics
        and _is_as_requested(
            image.topics[item.name], image.topic_configs(item.name), asked[item.name]
        )
    }
    for values in topics.describe_created(
        image, map(image.topics.__getitem__, created), settings=settings
    ):
        _set(created[values["name"]], values)


def _is_as_requested(topic: Topic, overrides: Mapping[str, str], asked: Fields) -> bool:
    configs = {**needed_configs(topic.name), **{each.name: each.value for each in asked.configs}}
    stored = {name: value for name, value in overrides.items() if not is_hidden_config(name)}
    if is_automatic(overrides):
        configs[MIN_ISR_CONFIG] = overrides[MIN_ISR_CONFIG]
    # The controller may enable tiered storage for a new topic, which adds this config.
    if stored not in (configs, {ENABLE: BY_DEFAULT, **configs}, {ENABLE: "true", **configs}):
        return False
    replicas = {number: tuple(partition.replicas) for number, partition in topic.partitions.items()}
    if asked.assignments:
        return replicas == {
            assignment.partition_index: tuple(assignment.broker_ids)
            for assignment in asked.assignments
        }
    # -1 asks for the cluster's default.
    if asked.num_partitions not in (-1, len(replicas)):
        return False
    return asked.replication_factor in (-1, len(replicas[0]))


def _suspected_deletions(before: MetadataImage, request: Fields, answer: Fields) -> set[str]:
    """Return the topics that are "unknown", but existed before the request."""
    return {
        topic.name
        for item in answer.responses
        if (topic := _known_before(before, item)) is not None
    }


def _shows_deleted(request: Fields, names: set[str]) -> Shown:
    return lambda image: not any(name in image.topics for name in names)


def _correct_deleted(
    names: set[str],
    before: MetadataImage,
    image: MetadataImage,
    request: Fields,
    answer: Fields,
    settings: Settings,
) -> None:
    for item in answer.responses:
        topic = _known_before(before, item)
        if topic is not None and image.topic_by_id(topic.topic_id) is None:
            _set(
                item,
                {
                    "name": topic.name,
                    "topic_id": topic.topic_id,
                    "error_code": ErrorCode.none,
                    "error_message": None,
                },
            )


def _known_before(before: MetadataImage, item: Fields) -> Topic | None:
    """Return the topic that the error calls unknown, if it existed before the request."""
    if item.error_code not in _UNKNOWN_TOPIC_ERRORS:
        return None
    topic: Topic | None = (
        before.topics.get(item.name) if item.name is not None else before.topic_by_id(item.topic_id)
    )
    return topic


def _suspected_increases(before: MetadataImage, request: Fields, answer: Fields) -> set[str]:
    """Return the topics with INVALID_PARTITIONS that had fewer partitions than requested before."""
    counts = {topic.name: topic.count for topic in request.topics}
    refused = (
        item.name
        for item in answer.results
        if item.error_code == ErrorCode.invalid_partitions and item.name in before.topics
    )
    return {name for name in refused if len(before.topics[name].partitions) < counts[name]}


def _shows_increased(request: Fields, names: set[str]) -> Shown:
    return _has_partitions(
        {topic.name: topic.count for topic in request.topics if topic.name in names}
    )


def _correct_increased(
    names: set[str],
    before: MetadataImage,
    image: MetadataImage,
    request: Fields,
    answer: Fields,
    settings: Settings,
) -> None:
    counts = {topic.name: topic.count for topic in request.topics}
    for item in answer.results:
        if (
            item.name in names
            and item.name in image.topics
            and len(image.topics[item.name].partitions) == counts[item.name]
        ):
            _set(item, {"error_code": ErrorCode.none, "error_message": None})


def _set(item: Fields, values: Mapping[str, Any]) -> None:
    for name, value in values.items():
        setattr(item, name, value)


CREATE_TOPICS: Final = Api(
    ApiKey.CREATE_TOPICS,
    (2, 7),
    needs=guards.create_topics,
    decided_by=topics.decide_create_topics,
    visible=_created,
    repeated=Repetition(_suspected_creations, _shows_created, _correct_created),
    mutations=Mutations(_partitions_created, results="topics", strict_from=6),
)
DELETE_TOPICS: Final = Api(
    ApiKey.DELETE_TOPICS,
    (1, 6),
    needs=guards.delete_topics,
    decided_by=topics.decide_delete_topics,
    visible=_deleted,
    repeated=Repetition(_suspected_deletions, _shows_deleted, _correct_deleted),
    mutations=Mutations(_partitions_deleted, results="responses", strict_from=5),
)
CREATE_PARTITIONS: Final = Api(
    ApiKey.CREATE_PARTITIONS,
    (0, 3),
    needs=Items(Operation.ALTER, ResourceType.TOPIC, "topics", results="results"),
    decided_by=topics.decide_create_partitions,
    visible=_partitions_increased,
    repeated=Repetition(_suspected_increases, _shows_increased, _correct_increased),
    mutations=Mutations(_partitions_added, results="results", strict_from=3),
)
