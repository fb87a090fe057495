"""Collects log reports about partitions without a leader, and starts their unclean recovery.

A partition is examined when a report arrives, when the metadata changes, and when the wait for its
offline replicas times out. node/core/controller/recovery.py compares the logs and says when an
election is safe. The reports are only in memory, so brokers send them again to each new active
controller.

The proof that a log is complete can be lost in two cases, which then need an unclean election:

- The active controller fails again in the first seconds after a power loss.
- `min.insync.replicas` changes between a replica's restart and the fencing of its dead leader.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Generator, Iterable
from typing import Any, Final, NamedTuple

from raftlog.base.config.node import Settings
from raftlog.base.environment import Clock
from raftlog.base.errors import ErrorCode
from raftlog.base.ids import NO_NODE, LeaderEpoch, NodeId, TopicId, TopicPartition
from raftlog.base.protocol.log_ends import LogEnd
from raftlog.node.controller.decisions import Decisions
from raftlog.node.controller.timers import Timers
from raftlog.node.core.controller.brokers import check_broker_epoch
from raftlog.node.core.controller.recovery import (
    Candidates,
    Report,
    asked_partitions,
    decide_recoveries,
    is_restored,
    leaderless,
)
from raftlog.node.core.decision import ITEMS_PER_STEP, Deciding, Decision
from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata.image import MetadataDelta, MetadataImage

# An unclean ElectLeaders waits this long for the reports of running brokers.
REPORTS_WAIT_MS_MAX: Final = 5_000
REPORTS_POLL_MS: Final = 50

logger = logging.getLogger(__name__)


class _WaitStart(NamedTuple):
    """Since when a partition has had a replica that could lead, and in which leader epoch."""

    leader_epoch: LeaderEpoch
    time_ms: int


class Recovery:
    """The partitions without a leader.

    `begin` starts it when this controller becomes active.
    """

    def __init__(
        self, settings: Settings, clock: Clock, *, decisions: Decisions, timers: Timers
    ) -> None:
        self.reports: dict[tuple[TopicId, int], dict[NodeId, Report]] = {}
        self._settings = settings
        self._clock = clock
        self._decisions = decisions
        self._timers = timers
        # Partitions that may have lost their leader.
        self._changed: list[tuple[str, Iterable[int]]] = []
        # The value is None while the partition has no replica that could lead.
        self._leaderless: dict[TopicPartition, _WaitStart | None] = {}
        self._is_submitted = False  # A decision is waiting for its turn.
        self._due_ms: int | None = None

    def begin(self, image: MetadataImage) -> None:
        self.reports = {}
        self._leaderless = {}
        self._is_submitted = False
        self._due_ms = None
        self._changed = [(name, topic.partitions) for name, topic in image.topics.items()]
        self.check()

    def follow(self, delta: MetadataDelta) -> None:
        """Note what a committed entry has changed."""
        self._changed += delta.changed_partitions.items()
        if (
            delta.changed_partitions
            or delta.changed_brokers
            or delta.changed_configs
            or delta.deleted_topics
        ):
            self.check()

    def check(self) -> None:
        """Elect leaders where that is possible now."""
        if (
            (self._changed or self._leaderless)
            and not self._is_submitted
            and self._decisions.image is not None
        ):
            self._is_submitted = True
            self._decisions.submit_own(self._decide, at_once=False)

    def decide_report(
        self, image: MetadataImage, request: Any
    ) -> Deciding[r.MetadataRecord, dict[str, Any]]:
        """Store a broker's report, and elect leaders if it was the last one missing.

        Raises StaleBrokerEpoch.
        """
        check_broker_epoch(image, request.broker_id, request.broker_epoch)
        names = []
        for number, log in enumerate(request.logs, 1):
            name = TopicPartition(image.topic_names.get(log.topic_id) or "", log.partition_index)
            if leaderless(image, name):
                report = Report(
                    broker_epoch=request.broker_epoch,
                    leader_epoch=log.leader_epoch,
                    end=LogEnd(log.last_epoch, log.end_offset),
                    was_durable=log.was_durable,
                    is_doubtful=log.is_doubtful,
                    last_epochs=tuple((each.epoch, each.start_offset) for each in log.last_epochs),
                    high_watermark=log.high_watermark,
                )
                by_broker = self.reports.setdefault((log.topic_id, name.partition), {})
                by_broker[request.broker_id] = report
                self._leaderless.setdefault(name, None)
                names.append(name)
            if number % ITEMS_PER_STEP == 0:
                yield
        decision = yield from self._elect(image, names)
        return Decision(decision.records, {"error_code": ErrorCode.none})

    async def wait_for_reports(self, request: Any) -> None:
        """Wait a limited time for running brokers to report on the partitions of a request."""
        image = self._decisions.image
        if image is None:
            return
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(REPORTS_WAIT_MS_MAX / 1000):
                asked = (
                    TopicPartition(topic, index)
                    for topic, indexes in asked_partitions(image, request)
                    for index in indexes
                )
                for number, name in enumerate(asked, 1):
                    while self._awaits_reports(name):  # noqa: ASYNC110
                        await asyncio.sleep(REPORTS_POLL_MS / 1000)
                    if number % (10 * ITEMS_PER_STEP) == 0:
                        await asyncio.sleep(0)

    def _awaits_reports(self, name: TopicPartition) -> bool:
        image = self._decisions.image
        return (
            image is not None
            and leaderless(image, name)
            and Candidates(image, name, self.reports).awaits_reports
        )

    def _decide(self, image: MetadataImage) -> Deciding[r.MetadataRecord, None]:
        """Find the changed partitions that have no leader, then try to elect for all such."""
        self._is_submitted = False
        changed = self._changed
        self._changed = []
        number = 0
        for topic, indexes in changed:
            partitions = image.topics[topic].partitions if topic in image.topics else {}
            for index in sorted(indexes):
                if index in partitions and partitions[index].leader == NO_NODE:
                    self._leaderless.setdefault(TopicPartition(topic, index), None)
                number += 1
                if number % (10 * ITEMS_PER_STEP) == 0:
                    yield
        decision = yield from self._elect(image, list(self._leaderless))
        if not self._leaderless:
            self.reports.clear()
        return decision

    def _elect(
        self, image: MetadataImage, names: Iterable[TopicPartition]
    ) -> Deciding[r.MetadataRecord, None]:
        waited = yield from self._waited(image, names)
        decision = yield from decide_recoveries(
            image, self._settings, reports=self.reports, waited=waited
        )

        changes = [
            record for record in decision.records if isinstance(record, r.PartitionChangeRecord)
        ]
        restored_count = lossless_count = 0
        for change in changes:
            topic = image.topics[image.topic_names[change.topic_id]]
            if is_restored(topic.partitions[change.partition_id]):
                restored_count += 1
            elif change.is_lossless:
                lossless_count += 1
        if restored_count:
            logger.info("elected the first leaders of %d restored partitions", restored_count)
        if lossless_count:
            logger.info(
                "elected the most complete logs of %d durable partitions after a crash; "
                "the logs show that no committed record was lost",
                lossless_count,
            )
        count = len(changes) - restored_count - lossless_count
        if count:
            logger.warning(
                "no in-sync or eligible replica could lead %d partitions: "
                "elected the most complete logs",
                count,
            )
        return decision

    def _waited(
        self, image: MetadataImage, names: Iterable[TopicPartition]
    ) -> Generator[None, None, dict[TopicPartition, bool]]:
        """Return for each partition whether the wait for its offline replicas has timed out.

        The wait starts once a replica could lead. Partitions without such a replica are left out.
        """
        now_ms = self._clock.monotonic_ms()
        waited = {}
        for number, name in enumerate(names, 1):
            if number % ITEMS_PER_STEP == 0:
                yield
            if not leaderless(image, name):
                self._leaderless.pop(name, None)
                continue
            candidates = Candidates(image, name, self.reports)
            since = self._leaderless[name] if candidates.able else None
            if candidates.able:
                if since is None or since.leader_epoch != candidates.partition.leader_epoch:
                    since = _WaitStart(candidates.partition.leader_epoch, now_ms)
                due_ms = since.time_ms + self._settings.unclean_recovery_timeout_ms
                waited[name] = now_ms >= due_ms
                if now_ms < due_ms:
                    self._check_at(due_ms)
            self._leaderless[name] = since
        return waited

    def _check_at(self, due_ms: int) -> None:
        """Schedule a check, unless an earlier one is scheduled. That one schedules the next."""

        def due() -> None:
            if self._due_ms == due_ms:
                self._due_ms = None
                self.check()

        if self._due_ms is None or due_ms < self._due_ms:
            self._due_ms = due_ms
            self._timers.after(max(due_ms - self._clock.monotonic_ms(), 1), due)
