"""`raftlog up` in the foreground."""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from command_line import (
    TIMEOUT_S,
)

from raftlog.ops.local.ports import free_ports

pytestmark = pytest.mark.failover


def start_up(directory: Path, *arguments: str) -> tuple[subprocess.Popen[str], dict[str, Any]]:
    """Start `raftlog up`, and wait until it is ready. Returns its process and its ready event."""
    command = [
        sys.executable,
        "-m",
        "raftlog_cli",
        "up",
        "--json",
        "--dir",
        str(directory),
        *arguments,
    ]
    process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    return process, event(process, "ready")


def event(process: subprocess.Popen[str], kind: str) -> dict[str, Any]:
    """Wait for the next event of this kind."""
    assert process.stdout is not None
    assert process.stderr is not None
    for line in process.stdout:
        found: dict[str, Any] = json.loads(line)
        if found["event"] == kind:
            return found
    raise AssertionError(f"no {kind!r} event: {process.stderr.read()}")


def stop_up(process: subprocess.Popen[str]) -> None:
    process.send_signal(signal.SIGINT)
    _, errors = process.communicate(timeout=TIMEOUT_S)
    assert (process.returncode, errors) == (0, "")


@pytest.mark.long
@pytest.mark.usefixtures("few_partitions")
def test_up_continues_with_the_data_of_the_last_start(tmp_path: Path) -> None:
    process, ready = start_up(tmp_path, "--nodes", "3", "--base-port", str(free_ports(9)[0]))
    cli = [sys.executable, "-m", "raftlog_cli", "-b", ready["bootstrap_servers"], "--timeout", "60"]
    subprocess.run(
        [*cli, "topics", "create", "--if-not-exists", "kept", "-p", "3"],
        check=True,
        timeout=TIMEOUT_S,
        capture_output=True,
    )
    subprocess.run(
        [*cli, "produce", "kept", "-K", ":"],
        input=b"a:1\nb:2\n",
        check=True,
        timeout=TIMEOUT_S,
        capture_output=True,
    )
    again = subprocess.run(
        [*cli[:3], "up", "--dir", str(tmp_path)], capture_output=True, text=True, timeout=TIMEOUT_S
    )
    assert again.returncode == 1
    assert "in use by another `raftlog up`" in again.stderr
    assert again.stderr.count("\n") == 1
    stop_up(process)
    process, ready = start_up(tmp_path)
    read = subprocess.run(
        [*cli, "consume", "kept"], check=True, timeout=TIMEOUT_S, capture_output=True, text=True
    )
    assert sorted(read.stdout.split()) == ["1", "2"]
    assert len(ready["pids"]) == 3
    stop_up(process)
    copy = tmp_path.with_name(f"{tmp_path.name}-copy")
    shutil.copytree(tmp_path, copy)
    process, _ = start_up(copy)
    read = subprocess.run(
        [*cli, "consume", "kept"], check=True, timeout=TIMEOUT_S, capture_output=True, text=True
    )
    assert sorted(read.stdout.split()) == ["1", "2"], "partitions have no order"
    subprocess.run(
        [*cli, "topics", "create", "of-the-copy"],
        check=True,
        timeout=TIMEOUT_S,
        capture_output=True,
    )
    stop_up(process)
    assert not list(tmp_path.rglob("of-the-copy-*"))
    assert list(copy.rglob("of-the-copy-*"))


def test_up_restarts_a_killed_node(tmp_path: Path) -> None:
    process, ready = start_up(tmp_path, "--nodes", "1", "--base-port", str(free_ports(3)[0]))
    os.kill(ready["pids"]["1"], signal.SIGKILL)
    assert event(process, "died")["node"] == 1
    assert event(process, "restarted")["pid"] != ready["pids"]["1"]
    stop_up(process)


@pytest.mark.long
def test_the_nodes_stop_if_up_is_killed(tmp_path: Path) -> None:
    port = free_ports(3)[0]
    process, _ = start_up(tmp_path, "--nodes", "1", "--base-port", str(port))
    process.kill()
    process.communicate(timeout=TIMEOUT_S)
    process, _ = start_up_when_free(tmp_path)
    stop_up(process)


def start_up_when_free(directory: Path) -> tuple[subprocess.Popen[str], dict[str, Any]]:
    """Start `raftlog up` as soon as the nodes of the previous one have released their ports."""
    for _ in range(100):
        try:
            return start_up(directory)
        except AssertionError as error:
            assert "can't listen" in str(error) or "in use" in str(error), error
    raise AssertionError("the nodes of a killed `up` keep their ports")


def test_an_unknown_setting_gives_one_error_line(tmp_path: Path) -> None:
    command = [
        sys.executable,
        "-m",
        "raftlog_cli",
        "up",
        "--nodes",
        "1",
        "--dir",
        str(tmp_path),
        "--base-port",
        str(free_ports(3)[0]),
        "--set",
        "no.such=1",
    ]
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S)
    assert done.returncode == 1
    assert "unknown setting 'no.such'" in done.stderr
    assert done.stderr.count("\n") == 1
