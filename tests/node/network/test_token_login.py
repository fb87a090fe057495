"""Nodes that log in to each other with tokens, which an identity provider gives them."""

from __future__ import annotations

import asyncio
import base64
import json
import threading
import time
import urllib.parse
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock, patch

import pytest
from joserfc import jwt
from joserfc.jwk import ECKey, KeySet

from raftlog.base.config.security import SecuritySettings
from raftlog.base.errors import ConfigError
from raftlog.clients.connection.login import ClientLogin
from raftlog.node.network.security.sasl_client import LoginFailed
from raftlog.node.network.security.token_login import TokenClient
from raftlog.testing import Cluster
from tests.waiting import until

KEY = ECKey.generate_key("P-256", {"kid": "1"}, auto_kid=False)
LOGIN = f"Basic {base64.b64encode(b'node:secret').decode()}"


class Provider(ThreadingHTTPServer):
    """An identity provider with one client, `node`.

    Its token is for the scope that was asked for.
    """

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Answer)
        self.given = 0

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.server_port}/token"


class _Answer(BaseHTTPRequestHandler):
    server: Provider

    def do_POST(self) -> None:
        asked = urllib.parse.parse_qs(self.rfile.read(int(self.headers["Content-Length"])).decode())
        is_known = self.headers["Authorization"] == LOGIN and asked["grant_type"] == [
            "client_credentials"
        ]
        answer = (
            {"access_token": token(scope=asked.get("scope", [""])[0])}
            if is_known
            else {"error": "invalid_client"}
        )
        self.server.given += is_known
        self.send_response(200 if is_known else 401)
        self.end_headers()
        self.wfile.write(json.dumps(answer).encode())

    def log_message(self, *_: Any) -> None:
        """Log nothing."""


def token(**claims: Any) -> str:
    return jwt.encode(
        {"alg": "ES256", "kid": "1"},
        {"sub": "node", "iss": "test", "aud": "kafka", "exp": int(time.time()) + 600, **claims},
        KEY,
    )


@pytest.fixture
def provider() -> Iterator[Provider]:
    with Provider() as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.shutdown()


def client(url: str, **more: str) -> TokenClient:
    own = {
        "client_credentials_client_id": "node",
        "client_credentials_client_secret": "secret",
        "token_endpoint_url": url,
        **more,
    }
    return TokenClient(
        SecuritySettings(**{f"sasl_oauthbearer_{name}": value for name, value in own.items()}), {}
    )  # type: ignore[arg-type]


def claims_of(found: str) -> dict[str, Any]:
    return jwt.decode(found, KEY, algorithms=["ES256"]).claims


def test_tokens_of_a_provider_and_of_a_file(provider: Provider, tmp_path: Path) -> None:
    found = client(provider.url, scope="a b").fetch()
    assert claims_of(found.text)["scope"] == "a b"
    assert time.time() < found.ends_s <= time.time() + 600
    (tmp_path / "token").write_text(token(scope="file") + "\n")
    assert claims_of(client((tmp_path / "token").as_uri()).fetch().text)["scope"] == "file"
    for wrong, problem in (
        (
            client(provider.url, client_credentials_client_secret="wrong"),
            "gave no token: HTTP Error 401: Unauthorized .*invalid_client",
        ),
        (client((tmp_path / "none").as_uri()), "gave no token: .*No such file"),
        (client(Path(__file__).as_uri()), "the answer is not a JWT"),
    ):
        with pytest.raises(LoginFailed, match=problem):
            wrong.fetch()


def test_a_valid_token_outlasts_an_outage_of_its_provider(tmp_path: Path) -> None:
    def log_in(after_s: float) -> None:
        with patch("raftlog.node.network.security.token_login.time") as clock:
            clock.monotonic.return_value = clock.time.return_value = time.time() + after_s
            asyncio.run(tokens.log_in(AsyncMock(return_value=accepted)))

    accepted = Mock(error_code=0, auth_bytes=b"", session_lifetime=0)
    path = tmp_path / "token"
    path.write_text(token())
    tokens = client(path.as_uri())
    log_in(0)
    path.unlink()
    log_in(500)
    with pytest.raises(LoginFailed, match="gave no token"):
        log_in(601)


def test_missing_settings() -> None:
    for settings, problem in (
        ({"url": ""}, "needs 'sasl.oauthbearer.token.endpoint.url'"),
        ({"url": "http://h", "client_credentials_client_id": ""}, "client.id'"),
    ):
        with pytest.raises(ConfigError, match=problem):
            client(**settings)


def test_a_cluster_whose_nodes_use_tokens(provider: Provider, tmp_path: Path) -> None:
    """Brokers, controllers and the command line log in.

    The credentials are in the login module, as before Kafka 4.1.
    """
    (tmp_path / "keys").write_text(json.dumps(KeySet([KEY]).as_dict(private=False)))
    jaas = 'OAuthBearerLoginModule required clientId="node" clientSecret="secret" scope="kafka";'
    settings = {
        "listener.security.protocol.map": "PLAINTEXT:SASL_PLAINTEXT,CONTROLLER:SASL_PLAINTEXT",
        "sasl.enabled.mechanisms": "OAUTHBEARER",
        "sasl.mechanism.inter.broker.protocol": "OAUTHBEARER",
        "sasl.mechanism.controller.protocol": "OAUTHBEARER",
        "sasl.jaas.config": jaas,
        "sasl.oauthbearer.token.endpoint.url": provider.url,
        "sasl.oauthbearer.jwks.endpoint.url": (tmp_path / "keys").as_uri(),
        "sasl.oauthbearer.expected.issuer": "test",
        "sasl.oauthbearer.expected.audience": "kafka",
        "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        "super.users": "User:node",
    }
    with Cluster(3, settings) as cluster:
        properties = {
            "security.protocol": "SASL_PLAINTEXT",
            "sasl.mechanism": "OAUTHBEARER",
            "sasl.oauthbearer.token.endpoint.url": provider.url,
        }
        native = ClientLogin({**properties, "sasl.jaas.config": jaas}).librdkafka()
        from confluent_kafka import Producer

        producer = Producer(
            {"bootstrap.servers": cluster.bootstrap_servers, "acks": "all", **native}
        )
        producer.produce("orders", b"tea")
        assert producer.flush(60) == 0
        cluster.wait_until(lambda: len(cluster.in_sync_replicas("orders", 0)) == 3)
        assert 3 <= provider.given < 50  # Connections share tokens.


def test_a_token_that_comes_too_late_serves_the_next_connection(provider: Provider) -> None:
    login = client(provider.url)
    found = login.fetch()
    may_answer = threading.Event()
    ask = AsyncMock(side_effect=ConnectionResetError)

    async def give_up() -> None:
        attempt = asyncio.create_task(login.log_in(ask))
        await until(lambda: fetch.called)
        attempt.cancel()
        may_answer.set()

    with patch.object(login, "fetch", side_effect=lambda: may_answer.wait() and found) as fetch:
        asyncio.run(give_up())  # This waits for the thread.
        with pytest.raises(ConnectionResetError):
            asyncio.run(login.log_in(ask))
    assert fetch.call_count == 1
