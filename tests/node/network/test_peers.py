"""Connections to other nodes, with a real server and with servers that misbehave."""

from __future__ import annotations

import asyncio
import dataclasses
import struct
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from typing import Any

import pytest

from raftlog.base.config.loading import load
from raftlog.base.config.node import Settings
from raftlog.base.errors import UnsupportedVersion
from raftlog.base.protocol.headers import encode_response_header
from raftlog.base.protocol.messages import API_VERSIONS, ApiKey, Fields
from raftlog.node.network.listener import Listener, OsNetwork
from raftlog.node.network.peers import PeerConnection, PeerUnreachable
from raftlog.node.server.dispatch.router import Router
from tests.waiting import until

TIMEOUT_MS = 60_000


def settings() -> Settings:
    text = (
        "node.id=1\ncontroller.quorum.voters=1@127.0.0.1:1\n"
        "listeners=PLAINTEXT://127.0.0.1:0,CONTROLLER://127.0.0.1:0\n"
    )
    return dataclasses.replace(load(text), socket_request_max_bytes=1_000_000)


@asynccontextmanager
async def serving(router: Router) -> AsyncIterator[Listener]:
    listener = Listener(
        OsNetwork(),
        "127.0.0.1",
        0,
        router.dispatch,
        listener_name="CONTROLLER",
        settings=settings(),
    )
    await listener.start()
    try:
        yield listener
    finally:
        await listener.close()


async def connect(port: int, timeout_ms: int = TIMEOUT_MS) -> PeerConnection:
    return await PeerConnection.open(
        OsNetwork(), "127.0.0.1", port, client_id="node-2", timeout_ms=timeout_ms
    )


class SlowHandler:
    """A handler that waits until it may respond."""

    def __init__(self) -> None:
        self.may_answer = asyncio.Event()
        self.requests = 0

    async def answer(self, context: Any, request: Fields) -> Mapping[str, Any]:
        self.requests += 1
        await self.may_answer.wait()
        return {}


@asynccontextmanager
async def misbehaving(answer: Callable[[asyncio.StreamWriter, bytes], None]) -> AsyncIterator[int]:
    """A server that passes each request frame to `answer`."""

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while True:
                size = struct.unpack(">i", await reader.readexactly(4))[0]
                answer(writer, await reader.readexactly(size))
        except asyncio.IncompleteReadError, ConnectionError:
            writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    try:
        yield server.sockets[0].getsockname()[1]
    finally:
        server.close()


def heartbeat(context: Any, request: Fields) -> Mapping[str, Any]:
    return {"is_fenced": request.broker_id == 7}


def test_versions_are_negotiated_and_requests_answered(run: Any) -> None:
    async def main() -> None:
        router = Router({ApiKey.BROKER_HEARTBEAT: heartbeat}, {}, API_VERSIONS)
        async with serving(router) as listener:
            peer = await connect(listener.port)
            assert dict(peer.versions) == {
                ApiKey.API_VERSIONS: (0, 5),
                ApiKey.BROKER_HEARTBEAT: (0, 2),
            }
            assert peer.version_of(ApiKey.BROKER_HEARTBEAT) == 2
            answers = await asyncio.gather(
                *(
                    peer.request(
                        ApiKey.BROKER_HEARTBEAT, {"broker_id": number}, timeout_ms=TIMEOUT_MS
                    )
                    for number in range(100)
                )
            )
            assert [answer.is_fenced for answer in answers] == [
                number == 7 for number in range(100)
            ]
            with pytest.raises(UnsupportedVersion, match="no version of Envelope in common"):
                await peer.request(ApiKey.ENVELOPE, {}, timeout_ms=TIMEOUT_MS)
            assert not peer.closed
            peer.close()
            assert peer.closed
            with pytest.raises(PeerUnreachable, match="is closed"):
                await peer.request(ApiKey.BROKER_HEARTBEAT, {}, timeout_ms=TIMEOUT_MS)

    run(main())


def test_a_node_with_older_api_versions(run: Any) -> None:
    """It responds to v5 with UNSUPPORTED_VERSION in version 0, and to v3 normally."""
    asked: list[int] = []

    def answer(writer: asyncio.StreamWriter, frame: bytes) -> None:
        version, correlation_id = struct.unpack_from(">hi", frame, 2)
        asked.append(version)
        table = struct.pack(">hhh", ApiKey.API_VERSIONS, 0, 3)
        if version > 3:
            content = struct.pack(">ihi", correlation_id, 35, 1) + table
        else:
            content = (
                struct.pack(">ih", correlation_id, 0)
                + b"\x02"
                + table
                + b"\0"
                + struct.pack(">i", 0)
                + b"\0"
            )
        writer.write(struct.pack(">i", len(content)) + content)

    async def main() -> None:
        async with misbehaving(answer) as port:
            peer = await connect(port)
            assert dict(peer.versions) == {ApiKey.API_VERSIONS: (0, 3)}
            peer.close()

    run(main())
    assert asked == [5, 3]


def test_a_request_that_was_given_up_never_arrives(run: Any) -> None:
    """It may have been sent again, to another connection.

    A copy that arrives late could undo a newer change.
    """

    async def main() -> None:
        given_up = asyncio.Event()
        ends: asyncio.Queue[object] = asyncio.Queue()

        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            size = struct.unpack(">i", await reader.readexactly(4))[0]
            correlation_id = struct.unpack_from(">i", await reader.readexactly(size), 4)[0]
            content = struct.pack(">ih", correlation_id, 0) + b"\x01" + struct.pack(">i", 0) + b"\0"
            writer.write(struct.pack(">i", len(content)) + content)
            await given_up.wait()
            try:
                ends.put_nowait(len(await reader.read()))
            except ConnectionError as error:
                ends.put_nowait(type(error))
            writer.close()

        server = await asyncio.start_server(serve, "127.0.0.1", 0)
        peer = await connect(server.sockets[0].getsockname()[1])
        with pytest.raises(PeerUnreachable, match="not answered in 50 ms"):
            await peer.request_raw(ApiKey.ENVELOPE, 0, [bytes(50_000_000)], timeout_ms=50)
        given_up.set()
        assert await asyncio.wait_for(ends.get(), TIMEOUT_MS / 1000) is ConnectionResetError
        server.close()

    run(main())


def test_an_unreachable_node_and_a_silent_one(run: Any) -> None:
    async def main() -> None:
        async with misbehaving(lambda writer, frame: None) as port:
            with pytest.raises(PeerUnreachable, match=f"127.0.0.1:{port} did not answer in 50 ms"):
                await connect(port, timeout_ms=50)
        with pytest.raises(PeerUnreachable, match=f"can't connect to 127.0.0.1:{port}"):
            await connect(port)

    run(main())


@pytest.mark.parametrize(
    "content",
    [
        pytest.param(b"", id="empty"),  # Too short for a correlation id.
        # An unknown correlation id.
        pytest.param(struct.pack(">i", 12345), id="wrong-correlation-id"),
        # The right correlation id, but not a response.
        pytest.param(struct.pack(">ih", 0, 0) + b"garbage", id="garbage"),
    ],
)
def test_an_invalid_response_closes_the_connection(run: Any, content: bytes) -> None:
    def answer(writer: asyncio.StreamWriter, frame: bytes) -> None:
        writer.write(struct.pack(">i", len(content)) + content)

    async def main() -> None:
        async with misbehaving(answer) as port:
            with pytest.raises(PeerUnreachable):
                await connect(port)

    run(main())


def test_a_lost_connection_fails_open_requests_and_is_reported_once(run: Any) -> None:
    async def main() -> None:
        events: list[str] = []

        async def never(context: Any, request: Fields) -> Mapping[str, Any]:
            events.append("asked")
            await asyncio.Event().wait()
            raise AssertionError

        router = Router({ApiKey.BROKER_HEARTBEAT: never}, {}, API_VERSIONS)
        async with serving(router) as listener:
            peer = await connect(listener.port)
            peer.on_close(lambda: events.append("closed"))
            waiting = [
                asyncio.ensure_future(
                    peer.request(ApiKey.BROKER_HEARTBEAT, {}, timeout_ms=TIMEOUT_MS)
                )
                for _ in range(3)
            ]
            await until(lambda: len(events) == 3)
        results = await asyncio.gather(*waiting, return_exceptions=True)
        assert all(isinstance(result, PeerUnreachable) for result in results)
        await asyncio.sleep(0)
        assert events == ["asked"] * 3 + ["closed"]
        assert peer.closed

    run(main())


def test_a_timeout_closes_the_connection(run: Any) -> None:
    async def main() -> None:
        slow = SlowHandler()
        async with serving(
            Router({ApiKey.BROKER_HEARTBEAT: slow.answer}, {}, API_VERSIONS)
        ) as listener:
            peer = await connect(listener.port)
            other = asyncio.ensure_future(
                peer.request(ApiKey.BROKER_HEARTBEAT, {}, timeout_ms=TIMEOUT_MS)
            )
            with pytest.raises(PeerUnreachable, match="BrokerHeartbeat was not answered in 30 ms"):
                await peer.request(ApiKey.BROKER_HEARTBEAT, {}, timeout_ms=30)
            with pytest.raises(PeerUnreachable):
                await other
            assert peer.closed
            slow.may_answer.set()

    run(main())


def test_a_cancelled_request_does_not_affect_others(run: Any) -> None:
    async def main() -> None:
        slow = SlowHandler()
        async with serving(
            Router({ApiKey.BROKER_HEARTBEAT: slow.answer}, {}, API_VERSIONS)
        ) as listener:
            peer = await connect(listener.port)
            first = asyncio.ensure_future(
                peer.request(ApiKey.BROKER_HEARTBEAT, {}, timeout_ms=TIMEOUT_MS)
            )
            second = asyncio.ensure_future(
                peer.request(ApiKey.BROKER_HEARTBEAT, {}, timeout_ms=TIMEOUT_MS)
            )
            await until(lambda: slow.requests == 2)
            first.cancel()
            slow.may_answer.set()
            assert (await second).error_code == 0
            assert not peer.closed
            peer.close()

    run(main())


def test_an_upgrade_keeps_early_frames(run: Any) -> None:
    async def main() -> None:
        server_events: list[bytes] = []
        client_events: list[bytes | str] = []

        def raft(context: Any, body: memoryview) -> Any:
            assert bytes(body) == b"hello"
            send = context.connection.upgrade(
                server_events.append, lambda: server_events.append(b"closed")
            )
            asyncio.get_running_loop().call_soon(send, [b"early ", b"frame"])
            return [encode_response_header(context.api_key, 0, context.correlation_id), b"welcome"]

        async with serving(Router({}, {ApiKey.RAFTLOG_RAFT: raft}, API_VERSIONS)) as listener:
            peer = await connect(listener.port)
            assert ApiKey.RAFTLOG_RAFT not in peer.versions
            assert (
                bytes(
                    await peer.request_raw(
                        ApiKey.RAFTLOG_RAFT, 0, [b"hel", b"lo"], timeout_ms=TIMEOUT_MS
                    )
                )
                == b"welcome"
            )
            # The early frame arrives before it is read.
            await until(lambda: peer._protocol._frames.pending_bytes > 0)
            send = peer.upgrade(client_events.append, lambda: client_events.append("closed"))
            send([b"to the ", b"server"])
            await until(lambda: bool(client_events and server_events))
            assert (client_events, server_events) == ([b"early frame"], [b"to the server"])
            peer.close()
            await until(lambda: len(server_events) == len(client_events) == 2)
            assert (client_events[1], server_events[1]) == ("closed", b"closed")

    run(main())
