"""An empty partition does not hold up the other partitions of a new librdkafka consumer."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.messages import decode_request, encode_request_body
from raftlog.testing.faults.partial_fetches import PartialFetches

VERSION = 4  # Both APIs have it.


@pytest.mark.parametrize(
    ("software", "looked_up", "min_bytes", "first_wait_ms"),
    [
        ("confluent-kafka-python", [0, 1], 1, 0),
        ("librdkafka", [0, 1], 1, 0),
        ("librdkafka", [0, 0], 1, 500),
        ("librdkafka", [], 1, 500),
        ("librdkafka", [0, 1], 1000, 500),
        ("sarama", [0, 1], 1, 500),
    ],
)
def test_only_the_first_partial_fetch_does_not_wait(
    software: str, looked_up: list[int], min_bytes: int, first_wait_ms: int
) -> None:
    handled: list[Any] = []
    fetches = PartialFetches(
        lambda context, body: handled.append(decode_request(context.api_key, VERSION, body))
    )

    def send(api_key: ApiKey, **fields: Any) -> Any:
        connection = SimpleNamespace(software=(software, "1"))
        context: Any = SimpleNamespace(connection=connection, api_key=api_key, api_version=VERSION)
        body = encode_request_body(api_key, VERSION, {"replica_id": -1, **fields})
        fetches.handle(context, memoryview(body))
        return handled.pop()

    for index in looked_up:
        lookup = {"name": "orders", "partitions": [{"partition_index": index, "timestamp": -2}]}
        send(ApiKey.LIST_OFFSETS, isolation_level=0, topics=[lookup])
    partition = {"partition": 0, "fetch_offset": 7, "partition_max_bytes": 1000}
    topics = [{"topic": "orders", "partitions": [partition]}]
    for wait_ms in (first_wait_ms, 500):
        fetch = send(ApiKey.FETCH, max_wait=500, min_bytes=min_bytes, topics=topics)
        assert fetch.max_wait == wait_ms
        assert fetch.topics[0].partitions[0].fetch_offset == 7
