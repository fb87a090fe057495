"""Processes that run one program after the other.

Importing Arrow, DuckDB and the lakes takes longer than a cell of the contract. So the processes
are forks of one that has imported them, and they serve until they are killed.
"""

from __future__ import annotations

import gc
import multiprocessing
import os
import signal
import sys
import traceback
from collections.abc import Callable
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Final

from tests.waiting import WAIT_S, eventually

type Program = Callable[[], int | None]  # Returns its exit status. It must be picklable.

FORKS: Final = multiprocessing.get_context("forkserver")


class Process:
    def __init__(self) -> None:
        FORKS.set_forkserver_preload(["tests.contract.preloaded"])
        self._pipe, far_end = FORKS.Pipe()
        self._process = FORKS.Process(target=_serve, args=(far_end,), daemon=True)
        self._process.start()
        far_end.close()
        self._pipe.recv()  # From now on, SIGTERM ends only a program.
        self._status: int | None = 0

    def start(self, program: Program, log: Path) -> None:
        assert self.has_ended()
        log.touch()
        self._log = log
        self._status = None
        self._pipe.send((program, log))

    @property
    def pid(self) -> int:
        return self._process.pid

    @property
    def output(self) -> str:
        return self._log.read_text(encoding="utf-8", errors="replace")

    def has_ended(self, timeout_s: float = 0) -> bool:
        if self._status is None and self._pipe.poll(timeout_s):
            self._status = self._pipe.recv()
        return self._status is not None

    def wait(self) -> int | None:
        """Return the exit status of the program."""
        assert self.has_ended(WAIT_S), "the program does not end"
        assert "Traceback" not in self.output
        return self._status

    def stop(self) -> None:
        def obeys() -> bool:
            self._process.terminate()  # A program that is still starting misses it.
            return self.has_ended(1)

        if not self.has_ended():
            eventually(obeys, "the program to stop")
        self.wait()

    def kill(self) -> None:
        self._process.kill()
        self._process.join()
        self._pipe.close()


def _serve(pipe: Connection) -> None:
    sys.stdout.reconfigure(line_buffering=True)
    status = 0
    while True:
        signal.signal(signal.SIGTERM, lambda *_: None)
        pipe.send(status)
        program, log = pipe.recv()
        with log.open("ab") as output:
            os.dup2(output.fileno(), 1)
            os.dup2(output.fileno(), 2)
        try:
            status = program() or 0
        except Exception:
            traceback.print_exc()
            status = 1
        gc.collect()  # A forgotten client would keep connecting.
