"""The registry's topic in a cluster whose brokers share a machine."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing

from raftlog import Admin
from raftlog.client.errors import ClientError
from raftlog.client.session import Session
from raftlog.registry.embedded import EmbeddedRegistry
from raftlog.testing import Cluster
from tests.waiting import eventually


def test_the_topic_gets_no_more_replicas_than_there_are_machines(
    raftlog_cluster_factory: Callable[..., Cluster],
) -> None:
    cluster = raftlog_cluster_factory(nodes=2, settings={"broker.machine": "north"})
    with (
        closing(EmbeddedRegistry(Session(cluster.bootstrap_servers), port=0)),
        Admin(cluster.bootstrap_servers) as admin,
    ):
        (partition,) = eventually(
            lambda: admin.describe_topic("_schemas").partitions, ignoring=ClientError
        )
    assert len(partition.replicas) == 1
