"""The metrics of partitions that refuse writes."""

from __future__ import annotations

from confluent_kafka import Producer

from raftlog.base.slices import at_once
from raftlog.node.server.metrics.families import families
from raftlog.testing import Cluster
from tests.waiting import eventually

BELOW_MINIMUM = "kafka_server_replica_manager_under_min_isr_partition_count"
REFUSED = "kafka_server_refused_writes_total"


def total(cluster: Cluster, name: str, **labels: str) -> float:
    """Return the sum of a series over the running nodes."""
    found = cluster.run(
        lambda: [family for node in cluster.running_nodes for family in at_once(families(node))]
    )
    samples = (sample for family in found for sample in family.samples)
    return float(sum(each.value for each in samples if (each.name, each.labels) == (name, labels)))


def test_a_partition_below_its_minimum_isr_and_its_refused_writes_are_counted() -> None:
    with Cluster(3) as cluster:
        cluster.create_topic("strict", config={"min.insync.replicas": 3})
        cluster.create_topic("lenient", config={"min.insync.replicas": 2})
        assert total(cluster, BELOW_MINIMUM) == 0
        cluster.stop(3)
        eventually(lambda: total(cluster, BELOW_MINIMUM) == 1)

        settings = {"bootstrap.servers": cluster.bootstrap_servers, "retries": 0, "log_level": 0}
        producer = Producer(settings)
        producer.produce("strict", b"refused")
        producer.flush()
        assert total(cluster, REFUSED, reason="replicas") == 1
        assert total(cluster, REFUSED, reason="disk") == 0
