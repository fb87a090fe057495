"""Logs the producers that send malformed batches, without filling the log."""

from __future__ import annotations

import logging
from typing import Final, NamedTuple

from raftlog.base.errors import MalformedBatch
from raftlog.base.ids import TopicName, TopicPartition
from raftlog.node.network.connection import RequestContext

CLIENTS_MAX: Final = 1000  # Beyond it, the one with the oldest malformed batch is forgotten.
LOGGED_TOPICS_MAX: Final = 20  # For each client.
CLIENT_ID_LENGTH_MAX: Final = 200

logger = logging.getLogger(__name__)


class _Client(NamedTuple):
    """What stays the same when a producer connects again."""

    host: str
    client_id: str


class MalformedBatchWarnings:
    """The warnings of one broker, until it stops."""

    def __init__(self) -> None:
        self._logged_topics: dict[_Client, set[TopicName]] = {}

    def warn(self, context: RequestContext, name: TopicPartition, error: MalformedBatch) -> None:
        """Log a refused batch, once for each client and topic."""
        client = _Client(context.client_host, (context.client_id or "")[:CLIENT_ID_LENGTH_MAX])
        topics = self._logged_topics.pop(client, set())
        self._logged_topics[client] = topics
        if len(self._logged_topics) > CLIENTS_MAX:
            del self._logged_topics[next(iter(self._logged_topics))]
        if name.topic in topics or len(topics) >= LOGGED_TOPICS_MAX:
            return
        topics.add(name.topic)
        logger.warning(
            "refused a malformed batch for %s from client %r (%s at %s): %s. Fix or upgrade this "
            "producer",
            name,
            client.client_id,
            context.principal,
            context.connection.peer,
            error,
        )
