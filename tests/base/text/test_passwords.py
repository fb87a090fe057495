"""No message shows the password of a URL, not even a part of a malformed one."""

from __future__ import annotations

import asyncio
import logging
import shlex
import socket
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import pytest

from raftlog.base.errors import ConfigError
from raftlog.base.text.log_lines import EscapingFormatter
from raftlog.base.text.passwords import without_passwords
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.records.schemas import registry
from raftlog.node.network.security.sasl_client import LoginFailed
from raftlog.node.network.security.token_login import TokenClient
from raftlog.node.network.security.tokens import Issuer
from raftlog.node.server.run import JsonLines
from raftlog.testing import Cluster
from tests.in_process import outcome_of

PASSWORDS = [f"Plum7{between}Pear8" for between in ("", *"/@#?:, '\\[", "%2F", "%3A")]


def assert_hidden(text: str) -> None:
    assert text
    assert "plum7" not in text.lower(), text
    assert "pear8" not in text.lower(), text


@pytest.fixture(autouse=True)
def only_loopback(monkeypatch: pytest.MonkeyPatch) -> None:
    """A library may take a part of a malformed URL for the host. It must not look that up."""
    resolve = socket.getaddrinfo

    def resolve_loopback(host: str, *arguments: int, **options: int) -> object:
        if host != "127.0.0.1":
            raise socket.gaierror(f"unknown host {host}")
        return resolve(host, *arguments, **options)

    monkeypatch.setattr(socket, "getaddrinfo", resolve_loopback)
    monkeypatch.setenv("no_proxy", "*")


@pytest.fixture(scope="module")
def closed() -> Iterator[str]:
    """An address that refuses connections."""
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{reserved.getsockname()[1]}"


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(1) as started:
        started.create_topic("orders")
        yield started


@pytest.mark.parametrize(
    "text",
    [
        "at http://me:***@a:8081,https://me:***@b/path: refused",
        "postgresql://me@example.com:***@db/shop",
        "'redis://:***@db'",
        "az://lake/orders?sv=1&sig=***: not found",
        "postgresql://db/shop?password=***&sslmode=require",
        # These have no secret.
        "git+https://example.com:8443/raftlog@00de4eea",
        "git+ssh://git@example.com:22/raftlog@00de4eea",
        "http://[::1]:8081/subjects/a@b",
        "1@a:9093,2@b:9093",
        "abfss://lake@account/orders",
    ],
)
def test_errors_and_log_lines_lose_only_the_secret(text: str) -> None:
    given = text.replace("***", "Plum7/@Pear8")
    record = logging.makeLogRecord({"msg": given})
    assert str(ClientError(given)) == EscapingFormatter().format(record) == text
    assert text in JsonLines(1).format(record)


def test_a_password_that_is_an_ordinary_word_leaves_no_gaps() -> None:
    url = "http://registry:registry@host"
    assert without_passwords(f"registry {url}", url) == "registry http://registry:***@host"


@pytest.mark.parametrize(
    "command",
    [
        "-b SASL_SSL://{} topics list",
        "-b {} profile add shop",
        "topics list postgresql://{}",
        "mirror orders --from kafka://{} --to {}",
        "restore s3://{} --list",
        "produce orders --registry http://{}",
        "produce orders --registry htp://{}",
        "capture postgresql://{}/shop public.orders --until-end",
        "capture postgresql+psycopg://{}/shop public.orders --until-end",
        "sink orders --postgres postgres:/{}/shop --until-end",
        "sink orders --delta unknown://{}/lake --until-end",
        "sink orders --iceberg unknown://{}/lake --until-end",
        "sink orders --iceberg shop.orders --catalog unknown://{} --until-end",
    ],
)
def test_commands(
    command: str, cluster: Cluster, closed: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setenv("KAFKA_BOOTSTRAP_SERVERS", cluster.bootstrap_servers)
    monkeypatch.setattr(registry, "RETRIES", {"max.retries": 0})
    for password in PASSWORDS:
        words = [word.format(f"me:{password}@{closed}") for word in shlex.split(command)]
        _, output, errors = outcome_of(*words, stdin="{}")
        assert_hidden(output + errors)


@pytest.mark.parametrize("password", PASSWORDS)
def test_identity_providers(password: str, caplog: pytest.LogCaptureFixture) -> None:
    url = f"https://me:{password}@provider.invalid/path"
    settings = mock.MagicMock(
        sasl_oauthbearer_token_endpoint_url=url,
        sasl_oauthbearer_jwks_endpoint_url=url,
        sasl_oauthbearer_sub_claim_name="sub",
    )
    with pytest.raises((LoginFailed, ConfigError)) as failure:
        TokenClient(settings, {}).fetch()
    assert_hidden(str(failure.value))
    asyncio.run(Issuer(settings)._load())
    assert_hidden(caplog.text)
