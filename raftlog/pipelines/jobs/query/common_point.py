"""Reads the tables of each capture up to one checkpoint, and all other tables to their ends."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import Final, NamedTuple

from raftlog.base.ids import CAPTURE_TOPIC_PREFIX, Offset, TopicPartition
from raftlog.clients.admin.queries.topics import partition_count_of
from raftlog.clients.connection.errors import NotAuthorized
from raftlog.clients.records.batch_fetcher.ranges import records_in
from raftlog.clients.records.captured.checkpoints import TableProgress
from raftlog.pipelines.tables.client import TableClient

from .live_table import LiveTable

CACHED_RANGES_MAX: Final = 4096


class Awaited(NamedTuple):
    """What a capture must still send."""

    capture: str
    what: str
    is_usual: bool = True  # True if a healthy pipeline often waits for it, but only briefly.


class CommonPoint:
    """All methods raise ClientError."""

    def __init__(self, client: TableClient, tables: Sequence[LiveTable]) -> None:
        self.progress: Mapping[str, TableProgress] = {}  # What the rows reflect, by topic.
        self._client = client
        self._tables = tables
        self._newest: Mapping[str, TableProgress] = {}
        # A topic that a mirror copies late may never have the newest checkpoint. It gets this one.
        self._unreached: Mapping[str, TableProgress] | None = None
        self._next_record = lru_cache(CACHED_RANGES_MAX)(self._find_next_record)

    def read(self, bytes_max: int) -> Awaited | None:
        """Read what is new. The rows may be used only if this returns None."""
        captured = [table.topic.name for table in self._tables if table.definition]
        progress: Mapping[str, TableProgress] = self._client.definitions.progress_of(captured)
        for table in self._tables:
            if progress.get(table.topic.name) != self._newest.get(table.topic.name):
                table.is_detached = False
        self._newest = progress
        bounded = [table for table in self._tables if table.has_checkpoints]
        for table in bounded:
            table.find_ends()
        if not all(_has_arrived(table, progress) for table in bounded):
            earlier = self._unreached
            if earlier and all(_has_arrived(table, earlier) for table in bounded):
                self._unreached = progress
                progress = earlier
            else:
                self._unreached = earlier or progress
        else:
            self._unreached = None

        awaited = None
        for table in self._tables:
            capture = table.capture
            if not self._read_table(table, progress, bytes_max):
                awaited = _transaction_in(table, table.capture or capture)
            bytes_max -= table.content.rows.size_bytes
        self.progress = progress
        for table in self._tables:
            if what := table.awaited:
                # With `awaited`, the snapshot may be complete, and only not read yet.
                return Awaited(table.capture, what, is_usual=awaited is not None)
        return awaited

    def detach(self, capture: str, *, waits_for_mirrors: bool) -> bool:
        """Stop waiting for a capture that is not in this cluster, until it sends something.

        Its tables are then read to their ends. Return True if that is new for any of them.
        """
        absent = [
            table
            for table in self._tables
            if table.has_checkpoints and table.capture == capture
            if (not waits_for_mirrors if table.is_mirror() else self._is_gone(capture))
        ]
        for table in absent:
            table.is_detached = True
        return bool(absent)

    def _is_gone(self, capture: str) -> bool:
        try:
            return not partition_count_of(self._client.brokers, CAPTURE_TOPIC_PREFIX + capture)
        except NotAuthorized:
            return False

    @property
    def held_back(self) -> Awaited | None:
        """The transaction whose first records are in a topic, but not in the rows."""
        for table in self._tables:
            if table.has_checkpoints and any(table.unread.values()):
                return _transaction_in(table, table.capture)
        return None

    def _read_table(
        self, table: LiveTable, progress: Mapping[str, TableProgress], bytes_max: int
    ) -> bool:
        """Return False if the table needs a later checkpoint."""
        if not table.has_checkpoints:
            table.refresh(bytes_max)
            return not table.has_checkpoints  # Its capture may just have been upgraded.
        ends = self._ends_of(table, progress)
        if ends is None:
            table.keeps_definition()  # The capture may have been removed or downgraded.
            return False
        return table.read_to(ends, bytes_max)

    def _ends_of(
        self, table: LiveTable, progress: Mapping[str, TableProgress]
    ) -> dict[int, Offset] | None:
        """Return a checkpoint's offsets, moved past markers and aborted records, which are no lag.

        Return None if the topic can't give the rows of that checkpoint.
        """
        if not _has_arrived(table, progress):
            return None
        topic = table.topic
        offsets = progress[topic.name].offsets or {}
        ends = {}
        for number, kept in topic.offsets.items():
            offset = offsets.get(number, 0)
            later = range(max(offset, kept.start), kept.stop)
            ends[number] = self._next_record(TopicPartition(topic.name, number), later)
            # A later TRUNCATE or snapshot may be why the earlier records were deleted.
            is_erased = kept.start >= max(offset, 1) and ends[number] < kept.stop
            if is_erased or ends[number] < table.position.offsets.get(number, 0):
                return None
        return ends

    def _find_next_record(self, key: TopicPartition, offsets: range) -> Offset:
        records = records_in(self._client.brokers, key, offsets)
        return next((record.offset for record in records), offsets.stop)


def why_no_common_point(tables: Sequence[LiveTable], *, is_view: bool) -> str | None:
    """Return a warning if the tables are not read at the end of one database transaction."""
    is_join = is_view and len(tables) > 1
    captures = sorted({table.capture for table in tables if table.has_checkpoints})
    reasons = []
    if is_join and len(captures) > 1:
        reasons.append(f"the captures {' and '.join(captures)} have no common point")
    for table in tables:
        if table.definition is None and (is_join or table.has_changes):
            reasons.append(f"no capture tells where transactions end in {table.topic.name}")
        elif table.is_detached:
            reasons.append(f"the capture {table.capture} is not in this cluster")
        elif table.is_followed and not table.has_checkpoints:
            reasons.append(f"the capture {table.capture} is of an earlier release")
    if not reasons:
        return None
    effect = (
        "the view may briefly show a part of a transaction"
        if is_view
        else "a record may miss a row that was committed just before it"
    )
    return f"{effect}: {'; '.join(dict.fromkeys(reasons))}"


def _has_arrived(table: LiveTable, progress: Mapping[str, TableProgress]) -> bool:
    """True if the topic reaches the checkpoint. A commit reaches its partitions one by one."""
    found = progress.get(table.topic.name)
    if found is None or found.offsets is None:
        return False
    kept = table.topic.offsets
    return all(end <= kept.get(number, range(0)).stop for number, end in found.offsets.items())


def _transaction_in(table: LiveTable, capture: str) -> Awaited:
    return Awaited(capture, f"the end of a transaction in {table.topic.name}")
