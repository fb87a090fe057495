"""A real node with a low limit of open files.

A client leaks connections to all its listeners.
"""

from __future__ import annotations

import contextlib
import socket
import subprocess
import sys
import urllib.request
from pathlib import Path

import pytest

from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.batches import Compression, Record
from raftlog.clients.admin.queries.records import PartitionClient
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.session import Session
from raftlog.ops.local.ports import free_ports
from tests.in_process import run_here
from tests.waiting import eventually

pytestmark = [
    pytest.mark.failover,
    pytest.mark.skipif(sys.platform == "win32", reason="Windows has no such limit"),
]

LIMIT = 256
HOST = "127.0.0.1"
API_VERSIONS_OF_A_CLIENT = b"\0\0\0\x0d" + b"\0\x12\0\0\0\0\0\1" + b"\0\3app"


def is_served(port: int) -> bool:
    with (
        contextlib.suppress(OSError),
        socket.create_connection((HOST, port), timeout=60) as connection,
    ):
        connection.sendall(API_VERSIONS_OF_A_CLIENT)
        return bool(connection.recv(1))
    return False


def test_new_clients_are_refused_and_everything_else_continues(tmp_path: Path) -> None:
    broker, controller, metrics = free_ports(3)
    place = (
        "--dir",
        str(tmp_path),
        "--listener",
        f"{HOST}:{broker}",
        "--set",
        f"metrics.listener={HOST}:{metrics}",
    )
    run_here("quorum", "init", "--node-id", "1", "--voters", f"1@{HOST}:{controller}", *place)
    start = [
        sys.executable,
        "-m",
        "raftlog_cli",
        "start",
        "-c",
        str(tmp_path / "server.properties"),
    ]
    with contextlib.ExitStack() as stack:
        node = stack.enter_context(
            subprocess.Popen(["bash", "-c", f'ulimit -n {LIMIT} && exec "$@"', "bash", *start])
        )
        stack.callback(node.kill)
        eventually(lambda: is_served(broker))
        run_here(
            "-b",
            f"{HOST}:{broker}",
            "topics",
            "create",
            "orders",
            "--partitions",
            "1",
            "--config",
            "segment.bytes=1048576",
        )
        with contextlib.ExitStack() as leak:
            for port in (broker, controller, metrics):
                for _ in range(LIMIT // 2):
                    # The node's refusal may arrive before `connect` has returned.
                    with contextlib.suppress(ConnectionResetError):
                        leak.enter_context(socket.create_connection((HOST, port), timeout=60))
            eventually(lambda: not is_served(broker))
            # Commands still get through.
            with Brokers(Session(f"{HOST}:{broker}", timeout_s=60)) as brokers:
                for _ in range(3):  # Each begins a segment.
                    PartitionClient(brokers, TopicPartition("orders", 0)).write(
                        [Record(0, 1, None, bytes(600_000), ())], Compression.NONE
                    )
            with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(
                f"http://{HOST}:{metrics}/", timeout=60
            ) as response:
                lines = response.read().decode().splitlines()
            figures = dict(line.rsplit(" ", 1) for line in lines if not line.startswith("#"))
            assert float(figures["kafka_server_socket_connections_refused_total"]) > 0
        eventually(lambda: is_served(broker))
        assert node.poll() is None
        assert len(list(tmp_path.glob("data/orders-0/*.log"))) == 3
