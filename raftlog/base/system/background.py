"""Moves this command into the background once it is ready."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Sequence
from typing import IO, Final, Protocol, TextIO

from raftlog.base.system.processes import FORCED_STATUS, start_detached, terminate

_VARIABLE: Final = "DETACHED_RAFTLOG"  # It is set in the new process.
_READY: Final = b"\0ready\n"
_POLL_S: Final = 0.02


class Release(Protocol):
    def __call__[Log](self, redirect: Callable[[], Log]) -> Log:
        """Call `redirect`, which must send all output elsewhere. Then let the parent exit."""


def detach(command: Sequence[str]) -> int | Release:
    """Continue in a new process that outlives this one.

    Until the new process is ready, its output appears here, and Ctrl-C stops it.

    In the new process, this returns the function to call when it is ready. In this process, it
    returns 0 after that call, or the exit status of the new process if that ends first.

    Only Linux forks: Apple's libraries may crash after a fork, and Windows has none. These systems
    run `command`, which must call this function again.
    """
    sys.stdout.flush()
    if sys.platform == "linux":
        return _fork()
    return _start_again(command)


if sys.platform == "linux":

    def _fork() -> int | Release:
        # The child writes a byte when it is ready. If it ends first, the parent reads end of file.
        reader, writer = os.pipe()
        process = os.fork()
        if process:
            os.close(writer)
            try:
                if os.read(reader, 1):
                    return 0
            except KeyboardInterrupt:
                os.kill(process, signal.SIGINT)
            _, status = os.waitpid(process, 0)
            return os.waitstatus_to_exitcode(status)
        os.close(reader)
        os.setsid()  # Ctrl-C and the end of the terminal do not reach it.

        def release[Log](redirect: Callable[[], Log]) -> Log:
            log = redirect()
            with open(os.devnull, "rb") as nothing:
                os.dup2(nothing.fileno(), 0)
            os.write(writer, b"\n")
            os.close(writer)
            return log

        return release


def _start_again(command: Sequence[str]) -> int | Release:
    def release[Log](redirect: Callable[[], Log]) -> Log:
        with (
            open(os.dup(sys.stdout.fileno()), "wb") as output,
            open(os.dup(sys.stderr.fileno()), "wb") as errors,
        ):
            log = redirect()
            # Closing the pipes would not be enough, because a library may have duplicated them.
            for pipe in (output, errors):
                pipe.write(_READY)
        return log

    if os.environ.pop(_VARIABLE, None):
        return release
    process = start_detached(
        command,
        variables={_VARIABLE: "1"},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
    )
    ready = threading.Event()
    relays = [
        threading.Thread(target=_relay, args=(*ends, ready), daemon=True)
        for ends in ((process.stdout, sys.stdout), (process.stderr, sys.stderr))
    ]
    for relay in relays:
        relay.start()
    try:
        # On Windows, Ctrl-C interrupts a sleep, but neither a read nor a join.
        while any(relay.is_alive() for relay in relays):
            time.sleep(_POLL_S)
        if ready.is_set():
            return 0
    except KeyboardInterrupt:
        terminate(process)
        if process.wait() == FORCED_STATUS:  # It was still loading.
            return 128 + signal.SIGINT
    status = process.wait()
    for relay in relays:
        relay.join()
    return status


def _relay(pipe: IO[bytes], output: TextIO, ready: threading.Event) -> None:
    for line in pipe:
        if line == _READY:
            ready.set()
            return
        with contextlib.suppress(OSError):  # If our reader is gone, the pipe must still be emptied.
            output.buffer.write(line)
            output.buffer.flush()
