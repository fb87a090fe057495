"""One of three node processes blocks in a flush of its metadata log, and its clients move on."""

from __future__ import annotations

import contextlib
import socket
import sys
from pathlib import Path
from typing import Any

import pytest
from clusters.local_cluster import HOST, Node
from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, NewTopic
from ordinary_year.machines import Machines

from raftlog.ops.local.ports import free_ports
from tests.waiting import WAIT_S, eventually

# While the file `hang` exists, the first flush on the event loop makes the disk hang. From then on,
# each thread waits if it flushes, imports, logs, or opens or examines a file.
PROGRAM = """
import logging, os, runpy, sys, threading, time

flag, loop = sys.argv.pop(1), sys.argv.pop(1)
is_hung = False

def wait_for_disk(is_flush=False):
    global is_hung
    if is_flush and threading.current_thread() is threading.main_thread():
        is_hung = os.access(flag, os.F_OK)
    while is_hung:
        time.sleep(0.05)
        is_hung = os.access(flag, os.F_OK)

def hanging(call, is_flush=False):
    return lambda *arguments, **options: wait_for_disk(is_flush) or call(*arguments, **options)

def audit(event, arguments):
    if event in ("open", "import") and not str(arguments[0]).startswith("/proc/"):
        wait_for_disk()

os.fsync = os.fdatasync = hanging(lambda descriptor: None, is_flush=True)
os.stat = hanging(os.stat)
logging.StreamHandler.flush = hanging(logging.StreamHandler.flush)
sys.addaudithook(audit)
if loop == "asyncio":
    sys.modules["uvloop"] = None
runpy.run_module("raftlog_cli", run_name="__main__")
"""
NO_TIMEOUTS = {"socket.timeout.ms": 300_000, "request.timeout.ms": 300_000}


class HangingMachines(Machines):
    """Three nodes with TLS and SCRAM."""

    loop = "uvloop"

    def flag(self, node: Node) -> Path:
        return node.directory / "hang"

    def command(self, node: Node) -> list[str]:
        program = [sys.executable, "-P", "-c", PROGRAM, str(self.flag(node)), self.loop]
        return [*program, "start", "-c", str(node.config), "--set=broker.session.timeout.ms=2000"]


def write(producer: Producer) -> None:
    errors: list[Any] = []
    producer.produce("orders", b"order", on_delivery=lambda error, _: errors.append(error))
    producer.flush(WAIT_S)
    assert errors == [None]


@pytest.mark.skipif(sys.platform != "linux", reason="other systems flush with other calls")
@pytest.mark.parametrize(
    ("is_controller", "loop"),
    [(False, "uvloop"), pytest.param(True, "asyncio", marks=pytest.mark.soak)],
)
def test_a_node_that_blocks_in_a_flush_sends_its_clients_away(
    tmp_path: Path, is_controller: bool, loop: str
) -> None:
    cluster = HangingMachines(tmp_path, ports=free_ports(9), python=sys.executable)
    cluster.loop = loop
    cluster.start()
    try:
        cluster.wait_ready()
        controller = eventually(lambda: max(cluster.controller(), 0))
        sick = cluster.nodes[controller if is_controller else controller % 3 + 1]
        others = [node for node in cluster.nodes.values() if node is not sick]
        replicas = [node.node_id for node in (sick, *others)]
        admin = AdminClient(cluster.client_settings)
        topic = NewTopic("orders", 1, replica_assignment=[replicas])
        admin.create_topics([topic])["orders"].result(WAIT_S)
        producer = Producer({**cluster.client_settings, **NO_TIMEOUTS, "acks": 1})
        with socket.create_connection((HOST, sick.port), timeout=WAIT_S) as idle:
            write(producer)
            cluster.flag(sick).touch()
            creating = admin.create_topics([NewTopic("unrelated", 1, 3)])
            with contextlib.suppress(ConnectionError):
                assert idle.recv(1) == b""
        write(producer)
        del creating  # The client needs the future for as long as the request is open.

        cluster.flag(sick).unlink()
        cluster.wait_ready()
        eventually(lambda: not cluster.under_replicated("orders"))
        write(producer)
        assert cluster.figure(sick.node_id, "kafka_server_event_loop_wait_seconds_total") >= 0.5
        eventually(lambda: "this broker is fenced: it has ended" in sick.log.read_text())
    finally:
        for node_id in cluster.nodes:
            cluster.kill(node_id)
    log = sick.log.read_text()
    assert "the event loop waited for about" in log
    assert "raftlog.node.quorum.disk.journal" in log
    assert "Traceback" not in log
