"""A network in memory, with delays, losses and partitions.

It behaves like TCP. The bytes of a connection arrive in order and once, or the connection breaks. A
lost packet causes a delay. In a network partition nothing arrives until it heals or the connection
times out. Data that was sent into a partition arrives when it heals, even if the sender was killed
meanwhile. So a request can arrive long after its client has sent it again.
"""

from __future__ import annotations

import asyncio
import contextvars
import random
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import Any, Final, cast

from raftlog.base.environment import Buffer

FIRST_PORT: Final = 30000
RETRANSMISSION_MS: Final = 200
# TCP's user timeout: a connection that is cut off for this long breaks.
SILENCE_MS_MAX: Final = 20_000
CONNECT_PAUSES_S: Final = (1, 2, 4, 8, 5)  # TCP repeats an unanswered handshake until then.
SLOW_PIECE_BYTES: Final = 8192  # On a link with a limited rate, data arrives in such pieces.
WRITE_BUFFER_BYTES_HIGH: Final = 1 << 20
WRITE_BUFFER_BYTES_LOW: Final = 1 << 18

NodeName = str | int  # A number for a node, a name for a client.
CLIENTS: Final = "clients"


class End(Enum):
    """The end of one direction of a connection. It arrives after all bytes."""

    CLOSED = "closed"
    RESET = "reset"


@dataclass(slots=True)
class LinkQuality:
    """Delay and loss in one direction between two nodes. `loss` is a probability per write."""

    delay_ms_min: float = 0.1
    delay_ms_max: float = 1.0
    loss: float = 0.0
    bytes_per_s: float | None = None  # For each connection. None: no limit.
    # A larger write stalls its connection for good, as a wrong MTU does.
    write_bytes_max: int | None = None


def _side_of(name: NodeName) -> NodeName:
    return CLIENTS if isinstance(name, str) else name


class SimulatedNetwork:
    """All nodes and connections. `view(node)` returns the network of one node or client."""

    def __init__(self, loop: asyncio.AbstractEventLoop, rng: random.Random) -> None:
        self.loop = loop
        self.rng = rng
        self.quality = LinkQuality()
        # For single directions. `quality` is for all others.
        self.quality_of: dict[tuple[NodeName, NodeName], LinkQuality] = {}
        self._listeners: dict[
            int, tuple[NodeName, Callable[[], asyncio.BaseProtocol], contextvars.Context]
        ] = {}
        self._next_port = FIRST_PORT
        self._cut: set[tuple[NodeName, NodeName]] = set()
        self._blocked: set[tuple[NodeName, int]] = set()
        self._connections: dict[int, _Connection] = {}
        self._connection_count = 0
        # Called for each new connection, with the client's name and the server's protocol.
        self.on_connection: Callable[[NodeName, asyncio.BaseProtocol], None] | None = None

    def view(self, node: NodeName) -> _View:
        return _View(self, node)

    def reserve_port(self) -> int:
        self._next_port += 1
        return self._next_port

    def cut(self, source: NodeName, target: NodeName) -> None:
        """Let nothing from `source` reach `target` until `heal`. CLIENTS stands for all clients."""
        self._cut.add((source, target))

    def block(self, source: NodeName, port: int) -> None:
        """Silence the connections from `source` to one port, as a firewall does."""
        self._blocked.add((source, port))

    def unblock(self, source: NodeName, port: int) -> None:
        self._blocked.discard((source, port))
        self.join(self._cut)

    def is_blocked(self, source: NodeName, port: int) -> bool:
        return (source, port) in self._blocked

    def heal(self) -> None:
        """End all partitions."""
        self._blocked.clear()
        self.join(())

    def join(self, cut: Iterable[tuple[NodeName, NodeName]]) -> None:
        """Cut only these directions. What was held back in the others arrives now."""
        self._cut = set(cut)
        for connection in list(self._connections.values()):
            connection.resume()

    def is_cut(self, source: NodeName, target: NodeName) -> bool:
        if not self._cut:
            return False
        return (source, target) in self._cut or (_side_of(source), _side_of(target)) in self._cut

    def drop_node(self, node: NodeName, *, silently: bool = False) -> None:
        """Remove a killed node.

        Its connections are reset, or just silent if the whole machine died (`silently`).
        """
        for port, (owner, _, _) in list(self._listeners.items()):
            if owner == node:
                del self._listeners[port]
        for connection in list(self._connections.values()):
            if node in connection.nodes:
                connection.die_with(node, silently=silently)

    def break_connections(self, node: NodeName, other: NodeName) -> None:
        """Reset all connections between two nodes."""
        for connection in list(self._connections.values()):
            if set(connection.nodes) == {node, other}:
                connection.reset()

    def stall_connections(self, node: NodeName) -> Callable[[], None]:
        """Hold back all data on the current connections of a node.

        New connections work. Call the result to end this.
        """
        stalled = [
            connection for connection in self._connections.values() if node in connection.nodes
        ]
        for connection in stalled:
            connection.is_stalled = True

        def resume() -> None:
            for connection in stalled:
                connection.is_stalled = False
                connection.resume()

        return resume

    def listen(
        self, node: NodeName, factory: Callable[[], asyncio.BaseProtocol], port: int
    ) -> _Listening:
        port = port or self.reserve_port()
        if port in self._listeners:
            raise OSError(f"simulated port {port} is taken")
        self._listeners[port] = (node, factory, contextvars.copy_context())
        return _Listening(self, port, factory)

    def stop_listening(self, port: int, factory: Callable[[], asyncio.BaseProtocol]) -> None:
        """Close a port, unless another process listens there by now."""
        if port not in self._listeners:
            return
        _, current_factory, _ = self._listeners[port]
        if current_factory is factory:
            del self._listeners[port]

    async def connect(
        self, node: NodeName, factory: Callable[[], asyncio.BaseProtocol], port: int
    ) -> tuple[asyncio.Transport, asyncio.BaseProtocol]:
        await asyncio.sleep(self.quality.delay_ms_min / 1000)
        found = self._listeners.get(port)
        if found is None:
            raise ConnectionRefusedError(f"nobody listens on simulated port {port}")
        target, accept, context = found
        for pause_s in CONNECT_PAUSES_S:
            is_cut = self.is_cut(node, target) or self.is_cut(target, node)
            if not is_cut and not self.is_blocked(node, port):
                break
            await asyncio.sleep(pause_s)
        else:
            raise TimeoutError(f"no answer from simulated port {port}")
        await asyncio.sleep(self.delay_s(node, target) + self.delay_s(target, node))
        # The node may have stopped during the handshake, and may even have started again.
        if self._listeners.get(port) is not found:
            raise ConnectionRefusedError(f"nobody listens on simulated port {port}")
        self._connection_count += 1
        connection = _Connection(self, self._connection_count, (node, target), port)
        self._connections[self._connection_count] = connection
        # Callbacks run in the context of the receiving node.
        client_context = contextvars.copy_context()
        server_context = context.copy()
        protocols = (factory(), server_context.copy().run(accept))
        connection.open(protocols, (client_context, server_context))
        client_end, server_end = connection.ends
        if self.on_connection is not None:
            self.on_connection(node, server_end.get_protocol())
        return client_end, client_end.get_protocol()

    def forget(self, number: int) -> None:
        self._connections.pop(number, None)

    def delay_s(self, source: NodeName, target: NodeName) -> float:
        quality = self.quality_of.get((source, target), self.quality)
        delay_ms = (
            quality.delay_ms_min + (quality.delay_ms_max - quality.delay_ms_min) * self.rng.random()
        )
        while quality.loss and self.rng.random() < quality.loss:
            delay_ms += RETRANSMISSION_MS
        return delay_ms / 1000


class _View:
    """One node's `environment.Network`."""

    def __init__(self, network: SimulatedNetwork, node: NodeName) -> None:
        self._network = network
        self._node = node

    async def listen(
        self, factory: Callable[[], asyncio.BaseProtocol], host: str, port: int
    ) -> _Listening:
        return self._network.listen(self._node, factory, port)

    async def connect(
        self, factory: Callable[[], asyncio.BaseProtocol], host: str, port: int
    ) -> tuple[asyncio.Transport, asyncio.BaseProtocol]:
        return await self._network.connect(self._node, factory, port)


class _Listening:
    def __init__(
        self, network: SimulatedNetwork, port: int, factory: Callable[[], asyncio.BaseProtocol]
    ) -> None:
        self._network = network
        self._factory = factory
        self.port = port

    def close(self) -> None:
        self._network.stop_listening(self.port, self._factory)

    async def wait_closed(self) -> None:
        return


class _Connection:
    """Two connected transports. Side 0 is the client's, and side 1 the server's."""

    def __init__(
        self, network: SimulatedNetwork, number: int, nodes: tuple[NodeName, NodeName], port: int
    ) -> None:
        self.network = network
        self.number = number
        self.nodes = nodes
        self._port = port
        self.is_stalled = False
        self.ends = (_Transport(self, 0, port), _Transport(self, 1, port))

    def open(
        self, protocols: Sequence[asyncio.BaseProtocol], contexts: Sequence[contextvars.Context]
    ) -> None:
        for end, protocol, context in zip(self.ends, protocols, contexts, strict=True):
            end.set_protocol(protocol)
            end.context = context
        client, server = protocols
        client_end, server_end = self.ends
        client.connection_made(client_end)
        self.network.loop.call_soon(server.connection_made, server_end, context=server_end.context)

    def quality(self, side: int) -> LinkQuality:
        link = (self.nodes[side], self.nodes[1 - side])
        return self.network.quality_of.get(link, self.network.quality)

    def delay_s(self, side: int) -> float:
        return self.network.delay_s(self.nodes[side], self.nodes[1 - side])

    def is_cut(self, side: int) -> bool:
        if self.is_stalled or self.network.is_blocked(self.nodes[0], self._port):
            return True
        return self.network.is_cut(self.nodes[side], self.nodes[1 - side])

    def resume(self) -> None:
        for end in self.ends:
            end.send_held()

    def reset(self) -> None:
        for end in self.ends:
            end.lose(ConnectionResetError("reset by the simulated network"))

    def die_with(self, node: NodeName, *, silently: bool) -> None:
        """End the side of a killed node. The peer gets a reset, or with `silently` a timeout."""
        for side, end in enumerate(self.ends):
            if self.nodes[side] != node:
                continue
            was_lost = end.is_lost
            end.fall_silent()
            if silently:
                end.held.clear()
                self.network.loop.call_later(
                    SILENCE_MS_MAX / 1000,
                    self.ends[1 - side].lose,
                    TimeoutError("the peer's machine is gone"),
                )
            elif not was_lost:
                end.send_or_hold(End.RESET)
        self.forget_if_over()

    def forget_if_over(self) -> None:
        """Forget the connection if both ends are closed and nothing is held back."""
        if all(end.is_over for end in self.ends):
            self.network.forget(self.number)


class _Transport(asyncio.Transport):
    """One end of a connection. `write` schedules the delivery at the other end."""

    def __init__(self, connection: _Connection, side: int, port: int) -> None:
        super().__init__({"peername": ("127.0.0.1", port), "sockname": ("127.0.0.1", port)})
        self._connection = connection
        self._loop = connection.network.loop
        self._side = side
        self._protocol: Any = None
        self.context = contextvars.Context()  # The context of the node at this end.
        self._closing = False
        self.is_lost = False
        self._reading = True
        self.held: deque[bytes | End] = deque()  # Sent into a partition.
        self._travelling: deque[bytes | End] = deque()
        self._unread: deque[bytes | End] = deque()  # Arrived while reading was paused.
        self._last_arrival_s = 0.0
        self._in_flight_bytes = 0
        self._writing_paused = False

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._protocol = protocol

    def get_protocol(self) -> asyncio.BaseProtocol:
        return cast(asyncio.BaseProtocol, self._protocol)

    def write(self, data: Any) -> None:
        if self._closing or self.is_lost or not data:
            return
        self._send(bytes(data))

    def writelines(self, list_of_data: Iterable[Any]) -> None:
        self.write(b"".join(cast("Iterable[Buffer]", list_of_data)))

    def _send(self, data: bytes) -> None:
        self._in_flight_bytes += len(data)
        if self._in_flight_bytes > WRITE_BUFFER_BYTES_HIGH and not self._writing_paused:
            self._writing_paused = True
            self._protocol.pause_writing()
        quality = self._connection.quality(self._side)
        if quality.write_bytes_max is not None and len(data) > quality.write_bytes_max:
            self._connection.is_stalled = True
        if quality.bytes_per_s is None:
            self.send_or_hold(data)
            return
        for start in range(0, len(data), SLOW_PIECE_BYTES):
            self.send_or_hold(data[start : start + SLOW_PIECE_BYTES])

    def send_or_hold(self, data: bytes | End) -> None:
        if self.held or self._connection.is_cut(self._side):
            if not self.held:
                self._loop.call_later(
                    SILENCE_MS_MAX / 1000, self._give_up, context=contextvars.Context()
                )
            self.held.append(data)
            return
        self._schedule(data)

    def _schedule(self, data: bytes | End) -> None:
        arrival_s = max(
            self._last_arrival_s, self._loop.time() + self._connection.delay_s(self._side)
        )
        bytes_per_s = self._connection.quality(self._side).bytes_per_s
        if bytes_per_s is not None and isinstance(data, bytes):
            arrival_s += len(data) / bytes_per_s
        self._last_arrival_s = arrival_s
        self._travelling.append(data)  # Keeps the order of data that arrives at the same moment.
        self._loop.call_at(
            arrival_s, self._arrive, context=self._connection.ends[1 - self._side].context
        )

    def _arrive(self) -> None:
        data = self._travelling.popleft()
        if not isinstance(data, End):
            self._in_flight_bytes -= len(data)
            if (
                self._writing_paused
                and self._in_flight_bytes < WRITE_BUFFER_BYTES_LOW
                and not self.is_lost
            ):
                self._writing_paused = False
                self._loop.call_soon(self._protocol.resume_writing, context=self.context)
        self._connection.ends[1 - self._side].receive(data)

    def send_held(self) -> None:
        held = self.held
        self.held = deque()
        for data in held:
            self.send_or_hold(data)
        self._connection.forget_if_over()

    def _give_up(self) -> None:
        if self.held:
            self.held.clear()
            self._connection.reset()

    def receive(self, data: bytes | End) -> None:
        if self.is_lost:
            return
        if data is End.RESET:
            self.lose(ConnectionResetError("the peer's process died"))
        elif not self._reading:
            self._unread.append(data)
        elif data is End.CLOSED:
            if not self._protocol.eof_received():
                self.lose(None)
        elif isinstance(self._protocol, asyncio.BufferedProtocol):
            self._feed_buffered(data)
        else:
            self._protocol.data_received(data)

    def _feed_buffered(self, data: bytes) -> None:
        while data and not self.is_lost:
            if not self._reading:
                self._unread.appendleft(data)
                return
            buffer = self._protocol.get_buffer(len(data))
            size = min(len(buffer), len(data))
            buffer[:size] = data[:size]
            data = data[size:]
            self._protocol.buffer_updated(size)

    def lose(self, error: Exception | None) -> None:
        if self.is_lost:
            return
        self.is_lost = self._closing = True
        if error is not None:
            self.held.clear()  # After an orderly close the held data still arrives.
        self._unread.clear()
        self._connection.forget_if_over()
        self._loop.call_soon(self._protocol.connection_lost, error, context=self.context)

    @property
    def is_over(self) -> bool:
        """True if the connection is closed and nothing is held back."""
        return self.is_lost and not self.held

    def fall_silent(self) -> None:
        """Stop calling the protocol: its process was killed."""
        self.is_lost = self._closing = True
        self._unread.clear()

    def close(self) -> None:
        if self._closing:
            return
        self._closing = True
        self.send_or_hold(End.CLOSED)
        self._loop.call_soon(self.lose, None)

    def abort(self) -> None:
        if not self.is_lost:
            self.held.clear()
            self.send_or_hold(End.RESET)
            self.lose(None)

    def is_closing(self) -> bool:
        return self._closing

    def pause_reading(self) -> None:
        self._reading = False

    def resume_reading(self) -> None:
        self._reading = True
        while self._unread and self._reading and not self.is_lost:
            self.receive(self._unread.popleft())

    def is_reading(self) -> bool:
        return self._reading and not self._closing

    def get_write_buffer_size(self) -> int:
        return self._in_flight_bytes

    def get_write_buffer_limits(self) -> tuple[int, int]:
        return WRITE_BUFFER_BYTES_LOW, WRITE_BUFFER_BYTES_HIGH

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        return

    def can_write_eof(self) -> bool:
        return False
