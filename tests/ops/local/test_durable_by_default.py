"""A cluster is durable, unless its owner says otherwise. No node is started."""

from __future__ import annotations

import errno
import os
import re
import shutil
from pathlib import Path
from unittest.mock import Mock

import pytest
from raftlog_cli.main import run

from raftlog.base.config.flushing import FLUSH
from raftlog.base.config.loading import load
from raftlog.ops.local.files.durability import SHARED_DISK, with_durability
from raftlog.ops.local.files.node_files import (
    OF_ONE_NODE,
    config_of,
    edit_properties,
    found_cluster_id,
)
from raftlog.ops.local.up.up import open_cluster
from raftlog.ops.local.up.up_options import UpOptions
from raftlog.ops.restore.target_directory import RestoreOptions, prepare_nodes
from tests.ops.local.test_up_again import Up, up

__all__ = ["up"]

ONE_MACHINE = "1@127.0.0.1:7001,2@localhost:7002"
TWO_MACHINES = "1@north:9093,2@south:9093"


def durable_nodes(directory: Path) -> list[bool]:
    configs = sorted(directory.rglob("server.properties*"))
    return [load(path.read_text()).log_flush_interval_messages == 1 for path in configs]


def init(directory: Path, node_id: int, voters: str, *options: str) -> int:
    node = ["--node-id", str(node_id), "--dir", str(directory / f"n{node_id}")]
    return run(["quorum", "init", *node, "--voters", voters, *options])


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ("", True),
        ("--durable", True),
        (f"--set {FLUSH}=1", True),
        ("--durable --set log.flush.interval.ms=500", True),
        ("--no-durable", False),
        (f"--set {FLUSH}=100", True),  # As each --set of `up`, it counts only for that run.
    ],
)
def test_a_new_cluster_and_the_nodes_that_it_gets_later(
    tmp_path: Path, up: Up, options: str, *, expected: bool
) -> None:
    assert up("--nodes", "2", *options.split()) == 0
    assert up("--nodes", "3") == 0
    assert durable_nodes(tmp_path) == [expected] * 3


def test_the_files_have_only_what_somebody_has_chosen(tmp_path: Path, up: Up) -> None:
    assert up("--nodes", "1") == 0
    assert up("--nodes", "2") == 0
    assert init(tmp_path / "other", 1, TWO_MACHINES) == 0
    configs = list(tmp_path.rglob("server.properties"))
    assert len(configs) == 3
    for path in configs:
        assert load(path.read_text()).given <= {*OF_ONE_NODE, "controller.quorum.voters"}


@pytest.mark.parametrize("choice", ["--durable", f"--set {FLUSH}=1", "an earlier release"])
def test_a_new_cluster_shares_its_flushes_until_a_choice(
    tmp_path: Path, up: Up, choice: str
) -> None:
    def disks() -> list[str]:
        with open_cluster(UpOptions(directory=tmp_path)) as cluster:
            commands = [node.reporting_command for node in cluster.supervisor.nodes]
            return re.findall(rf"{SHARED_DISK}\W+([\w-]+)", str(commands))

    assert up("--nodes", "2") == 0
    first, second = disks()
    assert first == second
    assert SHARED_DISK not in config_of(tmp_path, 1).read_text()  # Earlier releases refuse it.
    if choice.startswith("--"):
        assert up(*choice.split()) == 0
    else:
        noted = tmp_path / "up.json"
        noted.write_text(noted.read_text().replace(',"shares_flushes":true', ""))
    assert disks() == []


def test_a_variable_is_a_choice_too(
    tmp_path: Path, up: Up, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RAFTLOG_LOG_FLUSH_INTERVAL_MS", "500")
    assert up("--nodes", "1") == 0
    with open_cluster(UpOptions(directory=tmp_path)) as cluster:
        assert not cluster.files.is_durable
    node = load(config_of(tmp_path, 1).read_text(), environ=os.environ)
    assert node.log_flush_interval_messages > 1


def test_an_existing_cluster_changes_only_on_request(tmp_path: Path, up: Up) -> None:
    assert up("--nodes", "1") == 0
    for options, expected in (
        ("", True),
        ("--durable", True),
        (f"--set {FLUSH}=100", True),  # It counts only for that run.
        ("--no-durable", False),
        ("", False),
        ("--durable", True),
    ):
        assert up(*options.split()) == 0
        assert durable_nodes(tmp_path) == [expected], options


@pytest.mark.parametrize(
    "options", [f"--durable --set {FLUSH}=9", f"--no-durable --set {FLUSH}=1"], ids=["on", "off"]
)
def test_a_contradiction_is_refused(tmp_path: Path, up: Up, options: str) -> None:
    assert up(*options.split()) == 2
    assert init(tmp_path, 1, ONE_MACHINE, *options.split()) == 2
    assert durable_nodes(tmp_path) == []


@pytest.mark.parametrize(
    ("voters", "options", "expected"),
    [
        ("1@box:9093", "", [True]),
        ("1@box:9093", "--brokers 2", [True, True]),
        ("1@box:9093", "--no-durable --brokers 2", [False, False]),
        (ONE_MACHINE, "", [True]),
        (ONE_MACHINE, "--set log.flush.interval.ms=500", [False]),
        (TWO_MACHINES, "", [True]),
        (TWO_MACHINES, "--brokers 2", [True, True]),
        (TWO_MACHINES, "--no-durable", [False]),
    ],
)
def test_init(tmp_path: Path, voters: str, options: str, expected: list[bool]) -> None:
    assert init(tmp_path, 1, voters, *options.split()) == 0
    assert durable_nodes(tmp_path) == expected


@pytest.mark.parametrize("was_durable", [True, False])
def test_a_node_that_is_prepared_again_is_like_the_others(
    tmp_path: Path, *, was_durable: bool
) -> None:
    assert init(tmp_path, 1, ONE_MACHINE) == 0
    cluster = f"--cluster-id={found_cluster_id(tmp_path / 'n1' / 'data')}"
    assert init(tmp_path, 2, ONE_MACHINE, cluster) == 0
    if not was_durable:
        edit_properties(tmp_path / "n1" / "server.properties", {FLUSH: "1000"})
    shutil.rmtree(tmp_path / "n2")
    assert init(tmp_path, 2, ONE_MACHINE, cluster) == 0
    assert durable_nodes(tmp_path) == [was_durable] * 2


@pytest.mark.usefixtures("up")
@pytest.mark.parametrize(
    ("voters", "settings", "expected"),
    [
        (None, {}, True),
        (None, with_durability({}, False), False),
        (None, {"log.flush.interval.ms": "500"}, False),
        (ONE_MACHINE, {}, True),
        (TWO_MACHINES, {}, True),
    ],
)
def test_restore(
    tmp_path: Path, voters: str | None, settings: dict[str, str], *, expected: bool
) -> None:
    options = RestoreOptions(archive="archive", directory=tmp_path, voters=voters, insecure=True)
    prepare_nodes(options, tmp_path, settings, is_secure=False)
    assert set(durable_nodes(tmp_path)) == {expected}


def test_a_file_system_that_refuses_to_change_owners_and_modes(
    tmp_path: Path, up: Up, monkeypatch: pytest.MonkeyPatch
) -> None:
    """FAT and the shared folders of virtual machines have one owner and mode for all files."""
    monkeypatch.setattr("os.chown", Mock(side_effect=OSError(errno.ENOSYS, "no")), raising=False)
    monkeypatch.setattr(Path, "chmod", Mock(side_effect=OSError(errno.EPERM, "no")))
    assert up("--nodes", "1") == 0
    assert durable_nodes(tmp_path) == [True]
