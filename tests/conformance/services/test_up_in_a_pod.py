"""`raftlog up` and the commands work with the environment variables that Kubernetes sets.

The path of their directory needs quotes and escapes.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from raftlog.ops.local.ports import free_ports
from tests.waiting import WAIT_S


def test_a_cluster_starts_and_takes_records(tmp_path: Path) -> None:
    port = free_ports(3)[0]
    directory = tmp_path / "Smith, Anna" / r"C\new 茶"
    address = f"tcp://127.0.0.1:{port}"
    link = f"RAFTLOG_PORT_{port}_TCP"
    variables = {
        "RAFTLOG_SERVICE_HOST": "127.0.0.1",
        "RAFTLOG_SERVICE_PORT": str(port),
        "RAFTLOG_PORT": address,
        link: address,
    }
    variables |= {f"{link}_PROTO": "tcp", f"{link}_PORT": str(port), f"{link}_ADDR": "127.0.0.1"}

    def raftlog(*arguments: object) -> None:
        command = [sys.executable, "-m", "raftlog_cli", *map(str, arguments)]
        done = subprocess.run(
            command,
            env=os.environ | variables,
            input="one",
            capture_output=True,
            text=True,
            timeout=2 * WAIT_S,
        )
        assert done.returncode == 0, done.stderr

    try:
        raftlog(
            "up", "--detach", "--no-console", "--nodes", 1, "--base-port", port, "--dir", directory
        )
        raftlog("-b", f"127.0.0.1:{port}", "--timeout", round(WAIT_S), "produce", "orders")
    finally:
        raftlog("down", "--dir", directory)
    assert (directory / "node-1" / "data" / "orders-0").is_dir()
