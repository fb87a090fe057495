"""The processes of the shop, started with the commands of its guide."""

from __future__ import annotations

import itertools
import signal
import socket
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Final, NamedTuple

import psutil
from clusters.local_cluster import HOST

from raftlog.base.system.processes import Process, terminate
from raftlog.clients.children.processes import kill_processes, start_process, wait_for_end
from raftlog.ops.local.up.supervisor import last_line_of
from tests.waiting import WAIT_S, eventually

# The roles. The last two are also the names of their groups.
WEB: Final = "web"
BILLING: Final = "billing"
INVOICES: Final = "invoices"


class Program(NamedTuple):
    role: str
    process: Process
    log: Path

    @property
    def name(self) -> str:
        return self.log.stem

    def ending(self) -> str:
        status = self.process.returncode
        return f"{self.name} has ended with status {status}: {last_line_of(self.log)}"


class Programs:
    """`commands` has Python's arguments for each role. A part of the year may add roles."""

    def __init__(self, directory: Path, variables: Mapping[str, str], *, web_port: int) -> None:
        self.commands = {
            WEB: ["-m", "uvicorn", "shop.web:app", "--host", HOST, "--port", str(web_port)],
            BILLING: ["-m", "shop.billing"],
            INVOICES: ["-m", "shop.invoices"],
        }
        self._directory = directory
        self._variables = {**variables, "PYTHONPATH": str(Path(__file__).parents[1])}
        self._web_port = web_port
        self._numbers = itertools.count(1)
        self._running: list[Program] = []
        self._stopping: list[Program] = []

    def running(self, role: str | None = None) -> list[Program]:
        return [program for program in self._running if role in (None, program.role)]

    def processes(self) -> list[psutil.Process]:
        return [psutil.Process(program.process.pid) for program in self._running]

    def start(self, role: str, count: int = 1) -> None:
        command = [sys.executable, *self.commands[role]]
        for _ in range(count):
            log = self._directory / f"{role}-{next(self._numbers)}.log"
            process = start_process(command, log, variables=self._variables)
            self._running.append(Program(role, process, log))
        if role == WEB:
            eventually(self._web_listens, "the web service to start", ignoring=OSError)

    def stop(self, programs: list[Program]) -> None:
        self.ask_to_stop(programs)
        self.wait_until_stopped(programs)

    def ask_to_stop(self, programs: list[Program]) -> None:
        for program in programs:
            self._running.remove(program)
            self._stopping.append(program)
            terminate(program.process)

    def wait_until_stopped(self, programs: list[Program]) -> None:
        for program in programs:
            remaining = wait_for_end([program.process], timeout_s=WAIT_S)
            assert not remaining, f"{program.name} does not stop after SIGTERM"
            # uvicorn raises the signal again after a clean stop.
            clean = -signal.SIGTERM if program.role == WEB else 0
            assert program.process.returncode == clean, program.ending()
            self._stopping.remove(program)

    def kill(self, programs: list[Program]) -> None:
        kill_processes(program.process for program in programs)
        for program in programs:
            self._running.remove(program)

    def check_alive(self) -> None:
        for program in self._running:
            assert program.process.poll() is None, program.ending()

    def close(self) -> None:
        kill_processes(program.process for program in (*self._running, *self._stopping))

    def _web_listens(self) -> bool:
        self.check_alive()
        socket.create_connection((HOST, self._web_port), WAIT_S).close()
        return True
