"""Runs the manual's loop for a rolling restart on a hand-built secure quorum, under load.

With `-s`, it prints the longest time that a write took.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from confluent_kafka import Consumer, Producer
from raftlog_cli.commands.docs import read_page

from raftlog import Admin
from raftlog.clients.children.processes import raftlog_command
from raftlog.clients.connection.errors import NotAuthorized
from raftlog.ops.local.files.node_files import edit_properties
from raftlog.ops.local.ports import free_ports
from tests.in_process import run_here
from tests.manual_pages import blocks
from tests.waiting import WAIT_S, eventually

pytestmark = [
    pytest.mark.failover,
    pytest.mark.long,
    pytest.mark.skipif(sys.platform == "win32", reason="the loop is for a POSIX shell"),
]

HOSTS = ("north", "south", "east")
# It stands in for ssh and systemd: it tells the test, and returns when the test has restarted.
SSH = '#!/bin/sh\necho "ssh $*"\nread done\n'


class Machines:
    """Three nodes on loopback, each in the folder of its machine."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.security = root / "north/security"
        self.processes: dict[str, subprocess.Popen[bytes]] = {}

    def prepare(self) -> None:
        addresses = [f"127.0.0.1:{port}" for port in free_ports(9)]
        self.servers = ",".join(addresses[:3])
        voters = ",".join(f"{node}@{each}" for node, each in enumerate(addresses[3:6], 1))
        for index, host in enumerate(HOSTS):
            options = [f"--node-id={index + 1}", f"--listener={addresses[index]}"]
            if index:
                shutil.copytree(self.security, self.root / host / "security")
                options += [f"--cluster-id={(self.security / 'cluster.id').read_text().strip()}"]
            options += [f"--voters={voters}", f"--dir={self.root / host}"]
            run_here("quorum", "init", "--secure", *options)
            changes = {
                "metrics.listener": addresses[6 + index],
                "offsets.topic.num.partitions": "3",
            }
            edit_properties(self.root / host / "server.properties", changes)
        # `quorum init` has guessed the ports of the other nodes.
        for name in ("admin.properties", "app.properties"):
            edit_properties(self.security / name, {"bootstrap.servers": self.servers})

    def start(self, host: str) -> None:
        command = raftlog_command("start", "-c", str(self.root / host / "server.properties"))
        with (self.root / f"{host}.log").open("ab") as log:
            self.processes[host] = subprocess.Popen(command, stdout=log, stderr=log)

    def stop(self, host: str) -> None:
        self.processes[host].terminate()
        assert self.processes[host].wait(WAIT_S) == 0

    def log(self, host: str) -> str:
        return (self.root / f"{host}.log").read_text()

    def client_settings(self) -> dict[str, Any]:
        lines = (self.security / "app.conf").read_text().splitlines()
        settings = dict(line.split("=", 1) for line in lines)
        return settings | {"bootstrap.servers": self.servers, "log_level": 0}


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[Machines]:
    machines = Machines(tmp_path)
    try:
        machines.prepare()
        for host in HOSTS:
            machines.start(host)
        eventually(lambda: all("accepts requests" in machines.log(host) for host in HOSTS))
        yield machines
    finally:
        for process in machines.processes.values():
            process.kill()
            process.wait()


class Load(threading.Thread):
    """A producer and a member of a group, both with default settings."""

    def __init__(self, settings: dict[str, Any]) -> None:
        super().__init__(daemon=True)
        self.producer = Producer(settings)
        self.consumer = Consumer(settings | {"group.id": "g", "auto.offset.reset": "earliest"})
        self.is_over = threading.Event()
        self.sent_count = 0
        self.latencies_s: dict[bytes, float] = {}  # Only acknowledged records have one.
        self.received: set[bytes] = set()
        self.errors: list[object] = []

    def run(self) -> None:
        self.consumer.subscribe(["orders"])
        while not self.is_over.wait(0.01):
            number = str(self.sent_count)
            self.producer.produce("orders", number, key=number, on_delivery=self._delivered)
            self.sent_count += 1
            self.producer.poll(0)
            self.receive()

    def receive(self) -> set[bytes]:
        for message in self.consumer.consume(1000, 0):
            if message.error():
                self.errors.append(message.error())
            else:
                self.received.add(message.value() or b"")
        return self.received

    def _delivered(self, error: object, message: Any) -> None:
        if error:
            self.errors.append(error)
        else:
            self.latencies_s[message.value()] = message.latency()


def run_the_loop(machines: Machines) -> None:
    (loop,) = (text for language, text in blocks(read_page("rolling-restart")) if language == "sh")
    ssh = machines.root / "ssh"
    ssh.write_text(SSH)
    ssh.chmod(0o755)
    path = os.pathsep.join([str(machines.root), str(Path(sys.executable).parent), os.defpath])
    restarted = []
    with subprocess.Popen(
        ["sh", "-c", loop.replace("/srv/raftlog", "north")],
        cwd=machines.root,
        env=os.environ | {"PATH": path},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as shell:
        assert shell.stdin is not None
        assert shell.stdout is not None
        for line in shell.stdout:
            if line.startswith("ssh "):
                restarted.append(host := line.split()[1])
                machines.stop(host)
                machines.start(host)
                print(file=shell.stdin, flush=True)
    assert (shell.returncode, tuple(restarted)) == (0, HOSTS)


def test_the_loop_of_the_manual_costs_clients_nothing(machines: Machines) -> None:
    with Admin(client_config=machines.security / "admin.properties") as admin:
        admin.create_topic("orders", partitions=6)
    load = Load(machines.client_settings())
    load.start()
    try:
        eventually(lambda: load.received)
        load.latencies_s = dict.fromkeys(list(load.latencies_s), 0.0)  # They include the logins.
        run_the_loop(machines)
    finally:
        load.is_over.set()
        load.join()
    assert load.producer.flush(WAIT_S) == 0
    eventually(lambda: load.receive() >= load.latencies_s.keys())
    load.consumer.close()
    assert (load.errors, len(load.latencies_s)) == ([], load.sent_count)
    assert not [host for host in HOSTS if "stops, although" in machines.log(host)]
    print(f"the longest of {load.sent_count} writes took {max(load.latencies_s.values()):.2f} s")

    # A user who sees only a part of the topics gets no answer.
    with (
        Admin(client_config=machines.security / "admin.properties") as admin,
        Admin(client_config=machines.security / "app.properties") as app,
    ):
        admin.create_acls("app", operations="describe", cluster=True)
        admin.create_acls("app", operations="describe", topics="orders", permission="deny")
        eventually(lambda: is_refused(app))

    shown = run_here("status", "--dir", str(machines.root / "north"), status=1)[0]
    assert "no cluster" not in shown
    assert "raftlog cluster describe" in shown

    machines.stop("south")
    machines.stop("east")
    log = machines.log("east")
    assert "node 3 stops, although the quorum would end" in log
    assert "would be below min.insync.replicas" in log


def is_refused(admin: Admin) -> bool:
    try:
        admin.can_stop(1)
    except NotAuthorized as error:
        return "topics that this user may not see" in str(error)
    return False
