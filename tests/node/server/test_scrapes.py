"""Who may read the metrics of a node, and what others get."""

from __future__ import annotations

import asyncio
import base64
import ssl
from pathlib import Path

import pytest

from raftlog.base.config.loading import load
from raftlog.base.errors import ConfigError
from raftlog.node.network.listener import OsNetwork
from raftlog.node.server.metrics.scrapes import REQUEST_BYTES_MAX, ScrapeListener
from raftlog.ops.local.ports import free_ports
from raftlog.ops.local.security.authority import Authority

OK = "HTTP/1.1 200 OK"
UNAUTHORIZED = "HTTP/1.1 401 Unauthorized"
USER = 'Module required user_prometheus="a:b";'


def scrape(requests: list[bytes], context: ssl.SSLContext | None = None, **more: str) -> list[str]:
    """Send each request to a listener with these settings.

    Return the first line of each answer, empty if there is none.
    """
    (port,) = free_ports(1)
    own = {
        "node.id": "1",
        "controller.quorum.voters": "1@127.0.0.1:1",
        "listeners": "PLAINTEXT://127.0.0.1:0,CONTROLLER://127.0.0.1:0",
    }
    settings = load(
        overrides={
            **own,
            "metrics.listener": f"127.0.0.1:{port}",
            **{name.replace("_", "."): value for name, value in more.items()},
        }
    )

    def answer(transport: asyncio.Transport) -> None:
        transport.write(OK.encode() + b"\r\n\r\n")
        transport.close()

    async def ask(request: bytes) -> str:
        try:
            reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=context)
            writer.write(request)
            return (await reader.read()).decode().partition("\r\n")[0]
        except ConnectionError, ssl.SSLError:
            return ""

    async def main() -> list[str]:
        listener = ScrapeListener(settings, OsNetwork(), answer)
        await listener.start()
        try:
            return [await ask(request) for request in requests]
        finally:
            await listener.close()

    return asyncio.run(main())


def request(login: bytes | None = None) -> bytes:
    return (
        b"GET /metrics HTTP/1.1\r\n"
        + (b"" if login is None else b"authorization: Basic " + login + b"\r\n")
        + b"\r\n"
    )


def test_users_with_a_password(caplog: pytest.LogCaptureFixture) -> None:
    logins = [
        None,
        b"=",
        *map(
            base64.b64encode,
            (b"prometheus:a", b"prometheus", b"alice:a:b", b"\0\0:\xff", b"prometheus:a:b"),
        ),
    ]
    settings = {
        "listener_security_protocol_map": "METRICS:SASL_PLAINTEXT",
        "listener_name_metrics_plain_sasl_jaas_config": USER,
        "connection_failed_authentication_delay_ms": "1",
    }
    assert scrape([request(login) for login in logins], **settings) == [*[UNAUTHORIZED] * 6, OK]
    assert "listener METRICS refuses the connection of 127.0.0.1" in caplog.text
    assert "as 'prometheus'" in caplog.text


def test_client_certificates(tmp_path: Path) -> None:
    authority = Authority.create("test")
    (tmp_path / "ca.pem").write_text(authority.certificate)
    (tmp_path / "node.pem").write_text(authority.issue("node", ("127.0.0.1",)))
    stranger = ssl.create_default_context(cafile=str(tmp_path / "ca.pem"))
    known = ssl.create_default_context(cafile=str(tmp_path / "ca.pem"))
    known.load_cert_chain(tmp_path / "node.pem")
    settings = {
        "listener_security_protocol_map": "METRICS:SSL",
        "listener_name_metrics_ssl_client_auth": "required",
        "ssl_keystore_location": str(tmp_path / "node.pem"),
        "ssl_truststore_location": str(tmp_path / "ca.pem"),
    }
    assert [scrape([request()], context, **settings) for context in (None, stranger, known)] == [
        [""],
        [""],
        [OK],
    ]


def test_requests_without_an_end() -> None:
    assert scrape([b"GET /" + b"x" * REQUEST_BYTES_MAX, request()]) == ["", OK]


def test_wrong_settings() -> None:
    for settings, problem in (
        ({"metrics_listener": "9100"}, "must be host:port, not '9100'"),
        (
            {"listener_security_protocol_map": "METRICS:SASL_PLAINTEXT"},
            "needs a user for Prometheus: listener.name.metrics.plain.sasl.jaas.config=",
        ),
        ({"listener_security_protocol_map": "METRICS:SSL"}, "needs 'ssl.keystore.location'"),
    ):
        with pytest.raises(ConfigError, match=problem):
            scrape([], **settings)
