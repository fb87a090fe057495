"""A reset cluster has the same metadata as a new one."""

from __future__ import annotations

from typing import Any

import pytest
from confluent_kafka import Producer

from raftlog.base.protocol.apis import ApiKey
from raftlog.node.core.metadata import records as r
from raftlog.testing import Cluster

pytestmark = pytest.mark.failover

SETTINGS = {
    "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    "super.users": "User:ANONYMOUS",
}
CHANGES: list[tuple[ApiKey, dict[str, Any]]] = [
    (
        ApiKey.CREATE_ACLS,
        {
            "creations": [
                {
                    "resource_type": 2,
                    "resource_name": "orders",
                    "resource_pattern_type": 3,
                    "principal": "User:anna",
                    "host": "*",
                    "operation": 3,
                    "permission_type": 3,
                }
            ]
        },
    ),
    (
        ApiKey.ALTER_CLIENT_QUOTAS,
        {
            "entries": [
                {
                    "entity": [{"entity_type": "user", "entity_name": "anna"}],
                    "ops": [{"key": "producer_byte_rate", "value": 1000.0, "remove": False}],
                }
            ],
            "validate_only": False,
        },
    ),
    (
        ApiKey.INCREMENTAL_ALTER_CONFIGS,
        {
            "resources": [
                {
                    "resource_type": kind,
                    "resource_name": name,
                    "configs": [{"name": key, "config_operation": 0, "value": value}],
                }
                for kind, name, key, value in (
                    (r.RESOURCE_BROKER, "", "log.retention.ms", "1000"),
                    (r.RESOURCE_TOPIC, "orders", "retention.ms", "1000"),
                    (r.RESOURCE_GROUP, "billing", "consumer.session.timeout.ms", "50000"),
                )
            ],
            "validate_only": False,
        },
    ),
]


def metadata(cluster: Cluster) -> list[r.MetadataRecord]:
    return cluster.run(lambda: list(cluster.node(1).image.snapshot_records()))


def test_nothing_is_left_of_what_clients_changed() -> None:
    with Cluster(1, SETTINGS) as cluster:
        before = metadata(cluster)
        cluster.create_topic("orders", partitions=3)
        for api, fields in CHANGES:
            cluster.call(cluster.node(1).broker.channel.request(api, fields, timeout_ms=30_000))  # type: ignore[union-attr]
        # The topic and its partitions, an ACL, a quota, three configs.
        assert len(metadata(cluster)) == len(before) + 9
        cluster.reset()
        assert metadata(cluster) == before


def test_faults_end_and_killed_nodes_return() -> None:
    ended = []
    with Cluster() as cluster:
        cluster.on_reset(lambda: ended.append("first"))
        cluster.on_reset(lambda: ended.append("second"))
        cluster.kill(2)
        cluster.reset()
        assert cluster.running == [1, 2, 3]
        assert ended == ["second", "first"]


def test_a_producer_that_never_began_a_transaction_does_not_hold_up_a_reset() -> None:
    with Cluster(1) as cluster:
        Producer(
            {"bootstrap.servers": cluster.bootstrap_servers, "transactional.id": "shop"}
        ).init_transactions(30)
        cluster.reset()
