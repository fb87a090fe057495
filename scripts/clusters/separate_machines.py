"""Three nodes, each in its own network namespace. Needs root."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Final

from clusters.local_cluster import REQUEST_TIMEOUT_S, LocalCluster, Node
from raftlog.clients.children.processes import kill_processes
from raftlog.clients.connection.wire import WireClient
from raftlog.ops.chaos.namespaces import Namespaces, address_of
from raftlog.ops.local.files.durability import with_durability
from raftlog.ops.local.files.node_files import cluster_settings

NODE_IDS: Final = (1, 2, 3)
BROKER_PORT: Final = 9092
CONTROLLER_PORT: Final = 9093


class SeparateMachines(LocalCluster):
    """A cluster that does not flush, in namespaces for NODE_IDS."""

    def __init__(self, switch: Namespaces, directory: Path) -> None:
        self._switch = switch
        count = len(NODE_IDS)
        super().__init__(
            count,
            directory=directory,
            settings=with_durability(cluster_settings(count), False),
            ports=[BROKER_PORT] * 3 * count,
        )

    def prepare(self, node: Node, settings: Mapping[str, str], *, cluster_id: str) -> None:
        host = address_of(node.node_id)
        voters = (f"{each}@{address_of(each)}:{CONTROLLER_PORT}" for each in self.nodes)
        own = {
            "controller.quorum.voters": ",".join(voters),
            "listeners": f"BROKER://{host}:{BROKER_PORT},CONTROLLER://{host}:{CONTROLLER_PORT}",
            "listener.security.protocol.map": "BROKER:PLAINTEXT,CONTROLLER:PLAINTEXT",
            "inter.broker.listener.name": "BROKER",
            "allow.insecure.listeners": "true",
        }
        super().prepare(node, {**settings, **own}, cluster_id=cluster_id)

    @property
    def bootstrap_servers(self) -> str:
        return ",".join(f"{address_of(node_id)}:{BROKER_PORT}" for node_id in self.nodes)

    def start(self, *node_ids: int) -> None:
        for node_id in node_ids or self.nodes:
            with self._switch.inside(node_id):
                super().start(node_id)

    def stop(self) -> None:
        """Kill the nodes. A clean stop takes long if a link is broken."""
        kill_processes(node.process for node in self.nodes.values())

    def client(self, node: Node | None = None) -> WireClient:
        if node is None:
            return super().client()
        return WireClient(address_of(node.node_id), BROKER_PORT, timeout_s=REQUEST_TIMEOUT_S)
