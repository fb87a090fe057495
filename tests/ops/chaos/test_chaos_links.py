"""The proxies between the nodes of a chaos run."""

from __future__ import annotations

import contextlib
import socket
import struct
import threading
import time
from collections.abc import Iterator

import pytest

from raftlog.ops.chaos.links import (
    BROKER_PORT,
    CLIENTS,
    CLIENTS_NODE,
    CONTROLLER,
    HOST,
    KINDS,
    REPLICATION,
    Links,
    Slowness,
)
from raftlog.ops.local.ports import free_ports
from tests.waiting import eventually

QUIET_S = 0.3
ARRIVES_S = 60.0


class Echo:
    """A server that stores what it receives, and sends it back."""

    def __init__(self) -> None:
        self.received = b""
        self._server = socket.create_server((HOST, 0))
        self._connections: list[socket.socket] = []
        self.port: int = self._server.getsockname()[1]
        threading.Thread(target=self._accept, daemon=True).start()

    def close(self) -> None:
        for each in (self._server, *self._connections):
            with contextlib.suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)
            each.close()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                connection, _ = self._server.accept()
                self._connections.append(connection)
                threading.Thread(target=self._answer, args=(connection,), daemon=True).start()

    def _answer(self, connection: socket.socket) -> None:
        with contextlib.suppress(OSError), connection:
            while data := connection.recv(65536):
                self.received += data
                connection.sendall(data)


class Net:
    """A server as node 2, with its two proxies."""

    def __init__(self) -> None:
        self.links = Links(seed=1)
        self.echo = Echo()
        self.controller, self.replication = free_ports(2)
        self.links.listen(
            port=self.controller, target_port=self.echo.port, target=2, kind=CONTROLLER
        )
        self.links.listen(
            port=self.replication,
            target_port=self.echo.port,
            target=2,
            kind=REPLICATION,
        )

    def dial(self, port: int, first: bytes = b"") -> socket.socket:
        connection = socket.create_connection((HOST, port))
        connection.settimeout(ARRIVES_S)
        connection.sendall(first)
        return connection

    def dial_as_voter(self, first: bytes = b"") -> socket.socket:
        """Open node 1's connection to the controller. `first` follows the first request."""
        hello = frame("raft-1")
        connection = self.dial(self.controller, hello)
        assert receive(connection, len(hello)) == hello
        connection.sendall(first)
        return connection


@pytest.fixture
def net() -> Iterator[Net]:
    net = Net()
    yield net
    net.links.close()
    net.echo.close()


def frame(client_id: str) -> bytes:
    body = struct.pack(">hhih", 18, 3, 1, len(client_id)) + client_id.encode() + b"rest"
    return struct.pack(">i", len(body)) + body


def is_quiet(connection: socket.socket) -> bool:
    connection.settimeout(QUIET_S)
    try:
        return connection.recv(1) is None
    except TimeoutError:
        return True
    finally:
        connection.settimeout(ARRIVES_S)


def receive(connection: socket.socket, size: int) -> bytes:
    found = b""
    while len(found) < size and (part := connection.recv(size - len(found))):
        found += part
    return found


def test_data_passes_in_both_directions_in_order(net: Net) -> None:
    with net.dial_as_voter() as connection:
        sent = bytes(range(256)) * 2000
        threading.Thread(target=connection.sendall, args=(sent,)).start()
        assert receive(connection, len(sent)) == sent


def test_a_cut_link_keeps_data_until_it_is_healed(net: Net) -> None:
    with net.dial_as_voter(b"before") as connection:
        assert receive(connection, 6) == b"before"
        net.links.cut([(1, 2), (2, 1)])
        connection.sendall(b"after")
        assert is_quiet(connection)
        net.links.heal()
        assert receive(connection, 5) == b"after"


def test_cut_one_direction(net: Net) -> None:
    with net.dial_as_voter(b"1") as connection:
        assert receive(connection, 1) == b"1"
        net.links.cut([(2, 1)])
        connection.sendall(b"2")
        deadline_s = time.monotonic() + ARRIVES_S
        while not net.echo.received.endswith(b"12") and time.monotonic() < deadline_s:
            time.sleep(0.01)
        assert net.echo.received.endswith(b"12")  # Only the direction from node 2 is cut.
        assert is_quiet(connection)


def test_a_cut_link_hides_the_end_of_a_connection(net: Net) -> None:
    connection = net.dial(net.replication, frame("broker-1-fetcher"))
    receive(connection, len(frame("broker-1-fetcher")))
    net.links.cut([(2, 1)])
    net.echo.close()
    with connection:
        assert is_quiet(connection)


def test_a_vanished_machine_closes_and_refuses_no_connection_of_a_client(net: Net) -> None:
    (port,) = free_ports(1)
    net.links.listen(port=port, target_port=net.echo.port, target=2, kind=CLIENTS)
    hello = frame("a client")
    with net.dial(port, hello) as old:
        assert receive(old, len(hello)) == hello
        net.links.cut([(CLIENTS_NODE, 2), (2, CLIENTS_NODE)], kinds=[CLIENTS])
        net.echo.close()
        old.sendall(b"more")
        with net.dial(port, hello) as new:
            assert is_quiet(old)
            assert is_quiet(new)
    assert not net.links.strangers


def test_a_new_connection_waits_until_the_link_is_healed(net: Net) -> None:
    net.links.cut([(1, 2)])
    hello = frame("raft-1")
    with net.dial(net.controller, hello) as connection:
        assert is_quiet(connection)
        assert net.echo.received == b""
        net.links.heal()
        assert receive(connection, len(hello)) == hello


def test_the_client_id_of_the_first_request_tells_the_source(net: Net) -> None:
    net.links.cut([(1, 2)], kinds=[REPLICATION])
    cut_off = frame("broker-1-fetcher")
    free = frame("broker-3-fetcher")
    stranger = frame("somebody")
    with (
        net.dial(net.replication, cut_off) as one,
        net.dial(net.replication, free) as three,
        net.dial(net.replication, stranger) as unknown,
    ):
        assert receive(three, len(free)) == free
        assert receive(unknown, len(stranger)) == stranger
        assert is_quiet(one)
        assert net.links.strangers == {"somebody"}
        with net.dial_as_voter(b"x") as other_kind:
            assert receive(other_kind, 1) == b"x"


@pytest.mark.parametrize(
    "client_id",
    ["raft-1", "raftlog-lifecycle-1", "raftlog-share-states-1", "broker-1", "broker-1-probe"],
)
@pytest.mark.parametrize("pair", [(1, 2), (2, 1)])
def test_a_cut_holds_back_and_counts_each_connection_of_a_node(
    net: Net, client_id: str, pair: tuple[int, int]
) -> None:
    net.links.cut([pair])
    assert net.links.held([pair], KINDS) == 0
    with net.dial(net.controller, frame(client_id)), net.dial(net.replication, frame(client_id)):
        eventually(lambda: all(net.links.held([pair], [kind]) for kind in KINDS))
        assert net.echo.received == b""


def test_a_closed_port_stops_only_the_connections_to_it(net: Net) -> None:
    request = frame("broker-1-fetcher")
    net.links.cut([(2, 1)], kinds=[BROKER_PORT])
    with net.dial(net.replication, request) as connection:
        assert receive(connection, len(request)) == request
        net.links.cut([(1, 2)], kinds=[BROKER_PORT])
        connection.sendall(b"x")
        assert is_quiet(connection)
        with net.dial_as_voter(b"y") as other_port:
            assert receive(other_port, 1) == b"y"
        net.links.heal()
        assert receive(connection, 1) == b"x"


def test_slow_links_delay_data_and_keep_its_order(net: Net) -> None:
    net.links.slow([(1, 2), (2, 1)], Slowness(delay_s=0.1, jitter_s=0.05))
    with net.dial_as_voter() as connection:
        began_s = time.monotonic()
        for number in range(10):
            connection.sendall(bytes([number]))
        assert receive(connection, 10) == bytes(range(10))
        assert time.monotonic() - began_s >= 0.1


def test_a_stopped_target_closes_the_connection(net: Net) -> None:
    net.echo.close()
    with (
        net.dial(net.controller, frame("raft-1")) as connection,
        contextlib.suppress(ConnectionResetError),
    ):
        assert connection.recv(1) == b""
