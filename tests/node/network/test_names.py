"""Host names with a slow, silent or changing name server, and the connections of a node."""

from __future__ import annotations

import asyncio
import socket
import sys
from typing import Any

import pytest

from raftlog.base.system.sockets import KEEPALIVE_S
from raftlog.node.network.listener import OsNetwork
from raftlog.node.network.names import FRESH_WAIT_S, Names
from raftlog.node.network.node_network import NodeNetwork
from raftlog.testing.simulation import virtual_time


class NameServer:
    def __init__(self, *addresses: str) -> None:
        self.answer: list[str] | OSError = list(addresses)
        self.delay_s = 0.001
        self.asked: list[str] = []

    async def __call__(self, name: str) -> list[str]:
        self.asked.append(name)
        await asyncio.sleep(self.delay_s)
        if isinstance(self.answer, OSError):
            raise self.answer
        return self.answer


async def at_once(names: Names) -> list[str]:
    return await asyncio.wait_for(names.addresses("north"), 2 * FRESH_WAIT_S)


def test_a_changed_or_removed_name_counts_at_once() -> None:
    async def main() -> None:
        server = NameServer("old")
        names = Names(server)
        assert await at_once(names) == ["old"]
        server.answer = ["new"]
        assert await at_once(names) == ["new"]
        server.answer = socket.gaierror(socket.EAI_NONAME, "unknown")
        with pytest.raises(socket.gaierror):
            await at_once(names)

    virtual_time.run(main())


@pytest.mark.parametrize(
    ("delay_s", "answer", "later", "logged"),
    [
        (5, ["new"], "new", "took 5.0 s"),
        (5, socket.gaierror(socket.EAI_NONAME, "unknown"), "old", "failed after 5.0 s"),
        (0, socket.gaierror(socket.EAI_AGAIN, "refused"), "old", "failed after 0.0 s"),
    ],
)
def test_a_bad_name_server_delays_no_expected_host(
    delay_s: float, answer: Any, later: str, logged: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def main() -> None:
        server = NameServer("old")
        names = Names(server)
        names.expect(["north", "localhost", "127.0.0.1", "::1"])
        await asyncio.sleep(3600)
        assert server.asked == ["north"]
        server.delay_s = delay_s
        server.answer = answer
        for address in ("old", later):
            assert await at_once(names) == [address]
            await asyncio.sleep(6)

    virtual_time.run(main())
    (message,) = caplog.messages
    assert f"looking up north {logged}" in message


def test_a_slow_first_lookup_serves_a_later_attempt() -> None:
    async def main() -> None:
        server = NameServer("found")
        server.delay_s = 4.5
        names = Names(server)
        for _ in range(4):
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(names.addresses("north"), 1)
        assert await asyncio.wait_for(names.addresses("north"), 1) == ["found"]
        assert server.asked == ["north"]

    virtual_time.run(main())


def test_a_malformed_name_is_an_ordinary_error(run: Any) -> None:
    with pytest.raises(socket.gaierror):
        run(Names().addresses("north..example"))


def test_a_node_gets_past_bad_addresses_and_keeps_its_connection_alive(
    run: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    connect = OsNetwork.connect

    async def main() -> None:
        is_waiting = asyncio.Event()

        async def badly(self: OsNetwork, factory: Any, host: str, port: int) -> Any:
            if host == "refusing":
                raise ConnectionRefusedError
            if host == "silent":
                assert not is_waiting.is_set()
                is_waiting.set()
                await asyncio.Event().wait()
            return await connect(self, factory, host, port)

        monkeypatch.setattr(OsNetwork, "connect", badly)
        network = NodeNetwork(Names(NameServer("silent", "refusing", "127.0.0.1")), {})
        with socket.create_server(("127.0.0.1", 0)) as server:
            _, port = server.getsockname()
            first = asyncio.create_task(network.connect(asyncio.Protocol, "north", port))
            await is_waiting.wait()
            first.cancel()
            await asyncio.wait([first])
            (transport, _), (second, _) = await asyncio.gather(
                *(network.connect(asyncio.Protocol, "north", port) for _ in range(2))
            )
            second.close()
            opened = transport.get_extra_info("socket")
            assert opened.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
            if sys.platform == "linux":
                assert opened.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) == KEEPALIVE_S
            transport.close()

    run(main())
