"""Runs a process for each job of a file, so that the crash of one harms no other."""

from __future__ import annotations

import json
import os
import threading
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import closing
from dataclasses import asdict, replace
from pathlib import Path
from typing import Final, NamedTuple

from raftlog.client.errors import InvalidArgument
from raftlog.local.kept_process import HEALTHY_AFTER_S, KeptProcess
from raftlog.local.processes import stop_processes
from raftlog.system.processes import Process

from .absences import Absences, Home
from .job_file import Job, JobFile, Mistake
from .launcher import Launcher, Preparation
from .redaction import Redaction

# A process gets its job in this variable, because other users can see a command line.
JOB_VARIABLE: Final = "JOB_OF_RAFTLOG"
TICK_S: Final = 0.1
LAST_OUTPUT_S_MAX: Final = 2.0
READ_INTERVAL_S: Final = 5.0  # How often a file with mistakes is read again.
START_S_MAX: Final = 10.0  # A process that has lived this long reports for itself.
# After this many crashes in a series, a process must outlast the one before it to be healthy.
SERIES_CRASHES_MIN: Final = 3
SERIES_PAUSE_S_MAX: Final = 600.0
WRONG_OPTIONS_STATUS: Final = 2  # Such a process can only print its reason, and not report it.


class Start(NamedTuple):
    """What a process learns from its runner, besides its job. See `run_job`.

    After an upgrade, a runner of an earlier release may give only the first field.
    """

    crash: str | None
    probation_s: float = 0
    has_home: bool = False
    parent_id: int | None = None

    def is_orphan(self) -> bool:
        return self.parent_id not in (None, os.getppid())


def run_processes(
    path: Path,
    read: Callable[[Collection[str]], JobFile],
    command_of: Callable[[Job], Sequence[str]],
    *,
    home: Home,
    is_stopped: Callable[[], bool],
    log: Callable[[str, str], None],
    preparation: Preparation | None = None,
) -> None:
    """Keep a process running for each job that can start, until `is_stopped` returns True.

    `read` returns the checked file, without the jobs whose names it gets.
    `log` gets the name of a job and a line of its output, without secrets, from several threads.
    Raises InvalidArgument if no job can start.
    """
    children: dict[str, _Child] = {}
    file = read(())
    logged: list[Mistake] = []
    read_s = time.monotonic()
    with (
        closing(Absences(home, path)) as absences,
        closing(Launcher(preparation, is_stopped)) as launcher,
    ):
        absences.note(file, {})
        if not file.jobs:
            file.refuse_mistakes()
        try:
            while not is_stopped():
                for name, text in (each for each in file.mistakes if each not in logged):
                    log(name or path.name, f"can't start: {text}")
                logged = file.mistakes
                has_home = home.is_chosen or file.uses_home
                for job in (each for each in file.jobs if each.name not in children):
                    children[job.name] = _Child(
                        job, command_of(job), path.parent, log, has_home, launcher
                    )
                launcher.expect(child.job for child in children.values())
                for child in children.values():
                    child.tick()
                absences.note(file, _recent_crashes(children))
                time.sleep(TICK_S)
                if file.mistakes and time.monotonic() - read_s >= READ_INTERVAL_S:
                    file = corrected(file, read(children))
                    read_s = time.monotonic()
        finally:
            absences.note(file, {})
            stop_processes(child.kept.process for child in children.values())
            for child in children.values():
                child.wait_for_output()


def corrected(before: JobFile, now: JobFile) -> JobFile:
    """Return the file after it was read again. A new section counts only as a correction."""
    if not now.kinds:  # An editor may be replacing the file.
        return before
    broken = {each.name for each in before.mistakes}
    may_be_renamed = any(name not in now.kinds for name in broken)
    return replace(
        now,
        jobs=[job for job in now.jobs if may_be_renamed or job.name in broken],
        mistakes=[each for each in now.mistakes if may_be_renamed or each.name in broken],
        uses_home=before.uses_home or now.uses_home,
    )


def _recent_crashes(children: Mapping[str, _Child]) -> dict[str, str]:
    return {name: crash for name, child in children.items() if (crash := child.recent_crash())}


def own_job() -> tuple[Job, Start]:
    """Return the job of this process, and what its runner says about this start."""
    if JOB_VARIABLE not in os.environ:
        raise InvalidArgument("only `raftlog jobs run` starts the process of a job")
    fields, *start = json.loads(os.environ.pop(JOB_VARIABLE))
    return Job(**fields), Start(*start)


class _Child:
    def __init__(
        self,
        job: Job,
        command: Sequence[str],
        directory: Path,
        log: Callable[[str, str], None],
        has_home: bool,
        launcher: Launcher,
    ) -> None:
        self.kept = KeptProcess(self._start)
        self.job = job
        self._command = command
        self._directory = directory
        self._launcher = launcher
        self._log = log
        self._redact = Redaction(job)
        self._next = Start(None, has_home=has_home, parent_id=os.getpid())
        self._started_s = time.monotonic()
        self._crash_count = 0  # In this series.
        self._last_line = ""
        self._reader: threading.Thread | None = None

    def tick(self) -> None:
        process = self.kept.process
        if (end := self.kept.tick()) is None:
            return
        lived_s = time.monotonic() - self._started_s
        if process is not None and process.returncode == 0:  # Somebody has asked it to stop.
            self._crash_count = 0
        else:
            self._crash_count = 1 if lived_s > SERIES_PAUSE_S_MAX else self._crash_count + 1
        is_series = self._crash_count >= SERIES_CRASHES_MIN
        self.wait_for_output()
        crash = f"its process {end}"
        if process is not None and process.returncode == WRONG_OPTIONS_STATUS and self._last_line:
            crash += f": {self._last_line}"
        self._next = self._next._replace(
            crash=crash,
            probation_s=max(HEALTHY_AFTER_S, 2 * lived_s) if is_series else 0,
        )
        self._log(self.job.name, f"{self._next.crash}; starting it again")

    def recent_crash(self) -> str | None:
        """Return how the last process has ended, until the next one can say that itself."""
        is_down = self.kept.process is None or time.monotonic() - self._started_s < START_S_MAX
        return self._next.crash if self._crash_count and is_down else None

    def wait_for_output(self) -> None:
        if self._reader is not None:
            self._reader.join(LAST_OUTPUT_S_MAX)

    def _start(self) -> Process:
        self._started_s = time.monotonic()
        self._last_line = ""
        variables = {JOB_VARIABLE: json.dumps([asdict(self.job), *self._next])}
        process = self._launcher.start(
            self._command, variables, self._directory, lambda text: self._log(self.job.name, text)
        )
        self._log(self.job.name, f"started as process {process.pid}")
        self._reader = threading.Thread(target=self._read, args=(process,), daemon=True)
        self._reader.start()
        return process

    def _read(self, process: Process) -> None:
        """Pass on all output, so that secrets are also removed from that of C libraries."""
        assert process.stdout is not None
        with process.stdout as output:
            for line in output:
                text = line.decode(errors="replace").rstrip().removeprefix("raftlog: ")
                self._last_line = self._redact(text)
                self._log(self.job.name, self._last_line)
