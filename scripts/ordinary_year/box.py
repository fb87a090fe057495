"""The shop's cluster on one machine, as `raftlog up` makes it."""

from __future__ import annotations

import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path

import psutil
from clusters.local_cluster import Node

from raftlog.clients.children.processes import (
    is_running,
    raftlog_command,
    start_process,
    stop_processes,
)
from raftlog.ops.local.up.supervisor import last_line_of
from tests.waiting import eventually

from .box_disk import BoxDisk
from .machines import NODES, SHORT_INTERVALS, ShopCluster


class Box(ShopCluster):
    """`ports` are consecutive, and the last is the console's. `options` are for `raftlog up`."""

    def __init__(self, directory: Path, *, ports: Sequence[int], options: Sequence[str]) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        super().__init__(NODES, directory=directory / "raftlog-data", metrics=True, ports=ports)
        self.client_settings = {"bootstrap.servers": self.bootstrap_servers}
        self.disk = BoxDisk(self.directory)
        self.up: subprocess.Popen[bytes] | None = None
        self._log = directory / "up.log"
        self._command = raftlog_command(
            "up",
            f"--dir={self.directory}",
            f"--base-port={ports[0]}",
            f"--console-port={ports[-1]}",
            *(f"--set={name}={value}" for name, value in SHORT_INTERVALS.items()),
            *options,
        )

    def prepare(self, node: Node, settings: Mapping[str, str], *, cluster_id: str) -> None:
        """`raftlog up` writes the files."""

    def start(self, *node_ids: int) -> None:
        assert not node_ids, "`raftlog up` starts all nodes"
        self.up = start_process(self._command, self._log, variables=self.disk.variables)

    def stop(self) -> None:
        stop_processes([self.up])

    def wait_ready(self, **_: object) -> None:
        def is_ready() -> bool:
            assert is_running(self.up), f"`raftlog up` has ended: {last_line_of(self._log)}"
            return self.attempt("raftlog status --dir", self.directory).returncode == 0

        eventually(is_ready, "the cluster to be ready")

    def processes(self) -> list[psutil.Process]:
        """Return the process of `raftlog up`, and then those that it has started."""
        up = psutil.Process(self.up.pid)
        return [up, *up.children(recursive=True)]

    def pid_of(self, node: Node) -> int:
        return next(one.pid for one in self.processes() if str(node.config) in one.cmdline())
