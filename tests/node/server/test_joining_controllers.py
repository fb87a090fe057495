"""A controller joins a running cluster and replaces the first one, and brokers follow it.

Whole nodes run in this process.
"""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest
from whole_node import TIMEOUT_MS, ask, create, running, settings

from raftlog.base.config.loading import load
from raftlog.base.config.node import Settings
from raftlog.base.errors import ConfigError, ErrorCode
from raftlog.base.protocol.messages import ApiKey, Fields
from raftlog.node.server.node import Node

MINIMAL = {
    "node.id": "1",
    "controller.quorum.voters": "1@h:2",
    "listeners": "PLAINTEXT://h:1,CONTROLLER://h:2",
}


def joining(
    directory: Path, first: Settings, *, node_id: int, roles: str = "broker,controller"
) -> Settings:
    """Return the settings of a node that finds the controllers by one address."""
    own = settings(directory, node_id=node_id)
    listeners = own.listeners if "controller" in roles else own.listeners[:1]
    overrides = {
        "node.id": str(node_id),
        "process.roles": roles,
        "controller.quorum.bootstrap.servers": first.controller_quorum_voters[0].partition("@")[2],
        "listeners": ",".join(listeners),
        "log.dirs": str(directory),
        "broker.heartbeat.interval.ms": "200",
    }
    return load(overrides=overrides)


async def until_active(node: Node) -> None:
    while True:
        if node.is_active_controller:
            return
        await asyncio.sleep(0.01)


async def change(node: Node, api_key: int, changed: Node) -> Fields:
    """Ask a broker to add or remove a controller. Other errors than "not yet" are returned."""
    endpoint = changed.settings.controller_endpoint
    assert changed.logs is not None
    voter = {
        "cluster_id": None,
        "voter_id": changed.node_id,
        "voter_directory_id": changed.logs.directories[0].id,
    }
    listener = {"name": endpoint.listener, "host": endpoint.host, "port": endpoint.port}
    if api_key == ApiKey.ADD_RAFT_VOTER:
        voter |= {"timeout": TIMEOUT_MS, "listeners": [listener]}
    elif api_key == ApiKey.UPDATE_RAFT_VOTER:
        versions = {"min_supported_version": 0, "max_supported_version": 1}
        voter |= {
            "current_leader_epoch": -1,
            "listeners": [listener],
            "k_raft_version_feature": versions,
        }
    while True:
        answer = await ask(
            node,
            api_key,
            voter,
            listener="CONTROLLER" if api_key == ApiKey.UPDATE_RAFT_VOTER else "PLAINTEXT",
        )
        if answer.error_code != ErrorCode.request_timed_out:
            return answer
        await asyncio.sleep(0.05)


def test_a_new_controller_replaces_the_first(tmp_path: Path) -> None:
    async def main() -> None:
        first_settings = settings(tmp_path / "1")
        second_settings = joining(tmp_path / "2", first_settings, node_id=2)
        async with running(first_settings) as first:
            async with (
                running(second_settings) as second,
                running(
                    joining(tmp_path / "3", first_settings, node_id=3, roles="broker")
                ) as third,
            ):
                refused = await change(first, ApiKey.ADD_RAFT_VOTER, first)
                assert refused.error_code == ErrorCode.duplicate_voter, refused
                assert (
                    await change(third, ApiKey.ADD_RAFT_VOTER, second)
                ).error_code == ErrorCode.none
                await create(third, "by-two")
                assert (
                    await change(first, ApiKey.UPDATE_RAFT_VOTER, second)
                ).error_code == ErrorCode.none
                assert (
                    await change(third, ApiKey.REMOVE_RAFT_VOTER, first)
                ).error_code == ErrorCode.none
                await until_active(second)  # The first one resigns a moment later.
                await create(third, "by-the-second")
                refused = await change(third, ApiKey.REMOVE_RAFT_VOTER, second)
                assert (refused.error_code, refused.error_message) == (
                    ErrorCode.invalid_request,
                    "node 2 is the only voter; add another one before you remove it",
                )
                for node in (first, second, third):
                    assert node.controllers.voters.ids == {2}
                    await node.metadata.wait_for(
                        lambda image: "by-the-second" in image.topics, timeout_ms=TIMEOUT_MS
                    )
            async with running(second_settings) as second:
                assert "by-two" in second.image.topics

    asyncio.run(main())


def test_a_sole_voter_without_a_file_grows_only_when_it_names_another(tmp_path: Path) -> None:
    assert not load(overrides=MINIMAL, host_name="raftlog-1").has_file
    assert load(overrides=MINIMAL).has_file

    async def main() -> None:
        alone = replace(settings(tmp_path / "1"), has_file=False)
        second_settings = joining(tmp_path / "2", alone, node_id=2)
        named = f"2@127.0.0.1:{second_settings.controller_endpoint.port}"
        async with running(alone) as first, running(second_settings) as second:
            refused = await change(first, ApiKey.ADD_RAFT_VOTER, second)
            assert refused.error_code == ErrorCode.invalid_request
            assert f"Add {named} to that variable" in refused.error_message
        both = replace(alone, controller_quorum_voters=(*alone.controller_quorum_voters, named))
        async with running(both) as first, running(second_settings) as second:
            assert (await change(first, ApiKey.ADD_RAFT_VOTER, second)).error_code == ErrorCode.none

    asyncio.run(main())


def test_settings_that_name_no_controller(tmp_path: Path) -> None:
    common = {
        "node.id": "2",
        "listeners": "PLAINTEXT://h:1,CONTROLLER://:2",
        "log.dirs": str(tmp_path),
    }
    with pytest.raises(ConfigError, match="must name the controllers"):
        load(overrides=common)
    with pytest.raises(ConfigError, match="is not host:port"):
        load(overrides={**common, "controller.quorum.bootstrap.servers": "h"})
    with pytest.raises(ConfigError, match="other controllers cannot connect to an empty host"):
        load(overrides={**common, "controller.quorum.bootstrap.servers": "h:1"})
    advertised = {"advertised.listeners": "PLAINTEXT://h:1,CONTROLLER://c:2"}
    assert (
        load(
            overrides={**common, **advertised, "controller.quorum.bootstrap.servers": "h:1"}
        ).controller_endpoint.host
        == "c"
    )
