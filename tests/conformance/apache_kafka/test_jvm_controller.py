"""A raftlog broker joins a cluster of Apache Kafka, whose controller is a JVM.

It leads and follows partitions, and leaves again.

Needs java, and the jars of Kafka 4 in KAFKA_CLASSPATH (`org.apache.kafka:kafka_2.13` and its
dependencies).
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import confluent_kafka
import pytest

from raftlog.base.ids import new_kafka_id
from raftlog.ops.local.files.node_files import prepare_data_directory
from raftlog.ops.local.ports import free_ports
from tests.waiting import eventually

RAFTLOG = (sys.executable, "-P", "-m", "raftlog_cli")
PARTITIONS = 4
RECORDS = 400
TIMEOUT_S = 300

pytestmark = pytest.mark.long


@contextmanager
def running(command: list[str], log: Path) -> Iterator[subprocess.Popen[bytes]]:
    with log.open("ab") as output:
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
    try:
        yield process
    finally:
        process.terminate()
        process.wait(TIMEOUT_S)


@contextmanager
def kafka(directory: Path) -> Iterator[str]:
    """Run one node of Apache Kafka, broker and controller. Yields its address."""
    port, controller = free_ports(2)
    prepare_data_directory(directory / "data", cluster_id=new_kafka_id(), node_id=1)
    path = directory / "kafka.properties"
    path.write_text(
        "process.roles=broker,controller\nnode.id=1\n"
        f"controller.quorum.voters=1@127.0.0.1:{controller}\n"
        f"listeners=PLAINTEXT://127.0.0.1:{port},CONTROLLER://127.0.0.1:{controller}\n"
        "controller.listener.names=CONTROLLER\n"
        "listener.security.protocol.map=CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT\n"
        f"log.dirs={directory / 'data'}\n"
        "offsets.topic.replication.factor=1\n"
    )
    with running(
        ["java", "-Xmx400m", "-cp", os.environ["KAFKA_CLASSPATH"], "kafka.Kafka", str(path)],
        directory / "jvm.log",
    ):
        yield f"127.0.0.1:{port}"


def ask(server: str, *arguments: str) -> Any:
    """Return what a command prints, None if it fails."""
    done = subprocess.run(
        [*RAFTLOG, "--json", "-b", server, *arguments], capture_output=True, text=True
    )
    return json.loads(done.stdout) if done.returncode == 0 else None


def leaders(server: str) -> set[int]:
    found = ask(server, "topics", "describe", "shared")
    return {partition["leader"] for partition in found["partitions"]} if found else set()


@pytest.mark.skipif(
    shutil.which("java") is None or "KAFKA_CLASSPATH" not in os.environ,
    reason="Apache Kafka needs java and KAFKA_CLASSPATH",
)
def test_a_broker_of_raftlog_under_a_controller_of_kafka(tmp_path: Path) -> None:
    with kafka(tmp_path) as server:
        eventually(lambda: ask(server, "cluster", "describe") is not None)
        assert ask(
            server,
            "cluster",
            "add",
            "--dir",
            str(tmp_path / "raftlog"),
            "--listener",
            f"127.0.0.1:{free_ports(1)[0]}",
        )
        with running(
            [*RAFTLOG, "start", "-c", str(tmp_path / "raftlog" / "server.properties")],
            tmp_path / "raftlog.log",
        ):
            eventually(
                lambda: (
                    [broker["state"] for broker in ask(server, "cluster", "describe")["brokers"]]
                    == ["active", "active"]
                )
            )
            assert ask(server, "topics", "create", "shared", "-p", str(PARTITIONS), "-r", "2")
            eventually(lambda: leaders(server) == {1, 2})
            producer = confluent_kafka.Producer(
                {"bootstrap.servers": server, "acks": "all", "enable.idempotence": True}
            )
            errors: list[object] = []
            for number in range(RECORDS):
                producer.produce(
                    "shared",
                    str(number),
                    partition=number % PARTITIONS,
                    on_delivery=lambda error, _: errors.append(error),
                )
            assert producer.flush(TIMEOUT_S) == 0
            assert errors == RECORDS * [None]
        eventually(lambda: leaders(server) == {1})  # What the raftlog broker led is there whole.
        consumer = confluent_kafka.Consumer({"bootstrap.servers": server, "group.id": "g"})
        consumer.assign(
            [
                confluent_kafka.TopicPartition("shared", partition, 0)
                for partition in range(PARTITIONS)
            ]
        )
        values = {
            int(record.value())
            for record in consumer.consume(RECORDS, TIMEOUT_S)
            if record.error() is None
        }
        consumer.close()
        assert values == set(range(RECORDS))
