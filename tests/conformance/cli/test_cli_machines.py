"""Three machines with two brokers each, as real processes.

One machine is killed with all its brokers.
"""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest
from confluent_kafka import OFFSET_BEGINNING, Consumer, Producer, TopicPartition
from raftlog_cli.main import run

from raftlog import Admin
from raftlog.base import compiled
from raftlog.clients.children.processes import raftlog_command, start_process, stop_processes
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.session import Session
from raftlog.ops.local.nodes.joining import add_node
from raftlog.ops.local.ports import free_ports
from tests.waiting import PATIENT, WAIT_S, eventually

MACHINES = (1, 2, 3)
PARTITIONS = 6
RECORDS = 300

pytestmark = [
    pytest.mark.failover,
    pytest.mark.long,
    pytest.mark.skipif(sys.platform == "win32", reason="the test sends SIGKILL"),
]


class Machines:
    def __init__(self, home: Path) -> None:
        self.home = home
        # Each machine has one for its controller, and two for its brokers.
        self.ports = free_ports(9)
        self.servers = ",".join(f"127.0.0.1:{port}" for port in self.ports[1::3])
        self.services: dict[int, subprocess.Popen[bytes]] = {}

    def prepare(self, capture: pytest.CaptureFixture[str]) -> None:
        voters = ",".join(
            f"{number}@127.0.0.1:{port}"
            for number, port in zip(MACHINES, self.ports[::3], strict=True)
        )
        settings = {**PATIENT, "metrics.listener": ""}
        common = [
            "--voters",
            voters,
            "--brokers",
            "2",
            *(f"--set={name}={value}" for name, value in settings.items()),
        ]
        for number, port in zip(MACHINES, self.ports[1::3], strict=True):
            own = [
                "--node-id",
                str(number),
                "--dir",
                str(self.home / str(number)),
                "--listener",
                f"127.0.0.1:{port}",
            ]
            assert run(["--json", "quorum", "init", *common, *own]) == 0
            common += ["--cluster-id", json.loads(capture.readouterr().out)["cluster_id"]]

    def start(self, number: int) -> None:
        self.services[number] = start_process(
            raftlog_command("start", "-c", str(self.home / str(number))),
            self.home / f"{number}.log",
        )

    def kill(self, number: int) -> None:
        log = (self.home / f"{number}.log").read_text(encoding="utf-8")
        nodes = dict(re.findall(r"node (\d+) runs as process (\d+)", log))
        assert len(nodes) == 2
        for process_id in (*map(int, nodes.values()), self.services[number].pid):
            os.kill(process_id, signal.SIGKILL)
        self.services.pop(number).wait()


@pytest.fixture
def machines(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> Iterator[Machines]:
    machines = Machines(tmp_path)
    machines.prepare(capsys)
    yield machines
    stop_processes(machines.services.values(), timeout_s=WAIT_S)
    print(
        "\n".join(
            path.read_text(encoding="utf-8")[-3000:] for path in sorted(tmp_path.glob("*.log"))
        )
    )


def machine_of(node_id: int) -> int:
    return node_id // 1000 or node_id


def read_all(servers: str, count: int) -> list[int]:
    consumer = Consumer(
        {
            "bootstrap.servers": servers,
            "group.id": "g",
            "enable.auto.commit": False,
            "log_level": 0,
        }
    )
    values = []
    consumer.assign([TopicPartition("t", number, OFFSET_BEGINNING) for number in range(PARTITIONS)])

    def has_all() -> bool:
        values.extend(
            int(message.value())
            for message in consumer.consume(count, 0.1)
            if message.error() is None
        )
        return len(values) >= count

    try:
        eventually(has_all, "all records")
    finally:
        consumer.close()
    return sorted(values)


@pytest.mark.usefixtures("few_partitions")
def test_a_machine_is_killed_with_all_its_brokers_and_nothing_is_lost(machines: Machines) -> None:
    for number in MACHINES:
        machines.start(number)
    with Admin(machines.servers) as admin:

        def partitions() -> list[tuple[int, ...]]:
            return [tuple(each.replicas) for each in admin.describe_topic("t").partitions]

        eventually(
            lambda: len(admin.rebalance(dry_run=True).brokers) == 6,
            "all brokers to run",
            ignoring=ClientError,
        )
        admin.create_topic("t", partitions=PARTITIONS)
        assert all(
            sorted(map(machine_of, replicas)) == [1, 2, 3]
            for replicas in eventually(partitions, ignoring=ClientError)
        )
        for dry_run in (True, False):
            with pytest.raises(ClientError, match="both on the machine machine-1"):
                admin.reassign({("t", 0): [1, 1001, 2]}, dry_run=dry_run)
        assert all(
            broker.machine == f"machine-{machine_of(broker.id)}"
            for broker in admin.describe_cluster().brokers
        )
        with pytest.raises(ClientError, match="machine-1 has node 1"):
            admin.add_voter(1001)
        admin.reassign({("t", number): [1, 2, 3] for number in range(PARTITIONS)})
        admin.rebalance(throttle=None)
        assert all(sorted(map(machine_of, replicas)) == [1, 2, 3] for replicas in partitions())
        assert set(Counter(node for replicas in partitions() for node in replicas).values()) == {3}
        assert "machines" not in {finding.check for finding in admin.diagnose()}
        lost = admin.describe_quorum().leader % 3 + 1
    with Brokers(Session(machines.servers)) as brokers:
        assert (
            add_node(
                brokers,
                machines.home / "new",
                listener="127.0.0.1:1",
                overrides={"metrics.listener": "127.0.0.1:2"},
            ).node_id
            == 4
        )

    producer = Producer(
        {"bootstrap.servers": machines.servers, "enable.idempotence": True, "log_level": 0}
    )
    for value in range(3 * RECORDS):
        producer.produce("t", str(value), partition=value % PARTITIONS)
        if value == RECORDS:
            assert producer.flush(WAIT_S) == 0
        elif value == 2 * RECORDS:
            machines.kill(lost)
    assert producer.flush(WAIT_S) == 0
    assert read_all(machines.servers, 3 * RECORDS) == list(range(3 * RECORDS))

    machines.start(lost)
    with Admin(machines.servers) as admin:
        eventually(
            lambda: all(len(each.isr) == 3 for each in admin.describe_topic("t").partitions),
            "full ISRs",
            ignoring=ClientError,
        )
    assert not stop_processes(machines.services.values(), timeout_s=WAIT_S)
    assert [service.returncode for service in machines.services.values()] == [0, 0, 0]
    if compiled.is_used():  # By `scripts/compiled`.
        logs = "".join(path.read_text(encoding="utf-8") for path in machines.home.glob("*.log"))
        assert logs.count("using the compiled modules") == logs.count("runs as process")
