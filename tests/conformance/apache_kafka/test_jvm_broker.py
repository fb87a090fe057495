"""A broker of Apache Kafka joins a raftlog quorum.

It leads and follows partitions, and coordinates transactions, together with raftlog's brokers.

Needs java, and the jars of Kafka 4 in KAFKA_CLASSPATH (`org.apache.kafka:kafka_2.13` and its
dependencies).
"""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import confluent_kafka
import pytest
from confluent_kafka.admin import AdminClient, NewTopic

from raftlog import Admin
from raftlog.base.protocol.apis import ApiKey
from raftlog.node.core.coordinators.keys import partition_of
from raftlog.ops.local.ports import free_ports
from raftlog.testing import Cluster

JVM_NODE = 9
DIRECTORY_IDS = ("AAAAAAAAAAAAAAAAAAAAaQ", "AAAAAAAAAAAAAAAAAAAAag")
RECORDS = 500
# Apache Kafka refuses to coordinate if the setting differs from the topic.
TRANSACTION_PARTITIONS = 2

pytestmark = [pytest.mark.failover, pytest.mark.long]


def _write_configuration(directory: Path, cluster: Cluster) -> Path:
    voters = ",".join(cluster.node(1).settings.controller_quorum_voters)
    (port,) = free_ports(1)
    # It tells the controller which of them has each replica.
    data = [directory / name for name in ("data-a", "data-b")]
    for path, directory_id in zip(data, DIRECTORY_IDS, strict=True):
        path.mkdir()
        identity = (
            f"version=1\ncluster.id={cluster.cluster_id}\nnode.id={JVM_NODE}\n"
            f"directory.id={directory_id}\n"
        )
        (path / "meta.properties").write_text(identity)
    path = directory / "server.properties"
    path.write_text(
        f"process.roles=broker\nnode.id={JVM_NODE}\ncontroller.quorum.voters={voters}\n"
        f"listeners=PLAINTEXT://127.0.0.1:{port}\ncontroller.listener.names=CONTROLLER\n"
        "listener.security.protocol.map=CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT\n"
        f"log.dirs={','.join(map(str, data))}\noffsets.topic.replication.factor=1\n"
        f"transaction.state.log.num.partitions={TRANSACTION_PARTITIONS}\n"
    )
    return path


@pytest.fixture
def mixed(tmp_path: Path) -> Iterator[tuple[Cluster, subprocess.Popen[bytes]]]:
    """Three raftlog nodes and one unfenced JVM broker."""
    classpath = os.environ.get("KAFKA_CLASSPATH")
    if shutil.which("java") is None or not classpath:
        pytest.skip("a JVM broker needs java and KAFKA_CLASSPATH")
    with Cluster(3, {"broker.session.timeout.ms": 9000}) as cluster:
        command = [
            "java",
            "-Xmx400m",
            "-cp",
            classpath,
            "kafka.Kafka",
            str(_write_configuration(tmp_path, cluster)),
        ]
        with (tmp_path / "jvm.log").open("wb") as log:
            broker = subprocess.Popen(command, stdout=log, stderr=log)
        try:
            cluster.wait_until(lambda: _is_unfenced(cluster) or broker.poll() is not None)
            assert broker.poll() is None, (tmp_path / "jvm.log").read_text()
            yield cluster, broker
        finally:
            broker.kill()
            broker.wait()


def _is_unfenced(cluster: Cluster) -> bool:
    def look() -> bool:
        broker = cluster.node(1).image.brokers.get(JVM_NODE)
        return broker is not None and not broker.fenced

    return cluster.run(look)


def _directories_are_known(cluster: Cluster) -> bool:
    """True if each replica of the topic on the JVM broker is in one of that broker's directories,
    and each has one.
    """

    def look() -> bool:
        image = cluster.node(1).image
        partitions = image.topics["mixed"].partitions.values()
        found = {
            partition.directories[partition.replicas.index(JVM_NODE)] for partition in partitions
        }
        return found == set(image.brokers[JVM_NODE].directories)

    return cluster.run(look)


def _produce(cluster: Cluster, partition: int, values: range) -> None:
    failures: list[confluent_kafka.KafkaError] = []
    producer = confluent_kafka.Producer(
        {"bootstrap.servers": cluster.bootstrap_servers, "acks": "all", "enable.idempotence": True}
    )
    for value in values:
        producer.produce(
            "mixed",
            str(value).encode(),
            partition=partition,
            on_delivery=lambda error, _: error and failures.append(error),
        )
    assert producer.flush(60) == 0
    assert not failures


def _consume(cluster: Cluster, partition: int, count: int) -> list[int]:
    consumer = confluent_kafka.Consumer(
        {
            "bootstrap.servers": cluster.bootstrap_servers,
            "group.id": "readers",
            "enable.auto.commit": False,
        }
    )
    consumer.assign([confluent_kafka.TopicPartition("mixed", partition, 0)])
    values: list[int] = []
    try:
        while len(values) < count:
            messages = consumer.consume(count, 30)
            assert messages, f"received {len(values)} of {count} records of partition {partition}"
            values += [int(message.value()) for message in messages if message.error() is None]
    finally:
        consumer.close()
    return values


def test_a_jvm_broker_leads_follows_and_shuts_down(
    mixed: tuple[Cluster, subprocess.Popen[bytes]],
) -> None:
    cluster, broker = mixed
    admin = AdminClient({"bootstrap.servers": cluster.bootstrap_servers})
    topic = NewTopic("mixed", num_partitions=2, replica_assignment=[[1, JVM_NODE], [JVM_NODE, 1]])
    admin.create_topics([topic])["mixed"].result(30)
    cluster.wait_until(
        lambda: [cluster.leader_of("mixed", partition) for partition in (0, 1)] == [1, JVM_NODE]
    )
    cluster.wait_until(lambda: _directories_are_known(cluster))
    for partition in (0, 1):
        # With acks=all each broker must follow the other.
        _produce(cluster, partition, range(RECORDS))
        assert _consume(cluster, partition, RECORDS) == list(range(RECORDS))

    # The JVM broker forwards a request, and reads the record that names its client.
    with Admin(cluster.bootstrap_servers, timeout_s=60) as own:
        topics = [
            {
                "name": "by-jvm",
                "num_partitions": 1,
                "replication_factor": 1,
                "assignments": [],
                "configs": [],
            }
        ]
        ask_jvm = partial(own._brokers.ask, node_id=JVM_NODE)
        ask_jvm(ApiKey.CREATE_TOPICS, {"topics": topics, "timeout": 30_000})
        _, created, _ = own.cluster_history("by-jvm")
        assert (created.user, created.address, created.client_id) == (
            "ANONYMOUS",
            "127.0.0.1",
            "raftlog-cli",
        )

    broker.terminate()  # A controlled shutdown, which the raftlog controller allows.
    assert broker.wait(60) is not None
    cluster.wait_until(lambda: cluster.leader_of("mixed", 1) == 1)
    assert _consume(cluster, 1, RECORDS) == list(range(RECORDS))


def test_transactions_across_both_kinds_of_brokers(
    mixed: tuple[Cluster, subprocess.Popen[bytes]],
) -> None:
    """Coordinators of each kind write markers to leaders of each kind, and confirm transactions to
    them.
    """
    cluster, _ = mixed
    admin = AdminClient({"bootstrap.servers": cluster.bootstrap_servers})
    topics = [
        NewTopic("mixed", num_partitions=2, replica_assignment=[[1, JVM_NODE], [JVM_NODE, 1]]),
        NewTopic(
            "__transaction_state",
            num_partitions=TRANSACTION_PARTITIONS,
            replica_assignment=[[1, 2], [JVM_NODE, 2]],
            config={"cleanup.policy": "compact"},
        ),
    ]
    for created in admin.create_topics(topics).values():
        created.result(30)
    committed = []
    coordinators = {partition_of(f"id-{number}", TRANSACTION_PARTITIONS) for number in range(4)}
    assert coordinators == {0, 1}
    for number in range(4):
        producer = confluent_kafka.Producer(
            {"bootstrap.servers": cluster.bootstrap_servers, "transactional.id": f"id-{number}"}
        )
        producer.init_transactions(60)
        for end in (
            producer.commit_transaction,
            producer.abort_transaction,
            producer.commit_transaction,
        ):
            producer.begin_transaction()
            for partition in (0, 1):
                producer.produce("mixed", str(len(committed)).encode(), partition=partition)
            assert producer.flush(60) == 0
            end(60)
            if end == producer.commit_transaction:
                committed.append(len(committed))
    for partition in (0, 1):
        assert _consume(cluster, partition, len(committed)) == committed
