"""Nodes of raftlog or Apache Kafka, each in its own network namespace. Needs root."""

from __future__ import annotations

import math
import struct
import time
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import ClassVar, Final

from clusters.commit_cluster import CommitCluster
from clusters.kafka_cluster import KafkaCluster
from clusters.local_cluster import REQUEST_TIMEOUT_S, LocalCluster, Node
from raftlog.clients.children.processes import kill_processes, raftlog_command
from raftlog.clients.connection.login import ClientLogin
from raftlog.clients.connection.wire import WireClient
from raftlog.ops.chaos.links import KINDS, REPLICATION
from raftlog.ops.chaos.namespaces import Namespaces, address_of
from raftlog.ops.local.files.durability import with_durability
from raftlog.ops.local.files.node_files import (
    AUTHORITY_FILE,
    CERTIFICATE_FILE,
    DATA_DIRECTORY,
    cluster_settings,
)
from raftlog.ops.local.security.protection import Protection

NODE_IDS: Final = (1, 2, 3)
BROKER_PORT: Final = 9092
CONTROLLER_PORT: Final = 9093
TO_BROKER_PORT: Final = "to the broker's port"  # A kind of link.
ALL_KINDS: Final = (*KINDS, TO_BROKER_PORT)
DELIVERY_S_MAX: Final = 1  # A packet that the switch has not delivered by then was dropped.
_DESTINATION_BYTES: Final = slice(16, 20)  # Of an IPv4 header.


class Traffic:
    """Counts what the switch does with packets, by comparing its input with its output."""

    def __init__(self) -> None:
        self.delivered = 0
        self.delay_s = 0.0  # Of all delivered packets together.
        self._arrived_s: dict[bytes, float] = {}

    def note_arrival(self, packet: bytes) -> None:
        self._arrived_s[packet] = time.monotonic()

    def note_delivery(self, packet: bytes) -> None:
        arrived_s = self._arrived_s.pop(packet, None)
        if arrived_s is not None:
            self.delivered += 1
            self.delay_s += time.monotonic() - arrived_s

    def dropped(self) -> int:
        overdue_s = time.monotonic() - DELIVERY_S_MAX
        arrivals_s = list(self._arrived_s.values())  # The switch's thread changes the dictionary.
        return sum(arrived_s < overdue_s for arrived_s in arrivals_s)


class Switch(Namespaces):
    """Namespaces that can also count packets, drop large ones, and close a broker's port.

    Closing the port leaves the broker's own connections open.
    """

    def __init__(self, node_ids: Sequence[int] = NODE_IDS) -> None:
        self.node_ids = tuple(node_ids)
        self._packet_bytes_max: dict[tuple[int, int | None], int] = {}
        self._counts: list[tuple[frozenset[tuple[int, int]], Traffic]] = []
        super().__init__(node_ids, controller_port=CONTROLLER_PORT, seed=0)

    def count(self, pairs: Iterable[tuple[int, int]]) -> Traffic:
        """Begin to count the packets from the first node of each pair to the second."""
        traffic = Traffic()
        self._counts.append((frozenset(pairs), traffic))
        return traffic

    def limit_size(self, pairs: Iterable[tuple[int, int]], *, packet_bytes_max: int) -> None:
        """Drop larger packets without telling the sender, as a tunnel with a wrong MTU does."""
        self._packet_bytes_max = dict.fromkeys(pairs, packet_bytes_max)

    def heal(self) -> None:
        self._packet_bytes_max = {}
        super().heal()

    def _forward(self, source: int, packet: bytes) -> None:
        pair = (source, self._by_address.get(packet[_DESTINATION_BYTES]))
        for pairs, traffic in self._counts:
            if pair in pairs:
                traffic.note_arrival(packet)
        if len(packet) <= self._packet_bytes_max.get(pair, math.inf):
            super()._forward(source, packet)

    def _deliver(self, target: int, packet: bytes) -> None:
        for _, traffic in self._counts:
            traffic.note_delivery(packet)
        super()._deliver(target, packet)

    def _kind_of(self, source: int, target: int, packet: bytes) -> str:
        kind = super()._kind_of(source, target, packet)
        header_end = 4 * (packet[0] & 0xF)
        _, target_port = struct.unpack_from(">HH", packet, header_end)
        return TO_BROKER_PORT if kind == REPLICATION and target_port == BROKER_PORT else kind


class SeparateMachines(LocalCluster):
    """A cluster with the replication of `quorum init`, and otherwise with default settings.

    `disks` has a directory on another file system for the data of each node. Their logs and
    settings stay in `directory`.
    """

    def __init__(
        self,
        switch: Switch,
        directory: Path,
        *,
        has_tls: bool,
        is_durable: bool = False,
        disks: Mapping[int, Path] | None = None,
    ) -> None:
        self._disks = disks
        self._switch = switch
        self._protection = Protection(directory / "security") if has_tls else None
        self.authority = str(directory / "security" / AUTHORITY_FILE) if has_tls else ""
        if has_tls:
            self.login = ClientLogin(
                {"security.protocol": "SSL", "ssl.ca.location": self.authority}
            )
        count = len(switch.node_ids)
        super().__init__(
            count,
            directory=directory,
            settings=with_durability(cluster_settings(count), is_durable),
            ports=[BROKER_PORT] * 3 * count,
        )

    def prepare(self, node: Node, settings: Mapping[str, str], *, cluster_id: str) -> None:
        host = address_of(node.node_id)
        protocol = "PLAINTEXT" if self._protection is None else "SSL"
        voters = (f"{each}@{address_of(each)}:{CONTROLLER_PORT}" for each in self.nodes)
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
        if self._disks is not None:
            data = self._disks[node.node_id] / DATA_DIRECTORY
            data.mkdir()
            node.directory.mkdir(exist_ok=True)
            (node.directory / DATA_DIRECTORY).symlink_to(data)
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


def machines_of_commit(commit: str, directory: Path) -> type[SeparateMachines]:
    """Return the kind of cluster that runs a commit. Raises ClientError."""

    class OfCommit(SeparateMachines, CommitCluster):
        pass

    OfCommit.check_out(commit, directory)
    return OfCommit


def machines_of_python(python: str) -> type[SeparateMachines]:
    """Return the kind of cluster that runs the raftlog of another Python's environment."""

    class OfPython(SeparateMachines):
        name: ClassVar[str] = python

        def command(self, node: Node) -> list[str]:
            return raftlog_command("start", "-c", str(node.config), python=python)

    return OfPython
