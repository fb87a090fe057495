"""All nodes of a durable cluster lose power at once.

Real processes are killed, and their files keep only what was synced.
"""

from __future__ import annotations

import sys
import time
from pathlib import Path

import pytest
from clusters.local_cluster import LocalCluster, Node
from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition

from raftlog.clients.children.processes import kill_processes
from tests.seeds import sized

TOPIC = "orders"
PARTITIONS = 3
RECORDS = 20_000
LOSSES = sized(ci=1, soak=2)
WAIT_S = 120.0

# Runs a node that notes for each file how long it was when its last fsync began.
RUN = """
import os, runpy, sys
from raftlog.node.storage.disk import files
notes, sync = os.open(sys.argv.pop(1), os.O_WRONLY | os.O_CREAT | os.O_APPEND), files.sync_data
def noted(fd):
    size = os.fstat(fd).st_size
    sync(fd)
    os.write(notes, f"{size} {os.readlink(f'/proc/self/fd/{fd}')}\\n".encode())
files.sync_data = noted
runpy.run_module("raftlog.node.server", run_name="__main__")
"""


class PowerlessCluster(LocalCluster):
    def command(self, node: Node) -> list[str]:
        return [
            sys.executable,
            "-P",
            "-c",
            RUN,
            str(node.directory / "synced"),
            "-c",
            str(node.config),
        ]

    def lose_power(self) -> int:
        """Kill all nodes, and cut what was not synced off their logs.

        Return the number of bytes that were lost.
        """
        kill_processes(node.process for node in self.nodes.values())
        lost = 0
        for node in self.nodes.values():
            notes = [
                line.split(" ", 1) for line in (node.directory / "synced").read_text().splitlines()
            ]
            synced = {path: int(size) for size, path in notes}
            for log in node.directory.glob("data/*/*.log"):
                kept = synced.get(str(log.resolve()), 0)
                size = log.stat().st_size
                if size > kept:
                    lost += size - kept
                    with log.open("r+b") as file:
                        file.truncate(kept)
        return lost


def end_of(consumer: Consumer, partition: TopicPartition) -> int:
    """Return the end of a partition. A new leader does not know it at once."""
    deadline_s = time.monotonic() + WAIT_S
    while True:
        try:
            _, end_offset = consumer.get_watermark_offsets(partition, WAIT_S)
            return end_offset
        except KafkaException:
            if time.monotonic() > deadline_s:
                raise
            time.sleep(0.1)


def read_all(servers: str) -> set[str]:
    """Return all values in the topic."""
    consumer = Consumer(
        {
            "bootstrap.servers": servers,
            "group.id": "none",
            "enable.auto.commit": False,
            "log_level": 0,
        }
    )
    found: set[str] = set()
    for partition in range(PARTITIONS):
        end_offset = end_of(consumer, TopicPartition(TOPIC, partition))
        consumer.assign([TopicPartition(TOPIC, partition, 0)])
        deadline_s = time.monotonic() + WAIT_S
        position = 0
        while position < end_offset and time.monotonic() < deadline_s:
            for message in consumer.consume(1000, 1.0):
                assert message.error() is None, message.error()
                found.add(message.value().decode())
                position = message.offset() + 1
        assert position >= end_offset
    consumer.close()
    return found


@pytest.mark.long
@pytest.mark.seeded
@pytest.mark.usefixtures("few_partitions")
def test_no_acknowledged_record_is_lost_when_all_nodes_lose_power(tmp_path: Path) -> None:
    from benchmarks.client import admin_of

    with PowerlessCluster(
        3,
        directory=tmp_path,
        settings={"log.flush.interval.messages": "1", "min.insync.replicas": "2"},
    ) as cluster:
        cluster.start()
        cluster.wait_ready()
        with admin_of(cluster) as admin:
            admin.create_topic(TOPIC, partitions=PARTITIONS, replication_factor=3)
        acknowledged: set[str] = set()
        for loss in range(LOSSES):
            before = len(acknowledged)
            producer = Producer(
                {
                    "bootstrap.servers": cluster.bootstrap_servers,
                    "enable.idempotence": True,
                    "linger.ms": 1,
                    "log_level": 0,
                }
            )
            for number in range(RECORDS):
                value = f"{loss}-{number}"
                producer.produce(
                    TOPIC,
                    value,
                    on_delivery=lambda error, message: (
                        error or acknowledged.add(message.value().decode())
                    ),
                )
                producer.poll(0)
                if len(acknowledged) > before + RECORDS // 4:
                    break
            deadline_s = time.monotonic() + WAIT_S
            while len(acknowledged) == before and time.monotonic() < deadline_s:
                producer.poll(0.01)
            assert len(acknowledged) > before
            cluster.lose_power()
            producer.purge()
            producer.poll(0)
            cluster.start()
            cluster.wait_ready()
            assert acknowledged <= read_all(cluster.bootstrap_servers)
