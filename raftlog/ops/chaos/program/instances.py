"""The processes of the user's program. Each instance is a process group with files of its own."""

from __future__ import annotations

import subprocess
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from raftlog.base.system.processes import Process, end_group, start_child
from raftlog.base.system.terminal import open_appending
from raftlog.clients.children.processes import wait_for_end
from raftlog.clients.connection.errors import ClientError

from .plan import BOOTSTRAP

STOP_TIMEOUT_S: Final = 15.0
INTERRUPTED_TIMEOUT_S: Final = 2.0
LAST_LINES: Final = ". Its last lines:"
LINES_MAX: Final = 8
TAIL_BYTES: Final = 4096


class Instance(NamedTuple):
    process: Process
    output: Path
    errors: Path

    def last_lines(self) -> list[str]:
        """Return the end of its standard error, or else that of its standard output."""
        return _last_lines(self.errors) or _last_lines(self.output)


class Instances:
    """Starts and ends the program. Without a command, somebody else does."""

    def __init__(self, command: Sequence[str], *, servers: str, directory: Path) -> None:
        self._command = [word.replace(BOOTSTRAP, servers) for word in command]
        # Otherwise Python keeps printed ids in a buffer, which a kill would lose.
        self._variables = {"KAFKA_BOOTSTRAP_SERVERS": servers, "PYTHONUNBUFFERED": "1"}
        self._directory = directory
        self.started: list[Instance] = []
        self.running: list[Instance] = []  # The newest is last.

    def start(self) -> None:
        """Start a further instance. Raises ClientError."""
        name = f"program-{len(self.started) + 1}"
        output = self._directory / f"{name}.out"
        errors = self._directory / f"{name}.err"
        try:
            output.unlink(missing_ok=True)  # An earlier run may have had this directory.
            errors.unlink(missing_ok=True)
            with open_appending(output) as stdout, open_appending(errors) as stderr:
                process = start_child(
                    self._command,
                    stdin=subprocess.DEVNULL,
                    stdout=stdout,
                    stderr=stderr,
                    variables=self._variables,
                )
        except OSError as error:
            raise ClientError(f"can't start {self._command[0]}: {error.strerror}") from None
        self.started.append(Instance(process, output, errors))
        self.running.append(self.started[-1])

    def take_ended(self) -> list[Instance]:
        """Return the instances that have ended by themselves, and kill what they have left."""
        ended = [each for each in self.running if each.process.poll() is not None]
        self.kill(ended)
        return ended

    def kill(self, instances: Sequence[Instance]) -> None:
        for instance in list(instances):
            end_group(instance.process, is_forced=True)
            instance.process.wait()
            if instance in self.running:
                self.running.remove(instance)

    def stop(
        self,
        instances: Sequence[Instance],
        sleep: Callable[[float], None],
        *,
        timeout_s: float = STOP_TIMEOUT_S,
    ) -> None:
        """Send SIGTERM, and kill what remains after a while."""
        stopping = list(instances)
        self.running = [each for each in self.running if each not in stopping]
        try:
            for instance in stopping:
                end_group(instance.process, is_forced=False)
            processes = (each.process for each in stopping)
            wait_for_end(processes, timeout_s=timeout_s, sleep=sleep)
        finally:
            self.kill(stopping)

    def close(self) -> None:
        """End what still runs. SIGTERM lets a wrapper stop what is outside its process group."""
        self.stop(self.running, time.sleep, timeout_s=INTERRUPTED_TIMEOUT_S)


def with_last_lines(problem: str, instance: Instance) -> str:
    if not (lines := instance.last_lines()):
        return problem
    return "\n    ".join([problem + LAST_LINES, *lines])


def _last_lines(path: Path) -> list[str]:
    with path.open("rb") as file:
        file.seek(max(0, path.stat().st_size - TAIL_BYTES))
        return file.read().decode(errors="replace").strip().splitlines()[-LINES_MAX:]
