"""Passes the brokers' reports to the judge, and commits its verdicts.

node/core/controller/judge.py has the rule, and node/core/controller/demotion.py its consequences.
"""

from __future__ import annotations

import asyncio
import logging
from typing import Any, Final

from raftlog.base.config.node import Settings
from raftlog.base.environment import Clock
from raftlog.base.errors import ErrorCode, NotController
from raftlog.base.ids import NodeId, Offset
from raftlog.node.controller.decisions import Decisions
from raftlog.node.controller.fencing import Fencing
from raftlog.node.core.controller.brokers import check_broker_epoch
from raftlog.node.core.controller.demotion import decide_demotions
from raftlog.node.core.controller.judge import Judge, Verdict
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.core.progress import DiskFacts, Report, ReportedLink, Route, Wait

# More brokers send more reports, and judging all of them takes longer.
JUDGE_PAUSE_MS_PER_BROKER: Final = 3

logger = logging.getLogger(__name__)


class Faults:
    """Acts on the reports. It needs no timer: brokers repeat them while something is wrong."""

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
        self._judge = Judge(
            lag_ms_max=self._settings.replica_lag_time_max_ms,
            demotes_slow=self._settings.slow_broker_demotion_enable,
        )
        self._verdict = Verdict()
        self._judge_due_ms = 0
        self._decided_offset: Offset = -1  # The metadata to which `_verdict` was last applied.
        self._deciding: asyncio.Future[None] | None = None

    def unfit_leaders(self) -> frozenset[NodeId]:
        return self._judge.unfit_leaders(now_ms=self._clock.monotonic_ms())

    def are_all_full(self, image: MetadataImage) -> bool:
        """True if each live broker has a full disk."""
        brokers = image.brokers.values()
        return all(self._judge.is_full(each.node_id) for each in brokers if not each.fenced)

    def note_heartbeat(self, request: Any, *, committed: MetadataImage) -> bool:
        """Note how far a broker has read the metadata. Return True if it should send reports."""
        broker = committed.brokers.get(request.broker_id)
        if broker is None or broker.epoch != request.broker_epoch:
            return False
        if broker.fenced:
            self._judge.forget(broker.node_id)
            return False
        self._note_metadata(broker.node_id, request.current_metadata_offset + 1, committed)
        return self._judge.wants_reports(broker)

    def _note_metadata(self, node_id: NodeId, offset: Offset, committed: MetadataImage) -> None:
        now_ms = self._clock.monotonic_ms()
        self._judge.note_metadata(
            node_id, offset=offset, committed_offset=committed.offset, now_ms=now_ms
        )

    def report(self, request: Any, *, committed: MetadataImage) -> dict[str, Any]:
        """Answer RaftlogReportLinks. Raises NotController, StaleBrokerEpoch."""
        image = self._decisions.image
        if image is None:
            raise NotController("this node is not the active controller")
        broker = check_broker_epoch(image, request.broker_id, request.broker_epoch)
        node_id = broker.node_id
        if request.has_outlived_a_cut:
            self._fencing.note_cut(broker)

        now_ms = self._clock.monotonic_ms()
        if broker.fenced:
            self._judge.forget(node_id)  # It follows no leader that must wait for it.
        else:
            self._judge.note_report(node_id, _report_of(request, now_ms))
            if request.metadata_offset >= 0:
                self._note_metadata(node_id, request.metadata_offset, committed)
        if now_ms >= self._judge_due_ms:
            self._judge_due_ms = now_ms + JUDGE_PAUSE_MS_PER_BROKER * len(image.brokers)
            live = self._fencing.live_brokers(image)
            self._apply(self._judge.judge(image, live, now_ms=now_ms), image, committed.offset)
        # If a link between two other brokers is broken, the ISRs need this broker.
        must_rejoin = any(node_id not in ends for ends in self._verdict.broken)
        return {
            "error_code": ErrorCode.none,
            "metadata_offset": committed.offset,
            "session_timeout_ms": self._fencing.isolation_ms(broker),
            "must_rejoin": must_rejoin,
            "must_isolate": self._judge.must_isolate(
                committed, node_id, leading_count=request.leading_count
            ),
        }

    def _apply(self, verdict: Verdict, image: MetadataImage, committed_offset: Offset) -> None:
        """Decide again if the verdict or the metadata have changed, as by a new topic."""
        is_busy = self._deciding is not None and not self._deciding.done()
        if is_busy or (verdict, committed_offset) == (self._verdict, self._decided_offset):
            return
        self._log_changes(verdict, image)
        self._verdict = verdict
        self._decided_offset = committed_offset
        had_faults = any(image.brokers[node_id].faults for node_id in verdict.live)
        if verdict.broken or verdict.faults or had_faults:
            self._deciding = self._decisions.submit_own(
                lambda image: decide_demotions(image, verdict, settings=self._settings),
                at_once=False,
            )

    def _log_changes(self, verdict: Verdict, image: MetadataImage) -> None:
        for source, target in sorted(verdict.broken - self._verdict.broken):
            logger.warning("broker %d can't reach broker %d, although both run", source, target)
        for node_id in sorted(verdict.demoted_for_links - self._verdict.demoted_for_links):
            logger.warning("broker %d hands over its partitions until its links work", node_id)
        for node_id in sorted(verdict.live):
            before = image.brokers[node_id].faults
            after = verdict.faults.get(node_id, ())
            if set(after) - set(before):
                kinds = ", ".join(fault.kind for fault in after)
                logger.warning(
                    "broker %d has a fault (%s): its leaderships move where that is possible. "
                    "Run `raftlog doctor`",
                    node_id,
                    kinds,
                )
            elif before and not after:
                logger.info("broker %d may rejoin the ISRs, and lead again", node_id)


def _report_of(request: Any, now_ms: int) -> Report:
    links = [
        ReportedLink(request.broker_id, link.target_id, link.silent_ms, link.is_broken)
        for link in request.links
    ]
    disks = [
        DiskFacts._make(getattr(disk, name) for name in DiskFacts._fields) for disk in request.disks
    ]
    waits = list(map(_wait_of, request.waits))
    probes = list(map(_wait_of, request.probes))
    return Report(now_ms, links, disks, waits, probes, request.is_overloaded)


def _wait_of(wait: Any) -> Wait:
    route = Route._make(getattr(wait, name) for name in Route._fields)
    return Wait(route, wait.mean_ms, wait.is_slow, wait.load_bytes_per_s)
