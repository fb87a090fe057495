"""`raftlog up` on a small file system that really fills. Only its own processes have the mount."""

from __future__ import annotations

import itertools
import os
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import psutil
import pytest
from confluent_kafka import KafkaError, Producer

from raftlog import Admin
from raftlog.clients.children.processes import raftlog_command
from raftlog.clients.connection.session import Session
from raftlog.clients.records.delivery_problems import why_no_answer
from raftlog.ops.local.ports import free_ports
from tests.conformance.services.containers import hold, what_is_missing
from tests.in_process import run_here
from tests.waiting import PATIENT, WAIT_S, eventually

pytestmark = [pytest.mark.failover, pytest.mark.long]


@dataclass
class Box:
    disk: Path
    servers: str
    up: subprocess.Popen[bytes]

    def run(self, *arguments: str, stdin: str = "", status: int = 0) -> str:
        words = ("-b", self.servers, "--timeout", str(WAIT_S), *arguments)
        return "".join(run_here(*words, stdin=stdin, status=status))

    def nodes(self) -> list[psutil.Process]:
        return psutil.Process(self.up.pid).children()

    def fill(self) -> None:
        with pytest.raises(OSError, match="No space"), (self.disk / "other").open("ab") as file:
            file.write(bytes(40 << 20))

    def fill_like_root(self) -> None:
        """Also take the reserves. On ext4, their space would go to the share of root."""
        self.fill()
        for node in self.nodes():
            for link in Path(f"/proc/{node.pid}/fd").iterdir():
                with suppress(FileNotFoundError):
                    if link.readlink().match("data/#* (deleted)"):
                        os.truncate(link, 0)
        self.fill()

    def take_inodes(self) -> None:
        with suppress(OSError):
            for number in itertools.count():
                (self.disk / f"other-{number}").touch()

    def write_until_refused(self) -> int:
        """Return the number of acknowledged records."""
        producer = Producer({"bootstrap.servers": self.servers, "retries": 0, "linger.ms": 0})
        errors: list[KafkaError | None] = []
        while not any(errors):
            producer.produce(
                "orders", bytes(100_000), on_delivery=lambda error, _: errors.append(error)
            )
            assert producer.flush(WAIT_S) == 0
        assert errors[-1] == KafkaError.KAFKA_STORAGE_ERROR
        return len(errors) - 1


@pytest.fixture
def box(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Box]:
    if missing := what_is_missing():
        pytest.skip(missing)
    mount = 'mount -t tmpfs -o size=40m,nr_inodes=3000 small "$0"; echo ready; exec cat'
    port = free_ports(9)[0]
    command = raftlog_command("up", "--no-console", f"--dir={tmp_path}/shop", f"--base-port={port}")
    command += [f"--nodes={request.param}", *(f"--set={a}={b}" for a, b in PATIENT.items())]
    with hold("--mount", "sh", "-ec", mount, tmp_path) as holder:
        disk = Path(f"/proc/{holder.pid}/root{tmp_path}")
        inside = [
            "nsenter",
            f"--target={holder.pid}",
            "--mount",
            "env",
            "--unset=PYTHONUNBUFFERED",
            *command,
        ]
        with (disk / "up.log").open("ab") as log, subprocess.Popen(inside, stdout=log) as up:
            try:
                eventually(lambda: "active controller" in (disk / "up.log").read_text())
                box = Box(disk, f"127.0.0.1:{port}", up)
                box.run("produce", "orders", stdin="first\n")
                yield box
            finally:
                up.terminate()


@pytest.mark.parametrize("box", [3], indirect=True)
def test_a_full_cluster_serves_reads_and_deletions_and_then_writes_again(box: Box) -> None:
    nodes = box.nodes()
    count = 1 + box.write_until_refused()
    assert "producers are refused" in box.run("doctor", status=1)
    assert "is nearly full" in str(why_no_answer(Session(box.servers, timeout_s=WAIT_S), "orders"))

    # Another program takes the margin, while a patient producer waits.
    box.fill()
    patient = Producer({"bootstrap.servers": box.servers, "enable.idempotence": True})
    for number in range(3):
        patient.produce("orders", b"%d" % number)
    box.run("topics", "create", "another")
    with Admin(box.servers) as admin:
        assert len(list(admin.consume("orders"))) == count
        box.run("topics", "delete-records", "orders", "--offset", str(count // 2), "--yes")
        assert patient.flush(WAIT_S) == 0
        records = list(admin.consume("orders"))
    assert [record.offset for record in records] == list(range(count // 2, count + 3))
    assert [record.value for record in records[-3:]] == [b"0", b"1", b"2"]
    assert box.nodes() == nodes


@pytest.mark.parametrize("box", [1], indirect=True)
@pytest.mark.parametrize("lacks_inodes", [False, True], ids=["blocks", "inodes"])
def test_a_node_without_any_room_serves_reads(box: Box, lacks_inodes: bool) -> None:
    nodes = box.nodes()
    (metadata,) = box.disk.glob("shop/node-1/data/__cluster_metadata-0/*.log")
    eventually(lambda: metadata.stat().st_blocks > 100, "the metadata log to get its space")
    (box.take_inodes if lacks_inodes else box.fill_like_root)()

    # This takes more than the last block of the metadata log.
    box.run("topics", "create", "new", "--partitions", "60")
    assert box.run("consume", "orders").split()[0] == "first"
    symptom = "free inode" if lacks_inodes else "producers are refused"
    assert symptom in box.run("doctor", status=1)

    for path in box.disk.glob("other*"):
        path.unlink()
    box.run("produce", "new", stdin="second\n")
    assert box.run("consume", "new").split()[0] == "second"
    assert box.nodes() == nodes


@pytest.mark.parametrize("box", [1], indirect=True)
def test_a_start_waits_for_room_and_says_so(box: Box) -> None:
    # The node's log has room for some lines, and that of `up` has none.
    node_log = box.disk / "shop/node-1/node.log"
    for path, more_bytes in ((box.disk / "up.log", 0), (node_log, 1)):
        with path.open("ab") as log:
            log.write(b"\n" * (-path.stat().st_size % 4096 + more_bytes))
    up = psutil.Process(box.up.pid)
    (node,) = box.nodes()
    up.suspend()
    try:
        node.kill()
        eventually(lambda: node.status() == psutil.STATUS_ZOMBIE and node.num_threads() == 1)
        box.fill()  # Also the reserve of the dead node.
    finally:
        up.resume()
    eventually(lambda: "waiting for free space or inodes" in node_log.read_text())
    for command, directory in (("status", box.disk / "shop"), ("up", box.disk)):
        assert "a start needs free space" in box.run(command, f"--dir={directory}", status=1)

    (box.disk / "other").unlink()
    box.run("produce", "orders", stdin="second\n")
    assert box.run("consume", "orders").split()[:2] == ["first", "second"]
    box.up.terminate()
    assert box.up.wait(WAIT_S) == 0
    assert "has room again" in node_log.read_text()
    assert "node 1 is waiting for free space" in (box.disk / "up.log").read_text()
