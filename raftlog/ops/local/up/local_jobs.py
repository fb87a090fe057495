"""Runs the jobs in the directory of `raftlog up`, with that cluster as their default."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Final

from raftlog.base.system.processes import Process
from raftlog.clients.children.kept_process import KeptProcess
from raftlog.clients.children.mailbox import Mailbox
from raftlog.clients.children.processes import raftlog_command, start_process, stop_processes
from raftlog.clients.children.variables_file import VariablesFile

from .supervisor import last_line_of

JOBS_FILE: Final = "jobs.toml"
JOBS_LOG: Final = "jobs.log"


class LocalJobs:
    """The process of `raftlog jobs run`. A mistake in the file does not stop the cluster."""

    def __init__(self, directory: Path) -> None:
        self.log_path = directory / JOBS_LOG
        self.is_wanted = False  # A cluster without jobs does not pay for a runner.
        self._file = directory.absolute() / JOBS_FILE
        self._variables = VariablesFile(self._file)
        self._mailbox = Mailbox("up", self._file)
        self._command: list[str] = []  # Empty until the cluster is ready.
        self._is_for_reload = False
        self._kept = KeptProcess(self._start_runner)
        self._problem: str | None = None

    def start(self, servers: str, config: Path | None) -> None:
        login = [] if config is None else [f"--client-config={config}"]
        self._command = raftlog_command(
            "jobs", "run", str(self._file), f"--bootstrap-server={servers}", *login
        )
        self.is_wanted = self._file.exists()

    def tick(self) -> str | None:
        """Start the process if that is due. Return why it has ended, unless that is known."""
        end = self._kept.tick() if self.is_wanted else None
        self._answer_reloads()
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
        self._mailbox.close()

    def _answer_reloads(self) -> None:
        """Provide a runner for `raftlog jobs reload`, which then asks that runner."""
        while (request := self._mailbox.take()) is not None:
            if self._command and self._kept.process is None:
                self.is_wanted = True
                self._is_for_reload = True
                self._kept.skip_pause()
            self._mailbox.answer(request, None)

    def _start_runner(self) -> Process:
        options = ["--await-reload"] if self._is_for_reload else []
        self._is_for_reload = False
        # The environment of this process may have older values from the same file.
        variables = self._variables.read_if_possible()
        return start_process([*self._command, *options], self.log_path, variables=variables)
