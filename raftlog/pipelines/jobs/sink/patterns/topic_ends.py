"""Finds the topics of a pattern, and where they end, with a few requests for all of them."""

from __future__ import annotations

import math
import time
from collections.abc import Collection, Mapping
from typing import Final, NamedTuple

from raftlog.base.codes import Code
from raftlog.base.ids import NO_UUID, TopicId
from raftlog.clients.connection.brokers import Leaders
from raftlog.clients.connection.errors import ClientError, Unreachable
from raftlog.clients.records.captured.definitions import Definition
from raftlog.pipelines.tables.client import TableClient

from ..destinations import matching

LIST_INTERVAL_S: Final = 5.0  # A new topic is noticed this soon.
DEFINITION_AGE_S_MAX: Final = 0.9


class TopicEnd(NamedTuple):
    """All that a sink follows. While it stays the same, the sink has nothing new to do."""

    id: TopicId
    offsets: Mapping[int, int]  # A partition whose leader does not answer is left out.
    definition: Definition | None


class TopicEnds:
    def __init__(self, client: TableClient, pattern: str, known: Collection[str]) -> None:
        """The `known` topics stay until the cluster says that they do not exist."""
        self._known = known
        self._client = client
        self._pattern = pattern
        self._ids: dict[str, TopicId] = {}
        self._leaders: Leaders = {}
        self._listed_s = -math.inf

    def read(self) -> dict[str, TopicEnd]:
        """Return the topics that the pattern has now. Raises ClientError."""
        if time.monotonic() - self._listed_s >= LIST_INTERVAL_S:
            ids, leaders = self._client.all_leaders()
            # The list also lacks the topics that the user may no longer see.
            if missing := [topic for topic in self._known if topic not in ids]:
                brokers = self._client.brokers
                ids |= {
                    each.name: NO_UUID
                    for each in brokers.retry(lambda: brokers.metadata(missing)).topics
                    if each.error_code == Code.TOPIC_AUTHORIZATION_FAILED
                }
            self._ids = {topic: ids[topic] for topic in matching(self._pattern, ids)}
            self._leaders = {key: node for key, node in leaders.items() if key.topic in self._ids}
            self._listed_s = time.monotonic()
        offsets: dict[str, dict[int, int]] = {topic: {} for topic in self._ids}
        found = self._client.committed_ends(self._leaders)
        if len(found) < len(self._leaders):
            self._listed_s = -math.inf  # A leader has changed, or a topic was deleted.
        for key, offset in found.items():
            offsets[key.topic][key.partition] = offset
        return {
            topic: TopicEnd(topic_id, offsets[topic], self._definition_of(topic))
            for topic, topic_id in self._ids.items()
        }

    def _definition_of(self, topic: str) -> Definition | None:
        try:
            return self._client.definitions.of(topic, age_s_max=DEFINITION_AGE_S_MAX)
        except Unreachable:
            raise
        except ClientError:
            return None  # The sink of this table reports it.
