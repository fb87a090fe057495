"""Runs the node processes of `raftlog up`, and restarts them if they crash."""

from __future__ import annotations

import math
import os
import re
import signal
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from enum import Enum
from pathlib import Path
from typing import Final, NamedTuple

from raftlog.base.ids import LOCAL_CLUSTER_VARIABLE
from raftlog.base.system import service_manager
from raftlog.base.system.processes import FORCED_STATUS, KILLED_STATUS, Process
from raftlog.clients.children.processes import (
    is_running,
    raftlog_command,
    start_process,
    stop_processes,
)
from raftlog.clients.connection.errors import ClientError, InvalidArgument
from raftlog.ops.local.node_reports import Reports

RESTART_PAUSE_S_FIRST: Final = 0.5
RESTART_PAUSE_S_MAX: Final = 10.0
DOUBLINGS_MAX: Final = 5
HEALTHY_AFTER_S: Final = 20.0  # After this time, earlier crashes of a node no longer count.
LOG_TAIL_BYTES: Final = 32 * 1024  # Enough for the stack of one thread.
# After a fatal signal, faulthandler writes the stack of each thread, that of the main thread last.
# Then it lists modules, which says nothing about the cause.
STACK_TOP: Final = re.compile(r"\(most recent call first\):\s+(File .*\S)")
STACKS_END: Final = "Extension modules:"
# The exit statuses of a node that was asked to stop, for example by `kill`. It has the last three
# if it was still loading.
STOPPED: Final = (0, 128 + signal.SIGINT, -signal.SIGINT, -signal.SIGTERM)


class NodeState(Enum):
    RUNNING = "running"
    WAITING = "restarting"
    STOPPED = "stopped"


class Event(NamedTuple):
    """Something that happened to a node."""

    kind: str  # starting, started, died, restarted, stopped, killed, hung
    node_id: int
    text: str
    is_from_outside: bool = False  # The node was stopped or killed, and did not fail by itself.


@dataclass(slots=True)
class NodeProcess:
    """The process of one node or client."""

    node_id: int
    address: str
    arguments: Sequence[str]
    log_path: Path
    state: NodeState = NodeState.STOPPED
    process: Process | None = None
    started_s: float = 0.0
    restart_s: float = 0.0
    restarts: int = 0
    crashes_in_a_row: int = 0
    python: str = sys.executable
    # It replaces `arguments` for a node that reports to this process. See
    # `node/server/supervised.py`.
    reporting_command: Sequence[str] = ()
    reports: Reports = field(default_factory=Reports)

    @property
    def pid(self) -> int | None:
        if self.process is None or self.state is not NodeState.RUNNING:
            return None
        return self.process.pid

    def command(self) -> Sequence[str]:
        return self.reporting_command or raftlog_command(*self.arguments, python=self.python)

    def start(self, *, now_s: float) -> None:
        """Start the process, its output appended to its log file."""
        self.process = start_process(
            self.command(),
            self.log_path,
            variables={LOCAL_CLUSTER_VARIABLE: "1"},
            pipes_output=bool(self.reporting_command),
        )
        self.reports = Reports()
        self.state = NodeState.RUNNING
        self.started_s = now_s

    def last_log_line(self) -> str:
        return last_line_of(self.log_path)


def last_line_of(log_path: Path) -> str:
    """Return the last line of a log that is not empty, or an empty string.

    If the log ends with the stacks of a fatal signal, return where the main thread was.
    """
    try:
        with log_path.open("rb") as log:
            log.seek(max(0, log.seek(0, os.SEEK_END) - LOG_TAIL_BYTES))
            tail = log.read().decode(errors="replace")
    except OSError:
        return ""
    line = tail.rstrip().rpartition("\n")[2].strip()
    if line.startswith(STACKS_END) and (places := STACK_TOP.findall(tail)):
        return f"the main thread was at {places[-1]}"
    return line.removeprefix("raftlog: ")


@dataclass(slots=True)
class Supervisor:
    """All nodes of a cluster. Call `tick` often; it never waits."""

    nodes: list[NodeProcess]
    clock: Callable[[], float] = time.monotonic
    silence_s_max: float = math.inf  # A node that has not reported for this long is killed.
    # Another thread calls this with a node's id at the moment when its process ends.
    on_end: Callable[[int], None] = lambda _node_id: None

    def start(self) -> None:
        for node in self.nodes:
            self._start(node)

    def _start(self, node: NodeProcess) -> None:
        node.start(now_s=self.clock())
        if node.reporting_command:
            assert node.process is not None
            node.reports.follow(node.process, self.clock, lambda: self.on_end(node.node_id))

    def tick(self) -> list[Event]:
        """Check for crashes, and restart nodes after a pause. Returns what happened.

        Raises ClientError if the last node has lost its directory.
        """
        happened: list[Event] = []
        now_s = self.clock()
        for node in self.nodes:
            if node.state is NodeState.RUNNING and node.process is not None:
                if (code := node.process.poll()) is not None:
                    happened.append(self._died(node, code, now_s=now_s))
                elif node.reports.wait:
                    text = f"node {node.node_id} is {node.reports.wait}"
                    node.reports.wait = ""
                    happened.append(Event("starting", node.node_id, text))
                elif node.reports.end_if_silent(
                    node.process, now_s=now_s, silence_s_max=self.silence_s_max
                ):
                    text = (
                        f"node {node.node_id} has not reported for {self.silence_s_max:.0f} s, "
                        f"and is killed; {node.log_path} shows where it hung"
                    )
                    happened.append(Event("hung", node.node_id, text))
            elif node.state is NodeState.WAITING and now_s >= node.restart_s:
                happened.append(self._restart(node, now_s=now_s))
        return happened

    def _restart(self, node: NodeProcess, *, now_s: float) -> Event:
        try:
            self._start(node)
        except OSError as error:  # For example, there is no room for its log.
            self._back_off(node, now_s=now_s)
            return Event("died", node.node_id, f"node {node.node_id} could not start ({error})")
        node.restarts += 1
        return Event("restarted", node.node_id, f"node {node.node_id} restarted")

    def _died(self, node: NodeProcess, code: int, *, now_s: float) -> Event:
        """Schedule the restart of a node with exponential backoff."""
        failure = node.reports.failure()
        if node.reports.has_lost_directory:
            return self._give_up(node, failure or "its directory was deleted, moved or replaced")

        # A stop by a signal does not count as a crash.
        if code in STOPPED:
            node.state = NodeState.WAITING
            node.restart_s = now_s + RESTART_PAUSE_S_FIRST
            return Event(
                "died",
                node.node_id,
                f"node {node.node_id} was stopped by a signal",
                is_from_outside=True,
            )

        if now_s - node.started_s >= HEALTHY_AFTER_S:
            node.crashes_in_a_row = 0
        if code < 0:
            cause = f"killed by {_signal_name(-code)}"
        elif code == KILLED_STATUS:
            cause = "killed"
        else:
            cause = f"exit status {code}"
        text = (
            f"node {node.node_id} ended ({cause}); last log line: "
            f"{failure or node.last_log_line() or '(none)'}"
        )
        self._back_off(node, now_s=now_s)
        return Event("died", node.node_id, text, is_from_outside=code == KILLED_STATUS)

    def _give_up(self, node: NodeProcess, failure: str) -> Event:
        """Leave a node without a directory stopped. Its path may belong to another cluster now."""
        node.state = NodeState.STOPPED
        text = f"node {node.node_id} has stopped, and is not started again: {failure}"
        if all(each.state is NodeState.STOPPED for each in self.nodes):
            raise lost_directory(text)
        return Event("died", node.node_id, text)

    def _back_off(self, node: NodeProcess, *, now_s: float) -> None:
        node.crashes_in_a_row += 1
        node.state = NodeState.WAITING
        doublings = min(node.crashes_in_a_row - 1, DOUBLINGS_MAX)
        node.restart_s = now_s + min(RESTART_PAUSE_S_MAX, RESTART_PAUSE_S_FIRST * 2**doublings)

    def stop(self, *, impatient: Callable[[], bool] = lambda: False) -> list[Event]:
        """Stop all nodes.

        Kill those that do not stop in time, or before `impatient()` is true. Return what happened.
        """
        running = [(node, node.process) for node in self.nodes if is_running(node.process)]
        killed = stop_processes((process for _, process in running), impatient=impatient)
        happened: list[Event] = []
        for node, process in running:
            if process in killed:
                text = f"node {node.node_id} did not stop in time and was killed"
                happened.append(Event("killed", node.node_id, text))
            elif process.returncode == FORCED_STATUS:
                text = f"node {node.node_id} could not be asked to stop and was killed"
                happened.append(Event("killed", node.node_id, text))
            elif process.returncode not in STOPPED:
                text = f"node {node.node_id} stopped with exit status {process.returncode}"
                happened.append(Event("stopped", node.node_id, text))
            node.state = NodeState.STOPPED
        return happened


def lost_directory(text: str) -> ClientError:
    """Return the error that ends a cluster without its directory.

    A service manager gets the exit status that prevents a restart, which would create an empty
    cluster at the same addresses.
    """
    return InvalidArgument(text) if service_manager.is_listening() else ClientError(text)


def _signal_name(number: int) -> str:
    try:
        return signal.Signals(number).name
    except ValueError:  # Most real-time signals have no name.
        return f"signal {number}"
