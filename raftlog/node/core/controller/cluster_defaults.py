"""Stores the built-in values that all brokers must agree on: minimum ISR and retention.

Brokers of Apache Kafka and of earlier releases have other built-in values, but they follow the
configs in the metadata. `UNCHOSEN` in metadata/configs.py has the values that mark such a config.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping

from raftlog.base.config.node import RETENTION_SETTINGS, Settings
from raftlog.base.ids import (
    AUTO_REPLICATION,
    AUTOMATIC_MINIMUM_CONFIG,
    REPLICATION_MAX,
    TopicName,
)
from raftlog.base.state_topics import POLICY, needed_configs
from raftlog.node.core.controller.auto_replication import (
    with_brokers_choices,
)
from raftlog.node.core.controller.configs import without_elrs
from raftlog.node.core.controller.minimum_isr import CHOSEN, minimum_records
from raftlog.node.core.decision import Decision
from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata.chosen_settings import DEFAULT_FACTOR, chosen_by_brokers
from raftlog.node.core.metadata.configs import RETENTION, UNCHOSEN, BrokerConfigs
from raftlog.node.core.metadata.entities import EMPTY, machine_count
from raftlog.node.core.metadata.features import MIN_ISR_CONFIG, SETTINGS_FEATURE
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.core.metadata.replay import apply_batch


def decide_cluster_defaults(
    image: MetadataImage, *, settings: Settings
) -> Decision[r.MetadataRecord, None]:
    """Decide the cluster-wide configs that the registered brokers call for.

    The same entry fits the topics to them, so that no topic ever has too high a minimum.
    """
    stored = image.configs.get((r.RESOURCE_BROKER, ""), EMPTY)
    changes = (*_retention(image, stored), *_replication(image, settings, stored))
    records = [
        r.ConfigRecord(resource_type=r.RESOURCE_BROKER, resource_name="", name=name, value=value)
        for name, value in changes
    ]
    after, _ = apply_batch(image, records, offset=image.offset, epoch=image.epoch)
    records += _topic_records(after, image.topics, settings)
    return Decision([*records, *without_elrs(image, records)], None)


def decide_topic_defaults(
    image: MetadataImage, *, names: Iterable[TopicName], settings: Settings
) -> Decision[r.MetadataRecord, None]:
    """Decide the overrides that these topics need, after their replicas or configs have changed."""
    records = _topic_records(image, [name for name in names if name in image.topics], settings)
    return Decision([*records, *without_elrs(image, records)], None)


def _topic_records(
    image: MetadataImage, names: Collection[TopicName], settings: Settings
) -> list[r.ConfigRecord]:
    # Apache Kafka and earlier releases leave some state to the brokers' default retention.
    # The policy is never changed unasked, because compaction deletes records.
    unlimited = [
        r.ConfigRecord(resource_type=r.RESOURCE_TOPIC, resource_name=name, name=config, value=value)
        for name in names
        for config, value in needed_configs(name).items()
        if config != POLICY and config not in image.topic_configs(name)
    ]
    return [*unlimited, *minimum_records(image, names, settings=settings)]


def _retention(image: MetadataImage, stored: Mapping[str, str]) -> Iterator[tuple[str, str | None]]:
    """Store the unlimited retention, until the settings of a broker choose one.

    Otherwise a broker of Kafka or of an earlier release would delete what is older than a week.
    """
    is_reported = any(SETTINGS_FEATURE in broker.features for broker in image.brokers.values())
    if not chosen_by_brokers(image).keys().isdisjoint(RETENTION_SETTINGS):
        if stored.get(RETENTION) == UNCHOSEN[RETENTION]:
            yield RETENTION, None
    elif is_reported and RETENTION not in stored:
        yield RETENTION, UNCHOSEN[RETENTION]


def _replication(
    image: MetadataImage, own: Settings, stored: Mapping[str, str]
) -> Iterator[tuple[str, str | None]]:
    """Raise the minimum ISR when the third machine has registered.

    `auto.replication.factor` rises with it, so an operator's later minimum is never undone.
    """
    settings = with_brokers_choices(own, image)
    # The configs of this node alone would hide the result.
    common = BrokerConfigs.of(settings, image, settings.node_id).common
    configs = BrokerConfigs(settings, EMPTY, common)
    in_force = configs.in_force()
    factor = min(machine_count(image.brokers.values()), REPLICATION_MAX)
    if not 0 < in_force.auto_replication_factor < factor:
        return
    minimum = factor - 1
    if configs.is_chosen(AUTO_REPLICATION):
        yield AUTO_REPLICATION, str(factor)
    else:
        has_fewer = (
            DEFAULT_FACTOR in settings.given and settings.default_replication_factor < factor
        )
        is_settled = AUTO_REPLICATION in stored or MIN_ISR_CONFIG in own.given
        # During an upgrade, a broker that has yet to report its settings may have chosen a value.
        are_reported = all(SETTINGS_FEATURE in each.features for each in image.brokers.values())
        if factor < REPLICATION_MAX or has_fewer or is_settled or not are_reported:
            return
        if MIN_ISR_CONFIG in settings.given:
            # A new cluster has stored its controller's minimum, which hides that of the brokers.
            minimum = settings.min_insync_replicas
        yield AUTO_REPLICATION, UNCHOSEN[AUTO_REPLICATION]
        if stored.get(AUTOMATIC_MINIMUM_CONFIG) == CHOSEN:
            return

    if in_force.min_insync_replicas < minimum:
        yield MIN_ISR_CONFIG, str(minimum)
        if AUTOMATIC_MINIMUM_CONFIG in stored:
            yield AUTOMATIC_MINIMUM_CONFIG, None
