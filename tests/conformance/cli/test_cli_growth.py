"""Brokers that are added, emptied and replaced while the cluster works."""

from __future__ import annotations

import re
import signal
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from command_line import CommandLine, OutsideCluster, command_for, produce, unique
from test_cli_up import event, start_up, stop_up

from raftlog.clients.admin.moves import balance
from raftlog.clients.admin.queries.reassignments import list_ongoing
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.session import Session
from raftlog.ops.local.ports import free_ports
from raftlog.testing import Cluster
from tests.waiting import eventually

pytestmark = pytest.mark.failover


@contextmanager
def started(directory: Path, cli: CommandLine, node_id: int) -> Iterator[subprocess.Popen[bytes]]:
    """Run a prepared node as a process."""
    command = [
        sys.executable,
        "-m",
        "raftlog_cli",
        "start",
        "-c",
        str(directory / "server.properties"),
    ]
    with (
        (directory / "log").open("ab") as log,
        subprocess.Popen(command, stdout=log, stderr=log) as process,
    ):
        try:
            wait_for_state(cli, node_id, "active")
            yield process
        finally:
            process.kill()


def wait_for_state(cli: CommandLine, node_id: int, state: str) -> None:
    eventually(
        lambda: (
            {row["broker"]: row["state"] for row in cli.json("cluster", "brokers")}.get(node_id)
            == state
        )
    )


def replicas_on(cli: CommandLine) -> Counter[int]:
    """Wait until all replicas are in sync, and return how many each broker has."""

    def in_sync() -> list[dict[str, int]]:
        rows = cli.json("cluster", "describe")["brokers"]
        return rows if all(row["replicas"] == row["in_sync"] for row in rows) else []

    return Counter(
        {
            row["broker"]: row["replicas"]
            for row in eventually(in_sync, "all replicas to be in sync")
        }
    )


def test_a_broker_is_added_and_removed(
    raftlog_cluster_factory: Callable[..., Cluster],
    capfd: pytest.CaptureFixture[str],
    tmp_path: Path,
) -> None:
    cluster = raftlog_cluster_factory(nodes=3)
    cli = CommandLine(cluster, capfd)
    cli("topics", "create", "t", "-p", "8", "-r", "3")
    produce(cluster, "t", dict.fromkeys(range(8), 20), size=1000)
    assert "no partition has to move" in cli("cluster", "rebalance", "--dry-run")

    client, metrics = free_ports(2)
    place = [
        "--dir",
        str(tmp_path / "four"),
        "--listener",
        f"127.0.0.1:{client}",
        "--set",
        f"metrics.listener=127.0.0.1:{metrics}",
    ]
    prepared = cli.json("cluster", "add", *place)
    assert prepared["node_id"] == 4
    assert "already exists; start this node with" in cli.errors("cluster", "add", *place)[0]
    assert "node 2 exists" in cli.errors("cluster", "add", *place, "--node-id", "2")[0]
    with started(tmp_path / "four", cli, 4) as process:
        before = cli.json("topics", "describe", "t")
        plan = cli.json("cluster", "rebalance", "--dry-run")
        assert plan["state"] == "planned"
        assert sum(4 in move["replicas_after"] for move in plan["moves"]) == 6
        assert cli.json("topics", "describe", "t") == before
        assert cli.json("cluster", "rebalance", "--watch")["state"] == "done"
        assert replicas_on(cli) == {1: 6, 2: 6, 3: 6, 4: 6}
        assert cli.json("cluster", "rebalance")["moves"] == []
        assert not any(
            "throttled" in config["name"]
            for config in cli.json("configs", "get", "broker", "4")["configs"]
        )
        assert cli.json("topics", "describe", "t")["configs"] == {}

        assert "is also a controller" in cli.errors("cluster", "decommission", "1")[0]
        assert "no such broker: 9; registered are 1, 2, 3, 4" in cli.errors(
            "cluster", "decommission", "9"
        )
        assert "broker 4 is running" in cli.errors("cluster", "replace", "4")[0]
        assert cli.json("cluster", "decommission", "4", "--only-empty") == {
            "broker": 4,
            "state": "empty",
        }
        assert replicas_on(cli)[4] == 0
        assert "t has 3 replicas, but without broker 3 there are only 2 brokers" not in cli(
            "cluster", "decommission", "3", "--only-empty", "--dry-run"
        )
        stopping = threading.Timer(1, process.send_signal, [signal.SIGTERM])
        stopping.start()
        assert cli.json("cluster", "decommission", "4") == {"broker": 4, "state": "unregistered"}
    assert replicas_on(cli) == {1: 8, 2: 8, 3: 8}
    with started(tmp_path / "four", cli, 4):
        assert not any(
            "cordoned" in config["name"]
            for config in cli.json("configs", "get", "broker", "4")["configs"]
        )
        cli("cluster", "rebalance", "--watch")
    wait_for_state(cli, 4, "fenced")
    cli("cluster", "unregister", "4")
    assert cli.json("cluster", "replace", "4") == {"broker": 4, "state": "unregistered"}, (
        "its replicas were still assigned to it"
    )
    assert replicas_on(cli) == {1: 8, 2: 8, 3: 8}
    (refused,) = cli.errors("cluster", "decommission", "3", "--only-empty")
    assert refused.startswith(
        "t has 3 replicas, but without broker 3 there are only 2 brokers: add one"
    )


@pytest.mark.long
def test_a_lost_machine_is_replaced(
    raftlog_cluster_factory: Callable[..., Cluster],
    capfd: pytest.CaptureFixture[str],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster = raftlog_cluster_factory(nodes=3)
    cli = CommandLine(cluster, capfd)
    cli("topics", "create", "t", "-p", "4", "-r", "3")
    produce(cluster, "t", dict.fromkeys(range(4), 20), size=1000)
    cli("topics", "create", "u", "--replica-assignment", "1:2,1:2,1:2,1:2")
    for _ in range(4):
        produce(cluster, "u", dict.fromkeys(range(4), 500), size=1000)
    cli("topics", "create", "v", "--replica-assignment", "3")
    monkeypatch.setattr(balance, "STALLED_S", 0.5)

    def kill_during_moves() -> None:
        with Brokers(Session(cluster.bootstrap_servers, timeout_s=60)) as brokers:
            cluster.wait_until(lambda: list_ongoing(brokers))
        cluster.kill(3)

    threading.Thread(target=kill_during_moves).start()
    assert (
        "broker 3 is down, so the moves to it can't end"
        in cli.errors("cluster", "rebalance", "--watch", "--throttle", "1000")[0]
    )
    wait_for_state(cli, 3, "fenced")
    assert "broker 3 is down" in cli.errors("cluster", "rebalance")[0]
    assert "v-0 has no other replica in sync" in (
        refused := cli.errors("cluster", "replace", "3")[0]
    )
    assert refused.endswith("`raftlog cluster replace 3 --dir DIR`")
    place = [
        "--dir",
        str(tmp_path / "three"),
        "--set",
        f"metrics.listener=127.0.0.1:{free_ports(1)[0]}",
    ]
    assert "consent: raftlog topics elect-leaders --unclean v:0" in cli(
        "cluster", "replace", "3", *place
    )
    with started(tmp_path / "three", cli, 3):
        eventually(
            lambda: cli.json("topics", "elect-leaders", "--unclean", "v:0", "--dry-run")["at_risk"][
                0
            ]["logs"]
        )
        cli("topics", "delete", "--yes", "v")
        eventually(lambda: not cli.json("topics", "reassign"))
        eventually(
            lambda: all(
                row["in_sync"] == row["replicas"] >= 4
                for row in cli.json("cluster", "describe")["brokers"]
            )
        )
        assert re.search(r"^ +3 +(voter|leader)", cli("quorum", "status"), re.MULTILINE)
        sizes = cli.json("cluster", "log-dirs", "--broker", "3", "-t", "t")["directories"]
        assert sum(row["size_bytes"] for row in sizes) > 80_000


@pytest.mark.long
def test_up_adds_nodes_and_gives_them_partitions(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    process, ready = start_up(tmp_path, "--nodes", "1", "--base-port", str(free_ports(5)[0]))
    cli = CommandLine(OutsideCluster(ready["bootstrap_servers"]), capfd)
    cli("topics", "create", "t", "-p", "4")
    stop_up(process)
    process, ready = start_up(tmp_path, "--nodes", "2")
    assert "moving 2 partitions" in event(process, "rebalance")["text"]
    assert "distributed evenly" in event(process, "rebalance")["text"]
    assert replicas_on(cli) == {1: 2, 2: 2}
    stop_up(process)


def test_moves_can_be_stopped_continued_and_taken_back(cli: CommandLine) -> None:
    topic = unique("stopped")
    cli("topics", "create", "--if-not-exists", topic, "--replica-assignment", "1,1,1,1,1,1")
    for _ in range(4):  # A throttle does not limit the first fetch.
        produce(cli.cluster, topic, dict.fromkeys(range(6), 500), size=1000)
    slowly = ["cluster", "rebalance", "--throttle", "1000"]

    def moving() -> int:
        return len(cli.json("topics", "reassign"))

    def throttles() -> list[str]:
        rows = [
            row for node in "123" for row in cli.json("configs", "get", "broker", node)["configs"]
        ]
        return [row["name"] for row in rows if "throttled" in row["name"]] + list(
            cli.json("topics", "describe", topic)["configs"]
        )

    command = command_for(cli.cluster, *slowly, "--watch")
    with subprocess.Popen(
        command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True
    ) as process:
        assert isinstance(cli.cluster, Cluster)
        cli.cluster.wait_until(lambda: moving() or process.poll() is not None)
        assert throttles(), "each broker gets one partition at a time"
        assert moving() <= 2, "each broker gets one partition at a time"
        process.send_signal(signal.SIGINT)
        _, errors = process.communicate()
    assert process.returncode == 130
    assert errors.startswith("raftlog: stopped; ")
    assert "The same command continues" in errors
    assert throttles() == []

    eventually(lambda: not moving())
    before = [item["replicas"] for item in cli.json("topics", "describe", topic)["partitions"]]
    assert cli.json(*slowly)["state"] == "started"
    assert moving()
    assert throttles()
    assert cli.json("cluster", "rebalance", "--cancel")["cancelled"]
    assert throttles() == []
    assert moving() == 0
    assert [
        item["replicas"] for item in cli.json("topics", "describe", topic)["partitions"]
    ] == before
    assert cli.json("cluster", "rebalance", "--watch")["state"] == "done"
    assert cli.json("cluster", "rebalance", "--dry-run")["moves"] == []
    cli("topics", "delete", "--yes", topic)
