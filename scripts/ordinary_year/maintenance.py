"""Stops a node and starts it again, while customers keep ordering."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Callable, Iterator
from typing import Final

from clusters.local_cluster import Node

from raftlog import ClientError
from raftlog.base.system.processes import terminate

from .health import Cause
from .programs import INVOICES
from .shop import REPEATED_JOBS_MAX
from .world import World

UNLOADED: Final = "kafka_server_coordinator_unloaded_partitions"


@contextlib.contextmanager
def stopped(world: World, node: Node) -> Iterator[None]:
    """Keep a node stopped during the block. The doctor must name it, and blame no other node."""
    down, *effects = causes_of_stop(node, logged_by=INVOICES)
    with world.payments.accepting_repeats(REPEATED_JOBS_MAX), world.trouble(down, *effects):
        _stop(world, node)
        world.expect_finding(down)
        world.keyed_topics.check()  # Other replicas answer than usual.
        yield
        _start(world, node)


def causes_of_stop(node: Node, *, logged_by: str) -> list[Cause]:
    """Return that the node is down, and then the effects. Programs of this role may log it."""
    return [
        Cause(
            "brokers",
            rf"^broker {node.node_id} .* (is down|runs, but is fenced)",
            logged_by=logged_by,
            # librdkafka can't connect. If the stop cuts a login short, it names no address.
            logged_as=(
                rf"^%3\|.*({re.escape(node.address)}|handshake failed: Local: Broker transport)"
            ),
        ),
        Cause("voters", rf"^controller {node.node_id} (is missing|lags)"),
        Cause("under-replicated", rf"the replica on broker {node.node_id} is not in sync"),
    ]


def _stop(world: World, node: Node) -> None:
    world.meter.note_restart(node)
    # A diagnosis that loses its broker halfway skips checks, and rightly says so.
    with world.health.paused():
        terminate(node.process)
        _sell_until(world, lambda: not node.running, f"node {node.node_id} to stop")
    status = node.process.returncode
    assert status == 0, f"node {node.node_id} has stopped with status {status}"


def _start(world: World, node: Node) -> None:
    """Start a node, and wait as `raftlog docs upgrade-a-cluster` says."""
    cluster = world.cluster

    def is_back() -> bool:
        assert node.running, f"node {node.node_id} has ended; its log is {node.log}"
        if any(topic.under_replicated for topic in world.admin.list_topics(internal=True)):
            return False
        with contextlib.suppress(ClientError, OSError):
            return cluster.figure(node.node_id, UNLOADED) == 0
        return False

    cluster.start(node.node_id)
    _sell_until(world, is_back, f"node {node.node_id} to be in sync")
    # The controller would do this a little later, in the middle of the next event.
    with world.health.paused():  # A diagnosis that began while the node was down does not ask it.
        world.admin.elect_leaders()
    world.customers.order(5)


def _sell_until(world: World, condition: Callable[[], bool], what: str) -> None:
    def is_reached() -> bool:
        with world.lasting(0.2):
            world.customers.order(2)
            world.customers.click(5)
        return condition()

    world.wait(is_reached, what)
