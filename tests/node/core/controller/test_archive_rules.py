"""The controller's rules for tiered topics."""

from __future__ import annotations

import random
import uuid
from types import SimpleNamespace as Fields

import pytest

from raftlog.base.config.loading import load
from raftlog.base.errors import ErrorCode, InvalidRegistration
from raftlog.base.ids import REMOTE_METADATA_TOPIC
from raftlog.base.slices import at_once
from raftlog.node.core.controller import archive
from raftlog.node.core.controller.brokers import decide_register
from raftlog.node.core.controller.configs import (
    decide_alter_configs,
    decide_incremental_alter_configs,
)
from raftlog.node.core.controller.topics import decide_create_topics, decide_delete_topics
from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata.features import (
    ARCHIVE_FEATURE,
    TIERS_NEW_TOPICS_FEATURE,
    bootstrap_records,
)
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.core.metadata.replay import apply_batch

NODE = {
    "node.id": "1",
    "controller.quorum.voters": "1@h:1",
    "listeners": "PLAINTEXT://h:3,CONTROLLER://h:1",
}
SETTINGS = load(overrides={**NODE, "archive.exclude.topics": "tmp-*"})
DELETING = {"remote.log.delete.on.disable": "true"}
TIERED = {"remote.storage.enable": "true"}
BY_DEFAULT = {"remote.storage.enable": archive.BY_DEFAULT}
BOTH = (ARCHIVE_FEATURE, TIERS_NEW_TOPICS_FEATURE)


def applied(image, records):
    return apply_batch(image, records, offset=image.offset + 100, epoch=1)[0]


def cluster(*features_of_brokers):
    records = bootstrap_records()
    for node_id, names in enumerate(features_of_brokers, 1):
        features = tuple(
            r.RecordFeature(name=name, min_supported_version=0, max_supported_version=1)
            for name in names
        )
        identity = {
            "broker_id": node_id,
            "incarnation_id": uuid.UUID(int=node_id),
            "broker_epoch": node_id,
        }
        records.append(
            r.RegisterBrokerRecord(
                **identity, end_points=(), features=features, rack=None, fenced=False
            )
        )
    return applied(MetadataImage(), records)


def create(image, name, configs):
    listed = [Fields(name=key, value=value) for key, value in configs.items()]
    topic = Fields(
        name=name, num_partitions=1, replication_factor=1, assignments=[], configs=listed
    )
    decision = at_once(
        decide_create_topics(
            image,
            Fields(topics=[topic], validate_only=False),
            settings=SETTINGS,
            rng=random.Random(name),
        )
    )
    return applied(image, decision.records), decision.reply["topics"][0]["error_message"]


def alter(image, name, configs):
    listed = [
        Fields(name=key, value=value, config_operation=int(value is None))
        for key, value in configs.items()
    ]
    request = Fields(
        resources=[Fields(resource_type=r.RESOURCE_TOPIC, resource_name=name, configs=listed)],
        validate_only=False,
    )
    return at_once(decide_incremental_alter_configs(image, request, settings=SETTINGS)).reply[
        "responses"
    ][0]["error_message"]


@pytest.mark.parametrize(
    ("name", "configs", "expected"),
    [
        ("orders", {}, archive.BY_DEFAULT),
        ("orders", {"remote.storage.enable": "false"}, "false"),
        ("prices", {"cleanup.policy": "compact"}, None),
        ("tmp-1", {}, None),
        ("__share_group_state", {}, None),
    ],
)
def test_new_topics_are_tiered_where_they_can_be(name, configs, expected) -> None:
    image, error = create(cluster(BOTH, BOTH), name, configs)
    assert (error, image.topic_configs(name).get("remote.storage.enable")) == (None, expected)


def test_tiered_storage_waits_for_all_nodes() -> None:
    image, _ = create(cluster(BOTH, ()), "orders", {})
    assert not image.topic_configs("orders")
    assert "broker 2 has no archive.url" in alter(image, "orders", TIERED)
    older = r.RegisterControllerRecord(
        controller_id=9,
        incarnation_id=uuid.UUID(int=9),
        zk_migration_ready=False,
        end_points=(),
        features=(),
    )
    assert (
        "controller 9 is of an older release"
        in create(applied(cluster(BOTH), [older]), "orders", TIERED)[1]
    )


@pytest.mark.parametrize(
    ("changes", "problem"),
    [
        pytest.param(
            {"cleanup.policy": "compact,delete"},
            "compacted topics. To compact this one, also set remote.storage.enable=false",
            id="compact-and-delete",
        ),
        pytest.param(
            {
                "cleanup.policy": "compact",
                "remote.storage.enable": "false",
                "remote.log.delete.on.disable": "true",
            },
            None,
            id="compact-and-disable",
        ),
        pytest.param(
            {"remote.storage.enable": "false"},
            "remote.log.delete.on.disable=true",
            id="disable-without-delete",
        ),
        pytest.param({"remote.storage.enable": None}, None, id="remove-the-switch"),
        pytest.param(
            {"retention.ms": "10", "local.retention.ms": "11"},
            "within retention.ms",
            id="local-ms-too-high",
        ),
        pytest.param(
            {"retention.bytes": "10", "local.retention.bytes": "-1"},
            "within retention.bytes",
            id="local-bytes-too-high",
        ),
        pytest.param(
            {"remote.log.copy.disable": "true", "local.retention.ms": "1"},
            "the same as retention.ms",
            id="no-uploads-with-local-retention",
        ),
        pytest.param({"remote.log.copy.disable": "true"}, None, id="no-uploads"),
        pytest.param(
            {"remote.storage.enable": "false", "remote.log.delete.on.disable": "true"},
            None,
            id="disable-and-delete",
        ),
        pytest.param(
            {"retention.ms": "-1", "local.retention.ms": "1"}, None, id="unlimited-retention"
        ),
    ],
)
def test_changes_of_a_tiered_topic(changes, problem) -> None:
    error = alter(create(cluster(BOTH), "orders", {})[0], "orders", changes)
    assert error is None if problem is None else problem in error


@pytest.mark.parametrize(
    ("configs", "kept"),
    [
        pytest.param({"retention.ms": "5"}, BY_DEFAULT, id="switch-omitted"),
        pytest.param(DELETING, BY_DEFAULT, id="only-delete-on-disable"),
        pytest.param(DELETING | {"remote.storage.enable": "false"}, {}, id="disabled-and-deleted"),
    ],
)
def test_replacing_all_configs_ends_tiered_storage_only_explicitly(configs, kept) -> None:
    image, _ = create(cluster(BOTH), "orders", {"segment.ms": "1000"})
    listed = [Fields(name=name, value=value) for name, value in configs.items()]
    request = Fields(
        resources=[Fields(resource_type=r.RESOURCE_TOPIC, resource_name="orders", configs=listed)],
        validate_only=False,
    )
    assert (
        dict(
            applied(
                image, at_once(decide_alter_configs(image, request, settings=SETTINGS)).records
            ).topic_configs("orders")
        )
        == configs | kept
    )


@pytest.mark.parametrize(
    ("features", "stored", "after"),
    [
        pytest.param(BOTH, TIERED, BY_DEFAULT, id="default-on-explicit"),
        pytest.param(BOTH, BY_DEFAULT, BY_DEFAULT, id="default-on-inherited"),
        pytest.param(BOTH[:1], BY_DEFAULT, BY_DEFAULT, id="default-off-inherited"),
        pytest.param(BOTH[:1], TIERED, {}, id="default-off-explicit"),
    ],
)
def test_removing_the_config_returns_to_a_default_that_was_ever_on(features, stored, after) -> None:
    image, _ = create(cluster(features), "orders", stored | DELETING)
    removal = Fields(name="remote.storage.enable", value=None, config_operation=1)
    request = Fields(
        resources=[
            Fields(resource_type=r.RESOURCE_TOPIC, resource_name="orders", configs=[removal])
        ],
        validate_only=False,
    )
    records = at_once(decide_incremental_alter_configs(image, request, settings=SETTINGS)).records
    assert dict(applied(image, records).topic_configs("orders")) == after | DELETING


def test_a_broker_without_the_archive_is_refused_once_a_topic_is_tiered() -> None:
    raftlog = {"metadata.version": (19, 33)}
    kafka = {"metadata.version": (7, 33)}
    archive.check_broker(cluster(BOTH), 2, raftlog)
    image, _ = create(cluster(BOTH), "orders", {})
    archive.check_broker(image, 2, kafka)
    archive.check_broker(image, 2, {**raftlog, ARCHIVE_FEATURE: (0, 1)})
    with pytest.raises(InvalidRegistration, match="orders is tiered"):
        archive.check_broker(image, 2, raftlog)


def test_the_topic_of_remote_segments_keeps_its_records() -> None:
    assert "must keep all its records" in create(cluster(BOTH), REMOTE_METADATA_TOPIC, {})[1]
    image, _ = create(cluster(BOTH), REMOTE_METADATA_TOPIC, archive.METADATA_CONFIGS)
    for name, value in archive.METADATA_CONFIGS.items():
        assert f"needs {name}={value}." in alter(image, REMOTE_METADATA_TOPIC, {name: None})
    assert "must keep all its records" in alter(
        image, REMOTE_METADATA_TOPIC, {"retention.bytes": "1"}
    )
    decision = at_once(
        decide_delete_topics(
            image, Fields(topic_names=[REMOTE_METADATA_TOPIC], topics=None), settings=SETTINGS
        )
    )
    assert (decision.records, decision.reply["responses"][0]["error_code"]) == (
        [],
        ErrorCode.policy_violation,
    )


@pytest.mark.parametrize("has_archive", [True, False], ids="has_archive={}".format)
def test_the_topic_that_kafka_has_made_is_protected_when_a_broker_with_the_archive_registers(
    has_archive,
) -> None:
    own = {"cleanup.policy": "delete", "retention.ms": "-1", "retention.bytes": "-1"}
    image, _ = create(cluster(()), REMOTE_METADATA_TOPIC, own)
    levels = {**image.features, **({ARCHIVE_FEATURE: 0} if has_archive else {})}
    features = [
        Fields(name=name, min_supported_version=0, max_supported_version=level)
        for name, level in levels.items()
    ]
    identity = {
        "cluster_id": "shop",
        "broker_id": 2,
        "incarnation_id": uuid.UUID(int=2),
        "log_dirs": [uuid.UUID(int=2000)],
    }
    request = Fields(
        **identity,
        features=features,
        listeners=[],
        rack=None,
        is_migrating_zk_broker=False,
        previous_broker_epoch=-1,
    )
    decision = at_once(
        decide_register(
            image,
            request,
            settings=SETTINGS,
            cluster_id="shop",
            next_offset=1000,
            session_alive=False,
        )
    )
    assert dict(applied(image, decision.records).topic_configs(REMOTE_METADATA_TOPIC)) == (
        archive.METADATA_CONFIGS if has_archive else own
    )
