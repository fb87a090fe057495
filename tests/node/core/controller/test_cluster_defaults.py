"""Replicas, the minimum ISR and the retention of a cluster in which nobody has chosen them."""

from __future__ import annotations

from typing import Any

import pytest

from raftlog.base.config.kafka_defaults import FOR_SAFETY, FOR_SPEED_AND_EASE
from raftlog.base.config.loading import load
from raftlog.base.config.node import KEYS, Settings
from raftlog.base.config.topic import TopicConfig
from raftlog.base.slices import at_once
from raftlog.node.core.controller.auto_replication import (
    with_auto_replication,
    with_brokers_choices,
)
from raftlog.node.core.controller.cluster_defaults import decide_cluster_defaults
from raftlog.node.core.controller.configs import decide_alter_configs
from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata.chosen_settings import setting_features
from raftlog.node.core.metadata.configs import BrokerConfigs
from raftlog.node.core.metadata.features import (
    MACHINE_FEATURE_PREFIX,
    bootstrap_records,
)
from raftlog.node.core.metadata.image import MetadataImage
from tests.node.core.controller.images import (
    applied,
    create,
    fields,
    heartbeat,
    register,
    registration,
)

MINIMUM = "min.insync.replicas"
RETENTION = "log.retention.ms"


def settings_of(chosen: dict[str, str] | None = None, *, voters: int = 1) -> Settings:
    own = {
        "node.id": "1",
        "controller.quorum.voters": ",".join(f"{n}@h:{n}" for n in range(1, voters + 1)),
        "listeners": "PLAINTEXT://h:9,CONTROLLER://h:1",
    }
    return load(overrides=own | (chosen or {}))


def with_config(image: MetadataImage, name: str, value: str | None) -> MetadataImage:
    record = r.ConfigRecord(
        resource_type=r.RESOURCE_BROKER, resource_name="", name=name, value=value
    )
    return applied(image, [record])


def with_broker(
    image: MetadataImage,
    node_id: int,
    *features: str,
    chosen: dict[str, str] | None = None,
    reports: bool = True,
) -> MetadataImage:
    """Register a broker. It stays fenced, except for the first one."""
    if reports:
        features += tuple(setting_features(settings_of(chosen)))
    request = registration(node_id)
    request.features += tuple(
        fields(name=name, min_supported_version=0, max_supported_version=1) for name in features
    )
    image = applied(image, register(image, request).records)
    return applied(image, heartbeat(image, 1).records)


def cluster_of(count: int, *features: str, **options: Any) -> MetadataImage:
    image = with_config(applied(MetadataImage(), bootstrap_records()), MINIMUM, "1")
    for node_id in range(1, count + 1):
        image = with_broker(image, node_id, *features, **options)
    return image


def settled(image: MetadataImage, settings: Settings) -> MetadataImage:
    image = applied(image, decide_cluster_defaults(image, settings=settings).records)
    assert not decide_cluster_defaults(image, settings=settings).records
    return image


def replication(image: MetadataImage, settings: Settings) -> tuple[int, int, int]:
    """Return the replicas of a new topic, those of the offsets, and the minimum ISR."""
    image = settled(image, settings)
    factors = with_auto_replication(with_brokers_choices(settings, image), image)
    return (
        factors.default_replication_factor,
        factors.offsets_topic_replication_factor,
        int(image.broker_configs(1)[MINIMUM]),
    )


@pytest.mark.parametrize(
    ("count", "chosen", "expected"),
    [
        (1, {}, (1, 1, 1)),
        (2, {}, (2, 2, 1)),
        (3, {}, (3, 3, 2)),
        (5, {}, (3, 3, 2)),
        (3, {"default.replication.factor": "1"}, (1, 3, 1)),
        (3, {"default.replication.factor": "2"}, (2, 3, 1)),
        (3, {"default.replication.factor": "3"}, (3, 3, 2)),
        (3, {"offsets.topic.replication.factor": "1"}, (3, 1, 2)),
        (3, {MINIMUM: "1"}, (3, 3, 1)),
        (3, {"auto.replication.factor": "0"}, (1, 3, 1)),
        (3, {"auto.replication.factor": "1", "default.replication.factor": "1"}, (3, 3, 2)),
    ],
)
def test_replication_follows_the_registered_machines_unless_it_was_chosen(count, chosen, expected):
    assert replication(cluster_of(count), settings_of(chosen)) == expected
    # A dedicated controller learns the choice from the brokers.
    assert replication(cluster_of(count, chosen=chosen), settings_of()) == expected


@pytest.mark.parametrize("minimum", [1, 2, 3])
def test_the_minimum_of_the_brokers_files_counts_after_a_rolling_upgrade(minimum):
    image = cluster_of(3, reports=False)
    for node_id in (1, 2, 3):
        image = settled(image, settings_of())
        assert image.broker_configs(1)[MINIMUM] == "1"
        image = upgraded(image, node_id, {MINIMUM: str(minimum)} if node_id == 3 else {})
    assert replication(image, settings_of())[2] == minimum


def upgraded(image: MetadataImage, node_id: int, chosen: dict[str, str]) -> MetadataImage:
    record = r.UnregisterBrokerRecord(broker_id=node_id, broker_epoch=image.brokers[node_id].epoch)
    return with_broker(applied(image, [record]), node_id, chosen=chosen)


def test_a_minimum_in_the_brokers_files_is_not_hidden_if_none_is_stored():
    image = with_config(cluster_of(3, chosen={MINIMUM: "3"}), MINIMUM, None)
    assert MINIMUM not in settled(image, settings_of()).broker_configs(1)


def test_a_new_topic_gets_the_lowest_factor_of_the_brokers():
    image = cluster_of(2, chosen={"default.replication.factor": "3"})
    image = with_broker(image, 3, chosen={"default.replication.factor": "2"})
    [topic] = create(image, "orders", factor=-1).reply["topics"]
    assert topic["replication_factor"] == 2


def test_brokers_on_one_machine_count_once():
    image = cluster_of(3, MACHINE_FEATURE_PREFIX + "box")
    assert replication(image, settings_of()) == (1, 1, 1)


def test_voters_count_only_until_the_first_topic():
    settings = settings_of(voters=3)
    image = cluster_of(2)
    assert replication(image, settings) == (3, 3, 1)
    image = applied(image, create(image, "orders", factor=1).records)
    assert replication(image, settings) == (2, 2, 1)


def test_a_voter_without_a_broker_is_not_awaited():
    image = cluster_of(1)
    for node_id in (2, 3):
        record = r.RegisterControllerRecord(
            controller_id=node_id,
            incarnation_id=registration(node_id).incarnation_id,
            zk_migration_ready=False,
            end_points=(),
            features=(),
        )
        image = applied(image, [record])
    assert replication(image, settings_of(voters=3)) == (1, 1, 1)


def test_later_choices_are_never_undone():
    image = settled(cluster_of(3), settings_of())
    # Unlike the incremental request, this one deletes all configs that it does not name.
    configs = [fields(name=MINIMUM, value="1")]
    resource = fields(resource_type=r.RESOURCE_BROKER, resource_name="", configs=configs)
    request = fields(resources=[resource], validate_only=False)
    decision = at_once(decide_alter_configs(image, request, settings=settings_of()))
    image = with_broker(applied(image, decision.records), 4)
    assert replication(image, settings_of()) == (3, 3, 1)
    assert replication(image, settings_of({"default.replication.factor": "2"})) == (2, 3, 1)


def retention_ms(image: MetadataImage, settings: Settings) -> int:
    return TopicConfig.resolve(BrokerConfigs.of(settings, image, 1).in_force(), {}).retention_ms


@pytest.mark.parametrize(
    "chosen",
    [{"log.retention.hours": "1"}, {"log.retention.minutes": "60"}, {RETENTION: "3600000"}],
)
def test_the_stored_retention_yields_to_the_files(chosen):
    image = settled(cluster_of(1), settings_of())
    assert int(image.broker_configs(1)[RETENTION]) == retention_ms(image, settings_of()) == -1
    assert retention_ms(image, settings_of(chosen)) == 3_600_000
    image = settled(with_broker(image, 2, chosen=chosen), settings_of())
    assert RETENTION not in image.broker_configs(1)


@pytest.mark.parametrize("value", ["-1", "5000"])
def test_a_cluster_wide_retention_stays_and_overrides_the_files(value):
    image = with_config(cluster_of(1), RETENTION, value)
    image = settled(
        with_broker(settled(image, settings_of()), 2, chosen={RETENTION: "1"}), settings_of()
    )
    assert retention_ms(image, settings_of({"log.retention.hours": "1"})) == int(value)


def test_brokers_of_kafka_alone_keep_the_retention_of_their_files():
    assert RETENTION not in settled(cluster_of(3, reports=False), settings_of()).broker_configs(1)


def test_each_of_kafkas_defaults_differs_from_the_built_in_value():
    for name, default in {**FOR_SAFETY, **FOR_SPEED_AND_EASE}.items():
        assert KEYS[name].parse(default.value) != KEYS[name].default, name
