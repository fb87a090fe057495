"""Logs that retention can delete waiting jobs, or has deleted some."""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterable, Mapping
from typing import Final

from raftlog.base.ids import TopicPartition
from raftlog.base.text.display import counted
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.records.waiting_jobs import Unfinished, unfinished_in
from raftlog.pipelines.job_state.retention_risks import RetentionRisk, queue_risks

from . import logger

REMEMBERED_MAX: Final = 1000


class RetentionLog:
    """Logs each risk and each loss once."""

    def __init__(self) -> None:
        self._logged: deque[str] = deque(maxlen=REMEMBERED_MAX)

    def check(self, brokers: Brokers, group: str, later_topics: Collection[str]) -> None:
        """Check a queue's waiting and due topics. They need not exist. Raises ClientError."""
        left = unfinished_in(brokers, group, later_topics)
        self.report_losses(group, left)
        self.report_risks(queue_risks(brokers, group, {key.topic for key in left}))

    def report_risks(self, risks: Iterable[RetentionRisk]) -> None:
        for risk in risks:
            text = f"{risk.text}. {risk.advice}"
            if self._is_new(text):
                logger.warning("%s", text)

    def report_losses(self, group: str, left: Mapping[TopicPartition, Unfinished]) -> None:
        for key, each in left.items():
            if each.deleted_count and self._is_new(f"{key}@{each.start}"):
                logger.error(
                    "group %s has lost %s: retention or delete-records has deleted "
                    "%s before offset %d",
                    group,
                    counted(each.deleted_count, "delayed job"),
                    key,
                    each.start,
                )

    def _is_new(self, event: str) -> bool:
        if event in self._logged:
            return False
        self._logged.append(event)
        return True
