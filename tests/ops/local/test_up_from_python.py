"""A cluster of real processes that a program runs through the library."""

from __future__ import annotations

import subprocess
import sys
import threading
from pathlib import Path
from unittest.mock import patch

import pytest

from raftlog.base.version import VERSION
from raftlog.clients.children.processes import (
    is_running,
    start_process,
    stop_processes,
    wait_for_end,
)
from raftlog.ops.local.files.node_files import config_of
from raftlog.ops.local.ports import free_ports
from raftlog.ops.local.up.status import ClusterStatus, cluster_status
from raftlog.ops.local.up.up import Observer, Ready, Stop, open_cluster, run_cluster
from raftlog.ops.local.up.up_options import UpOptions

TOOLS = (
    "api",
    "testing",
    *(f"clients.{name}" for name in ("admin", "records", "registry")),
    *(f"ops.{name}" for name in ("chaos", "console", "datadir", "doctor")),
)


def test_a_program_runs_a_cluster_and_an_error_leaves_no_node(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    port = free_ports(3)[0]
    stop = Stop()
    options = UpOptions(directory=tmp_path, nodes=1, base_port=port)
    seen: list[ClusterStatus] = []
    kinds: list[str] = []

    class Failing(Observer):
        def ready(self, ready: Ready) -> None:
            raise LookupError(ready.bootstrap_servers)

    class Stopping(Observer):
        def ready(self, ready: Ready) -> None:
            seen.append(cluster_status(tmp_path))
            with patch("raftlog.ops.local.up.status.VERSION", "99.0.0"):
                seen.append(cluster_status(tmp_path))
            stop.request()

        def event(self, kind: str, text: str, *, node: int | None = None) -> None:
            kinds.append(kind)

    with open_cluster(options) as cluster, pytest.raises(LookupError, match=f"127.0.0.1:{port}"):
        run_cluster(cluster, Failing(), Stop())
    assert cluster.files.is_new
    assert not is_running(cluster.supervisor.nodes[0].process)
    with open_cluster(options) as cluster:
        assert not cluster.files.is_new  # It was ready, so its files stay.
        run_cluster(cluster, Stopping(), stop)
    assert seen[0].bootstrap_servers == f"127.0.0.1:{port}"
    assert seen[0].process is not None
    assert seen[0].other_release is None
    assert VERSION in seen[1].other_release
    assert kinds == ["stopping", "stopped"]
    assert cluster_status(tmp_path).state == "stopped"
    assert capfd.readouterr() == ("", "")


def test_a_node_imports_no_tools(tmp_path: Path) -> None:
    with open_cluster(UpOptions(directory=tmp_path, nodes=1, base_port=free_ports(3)[0])):
        pass
    program = """if True:
        import sys
        from raftlog.node.server import node, run
        from raftlog_cli import main
        run.main = lambda *_, **__: print(*sys.modules)
        main.main()
    """
    command = [sys.executable, "-P", "-c", program, "start", "-c", str(config_of(tmp_path, 1))]
    modules = subprocess.run(
        command, capture_output=True, text=True, check=True, timeout=120
    ).stdout.split()
    assert [
        name for name in modules if name.startswith(tuple(f"raftlog.{tool}" for tool in TOOLS))
    ] == []
    assert {name for name in modules if name.startswith("raftlog.ops.local.")} == {
        f"raftlog.ops.local.{name}"
        for name in (
            "files",
            "files.machine_files",
            "files.moved_paths",
            "files.node_files",
            "monitoring",
            "monitoring.alerts",
            "monitoring.prometheus",
            "service",
            "service.service_options",
        )
    }


def test_a_process_outlives_the_thread_that_started_it(tmp_path: Path) -> None:
    started = []
    thread = threading.Thread(
        target=lambda: started.append(start_process(["sleep", "120"], tmp_path / "log"))
    )
    thread.start()
    thread.join()
    assert wait_for_end(started, timeout_s=0.2) == started
    assert stop_processes([*started, None]) == []
    assert not is_running(started[0])
