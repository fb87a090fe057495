"""How a broker without a controller role looks for the active controller."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest
from coordinator_fakes import LoopClock, virtually

from raftlog.base.config.loading import load
from raftlog.base.errors import ErrorCode
from raftlog.node.broker.cluster.metadata_fetcher import MetadataFetcher
from raftlog.node.network.peers import PeerConnection, PeerUnreachable
from raftlog.node.quorum.membership.controllers import Controllers


def with_controllers_at(host: str):
    voters = ",".join(f"{number}@{host}:{number}" for number in (1, 2, 3))
    return load(
        overrides={
            "node.id": "4",
            "process.roles": "broker",
            "log.dirs": "/data",
            "listeners": "PLAINTEXT://127.0.0.1:9",
            "controller.quorum.voters": voters,
        }
    )


@pytest.mark.parametrize("leader", [1, 2, 3])
@pytest.mark.parametrize("first_turn", [0, 1])
def test_the_leader_is_found_although_the_metadata_has_its_former_address(
    leader, first_turn, monkeypatch
):
    asked_ports = set()

    async def redirect(*_, **__):
        current = SimpleNamespace(leader_id=leader, leader_epoch=5)
        answer = SimpleNamespace(
            error_code=ErrorCode.not_leader_or_follower, current_leader=current
        )
        responses = [SimpleNamespace(partitions=[answer])]
        return SimpleNamespace(error_code=ErrorCode.none, node_endpoints=(), responses=responses)

    async def connect(_network, host, port, **_):
        if host != "new":
            raise PeerUnreachable("nobody listens")
        asked_ports.add(port)
        return SimpleNamespace(request=redirect, close=lambda: None)

    async def scenario():
        settings = with_controllers_at("new")
        controllers = Controllers(settings)
        controllers.use(Controllers(with_controllers_at("former")).voters)
        fetcher = MetadataFetcher(
            settings,
            SimpleNamespace(network=None, clock=LoopClock()),
            cluster_id="cluster",
            follower=None,
            on_leader=lambda _: None,
            broker_epoch=lambda: -1,
            controllers=controllers,
        )
        fetcher._turn = first_turn
        fetcher.start()
        await asyncio.sleep(2)
        await fetcher.close()

    monkeypatch.setattr(PeerConnection, "open", connect)
    virtually(scenario)
    assert asked_ports == {1, 2, 3}
