"""Starts, pauses and ends child processes. signals.py has the child's side."""

from __future__ import annotations

import contextlib
import functools
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Final

from raftlog.base.system.signals import PARENT_VARIABLE

if sys.platform == "win32":
    from raftlog.base.system import windows_processes

type Process = subprocess.Popen[bytes]

CAN_PAUSE: Final = sys.platform != "win32"
CAN_LIMIT_FILES: Final = sys.platform == "linux"
# After PowerShell's Stop-Process, or after `kill -9`.
KILLED_STATUS: Final = 0xFFFFFFFF if sys.platform == "win32" else -9
FORCED_STATUS: Final = 128 + 9  # `terminate` has killed the process. That happens only on Windows.

_PR_SET_PDEATHSIG: Final = 1
_PR_SET_CHILD_SUBREAPER: Final = 36
_NICENESS: Final = 5
_NICENESS_MAX: Final = 19
_OOM_SCORE_MAX: Final = 1000


def start_apart(
    command: Sequence[str], *, variables: Mapping[str, str] | None = None, **options: Any
) -> Process:
    """Start a process that Ctrl-C and the end of the terminal do not reach.

    `options` are those of `Popen`; `variables` are added to its `env`.
    """
    environment = {**options.pop("env", os.environ), **(variables or {})}
    if sys.platform == "win32":
        python = getattr(sys, "_base_executable", sys.executable)
        if command[0] == sys.executable != python:
            # The python.exe of a virtual environment only starts the real one. Like
            # `multiprocessing`, skip it to get the real process id.
            command = [python, *command[1:]]
            environment["__PYVENV_LAUNCHER__"] = sys.executable
        options["creationflags"] = (
            options.get("creationflags", 0)
            | subprocess.CREATE_NEW_PROCESS_GROUP
            | subprocess.CREATE_NO_WINDOW
        )
    else:
        options["start_new_session"] = True
    return subprocess.Popen(command, env=environment, **options)


def start_detached(command: Sequence[str], **options: Any) -> Process:
    """Start a process with `start_apart` so that it survives a logout.

    On Windows it leaves this process's job object, because OpenSSH kills the whole job at the
    logout.
    """
    if sys.platform == "win32":
        with contextlib.suppress(PermissionError):  # The job may forbid that.
            return start_apart(
                command, creationflags=subprocess.CREATE_BREAKAWAY_FROM_JOB, **options
            )
    return start_apart(command, **options)


def start_child(
    command: Sequence[str], *, variables: Mapping[str, str] | None = None, **options: Any
) -> Process:
    """Start a process with `start_apart`. It gets SIGTERM when this process ends or is killed.

    On Linux, this needs a call from the main thread. Elsewhere, the child must call
    `signals.listen_for_stop`, as every command does.
    """
    if sys.platform != "linux":
        variables = {**(variables or {}), PARENT_VARIABLE: str(os.getpid())}
    elif threading.current_thread() is threading.main_thread():
        # Linux sends the signal when the starting thread ends.
        options["preexec_fn"] = functools.partial(_prctl(), _PR_SET_PDEATHSIG, signal.SIGTERM)
    return start_apart(command, variables=variables, **options)


def end_with_parent() -> None:
    """Have SIGTERM sent to this process when its present parent ends. This needs Linux."""
    _prctl()(_PR_SET_PDEATHSIG, signal.SIGTERM)


@contextlib.contextmanager
def adopting_orphans() -> Iterator[None]:
    """Become the parent of each descendant whose parent ends meanwhile. This needs Linux."""
    if _prctl()(_PR_SET_CHILD_SUBREAPER, 1) != 0:
        raise OSError("the system does not support PR_SET_CHILD_SUBREAPER")
    try:
        yield
    finally:
        _prctl()(_PR_SET_CHILD_SUBREAPER, 0)


@functools.cache
def _prctl() -> Callable[..., int]:
    """Load `prctl` before the fork. Loading a library between fork and exec could deadlock."""
    import ctypes

    return ctypes.CDLL(None, use_errno=True).prctl


def terminate(process: Process) -> None:
    """Send SIGTERM to a child that has not ended.

    On Windows, a child that can't receive it, for example while it loads, is killed with
    FORCED_STATUS.
    """
    if sys.platform == "win32":
        import _winapi

        if not windows_processes.set_stop_event(process.pid):
            with contextlib.suppress(PermissionError):  # It is just ending.
                _winapi.TerminateProcess(process._handle, FORCED_STATUS)  # type: ignore[attr-defined]
    else:
        process.terminate()


def interrupt(process: Process) -> None:
    """Pass Ctrl-C on to a child that has not ended. On Windows, it gets SIGTERM instead."""
    if sys.platform == "win32":
        terminate(process)
    else:
        process.send_signal(signal.SIGINT)


def abort(process: Process) -> None:
    """End a child with SIGABRT, as systemd's watchdog does. A node then logs its stacks."""
    if sys.platform == "win32":
        process.kill()
    else:
        process.send_signal(signal.SIGABRT)
        process.send_signal(signal.SIGCONT)  # A suspended process handles no signal.


def set_paused(process: Process, is_paused: bool) -> None:
    """Suspend a child, or let it continue. This needs CAN_PAUSE."""
    assert CAN_PAUSE
    if sys.platform != "win32":
        process.send_signal(signal.SIGSTOP if is_paused else signal.SIGCONT)


def set_group_paused(process: Process, is_paused: bool) -> None:
    """Like `set_paused`, for a child of `start_apart` and all processes of its group."""
    assert CAN_PAUSE
    if sys.platform != "win32":
        _signal_group(process, signal.SIGSTOP if is_paused else signal.SIGCONT)


def end_group(process: Process, *, is_forced: bool) -> None:
    """Send SIGKILL or SIGTERM to a child of `start_apart`, and to all processes of its group.

    Those may have outlived the child. On Windows, this kills the child and its descendants.
    """
    if sys.platform == "win32":
        if process.poll() is None:
            command = ["taskkill", "/f", "/t", "/pid", str(process.pid)]
            subprocess.run(command, capture_output=True, check=False)
    else:
        _signal_group(process, signal.SIGKILL if is_forced else signal.SIGTERM)


def _signal_group(process: Process, number: int) -> None:
    if sys.platform != "win32":
        # macOS refuses a signal to a group that has only zombies.
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(process.pid, number)


def has_been_paused(process: Process) -> bool:
    """True if a running child has been suspended since the last call. This needs CAN_PAUSE."""
    assert CAN_PAUSE
    is_paused = False
    if sys.platform != "win32":
        process_id, status = os.waitpid(process.pid, os.WUNTRACED | os.WNOHANG)
        is_paused = process_id != 0 and os.WIFSTOPPED(status)
        if process_id != 0 and not is_paused:  # It has just ended, and `poll` can't learn how.
            process.returncode = os.waitstatus_to_exitcode(status)
    return is_paused


def load_average() -> float | None:
    """Return how many threads ran or waited to run in the last minute. Windows does not tell."""
    load = None
    if sys.platform != "win32":
        with contextlib.suppress(OSError):
            load, _, _ = os.getloadavg()
    return load


def lower_own_priority() -> None:
    """Lower the CPU priority of this process.

    On Linux, this applies to the calling thread and to the threads that it starts later.
    """
    if sys.platform == "win32":
        import ctypes

        this_process = ctypes.c_void_p(-1)
        ctypes.WinDLL("kernel32").SetPriorityClass(
            this_process, subprocess.BELOW_NORMAL_PRIORITY_CLASS
        )
    else:
        os.nice(_NICENESS)


def yield_to_all_others() -> None:
    """Give this process and its later children the lowest priority, for CPU time and memory.

    It must have been started with `start_apart`.
    """
    if sys.platform == "win32":
        lower_own_priority()
    else:
        os.nice(_NICENESS_MAX)
        # Linux shares CPU time between sessions first, so the session needs the niceness too.
        for name, value in (("autogroup", _NICENESS_MAX), ("oom_score_adj", _OOM_SCORE_MAX)):
            with contextlib.suppress(OSError), open(f"/proc/self/{name}", "wb") as file:
                file.write(b"%d" % value)


def terminate_descendants() -> None:
    """Send SIGTERM to all descendants of this process, which ignores that signal from now on.

    It must have been started with `start_apart`. This does nothing on Windows.
    """
    if sys.platform != "win32":
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        with contextlib.suppress(ProcessLookupError):
            os.killpg(os.getpid(), signal.SIGTERM)


def limit_files(process: Process, size_bytes_max: int) -> None:
    """Let the writes of a child fail beyond this size of a file, as on a full disk.

    This needs CAN_LIMIT_FILES.
    """
    assert CAN_LIMIT_FILES
    if sys.platform == "linux":
        import resource

        _, hard = resource.prlimit(process.pid, resource.RLIMIT_FSIZE)
        resource.prlimit(process.pid, resource.RLIMIT_FSIZE, (size_bytes_max, hard))
