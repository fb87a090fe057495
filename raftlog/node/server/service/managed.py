"""Starts a node for a service manager or a container platform, and reports its state to them.

systemd counts the node as started when its logs and ports are open. It does not wait for the
quorum, which may need machines that boot later. Its watchdog watches the event loop from then until
the stop begins, so neither a long recovery nor a long flush ends the node.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from raftlog.base.ids import NO_NODE, TopicPartition
from raftlog.base.system import service_manager
from raftlog.base.system.garbage import long_lived_objects
from raftlog.node.server.service import health
from raftlog.node.storage.disk.spare_space import why_no_room

if TYPE_CHECKING:
    from raftlog.base.environment import Environment
    from raftlog.node.server.node import Node

REPORT_INTERVAL_S: Final = 1.0
REPORTS_PER_TIMEOUT: Final = 4
ROOM_POLL_S: Final = 1.0

logger = logging.getLogger(__name__)


@dataclass(frozen=True, kw_only=True)
class ServiceOptions:
    """The options of `raftlog start` that are not settings."""

    health_address: tuple[str, int] | None = None
    prepares: bool = False  # The node may prepare an empty volume, see volumes.py.
    new_cluster_at_ms: int | None = None
    notifies: bool = False  # A service manager that has started this process is told its state.
    notify: Callable[[Mapping[str, str]], None] = service_manager.notify  # Sends that state.
    on_failure: Callable[[str], None] = lambda _reason: None  # Told why the node ends.
    on_lost_directory: Callable[[], None] = lambda: None  # Called if that is why the node ends.
    on_wait: Callable[[str], None] = lambda _reason: None  # Told why the start waits for room.
    # Tells whether a signal has arrived before the node had its own handlers.
    was_stopped: Callable[[], bool] = lambda: False


class ManagedNode:
    """A node that reports its state to a service manager and to health probes.

    Call `start` instead of `Node.start`, `stopping` before the node is stopped, and `close` at the
    end.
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
        """Serve the probes, wait for the volume if necessary, and start the node.

        Raises RaftlogError.
        """
        options = self.options
        cluster_id = None
        if options.health_address is not None:
            self._probes = await health.serve_probes(*options.health_address, self.state)
        if options.prepares:
            # Imported here because it is slow to import, and `managed` is loaded before the
            # settings are checked.
            from raftlog.node.server.service import volumes

            self._notify(STATUS=self.state())
            cluster_id = await volumes.wait_for_cluster_id(
                self.node.settings, self._environment, new_cluster_at_ms=options.new_cluster_at_ms
            )
        await self._wait_for_room()
        self._phase = "opening its logs"
        self._notify(STATUS=self.state())
        # A managed node waits for the quorum without a limit. If it exited, it would be restarted
        # with exponential backoff, and a majority might never run at the same time.
        with long_lived_objects():
            await self.node.start(
                cluster_id=cluster_id, waits_for_quorum=options.prepares or options.notifies
            )
        self._phase = None
        if options.notifies:
            self._notify(READY="1")
            self._report()

    async def _wait_for_room(self) -> None:
        """Wait while the one directory that every start needs is full."""
        directory = self.node.settings.metadata_directory
        problem = why_no_room(directory)
        if problem is None:
            return
        self._phase = f"waiting for free space or inodes in {directory}"
        self._notify(STATUS=self.state())
        reason = f"{self._phase} ({problem}); see `raftlog docs failed-disk`"
        self.options.on_wait(reason)
        logger.warning("%s", reason)
        while why_no_room(directory):  # noqa: ASYNC110 - no event tells of free space
            await asyncio.sleep(ROOM_POLL_S)
        # The first line may have had no room.
        logger.warning("%s has room again (before: %s); starting", directory, problem)

    def stopping(self) -> None:
        self._phase = "stopping"
        self.node.check_directories()
        if self.node.has_lost_directory:
            self.options.on_lost_directory()
        if self._timer is not None:
            self._timer.cancel()
        # Disable the watchdog explicitly: a report that was sent at the same time as systemd's stop
        # signal has restarted it.
        self._notify(STOPPING="1", STATUS=self._phase, WATCHDOG_USEC="0")

    def close(self) -> None:
        if self._probes is not None:
            self._probes.close()

    def state(self) -> str:
        """Return "ready", or what the node is doing instead.

        A node first becomes ready when it has caught up, so that a rolling restart does not stop
        the next node too early. After that it stays ready without a quorum, because it still serves
        the partitions that it leads.
        """
        node = self.node
        if self._phase is not None:
            return self._phase
        if not node.is_ready or (not self._has_caught_up and self._lacks_quorum_leader()):
            return "waiting for the quorum"
        if not self._has_caught_up and self._is_behind():
            return "catching up"
        self._has_caught_up = True
        broker = node.image.brokers.get(node.node_id)
        if node.broker is not None and (broker is None or broker.fenced):
            return "fenced"
        return health.READY

    def _lacks_quorum_leader(self) -> bool:
        """True if this node is a controller that knows no leader of the quorum."""
        role = self.node.controller
        return role is not None and role.controller.leadership.leader_id == NO_NODE

    def _is_behind(self) -> bool:
        """True if a replica on this node is outside the ISR and is able to catch up.

        A replica without a leader or a log does not count: it may need the restart of another node.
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
