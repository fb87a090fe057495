"""The controller's rules for mirror topics."""

from __future__ import annotations

import uuid
from types import SimpleNamespace as Fields

import pytest
from test_archive_rules import SETTINGS, alter, applied, cluster, create

from raftlog.base.errors import InvalidRegistration
from raftlog.base.slices import at_once
from raftlog.node.core.controller import mirrors
from raftlog.node.core.controller.configs import decide_alter_configs
from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata.features import MIRROR_FEATURE

NEW = (MIRROR_FEATURE,)
MIRROR = {"mirror.source": "elsewhere", "mirror.caught.up.ms": "5"}


def test_a_mirror_topic_needs_nodes_that_know_the_rule() -> None:
    assert create(cluster(NEW, NEW), "orders", MIRROR)[1] is None
    assert "Node 2 is of an older release" in create(cluster(NEW, ()), "orders", MIRROR)[1]
    older = r.RegisterControllerRecord(
        controller_id=9,
        incarnation_id=uuid.UUID(int=9),
        zk_migration_ready=False,
        end_points=(),
        features=(),
    )
    assert "Node 9 is" in create(applied(cluster(NEW), [older]), "orders", MIRROR)[1]
    assert "internal topic" in create(cluster(NEW), "__consumer_offsets", MIRROR)[1]


def test_an_older_broker_can_register_only_after_the_promotion() -> None:
    image, _ = create(cluster(NEW), "orders", MIRROR)
    mirrors.check_broker(image, 2, {MIRROR_FEATURE: (0, 1)})
    with pytest.raises(InvalidRegistration, match="Topic orders is a mirror, but broker 2"):
        mirrors.check_broker(image, 2, {})
    promotion = r.ConfigRecord(
        resource_type=r.RESOURCE_TOPIC, resource_name="orders", name="mirror.source", value=None
    )
    mirrors.check_broker(applied(image, [promotion]), 2, {})


def test_the_source_can_only_be_removed() -> None:
    image, _ = create(cluster(NEW), "orders", MIRROR)
    image, _ = create(image, "plain", {})
    assert "only when a topic is created" in alter(image, "plain", MIRROR)
    assert "only when a topic is created" in alter(image, "orders", {"mirror.source": "other"})
    assert alter(image, "orders", MIRROR | {"mirror.caught.up.ms": "6"}) is None
    assert alter(image, "orders", {"mirror.source": None}) is None


def test_alter_configs_does_not_promote_by_omission() -> None:
    image, _ = create(cluster(NEW), "orders", MIRROR | {"segment.ms": "9"})
    configs = [Fields(name="retention.ms", value="7")]
    resource = Fields(resource_type=r.RESOURCE_TOPIC, resource_name="orders", configs=configs)
    request = Fields(resources=[resource], validate_only=False)
    decision = at_once(decide_alter_configs(image, request, settings=SETTINGS))
    after = applied(image, decision.records).topic_configs("orders")
    assert dict(after) == MIRROR | {"retention.ms": "7"}
