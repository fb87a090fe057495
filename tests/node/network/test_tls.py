"""TLS: keystores, client certificates, renewal, and clients that make mistakes."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import errno
import logging
import os
import ssl
import struct
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from socket import create_connection
from typing import Any, cast

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    load_pem_private_key,
    pkcs12,
)

from raftlog.base.config.loading import load
from raftlog.base.config.node import Settings
from raftlog.base.errors import ConfigError
from raftlog.base.protocol.messages import API_VERSIONS, ApiKey, Fields
from raftlog.node.network import gate
from raftlog.node.network.connection import RequestContext
from raftlog.node.network.listener import Listener, OsNetwork
from raftlog.node.network.peer_login import PeerLogin
from raftlog.node.network.peers import PeerConnection, PeerRefused, PeerUnreachable
from raftlog.node.network.security import certificates
from raftlog.node.network.security.keystores import Stores
from raftlog.node.network.security.login_turns import LoginTurns
from raftlog.node.network.security.tls import PART_BYTES, PIECE_BYTES, TlsTransport
from raftlog.node.server.dispatch.router import Router
from raftlog.ops.local.security.authority import Authority

TIMEOUT_MS = 60_000
AUTHORITY = Authority.create("test authority")
NODE = AUTHORITY.issue("node", ("127.0.0.1",))
ALICE = AUTHORITY.issue("Alice")
PASSWORD = "secret"


def settings(own: Mapping[str, str] = {}, **more: str) -> Settings:
    """Settings of a node whose controller listener has TLS. `own` has its key and certificate."""
    base = {
        "node.id": "1",
        "controller.quorum.voters": "1@127.0.0.1:1",
        "listeners": "PLAINTEXT://127.0.0.1:0,CONTROLLER://127.0.0.1:0",
        "listener.security.protocol.map": "CONTROLLER:SSL",
        "ssl.truststore.certificates": AUTHORITY.certificate,
    }
    return load(
        overrides={**base, **own, **{name.replace("_", "."): value for name, value in more.items()}}
    )


def as_text(pem: str) -> dict[str, str]:
    key, begin, certificate = pem.partition("-----BEGIN CERTIFICATE")
    return {"ssl.keystore.key": key, "ssl.keystore.certificate.chain": begin + certificate}


def as_pem_file(pem: str, path: Path) -> dict[str, str]:
    path.write_text(pem)
    return {"ssl.keystore.location": str(path), "ssl.keystore.type": "PEM"}


def as_pkcs12(pem: str, path: Path) -> dict[str, str]:
    key: Any = load_pem_private_key(pem.encode(), None)
    certificate = x509.load_pem_x509_certificate(pem.encode())
    path.write_bytes(
        pkcs12.serialize_key_and_certificates(
            b"own", key, certificate, None, BestAvailableEncryption(PASSWORD.encode())
        )
    )
    return {"ssl.keystore.location": str(path), "ssl.keystore.password": PASSWORD}


class Server:
    """A listener whose requests are recorded with their principals."""

    def __init__(self, node: Settings) -> None:
        self.users: list[str] = []
        router = Router({ApiKey.ALTER_PARTITION: self._answer}, {}, API_VERSIONS)
        self.listener = Listener(
            OsNetwork(), "127.0.0.1", 0, router.dispatch, listener_name="CONTROLLER", settings=node
        )

    def _answer(self, context: RequestContext, request: Fields) -> Mapping[str, Any]:
        self.users.append(str(context.principal))
        return {
            "topics": [{"topic_id": topic.topic_id, "partitions": []} for topic in request.topics]
        }

    async def connect(self, client: Settings) -> PeerConnection:
        login = PeerLogin(client, "CONTROLLER")
        return await PeerConnection.open(
            OsNetwork(),
            "127.0.0.1",
            self.listener.port,
            client_id="test",
            timeout_ms=TIMEOUT_MS,
            login=login,
        )

    async def ask(self, client: Settings, *, topics: int = 0) -> None:
        peer = await self.connect(client)
        wanted = {"broker_id": 1, "broker_epoch": 1, "topics": [{"partitions": []}] * topics}
        try:
            answer = await peer.request(ApiKey.ALTER_PARTITION, wanted, timeout_ms=TIMEOUT_MS)
            assert len(answer.topics) == topics
        finally:
            peer.close()


@asynccontextmanager
async def serving(node: Settings) -> AsyncIterator[Server]:
    server = Server(node)
    await server.listener.start()
    try:
        yield server
    finally:
        await server.listener.close()


@pytest.mark.parametrize("version", ["TLSv1.2", "TLSv1.3"])
def test_the_user_comes_from_the_clients_certificate(run: Any, version: str) -> None:
    async def main() -> None:
        node = settings(
            as_text(NODE),
            ssl_client_auth="requested",
            ssl_principal_mapping_rules="RULE:^CN=(.*?)$/$1/L,DEFAULT",
        )
        async with serving(node) as server:
            await server.ask(settings(as_text(ALICE), ssl_enabled_protocols=version))
            await server.ask(settings(ssl_enabled_protocols=version))
            assert server.users == ["User:alice", "User:ANONYMOUS"]

    run(main())


def test_keystores_of_each_type(run: Any, tmp_path: Path) -> None:
    async def main() -> None:
        for own in (
            as_text(NODE),
            as_pem_file(NODE, tmp_path / "node.pem"),
            as_pkcs12(NODE, tmp_path / "node.p12"),
        ):
            async with serving(settings(own)) as server:
                await server.ask(settings())

    run(main())


@pytest.mark.long
def test_a_response_that_is_larger_than_the_buffers(run: Any) -> None:
    async def main() -> None:
        async with serving(settings(as_text(NODE))) as server:
            await server.ask(settings(), topics=100_000)

    run(main())


def test_a_renewed_certificate_is_used_for_the_next_connection(run: Any, tmp_path: Path) -> None:
    async def main() -> None:
        node = settings(
            as_pem_file(AUTHORITY.issue("node", ("other.example",)), tmp_path / "node.pem")
        )
        async with serving(node) as server:
            with pytest.raises(
                PeerRefused, match="its certificate is not valid: IP address mismatch"
            ):
                await server.ask(settings())
            (tmp_path / "new.pem").write_text("no certificate")
            os.replace(tmp_path / "new.pem", tmp_path / "node.pem")
            with pytest.raises(PeerRefused):  # The old one stays in use.
                await server.ask(settings())
            (tmp_path / "new.pem").write_text(NODE)
            os.replace(tmp_path / "new.pem", tmp_path / "node.pem")
            await server.ask(settings())

    run(main())


def no_space(*_: Any, **__: Any) -> Any:
    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


def test_certificates_that_cant_be_loaded_are_tried_again(
    run: Any, tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The files do not change in between, so only another try can help."""
    monkeypatch.setattr(certificates, "RETRY_PAUSE_MS", 0)
    causes: tuple[tuple[Any, str, Any, str], ...] = (
        (
            certificates.tempfile,
            "TemporaryDirectory",
            no_space,
            "through a temporary file: No space left on device",
        ),
        (
            certificates,
            "read_apart",
            lambda _: Stores(NODE, "é"),
            "can't use the trusted certificates in 'ssl.truststore.certificates': ",
        ),
        (certificates, "_load_off_loop", lambda *_: 1 / 0, "ZeroDivisionError: division by zero"),
    )

    async def main() -> None:
        for place, name, failing, problem in causes:
            caplog.clear()
            node = settings(
                as_pem_file(AUTHORITY.issue("node", ("other.example",)), tmp_path / "node.pem")
            )
            async with serving(node) as server:
                (tmp_path / "node.pem").write_text(NODE)
                with monkeypatch.context() as patched:
                    patched.setattr(place, name, failing)
                    for _ in range(3):
                        with pytest.raises(PeerRefused, match="IP address mismatch"):
                            await server.ask(settings())
                await server.ask(settings())
            found = [
                record.getMessage()
                for record in caplog.records
                if record.name == "raftlog.node.network.security.certificates"
            ]
            assert len(found) == 1, found
            assert problem in found[0], found

    with caplog.at_level(logging.WARNING):
        run(main())


def test_a_change_of_other_settings_keeps_the_certificates(
    run: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    loads: list[Any] = []
    load_context = certificates.tls_context
    monkeypatch.setattr(
        certificates,
        "tls_context",
        lambda *given, **more: loads.append(given) or load_context(*given, **more),
    )
    other = as_pem_file(AUTHORITY.issue("node", ("other.example",)), tmp_path / "other.pem")
    node = settings(other)

    async def main() -> None:
        async with serving(node) as server:
            server.listener.reconfigure(
                dataclasses.replace(node, message_max_bytes=5, max_connections=100)
            )
            with pytest.raises(PeerRefused, match="IP address mismatch"):
                await server.ask(settings())
            assert len([given for given in loads if given[0].ssl_keystore_location]) == 1
            of_listener = {
                f"listener.name.controller.{name}": value
                for name, value in as_pkcs12(NODE, tmp_path / "node.p12").items()
            }
            server.listener.reconfigure(dataclasses.replace(node, of_listeners=of_listener))
            await server.ask(settings())

    run(main())


def test_the_own_connections_of_a_node_follow_its_settings(run: Any) -> None:
    async def main() -> None:
        async with serving(settings(as_text(NODE))) as server:
            client = settings(
                ssl_truststore_certificates=Authority.create("another authority").certificate
            )
            login = PeerLogin(client, "CONTROLLER")
            where = OsNetwork(), "127.0.0.1", server.listener.port
            with pytest.raises(PeerRefused):
                await PeerConnection.open(
                    *where, client_id="test", timeout_ms=TIMEOUT_MS, login=login
                )
            login.reconfigure(settings())
            (
                await PeerConnection.open(
                    *where, client_id="test", timeout_ms=TIMEOUT_MS, login=login
                )
            ).close()

    run(main())


@pytest.mark.parametrize("asked", ["required", "requested"])
def test_client_certificates_need_a_truststore(asked: str) -> None:
    without = dataclasses.replace(settings(as_text(NODE)), ssl_truststore_certificates=None)
    certificates.tls_context(without, is_server=True)
    asking = dataclasses.replace(without, ssl_client_auth=asked)
    certificates.tls_context(asking, is_server=False)
    with pytest.raises(ConfigError, match=r"ssl\.truststore\.location"):
        certificates.tls_context(asking, is_server=True)


def test_nodes_that_do_not_trust_each_other(run: Any, caplog: pytest.LogCaptureFixture) -> None:
    stranger = Authority.create("another authority").issue("mallory")

    async def main() -> None:
        async with serving(settings(as_text(NODE), ssl_client_auth="required")) as server:
            with pytest.raises(PeerRefused, match="certificate required"):
                await server.ask(settings())
            with pytest.raises(PeerRefused, match="unknown ca"):
                await server.ask(settings(as_text(stranger)))
            await server.ask(settings(as_text(ALICE)))

    run(main())
    assert "refuses the connection of 127.0.0.1" in caplog.text
    assert "peer did not return a certificate" in caplog.text


def test_tls_and_plaintext_do_not_mix(run: Any, caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        async with serving(settings(as_text(NODE))) as server:
            with pytest.raises(PeerUnreachable):
                await server.ask(settings(listener_security_protocol_map="CONTROLLER:PLAINTEXT"))
            await server.ask(settings())
        async with serving(
            settings(listener_security_protocol_map="CONTROLLER:PLAINTEXT")
        ) as server:
            with pytest.raises(PeerUnreachable):
                await server.ask(settings())

    run(main())
    assert "the other side does not use TLS" in caplog.text
    assert "it uses TLS, but this listener does not" in caplog.text


def test_an_incomplete_handshake_ends_after_a_while(
    run: Any, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gate, "HANDSHAKE_MS_MAX", 50)

    async def main() -> None:
        async with serving(settings(as_text(NODE))) as server:
            reader, writer = await asyncio.open_connection("127.0.0.1", server.listener.port)
            writer.write(b"\x16\x03\x01\x02\x00\x01")
            assert await reader.read() == b""
            writer.close()

    run(main())
    assert "no TLS handshake within 50 ms" in caplog.text


def test_many_clients_that_connect_at_once(run: Any, caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        async with serving(settings(as_text(NODE))) as server:
            await asyncio.gather(*(server.ask(settings()) for _ in range(50)))
            assert len(server.users) == 50

    caplog.set_level(logging.WARNING)
    run(main())
    assert not caplog.records


class Socket:
    """The transport under TLS.

    It keeps what is written, and takes everything unless it is paused.
    """

    def __init__(self) -> None:
        self.writes: list[bytes] = []
        self.is_closed = False
        self.is_reading = True

    def set_protocol(self, protocol: TlsTransport) -> None:
        self.protocol = protocol

    def set_write_buffer_limits(self, high: int) -> None:
        assert high == 0

    def deliver(self, data: bytes) -> None:
        self.protocol.get_buffer(-1)[: len(data)] = data
        self.protocol.buffer_updated(len(data))

    def write(self, data: bytes) -> None:
        self.writes.append(data)

    def writelines(self, parts: list[bytes]) -> None:
        self.writes += parts

    def close(self) -> None:
        self.is_closed = True

    def is_closing(self) -> bool:
        return self.is_closed

    def pause_reading(self) -> None:
        self.is_reading = False

    def resume_reading(self) -> None:
        self.is_reading = True


class Connection(asyncio.BufferedProtocol):
    is_paused = False

    def get_buffer(self, sizehint: int) -> memoryview:
        return memoryview(bytearray(1))

    def pause_writing(self) -> None:
        self.is_paused = True

    def resume_writing(self) -> None:
        self.is_paused = False


def test_nothing_more_is_received_before_a_handshake_has_its_turn(run: Any) -> None:
    """Otherwise strangers could fill the memory."""

    async def main() -> None:
        socket = Socket()
        tls = TlsTransport(cast(asyncio.Transport, socket), Connection(), LoginTurns())
        shaken = asyncio.ensure_future(
            tls.shake_hands(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), None)
        )
        await asyncio.sleep(0)
        for _ in range(3):
            socket.deliver(b"\x16")
            assert not socket.is_reading
            await asyncio.sleep(0)
            assert socket.is_reading
        tls.connection_lost(None)
        with pytest.raises(ConnectionResetError):
            await shaken

    run(main())


def test_a_large_response_is_encrypted_in_parts(run: Any, tmp_path: Path) -> None:
    received = ssl.MemoryBIO()
    to_send = ssl.MemoryBIO()
    peer = ssl.create_default_context(cadata=AUTHORITY.certificate).wrap_bio(
        received, to_send, server_hostname="127.0.0.1"
    )
    (tmp_path / "node.pem").write_text(NODE)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "node.pem")
    response = [os.urandom(3 * PART_BYTES), b"", os.urandom(1000), os.urandom(PART_BYTES)]
    writes_per_turn = PART_BYTES // PIECE_BYTES

    async def main() -> None:
        socket = Socket()
        connection = Connection()
        tls = TlsTransport(cast(asyncio.Transport, socket), connection, LoginTurns())
        shaken = asyncio.ensure_future(tls.shake_hands(context, None))
        while not shaken.done():
            with contextlib.suppress(ssl.SSLWantReadError):
                peer.do_handshake()
            socket.deliver(to_send.read())
            await asyncio.sleep(0)
            received.write(b"".join(socket.writes))
            socket.writes.clear()
        tls.writelines(response)
        tls.close()
        assert len(socket.writes) == writes_per_turn
        assert connection.is_paused
        assert tls.is_closing()
        assert not socket.is_closed
        tls.pause_writing()
        for _ in range(5):
            await asyncio.sleep(0)
        assert len(socket.writes) == writes_per_turn
        tls.resume_writing()
        while not socket.is_closed:
            before = len(socket.writes)
            await asyncio.sleep(0)
            assert sum(map(len, socket.writes[before:])) < 1.3 * PART_BYTES
        assert max(map(len, socket.writes)) < 1.1 * PIECE_BYTES
        assert not connection.is_paused
        received.write(b"".join(socket.writes))
        found = bytearray()
        while part := peer.read(PART_BYTES):
            found += part
        assert found == b"".join(response)

    run(main())


@pytest.mark.parametrize("sends_close_notify", [True, False])
@pytest.mark.parametrize("size_bytes", [10, 700])
def test_all_requests_before_a_close_are_handled(
    run: Any, sends_close_notify: bool, size_bytes: int
) -> None:
    """A producer with acks=0 closes without waiting, even while a request holds its connection."""
    count = 200
    handled: list[int] = []
    closed = asyncio.Event()

    def dispatch(context: RequestContext, body: memoryview) -> Any:
        if context.correlation_id == 0:
            context.connection.on_close(closed.set)
            context.connection.pause(100)  # So that the rest arrives together with the end.
            return [b"hello"]
        if not closed.is_set():
            handled.append(context.correlation_id)
        context.holds_connection = context.correlation_id % 70 == 1
        return asyncio.sleep(0.02) if context.holds_connection else None

    def frame(number: int) -> bytes:
        return struct.pack(">ihhih", 10 + size_bytes, 0, 7, number, -1) + bytes(size_bytes)

    def send(port: int) -> None:
        context = ssl.create_default_context(cadata=AUTHORITY.certificate)
        plain = create_connection(("127.0.0.1", port))
        with context.wrap_socket(plain, server_hostname="127.0.0.1") as link:
            link.sendall(frame(0) + frame(1))
            link.recv(100)
            link.sendall(b"".join(map(frame, range(2, count))))
            if sends_close_notify:
                link.unwrap()

    async def main() -> None:
        node = settings(as_text(NODE))
        listener = Listener(
            OsNetwork(), "127.0.0.1", 0, dispatch, listener_name="CONTROLLER", settings=node
        )
        await listener.start()
        await asyncio.to_thread(send, listener.port)
        await closed.wait()
        await listener.close()

    run(main())
    assert handled == list(range(1, count))


def test_a_client_that_sends_many_requests_at_once(run: Any) -> None:
    """They arrive together, and wait encrypted while the connection is paused."""

    async def main() -> None:
        async with serving(settings(as_text(NODE))) as server:
            peer = await server.connect(settings())
            wanted = {"broker_id": 1, "broker_epoch": 1, "topics": [{"partitions": [{}] * 20}]}
            answers = await asyncio.gather(
                *(
                    peer.request(ApiKey.ALTER_PARTITION, wanted, timeout_ms=TIMEOUT_MS)
                    for _ in range(1000)
                )
            )
            assert [len(answer.topics) for answer in answers] == [1] * 1000
            peer.close()

    run(main())


@pytest.mark.parametrize(
    ("own", "problem"),
    [
        ({}, "listener CONTROLLER: a listener with TLS needs 'ssl.keystore.location'"),
        ({"ssl.keystore.location": "/no/such"}, "can't read /no/such: No such file or directory"),
        (
            {"ssl.keystore.key": "x", "ssl.keystore.certificate.chain": "y"},
            "can't use the private key and certificate in 'ssl.keystore.key'",
        ),
        (
            as_text(NODE) | {"ssl.truststore.certificates": "x"},
            "can't use the trusted certificates",
        ),
        (
            as_text(NODE) | {"ssl.principal.mapping.rules": "RULE:(/x/"},
            "is not a regular expression",
        ),
    ],
)
def test_wrong_settings_stop_the_start(own: dict[str, str], problem: str) -> None:
    async def main() -> None:
        with pytest.raises(ConfigError, match=problem.replace("(", r"\(")):
            await Server(settings(own)).listener.start()

    asyncio.run(main())
