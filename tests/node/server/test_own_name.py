"""Where a node listens if its own name is a loopback address, as on Debian."""

from __future__ import annotations

import socket
from pathlib import Path
from typing import Any

import pytest

from raftlog.base.config.loading import load
from raftlog.base.config.node import Settings
from raftlog.base.errors import ConfigError, RaftlogError
from raftlog.node.server import own_name
from raftlog.node.server.own_name import ALL_ADDRESSES, loopback_listeners
from raftlog.node.server.run import _bindings, exposed_addresses
from raftlog.ops.local.files.node_files import read_properties
from raftlog.ops.local.nodes.new_node import prepare_node

THREE = "1@north:9093,2@south:9093,3@east:9093"
ALLOWED = {"allow.insecure.listeners": "true"}
LISTENERS = 3  # For clients, controllers and metrics.


@pytest.fixture(autouse=True)
def hosts(monkeypatch: pytest.MonkeyPatch) -> dict[str, str]:
    """The /etc/hosts of north."""
    known = {"north": "127.0.1.1", "south": "192.0.2.2", "east": "192.0.2.3", "own": "127.0.0.1"}

    def resolve(host: str, *_: Any, **__: Any) -> Any:
        if host not in known:
            raise socket.gaierror
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (known[host], 0))]

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    monkeypatch.setattr(own_name, "own_address_towards", lambda _: "192.0.2.1")
    return known


def prepared(directory: Path, voters: str = THREE, **options: Any) -> Settings:
    node = prepare_node(directory, node_id=1, voters=voters, **options)
    return load(overrides=read_properties(node.config))


def places(settings: Settings) -> list[tuple[str, ...]]:
    return [each.addresses for each in loopback_listeners(settings)]


@pytest.mark.parametrize("voters", [THREE, "1@north:9093"])
def test_listeners_with_a_login_get_all_addresses(tmp_path: Path, voters: str) -> None:
    settings = prepared(tmp_path, voters, secure=True)
    assert places(settings) == [ALL_ADDRESSES] * LISTENERS
    assert exposed_addresses(settings) == []


def test_listeners_without_a_login_need_consent(tmp_path: Path) -> None:
    settings = prepared(tmp_path)
    assert places(settings) == [()] * LISTENERS
    assert exposed_addresses(settings) == ["PLAINTEXT://north:9092", "CONTROLLER://north:9093"]


def test_with_consent_they_get_only_the_network_of_the_cluster(tmp_path: Path) -> None:
    assert places(prepared(tmp_path, overrides=ALLOWED)) == [("127.0.1.1", "192.0.2.1")] * LISTENERS


def test_a_listener_on_another_local_name_stays_local(tmp_path: Path) -> None:
    settings = prepared(tmp_path, overrides={**ALLOWED, "metrics.listener": "own:9404"})
    assert [each.name for each in loopback_listeners(settings)] == ["PLAINTEXT", "CONTROLLER"]


@pytest.mark.parametrize("overrides", [{}, ALLOWED])
def test_a_single_machine_without_logins_starts_on_loopback_with_advice(
    tmp_path: Path, overrides: dict[str, str], hosts: dict[str, str]
) -> None:
    settings = prepared(tmp_path, "1@north:9093", overrides=overrides)
    assert exposed_addresses(settings) == []
    assert places(settings) == [()] * LISTENERS
    advice = str(loopback_listeners(settings)[0])
    assert "north is 127.0.1.1" in advice
    assert "network address in /etc/hosts" in advice
    hosts["north"] = "192.0.2.1"
    assert places(settings) == []


def test_aliases_of_one_machine_are_left_alone(tmp_path: Path, hosts: dict[str, str]) -> None:
    hosts.update(south="127.0.1.2", east="127.0.1.3")
    assert places(prepared(tmp_path, secure=True)) == []


def test_an_alias_that_was_removed_is_not_another_machine(
    tmp_path: Path, hosts: dict[str, str]
) -> None:
    hosts["south"] = "127.0.1.2"
    del hosts["east"]
    assert places(prepared(tmp_path / "secure", secure=True)) == []
    assert exposed_addresses(prepared(tmp_path / "plain")) == []


def test_a_node_does_not_start_out_of_reach_while_no_other_name_resolves(
    tmp_path: Path, hosts: dict[str, str]
) -> None:
    settings = prepared(tmp_path, overrides=ALLOWED)
    del hosts["south"], hosts["east"]
    with pytest.raises(RaftlogError, match="Start the node again") as raised:
        _bindings(settings)
    assert not isinstance(raised.value, ConfigError)  # After that, systemd would not try again.
    hosts["south"] = "192.0.2.2"
    assert _bindings(settings)["north", 9092] == ("127.0.1.1", "192.0.2.1")
