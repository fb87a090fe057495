"""Takes the brokers' reports of their links, and commits the changes that avoid broken ones."""

from __future__ import annotations

import asyncio
import logging
from typing import Any, Final

from raftlog.config.node import Settings
from raftlog.controller.decisions import Decisions
from raftlog.controller.fencing import Fencing
from raftlog.core.controller.broken_links import (
    LinkReports,
    ReportedLink,
    Topology,
    decide_avoid_links,
)
from raftlog.core.controller.brokers import check_broker_epoch
from raftlog.environment import Clock
from raftlog.errors import ErrorCode, NotController
from raftlog.ids import NodeId, Offset

# More brokers send more reports, and judging all of them takes longer.
JUDGE_PAUSE_MS_PER_BROKER: Final = 3

logger = logging.getLogger(__name__)


class BrokenLinks:
    """Acts on the reports. It needs no timer: brokers repeat them while a link is broken."""

    def __init__(
        self, settings: Settings, clock: Clock, *, decisions: Decisions, fencing: Fencing
    ) -> None:
        self._settings = settings
        self._clock = clock
        self._decisions = decisions
        self._fencing = fencing
        self.begin()

    def begin(self) -> None:
        """Forget all reports, because this controller becomes active."""
        self._reports = LinkReports()
        self._topology = Topology()
        self._judge_due_ms = 0
        self._decided_offset: Offset = -1  # The metadata to which `_topology` was last applied.
        self._deciding: asyncio.Future[None] | None = None

    def unfit_leaders(self) -> frozenset[NodeId]:
        return self._reports.unfit_leaders(now_ms=self._clock.monotonic_ms())

    def report(self, request: Any, *, committed_offset: Offset) -> dict[str, Any]:
        """Answer RaftlogReportLinks. Raises NotController, StaleBrokerEpoch."""
        image = self._decisions.image
        if image is None:
            raise NotController("this node is not the active controller")
        broker = check_broker_epoch(image, request.broker_id, request.broker_epoch)
        if request.has_outlived_a_cut:
            self._fencing.note_cut(broker)
        now_ms = self._clock.monotonic_ms()
        # A fenced broker follows no leader that must wait for it.
        links = [
            ReportedLink(broker.node_id, link.target_id, link.silent_ms, link.is_broken)
            for link in request.links
            if not broker.fenced
        ]
        self._reports.note(broker.node_id, links, now_ms=now_ms)
        if now_ms >= self._judge_due_ms:
            self._judge_due_ms = now_ms + JUDGE_PAUSE_MS_PER_BROKER * len(image.brokers)
            live = self._fencing.live_brokers(image)
            self._avoid(self._reports.judge(image, live, now_ms=now_ms), committed_offset)
        return {
            "error_code": ErrorCode.none,
            "metadata_offset": committed_offset,
            "session_timeout_ms": self._fencing.isolation_ms(broker),
            "must_rejoin": any(broker.node_id not in ends for ends in self._topology.broken),
        }

    def _avoid(self, topology: Topology, committed_offset: Offset) -> None:
        """Decide again if the links or the metadata have changed, as by a new topic."""
        is_busy = self._deciding is not None and not self._deciding.done()
        if is_busy or (topology, committed_offset) == (self._topology, self._decided_offset):
            return
        for source, target in sorted(topology.broken - self._topology.broken):
            logger.warning("broker %d can't reach broker %d, although both run", source, target)
        for node_id in sorted(topology.demoted - self._topology.demoted):
            logger.warning("broker %d hands over its partitions until its links work", node_id)
        self._topology = topology
        self._decided_offset = committed_offset
        if topology.broken:
            self._deciding = self._decisions.submit_own(
                lambda image: decide_avoid_links(image, topology, settings=self._settings),
                at_once=False,
            )
