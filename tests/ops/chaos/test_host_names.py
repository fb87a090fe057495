"""Real nodes on three machines with Debian's /etc/hosts, whose name server becomes silent."""

from __future__ import annotations

import contextlib
import re
import sys
from collections.abc import Mapping
from pathlib import Path

import pytest
from clusters.local_cluster import Node
from clusters.separate_machines import CONTROLLER_PORT, NODE_IDS, SeparateMachines

from raftlog.clients.admin.queries.quorum import describe_quorum
from raftlog.clients.connection.errors import ClientError
from raftlog.ops.chaos.namespaces import Namespaces, address_of
from tests.waiting import eventually

pytestmark = pytest.mark.failover

# Runs a node with these names. Once the file `silence` exists, no lookup ends.
WITH_NAMES = """
import os, socket, threading
from raftlog.node.server.run import main
resolve = socket.getaddrinfo
def ask(host, *arguments, **options):
    if host in {hosts!r} and os.path.exists({silence!r}):
        threading.Event().wait()
    return resolve({hosts!r}.get(host, host), *arguments, **options)
socket.getaddrinfo = ask
main({config!r}, overrides={{"broker.session.timeout.ms": "30000"}})
"""


class NamedMachines(SeparateMachines):
    def prepare(self, node: Node, settings: Mapping[str, str], *, cluster_id: str) -> None:
        super().prepare(node, settings, cluster_id=cluster_id)
        text = node.config.read_text(encoding="utf-8")
        for node_id in NODE_IDS:
            text = text.replace(address_of(node_id), f"machine{node_id}")
        node.config.write_text(text, encoding="utf-8")

    def command(self, node: Node) -> list[str]:
        hosts = {f"machine{node_id}": address_of(node_id) for node_id in NODE_IDS}
        hosts[f"machine{node.node_id}"] = "127.0.1.1"
        silence = str(self.directory / "silence")
        program = WITH_NAMES.format(hosts=hosts, silence=silence, config=str(node.config))
        return [sys.executable, "-c", program]


@pytest.mark.long
def test_the_cluster_forms_and_survives_its_controller(tmp_path: Path) -> None:
    try:
        switch = Namespaces(NODE_IDS, controller_port=CONTROLLER_PORT, seed=0)
    except ClientError as error:
        pytest.skip(str(error))
    with contextlib.closing(switch), NamedMachines(switch, tmp_path) as cluster:
        cluster.start()
        cluster.wait_ready()
        former = cluster.controller()
        (tmp_path / "silence").touch()
        cluster.kill(former)

        def knows_successor(node: Node) -> bool:
            with cluster.client(node) as client:  # The broker forwards this to the controller.
                return describe_quorum(client).leader_id not in (former, -1)

        survivors = [node for node in cluster.nodes.values() if node.running]
        eventually(lambda: all(map(knows_successor, survivors)), ignoring=ClientError)
        logs = "".join(node.log.read_text(encoding="utf-8") for node in survivors)
        assert set(re.findall(r"fencing broker (\d)", logs)) <= {str(former)}
