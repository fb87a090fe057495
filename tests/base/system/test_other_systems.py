"""Only base/system/ knows the system, and a cluster starts and ends in the simulated macOS.

scripts/macos and scripts/windows do more.
"""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from raftlog.clients.children.processes import raftlog_command
from raftlog.clients.connection.errors import InvalidArgument
from raftlog.ops.chaos import scenario
from raftlog.ops.chaos.options import make_options
from raftlog.ops.local.ports import free_ports
from tests.waiting import WAIT_S, eventually

ROOT = Path(__file__).parents[3]
ON_MACOS = os.environ | {"PYTHONPATH": str(ROOT / "scripts" / "checks" / "macos")}
OF_ONE_SYSTEM = re.compile(
    r"\bsys\.platform\b|\bos\.name\b|\bplatform\.system\b|\bSO_REUSEADDR\b|"
    r"\bhasattr\((?:os|signal|socket),"
    r"|^\s*(?:import|from) (?:fcntl|resource|termios|pwd|grp|msvcrt|winreg|_winapi)\b",
    re.MULTILINE,
)

on_linux = pytest.mark.skipif(sys.platform != "linux", reason="macOS is simulated on Linux")


def test_no_other_package_knows_the_system() -> None:
    sources = [
        path
        for top in ("raftlog", "cli")
        for path in (ROOT / top).rglob("*.py")
        if path.parent != ROOT / "raftlog" / "base" / "system"
    ]
    assert [
        f"{path}: {found}"
        for path in sources
        for found in OF_ONE_SYSTEM.findall(path.read_text(encoding="utf-8"))
    ] == []


@on_linux
def test_the_imitation_has_one_table_of_locks(tmp_path: Path) -> None:
    program = (
        "import fcntl; file = open('lock', 'w'); fcntl.flock(file, fcntl.LOCK_EX); "
        "fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB)"
    )
    done = subprocess.run(
        [sys.executable, "-c", program],
        cwd=tmp_path,
        env=ON_MACOS,
        capture_output=True,
        timeout=WAIT_S,
    )
    assert b"BlockingIOError" in done.stderr


@on_linux
def test_on_macos_a_node_starts_and_ends_with_its_terminal(tmp_path: Path) -> None:
    command = raftlog_command(
        "--json",
        "up",
        "--nodes",
        "1",
        "--dir",
        str(tmp_path),
        "--base-port",
        str(free_ports(3)[0]),
        "--no-console",
    )
    with subprocess.Popen(command, env=ON_MACOS, stdout=subprocess.PIPE) as up:
        assert up.stdout is not None
        try:
            assert "ready" in (json.loads(line)["event"] for line in up.stdout)
        finally:
            up.send_signal(signal.SIGHUP)
    log = tmp_path / "node-1" / "node.log"
    eventually(
        lambda: log.read_text(encoding="utf-8").endswith("raftlog: stopped\n"),
        "the clean stop of the node",
    )


def test_chaos_refuses_faults_that_the_system_lacks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(
        scenario.OF_SOME_SYSTEMS, "pause", (False, scenario.OF_SOME_SYSTEMS["pause"][1])
    )
    for name in ("pause-leader", "three-servers"):
        with pytest.raises(
            InvalidArgument, match=f"^scenario {name} pauses nodes, which needs Linux or macOS$"
        ):
            make_options(name, nodes=3, seconds=1, rate_per_s=1)
    rounds = make_options(None, at_random=True, seed=1, nodes=5, seconds=1, rate_per_s=1).rounds
    assert "pause" not in {step.do for _ in range(200) for step in next(rounds).steps}
