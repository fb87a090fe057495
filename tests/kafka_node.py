"""One node of Apache Kafka, for the commands that work with any cluster."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from raftlog.local.ports import free_ports
from tests.in_process import run_here
from tests.waiting import eventually


@contextmanager
def running_kafka(directory: Path) -> Iterator[str]:
    """Yield the node's address. Skip the test if Kafka is not installed."""
    classpath = os.environ.get("KAFKA_CLASSPATH")
    if shutil.which("java") is None or not classpath:
        pytest.skip("Apache Kafka needs java and KAFKA_CLASSPATH")
    broker, controller = (f"127.0.0.1:{port}" for port in free_ports(2))
    config = directory / "server.properties"
    config.write_text(
        f"process.roles=broker,controller\nnode.id=1\ncontroller.quorum.voters=1@{controller}\n"
        f"listeners=PLAINTEXT://{broker},CONTROLLER://{controller}\n"
        f"controller.listener.names=CONTROLLER\nlog.dirs={(directory / 'data').as_posix()}\n"
        "offsets.topic.replication.factor=1\ntransaction.state.log.replication.factor=1\n"
        "transaction.state.log.min.isr=1\ntransaction.state.log.num.partitions=1\n"
        "share.coordinator.state.topic.replication.factor=1\n"
        "share.coordinator.state.topic.min.isr=1\nshare.coordinator.state.topic.num.partitions=1\n"
    )
    java = ["java", "-Xmx400m", "-XX:TieredStopAtLevel=1", "-cp", classpath]
    arguments = ["format", "--cluster-id", "5Dh3HEs2SNSSjK05fkaCzQ", "--config", str(config)]
    subprocess.run([*java, "kafka.tools.StorageTool", *arguments], check=True, capture_output=True)
    with (directory / "kafka.log").open("wb") as log:
        process = subprocess.Popen([*java, "kafka.Kafka", str(config)], stdout=log, stderr=log)
    try:
        eventually(lambda: run_here("topics", "list", "-b", broker), ignoring=AssertionError)
        yield broker
    finally:
        process.kill()
        process.wait()
