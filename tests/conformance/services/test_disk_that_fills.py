"""`raftlog up` on a small file system that really fills. Only its own processes have the mount."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import psutil
import pytest
from confluent_kafka import KafkaError, Producer

from raftlog import Admin
from raftlog.local.ports import free_ports
from raftlog.local.processes import raftlog_command
from tests.conformance.services.containers import hold, what_is_missing
from tests.in_process import run_here
from tests.waiting import PATIENT, WAIT_S, eventually

pytestmark = pytest.mark.long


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
    mount = 'mount -t tmpfs -o size=40m small "$0"; echo ready; exec cat'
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
def test_up_outlasts_a_node_that_cannot_start_and_says_why(box: Box) -> None:
    # Leave no room in the last block of a log.
    for path in (box.disk / "up.log", box.disk / "shop/node-1/node.log"):
        with path.open("ab") as log:
            log.write(b"\n" * (-path.stat().st_size % 4096))
    up = psutil.Process(box.up.pid)
    (node,) = box.nodes()
    up.suspend()
    try:
        node.kill()
        eventually(lambda: node.status() == psutil.STATUS_ZOMBIE and node.num_threads() == 1)
        box.fill()  # Also the reserve of the dead node.
    finally:
        up.resume()
    seen = {node}
    eventually(lambda: seen.update(box.nodes()) or len(seen) > 2, "a start to fail")

    (box.disk / "other").unlink()
    box.run("produce", "orders", stdin="second\n")
    assert box.run("consume", "orders").split()[:2] == ["first", "second"]
    box.up.terminate()
    assert box.up.wait(WAIT_S) == 0
    assert "No space left on device" in (box.disk / "up.log").read_text()
