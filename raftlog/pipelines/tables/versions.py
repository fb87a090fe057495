"""Keeps a job from taking each version of a row for a row of its own."""

from __future__ import annotations

from collections.abc import Callable

import pyarrow as pa
import pyarrow.compute as pc

from raftlog.base.ids import WINDOW_HEADER
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import InvalidArgument
from raftlog.clients.records.record_reader.reader import Events
from raftlog.pipelines.job_state.results import has_versions, is_copy

from .scan import Topic, count_of


class VersionsGuard:
    """Refuses the target of a window or a view. The methods raise ClientError."""

    def __init__(self, brokers: Brokers, advice_for: Callable[[str], str]) -> None:
        self._brokers = brokers
        self._advice_for = advice_for
        self._has_seen_topic = False
        self._is_copy = False

    def check_topic(self, topic: Topic, events: Events) -> None:
        """Look at the newest records, before the job creates or continues its result."""
        if self._has_seen_topic or not count_of(topic.offsets):
            return
        if has_versions(self._brokers, topic.name, topic.offsets, events):
            raise self._refusal(topic.name)
        self._has_seen_topic = True

    def check_records(self, topic: str, raw: pa.RecordBatch) -> None:
        """Look at records before the job takes them. Its source may be empty at the start."""
        names = raw["headers"].flatten().field("key")
        if self._is_copy or not pc.equal(names, WINDOW_HEADER).true_count:
            return
        if not is_copy(self._brokers, topic):
            raise self._refusal(topic)
        self._is_copy = True

    def _refusal(self, topic: str) -> InvalidArgument:
        return InvalidArgument(
            f"{topic} has a record for each version of a query's rows, so a row would count "
            f"several times. {self._advice_for(topic)}"
        )
