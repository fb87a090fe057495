"""Runs the jobs in the directory of `raftlog up`, with that cluster as their default."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Final

from raftlog.local.kept_process import KeptProcess
from raftlog.local.processes import raftlog_command, start_process, stop_processes

from .supervisor import last_line_of

JOBS_FILE: Final = "jobs.toml"
JOBS_LOG: Final = "jobs.log"


class LocalJobs:
    """The process of `raftlog jobs run`. A mistake in the file does not stop the cluster."""

    def __init__(self, directory: Path, servers: str, config: Path | None) -> None:
        self.log_path = directory / JOBS_LOG
        login = [] if config is None else [f"--client-config={config}"]
        file = directory.absolute() / JOBS_FILE
        command = raftlog_command("jobs", "run", str(file), f"--bootstrap-server={servers}", *login)
        self._kept = KeptProcess(lambda: start_process(command, self.log_path))
        self._problem: str | None = None

    def tick(self) -> str | None:
        """Start the process if that is due. Return why it has ended, unless that is known."""
        end = self._kept.tick()
        if end is None:
            return None
        known = self._problem
        self._problem = (
            f"`raftlog jobs run` {end}, and is started again; "
            f"last log line: {last_line_of(self.log_path) or '(none)'}"
        )
        return None if self._problem == known else self._problem

    def close(self, *, impatient: Callable[[], bool]) -> None:
        stop_processes([self._kept.process], impatient=impatient)
