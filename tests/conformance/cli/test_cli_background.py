"""`raftlog up --detach`, `status` and `down`."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

from command_line import TIMEOUT_S

from raftlog.base.system.locks import take_lock
from raftlog.ops.local.ports import free_ports


def run(*arguments: object) -> tuple[int, str, str]:
    done = subprocess.run(
        [sys.executable, "-m", "raftlog_cli", *map(str, arguments)],
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
    )
    return done.returncode, done.stdout, done.stderr


def status(directory: Path) -> tuple[int, dict[str, Any]]:
    code, shown, _ = run("--json", "status", "--dir", directory)
    return code, json.loads(shown)


def test_down_does_not_hide_a_node_that_was_started_by_hand(tmp_path: Path) -> None:
    (tmp_path / "data").mkdir()
    with (tmp_path / "data" / ".lock").open("wb") as lock:
        assert take_lock(lock.fileno())
        assert "but a node of `raftlog start` is" in run("down", "--dir", tmp_path)[1]


def test_a_cluster_in_the_background(tmp_path: Path) -> None:
    directory = tmp_path / "data"
    assert status(directory)[0] == 1
    assert run("down", "--dir", directory)[:2] == (
        0,
        f"`raftlog up` is not running in {directory}\n",
    )
    up = ("up", "--detach", "--nodes", 1, "--dir", directory, "--base-port", free_ports(3)[0])
    file = tmp_path / "cluster.toml"
    file.write_text("[topics.orders]\nreplication-factor = 3\n[users.shop]", encoding="utf-8")
    code, shown, errors = run(*up, "--apply", file)
    try:
        assert (code, errors) == (0, "")
        assert "1 node ready" in shown
        assert "cluster.toml: 1 change\n" in shown
        assert "skipped the passwords of 1 user" in shown
        code, found = status(directory)
        assert (code, found["state"], [node["state"] for node in found["nodes"]]) == (
            0,
            "ready",
            ["ready"],
        )
        assert found["services"]["console"] in shown
        assert found["services"]["console"] in run("status", "--dir", directory)[1]
        assert run("-b", found["bootstrap_servers"], "topics", "create", "kept")[0] == 0
        code, _, errors = run(*up)
        assert code == 1
        assert f"in use by another `raftlog up` (process {found['process']})" in errors
    finally:
        assert run("down", "--dir", directory)[:2] == (0, f"stopped the cluster in {directory}\n")
    node = {**found["nodes"][0], "state": "stopped", "condition": "stopped", "quorum": "-"}
    assert node["code"] in ("source", "partly compiled", "compiled")
    node |= {"code": None, "leads": 0, "in_sync": 0}
    ended = {
        "state": "stopped",
        "condition": "stopped",
        "process": None,
        "services": {},
        "nodes": [node],
        "under_replicated": None,
        "without_leader": None,
        "jobs_not_checked": "the cluster is not ready",
    }
    assert status(directory) == (1, {**found, **ended})


def test_a_start_in_the_background_that_fails(tmp_path: Path) -> None:
    code, _, errors = run(
        "up",
        "--detach",
        "--dir",
        tmp_path,
        "--nodes",
        1,
        "--set",
        "no.such.setting=1",
        "--base-port",
        free_ports(3)[0],
    )
    assert code == 1
    assert "no.such.setting" in errors
    assert errors.count("\n") == 1
    assert run("status", "--dir", tmp_path)[0] == 1
