"""Each operation has the same outcome with a cleanly stopped node as with a killed one."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from confluent_kafka import Producer

from raftlog import Admin
from raftlog.clients.connection.errors import ClientError
from raftlog.testing import Cluster

pytestmark = pytest.mark.failover

SETTINGS = {"default.replication.factor": 3, "offsets.topic.num.partitions": 1}
WORKS = "works"


def operations(cluster: Cluster, admin: Admin) -> dict[str, Callable[[], object]]:
    def create_on_first_use() -> None:
        producer = Producer({"bootstrap.servers": cluster.bootstrap_servers, "log_level": 0})
        producer.produce("automatic", b"record")
        assert producer.flush(60) == 0

    return {
        "create": lambda: admin.create_topic("new", replication_factor=3),
        "create as assigned": lambda: admin.create_topic("assigned", assignment=[[3, 1, 2]]),
        "create on first use": create_on_first_use,
        "create only there": lambda: admin.create_topic("there", assignment=[[3]]),
        "create too wide": lambda: admin.create_topic("wide", replication_factor=4),
        "add partitions": lambda: admin.add_partitions("old", total=2),
        "add as assigned": lambda: admin.add_partitions("old", total=3, assignment=[[3, 2, 1]]),
        "first commit": lambda: admin.alter_offsets("g", offsets={("old", 0): 0}),
        "delete group": lambda: admin.delete_group("g"),
        "configure": lambda: admin.alter_configs("topic", "old", configs={"retention.ms": 10**9}),
        "quota": lambda: admin.alter_quotas(user="u", quotas={"producer_byte_rate": 10**6}),
        "user": lambda: admin.set_password("u", password="a long test password"),
        "features": lambda: admin.upgrade_features(validate_only=True),
        "delete records": lambda: admin.delete_records({("old", 0): 0}),
        "elect": lambda: admin.elect_leaders([("old", 0)]),
        "describe": lambda: (admin.describe_cluster(), admin.describe_log_dirs()),
        "rebalance": lambda: admin.rebalance(dry_run=True),
        "move away": lambda: admin.reassign({("old", 0): [1, 2]}),
        "move there": lambda: admin.reassign({("old", 0): [1, 2, 3]}, wait=False),
        "cancel": admin.cancel_reassignments,
        "delete": lambda: admin.delete_topic("old"),
        "decommission": lambda: admin.decommission_broker(3, dry_run=True),
        "remove voter": lambda: admin.remove_voter(3),
        "unregister": lambda: admin.unregister_broker(3),
    }


def outcomes(end: Callable[[Cluster, int], object]) -> dict[str, str]:
    found = {}
    with Cluster(3, SETTINGS) as cluster, Admin(cluster.bootstrap_servers) as admin:
        admin.create_topic("old", assignment=[[3, 1, 2]])
        end(cluster, 3)
        cluster.wait_until(lambda: cluster.newest_image().brokers[3].fenced)
        for name, operation in operations(cluster, admin).items():
            cluster.wait_until(lambda: cluster.node(1).image.offset == cluster.node(2).image.offset)
            try:
                operation()
                found[name] = WORKS
            except ClientError as error:
                found[name] = type(error).__name__
    return found


@pytest.mark.long
def test_a_stopped_node_counts_like_a_killed_one() -> None:
    stopped = outcomes(Cluster.stop)
    assert stopped == outcomes(Cluster.kill)
    assert {stopped[name] for name in ("create", "add partitions", "first commit")} == {WORKS}
