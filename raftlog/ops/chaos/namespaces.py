"""Network namespaces for the nodes of a chaos run.

They need root on Linux, and allow real packet loss, also for clients.

Each node has its own namespace, and all clients share the one of the run. Each namespace has one
interface, a TUN device. This module reads and writes the other ends of these devices, like a
switch: it drops, delays or forwards each packet by its source, its target and the listener of its
connection. Nothing is installed in the system, and the namespaces disappear with the last process
that uses them. (netem, which could do the same, is missing in many kernels.)
"""

from __future__ import annotations

import contextlib
import os
import struct
import subprocess
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Final

from raftlog.base.system import namespaces
from raftlog.clients.connection.errors import ClientError

from .links import BROKER_PORT, CLIENTS, CLIENTS_NODE, CONTROLLER, REPLICATION, Network

NETWORK: Final = "10.213.77"
INTERFACE: Final = "link0"
PACKET_BYTES_MAX: Final = 65535
PACKETS_AT_ONCE_MAX: Final = 64  # Read from one device before the next one.

_IP_VERSION: Final = 4
_TCP: Final = 6
# Positions in an IPv4 header.
_PROTOCOL_BYTE: Final = 9
_DESTINATION_BYTES: Final = slice(16, 20)


def address_of(node_id: int) -> str:
    return f"{NETWORK}.{node_id + 1}"


@dataclass(slots=True)
class _Port:
    """The open file of a namespace, and our end of its device."""

    namespace: int
    device: int


class Namespaces(Network):
    """The namespaces of a run, and the switch between them.

    All nodes use `controller_port` for their controller listener. The main thread must create and
    close this object. Until it is closed, the main thread and all its new threads and processes are
    in the clients' namespace.
    """

    def __init__(
        self,
        node_ids: Iterable[int],
        *,
        controller_port: int,
        seed: int,
        broker_port: int | None = None,
    ) -> None:
        """Create and enter the namespaces. Raises ClientError if the system does not allow it."""
        if (missing := namespaces.what_is_missing()) is not None:
            raise ClientError(missing)
        super().__init__(seed=seed)
        self._controller_port = controller_port
        self._broker_port = broker_port  # The listener for other brokers.
        # When the last delayed packet is delivered. Packets keep their order.
        self._due_s: dict[tuple[int, int, str], float] = {}
        self._ports: dict[int, _Port] = {}
        self._home = namespaces.open_current()
        try:
            # Creating a namespace moves the calling thread into it, so each gets a new thread.
            for node_id in (CLIENTS_NODE, *node_ids):
                self._ports[node_id] = _in_thread(lambda node_id=node_id: _make_port(node_id))  # type: ignore[misc]
        except (OSError, subprocess.CalledProcessError) as error:
            super().close()
            self._close_files()
            raise ClientError(f"can't create network namespaces: {error}") from None
        self._by_address = {
            bytes(map(int, address_of(node_id).split("."))): node_id for node_id in self._ports
        }
        self._call(self._start())
        namespaces.enter(self._ports[CLIENTS_NODE].namespace)

    async def _start(self) -> None:
        for node_id, port in self._ports.items():
            self._loop.add_reader(port.device, self._read_packets, node_id, port.device)

    def close(self) -> None:
        """Return to the original namespace.

        Processes that still run in the others have no network afterwards.
        """
        namespaces.enter(self._home)
        super().close()
        self._loop.close()
        self._close_files()

    def _close_files(self) -> None:
        for port in self._ports.values():
            os.close(port.namespace)
            os.close(port.device)
        os.close(self._home)

    @contextlib.contextmanager
    def inside(self, node_id: int) -> Iterator[None]:
        """Start processes in the namespace of a node."""
        namespaces.enter(self._ports[node_id].namespace)
        try:
            yield
        finally:
            namespaces.enter(self._ports[CLIENTS_NODE].namespace)

    def _read_packets(self, source: int, device: int) -> None:
        for _ in range(PACKETS_AT_ONCE_MAX):
            try:
                packet = os.read(device, PACKET_BYTES_MAX)
            except OSError:
                return
            self._forward(source, packet)

    def _forward(self, source: int, packet: bytes) -> None:
        """Drop, delay or deliver a packet, according to the faults of its link."""
        if packet[0] >> 4 != _IP_VERSION:
            return
        target = self._by_address.get(packet[_DESTINATION_BYTES])
        if target is None:
            return
        port = self._directions.get((source, target, BROKER_PORT))
        if (
            port is not None
            and port.stops(len(packet))
            and _ports_of(packet)[1] == self._broker_port
        ):
            port.note_traffic()
            return
        key = (source, target, self._kind_of(source, target, packet))
        direction = self._directions.get(key)
        if direction is None:
            self._deliver(target, packet)
            return
        direction.note_traffic(len(packet))
        slowness = direction.slowness
        if direction.stops(len(packet)) or self._rng.random() < slowness.loss:
            return
        delay_s = slowness.delay_s + self._rng.uniform(-slowness.jitter_s, slowness.jitter_s)
        self._due_s[key] = max(self._due_s.get(key, 0.0), self._loop.time() + max(0.0, delay_s))
        self._loop.call_at(self._due_s[key], self._deliver, target, packet)

    def _kind_of(self, source: int, target: int, packet: bytes) -> str:
        """The kind of the link, by the port of the listener."""
        if CLIENTS_NODE in (source, target):
            return CLIENTS
        return CONTROLLER if self._controller_port in _ports_of(packet) else REPLICATION

    def _deliver(self, target: int, packet: bytes) -> None:
        # If the device is full, the packet is lost, as in a real network.
        with contextlib.suppress(OSError):
            os.write(self._ports[target].device, packet)


def _ports_of(packet: bytes) -> tuple[int, ...]:
    """Return the source port and the destination port. Both are 0 unless it is a TCP packet."""
    # The low four bits are the length of the IP header in words. The TCP ports follow it.
    header_end = 4 * (packet[0] & 0xF)
    if packet[_PROTOCOL_BYTE] != _TCP or len(packet) < header_end + 4:
        return 0, 0
    return struct.unpack_from(">HH", packet, header_end)


def _make_port(node_id: int) -> _Port:
    """Create a namespace with one interface, and move the calling thread there.

    Raises OSError, CalledProcessError.
    """
    namespaces.enter_new()
    namespace = namespaces.open_current()
    device = namespaces.open_device(INTERFACE)
    for command in (
        f"addr add {address_of(node_id)}/24 dev {INTERFACE}",
        f"link set {INTERFACE} up",
        "link set lo up",
    ):
        subprocess.run(["ip", *command.split()], check=True, capture_output=True)
    return _Port(namespace, device)


def _in_thread[T](work: Callable[[], T]) -> T:
    """Call `work` in a new thread, and return its result."""
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(work).result()
