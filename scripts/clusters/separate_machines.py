"""Three nodes of raftlog or Apache Kafka, each in its own network namespace. Needs root."""

from __future__ import annotations

import struct
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from clusters.kafka_cluster import KafkaCluster
from clusters.local_cluster import REQUEST_TIMEOUT_S, LocalCluster, Node
from raftlog.chaos.links import KINDS, REPLICATION
from raftlog.chaos.namespaces import Namespaces, address_of
from raftlog.client.login import ClientLogin
from raftlog.client.wire import WireClient
from raftlog.local.files.node_files import AUTHORITY_FILE, CERTIFICATE_FILE, cluster_settings
from raftlog.local.processes import kill_processes
from raftlog.local.security.protection import Protection

NODE_IDS: Final = (1, 2, 3)
BROKER_PORT: Final = 9092
CONTROLLER_PORT: Final = 9093
TO_BROKER_PORT: Final = "to the broker's port"  # A kind of link.
ALL_KINDS: Final = (*KINDS, TO_BROKER_PORT)


class Switch(Namespaces):
    """Namespaces that can also close a broker's port, and leave its own connections open."""

    def __init__(self) -> None:
        super().__init__(NODE_IDS, controller_port=CONTROLLER_PORT, seed=0)

    def _kind_of(self, source: int, target: int, packet: bytes) -> str:
        kind = super()._kind_of(source, target, packet)
        header_end = 4 * (packet[0] & 0xF)
        _, target_port = struct.unpack_from(">HH", packet, header_end)
        return TO_BROKER_PORT if kind == REPLICATION and target_port == BROKER_PORT else kind


class SeparateMachines(LocalCluster):
    """A cluster with the replication of `quorum init`, and otherwise with default settings."""

    def __init__(self, switch: Switch, directory: Path, *, has_tls: bool) -> None:
        self._switch = switch
        self._protection = Protection(directory / "security") if has_tls else None
        self.authority = str(directory / "security" / AUTHORITY_FILE) if has_tls else ""
        if has_tls:
            self.login = ClientLogin(
                {"security.protocol": "SSL", "ssl.ca.location": self.authority}
            )
        count = len(NODE_IDS)
        super().__init__(
            count,
            directory=directory,
            settings=cluster_settings(count),
            ports=[BROKER_PORT] * 3 * count,
        )

    def prepare(self, node: Node, settings: Mapping[str, str], *, cluster_id: str) -> None:
        host = address_of(node.node_id)
        protocol = "PLAINTEXT" if self._protection is None else "SSL"
        voters = (f"{each}@{address_of(each)}:{CONTROLLER_PORT}" for each in NODE_IDS)
        own = {
            "controller.quorum.voters": ",".join(voters),
            "listeners": f"BROKER://{host}:{BROKER_PORT},CONTROLLER://{host}:{CONTROLLER_PORT}",
            "listener.security.protocol.map": f"BROKER:{protocol},CONTROLLER:{protocol}",
            "inter.broker.listener.name": "BROKER",
            "allow.insecure.listeners": "true",
        }
        if self._protection is not None:
            self._protection.issue(node.directory / CERTIFICATE_FILE, [host])
            own |= {
                "ssl.keystore.type": "PEM",
                "ssl.keystore.location": str(node.directory / CERTIFICATE_FILE),
                "ssl.truststore.type": "PEM",
                "ssl.truststore.location": self.authority,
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
        host = address_of(node.node_id)
        return WireClient(host, BROKER_PORT, timeout_s=REQUEST_TIMEOUT_S, login=self.login)


class SeparateKafkaMachines(SeparateMachines, KafkaCluster):
    """The same with Apache Kafka. Call `KafkaCluster.fetch` first."""
