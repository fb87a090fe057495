"""Ctrl-C at moments where KeyboardInterrupt would lose something."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from raftlog_cli.terminal.signals import noting_signals

from raftlog.clients.connection.interrupts import Interrupts
from raftlog.ops.local.ports import free_ports
from tests.waiting import WAIT_S

pytestmark = pytest.mark.failover


def interrupt(number: signal.Signals = signal.SIGINT) -> None:
    os.kill(os.getpid(), number)


def test_a_step_is_finished_before_the_interrupt() -> None:
    done = []
    before = signal.getsignal(signal.SIGINT)
    with pytest.raises(KeyboardInterrupt), Interrupts() as interrupts:
        interrupt()
        done.append("step")
        interrupts.check()
        done.append("next step")
    assert done == ["step"]
    assert signal.getsignal(signal.SIGINT) is before


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM], ids=["SIGINT", "SIGTERM"])
def test_an_interrupt_is_not_forgotten(number: signal.Signals) -> None:
    with pytest.raises(KeyboardInterrupt), Interrupts():
        interrupt(number)
    with Interrupts():
        pass


def test_waiting_for_input_ends_at_once_but_items_are_kept() -> None:
    def typed() -> Iterator[int]:
        yield 1
        yield 2
        interrupt()
        raise AssertionError("the user types nothing more")

    taken = []
    with Interrupts() as interrupts, pytest.raises(KeyboardInterrupt):
        for item in interrupts.awaited(typed()):
            taken.append(item)
            if item == 2:
                assert interrupts.count == 0
    assert taken == [1, 2]


def test_a_second_interrupt_can_end_a_step_that_hangs() -> None:
    with Interrupts(is_impatient=True):
        interrupt()
        with pytest.raises(KeyboardInterrupt):
            interrupt()


def test_a_repeated_sigterm_is_one_request() -> None:
    counts = []
    with pytest.raises(KeyboardInterrupt), Interrupts(is_impatient=True) as interrupts:
        for _ in range(2):
            interrupt(signal.SIGTERM)
            counts.append(interrupts.count)
    assert counts == [1, 2]


def test_a_repeated_sigterm_lets_a_command_finish() -> None:
    with Interrupts() as outer, noting_signals() as is_stopped:
        interrupt(signal.SIGTERM)
        interrupt(signal.SIGTERM)
        assert is_stopped()
        assert outer.count == 0


@pytest.mark.parametrize("is_repeated", [True, False])
def test_only_a_first_sigterm_interrupts_a_command_after_its_work(is_repeated: bool) -> None:
    program = f"""
import signal
from raftlog_cli.terminal.signals import noting_signals, raise_on_signals
raise_on_signals()
with noting_signals():
    if {is_repeated}:
        signal.raise_signal(signal.SIGTERM)
signal.raise_signal(signal.SIGTERM)
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, timeout=WAIT_S)
    assert (done.returncode == 0) == is_repeated
    assert (b"KeyboardInterrupt" in done.stderr) != is_repeated


def test_ctrl_c_while_the_command_is_loaded_prints_nothing() -> None:
    program = """
import os, signal, sys
class Finder:
    def find_spec(self, name, path=None, target=None):
        if name == "raftlog_cli.main":
            os.kill(os.getpid(), signal.SIGINT)
sys.meta_path.insert(0, Finder())
from raftlog_cli.__main__ import main
main()
"""
    done = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, timeout=120
    )
    assert (done.returncode, done.stdout, done.stderr) == (130, "", "")


# The signal arrives in a finalizer while a module is imported. Python drops an exception there.
DROPPING = """
import signal, sys
class Garbage:
    def __del__(self):
        signal.raise_signal(signal.SIGTERM)
class Finder:
    def find_spec(self, name, path=None, target=None):
        if name == module:
            Garbage()
module = sys.argv.pop(1)
sys.meta_path.insert(0, Finder())
from raftlog_cli.__main__ import main
main()
"""


@pytest.mark.parametrize("module", ["raftlog_cli.commands.local.start", "raftlog.node.server.node"])
def test_a_node_that_is_loading_does_not_lose_a_signal(tmp_path: Path, module: str) -> None:
    config = tmp_path / "server.properties"
    config.write_text(
        "node.id=1\ncontroller.quorum.voters=1@127.0.0.1:2\n"
        f"listeners=PLAINTEXT://127.0.0.1:1,CONTROLLER://127.0.0.1:2\nlog.dirs={tmp_path}"
    )
    done = subprocess.run(
        [sys.executable, "-c", DROPPING, module, "start", "-c", config],
        capture_output=True,
        text=True,
        timeout=WAIT_S,
    )
    assert done.returncode == 0
    assert "stopping on a signal before the start" in done.stderr


def test_up_does_not_lose_a_signal_while_it_is_loading(tmp_path: Path) -> None:
    up = [
        "up",
        "--no-console",
        "--nodes",
        "1",
        "--base-port",
        str(free_ports(3)[0]),
        "--dir",
        str(tmp_path),
    ]
    done = subprocess.run(
        [sys.executable, "-c", DROPPING, "raftlog.ops.local.up.up", *up],
        capture_output=True,
        text=True,
        timeout=WAIT_S,
    )
    assert (done.returncode, done.stdout) == (130, "")


FORKING = """
import os, signal
from raftlog.clients.connection.interrupts import Interrupts
with Interrupts(), Interrupts():
    if not os.fork():
        signal.raise_signal(signal.SIGTERM)
        os._exit(0)
    assert os.wait()[1] == signal.SIGTERM
"""


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no fork")
def test_a_forked_child_can_be_terminated() -> None:
    subprocess.run([sys.executable, "-c", FORKING], check=True, timeout=WAIT_S)


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no SIGHUP")
def test_a_hangup_is_noted_unless_it_is_ignored() -> None:
    for handler, is_noted in ((signal.SIG_DFL, True), (signal.SIG_IGN, False)):
        before = signal.signal(signal.SIGHUP, handler)
        try:
            with noting_signals(with_hangup=True) as is_stopped:
                signal.raise_signal(signal.SIGHUP)
                assert is_stopped() == is_noted
        finally:
            signal.signal(signal.SIGHUP, before)


def test_sigterm_during_the_exit_keeps_the_status_and_prints_no_traceback() -> None:
    program = (
        "import atexit, signal; from raftlog_cli.main import main; "
        "atexit.register(signal.raise_signal, signal.SIGTERM); main()"
    )
    command = [sys.executable, "-c", program, "docs", "--nosuch"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=WAIT_S)
    assert (done.returncode, len(done.stderr.splitlines())) == (2, 1)
