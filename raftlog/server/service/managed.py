"""Starts a node for a service manager or a container platform, and tells them how it is.

systemd counts the node as started when its logs and ports are open. It does not wait for the
quorum, which may need machines that boot later. Its watchdog watches the event loop from then until
the stop begins, so neither a long recovery nor a long flush ends the node.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from raftlog.ids import NO_NODE, TopicPartition
from raftlog.server.service import health
from raftlog.system import service_manager

if TYPE_CHECKING:
    from raftlog.environment import Environment
    from raftlog.server.node import Node

REPORT_INTERVAL_S: Final = 1.0
REPORTS_PER_TIMEOUT: Final = 4


@dataclass(frozen=True, kw_only=True)
class ServiceOptions:
    """The options of `raftlog start` that are not settings."""

    health_address: tuple[str, int] | None = None
    prepares: bool = False  # The node may prepare an empty volume, see volumes.py.
    new_cluster_at_ms: int | None = None
    notifies: bool = False  # A service manager that has started this process is told its state.
    notify: Callable[[Mapping[str, str]], None] = service_manager.notify  # Tells it.
    # Tells whether a signal has arrived before the node had its own handlers.
    was_stopped: Callable[[], bool] = lambda: False


class ManagedNode:
    """Call `start` instead of that of the node, `stopping` before the node is stopped, and `close`
    at the end.
    """

    def __init__(self, node: Node, environment: Environment, options: ServiceOptions) -> None:
        self.node = node
        self._environment = environment
        self.options = options
        self._phase: str | None = "waiting for its volume"  # None while the node runs.
        self._has_caught_up = False
        self._probes: asyncio.Server | None = None
        self._timer: asyncio.TimerHandle | None = None

    async def start(self) -> None:
        """Raises RaftlogError."""
        options = self.options
        cluster_id = None
        if options.health_address is not None:
            self._probes = await health.serve_probes(*options.health_address, self.state)
        if options.prepares:
            # This module is loaded before the settings are checked.
            from raftlog.server.service import volumes

            self._notify(STATUS=self.state())
            cluster_id = await volumes.wait_for_cluster_id(
                self.node.settings, self._environment, new_cluster_at_ms=options.new_cluster_at_ms
            )
        self._phase = "opening its logs"
        self._notify(STATUS=self.state())
        # Nodes that give up are restarted after ever longer pauses, so a majority of them might
        # never run at the same time.
        await self.node.start(
            cluster_id=cluster_id, waits_for_quorum=options.prepares or options.notifies
        )
        self._phase = None
        if options.notifies:
            self._notify(READY="1")
            self._report()

    def stopping(self) -> None:
        self._phase = "stopping"
        if self._timer is not None:
            self._timer.cancel()
        # A report that has crossed systemd's signal has restarted the watchdog.
        self._notify(STOPPING="1", STATUS=self._phase, WATCHDOG_USEC="0")

    def close(self) -> None:
        if self._probes is not None:
            self._probes.close()

    def state(self) -> str:
        """Return "ready", or what the node is doing instead.

        A node is ready for the first time when it has caught up, so that a rolling restart does not
        stop the next one before. Later it stays ready without a quorum: it still serves the
        partitions that it leads.
        """
        node = self.node
        if self._phase is not None:
            return self._phase
        if not node.is_ready or (
            not self._has_caught_up
            and node.controller is not None
            and node.controller.controller.leadership.leader_id == NO_NODE
        ):
            return "waiting for the quorum"
        if not self._has_caught_up and self._is_behind():
            return "catching up"
        self._has_caught_up = True
        broker = node.image.brokers.get(node.node_id)
        return (
            "fenced"
            if node.broker is not None and (broker is None or broker.fenced)
            else health.READY
        )

    def _is_behind(self) -> bool:
        """True if a replica here is not in sync, and can change that.

        One without a leader or a log may need the restart of another node.
        """
        node = self.node
        node_id = self.node.node_id
        if node.broker is None:
            return False
        return any(
            not node.broker.replicas.is_offline(TopicPartition(topic.name, index))
            for topic in node.image.topics.values()
            for index, state in topic.partitions.items()
            if node_id in state.replicas
            and node_id not in state.isr
            and node_id not in state.adding
            and state.leader != NO_NODE
        )

    def _report(self) -> None:
        self._notify(WATCHDOG="1", STATUS=self.state())
        interval_s = min(
            REPORT_INTERVAL_S, service_manager.watchdog_timeout_s() / REPORTS_PER_TIMEOUT
        )
        self._timer = asyncio.get_running_loop().call_later(interval_s, self._report)

    def _notify(self, **fields: str) -> None:
        if self.options.notifies:
            self.options.notify(fields)
