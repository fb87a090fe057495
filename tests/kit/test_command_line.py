"""The installed command `raftlog`: a cluster of processes, and a record that goes in and out."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

from raftlog.ops.local.ports import free_ports

TIMEOUT_S = 120
RAFTLOG = str(Path(sys.executable).with_name("raftlog"))


def test_a_record_goes_through_a_cluster_of_processes(tmp_path: Path) -> None:
    up = [
        RAFTLOG,
        "--json",
        "up",
        "--nodes",
        "3",
        "--dir",
        str(tmp_path),
        "--base-port",
        str(free_ports(9)[0]),
    ]
    with subprocess.Popen(up, stdout=subprocess.PIPE, text=True) as cluster:
        assert cluster.stdout is not None
        try:
            events = (json.loads(line) for line in cluster.stdout)
            servers = next(
                event["bootstrap_servers"] for event in events if event["event"] == "ready"
            )
            client = [RAFTLOG, "--bootstrap-server", servers, "--timeout", "60"]
            subprocess.run(
                [*client, "produce", "orders"],
                input="tea\n",
                text=True,
                check=True,
                timeout=TIMEOUT_S,
            )
            read = subprocess.run(
                [*client, "consume", "orders"],
                capture_output=True,
                text=True,
                check=True,
                timeout=TIMEOUT_S,
            )
        finally:
            subprocess.run([RAFTLOG, "down", "--dir", str(tmp_path)], check=True, timeout=TIMEOUT_S)
    assert (read.stdout, cluster.returncode) == ("tea\n", 0)
