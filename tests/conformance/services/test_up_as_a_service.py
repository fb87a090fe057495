"""The command of the unit of `raftlog up`, under a service manager that the test imitates."""

from __future__ import annotations

import os
import re
import shlex
import signal
import socket
import subprocess
import sys
import uuid
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftlog.clients.children.processes import raftlog_command, stop_processes
from raftlog.ops.local.ports import free_ports
from raftlog.ops.local.service.systemd_unit import cluster_unit_of
from raftlog.ops.local.up.status import cluster_status
from tests.waiting import eventually

WAIT_S = 120

pytestmark = [
    pytest.mark.failover,
    pytest.mark.long,
    pytest.mark.skipif(sys.platform != "linux", reason="needs Linux"),
]


class Service:
    def __init__(self, unit: str, log: Path) -> None:
        name = f"raftlog-{uuid.uuid4()}"
        self.socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self.socket.bind(f"\0{name}")
        self.socket.settimeout(WAIT_S)
        (command,) = re.findall(r"^ExecStart=(.*)", unit, re.MULTILINE)
        variables = os.environ | {"NOTIFY_SOCKET": f"@{name}", "WATCHDOG_USEC": "5000000"}
        with log.open("w") as output:
            self.process = subprocess.Popen(shlex.split(command), env=variables, stdout=output)

    def wait_for(self, line: str) -> None:
        def has_arrived() -> bool:
            return line in self.socket.recv(4096).decode().splitlines()

        eventually(has_arrived, line, timeout_s=WAIT_S)


@pytest.fixture
def service(tmp_path: Path) -> Iterator[Service]:
    """Yield the service of a secure cluster that has last run with a console and a registry."""
    base, _, _, console, registry = free_ports(5)
    directory = f"--dir={tmp_path / 'box'}"
    ports = (f"--base-port={base}", f"--console-port={console}", f"--registry-port={registry}")
    up = ("up", "--detach", "--nodes=1", "--secure", "--registry", *ports)
    for command in (up, ("down",)):
        subprocess.run(raftlog_command(*command, directory), check=True, timeout=WAIT_S)
    (tmp_path / "box" / "jobs.toml").touch()
    started = Service(cluster_unit_of(tmp_path / "box"), tmp_path / "journal")
    with started.socket:
        yield started
    stop_processes([started.process])


def test_it_reports_its_state_and_restarts_a_node_that_hangs(
    service: Service, tmp_path: Path
) -> None:
    box = tmp_path / "box"
    service.wait_for("READY=1")
    status = cluster_status(box)
    assert status.services.keys() == {"console", "schema registry", "jobs"}
    journal = (tmp_path / "journal").read_text()
    assert "durable: records are on disk" in journal
    assert status.services["console"].partition("=")[2] not in journal

    service.wait_for("STATUS=ready")
    pid = service.process.pid
    children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    (node,) = (each for each in children if "node-1" in Path(f"/proc/{each}/cmdline").read_text())
    os.kill(int(node), signal.SIGSTOP)
    service.wait_for("STATUS=node 1: restarting")
    service.wait_for("STATUS=ready")
    assert "shows where it hung" in (tmp_path / "journal").read_text()
    # A suspended node continues while its stacks are written, so the last one may be incomplete.
    assert re.search(r'\.py", line \d+ in \w+', (box / "node-1" / "node.log").read_text())

    # The file is empty, so `up` has no runner yet.
    (reload,) = re.findall(r"^ExecReload=(.*)", cluster_unit_of(box), re.MULTILINE)
    subprocess.run(shlex.split(reload), check=True, timeout=WAIT_S)

    service.process.terminate()
    service.wait_for("STOPPING=1")
    assert service.process.wait(WAIT_S) == 0
    assert (box / "node-1" / "node.log").read_text().endswith("stopped\n")
