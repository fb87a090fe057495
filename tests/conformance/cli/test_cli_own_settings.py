"""Moves of partitions respect the cordons and throttles of an operator."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from command_line import CommandLine, produce

from raftlog.clients.admin import moving
from raftlog.clients.admin.moves import leaving
from raftlog.testing import Cluster

RATE = "follower.replication.throttled.rate"


def throttles(cli: CommandLine) -> dict[str, Any]:
    rows = [
        (node, row)
        for node in "123"
        for row in cli.json("configs", "get", "broker", node)["configs"]
    ]
    of_brokers = {
        f"{node} {row['name']}": row["value"] for node, row in rows if "throttled" in row["name"]
    }
    return of_brokers | cli.json("topics", "describe", "t")["configs"]


def replicas(cli: CommandLine) -> list[int]:
    return [row["replicas"] for row in cli.json("cluster", "describe")["brokers"]]


def test_throttles_of_the_operator_stay(
    raftlog_cluster_factory: Callable[..., Cluster], capfd: pytest.CaptureFixture[str]
) -> None:
    cluster = raftlog_cluster_factory(nodes=3)
    cli = CommandLine(cluster, capfd)
    lists = [
        "-c",
        "follower.replication.throttled.replicas=*",
        "-c",
        "leader.replication.throttled.replicas=0:1,1:1",
    ]
    cli("topics", "create", "t", "--replica-assignment", "1,1,1", *lists)
    cli("configs", "set", "broker", "2", f"{RATE}=5000000")
    for _ in range(4):  # A throttle does not limit the first fetch.
        produce(cluster, "t", dict.fromkeys(range(3), 500), size=1000)
    own = throttles(cli)

    assert f"broker 2 keeps its own {RATE}=5000000" in cli(
        "cluster", "rebalance", "--throttle", "1000"
    )
    during = throttles(cli)
    assert (
        during[f"2 {RATE}"],
        during[f"3 {RATE}"],
        during["follower.replication.throttled.replicas"],
    ) == ("5000000", "1000", "*")
    cli("configs", "set", "broker", "1", f"{RATE}=7000000")  # Now it is the operator's.
    own[f"1 {RATE}"] = "7000000"
    cli("cluster", "rebalance", "--cancel")
    cluster.wait_until(lambda: throttles(cli) == own)
    for command in (
        ["cluster", "rebalance", "--watch"],
        ["cluster", "rebalance"],
        ["topics", "reassign", "t", "--to-brokers", "1,2", "--execute", "--throttle", "90000000"],
        ["topics", "reassign", "t", "--to-brokers", "1,2", "--verify", "--watch"],
        ["cluster", "decommission", "2", "--only-empty"],
    ):
        cli(*command)
        if "--execute" not in command:
            cluster.wait_until(lambda: throttles(cli) == own)


def test_cordoned_brokers_get_no_replicas(
    raftlog_cluster_factory: Callable[..., Cluster],
    capfd: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster = raftlog_cluster_factory(nodes=3)
    cli = CommandLine(cluster, capfd)
    cli("topics", "create", "t", "--replica-assignment", "1,1,1,3,3,3")
    cli("configs", "set", "broker", "2", "cordoned.log.dirs=*")
    assert "broker 2 is cordoned" in cli("cluster", "rebalance", "--watch")
    assert (
        "broker 2 is cordoned"
        in cli.errors("topics", "reassign", "t", "-r", "3", "--execute", status=2)[0]
    )
    assert replicas(cli) == [3, 0, 3]

    def interrupt(*_: object) -> bool:
        raise KeyboardInterrupt

    monkeypatch.setattr(moving, "find_voters", lambda _: {})
    monkeypatch.setattr(leaving, "is_running", interrupt)
    cli("cluster", "decommission", "3", status=130)
    cli("topics", "create", "u", "-p", "2", "-r", "1")
    assert replicas(cli) == [8, 0, 0]
    assert "broker 3 was decommissioned, and gets partitions again" in cli(
        "cluster", "rebalance", "--watch"
    )
    assert replicas(cli) == [4, 0, 4]
