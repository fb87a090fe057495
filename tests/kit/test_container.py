"""A program for testcontainers' KafkaContainer works with raftlog's if its import is changed."""

from __future__ import annotations

import pytest
from kafka import KafkaConsumer, KafkaProducer, TopicPartition

from raftlog.ops.local.ports import free_ports
from raftlog.testing import KafkaContainer


def test_a_test_for_a_container_passes() -> None:
    container = (
        KafkaContainer(
            "confluentinc/cp-kafka:7.6.0", port=9888, env={"KAFKA_HEAP_OPTS": "-Xmx512m"}
        )
        .with_kraft()
        .with_cluster_id("xtzWWN4bTjitpL3kfd9s5g")
        .with_env("KAFKA_NUM_PARTITIONS", "3")
        .with_name("kafka")
        .with_exposed_ports(9888)
        .with_network_aliases("broker")
    )
    with container as kafka:
        server = f"{kafka.get_container_host_ip()}:{kafka.get_exposed_port(9888)}"
        assert server == kafka.get_bootstrap_server()
        producer = KafkaProducer(bootstrap_servers=[server])
        producer.send("orders", b"one", partition=2).get(timeout=60)
        producer.close()
        consumer = KafkaConsumer(bootstrap_servers=[server])
        partition = TopicPartition("orders", 2)
        assert consumer.partitions_for_topic("orders") == {0, 1, 2}
        assert consumer.end_offsets([partition]) == {partition: 1}
        consumer.close()
        assert kafka.cluster.cluster_id == "xtzWWN4bTjitpL3kfd9s5g"
        with pytest.raises(
            AttributeError, match=r"KafkaContainer.exec needs a real container.* create_topic"
        ):
            kafka.exec("kafka-topics --list")  # type: ignore[attr-defined]
    with pytest.raises(RuntimeError, match="not started"):
        kafka.get_bootstrap_server()


def test_the_port_can_be_chosen() -> None:
    (port,) = free_ports(1)
    with KafkaContainer().with_bind_ports("9093/tcp", port) as kafka:
        assert kafka.get_bootstrap_server() == f"127.0.0.1:{port}"
        with pytest.raises(Exception, match=f"can't listen on port {port}: Address already in use"):
            KafkaContainer().with_bind_ports(9093, port).start()
