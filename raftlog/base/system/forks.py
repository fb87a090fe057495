"""Starts children as forks of a prepared process, so that they share the memory of its modules.

A fork is a child of this process, like one of `start_child`. It does not depend on the prepared
process. fork_server.py has the other side, and the steps.
"""

from __future__ import annotations

import json
import math
import os
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import IO, Final

from raftlog.base.system.fork_server import DONE, Request
from raftlog.base.system.processes import Process, adopting_orphans, start_child

CAN_FORK: Final = sys.platform == "linux"
PREPARE_S_MAX: Final = 60.0
ANSWER_S_MAX: Final = 10.0
ANSWER_BYTES_MAX: Final = 1024
COMMAND_BYTES_MAX: Final = 1024  # `ps` shows at least this much of a fork's command.
POLL_S: Final = 0.05


class PreparedProcess:
    """A process whose `command` calls `fork_server.serve`. This needs CAN_FORK.

    Methods raise OSError, also if `is_stopped` ends a wait. After that, only `close` may be called.
    """

    def __init__(
        self,
        command: Sequence[str],
        modules: Collection[str],
        *,
        environment: Mapping[str, str],
        directory: Path,
        is_stopped: Callable[[], bool],
    ) -> None:
        self._is_stopped = is_stopped
        self._socket, far_end = socket.socketpair()
        with far_end, ExitStack() as stack:
            stack.enter_context(self._socket)
            process = start_child(
                [*command, *sorted(modules), " " * COMMAND_BYTES_MAX],
                env=environment,
                cwd=directory,
                stdin=far_end,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
            )
            stack.callback(_kill, process)
            far_end.close()
            self._expect_done(self._socket, PREPARE_S_MAX)
            self.close = stack.pop_all().close

    def fork(self, command: Sequence[str], variables: Mapping[str, str]) -> Process:
        """Start a child with these further variables. Its `stdout` has both of its outputs."""
        if sys.platform != "linux":
            raise NotImplementedError
        channel, far_end = socket.socketpair()
        with channel, far_end, ExitStack() as on_failure:
            read_end, write_end = os.pipe()
            output = on_failure.enter_context(open(read_end, "rb"))
            with far_end, open(write_end, "wb"), adopting_orphans():
                socket.send_fds(self._socket, [DONE], [far_end.fileno(), write_end])
                self._expect_done(self._socket, ANSWER_S_MAX)
            process = _Fork(command, int(self._receive(channel, ANSWER_S_MAX)), output)
            on_failure.callback(_kill, process)
            channel.settimeout(ANSWER_S_MAX)
            channel.sendall(json.dumps(Request(command, variables)).encode() + b"\n")
            self._expect_done(channel, ANSWER_S_MAX)
            on_failure.pop_all()
        return process

    def _expect_done(self, source: socket.socket, timeout_s: float) -> None:
        if (answer := self._receive(source, timeout_s)) != DONE:
            raise OSError(answer.decode(errors="replace"))

    def _receive(self, source: socket.socket, timeout_s: float) -> bytes:
        deadline_s = time.monotonic() + timeout_s
        source.settimeout(POLL_S)
        while time.monotonic() < deadline_s and not self._is_stopped():
            with suppress(TimeoutError):
                if answer := source.recv(ANSWER_BYTES_MAX):
                    return answer
                raise OSError("the prepared process has ended")
        raise OSError("the prepared process does not answer")


def _kill(process: Process) -> None:
    process.kill()
    process.wait()


class _Fork(subprocess.Popen[bytes]):
    """An adopted child. Popen's constructor is not called, because it would start another one."""

    def __init__(self, command: Sequence[str], process_id: int, output: IO[bytes]) -> None:
        self.args = command
        self.pid = process_id
        self.returncode = None
        self.stdin = self.stderr = None
        self.stdout = output

    def poll(self) -> int | None:
        if sys.platform != "linux":
            raise NotImplementedError
        if self.returncode is None:
            try:
                ended_id, status = os.waitpid(self.pid, os.WNOHANG)
            except ChildProcessError:  # SIGCHLD is ignored, so the status is lost. Popen says 0.
                ended_id, status = self.pid, 0
            if ended_id:
                self.returncode = os.waitstatus_to_exitcode(status)
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        timeout_s = math.inf if timeout is None else timeout
        deadline_s = time.monotonic() + timeout_s
        while (status := self.poll()) is None:
            if time.monotonic() >= deadline_s:
                raise subprocess.TimeoutExpired(self.args, timeout_s)
            time.sleep(POLL_S)
        return status

    def send_signal(self, sig: int) -> None:
        if self.poll() is None:
            os.kill(self.pid, sig)
