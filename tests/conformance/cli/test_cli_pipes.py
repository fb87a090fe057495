"""What commands do when the reader of their output ends first."""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftlog.clients.children.processes import raftlog_command
from raftlog.ops.local.ports import free_ports
from raftlog.testing import Cluster
from tests.in_process import outcome_of, run_here
from tests.waiting import WAIT_S

LINES = "".join(f"{number}\n" for number in range(100))


@pytest.fixture(scope="module")
def servers() -> Iterator[str]:
    with Cluster(nodes=1) as cluster:
        run_here("-b", cluster.bootstrap_servers, "produce", "numbers", stdin=LINES)
        yield cluster.bootstrap_servers


def without_reader(*arguments: str) -> int:
    """Run a command whose output and errors go into a closed pipe, and return its status."""
    reader, writer = os.pipe()
    os.close(reader)
    with open(writer, "wb") as pipe:
        command = raftlog_command(*arguments)
        return subprocess.run(command, stdout=pipe, stderr=pipe, timeout=WAIT_S).returncode


def into_head(*arguments: str) -> tuple[int, str]:
    """Read two lines of a command's output. Return its status and its errors."""
    with subprocess.Popen(
        raftlog_command(*arguments), stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as process:
        assert process.stdout is not None
        assert process.stderr is not None
        try:
            assert [process.stdout.readline(), process.stdout.readline()] == ["0\n", "1\n"]
            process.stdout.close()
            return process.wait(WAIT_S), process.stderr.read()
        finally:
            process.kill()


def test_up_starts_its_cluster(tmp_path: Path) -> None:
    directory = f"--dir={tmp_path}"
    options = "--secure", "--detach", "--nodes=1", "--no-console", f"--base-port={free_ports(3)[0]}"
    try:
        assert without_reader("up", directory, *options) == 0
        assert "is not running" not in outcome_of("status", directory)[1]
    finally:
        run_here("down", directory)


def test_a_command_keeps_its_status(tmp_path: Path) -> None:
    assert without_reader("status", f"--dir={tmp_path}") == 1


@pytest.mark.parametrize(
    "line",
    [
        "consume numbers --follow --from-beginning",
        "cluster history --follow",
        "quorum status --watch",
    ],
)
def test_a_command_that_only_prints_ends(servers: str, line: str) -> None:
    assert without_reader("-b", servers, *line.split()) == 0


def test_a_group_commits_only_what_was_asked_for(servers: str) -> None:
    consume = "-b", servers, "consume", "numbers", "--group", "g"
    status, errors = into_head(*consume, "--follow", "--from-beginning")
    assert status == 0
    assert "group g gets the last records again; use --count" in errors
    status, errors = into_head(*consume, "--follow", "--from-beginning", "--count", "101")
    assert status == 0
    assert errors.endswith("group g gets the last records again\n")
    assert into_head(*consume, "--count", "2") == (0, "")
    assert run_here(*consume)[0].split() == LINES.split()[2:]


def test_a_share_group_accepts_nothing_without_a_reader(servers: str) -> None:
    run_here("-b", servers, "configs", "set", "group", "s", "share.auto.offset.reset=earliest")
    consume = "-b", servers, "consume", "numbers", "--share-group", "s"
    assert without_reader(*consume) == 0
    assert run_here(*consume, "--count", "100")[0] == LINES


@pytest.mark.skipif(sys.platform == "win32", reason="needs a POSIX shell")
@pytest.mark.parametrize("closing", [">&-", "<&- >&- 2>&-"])
def test_a_closed_output_is_like_a_reader_that_has_ended(servers: str, closing: str) -> None:
    consume = "-b", servers, "consume", "numbers", "--group", f"closed-{len(closing)}"
    line = f"{shlex.join(raftlog_command(*consume))} {closing}"
    assert subprocess.run(line, shell=True, timeout=WAIT_S).returncode == 0
    assert run_here(*consume)[0] == LINES
