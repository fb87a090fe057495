"""Stops an appending sink or a stream if compaction has removed events of a captured table.

Such a job needs every event. Compaction keeps only the newest event of each row.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final

import pyarrow as pa
import pyarrow.compute as pc

from raftlog.base.ids import MIRROR_CAUGHT_UP_CONFIG, MIRROR_SOURCE_CONFIG
from raftlog.base.text.shell import shell_command
from raftlog.clients.admin.queries.configs import TOPIC, visible_configs
from raftlog.clients.connection.errors import ClientError, Unreachable
from raftlog.clients.records.captured.erasure import (
    HISTORY,
    POLICY,
    TOMBSTONES,
    event_configs,
)
from raftlog.pipelines.tables.changes.newer_records import has_captured_records
from raftlog.pipelines.tables.client import TableClient
from raftlog.pipelines.tables.scan import Chunk, Scanner, Topic

from .runtime.consent import Consent, Incident, event_of
from .runtime.work import PossibleLoss

CONFIGS: Final = (POLICY, HISTORY, TOMBSTONES, MIRROR_SOURCE_CONFIG, MIRROR_CAUGHT_UP_CONFIG)
CONFIGS_AGE_S_MAX: Final = 60.0


def first_ends_of(client: TableClient, topic: Topic) -> tuple[int, ...]:
    """Return the ends of the partitions, which a new job stores so that a restart knows them.

    They are left out if the topic is known not to be compacted.
    """
    with suppress(ClientError):  # The user may not see the configs.
        if "compact" not in client.topic_configs(topic.name).get(POLICY, ""):
            return ()
    return tuple(kept.stop for _, kept in sorted(topic.offsets.items()))


class EventGuard:
    """Looks at each chunk before a job takes it. The methods raise ClientError."""

    def __init__(self, client: TableClient, consent: Consent) -> None:
        self._client = client
        self._consent = consent
        self._accepted_ends: Mapping[tuple[str, int], int] = {}  # By topic id and partition.
        self._configs: Mapping[str, str] = {}
        self._configs_due_s = 0.0

    def missed(
        self, topic: Topic, scanner: Scanner, chunk: Chunk, first_ends: Sequence[int]
    ) -> str | None:
        """Return the problem if compaction has removed events at the offsets of the chunk.

        A new job begins with the events that are left, so nothing before `first_ends` is a loss.
        """
        for number, covered in sorted(chunk.offsets.items()):
            accepted_end = self._accepted_ends.get((str(topic.id), number), 0)
            first_end = first_ends[number] if number < len(first_ends) else 0
            start = max(covered.start, first_end, accepted_end)
            needed = range(start, covered.stop)
            if not needed or not scanner.is_compacted({number: needed}):
                continue
            raw = chunk.batch
            raw = raw.filter((pc.field("partition") == number) & (pc.field("offset") >= start))
            if self._may_be_compacted(topic, raw) and self._is_captured(topic, raw):
                command = shell_command(
                    "raftlog", "configs", "get", "topic", names=[topic.name, HISTORY]
                )
                return (
                    f"{topic.name}-{number}: compaction has removed events after offset {start} "
                    f"before they were read (`{command}` shows how long the topic keeps them)"
                )
        return None

    def accept(self, problem: str, advice: str, topic: Topic, offsets: Mapping[int, int]) -> None:
        """Raise PossibleLoss, unless the user has accepted the loss for a job at `offsets`.

        An acceptance covers the whole backlog, because the next attempt may notice another place.
        """
        event = event_of("compacted events", str(topic.id))
        ends = {(str(topic.id), number): each.stop for number, each in topic.offsets.items()}
        if not self._consent.accepts(Incident(event, sum(offsets.values()) + 1)):
            incident = Incident(event, sum(ends.values()))
            raise self._consent.with_id(incident, PossibleLoss(f"{problem}. {advice}"))
        self._accepted_ends = ends

    def _is_captured(self, topic: Topic, raw: pa.RecordBatch) -> bool:
        """Events tell by their headers, also without the right to read the definitions."""
        if has_captured_records(raw):
            return True
        try:
            return self._client.definitions.of(topic.name) is not None
        except Unreachable:
            raise
        except ClientError:
            return False

    def _may_be_compacted(self, topic: Topic, raw: pa.RecordBatch) -> bool:
        """False if the offsets without a record can only be those that a mirror has left out.

        In a mirror, each marker looks like compaction. So there the age of the records decides:
        the record that has replaced a removed one was old enough for compaction, too.
        """
        if time.monotonic() >= self._configs_due_s:
            found = visible_configs(self._client.brokers, TOPIC, [topic.name], CONFIGS)
            self._configs = found[topic.name]
            self._configs_due_s = time.monotonic() + CONFIGS_AGE_S_MAX
        if self._configs and not _was_mirrored(self._configs):
            return True
        configs = self._configs or event_configs({}, has_key=True)  # The user may not see them.
        if "compact" not in configs.get(POLICY, "") or not len(raw):
            return False
        kept_ms = int(configs.get(HISTORY, 0)) or int(configs.get(TOMBSTONES, 0))
        return bool(pc.min(raw["timestamp_ms"]).as_py() < time.time() * 1000 - kept_ms)


def _was_mirrored(configs: Mapping[str, str]) -> bool:
    """True for a mirror topic, also after its promotion."""
    return MIRROR_SOURCE_CONFIG in configs or int(configs.get(MIRROR_CAUGHT_UP_CONFIG, -1)) >= 0
