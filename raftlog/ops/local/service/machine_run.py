"""Runs the brokers of a machine as one service, each in a process of its own.

This process does for each node what the unit in `systemd_unit.py` lets systemd do for a single one.
It restarts a node that has crashed or hangs, without a limit, while the others continue. It does
not restart one that was stopped, or that has failed in a way that a restart can't fix.
"""

from __future__ import annotations

import logging
import math
import os
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from raftlog.base.config.variables import variable_of
from raftlog.base.system import service_manager
from raftlog.base.system.processes import Process, start_child
from raftlog.clients.children.processes import is_running, stop_processes
from raftlog.clients.connection.errors import InvalidArgument, file_errors
from raftlog.node.server.log_file import LogFile
from raftlog.node.server.run import EXIT_FAILED, EXIT_OK, EXIT_USAGE, set_up_logging
from raftlog.node.server.supervised import node_command
from raftlog.ops.local.files.machine_files import checked_configs, unusable_brokers
from raftlog.ops.local.files.node_files import OF_ONE_NODE, read_properties, why_unreadable
from raftlog.ops.local.node_reports import Reports, combined_state
from raftlog.ops.local.up.supervisor import STOPPED
from raftlog.ops.local.up.up import Stop

RESTART_PAUSE_S: Final = 5.0
TICK_S: Final = 0.25

logger = logging.getLogger(__name__)


@dataclass(slots=True)
class MachineNode:
    """One node of the machine.

    If it has no process, it is started at `start_s`. If it has an `exit_status`, it is not
    restarted.
    """

    node_id: int
    command: Sequence[str]
    process: Process | None = None
    reports: Reports = field(default_factory=Reports)
    start_s: float = -math.inf
    exit_status: int | None = None


@dataclass(slots=True)
class Machine:
    """All nodes of a machine. Call `tick` often, from the main thread; it never waits."""

    nodes: list[MachineNode]
    silence_s_max: float = math.inf  # A node that has not reported for this long is killed.
    clock: Callable[[], float] = time.monotonic

    @property
    def is_over(self) -> bool:
        return all(node.exit_status is not None for node in self.nodes)

    @property
    def has_started(self) -> bool:
        """True if a node has opened its logs, and no other one is still at its first attempt."""
        is_trying = any(
            node.process is not None and node.start_s == -math.inf and not node.reports.has_started
            for node in self.nodes
        )
        return not is_trying and any(node.reports.has_started for node in self.nodes)

    def state(self) -> str:
        return combined_state({node.node_id: node.reports.state for node in self.nodes})

    def tick(self) -> None:
        now_s = self.clock()
        for node in self.nodes:
            if node.process is None:
                if node.exit_status is None and now_s >= node.start_s:
                    self._start(node)
            elif (status := node.process.poll()) is not None:
                self._ended(node, status)
            elif node.reports.end_if_silent(
                node.process, now_s=now_s, silence_s_max=self.silence_s_max
            ):
                logger.error(
                    "node %d has not reported for %.0f s, and is killed",
                    node.node_id,
                    self.silence_s_max,
                )

    def _start(self, node: MachineNode) -> None:
        try:
            node.process = start_child(
                node.command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE
            )
        except OSError as error:
            self._retry(node, f"could not be started ({error.strerror})")
            return
        node.reports = Reports()
        node.reports.follow(node.process, self.clock)
        logger.info("node %d runs as process %d", node.node_id, node.process.pid)

    def _ended(self, node: MachineNode, status: int) -> None:
        node.process = None
        if status in STOPPED or status == EXIT_USAGE:
            node.exit_status = status
            node.reports = Reports("stopped" if status in STOPPED else "failed")
            logger.warning(
                "node %d has %s; it starts again only with the whole service",
                node.node_id,
                node.reports.state,
            )
        else:
            self._retry(node, f"has ended with status {status}")

    def _retry(self, node: MachineNode, problem: str) -> None:
        node.start_s = self.clock() + RESTART_PAUSE_S
        node.reports = Reports("restarting")
        logger.error(
            "node %d %s; it starts again in %.0f s", node.node_id, problem, RESTART_PAUSE_S
        )

    def stop(self, *, impatient: Callable[[], bool] = lambda: False) -> int:
        """Stop all nodes, however long that takes.

        Kill them when `impatient()` is true. Return the exit status of the service.
        """
        running = [node.process for node in self.nodes if is_running(node.process)]
        stop_processes(running, timeout_s=math.inf, impatient=impatient)
        if not running and any(node.exit_status == EXIT_USAGE for node in self.nodes):
            return EXIT_USAGE
        return EXIT_OK if all(process.returncode in STOPPED for process in running) else EXIT_FAILED


def run_machine(
    directory: Path, *, overrides: Mapping[str, str], log_path: Path | None, stop: Stop
) -> int:
    """Run the nodes in the directory of a machine until `stop.request()`, or until all have ended.

    Return the exit status. Raises ClientError.
    """
    for name in sorted(OF_ONE_NODE):
        if name in overrides or variable_of(name) in os.environ:
            source = f"--set {name}" if name in overrides else variable_of(name)
            raise InvalidArgument(
                f"{source} would apply to all brokers in {directory}: change it in the file of each"
            )
    configs = [config for config in checked_configs(directory) if why_unreadable(config) is None]
    nodes = [
        MachineNode(_node_id(config), node_command(config, overrides=overrides, log_path=log_path))
        for config in configs
    ]
    with file_errors(log_path or directory):
        set_up_logging(nodes[0].node_id, None if log_path is None else LogFile(log_path))
    machine = Machine(
        [*nodes, *_without_settings(directory)], silence_s_max=service_manager.watchdog_timeout_s()
    )
    try:
        is_announced = False
        while not (stop.requests_s or machine.is_over):
            machine.tick()
            if machine.has_started and not is_announced:
                is_announced = True
                service_manager.notify({"READY": "1"})
            service_manager.notify({"WATCHDOG": "1", "STATUS": machine.state()})
            time.sleep(TICK_S)
        service_manager.notify_stopping()
        return machine.stop(impatient=stop.is_impatient)
    finally:
        # They are still running only after an exception.
        stop_processes(node.process for node in nodes)


def _without_settings(directory: Path) -> list[MachineNode]:
    """Return a failed node for each folder whose settings are unreadable or missing."""
    unusable = unusable_brokers(directory)
    for number, problem in unusable.items():
        logger.error("node %d can't start: %s", number, problem)
    return [
        MachineNode(number, (), reports=Reports("failed"), exit_status=EXIT_USAGE)
        for number in unusable
    ]


def _node_id(config: Path) -> int:
    """Read the id of a node from its file. Raises ClientError."""
    text = read_properties(config).get("node.id", "").strip()
    if not text.isdecimal():
        raise InvalidArgument(f"{config}: setting 'node.id' must be a number, not {text!r}")
    return int(text)
