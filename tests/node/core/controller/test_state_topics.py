"""The controller gives each topic that holds state its configs, and lets no request take them."""

from __future__ import annotations

import pytest

from raftlog.base import state_topics
from raftlog.base.config.topic import TopicConfig
from raftlog.base.errors import ErrorCode
from raftlog.base.ids import DEFINITIONS_SUFFIX, SCHEMAS_TOPIC, SHARE_STATE_TOPIC
from raftlog.base.slices import at_once
from raftlog.node.core.controller.topics import decide_create_partitions
from raftlog.node.core.metadata import records as r
from tests.node.core.controller.images import applied, create, fields, three_brokers
from tests.node.core.controller.test_cluster_defaults import settings_of, settled
from tests.node.core.controller.test_config_deciders import (
    APPEND,
    DELETE,
    OK,
    SET,
    SUBTRACT,
    alter,
    resource,
)

NAMES = [
    *state_topics.BY_NAME,
    *(prefix + "a.b" for prefix in state_topics.BY_PREFIX),
    "shop" + DEFINITIONS_SUFFIX,
]
POLICY = "cleanup.policy"
DELETING = settings_of({"log.retention.hours": "1", "log.retention.bytes": "1000"})


def with_topic(name):
    image = three_brokers()
    return applied(image, create(image, name).records)


def with_stored(image, name, config, value):
    record = r.ConfigRecord(
        resource_type=r.RESOURCE_TOPIC, resource_name=name, name=config, value=value
    )
    return applied(image, [record])


def is_safe(image, name):
    """True if even a cluster with short limits deletes nothing that the owner needs."""
    config = TopicConfig.resolve(DELETING, image.topic_configs(name))
    if state_topics.needed_configs(name)[POLICY] == "compact":
        return config.compacts and not config.deletes
    return not config.compacts and config.retention_ms == config.retention_bytes == -1


@pytest.mark.parametrize("name", NAMES)
def test_no_request_makes_the_state_deletable(name):
    image = with_topic(name)
    assert is_safe(image, name)
    values = {POLICY: ("delete", "compact", "compact,delete", ""), "retention.ms": ("5",)}
    values["retention.bytes"] = ("5",)
    for config, candidates in values.items():
        for value in candidates:
            for operation in (SET, DELETE, APPEND, SUBTRACT):
                _, after = alter(image, resource((config, value, operation), name=name))
                assert is_safe(after, name), (config, value, operation)
            _, after = alter(image, resource((config, value), name=name), incremental=False)
            assert is_safe(after, name), (config, value)

            empty = three_brokers()
            records = create(empty, name, configs=[fields(name=config, value=value)]).records
            assert not records or is_safe(applied(empty, records), name), (config, value)


def test_a_refusal_says_what_would_be_lost():
    asked = resource((POLICY, "delete", SET), name=SCHEMAS_TOPIC)
    [(code, message)], _ = alter(with_topic(SCHEMAS_TOPIC), asked)
    assert code is ErrorCode.invalid_config
    assert "needs cleanup.policy=compact" in message
    assert "could never be decoded" in message


def test_a_topic_with_a_wrong_policy_can_still_be_changed_and_corrected():
    image = with_stored(with_topic(SCHEMAS_TOPIC), SCHEMAS_TOPIC, POLICY, "delete")
    for change in ("segment.ms", "60000", SET), (POLICY, "compact", SET):
        results, image = alter(image, resource(change, name=SCHEMAS_TOPIC))
        assert results == [OK]
    assert is_safe(image, SCHEMAS_TOPIC)


def test_share_state_of_an_earlier_release_is_kept_from_the_default_size_limit():
    image = with_stored(with_topic(SHARE_STATE_TOPIC), SHARE_STATE_TOPIC, "retention.bytes", None)
    assert not is_safe(image, SHARE_STATE_TOPIC)
    assert is_safe(settled(image, settings_of()), SHARE_STATE_TOPIC)


@pytest.mark.parametrize("name", NAMES)
def test_only_the_topics_of_jobs_get_more_partitions(name):
    request = fields(topics=[fields(name=name, count=9, assignments=[fields(broker_ids=(1,))] * 8)])
    request.validate_only = False
    image = three_brokers()
    image = applied(image, create(image, name, factor=1).records)
    decision = at_once(decide_create_partitions(image, request, rng=None))
    assert bool(decision.records) == (name not in state_topics.BY_NAME)


def test_the_schemas_have_one_partition():
    [topic] = create(three_brokers(), SCHEMAS_TOPIC, partitions=3).reply["topics"]
    assert topic["error_code"] is ErrorCode.policy_violation
