"""Starts and stops the processes of nodes and clients.

`raftlog up`, chaos runs and the benchmarks all use these functions.
"""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Final, TypeGuard

from raftlog.base.system.processes import Process, start_child, terminate
from raftlog.base.system.terminal import open_appending

STOP_TIMEOUT_S: Final = 30.0
POLL_S: Final = 0.02


def raftlog_command(*arguments: str, python: str = sys.executable) -> list[str]:
    """Return the command line that runs `raftlog` from the environment of a Python."""
    return [python, "-P", "-m", "raftlog_cli", *arguments]


def start_process(
    command: Sequence[str],
    log_path: Path,
    *,
    variables: Mapping[str, str] | None = None,
    pipes_output: bool = False,
) -> Process:
    """Start a process that ends with this one, and append its output to a file.

    With `pipes_output`, only standard error goes there. See `start_child`.
    """
    with open_appending(log_path) as log:
        output = subprocess.PIPE if pipes_output else log
        return start_child(
            command, stdin=subprocess.DEVNULL, stdout=output, stderr=log, variables=variables
        )


def is_running(process: Process | None) -> TypeGuard[Process]:
    return process is not None and process.poll() is None


def tell_running(
    processes: Iterable[Process | None], tell: Callable[[Process], object]
) -> list[Process]:
    """Call `tell` with each process that is running, and return those."""
    running = [process for process in processes if is_running(process)]
    for process in running:
        tell(process)
    return running


def wait_for_end(
    processes: Iterable[Process | None],
    *,
    timeout_s: float,
    impatient: Callable[[], bool] = lambda: False,
    sleep: Callable[[float], None] = time.sleep,
) -> list[Process]:
    """Wait until all processes have ended, the timeout expires, or `impatient()` is true.

    Return the processes that are still running.
    """
    deadline_s = time.monotonic() + timeout_s
    candidates = list(processes)
    while True:
        running = [process for process in candidates if is_running(process)]
        if not running or time.monotonic() >= deadline_s or impatient():
            return running
        sleep(POLL_S)


def kill_processes(processes: Iterable[Process | None]) -> list[Process]:
    """Send SIGKILL to the processes, and wait until they have ended.

    Return those that were running.
    """
    killed = tell_running(processes, subprocess.Popen.kill)
    for process in killed:
        process.wait()
    return killed


def stop_processes(
    processes: Iterable[Process | None],
    *,
    timeout_s: float = STOP_TIMEOUT_S,
    impatient: Callable[[], bool] = lambda: False,
    tell: Callable[[Process], object] = terminate,
) -> list[Process]:
    """Send SIGTERM to the processes, or what `tell` sends, and wait until they have ended.

    Kill and return those that still run after the timeout, or when `impatient()` becomes true.
    """
    stopping = tell_running(processes, tell)
    remaining = wait_for_end(stopping, timeout_s=timeout_s, impatient=impatient)
    return kill_processes(remaining)
