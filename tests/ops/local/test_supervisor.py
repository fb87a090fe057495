"""The supervision of node processes, with a simulated clock and small Python programs as nodes."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from raftlog.clients.connection.errors import ClientError
from raftlog.ops.local.up import supervisor as module
from raftlog.ops.local.up.running import locked
from raftlog.ops.local.up.supervisor import (
    DOUBLINGS_MAX,
    HEALTHY_AFTER_S,
    RESTART_PAUSE_S_FIRST,
    NodeProcess,
    NodeState,
    Supervisor,
)
from raftlog.ops.local.up.up import Stop


class FakeNode(NodeProcess):
    """A node process that runs a short Python program."""

    def start(self, *, now_s: float) -> None:
        with self.log_path.open("ab") as log:
            self.process = subprocess.Popen(
                [sys.executable, "-c", *self.arguments], stdout=log, stderr=log
            )
        self.state = NodeState.RUNNING
        self.started_s = now_s


def make(tmp_path: Path, program: str) -> tuple[Supervisor, FakeNode, list[float]]:
    now = [0.0]
    node = FakeNode(1, "127.0.0.1:9092", [program], tmp_path / "node.log")
    supervisor = Supervisor([node], clock=lambda: now[0])
    supervisor.start()
    return supervisor, node, now


def wait(node: FakeNode) -> None:
    assert node.process is not None
    node.process.wait(timeout=120)


ABORTED_PROGRAM = """
import faulthandler, os, resource, threading, msgspec
resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
faulthandler.enable()
threading.Thread(target=threading.Event().wait, daemon=True).start()
def hang():
    os.abort()
hang()
"""


@pytest.mark.skipif(sys.platform == "win32", reason="on Windows, the watchdog gets no stacks")
def test_the_report_of_an_aborted_node_says_where_it_was(tmp_path: Path) -> None:
    supervisor, node, _ = make(tmp_path, ABORTED_PROGRAM)
    wait(node)
    (event,) = supervisor.tick()
    assert event.text.endswith('the main thread was at File "<string>", line 7 in hang')


def test_a_crash_is_reported_and_the_node_restarted_after_a_pause(tmp_path: Path) -> None:
    supervisor, node, now = make(
        tmp_path, "print('first'); print('disk is full'); raise SystemExit(1)"
    )
    wait(node)
    (event,) = supervisor.tick()
    assert (event.kind, event.text) == (
        "died",
        "node 1 ended (exit status 1); last log line: disk is full",
    )
    now[0] += RESTART_PAUSE_S_FIRST * 0.9
    assert supervisor.tick() == []
    now[0] += RESTART_PAUSE_S_FIRST * 0.2
    assert [event.kind for event in supervisor.tick()] == ["restarted"]
    assert node.restarts == 1
    wait(node)


def test_restarts_have_longer_pauses_and_never_end(tmp_path: Path) -> None:
    supervisor, node, now = make(tmp_path, "raise SystemExit(1)")
    pauses = []
    for _ in range(7):
        wait(node)
        (event,) = supervisor.tick()
        assert event.kind == "died"
        pauses.append(node.restart_s - now[0])
        now[0] = node.restart_s
        supervisor.tick()
    assert pauses == [0.5, 1, 2, 4, 8, 10, 10]
    wait(node)


def test_a_restart_that_fails_is_repeated(tmp_path: Path) -> None:
    supervisor, node, now = make(tmp_path, "raise SystemExit(1)")
    wait(node)
    supervisor.tick()
    node.log_path = tmp_path / "missing/node.log"
    now[0] = node.restart_s
    assert "could not start" in supervisor.tick()[0].text
    node.log_path.parent.mkdir()
    now[0] = node.restart_s
    assert supervisor.tick()[0].kind == "restarted"
    wait(node)


def test_earlier_crashes_do_not_count_after_a_long_run(tmp_path: Path) -> None:
    supervisor, node, now = make(tmp_path, "raise SystemExit(1)")
    for _ in range(DOUBLINGS_MAX + 2):
        wait(node)
        now[0] += HEALTHY_AFTER_S
        assert [event.kind for event in supervisor.tick()] == ["died"]
        assert node.restart_s == now[0] + RESTART_PAUSE_S_FIRST
        now[0] = node.restart_s
        supervisor.tick()
    wait(node)


def test_a_clean_exit_is_no_crash(tmp_path: Path) -> None:
    supervisor, node, now = make(tmp_path, "pass")
    for _ in range(DOUBLINGS_MAX + 2):
        wait(node)
        (event,) = supervisor.tick()
        assert (event.kind, event.text, event.is_from_outside) == (
            "died",
            "node 1 was stopped by a signal",
            True,
        )
        now[0] += RESTART_PAUSE_S_FIRST
        assert [event.kind for event in supervisor.tick()] == ["restarted"]
    wait(node)


def test_nodes_that_do_not_stop_are_killed(tmp_path: Path) -> None:
    stubborn = (
        "import signal, sys, time; signal.signal(15, signal.SIG_IGN); print('up', flush=True); "
        "time.sleep(60)"
    )
    supervisor, node, _ = make(tmp_path, stubborn)
    while "up" not in node.last_log_line():
        assert node.process is not None
        assert node.process.poll() is None
    (event,) = supervisor.stop(impatient=lambda: True)
    assert event.kind == "killed"
    assert node.process is not None
    assert node.process.returncode == -signal.SIGKILL


def test_the_last_log_line_of_a_long_log(tmp_path: Path) -> None:
    node = NodeProcess(1, "a", [], tmp_path / "node.log")
    assert node.last_log_line() == ""
    node.log_path.write_text("x" * 3 * module.LOG_TAIL_BYTES + "\nthe end\n\n")
    assert node.last_log_line() == "the end"


def test_a_directory_can_be_used_by_one_up_only(tmp_path: Path) -> None:
    with (
        locked(tmp_path),
        pytest.raises(
            ClientError, match=rf"in use by another `raftlog up` \(process {os.getpid()}\)"
        ),
        locked(tmp_path),
    ):
        pass
    with locked(tmp_path):
        pass


def test_only_a_signal_that_comes_again_later_kills_the_nodes():
    assert [
        Stop(signals_s).is_impatient() for signals_s in ([], [7.0], [7.0, 7.01], [7.0, 7.01, 9.0])
    ] == [False, False, False, True]


@pytest.mark.skipif(not hasattr(signal, "SIGRTMIN"), reason="needs real-time signals")
def test_a_node_is_killed_by_a_signal_without_a_name(tmp_path: Path) -> None:
    supervisor, node, _ = make(tmp_path, "import signal; signal.raise_signal(signal.SIGRTMIN + 1)")
    wait(node)
    (event,) = supervisor.tick()
    assert event.text.startswith("node 1 ended (killed by signal ")
