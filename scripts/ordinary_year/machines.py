"""The shop's cluster: three machines with TLS and logins, prepared as the manual says."""

from __future__ import annotations

import base64
import shlex
import shutil
import ssl
import subprocess
import sys
import urllib.request
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from clusters.local_cluster import HOST, LocalCluster, Node

from raftlog.clients.children.processes import raftlog_command
from raftlog.clients.connection.login import ClientLogin
from raftlog.ops.local.files.node_files import (
    AUTHORITY_FILE,
    DATA_DIRECTORY,
    FOLDER,
    edit_properties,
    found_cluster_id,
    read_properties,
)
from raftlog.ops.local.security.protection import PASSWORDS_FILE, PROMETHEUS
from tests.waiting import PATIENT, WAIT_S

NODES: Final = 3
# Minutes are compressed into seconds.
SHORT_INTERVALS: Final = {
    "log.cleaner.backoff.ms": "1000",
    "log.retention.check.interval.ms": "1000",
    "log.segment.delete.delay.ms": "1000",
}
SETTINGS: Final = PATIENT | SHORT_INTERVALS


class ShopCluster(LocalCluster):
    """The nodes, and the operator's terminal."""

    client_settings: dict[str, str]  # For librdkafka.
    admin_config: Path | None = None
    app_config: Path | None = None

    def has_older_release(self) -> bool:
        return False

    def pid_of(self, node: Node) -> int:
        return node.process.pid

    def attempt(
        self, line: str, *more: str | Path, stdin: str = ""
    ) -> subprocess.CompletedProcess[str]:
        """Run a command line of `raftlog` as the administrator. `more` needs no quotes."""
        _, *arguments = shlex.split(line)
        profile = ["-b", self.bootstrap_servers]
        if self.admin_config:
            profile += ["--client-config", str(self.admin_config)]
        command = raftlog_command(*profile, "--timeout", str(WAIT_S), *arguments, *map(str, more))
        return _run(command, stdin)

    def run(self, line: str, *more: str | Path, stdin: str = "") -> str:
        """Like `attempt`, for a command that must succeed. Return its output."""
        done = self.attempt(line, *more, stdin=stdin)
        assert done.returncode == 0, f"`{line}` has failed: {done.stdout}{done.stderr}"
        return done.stdout


class Machines(ShopCluster):
    """A node on each machine. `python` has the release that they begin with."""

    def __init__(self, directory: Path, *, ports: Sequence[int], python: str) -> None:
        self.pythons = dict.fromkeys(range(1, NODES + 1), python)
        self.security = directory / FOLDER  # The copy of the operator and the shop.
        self.admin_config = self.security / "admin.conf"
        self.app_config = self.security / "app.conf"
        super().__init__(NODES, directory=directory, metrics=True, ports=ports)

        shutil.copytree(self.nodes[1].directory / FOLDER, self.security)
        corrections = {
            "bootstrap.servers": self.bootstrap_servers,
            "ssl.ca.location": str(self.security / AUTHORITY_FILE),
        }
        for config in (self.admin_config, self.app_config):
            edit_properties(config, corrections)
        self.client_settings = read_properties(self.admin_config)
        self.login = ClientLogin(self.client_settings)

    def prepare(self, node: Node, settings: Mapping[str, str], *, cluster_id: str) -> None:
        """Follow `raftlog docs several-machines`. The first node chooses the cluster's id."""
        options = [
            f"--node-id={node.node_id}",
            f"--voters={settings['controller.quorum.voters']}",
            f"--listener={node.address}",
            f"--dir={node.directory}",
            f"--set=metrics.listener={settings['metrics.listener']}",
            *(f"--set={name}={value}" for name, value in SETTINGS.items()),
        ]
        first = self.nodes[1]
        if node is not first:
            shutil.copytree(first.directory / FOLDER, node.directory / FOLDER)
            options.append(f"--cluster-id={found_cluster_id(first.directory / DATA_DIRECTORY)}")
        python = self.pythons[node.node_id]
        done = _run(raftlog_command("quorum", "init", "--secure", *options, python=python))
        assert done.returncode == 0, f"`raftlog quorum init` has failed: {done.stderr}"

    def command(self, node: Node) -> list[str]:
        return raftlog_command("start", "-c", str(node.config), python=self.pythons[node.node_id])

    def has_older_release(self) -> bool:
        return set(self.pythons.values()) != {sys.executable}

    def install_this_release(self, node: Node) -> None:
        self.pythons[node.node_id] = sys.executable

    def metrics_page(self, node_id: int) -> str:
        password = read_properties(self.security / PASSWORDS_FILE)[PROMETHEUS]
        login = base64.b64encode(f"{PROMETHEUS}:{password}".encode()).decode()
        request = urllib.request.Request(
            f"https://{HOST}:{self.nodes[node_id].metrics_port}/metrics",
            headers={"Authorization": f"Basic {login}"},
        )
        trust = ssl.create_default_context(cafile=self.security / AUTHORITY_FILE)
        opener = urllib.request.build_opener(
            urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=trust)
        )
        with opener.open(request, timeout=WAIT_S) as answer:
            return answer.read().decode()


def _run(command: list[str], stdin: str = "") -> subprocess.CompletedProcess[str]:
    return subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=2 * WAIT_S)
