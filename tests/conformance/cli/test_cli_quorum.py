"""`quorum status`, `quorum init` and `cluster describe`."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from command_line import (
    TIMEOUT_S,
    CommandLine,
)

from raftlog.ops.local.ports import free_ports
from raftlog.testing import Cluster
from tests.waiting import PATIENT

pytestmark = pytest.mark.failover


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(3, PATIENT) as started:
        yield started


@pytest.fixture
def cli(cluster: Cluster, capfd: pytest.CaptureFixture[str]) -> CommandLine:
    return CommandLine(cluster, capfd)


def test_describe_the_cluster_and_its_quorum(cluster: Cluster, cli: CommandLine) -> None:
    described = cli.json("cluster", "describe")
    assert described["cluster"] == cluster.cluster_id
    assert [broker["broker"] for broker in described["brokers"]] == [1, 2, 3]
    status = cli.json("quorum", "status")
    assert {item["node"] for item in status["replicas"]} >= {1, 2, 3}

    def agree() -> bool:
        """On a loaded machine, another controller may be elected between the two commands."""
        leader = cli.json("quorum", "status")["leader"]
        return bool(
            leader == cli.json("cluster", "describe")["controller"] == cluster.active_controller()
        )

    cluster.wait_until(agree)
    assert "leader" in cli("quorum", "status")


def test_quorum_init_refuses_the_data_of_another_cluster(tmp_path: Path) -> None:
    port = free_ports(3)[0]
    init = [
        sys.executable,
        "-m",
        "raftlog_cli",
        "quorum",
        "init",
        "--node-id",
        "1",
        "--voters",
        f"1@127.0.0.1:{port + 1}",
        "--dir",
        str(tmp_path),
    ]
    subprocess.run(
        [*init, "--listener", f"127.0.0.1:{port}"],
        check=True,
        capture_output=True,
        timeout=TIMEOUT_S,
    )
    (tmp_path / "server.properties").unlink()
    done = subprocess.run(
        [*init, "--cluster-id", "AAAAAAAAAAAAAAAAAAAAAA"],
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
    )
    assert done.returncode == 1
    assert "wrong cluster id" in done.stderr
