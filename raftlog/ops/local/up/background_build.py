"""Compiles the modules of the nodes beside the running cluster, for `raftlog up --compile`."""

from __future__ import annotations

import contextlib
import queue
import subprocess
import sys
import threading
from typing import Final

from raftlog.base.system import processes

EVENT: Final = "compile"
STOP_S_MAX: Final = 5.0  # The process only has to remove its working directory.


class BackgroundBuild:
    """A process of compile.py. Each line that it prints becomes an event."""

    def __init__(self) -> None:
        """Start the process. Call this in the main thread, so that it ends with this process."""
        self.events: queue.SimpleQueue[tuple[str, str]] = queue.SimpleQueue()
        self._process = processes.start_child(
            [sys.executable, "-P", "-u", "-m", "raftlog.compile", "--background"],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
        )
        threading.Thread(target=self._read_lines, name="background-build", daemon=True).start()

    def _read_lines(self) -> None:
        assert self._process.stdout is not None
        with self._process.stdout as lines:
            for line in lines:
                self.events.put((EVENT, line.decode(errors="replace").rstrip()))
        self._process.wait()

    def close(self) -> None:
        """End the build, if it still runs."""
        if self._process.poll() is None:
            processes.terminate(self._process)
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._process.wait(STOP_S_MAX)
