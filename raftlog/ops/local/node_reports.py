"""Follows the reports of a node to its parent process, which is its watchdog.

`node/server/supervised.py` has the node's side.
"""

from __future__ import annotations

import contextlib
import json
import math
import threading
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import IO, Final

from raftlog.base.system.processes import Process, abort
from raftlog.base.system.service_manager import READY

LAST_REPORT_WAIT_S: Final = 1.0


@dataclass(slots=True)
class Reports:
    """The reports of one process of a node so far."""

    state: str = "starting"
    has_started: bool = False  # Its logs and ports are open.
    # The time of its last report. It is infinite while the node starts or stops, which may take
    # long.
    watched_s: float = math.inf
    checked_s: float = -math.inf  # The last call of `end_if_silent`.
    resumed_s: float = -math.inf  # When this process last continued after a long pause.
    wait: str = ""  # Why its start waits. The parent clears this when it has told the user.
    # It has stopped because its directory was deleted or replaced. Call `failure` first.
    has_lost_directory: bool = False
    _failure: str = ""
    _reader: threading.Thread | None = None

    def follow(
        self,
        process: Process,
        clock: Callable[[], float],
        on_end: Callable[[], None] = lambda: None,
    ) -> None:
        """Read the standard output of a process in a thread, which calls `on_end` at its end."""
        self._reader = threading.Thread(
            target=self._read, args=(process.stdout, clock, on_end), name="reports", daemon=True
        )
        self._reader.start()

    def failure(self) -> str:
        """Return why a process that has ended has failed, or "" if it has not said so."""
        if self._reader is not None:
            self._reader.join(LAST_REPORT_WAIT_S)
        return self._failure

    def _read(
        self, pipe: IO[bytes], clock: Callable[[], float], on_end: Callable[[], None] = lambda: None
    ) -> None:
        with pipe:
            for line in pipe:
                # A module may have printed something while Python started.
                with contextlib.suppress(ValueError, AttributeError):
                    fields = json.loads(line)
                    self.state = fields.get("STATUS", self.state)
                    self._failure = fields.get("FAILURE", self._failure)
                    if "WAIT" in fields:
                        self.wait = fields["WAIT"]
                    self.has_lost_directory |= "LOST_DIRECTORY" in fields
                    self.has_started |= "READY" in fields
                    self.watched_s = clock() if "WATCHDOG" in fields else math.inf
        on_end()

    def end_if_silent(self, process: Process, *, now_s: float, silence_s_max: float) -> bool:
        """End a node that hangs, so that its log shows where. Return True if this call did."""
        # After Ctrl-Z or a pause of the whole machine, the node has had no time to report, or its
        # reports are still in the pipe. So the silence counts only while this process runs.
        if now_s - self.checked_s > silence_s_max / 2:
            self.resumed_s = now_s
        self.checked_s = now_s
        if now_s - max(self.watched_s, self.resumed_s) <= silence_s_max:
            return False
        self.watched_s = math.inf
        abort(process)
        return True


def combined_state(states: Mapping[int, str]) -> str:
    """Return "ready", or the states of the nodes that are not ready. The keys are their ids."""
    others = [f"node {node_id}: {state}" for node_id, state in states.items() if state != READY]
    return "; ".join(others) or READY
