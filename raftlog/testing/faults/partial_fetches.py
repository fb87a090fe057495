"""Saves a new librdkafka consumer a wait of `fetch.wait.max.ms`, which is 500 ms by default.

librdkafka looks up the offset of each partition in a separate request, and fetches as soon as it
has the first response. If that partition is empty, the fetch waits. The other partitions wait too,
because librdkafka sends one fetch at a time. The kit answers such a partial fetch at once, and the
next fetch has all partitions.
"""

from __future__ import annotations

from collections.abc import Awaitable
from typing import Final

from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.messages import decode_request, encode_request_body
from raftlog.node.network.connection import RequestContext, Response
from raftlog.testing.faults.requests import Handle

# The software names of librdkafka and its bindings begin like this.
LIBRDKAFKA: Final = ("librdkafka", "confluent-kafka-")


class PartialFetches:
    """Wraps the dispatcher of one connection."""

    def __init__(self, handle: Handle) -> None:
        self._handle = handle
        self._looked_up: set[TopicPartition] = set()  # Since the last fetch.

    def handle(self, context: RequestContext, body: memoryview) -> Response | Awaitable[Response]:
        """Handle any request."""
        software, _ = context.connection.software
        if context.api_key == ApiKey.LIST_OFFSETS and software.startswith(LIBRDKAFKA):
            request = decode_request(ApiKey.LIST_OFFSETS, context.api_version, body)
            self._looked_up.update(
                TopicPartition(topic.name, partition.partition_index)
                for topic in request.topics
                for partition in topic.partitions
            )
        elif context.api_key == ApiKey.FETCH and self._looked_up:
            body = self._without_wait_if_partial(context.api_version, body)
            self._looked_up.clear()
        return self._handle(context, body)

    def _without_wait_if_partial(self, version: int, body: memoryview) -> memoryview:
        request = decode_request(ApiKey.FETCH, version, body)
        is_partial = sum(len(topic.partitions) for topic in request.topics) < len(self._looked_up)
        # With a larger `fetch.min.bytes`, the program has asked to wait although records exist.
        if not is_partial or request.min_bytes > 1:
            return body
        request.max_wait = 0
        return memoryview(encode_request_body(ApiKey.FETCH, version, request))
