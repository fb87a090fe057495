"""Logins with tokens of an identity provider: what is checked, and new keys."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import gc
import json
import time
from collections.abc import Awaitable, Iterator
from pathlib import Path
from typing import Any

import pytest
from joserfc import jwt
from joserfc.jwk import ECKey, KeySet, OctKey, RSAKey

from raftlog.base.config.loading import load
from raftlog.base.errors import ConfigError
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.network.security import tokens
from raftlog.node.network.security.sasl import LoginRefused, Plain, Scram
from raftlog.node.network.security.tokens import REFUSED, Issuer, OAuthBearer

NODE = {
    "node.id": "1",
    "controller.quorum.voters": "1@h:1",
    "listeners": "PLAINTEXT://h:2,CONTROLLER://h:1",
}
RSA = RSAKey.generate_key(2048, {"kid": "first"}, auto_kid=False)
EC = ECKey.generate_key("P-256", {"kid": "second"}, auto_kid=False)
CPU_S_MAX = 0.2  # A few milliseconds, but slow machines must pass as well.
CLAIMS = {"sub": "alice", "iss": "https://id.example", "aud": ["kafka", "other"]}


def publish(path: Path, *keys: Any) -> None:
    path.write_text(json.dumps(KeySet(list(keys)).as_dict(private=False)))


def issuer(path: Path, **changes: str) -> Issuer:
    own = {
        "sasl.oauthbearer.jwks.endpoint.url": path.as_uri(),
        "sasl.oauthbearer.expected.issuer": "https://id.example",
        "sasl.oauthbearer.expected.audience": "kafka",
        "sasl.oauthbearer.clock.skew.seconds": "5",
    }
    return Issuer(
        load(
            overrides={
                **NODE,
                **own,
                **{
                    f"sasl.oauthbearer.{name.replace('_', '.')}": value
                    for name, value in changes.items()
                },
            }
        )
    )


def token(key: Any = RSA, algorithm: str = "RS256", **changes: Any) -> str:
    claims = {**CLAIMS, "exp": int(time.time()) + 600, **changes}
    return jwt.encode(
        {"alg": algorithm, "kid": key.kid},
        {name: value for name, value in claims.items() if value is not None},
        key,
    )


async def log_in(provider: Issuer, signed: str, *, user: bytes = b"") -> Any:
    exchange = OAuthBearer(provider)
    message = (
        b"n,"
        + (b"a=" + user if user else b"")
        + b",\x01host=h\x01auth=Bearer "
        + signed.encode()
        + b"\x01\x01"
    )
    wait: Awaitable[None] | None = exchange.ready(message)
    if wait is not None:
        await wait
    step = exchange.step(message)
    if step.principal is None:
        assert step.answer == REFUSED
        exchange.step(b"\x01")
    return step


def test_a_token_expires_while_the_node_runs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    publish(tmp_path / "keys", RSA)
    provider = issuer(tmp_path / "keys")
    signed = token()
    later_s = time.time() + 3600
    monkeypatch.setattr(time, "time", lambda: later_s)
    with pytest.raises(LoginRefused):
        asyncio.run(log_in(provider, signed))


def test_what_a_token_must_say(tmp_path: Path) -> None:
    publish(tmp_path / "keys", RSA, EC)

    async def main() -> None:
        provider = issuer(tmp_path / "keys")
        for signed in (token(), token(EC, "ES256"), token(aud="kafka")):
            step = await log_in(provider, signed, user=b"alice")
            assert str(step.principal) == "User:alice"
            assert 0 < step.lifetime_ms <= 600_000
        assert (
            str((await log_in(provider, token(sub="x²=,"), user="x²=3D=2C".encode())).principal)
            == "User:x²=,"
        )
        stranger = RSAKey.generate_key(2048, {"kid": "first"}, auto_kid=False)
        unsigned = base64.urlsafe_b64encode(b'{"alg":"none"}').decode().rstrip("=")
        wrong = {
            "another key": token(stranger),
            "a shared secret": token(
                OctKey.generate_key(256, {"kid": "first"}, auto_kid=False), "HS256"
            ),
            "no signature": f"{unsigned}.{token().split('.')[1]}.",
            "expired": token(exp=int(time.time()) - 6),
            "no end": token(exp=None),
            "another issuer": token(iss="https://other.example"),
            "no issuer": token(iss=None),
            "another audience": token(aud=["other"]),
            "no audience": token(aud=None),
            "no user": token(sub=None),
            "not a name": token(sub=7),
            "not a token": "a.b.c",
        }
        for what, signed in wrong.items():
            with pytest.raises(LoginRefused) as refused:
                await log_in(provider, signed)
            assert str(refused.value) == REFUSED.decode(), what
        with pytest.raises(LoginRefused, match="different from the token's principal name"):
            await log_in(provider, token(), user=b"bob")

    asyncio.run(main())


def test_new_keys_are_read_when_a_token_needs_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    publish(tmp_path / "keys", RSA)

    async def main() -> None:
        provider = issuer(tmp_path / "keys")
        await log_in(provider, token())
        publish(tmp_path / "keys", EC)
        with pytest.raises(LoginRefused):  # The keys were read just now.
            await log_in(provider, token(EC, "ES256"))
        monkeypatch.setattr(tokens, "REFRESH_MS_MIN", -1)
        await log_in(provider, token(EC, "ES256"))
        (tmp_path / "keys").unlink()
        with pytest.raises(LoginRefused):
            await log_in(provider, token())
        await log_in(provider, token(EC, "ES256"))  # The old keys stay in use.

    asyncio.run(main())
    assert "can't load the keys of the identity provider" in caplog.text


@pytest.mark.parametrize(
    ("document", "problem"),
    [
        ("[]", "this is not a JWKS document"),
        ('{"keys": null}', "this is not a JWKS document"),
        ('{"keys": []}', "no key in the list can be used: it is empty"),
        (
            '{"keys": [{"kty": "EC", "crv": "P-999", "x": "", "y": ""}, 5]}',
            "no key in the list can be used: ",
        ),
        ('{"keys": [{"kty"', "Expecting ':' delimiter"),
    ],
)
def test_keys_that_cant_be_read_are_tried_again(
    tmp_path: Path,
    document: str,
    problem: str,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    monkeypatch.setattr(tokens, "REFRESH_MS_MIN", -1)
    (tmp_path / "keys").write_text(document)

    async def main() -> None:
        provider = issuer(tmp_path / "keys")
        for _ in range(2):
            with pytest.raises(LoginRefused):
                await log_in(provider, token())
        publish(tmp_path / "keys", RSA)
        await log_in(provider, token())

    asyncio.run(main())
    assert len(caplog.records) == 1
    assert problem in caplog.text


def test_a_key_of_an_unknown_kind_does_not_hide_the_others(tmp_path: Path) -> None:
    publish(tmp_path / "keys", RSA)
    keys = json.loads((tmp_path / "keys").read_text())["keys"]
    (tmp_path / "keys").write_text(
        json.dumps({"keys": [{"kty": "EC", "crv": "P-999", "x": "", "y": ""}, *keys]})
    )
    assert str(asyncio.run(log_in(issuer(tmp_path / "keys"), token())).principal) == "User:alice"


def test_logins_with_known_keys_do_not_wait_for_newer_ones(tmp_path: Path) -> None:
    publish(tmp_path / "keys", RSA)

    async def main() -> None:
        provider = issuer(tmp_path / "keys", jwks_endpoint_refresh_ms="1")
        await log_in(provider, token())
        await asyncio.sleep(0.002)
        message = b"n,,\x01auth=Bearer " + token().encode() + b"\x01\x01"
        assert OAuthBearer(provider).ready(message) is None
        assert provider._loading is not None

    asyncio.run(main())


@pytest.mark.parametrize(
    "message",
    [
        b"",
        b"\x01",
        b"n,,\x01auth=Bearer \x01\x01",
        b"n,,\x01auth=Basic x\x01\x01",
        b"y,,\x01auth=Bearer x\x01\x01",
    ],
)
def test_malformed_messages(tmp_path: Path, message: bytes) -> None:
    exchange = OAuthBearer(issuer(tmp_path))
    assert exchange.ready(message) is None
    with pytest.raises(LoginRefused, match="Invalid OAUTHBEARER client first message"):
        exchange.step(message)


@pytest.mark.parametrize("missing", ["jwks_endpoint_url", "expected_issuer", "expected_audience"])
def test_missing_settings(tmp_path: Path, missing: str) -> None:
    with pytest.raises(ConfigError, match=missing.replace("_", r"\.")):
        issuer(tmp_path, **{missing: ""})


@pytest.fixture
def no_collector() -> Iterator[None]:
    """Pause the garbage collector.

    Looking at all objects of the other tests takes longer than what is measured here.
    """
    gc.disable()
    yield
    gc.enable()


@pytest.mark.usefixtures("no_collector")
@pytest.mark.parametrize("end", [b"", b",r=b", b"\x01\x01"])
@pytest.mark.parametrize("begin", [b"", b"\0", b"n,,n=", b"n,,\x01auth=Bearer "])
def test_large_messages_of_strangers_are_cheap(tmp_path: Path, begin: bytes, end: bytes) -> None:
    """Each is checked in one turn of the event loop."""
    users = MetadataImage(offset=1)
    for part in (b"a", b",", b"\0", b"\x01", b"\x01auth=Bearer a", b"=2C", "\ufdfa".encode(), b"."):
        for size_bytes in (100_000, 500_000):
            message = begin + part * (size_bytes // len(part)) + end
            for exchange in (
                Plain({}),
                Scram("SCRAM-SHA-512", lambda: users),
                OAuthBearer(issuer(tmp_path)),
            ):
                began_s = time.thread_time()
                with contextlib.suppress(LoginRefused):
                    exchange.step(message)
                assert time.thread_time() - began_s < CPU_S_MAX, (exchange, part)
