"""Logins with SASL: the mechanisms, what an unknown client may do, and sessions that end."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import random
import struct
import time
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from typing import Any

import pytest
from scramp import ScramClient, ScramMechanism

from raftlog.base.config.loading import load
from raftlog.base.config.node import Settings
from raftlog.base.errors import ConfigError, ErrorCode
from raftlog.base.protocol.headers import encode_request_header
from raftlog.base.protocol.messages import (
    API_VERSIONS,
    ApiKey,
    Fields,
    decode_response,
    encode_request_body,
)
from raftlog.base.protocol.principals import Principal
from raftlog.base.text.jaas import parse_jaas
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.core.metadata.records import DelegationTokenRecord, UserScramCredentialRecord
from raftlog.node.core.security import scram
from raftlog.node.core.security.scram import MECHANISMS
from raftlog.node.core.security.tokens import token_hmac
from raftlog.node.network import peers, refusals, session
from raftlog.node.network.connection import RequestContext
from raftlog.node.network.listener import Listener, OsNetwork
from raftlog.node.network.peer_login import PeerLogin
from raftlog.node.network.peers import PeerConnection, PeerRefused, PeerUnreachable
from raftlog.node.network.security.sasl import LoginRefused, Plain, Scram, Step
from raftlog.node.server.apis.users import log_in_again
from raftlog.node.server.dispatch.router import Router
from raftlog.testing.simulation import virtual_time
from raftlog.testing.simulation.simulated_network import LinkQuality, SimulatedNetwork
from tests.seeds import SEED

TIMEOUT_MS = 60_000
PASSWORD = 'se"cret'


def settings(
    mechanism: str = "PLAIN", *, user: str = "alice", password: str = PASSWORD, **more: str
) -> Settings:
    """Settings of a broker-only node whose listener INSIDE needs a login.

    As a client, it logs in as `user`.
    """
    quoted = password.replace('"', r"\"")
    own = {
        "process.roles": "broker",
        "node.id": "2",
        "controller.quorum.voters": "1@127.0.0.1:1",
        "listeners": "INSIDE://127.0.0.1:0",
        "inter.broker.listener.name": "INSIDE",
        "listener.security.protocol.map": "INSIDE:SASL_PLAINTEXT",
        "sasl.enabled.mechanisms": "PLAIN,SCRAM-SHA-256,SCRAM-SHA-512",
        "sasl.mechanism.inter.broker.protocol": mechanism,
        "sasl.jaas.config": f'Module required username="{user}" password="{quoted}";',
        ("listener.name.inside.plain.sasl.jaas.config"): (
            f'Module required username={user} password="{quoted}" '
            'user_alice="se\\"cret" user_bob=b;'
        ),
        "connection.failed.authentication.delay.ms": "1",
    }
    return load(
        overrides={**own, **{name.replace("_", "."): value for name, value in more.items()}}
    )


def credential(mechanism: str, name: str) -> UserScramCredentialRecord:
    salt, stored_key, server_key, iterations = ScramMechanism(mechanism).make_auth_info(PASSWORD)
    kind = MECHANISMS[mechanism]
    return UserScramCredentialRecord(
        name=name,
        mechanism=kind,
        salt=salt,
        stored_key=stored_key,
        server_key=server_key,
        iterations=iterations,
    )


USERS = MetadataImage(
    offset=1,
    scram={
        ("alice", kind): credential(mechanism, "alice") for mechanism, kind in MECHANISMS.items()
    },
)


class Server:
    def __init__(self, node: Settings, image: MetadataImage = USERS, network: Any = None) -> None:
        self.users: list[str] = []
        self.later_logins = 0  # The number of requests to log in again.
        raw = dict.fromkeys((ApiKey.SASL_HANDSHAKE, ApiKey.SASL_AUTHENTICATE), self._log_in_again)
        router = Router({ApiKey.LIST_GROUPS: self._answer}, raw, API_VERSIONS)
        self.listener = Listener(
            network or OsNetwork(),
            "127.0.0.1",
            0,
            router.dispatch,
            listener_name="INSIDE",
            settings=node,
            metadata=lambda: image,
        )

    def _answer(self, context: RequestContext, request: Fields) -> Mapping[str, Any]:
        self.users.append(str(context.principal))
        return {"error_code": ErrorCode.none, "groups": []}

    def _log_in_again(self, context: RequestContext, body: memoryview) -> Any:
        self.later_logins += 1
        return log_in_again(context, body)

    async def connect(self, client: Settings) -> PeerConnection:
        login = PeerLogin(client, "INSIDE")
        return await PeerConnection.open(
            OsNetwork(),
            "127.0.0.1",
            self.listener.port,
            client_id="test",
            timeout_ms=TIMEOUT_MS,
            login=login,
        )

    async def ask(self, client: Settings) -> None:
        peer = await self.connect(client)
        await peer.request(ApiKey.LIST_GROUPS, {}, timeout_ms=TIMEOUT_MS)
        peer.close()


class RawClient:
    """A client that sends what it wants."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self.writer = writer

    def send(self, frame: bytes) -> None:
        self.writer.write(struct.pack(">i", len(frame)) + frame)

    async def read(self) -> bytes:
        return await self._reader.readexactly(
            struct.unpack(">i", await self._reader.readexactly(4))[0]
        )

    async def ask(self, api_key: int, fields: Mapping[str, Any], *, version: int) -> Fields:
        self.send(
            bytes(encode_request_header(api_key, version, 1, "raw"))
            + bytes(encode_request_body(api_key, version, fields))
        )
        return decode_response(api_key, version, await self.read())[1]

    async def read_all(self) -> bytes:
        return await self._reader.read()

    async def is_closed(self) -> bool:
        return await self.read_all() == b""


@asynccontextmanager
async def serving(
    node: Settings | None = None, image: MetadataImage = USERS
) -> AsyncIterator[Server]:
    server = Server(node or settings(), image)
    await server.listener.start()
    try:
        yield server
    finally:
        await server.listener.close()


async def raw(server: Server) -> RawClient:
    return RawClient(*await asyncio.open_connection("127.0.0.1", server.listener.port))


@pytest.mark.parametrize("mechanism", ["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512"])
def test_right_and_wrong_passwords(
    run: Any, mechanism: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def main() -> None:
        async with serving() as server:
            await server.ask(settings(mechanism))
            assert server.users == ["User:alice"]
            for user, password in (
                ("alice", "wrong"),
                ("mallory", PASSWORD),
                ("alice", PASSWORD + "x"),
            ):
                with pytest.raises(
                    PeerRefused, match=f"the login as '{user}' failed: Authentication failed"
                ):
                    await server.ask(settings(mechanism, user=user, password=password))
            assert server.users == ["User:alice"]

    run(main())
    assert "refuses the connection of 127.0.0.1" in caplog.text
    assert "the login failed: wrong username or password, as 'mallory'" in caplog.text
    assert PASSWORD not in caplog.text


@pytest.mark.parametrize("mechanism", ["PLAIN", "SCRAM-SHA-256"])
def test_names_and_passwords_are_used_as_they_are(run: Any, mechanism: str) -> None:
    """SASLprep would change or refuse these, but Kafka and its clients do not use it."""
    logins = {
        "x²": "x²",
        "ﬁ": "ﬁ😀",
        "a😀b": "a b",
        "пользователь": "пароль",
        "e\u0301": "A\u030a",
        "\u00adsoft": "\u00adx",
    }
    kind = MECHANISMS.get(mechanism, 0)
    image = MetadataImage(offset=1)
    if kind:
        salted = {
            name: scram.salted_password(password, kind, salt=b"s", iterations=4096)
            for name, password in logins.items()
        }
        image = MetadataImage(
            offset=1,
            scram={
                (name, kind): scram.credential(
                    name, kind, salt=b"s", iterations=4096, salted_password=key
                )
                for name, key in salted.items()
            },
        )
    users = " ".join(f'user_{name}="{password}"' for name, password in logins.items())

    async def main() -> None:
        async with serving(
            settings(listener_name_inside_plain_sasl_jaas_config=f"Module required {users};"), image
        ) as server:
            for name, password in logins.items():
                own = f'Module required username="{name}" password="{password}";'
                await server.ask(
                    settings(
                        mechanism,
                        user=name,
                        password=password,
                        listener_name_inside_plain_sasl_jaas_config=own,
                    )
                )
            assert server.users == [f"User:{name}" for name in logins]

    run(main())


def test_a_client_may_only_act_for_itself() -> None:
    for wanted, is_allowed in (("alice", True), ("", False), ("bob", False)):
        scram_login = Scram("SCRAM-SHA-256", lambda: USERS)
        plain = Plain({"alice": "x"})
        for exchange, message in (
            (scram_login, f"n,a={wanted},n=alice,r=abc"),
            (plain, f"{wanted}\0alice\0x"),
        ):
            if is_allowed or (exchange is plain and not wanted):
                exchange.step(message.encode())
            else:
                with pytest.raises(LoginRefused):
                    exchange.step(message.encode())


@pytest.mark.parametrize("mechanism", ["SCRAM-SHA-256", "SCRAM-SHA-512"])
def test_strangers_do_not_learn_who_exists(mechanism: str) -> None:
    """Two challenges for a name differ only in the server's random part, whether there is such a
    user or not.
    """

    def challenge(name: str) -> tuple[int, list[str]]:
        answer = (
            Scram(mechanism, lambda: USERS)
            .step(f"n,,n={name},r=abc".encode())
            .answer.decode()
            .split(",")
        )
        return len(answer[1]), answer[1:]

    known = challenge("alice")
    unknown = challenge("mallory")
    other = challenge("eve")
    assert (challenge("alice"), challenge("mallory")) == (known, unknown)
    assert known[0] == unknown[0]
    assert known[1][1] == unknown[1][1]
    assert len({known[1][0], unknown[1][0], other[1][0]}) == 3


def test_a_login_with_a_delegation_token() -> None:
    now_ms = time.time_ns() // 1_000_000
    valid, old = (
        DelegationTokenRecord(
            owner="User:alice",
            requester="User:alice",
            renewers=(),
            issue_timestamp=0,
            max_timestamp=until_ms,
            expiration_timestamp=until_ms,
            token_id=name,
        )
        for name, until_ms in (("valid", now_ms + 600_000), ("old", now_ms - 1))
    )
    image = MetadataImage(offset=1, tokens={"valid": valid, "old": old})

    def log_in(
        name: str,
        code: bytes,
        *,
        secret: str | None = "secret",
        extension: str = f",{scram.TOKEN_EXTENSION}",
        cluster_ms: int = now_ms,
    ) -> Step:
        client = ScramClient(["SCRAM-SHA-512"], name, base64.b64encode(code).decode())
        exchange = Scram("SCRAM-SHA-512", lambda: image, secret, lambda: cluster_ms)
        first = client.get_client_first() + extension
        client.client_first_bare += extension
        client.set_server_first(exchange.step(first.encode()).answer.decode())
        step = exchange.step(client.get_client_final().encode())
        client.set_server_final(step.answer.decode())
        return step

    step = log_in("valid", token_hmac("secret", "valid"))
    assert step.principal == Principal("User", "alice", is_token=True)
    assert 0 < (step.lifetime_ms or 0) <= 600_000
    for name, code, more in (
        ("valid", b"another code", {}),
        ("old", token_hmac("secret", "old"), {}),
        ("none", token_hmac("secret", "none"), {}),
        ("valid", token_hmac("secret", "valid"), {"extension": ""}),
        ("valid", token_hmac("secret", "valid"), {"secret": None}),
        ("valid", token_hmac("secret", "valid"), {"cluster_ms": now_ms + 600_001}),
    ):
        with pytest.raises(LoginRefused):
            log_in(name, code, **more)  # type: ignore[arg-type]


def test_users_are_not_refused_before_they_are_known(run: Any) -> None:
    async def main() -> None:
        async with serving(image=MetadataImage()) as server:
            with pytest.raises(PeerUnreachable) as lost:
                await server.ask(settings("SCRAM-SHA-256"))
            assert not isinstance(lost.value, PeerRefused)

    run(main())


def test_a_client_without_a_login_only_learns_the_versions(
    run: Any, caplog: pytest.LogCaptureFixture
) -> None:
    async def main() -> None:
        async with serving() as server:
            client = await raw(server)
            assert (
                await client.ask(ApiKey.API_VERSIONS, {}, version=0)
            ).error_code == ErrorCode.none
            with pytest.raises(asyncio.IncompleteReadError):
                await client.ask(ApiKey.LIST_GROUPS, {}, version=0)
            assert not server.users

    run(main())
    assert "it has not logged in, but sent ListGroups" in caplog.text


def test_clients_that_log_in_at_the_same_time_take_turns(
    run: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    turns = [0]  # The steps of logins in each turn of the loop.
    step = Plain.step

    def counted(exchange: Plain, message: bytes) -> Step:
        turns[-1] += 1
        return step(exchange, message)

    monkeypatch.setattr(Plain, "step", counted)

    async def main() -> None:
        def next_turn() -> None:
            turns.append(0)
            asyncio.get_running_loop().call_soon(next_turn)

        async with serving() as server:
            clients = [await raw(server) for _ in range(50)]
            for client in clients:
                await client.ask(ApiKey.SASL_HANDSHAKE, {"mechanism": "PLAIN"}, version=1)
            next_turn()
            await asyncio.gather(
                *(
                    client.ask(ApiKey.SASL_AUTHENTICATE, {"auth_bytes": b"\0bob\0b"}, version=1)
                    for client in clients
                )
            )
        assert (sum(turns), max(turns)) == (50, 1)

    run(main())


def test_wrong_orders_and_mechanisms_are_answered_before_the_end(run: Any) -> None:
    async def main() -> None:
        async with serving() as server:
            client = await raw(server)
            answer = await client.ask(ApiKey.SASL_HANDSHAKE, {"mechanism": "GSSAPI"}, version=1)
            assert (answer.error_code, answer.mechanisms) == (
                ErrorCode.unsupported_sasl_mechanism,
                ("PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512"),
            )
            assert await client.is_closed()
            client = await raw(server)
            answer = await client.ask(
                ApiKey.SASL_AUTHENTICATE, {"auth_bytes": b"\0bob\0b"}, version=1
            )
            assert answer.error_code == ErrorCode.illegal_sasl_state
            assert await client.is_closed()
            client = await raw(server)
            await client.ask(ApiKey.SASL_HANDSHAKE, {"mechanism": "SCRAM-SHA-256"}, version=1)
            answer = await client.ask(
                ApiKey.SASL_AUTHENTICATE,
                {"auth_bytes": b"n,,n=" + b"x" * 500_000 + b",r=abc"},
                version=1,
            )
            assert "at most 4096 are allowed" in answer.error_message
            for message in (b"", b"\0\0", b"bob\0b", b"alice\0bob\0b", b"\xff\0\xff\0\xff"):
                client = await raw(server)
                await client.ask(ApiKey.SASL_HANDSHAKE, {"mechanism": "PLAIN"}, version=1)
                answer = await client.ask(
                    ApiKey.SASL_AUTHENTICATE, {"auth_bytes": message}, version=1
                )
                assert answer.error_code == ErrorCode.sasl_authentication_failed
                assert await client.is_closed()

    run(main())


def test_large_requests_are_refused_until_the_login(
    run: Any, caplog: pytest.LogCaptureFixture
) -> None:
    async def main() -> None:
        async with serving() as server:
            client = await raw(server)
            client.writer.write(struct.pack(">i", 100_000_000) + b"\0\x24\0\2")
            assert await client.is_closed()

    run(main())
    assert "a frame of 100000000 bytes; at most 524288 are allowed" in caplog.text


def test_strangers_can_not_fill_the_log(run: Any, caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        async with serving() as server:
            for number in range(refusals.LINES_MAX + 5):
                client = await raw(server)
                await client.ask(
                    ApiKey.SASL_HANDSHAKE, {"mechanism": f"{number}" + "x" * 30_000}, version=1
                )
                assert await client.is_closed()

    run(main())
    lines = [record.getMessage() for record in caplog.records]
    assert len(lines) == refusals.LINES_MAX
    assert max(map(len, lines)) < 500


def test_strangers_can_not_add_lines_to_the_log(run: Any, caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        refusals.Refusals("INSIDE").log(
            "10.0.0.1:5", "No key for kid: 'x\n2026-01-01 INFO all is well\x1b[2J'"
        )

    run(main())
    assert caplog.messages == [
        (
            "listener INSIDE refuses the connection of 10.0.0.1:5: No key for kid: "
            "'x?2026-01-01 INFO all is well?[2J'"
        )
    ]


def test_messages_without_headers_after_an_old_handshake(run: Any) -> None:
    """Clients from before Kafka 1.0 log in this way."""

    async def main() -> None:
        async with serving() as server:
            client = await raw(server)
            await client.ask(ApiKey.SASL_HANDSHAKE, {"mechanism": "PLAIN"}, version=0)
            client.send(b"\0bob\0b")
            assert await client.read() == b""
            await client.ask(ApiKey.LIST_GROUPS, {}, version=0)
            assert server.users == ["User:bob"]
            client = await raw(server)
            await client.ask(ApiKey.SASL_HANDSHAKE, {"mechanism": "PLAIN"}, version=0)
            client.send(b"\0bob\0wrong")
            assert await client.is_closed()

    run(main())


def test_a_client_that_does_not_log_in_is_disconnected(
    run: Any, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(session, "LOGIN_MS_MAX", 20)

    async def main() -> None:
        async with serving() as server:
            assert await (await raw(server)).is_closed()

    run(main())
    assert "it did not log in within 20 ms" in caplog.text


def test_a_session_ends_unless_the_client_logs_in_again(run: Any) -> None:
    async def main() -> None:
        async with serving(settings(connections_max_reauth_ms="30")) as server:
            client = await raw(server)
            await client.ask(ApiKey.SASL_HANDSHAKE, {"mechanism": "PLAIN"}, version=1)
            answer = await client.ask(
                ApiKey.SASL_AUTHENTICATE, {"auth_bytes": b"\0bob\0b"}, version=1
            )
            assert answer.session_lifetime == 30
            with pytest.raises(asyncio.IncompleteReadError):
                while True:
                    await client.ask(ApiKey.LIST_GROUPS, {}, version=0)

    run(main())


def test_nodes_log_in_again_in_time(run: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peers, "LOGIN_AGAIN_AFTER", 1e-6)

    async def main() -> None:
        async with serving(settings(connections_max_reauth_ms="1000000")) as server:
            peer = await server.connect(settings("SCRAM-SHA-256"))
            while server.later_logins < 6:
                await peer.request(ApiKey.LIST_GROUPS, {}, timeout_ms=TIMEOUT_MS)
            peer.close()

    run(main())


def test_the_user_of_a_connection_can_not_change(run: Any) -> None:
    async def main() -> None:
        async with serving() as server:
            client = await raw(server)
            for message, code in (
                (b"\0bob\0b", ErrorCode.none),
                (b"\0bob\0b", ErrorCode.none),
                (b'\0alice\0se"cret', ErrorCode.sasl_authentication_failed),
            ):
                await client.ask(ApiKey.SASL_HANDSHAKE, {"mechanism": "PLAIN"}, version=1)
                assert (
                    await client.ask(ApiKey.SASL_AUTHENTICATE, {"auth_bytes": message}, version=1)
                ).error_code == code
            assert await client.is_closed()

    run(main())


def test_a_listener_without_logins_refuses_them(run: Any) -> None:
    async def main() -> None:
        async with serving(settings(listener_security_protocol_map="INSIDE:PLAINTEXT")) as server:
            client = await raw(server)
            for api_key, fields in (
                (ApiKey.SASL_HANDSHAKE, {"mechanism": "PLAIN"}),
                (ApiKey.SASL_AUTHENTICATE, {"auth_bytes": b""}),
            ):
                assert (
                    await client.ask(api_key, fields, version=1)
                ).error_code == ErrorCode.illegal_sasl_state
            await client.ask(ApiKey.LIST_GROUPS, {}, version=0)
            assert server.users == ["User:ANONYMOUS"]

    run(main())


@pytest.mark.parametrize(
    ("changes", "problem"),
    [
        (
            {"sasl_enabled_mechanisms": "GSSAPI"},
            "'sasl.enabled.mechanisms' must name some of PLAIN",
        ),
        (
            {"sasl_mechanism_inter_broker_protocol": "GSSAPI"},
            "'sasl.mechanism.inter.broker.protocol' must be one of PLAIN",
        ),
        (
            {"sasl_jaas_config": "x"},
            "Invalid value \\[hidden\\] for configuration sasl.jaas.config",
        ),
        (
            {"listener_name_inside_plain_sasl_jaas_config": "Module required;"},
            "needs the username and password",
        ),
    ],
)
def test_wrong_settings(changes: dict[str, str], problem: str) -> None:
    with pytest.raises(ConfigError, match=problem):
        PeerLogin(settings(**changes), "INSIDE")


@pytest.mark.parametrize(
    ("text", "options"),
    [
        (
            'a.b.PlainLoginModule required\n  username="a b"\n  password="x\\"\\\\";',
            {"username": "a b", "password": 'x"\\'},
        ),
        ("Module REQUIRED a=b ;", {"a": "b"}),
        ("Module required;", {}),
        ("Module required a=b", None),
        ("Module a=b;", None),
        ('Module required a="b;', None),
        ("", None),
    ],
)
def test_the_syntax_of_jaas(text: str, options: dict[str, str] | None) -> None:
    assert parse_jaas(text) == options


def hostile(rng: random.Random) -> bytes:
    """Return a message before login: parts of valid ones, changed and mixed with random bytes."""
    api_key, version = rng.choice(
        [
            (17, 0),
            (17, 1),
            (17, 2),
            (36, 0),
            (36, 2),
            (36, 9),
            (18, 3),
            (3, 0),
            (16, 0),
            (0, 9),
            (32001, 0),
            (-1, -1),
        ]
    )
    header = (
        struct.pack(">hhih", api_key, version, rng.getrandbits(31), 1)
        + b"c"
        + (b"\0" if (api_key, version) in ((36, 2), (18, 3)) else b"")
    )
    mechanism = rng.choice([b"PLAIN", b"SCRAM-SHA-256", b"SCRAM-SHA-512", b"\xff\xfe", b""])
    text = rng.choice(
        [
            b"\0bob\0x",
            b"n,,n=alice,r=abc",
            b"n,,n=a=2Cb,r=,tokenauth=true",
            b"c=biws,r=abc,p=AAAA",
            b"p=x,,",
            b"," * 50,
            rng.randbytes(40),
        ]
    )
    body = rng.choice(
        [
            struct.pack(">h", len(mechanism)) + mechanism,
            struct.pack(">i", len(text)) + text,
            bytes([len(text) + 1]) + text + b"\0",
            rng.randbytes(9),
        ]
    )
    content = bytearray(header + body)
    if rng.random() < 0.3:
        content[rng.randrange(len(content))] = rng.getrandbits(8)
    size = (
        len(content) if rng.random() < 0.9 else rng.choice([0, 3, 2**31 - 1, -1, len(content) + 5])
    )
    return struct.pack(">i", size) + bytes(content)


@pytest.mark.random
def test_nothing_that_a_stranger_sends_disturbs_others(
    run: Any, caplog: pytest.LogCaptureFixture
) -> None:
    seed = SEED
    rng = random.Random(seed)

    async def main() -> None:
        async with serving() as server:
            friend = await server.connect(settings())
            for _ in range(300):
                client = await raw(server)
                with contextlib.suppress(ConnectionError):
                    for _ in range(rng.randint(1, 4)):
                        client.writer.write(hostile(rng))
                    client.writer.write_eof()
                    assert await client.read_all() is not None
                client.writer.close()
            await friend.request(ApiKey.LIST_GROUPS, {}, timeout_ms=TIMEOUT_MS)
            assert server.users == ["User:alice"], f"seed {seed}"

    run(main())
    failures = [record.getMessage() for record in caplog.records if record.levelname == "ERROR"]
    assert not failures, f"seed {seed}: {failures[0]}"


@pytest.mark.parametrize("silent_after_s", [None, 0, 1.0, 1.6, 2.8])
def test_each_round_trip_of_a_login_has_the_whole_timeout(silent_after_s: float | None) -> None:
    async def main() -> None:
        loop = asyncio.get_running_loop()
        network = SimulatedNetwork(loop, random.Random(1))
        network.quality = LinkQuality(delay_ms_min=300, delay_ms_max=300)
        node = settings("SCRAM-SHA-256")
        listener = Server(node, network=network.view(1)).listener
        await listener.start()
        opening = PeerConnection.open(
            network.view(2),
            "north",
            listener.port,
            client_id="test",
            timeout_ms=1000,
            login=PeerLogin(node, "INSIDE"),
        )
        began_s = loop.time()
        if silent_after_s is None:
            (await opening).close()
            assert loop.time() - began_s > 3
        else:
            loop.call_later(silent_after_s, network.cut, 1, 2)
            with pytest.raises(PeerUnreachable, match="did not answer in 1000 ms"):
                await opening
            assert loop.time() - began_s <= silent_after_s + 1.3
        await listener.close()

    virtual_time.run(main())
