"""The controller's rules for mirror topics.

A topic is a mirror from its creation until its promotion, so it never has other records below the
mirrored ones. All nodes must know the rule of `node/core/log/mirrored.py`: any other leader would
accept ordinary records, and so shift all later offsets.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from raftlog.base.errors import InvalidConfig, InvalidRegistration
from raftlog.base.ids import BROKERS_TOPICS, MIRROR_CONFIGS, MIRROR_SOURCE_CONFIG, NodeId, TopicName
from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata.features import MIRROR_FEATURE
from raftlog.node.core.metadata.image import MetadataImage


def check_new_topic(image: MetadataImage, name: TopicName, configs: Mapping[str, str]) -> None:
    """Raise InvalidConfig if the topic is to be a mirror, and can't be one."""
    if not _source_in(configs):
        return
    if name in BROKERS_TOPICS:
        raise InvalidConfig("An internal topic can't be a mirror.")
    if (node_id := _node_without_mirrors(image)) is not None:
        raise InvalidConfig(
            f"Node {node_id} is of an older release, or Apache Kafka, and can't host mirror "
            "topics. Upgrade it, or unregister it if it is gone."
        )


def check_change(*, before: Mapping[str, str], after: Mapping[str, str]) -> None:
    """Raise InvalidConfig if an existing topic gets a source, or another one."""
    if _source_in(after) not in ("", _source_in(before)):
        raise InvalidConfig(f"{MIRROR_SOURCE_CONFIG} can be set only when a topic is created.")


def staying_mirror(changes: Mapping[str, str | None]) -> dict[str, str | None]:
    """Return the changes of an AlterConfigs request, without removals of the mirror's configs.

    That request removes all configs that it does not name, which must not promote a topic.
    """
    return {
        name: value
        for name, value in changes.items()
        if value is not None or name not in MIRROR_CONFIGS
    }


def check_broker(
    image: MetadataImage, node_id: NodeId, features: Mapping[str, tuple[int, int]]
) -> None:
    """Raise InvalidRegistration for a broker that can't host the existing mirror topics."""
    if MIRROR_FEATURE in features:
        return
    if (name := next(mirror_topics(image), None)) is not None:
        raise InvalidRegistration(
            f"Topic {name} is a mirror, but broker {node_id} is of an older release, "
            "or Apache Kafka"
        )


def mirror_topics(image: MetadataImage) -> Iterator[TopicName]:
    """Yield the mirror topics that are not promoted yet."""
    for (kind, name), configs in image.configs.items():
        if kind == r.RESOURCE_TOPIC and _source_in(configs):
            yield name


def _source_in(configs: Mapping[str, str]) -> str:
    return configs.get(MIRROR_SOURCE_CONFIG, "").strip()


def _node_without_mirrors(image: MetadataImage) -> NodeId | None:
    # A node with both roles is known by its registration as a broker.
    features = {node_id: each.features for node_id, each in image.controllers.items()}
    features |= {node_id: each.features for node_id, each in image.brokers.items()}
    return next((node for node, known in features.items() if MIRROR_FEATURE not in known), None)
