"""How processes are detached and stopped on Windows. These tests run only there and under Wine."""

from __future__ import annotations

import subprocess
import sys

import pytest

from raftlog.base.system import processes
from raftlog.base.system.signals import ask_to_stop

pytestmark = pytest.mark.skipif(sys.platform != "win32", reason="needs Windows")

# The child first takes some names of its own event, as another program could. Those events are set,
# so a child that trusts them stops at once.
CHILD = """
import ctypes, os, signal, sys, time
from raftlog.base.system.signals import listen_for_stop
for space in sys.argv[1:]:
    ctypes.windll.kernel32.CreateEventW(None, False, True, f"{space}\\\\raftlog-stop-{os.getpid()}")
signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
listen_for_stop()
time.sleep(0.2)
print("listening", flush=True)
while True:
    time.sleep(0.02)
"""


@pytest.mark.parametrize("taken", [[], ["Global"]], ids=["none-taken", "global-taken"])
def test_a_child_stops_only_at_its_own_event(taken: list[str]) -> None:
    with processes.start_detached(
        [sys.executable, "-c", CHILD, *taken], stdout=subprocess.PIPE
    ) as child:
        assert child.stdout is not None
        assert child.stdout.readline().strip() == b"listening"
        processes.terminate(child)
    assert child.returncode == 0


def test_a_child_that_cannot_be_asked_counts_as_killed() -> None:
    with processes.start_apart([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as child:
        with pytest.raises(OSError, match="can't be asked"):
            ask_to_stop(child.pid)
        processes.terminate(child)
        assert child.wait() == processes.FORCED_STATUS
    with pytest.raises(ProcessLookupError):
        ask_to_stop(child.pid)
