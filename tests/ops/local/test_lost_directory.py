"""`raftlog up` ends if its directory is gone, and starts no node that has lost its own."""

from __future__ import annotations

import shutil
import sys
from pathlib import Path

import pytest

from raftlog.clients.connection.errors import ClientError
from raftlog.ops.local.ports import free_ports
from raftlog.ops.local.up.running import LOCK_FILE, RUNNING_FILE, locked
from raftlog.ops.local.up.supervisor import NodeProcess, NodeState, Supervisor
from raftlog.ops.local.up.up import Observer, Ready, Stop, open_cluster, run_cluster
from raftlog.ops.local.up.up_options import UpOptions
from tests.waiting import eventually

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="Windows keeps open files")


def test_the_end_of_up_leaves_the_files_of_its_successor(tmp_path: Path) -> None:
    with locked(tmp_path) as lock:
        assert lock.is_in_place()
        (tmp_path / LOCK_FILE).unlink()
        (tmp_path / LOCK_FILE).touch()
        assert not lock.is_in_place()
    assert (tmp_path / RUNNING_FILE).exists()


def test_one_lost_node_stays_stopped_and_the_last_one_ends_the_cluster(tmp_path: Path) -> None:
    command = [sys.executable, "-c", """print('{"LOST_DIRECTORY": "1"}'); exit(1)"""]
    first, second = (
        NodeProcess(number, "", (), tmp_path / "log", reporting_command=command)
        for number in (1, 2)
    )
    second.state = NodeState.WAITING
    second.restart_s = float("inf")
    Supervisor([first]).start()
    supervisor = Supervisor([first, second])
    eventually(supervisor.tick)
    assert first.state is NodeState.STOPPED

    second.restart_s = 0
    with pytest.raises(ClientError, match="node 2 has stopped, and is not started again"):
        eventually(lambda: supervisor.tick() and False)
    assert first.restarts == 0


@pytest.mark.long
@pytest.mark.parametrize("lost", ["", "node-1"])
def test_up_ends(tmp_path: Path, lost: str) -> None:
    directory = tmp_path / "cluster"

    class Remover(Observer):
        def ready(self, ready: Ready) -> None:
            shutil.move(directory / lost, tmp_path / "away")

    options = UpOptions(directory=directory, nodes=1, base_port=free_ports(3)[0], console=False)
    with pytest.raises(ClientError, match="was deleted, moved or replaced"):  # noqa: SIM117
        with open_cluster(options) as cluster:
            run_cluster(cluster, Remover(), Stop())
    assert not (directory / lost).exists()
