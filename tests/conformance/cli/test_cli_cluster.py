"""`raftlog cluster`."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from command_line import CommandLine, produce, unique

from raftlog.testing import Cluster

pytestmark = pytest.mark.failover


def test_brokers_and_features(cli: CommandLine) -> None:
    assert [(item["broker"], item["state"]) for item in cli.json("cluster", "brokers")] == [
        (1, "active"),
        (2, "active"),
        (3, "active"),
    ]
    (version,) = [
        item for item in cli.json("cluster", "features") if item["feature"] == "metadata.version"
    ]
    assert version["lowest"] <= version["level"] <= version["highest"]
    assert cli("cluster", "features").splitlines()[0].split() == [
        "FEATURE",
        "LEVEL",
        "LOWEST",
        "HIGHEST",
    ]


def test_list_the_apis_of_a_broker(cli: CommandLine) -> None:
    (found,) = [item for item in cli.json("cluster", "apis") if item["key"] == 18]
    assert (found["api"], found["lowest"], found["highest"] >= 3) == ("ApiVersions", 0, True)
    assert cli("cluster", "apis", "--broker", "2").splitlines()[0].split() == [
        "KEY",
        "API",
        "LOWEST",
        "HIGHEST",
    ]


def test_log_directories(cli: CommandLine) -> None:
    topic = unique("stored")
    cli("topics", "create", "--if-not-exists", topic, "--replica-assignment", "1:2,3:1")
    produce(cli.cluster, topic, {0: 50}, size=1000)
    found = cli.json("cluster", "log-dirs", "-t", topic)
    held = {
        (row["broker"], item["partition"])
        for row in found["directories"]
        for item in row["replicas"]
    }
    assert held == {(1, 0), (2, 0), (3, 1), (1, 1)}
    assert all(
        row["error"] is None and row["total_bytes"] >= row["free_bytes"] > 0
        for row in found["directories"]
    )
    (leaders,) = [row for row in found["directories"] if row["broker"] == 1]
    assert {item["partition"]: item["size_bytes"] > 50_000 for item in leaders["replicas"]} == {
        0: True,
        1: False,
    }
    only = cli.json("cluster", "log-dirs", "--broker", "2", "-t", f"{topic}:0")["directories"]
    assert [(row["broker"], len(row["replicas"])) for row in only] == [(2, 1)]
    table = cli("cluster", "log-dirs", "--replicas", "-t", topic)
    # Both replicas of the large partition come first, although they are on different brokers.
    assert [row.split()[2] for row in table.splitlines() if topic in row] == ["0", "0", "1", "1"]
    assert cli.errors("cluster", "log-dirs", "--broker", "77")[0].startswith(
        "broker 77: broker 77 is not available"
    )


def test_a_cluster_without_an_authorizer_and_tls(cli: CommandLine, tmp_path: Path) -> None:
    (error,) = cli.errors("acls", "list")
    assert error.startswith("No Authorizer is configured: ")
    assert "authorizer.class.name" in error
    (tmp_path / "tls").write_text("security.protocol=SSL\n")
    assert (
        "perhaps it does not use TLS"
        in cli.errors("cluster", "brokers", "--client-config", str(tmp_path / "tls"))[0]
    )


def test_unregister_a_stopped_broker(
    raftlog_cluster_factory: Callable[..., Cluster], capfd: pytest.CaptureFixture[str]
) -> None:
    cluster = raftlog_cluster_factory(nodes=3)
    cli = CommandLine(cluster, capfd)
    gone = next(node_id for node_id in (1, 2, 3) if node_id != cluster.active_controller())
    assert cli.errors("cluster", "unregister", str(gone)) == [
        f"broker {gone} is running and would register again: stop it first"
    ]
    cluster.kill(gone)
    cluster.wait_until(
        lambda: (
            {item["broker"]: item["state"] for item in cli.json("cluster", "brokers")}[gone]
            == "fenced"
        )
    )
    assert cli.json("cluster", "unregister", str(gone)) == {"unregistered": gone}
    cluster.wait_until(
        lambda: gone not in {item["broker"] for item in cli.json("cluster", "brokers")}
    )
    assert len(cli.errors("cluster", "unregister", str(gone))) == 1


def test_an_unclean_election_loses_no_more_than_it_has_shown(
    raftlog_cluster_factory: Callable[..., Cluster], capfd: pytest.CaptureFixture[str]
) -> None:
    cluster = raftlog_cluster_factory(nodes=5)
    cli = CommandLine(cluster, capfd)
    cli("topics", "create", "--if-not-exists", "t", "--replica-assignment", "4:5")

    def partition() -> dict[str, Any]:
        (found,) = cli.json("topics", "describe", "t")["partitions"]
        return dict(found)

    cluster.kill(5)
    cluster.wait_until(lambda: partition()["isr"] == [4])
    produce(cluster, "t", {0: 10})

    def answer_late(_question: str, *, yes: bool) -> None:
        cluster.kill(4)
        cluster.restart(5)
        cluster.wait_until(lambda: partition()["offline"] == [4])

    command = "raftlog_cli.commands.topics.elections"
    with mock.patch(f"{command}.is_at_terminal", return_value=True):
        with mock.patch(f"{command}.confirm", answer_late):
            (error,) = cli.errors("topics", "elect-leaders", "t", "--unclean")
        assert "have changed since the question" in error
        assert partition()["leader"] is None
        cli("topics", "elect-leaders", "t", "--unclean", "--yes")
    assert partition()["leader"] == 5


def test_an_unclean_election_needs_its_option(
    raftlog_cluster_factory: Callable[..., Cluster], capfd: pytest.CaptureFixture[str]
) -> None:
    cluster = raftlog_cluster_factory(nodes=5)
    cli = CommandLine(cluster, capfd)
    cli("topics", "create", "--if-not-exists", "t", "--replica-assignment", "1:2")

    def partition() -> dict[str, Any]:
        (found,) = cli.json("topics", "describe", "t")["partitions"]
        return dict(found)

    cluster.kill(2)
    cluster.wait_until(lambda: partition()["isr"] == [1])
    produce(cluster, "t", {0: 10})
    cluster.kill(1)
    cluster.restart(2)
    cluster.wait_until(lambda: partition()["leader"] is None and partition()["offline"] == [1])
    outcome = cli.json("topics", "elect-leaders", "t", status=1)
    assert [item["partition"] for item in outcome["failed"]] == [0]
    with mock.patch(
        "raftlog.clients.admin.elections.most_complete",
        side_effect=AssertionError("the controller was not asked"),
    ):
        (risk,) = cli.json("topics", "elect-leaders", "t", "--unclean", "--dry-run")["at_risk"]
    assert (
        risk["most_complete"],
        risk["lost_from_offset"],
        risk["unreachable"],
        partition()["leader"],
    ) == (2, 0, [1], None)
    shown = cli("topics", "elect-leaders", "t", "--unclean", "--yes")
    assert "records from offset 0 on" in shown
    assert shown.endswith("elected a leader for t-0\n")
    assert (partition()["leader"], partition()["isr"]) == (2, [2])
    cluster.wait_until(lambda: cli.json("offsets", "t")["offsets"][0]["latest"] == 0)
