"""One node of Apache Kafka, for the commands that work with any cluster."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from raftlog.ops.local.ports import free_ports
from tests.in_process import run_here
from tests.waiting import eventually

# A JVM that lives for seconds spends most of its CPU time on optimizing and verifying its code.
JAVA = (
    "java",
    "-XX:TieredStopAtLevel=1",
    "-XX:+UseSerialGC",
    "-XX:+UnlockDiagnosticVMOptions",
    "-XX:-BytecodeVerificationRemote",
)
OLD_AUTHORIZER = "kafka.security.auth.SimpleAclAuthorizer"


@contextmanager
def running_kafka(directory: Path, settings: str = "") -> Iterator[str]:
    """Yield the node's address. Skip the test if Kafka is not installed.

    `settings` are lines that override the usual ones. {broker} and {controller} are its addresses.
    """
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
        "offsets.topic.num.partitions=3\n"
        "transaction.state.log.min.isr=1\ntransaction.state.log.num.partitions=1\n"
        "share.coordinator.state.topic.replication.factor=1\n"
        "share.coordinator.state.topic.min.isr=1\nshare.coordinator.state.topic.num.partitions=1\n"
        + settings.format(broker=broker, controller=controller)
    )
    java = [*JAVA, "-Xmx400m", "-cp", classpath]
    arguments = ["format", "--cluster-id", "5Dh3HEs2SNSSjK05fkaCzQ", "--config", str(config)]
    subprocess.run([*java, "kafka.tools.StorageTool", *arguments], check=True, capture_output=True)
    with _running([*java, "kafka.Kafka", str(config)], directory / "kafka.log"):
        eventually(lambda: run_here("topics", "list", "-b", broker), ignoring=AssertionError)
        yield broker


def why_no_old_kafka(release: str) -> str | None:
    variable = _variable_of(release)
    is_installed = shutil.which("java") and os.environ.get(variable)
    return None if is_installed else f"Apache Kafka {release} needs java and {variable}"


def _variable_of(release: str) -> str:
    return f"KAFKA_{release.replace('.', '_')}_CLASSPATH"


@contextmanager
def running_old_kafka(directory: Path, release: str) -> Iterator[str]:
    """Yield the address of a broker with ZooKeeper. Skip the test if it is not installed."""
    if reason := why_no_old_kafka(release):
        pytest.skip(reason)
    classpath = os.environ[_variable_of(release)]
    port, keeper_port = free_ports(2)
    broker = f"127.0.0.1:{port}"
    keeper_config = directory / "zookeeper.properties"
    keeper_config.write_text(
        f"dataDir={(directory / 'zookeeper').as_posix()}\nadmin.enableServer=false\n"
        f"clientPortAddress=127.0.0.1\nclientPort={keeper_port}\nforceSync=no\n"
    )
    config = directory / "server.properties"
    config.write_text(
        f"broker.id=1\nlisteners=PLAINTEXT://{broker}\nlog.dirs={(directory / 'data').as_posix()}\n"
        f"zookeeper.connect=127.0.0.1:{keeper_port}\nzookeeper.connection.timeout.ms=120000\n"
        "zookeeper.session.timeout.ms=60000\nlog.cleaner.enable=false\nnum.partitions=2\n"
        "offsets.topic.replication.factor=1\noffsets.topic.num.partitions=1\n"
        f"group.initial.rebalance.delay.ms=0\nauthorizer.class.name={OLD_AUTHORIZER}\n"
        "super.users=User:ANONYMOUS\ntransaction.state.log.replication.factor=1\n"
        "transaction.state.log.min.isr=1\ntransaction.state.log.num.partitions=1\n"
    )
    java = ["java", "-Xmx300m", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-cp", classpath]
    java += ["-Dzookeeper.sasl.client=false", "-Dzookeeper.jmx.log4j.disable=true"]
    keeper = [*java, "org.apache.zookeeper.server.ZooKeeperServerMain", str(keeper_config)]
    with ExitStack() as stack:
        stack.enter_context(_running(keeper, directory / "zookeeper.log"))
        stack.enter_context(_running([*java, "kafka.Kafka", str(config)], directory / "kafka.log"))
        # The broker answers before its controller has told it of any broker.
        eventually(
            lambda: str(port) in run_here("cluster", "brokers", "-b", broker)[0],
            ignoring=AssertionError,
        )
        yield broker


@contextmanager
def _running(command: list[str], log_path: Path) -> Iterator[None]:
    with log_path.open("wb") as log:
        process = subprocess.Popen(command, stdout=log, stderr=log)
    try:
        yield
    finally:
        process.kill()
        process.wait()
