"""Runs a process for each job of a file, so that the crash of one harms no other."""

from __future__ import annotations

import json
import os
import subprocess
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Final

from raftlog.client.errors import InvalidArgument
from raftlog.local.kept_process import KeptProcess
from raftlog.local.processes import stop_processes
from raftlog.system.processes import Process, start_child

from .job_file import Job
from .redaction import Redaction

# A process gets its job in this variable, because other users can see a command line.
JOB_VARIABLE: Final = "JOB_OF_RAFTLOG"
TICK_S: Final = 0.1
LAST_OUTPUT_S_MAX: Final = 2.0


def run_processes(
    jobs: Sequence[Job],
    command_of: Callable[[Job], Sequence[str]],
    *,
    directory: Path,
    is_stopped: Callable[[], bool],
    log: Callable[[str, str], None],
) -> None:
    """Keep a process running for each job, until `is_stopped` returns True.

    `log` gets the name of a job and a line of its output, without secrets, from several threads.
    """
    children = [_Child(job, command_of(job), directory, log) for job in jobs]
    try:
        while not is_stopped():
            for child in children:
                child.tick()
            time.sleep(TICK_S)
    finally:
        stop_processes(child.kept.process for child in children)
        for child in children:
            child.wait_for_output()


def own_job() -> tuple[Job, str | None]:
    """Return the job of this process, and how the process before it has ended."""
    if JOB_VARIABLE not in os.environ:
        raise InvalidArgument("only `raftlog jobs run` starts the process of a job")
    fields, crash = json.loads(os.environ.pop(JOB_VARIABLE))
    return Job(**fields), crash


class _Child:
    def __init__(
        self, job: Job, command: Sequence[str], directory: Path, log: Callable[[str, str], None]
    ) -> None:
        self.kept = KeptProcess(self._start)
        self._job = job
        self._command = command
        self._directory = directory
        self._log = log
        self._redact = Redaction(job)
        self._crash: str | None = None
        self._reader: threading.Thread | None = None

    def tick(self) -> None:
        if (end := self.kept.tick()) is not None:
            self.wait_for_output()
            self._crash = f"its process {end}"
            self._log(self._job.name, f"{self._crash}; starting it again")

    def wait_for_output(self) -> None:
        if self._reader is not None:
            self._reader.join(LAST_OUTPUT_S_MAX)

    def _start(self) -> Process:
        variables = {
            JOB_VARIABLE: json.dumps([asdict(self._job), self._crash]),
            "PYTHONUNBUFFERED": "1",
            "PYTHONIOENCODING": "utf-8",
        }
        process = start_child(
            self._command,
            variables=variables,
            cwd=self._directory,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
        )
        self._log(self._job.name, f"started as process {process.pid}")
        self._reader = threading.Thread(target=self._read, args=(process,), daemon=True)
        self._reader.start()
        return process

    def _read(self, process: Process) -> None:
        """Pass on all output, so that secrets are also removed from that of C libraries."""
        assert process.stdout is not None
        with process.stdout as output:
            for line in output:
                text = line.decode(errors="replace").rstrip().removeprefix("raftlog: ")
                self._log(self._job.name, self._redact(text))
