"""Starves a process of CPU time, by pausing it again and again. This needs no privileges."""

from __future__ import annotations

import threading
import time
from typing import Final

from raftlog.base.system.processes import Process, set_paused

RUN_S: Final = 0.01


class Starvation:
    """Lets a process run for RUN_S after each pause, until `end` or until the process ends."""

    def __init__(self, process: Process, *, pause_s: float) -> None:
        self._process = process
        self._pause_s = pause_s
        self._is_over = threading.Event()
        self._thread = threading.Thread(target=self._run, name="starvation", daemon=True)
        self._thread.start()

    def end(self) -> None:
        self._is_over.set()
        self._thread.join()

    def _run(self) -> None:
        while self._process.poll() is None and not self._is_over.is_set():
            set_paused(self._process, True)
            self._is_over.wait(self._pause_s)
            set_paused(self._process, False)
            time.sleep(RUN_S)
