"""Nodes that are down or can't be reached, and the quorum."""

from __future__ import annotations

import socket
import struct
from contextlib import ExitStack
from pathlib import Path

import pytest

from raftlog.ops.doctor.checks import nodes
from tests.waiting import eventually

from .stage import Stage
from .table import row

pytestmark = pytest.mark.long

API_VERSIONS = struct.pack(">ihhih3s", 13, 18, 0, 1, 3, b"app")


def stop_a_follower(stage: Stage) -> int:
    """Stop a node that is not the active controller, and return it."""
    stage.patch.setattr(nodes, "SILENT_MS_MAX", nodes.HEARD_MS)
    node = max({1, 2, 3} - {stage.cluster.active_controller()})
    stage.cluster.stop(node)
    return node


@row("brokers")
@pytest.mark.parametrize("without", ["replace", "start"])
def test_a_broker_is_down(stage: Stage, without: str) -> None:
    stage.start(4, voters=3)
    stage.topic("orders", 8, "-p", "4")
    stage.cluster.stop(4)
    stage.follow(without=[without], fill={"FILE": stage.file(4)})


@row("brokers")
@pytest.mark.parametrize("without", ["unregister", "start"])
def test_a_broker_without_partitions_is_down(stage: Stage, without: str) -> None:
    stage.start(2, voters=1)
    stage.cluster.stop(2)
    stage.follow(without=[without], fill={"FILE": stage.file(2)})


@row("voters")
def test_a_controller_is_started_again(stage: Stage) -> None:
    stage.start(3)
    node = stop_a_follower(stage)
    stage.follow(without=["remove-voter"], fill={"FILE": stage.file(node)})
    assert stage.findings() == []


@row("voters")
def test_a_controller_is_gone(stage: Stage) -> None:
    stage.start(3)
    stop_a_follower(stage)
    stage.follow(without=["start"], leaves=["voter-count"])


@row("voter-count")
def test_a_cluster_has_two_controllers(stage: Stage) -> None:
    stage.start(3)
    node = max({1, 2, 3} - {stage.cluster.active_controller()})
    stage.run("quorum", "remove-voter", node)
    stage.follow(fill={"NODE": node})


@row("listeners")
def test_two_brokers_advertise_one_address(stage: Stage) -> None:
    stage.start(2, voters=1)
    stage.restart(1, {"advertised.listeners": f"PLAINTEXT://127.0.0.1:{stage.port(2)}"})
    address = {"NAME": "PLAINTEXT", "HOST": "127.0.0.1", "PORT": stage.port(1)}
    stage.follow("the same address", fill={"FILE": stage.file(1), **address})


@row("cut-off")
def test_a_node_does_not_reach_the_active_controller(stage: Stage) -> None:
    stage.start(3, {"broker.session.timeout.ms": 3000})
    stage.remember()
    cut = stage.cluster.cut_off(max({1, 2, 3} - {stage.cluster.active_controller()}))
    stage.follow(then=cut.end)
    assert "controller.quorum.voters" in stage.output


@row("unreachable-leaders")
def test_a_leader_advertises_a_wrong_address_to_its_followers(stage: Stage) -> None:
    stage.start(2, {"replica.lag.time.max.ms": 1000}, voters=1)
    stage.topic("orders", 4, "-p", "2")
    stage.remember()
    closed = stage.exits.enter_context(socket.socket())
    closed.bind(("127.0.0.1", 0))
    advertise = f"PLAINTEXT://127.0.0.1:{closed.getsockname()[1]}"
    right = stage.file(2).read_text()
    stage.restart(2, {"advertised.listeners": advertise})
    stage.run("topics", "elect-leaders", "--all", status=None)
    stage.follow(
        before={"start": lambda: stage.file(2).write_text(right)}, fill={"FILE": stage.file(2)}
    )


@row("refused-clients")
@pytest.mark.parametrize("limit", ["max.connections", "max.connections.per.ip"])
def test_a_limit_of_connections_is_reached(stage: Stage, limit: str) -> None:
    stage.start(1, {limit: 12})
    stage.remember()

    clients = stage.exits.enter_context(ExitStack())

    def is_served() -> bool:
        client = clients.enter_context(socket.create_connection(("127.0.0.1", stage.port(1))))
        try:
            client.sendall(API_VERSIONS)
            return bool(client.recv(2**16))
        except ConnectionError:
            return False

    # The last connections of the doctor may still end.
    eventually(lambda: not all(is_served() for _ in range(13)) and stage.findings())
    has_command = stage.advice().fixes  # The other advice is to end a client that leaks.
    stage.follow(f"{limit} allows 12", then=is_served if has_command else clients.close)
    eventually(is_served)


@row("machines")
def test_two_replicas_are_on_one_machine(stage: Stage) -> None:
    stage.start(3, voters=1)
    stage.admin.create_topic("orders", assignment=[[2, 3], [1, 2]])
    stage.produce("orders", 6)
    for node in (2, 3):
        stage.restart(node, {"broker.machine": "north"})
    stage.follow()


@row("machines")
def test_a_topic_has_more_replicas_than_there_are_machines(stage: Stage) -> None:
    stage.start(3, voters=1)
    stage.topic("orders")
    for node in (2, 3):
        stage.restart(node, {"broker.machine": "north"})
    stage.follow(sets=["*min.insync.replicas"])  # The minimum follows the replicas.
    stage.produce("orders", 1)


@row("brokers")
def test_a_new_machine_replaces_a_controller(stage: Stage, tmp_path: Path) -> None:
    stage.start(3)
    stage.topic("orders")
    node = stop_a_follower(stage)
    new = tmp_path / "new"
    stage.follow(
        without=["start"], fill={"DIR": new}, then=lambda: stage.run("start", "-c", str(new))
    )
    assert node in stage.cluster.in_sync_replicas("orders")
