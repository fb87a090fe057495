"""A real Prometheus watches three node processes and the doctor's exporter through faults.

It has the generated files, and a second copy of the rules that fires after a second. The label
`copy` tells them apart. test_alert_rules.py tests the real durations.
"""

from __future__ import annotations

import re
import shutil
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Final, NamedTuple

import pytest
from confluent_kafka import Producer
from operating.prometheus_programs import ask, running_prometheus

from raftlog import Admin
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.session import Session
from raftlog.clients.registry.web import listen
from raftlog.ops.chaos.cluster import ChaosCluster
from raftlog.ops.doctor.metrics import JobMetricsServer
from raftlog.ops.local.files.node_files import CONFIG_FILE, edit_properties, found_cluster_id
from raftlog.ops.local.monitoring.prometheus import ALERTS, DOCTOR_PORT, write_prometheus_files
from raftlog.ops.local.ports import free_ports
from tests.waiting import eventually

GIB: Final = 1 << 30
# The test machine's own disk may be nearly full, or slow.
OF_THE_MACHINE: Final = 'alertname!~"Disk.*",code!~"disk-space|slow-disks"'

pytestmark = [pytest.mark.failover, pytest.mark.long]


class Watched(NamedTuple):
    cluster: ChaosCluster
    prometheus: str

    def wait_for(self, query: str) -> None:
        eventually(lambda: ask(self.prometheus, query), query)

    def wait_for_alert(self, name: str, more_labels: str = "") -> None:
        labels = f'alertname="{name}",alertstate="firing",severity!="",{more_labels}'
        self.wait_for(f'ALERTS{{cluster="{found_cluster_id(self.cluster.data(1))}",{labels}}}')

    def wait_until_quiet(self) -> None:
        """Wait until all targets answer, and no alert is even pending."""
        self.wait_for("sum(up) == 4 and sum(kafka_server_broker_state) == 3")
        query = f"ALERTS{{{OF_THE_MACHINE}}}"
        eventually(lambda: not ask(self.prometheus, query), "the end of all alerts")


@contextmanager
def exporter(servers: str) -> Iterator[int]:
    session = Session(servers, timeout_s=3)
    with JobMetricsServer(listen("127.0.0.1", 0), session, warn=print) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            yield server.socket.getsockname()[1]
        finally:
            server.shutdown()


@contextmanager
def writing(servers: str) -> Iterator[None]:
    producer = Producer({"bootstrap.servers": servers, "message.timeout.ms": 2000, "log_level": 0})
    ended = threading.Event()

    def write() -> None:
        while not ended.wait(0.05):
            for partition in range(3):
                producer.produce("orders", b"order", partition=partition)
            producer.poll(0)
        producer.purge()

    thread = threading.Thread(target=write)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()


def write_configuration(cluster: ChaosCluster, targets: list[str], doctor_port: int) -> Path:
    cluster_id = found_cluster_id(cluster.data(1))
    assert cluster_id is not None
    config = write_prometheus_files(cluster.directory, targets, cluster_id=cluster_id)
    fast = re.sub(r"for: \w+", "for: 1s", ALERTS).replace("labels: {", "labels: {copy: fast, ")
    config.with_name("fast.yml").write_text(fast)
    text = config.read_text().replace("15s", "1s").replace("[alerts.yml]", "[alerts.yml, fast.yml]")
    config.write_text(text.replace(f':{DOCTOR_PORT}"', f':{doctor_port}"'))
    return config


@pytest.fixture
def watched(tmp_path: Path) -> Iterator[Watched]:
    if shutil.which("prometheus") is None:
        pytest.skip("prometheus is not installed")
    settings = {"log.flush.interval.messages": "1"}
    with ExitStack() as stack:
        cluster = ChaosCluster(3, directory=tmp_path, settings=settings, seed=1, wraps_disks=True)
        stack.enter_context(closing(cluster))
        targets = [f"127.0.0.1:{port}" for port in free_ports(3)]
        for node, target in zip(cluster.nodes, targets, strict=True):
            edit_properties(tmp_path / f"node-{node}" / CONFIG_FILE, {"metrics.listener": target})
        cluster.start(cluster.nodes)
        doctor_port = stack.enter_context(exporter(cluster.bootstrap_servers))
        config = write_configuration(cluster, targets, doctor_port)
        prometheus = stack.enter_context(running_prometheus(config))
        with Admin(cluster.bootstrap_servers, timeout_s=60) as admin:
            eventually(lambda: len(admin.describe_cluster().brokers) == 3, ignoring=ClientError)
            admin.create_topic("orders", partitions=3)
        stack.enter_context(writing(cluster.bootstrap_servers))
        yield Watched(cluster, prometheus)


def restart_all_nodes(watched: Watched) -> None:
    for node in watched.cluster.nodes:
        watched.cluster.stop([node])
        watched.wait_for('up{job="raftlog"} == 0')
        watched.cluster.start([node])
        watched.wait_until_quiet()
    fired = f'max_over_time(ALERTS{{copy="",alertstate="firing",{OF_THE_MACHINE}}}[1h])'
    assert ask(watched.prometheus, fired) == []


def slow_down_a_disk(watched: Watched) -> None:
    watched.cluster.delay_flushes(2, 0.3)
    watched.wait_for_alert("BrokerFaulty", 'kind="slow-disk"')
    watched.wait_for_alert("ClusterProblem", 'code="slow-disks",subject="broker 2"')
    assert watched.cluster.disks[2].held_flushes
    watched.cluster.relieve_disks()


def fill_all_disks(watched: Watched) -> None:
    cluster = watched.cluster
    low_bytes = min(shutil.disk_usage(cluster.directory).total // 20, 20 * GIB)
    cluster.take_space(1, spare_bytes=low_bytes)
    watched.wait_for_alert("DiskSpaceLow")
    refused = 'sum(kafka_server_refused_writes_total{reason="disk"})'
    watched.wait_for(f"{refused} == 0")

    for node in cluster.nodes:
        cluster.take_space(node, spare_bytes=10 << 20)
    watched.wait_for_alert("DiskFull")
    watched.wait_for_alert("WritesRefused")
    watched.wait_for_alert("ClusterProblem", 'code="disk-space"')
    cluster.relieve_disks()


def lose_the_quorum(watched: Watched) -> None:
    watched.cluster.kill([2, 3])
    watched.wait_for_alert("NodeDown")
    watched.wait_for_alert("NoActiveController")
    watched.wait_for_alert("ClusterProblem", 'code="voters"')


def test_faults_raise_alerts_and_a_rolling_restart_does_not(watched: Watched) -> None:
    # The steps share one cluster, because its start takes as long as one of them.
    watched.wait_until_quiet()
    restart_all_nodes(watched)
    slow_down_a_disk(watched)
    fill_all_disks(watched)
    lose_the_quorum(watched)
    assert ask(watched.prometheus, 'ALERTS{cluster=""}') == []
