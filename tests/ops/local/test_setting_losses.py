"""`raftlog up --set` asks before it lets the nodes delete stored records."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from raftlog import Admin, InvalidArgument
from raftlog.ops.local.up.last_start import LastStart, write_last_start
from raftlog.ops.local.up.setting_losses import setting_losses
from raftlog.ops.local.up.up_options import UpOptions
from raftlog.testing import Cluster
from tests.in_process import run_here


@pytest.fixture(scope="module")
def stored(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The data of a stopped node, with records in `orders` and `kept`."""
    directory = tmp_path_factory.mktemp("stored")
    own = {"retention.ms": "-1", "retention.bytes": "-1", "cleanup.policy": "delete"}
    with Cluster(1, directory=str(directory)) as cluster, Admin(cluster.bootstrap_servers) as admin:
        admin.create_topic("empty")
        admin.create_topic("orders")
        admin.create_topic("kept", configs=own)
        for topic in ("orders", "kept"):
            run_here("produce", topic, "-b", cluster.bootstrap_servers, stdin="tea\n")
    return next(directory.rglob("meta.properties")).parent


@pytest.fixture
def directory(stored: Path, tmp_path: Path) -> Path:
    shutil.copytree(stored, tmp_path / "node-1" / "data")
    (tmp_path / "node-1" / "server.properties").write_text("node.id=1\n")
    return tmp_path


def topics_at_risk(directory: Path, setting: str) -> list[str]:
    name, _, value = setting.partition("=")
    lines = setting_losses(UpOptions(directory=directory, settings={name: value}))
    return [line.partition(":")[0].strip() for line in lines[1:]]


def test_only_a_limit_that_affects_stored_records_has_losses(directory: Path) -> None:
    for setting in ("retention.bytes=1", "retention.hours=1", "cleanup.policy=compact"):
        assert topics_at_risk(directory, f"log.{setting}") == ["orders"]
        assert topics_at_risk(directory / "new", f"log.{setting}") == []
    for setting in ("retention.bytes=1GiB", "retention.ms=30d", "cleanup.policy=delete"):
        assert topics_at_risk(directory, f"log.{setting}") == []
    with pytest.raises(InvalidArgument, match="bytes"):
        topics_at_risk(directory, "log.retention.bytes=few")


def test_a_limit_that_applied_before_has_no_losses(directory: Path) -> None:
    name = "log.retention.bytes"
    start = LastStart(nodes=(1,), base_port=1, overridden=(name,), limits={name: "5"})
    write_last_start(directory, start)
    assert topics_at_risk(directory, f"{name}=5") == []
    assert topics_at_risk(directory, f"{name}=1") == ["orders"]

    write_last_start(directory, LastStart(nodes=(1,), base_port=1))
    (directory / "node-1" / "server.properties").write_text(f"{name}=1\n")
    assert topics_at_risk(directory, f"{name}=1") == []


def test_up_starts_nothing_without_an_answer(directory: Path) -> None:
    errors = run_here("up", "--dir", str(directory), "--set", "log.retention.bytes=1", status=2)[1]
    assert "orders: records of 1 partition" in errors
    assert "--yes" in errors
    assert not (directory / "up.json").exists()
