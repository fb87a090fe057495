"""The rule that a minimum ISR which nobody has chosen lets one replica of a topic stop.

The controller stores a lower `min.insync.replicas` for a topic with too few replicas, and takes it
back when the topic gets more. It is an ordinary override, so brokers of Apache Kafka and of earlier
releases use the same minimum as the controller, which the ELR depends on.

The hidden config AUTOMATIC_MINIMUM_CONFIG says who has set the minimum beside it. It has the same
value if the controller has, and CHOSEN if a request has. Without it, a topic's minimum is a choice,
unless it is the one that brokers give to their own topics.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from raftlog.base.config.node import KEYS, Settings
from raftlog.base.ids import (
    AUTO_REPLICATION,
    AUTOMATIC_MINIMUM_CONFIG,
    REMOTE_METADATA_TOPIC,
    REPLICATION_MAX,
    TopicName,
)
from raftlog.node.core.controller.auto_replication import with_brokers_choices
from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata.chosen_settings import MINIMUM_SETTINGS, chosen_by_brokers
from raftlog.node.core.metadata.entities import EMPTY, Partition
from raftlog.node.core.metadata.features import MIN_ISR_CONFIG
from raftlog.node.core.metadata.image import MetadataImage

CHOSEN: Final = "none"
BUILT_IN_MINIMUM: Final = REPLICATION_MAX - 1
# The topics to which brokers give a minimum of their own.
WITH_OWN_MINIMUM: Final = frozenset({*MINIMUM_SETTINGS, REMOTE_METADATA_TOPIC})


def is_automatic(configs: Mapping[str, str]) -> bool:
    """True if the controller has stored the minimum in these overrides of a topic."""
    return MIN_ISR_CONFIG in configs and (
        configs.get(AUTOMATIC_MINIMUM_CONFIG) == configs[MIN_ISR_CONFIG]
    )


def noting_choice(
    resource: tuple[int, str], changes: Mapping[str, str | None], *, settings: Settings
) -> Mapping[str, str | None]:
    """Return a request's changes, with the note that the request has decided the minimum."""
    if MIN_ISR_CONFIG not in changes:
        return changes
    kind, name = resource
    if kind == r.RESOURCE_TOPIC:
        could_look_automatic = name in WITH_OWN_MINIMUM
    else:
        is_cluster = resource == (r.RESOURCE_BROKER, "")
        could_look_automatic = is_cluster and settings.auto_replication_factor > 0
    is_noted = could_look_automatic and changes[MIN_ISR_CONFIG] is not None
    return {**changes, AUTOMATIC_MINIMUM_CONFIG: CHOSEN if is_noted else None}


def minimum_records(
    image: MetadataImage, names: Iterable[TopicName], *, settings: Settings
) -> Iterator[r.ConfigRecord]:
    """Yield the records that fit the minimum of these topics to their replicas."""
    chosen = with_brokers_choices(settings, image)
    is_built_in = _has_built_in_minimum(image, settings)
    for name in names:
        configs = image.topic_configs(name)
        has_override = MIN_ISR_CONFIG in configs
        if name in WITH_OWN_MINIMUM and has_override:
            wanted = _of_own_topic(name, configs, _replica_count(image, name), chosen)
        elif has_override and not is_automatic(configs):
            continue
        elif is_built_in and _has_two_replicas(image, name):
            wanted = _automatic(BUILT_IN_MINIMUM - 1)
        else:
            wanted = dict.fromkeys((MIN_ISR_CONFIG, AUTOMATIC_MINIMUM_CONFIG))
        for config, value in wanted.items():
            if configs.get(config) != value:
                yield r.ConfigRecord(
                    resource_type=r.RESOURCE_TOPIC, resource_name=name, name=config, value=value
                )


def _has_built_in_minimum(image: MetadataImage, settings: Settings) -> bool:
    """True if the cluster's minimum is the one that the controller stores for three machines."""
    stored = image.configs.get((r.RESOURCE_BROKER, ""), EMPTY)
    in_files = {int(value) for value in chosen_by_brokers(image).get(MIN_ISR_CONFIG, ())}
    return (
        AUTO_REPLICATION in stored
        and stored.get(MIN_ISR_CONFIG) == str(BUILT_IN_MINIMUM)
        and stored.get(AUTOMATIC_MINIMUM_CONFIG) != CHOSEN
        and max({settings.min_insync_replicas, *in_files}) < BUILT_IN_MINIMUM
    )


def _of_own_topic(
    name: TopicName, configs: Mapping[str, str], replica_count: int, settings: Settings
) -> Mapping[str, str | None]:
    """Return the configs for a topic that brokers create with the minimum of a setting."""
    setting = MINIMUM_SETTINGS.get(name)
    full = getattr(settings, KEYS[setting].field) if setting else BUILT_IN_MINIMUM
    is_as_created = AUTOMATIC_MINIMUM_CONFIG not in configs and (
        configs[MIN_ISR_CONFIG] == str(min(full, replica_count))
    )
    if not (is_as_created or is_automatic(configs)):
        return {}
    spare_count = 0 if setting in settings.given else 1
    minimum = max(1, min(full, replica_count - spare_count))
    if minimum < full:
        return _automatic(minimum)
    return {MIN_ISR_CONFIG: str(full), AUTOMATIC_MINIMUM_CONFIG: None}


def _automatic(minimum: int) -> Mapping[str, str | None]:
    return dict.fromkeys((MIN_ISR_CONFIG, AUTOMATIC_MINIMUM_CONFIG), str(minimum))


def _has_two_replicas(image: MetadataImage, name: TopicName) -> bool:
    """True if a partition needs the lower minimum. That of one replica is capped anyway."""
    partitions = image.topics[name].partitions.values()
    return any(_lasting_replicas(each) == BUILT_IN_MINIMUM for each in partitions)


def _replica_count(image: MetadataImage, name: TopicName) -> int:
    return min(map(_lasting_replicas, image.topics[name].partitions.values()), default=0)


def _lasting_replicas(partition: Partition) -> int:
    """Return the number of replicas before or after a reassignment, whichever is lower."""
    return len(partition.replicas) - max(len(partition.adding), len(partition.removing))
