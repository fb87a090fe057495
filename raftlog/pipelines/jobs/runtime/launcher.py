"""Starts the process of a job: as a fork of a prepared process, or else as a new interpreter."""

from __future__ import annotations

import os
import subprocess
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from raftlog.base.system.forks import CAN_FORK, PreparedProcess
from raftlog.base.system.processes import Process, start_child

from .job_file import Job

SHARING_JOBS_MIN: Final = 2  # For one job, a prepared process would only cost memory.
PREPARE_AGAIN_S: Final = 600.0  # The pause after a new prepared process has failed.
OUTPUT_VARIABLES: Final = {"PYTHONUNBUFFERED": "1", "PYTHONIOENCODING": "utf-8"}
# Libraries read these variables at their import. The user's own values override them.
LIBRARY_VARIABLES: Final = {
    # Without these two, NumPy and Arrow start threads that no job needs.
    "OPENBLAS_NUM_THREADS": "1",
    "JE_ARROW_MALLOC_CONF": "background_thread:false",
    # Arrow's own allocator keeps freed memory for each thread, beyond the reach of `trim_heap`.
    "ARROW_DEFAULT_MEMORY_POOL": "system",
}


class Preparation(NamedTuple):
    command: Sequence[str]  # See `PreparedProcess`.
    modules_of: Callable[[Job], Collection[str]]


class Launcher:
    """Starts the jobs of one file. Without a `preparation`, each is a new interpreter."""

    def __init__(self, preparation: Preparation | None, is_stopped: Callable[[], bool]) -> None:
        self._preparation = preparation if CAN_FORK else None
        self._is_stopped = is_stopped
        self._jobs: list[Job] = []
        self._prepared: PreparedProcess | None = None
        self._prepared_for: object = None
        self._prepare_s = time.monotonic()

    def expect(self, jobs: Iterable[Job]) -> None:
        """Note all jobs that should run. They decide what the next prepared process imports."""
        self._jobs = list(jobs)

    def start(
        self,
        command: Sequence[str],
        variables: Mapping[str, str],
        directory: Path,
        warn: Callable[[str], None],
    ) -> Process:
        """Start a child whose `stdout` has both of its outputs. Raises OSError."""
        is_shared = len(self._jobs) >= SHARING_JOBS_MIN
        if self._preparation and is_shared and time.monotonic() >= self._prepare_s:
            try:
                return self._fork(command, variables, directory)
            except OSError as error:
                self.close()
                self._prepare_s = time.monotonic() + PREPARE_AGAIN_S
                if not self._is_stopped():
                    warn(f"starting as a new interpreter, which needs more memory: {error}")
        return start_child(
            command,
            variables={**variables, **OUTPUT_VARIABLES},
            cwd=directory,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
        )

    def _fork(
        self, command: Sequence[str], variables: Mapping[str, str], directory: Path
    ) -> Process:
        assert self._preparation is not None
        environment = {**LIBRARY_VARIABLES, **os.environ, **OUTPUT_VARIABLES}
        # An import may have read any variable. And a deployment may have replaced the directory.
        surroundings = (environment, directory, directory.stat().st_ino)
        if self._prepared is not None and surroundings == self._prepared_for:
            with suppress(OSError):  # It was killed, or the packages were upgraded.
                return self._prepared.fork(command, variables)
        self.close()
        self._prepared = PreparedProcess(
            self._preparation.command,
            {name for job in self._jobs for name in self._preparation.modules_of(job)},
            environment=environment,
            directory=directory,
            is_stopped=self._is_stopped,
        )
        self._prepared_for = surroundings
        return self._prepared.fork(command, variables)

    def close(self) -> None:
        """End the prepared process. Its forks continue."""
        if self._prepared is not None:
            self._prepared.close()
            self._prepared = None
