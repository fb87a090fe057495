"""Commands connect to a job's database as safely as the job did."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from raftlog.clients.connection.errors import InvalidArgument
from raftlog.pipelines.jobs.capture.addresses import address_to_store, url_of_stored
from raftlog.pipelines.jobs.capture.connections import address_of, parse_url, servers_of

URL = "postgresql://cdc:secret@db/shop"
PLACE = {"host": "db", "dbname": "shop", "user": "cdc"}


@pytest.fixture(autouse=True)
def _no_variables(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in [name for name in os.environ if name.startswith("PG")]:
        monkeypatch.delenv(name)


def test_what_verifies_the_server_is_stored_without_secrets(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("PGCHANNELBINDING", "require")
    monkeypatch.setenv("PGPASSWORD", "secret")
    url = f"{URL}?sslmode=verify-full&sslrootcert=ca.pem&sslpassword=secret"
    stored = address_to_store(url)
    monkeypatch.delenv("PGCHANNELBINDING")
    assert parse_url(url_of_stored(stored)) == PLACE | {
        "sslmode": "verify-full",
        "sslrootcert": str(Path.cwd() / "ca.pem"),
        "channel_binding": "require",
    }
    assert "secret" not in stored
    assert parse_url(address_of(url)) == PLACE  # This identifies a sink.


def test_a_stored_address_weakens_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PGSSLMODE", "verify-ca")
    monkeypatch.setenv("PGSSLROOTCERT", "/own.pem")
    stored = f"{URL}?sslmode=require&sslrootcert=system&passfile=/x&sslkey=/x&options=-x"
    assert parse_url(url_of_stored(stored)) == PLACE
    assert parse_url(url_of_stored(f"{URL}?sslmode=verify-full"))["sslmode"] == "verify-full"


def test_a_service_with_a_host_has_the_checks_of_both_or_is_refused() -> None:
    place = "service=shop host=other"
    strictest = f"{place} sslmode=verify-full channel_binding=require"
    assert parse_url(url_of_stored(address_to_store(strictest))) == parse_url(strictest)
    assert parse_url(url_of_stored(f"{place} sslmode=disable")) == parse_url(place)
    for check in ("sslmode=require", "sslmode=verify-full sslrootcert=/ca.pem"):
        with pytest.raises(InvalidArgument, match="--postgres URL"):
            url_of_stored(address_to_store(f"{place} {check}"))


def test_the_mode_that_system_certificates_imply_is_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    stored = address_to_store(f"{URL}?sslrootcert=system")
    monkeypatch.setenv("PGSSLROOTCERT", "/own.pem")
    assert parse_url(url_of_stored(stored)) == PLACE | {"sslmode": "verify-full"}


def test_safeguards_do_not_change_the_place() -> None:
    url = url_of_stored(URL, safeguards="host=other port=1 sslmode=require")
    assert parse_url(url) == PLACE | {"sslmode": "require"}


@pytest.mark.parametrize(
    ("url", "servers"),
    [
        (URL, []),
        ("host=a,b port=1", [{"host": "a"}, {"host": "b"}]),
        ("postgresql://a:1,b:2/shop", [{"host": "a", "port": "1"}, {"host": "b", "port": "2"}]),
    ],
)
def test_the_servers_of_a_url(url: str, servers: list[dict[str, str]]) -> None:
    assert servers_of(url) == servers
