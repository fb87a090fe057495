"""A secure cluster of real processes loses two of three disks, and recovers.

Its operator follows the advice of `doctor`.
"""

from __future__ import annotations

import json
import shlex
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from raftlog_cli.main import run

from raftlog.ops.local.ports import free_ports
from tests.waiting import GaveUp, eventually

WAIT_S = 120.0
OTHER_CLUSTER_ID = "b3RoZXItY2x1c3Rlci1pZA"
PROGRAM = (sys.executable, "-m", "raftlog_cli")

pytestmark = [pytest.mark.failover, pytest.mark.long]


class Machines:
    """Three nodes, each with its own directory."""

    def __init__(self, home: Path, capture: pytest.CaptureFixture[str]) -> None:
        self.home = home
        self._capture = capture
        self._ports = free_ports(9)
        self.processes: dict[int, subprocess.Popen[bytes]] = {}

    def run(self, *arguments: object) -> tuple[int, str]:
        self._capture.readouterr()
        status = run(list(map(str, arguments)))
        captured = self._capture.readouterr()
        return status, captured.out or captured.err

    @property
    def client(self) -> list[str]:
        return [
            "-b",
            f"127.0.0.1:{self._ports[2]}",
            "--client-config",
            str(self.home / "3" / "security" / "admin.properties"),
        ]

    def prepare(self, node_id: int, cluster_id: str | None) -> str:
        directory = self.home / str(node_id)
        ports = self._ports
        if cluster_id is not None:
            shutil.copytree(self.home / "3" / "security", directory / "security")
            # With this file, `quorum init` would refuse the wrong id that the test needs.
            (directory / "security" / "cluster.id").unlink()
        voters = ",".join(f"{voter}@127.0.0.1:{ports[2 + voter]}" for voter in (1, 2, 3))
        options = [
            "--voters",
            voters,
            "--listener",
            f"127.0.0.1:{ports[node_id - 1]}",
            "--set",
            f"metrics.listener=127.0.0.1:{ports[5 + node_id]}",
        ]
        joining = [] if cluster_id is None else ["--cluster-id", cluster_id]
        status, text = self.run(
            "--json",
            "quorum",
            "init",
            "--secure",
            "--node-id",
            node_id,
            "--dir",
            directory,
            *options,
            *joining,
        )
        assert status == 0, text
        return str(json.loads(text)["cluster_id"])

    def start(self, node_id: int, command: str | None = None) -> None:
        words = (
            shlex.split(command)[1:]
            if command
            else ["start", "-c", str(self.home / str(node_id) / "server.properties")]
        )
        with (self.home / f"{node_id}.log").open("ab") as log:
            self.processes[node_id] = subprocess.Popen(
                [*PROGRAM, *words], stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )

    def kill(self, node_id: int) -> None:
        process = self.processes.pop(node_id)
        process.kill()
        process.wait()

    def until(self, condition: Callable[[], Any]) -> Any:
        """Wait as `eventually` does, and show the logs of the nodes if it gives up."""
        try:
            return eventually(condition, timeout_s=WAIT_S)
        except GaveUp as error:
            error.add_note(
                "\n".join(
                    path.read_text(encoding="utf-8")[-3000:]
                    for path in sorted(self.home.glob("*.log"))
                )
            )
            raise

    def findings(self, *arguments: object) -> list[dict[str, Any]] | None:
        status, text = self.run("--json", "doctor", "--ignore", "disk-space", *arguments)
        return json.loads(text)["findings"] if status != 3 else None

    def advice(self, node_id: int, beginning: str) -> list[str]:
        """Wait until the first finding about a node's directory begins so, and return its first
        command.
        """

        def first() -> str | None:
            found = self.findings(self.home / str(node_id))
            return (
                found[0]["cures"][0]["command"]
                if found and found[0]["finding"].startswith(beginning)
                else None
            )

        return shlex.split(self.until(first))


@pytest.fixture
def machines(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> Iterator[Machines]:
    machines = Machines(tmp_path, capfd)
    yield machines
    for node_id in list(machines.processes):
        machines.kill(node_id)


def test_the_advice_for_a_lost_quorum_and_a_wrong_cluster_id_works(machines: Machines) -> None:
    cluster_id = machines.prepare(3, None)
    for node_id in (1, 2):
        machines.prepare(node_id, cluster_id)
    for node_id in (1, 2, 3):
        machines.start(node_id)
    machines.until(
        lambda: (
            machines.run(*machines.client, "topics", "create", "orders", "-p", 3, "-r", 3)[0] == 0
        )
    )
    records = "".join(f"{number}\n" for number in range(100))
    subprocess.run(
        [*PROGRAM, *machines.client, "--timeout", "60", "produce", "orders"],
        input=records,
        text=True,
        check=True,
    )
    status, text = machines.run("quorum", "recover", machines.home / "3")
    assert (status, "the quorum is not lost" in text) == (0, True)

    for node_id in (1, 2):
        machines.kill(node_id)
        shutil.rmtree(machines.home / str(node_id))
    assert machines.advice(3, "there is no active controller")[:2] == ["raftlog", "start"]
    assert (
        "no active controller"
        in machines.run(*machines.client, "--timeout", 1, "quorum", "status")[1]
    )
    for node_id, given in ((1, OTHER_CLUSTER_ID), (2, cluster_id)):
        machines.prepare(node_id, given)
        machines.start(node_id)
    command = machines.advice(
        1,
        (
            "wrong cluster id: node 1 does not belong to the same cluster as the other "
            "controllers; controllers 2 and 3"
        ),
    )
    machines.kill(1)
    subprocess.run(command, check=True)
    machines.start(1)

    command = machines.advice(3, "the quorum is lost: controllers 1 and 2")
    assert "node 3 is running" in machines.run("--json", *command[1:])[1]
    status, text = machines.run("quorum", "recover", machines.home / "2")
    assert (status, "Stop node 3, and run this there" in text) == (1, True)
    machines.kill(3)
    assert not json.loads(machines.run("--json", *command[1:], "--dry-run")[1])["recovered"]
    status, text = machines.run(*command[1:], "--yes")
    assert (status, "It is unknown whether" in text) == (0, True), text
    repeated = json.loads(machines.run("--json", *command[1:])[1])
    assert repeated["kept"] in text
    assert list(Path(repeated["kept"]).glob("*.log"))
    machines.start(3, repeated["start"])

    machines.until(lambda: machines.findings(*machines.client, "--ignore", "leadership") == [])
    status, text = machines.run(*machines.client, "--timeout", 60, "consume", "orders")
    assert sorted(text.split()) == sorted(records.split())
    assert machines.findings(machines.home / "3") == []
