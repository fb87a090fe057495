"""The links between the nodes of a chaos run: TCP proxies that cut and delay connections.

They do not need root.

Each node advertises one proxy for its controller listener, and one for its listener for other
brokers. So no address that a node can learn bypasses the proxies. A proxy knows the source of a
connection by the client id in the first request, such as `raft-2` or `broker-2-fetcher`. Clients
connect to the brokers directly, unless a machine is to vanish. Then they get a third proxy.

While a direction is cut, the proxy keeps all data, and also the opening and closing of connections.
It delivers them after the link is healed, as TCP does with retransmissions. Packet loss is
simulated as the delay that it causes in TCP. Unlike a real cut, a proxy lets TCP's handshake
complete, so a new connection waits for its first response instead.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import random
import re
import struct
import threading
from collections.abc import Callable, Coroutine, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from raftlog.base.background import cancel_and_wait
from raftlog.base.protocol.node_clients import is_node
from raftlog.base.system.loops import new_loop
from raftlog.node.network.connection_budget import TOOL_CLIENT_IDS

CONTROLLER: Final = "controller"
REPLICATION: Final = "replication"
KINDS: Final = (CONTROLLER, REPLICATION)
CLIENTS: Final = "clients"  # The kind of the links between nodes and clients.
CLIENTS_NODE: Final = 0  # The node id that stands for all clients. Nodes are numbered from 1.
# The part of REPLICATION that goes to the listener of a broker. It can only be cut.
BROKER_PORT: Final = "broker-port"
HOST: Final = "127.0.0.1"
CHUNK_BYTES: Final = 65536
# The chunks queued in one direction of a connection. At this limit the proxy stops reading, and TCP
# slows down the sender.
CHUNKS_QUEUED_MAX: Final = 64
FIRST_FRAME_BYTES_MAX: Final = 65536
LOSS_DELAY_S: Final = 0.2  # The shortest retransmission time-out of TCP on Linux.
CALL_TIMEOUT_S: Final = 30.0
UNKNOWN: Final = 0  # The node of a connection without a node's client id. It has no faults.

# Length, API key, version, correlation id, length of the client id.
_REQUEST_HEADER: Final = struct.Struct(">ihhih")
_NODE_ID: Final = re.compile(r"\d+")

type Serve = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Coroutine[Any, Any, None]]


@dataclass(slots=True)
class Slowness:
    """The delay of one direction in seconds, and the share of lost packets."""

    delay_s: float = 0.0
    jitter_s: float = 0.0
    loss: float = 0.0

    def sample_s(self, rng: random.Random) -> float:
        lost = LOSS_DELAY_S if rng.random() < self.loss else 0.0
        return max(0.0, self.delay_s + rng.uniform(-self.jitter_s, self.jitter_s)) + lost


_FAST: Final = Slowness()


class Direction:
    """The faults in one direction between two nodes, for one kind of link."""

    def __init__(self) -> None:
        self.open = asyncio.Event()
        self.open.set()
        self.passing_bytes = 0  # In namespaces, packets up to this size pass a cut.
        self.slowness = Slowness()
        # The packets, chunks and new connections that have met a cut, and a slow link.
        self.held = 0
        self.slowed = 0

    def stops(self, size_bytes: float) -> bool:
        return not self.open.is_set() and size_bytes > self.passing_bytes

    def note_traffic(self, size_bytes: float = math.inf) -> None:
        """Count traffic that meets a fault. This is the evidence that the fault happened."""
        self.held += self.stops(size_bytes)
        self.slowed += self.slowness != _FAST


class Network:
    """The faults on the links between nodes, applied by an event loop in a thread of its own.

    The methods are thread-safe.
    """

    def __init__(self, *, seed: int) -> None:
        self._rng = random.Random(seed)
        self._directions: dict[tuple[int, int, str], Direction] = {}
        # The client ids of connections between nodes whose source is unknown. No fault hits them.
        self.strangers: set[str] = set()
        self._loop = new_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="links", daemon=True)
        self._thread.start()

    def close(self) -> None:
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(CALL_TIMEOUT_S)

    def cut(
        self,
        pairs: Iterable[tuple[int, int]],
        *,
        kinds: Sequence[str] = KINDS,
        above_bytes: int = 0,
    ) -> None:
        """Cut the direction from the first node of each pair to the second."""

        def close(direction: Direction) -> None:
            direction.passing_bytes = above_bytes
            direction.open.clear()

        self._change(pairs, kinds, close)

    def slow(
        self, pairs: Iterable[tuple[int, int]], slowness: Slowness, *, kinds: Sequence[str] = KINDS
    ) -> None:
        """Slow the direction from the first node of each pair to the second."""
        self._change(pairs, kinds, lambda direction: setattr(direction, "slowness", slowness))

    def held(self, pairs: Iterable[tuple[int, int]], kinds: Sequence[str]) -> int:
        """Return how often cuts have held back traffic in these directions."""
        return sum(direction.held for direction in self._existing(pairs, kinds))

    def slowed(self, pairs: Iterable[tuple[int, int]], kinds: Sequence[str]) -> int:
        """Return how often traffic has met a slow link in these directions."""
        return sum(direction.slowed for direction in self._existing(pairs, kinds))

    def _existing(self, pairs: Iterable[tuple[int, int]], kinds: Sequence[str]) -> list[Direction]:
        found = (self._directions.get((*pair, kind)) for pair in pairs for kind in kinds)
        return [direction for direction in found if direction is not None]

    def _change(
        self,
        pairs: Iterable[tuple[int, int]],
        kinds: Sequence[str],
        change: Callable[[Direction], object],
    ) -> None:
        async def change_all() -> None:
            for source, target in pairs:
                for kind in kinds:
                    change(self._direction(source, target, kind))

        self._call(change_all())

    def heal(self) -> None:
        """Remove all faults."""

        async def heal() -> None:
            for direction in self._directions.values():
                direction.slowness = Slowness()
                direction.open.set()

        self._call(heal())

    def _direction(self, source: int, target: int, kind: str) -> Direction:
        return self._directions.setdefault((source, target, kind), Direction())

    def _call[T](self, work: Coroutine[Any, Any, T]) -> T:
        return asyncio.run_coroutine_threadsafe(work, self._loop).result(CALL_TIMEOUT_S)


class Links(Network):
    """All proxies of a cluster."""

    def __init__(self, *, seed: int) -> None:
        super().__init__(seed=seed)
        self._servers: list[asyncio.Server] = []

    def close(self) -> None:
        self._call(self._close())
        super().close()

    def listen(self, *, port: int, target_port: int, target: int, kind: str) -> None:
        """Forward connections at `port` to `target_port` of node `target`."""
        self.accept(port, partial(self._serve, target_port=target_port, target=target, kind=kind))

    def accept(self, port: int, serve: Serve) -> None:
        """Call `serve` for each connection at a port, and close it afterwards. Raises OSError."""

        async def accepted(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            # Some versions of asyncio print a traceback if this task ends as cancelled.
            with contextlib.suppress(OSError, asyncio.IncompleteReadError, asyncio.CancelledError):
                await serve(reader, writer)
            writer.transport.abort()

        async def start() -> None:
            self._servers.append(await asyncio.start_server(accepted, HOST, port))

        self._call(start())

    async def _close(self) -> None:
        for server in self._servers:
            server.close()
        tasks = asyncio.all_tasks() - {asyncio.current_task()}
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks, timeout=CALL_TIMEOUT_S / 2)

    async def _serve(
        self,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        *,
        target_port: int,
        target: int,
        kind: str,
    ) -> None:
        """Connect to the target, and forward data in both directions until one side closes."""
        first, client_id = await _read_client_id(reader)
        source = CLIENTS_NODE if kind == CLIENTS else _node_of(client_id)
        if kind != CLIENTS and source == UNKNOWN and client_id not in TOOL_CLIENT_IDS:
            self.strangers.add(client_id)
        outbound = self._direction(source, target, kind)
        inbound = self._direction(target, source, kind)
        port = self._direction(source, target, BROKER_PORT) if kind == REPLICATION else outbound
        needed = (port, outbound, inbound)  # The TCP handshake needs both directions.
        for direction in needed:
            direction.note_traffic()
        for direction in needed:
            await direction.open.wait()
        try:
            target_reader, target_writer = await asyncio.open_connection(HOST, target_port)
        except OSError:
            return
        target_writer.write(first)
        pipes = [
            asyncio.create_task(self._pipe(reader, target_writer, outbound, inbound, port)),
            asyncio.create_task(self._pipe(target_reader, writer, inbound, outbound)),
        ]
        try:
            await asyncio.wait(pipes, return_when=asyncio.FIRST_COMPLETED)
        finally:
            await cancel_and_wait(pipes)
            target_writer.transport.abort()

    async def _pipe(
        self,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        direction: Direction,
        reverse: Direction,
        port: Direction | None = None,
    ) -> None:
        """Forward data in one direction until the end of the connection.

        If the receiver is gone, wait until the sender can notice it.
        """
        queue: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(CHUNKS_QUEUED_MAX)
        loop = asyncio.get_running_loop()

        async def receive() -> None:
            due_s = 0.0
            while True:
                try:
                    chunk = await reader.read(CHUNK_BYTES)
                except OSError:
                    chunk = b""
                direction.note_traffic()
                if port is not None:
                    port.note_traffic()
                # Jitter must not reorder the data of a TCP connection.
                due_s = max(due_s, loop.time() + direction.slowness.sample_s(self._rng))
                await queue.put((due_s, chunk))
                if not chunk:
                    return

        receiving = asyncio.create_task(receive())
        try:
            while True:
                due_s, chunk = await queue.get()
                if due_s > loop.time():
                    await asyncio.sleep(due_s - loop.time())
                if port is not None:
                    await port.open.wait()
                await direction.open.wait()
                if not chunk:
                    return
                writer.write(chunk)
                await writer.drain()
        except OSError:
            await reverse.open.wait()
        finally:
            receiving.cancel()


async def _read_client_id(reader: asyncio.StreamReader) -> tuple[bytes, str]:
    """Read the start of the first request. Returns it with its client id, which may be empty."""
    head = await reader.readexactly(_REQUEST_HEADER.size)
    size, _, _, _, length = _REQUEST_HEADER.unpack(head)
    if not 0 <= length <= min(size, FIRST_FRAME_BYTES_MAX):
        return head, ""
    client_id = await reader.readexactly(length)
    return head + client_id, client_id.decode(errors="replace")


def _node_of(client_id: str) -> int:
    """Return the node that uses this client id, or UNKNOWN."""
    numbers = _NODE_ID.findall(client_id) if is_node(client_id) else []
    return int(numbers[0]) if numbers else UNKNOWN
