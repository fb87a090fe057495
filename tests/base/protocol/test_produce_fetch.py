"""The specialized codecs of Produce and Fetch, compared byte by byte with the schemas.

Every version is tested in both directions.
"""

from __future__ import annotations

import random
import uuid
from collections import Counter
from typing import Any
from unittest import mock

import pytest
from kio_messages import kio_bytes, message

from raftlog.base.protocol import fetch, headers, messages, produce
from raftlog.base.protocol.messages import MalformedFrame
from raftlog.base.protocol.schemas import Fields, api_message
from tests.compiling import needs_source

INSTANCES_PER_VERSION = 40


def generated(api_key: int, version: int, seed: int, *, is_request: bool) -> tuple[Fields, bytes]:
    """Return a random message as decoded fields and as bytes, which kio reads and writes the same
    way.
    """
    schema = api_message(api_key, is_request).version(version)
    out = bytearray()
    schema.write(out, message(schema, random.Random(f"{api_key} {version} {seed} {is_request}")))
    body = bytes(out)
    assert kio_bytes(api_key, version, body, is_request=is_request) == body
    if is_request:
        return messages.decode_request(api_key, version, body), body
    return messages.decode_response_body(api_key, version, body), body


def topic_of(fields: Fields, version: int, by_name: str) -> Any:
    return fields.topic_id if version >= 13 else getattr(fields, by_name)


def pair(fields: Fields, first: str, second: str) -> tuple[int, int]:
    return (getattr(fields, first), getattr(fields, second))


@pytest.mark.parametrize("version", range(3, 14))
def test_produce_request(version: int) -> None:
    for seed in range(INSTANCES_PER_VERSION):
        fields, body = generated(0, version, seed, is_request=True)
        request = produce.parse_produce_request(memoryview(body), version)
        assert (request.transactional_id, request.acks, request.timeout_ms) == (
            fields.transactional_id,
            fields.acks,
            fields.timeout,
        ), seed
        parsed = [
            (topic, [(index, None if r is None else bytes(r)) for index, r in partitions])
            for topic, partitions in request.topics
        ]
        expected = [
            (topic_of(t, version, "name"), [(p.index, p.records) for p in t.partition_data])
            for t in fields.topic_data
        ]
        assert parsed == expected, seed


@pytest.mark.parametrize("version", range(3, 14))
def test_produce_response(version: int) -> None:
    for seed in range(INSTANCES_PER_VERSION):
        fields, body = generated(0, version, seed, is_request=False)
        topics = []
        for topic in fields.responses:
            partitions = [
                produce.ProducedPartition(
                    item.index,
                    item.error_code,
                    item.base_offset,
                    item.log_append_time,
                    item.log_start_offset,
                    item.error_message if version >= 8 else "dropped",
                    [
                        produce.RecordError(e.batch_index, e.batch_index_error_message)
                        for e in item.record_errors
                    ],
                    pair(item.current_leader, "leader_id", "leader_epoch")
                    if version >= 10
                    else (5, 6),
                )
                for item in topic.partition_responses
            ]
            topics.append((topic_of(topic, version, "name"), partitions))
        endpoints = (
            [(e.node_id, e.host, e.port, e.rack) for e in fields.node_endpoints]
            if version >= 10
            else [(1, "h", 2, None)]
        )
        frame = produce.encode_produce_response(
            version, 9, topics, throttle_ms=fields.throttle_time, node_endpoints=endpoints
        )
        assert frame == headers.encode_response_header(0, version, 9) + body, seed


def asked(topic: Any, fields: Fields) -> fetch.FetchTarget:
    return fetch.FetchTarget(
        topic,
        fields.partition,
        fields.fetch_offset,
        fields.partition_max_bytes,
        fields.current_leader_epoch,
        fields.last_fetched_epoch,
        fields.log_start_offset,
        fields.replica_directory_id,
        fields.high_watermark,
    )


@pytest.mark.parametrize("version", range(4, 19))
def test_fetch_request(version: int) -> None:
    for seed in range(INSTANCES_PER_VERSION):
        fields, body = generated(1, version, seed, is_request=True)
        request = fetch.parse_fetch_request(memoryview(body), version)
        state = (
            (fields.replica_state.replica_id, fields.replica_state.replica_epoch)
            if version >= 15
            else (fields.replica_id, -1)
        )
        expected = fetch.FetchRequest(
            wait_ms_max=fields.max_wait,
            size_bytes_min=fields.min_bytes,
            topics=[
                (topic, [asked(topic, p) for p in t.partitions])
                for t in fields.topics
                for topic in [topic_of(t, version, "topic")]
            ],
            size_bytes_max=fields.max_bytes,
            isolation_level=fields.isolation_level,
            replica_id=state[0],
            replica_epoch=state[1],
            session_id=fields.session_id if version >= 7 else 0,
            session_epoch=fields.session_epoch if version >= 7 else -1,
            forgotten=[
                (topic_of(t, version, "topic"), t.partitions) for t in fields.forgotten_topics_data
            ],
            rack_id=fields.rack_id if version >= 11 else "",
            cluster_id=fields.cluster_id if version >= 12 else None,
        )
        assert request == expected, seed


def answered(fields: Fields, version: int) -> fetch.FetchedPartition:
    tagged = version >= 12
    aborted = fields.aborted_transactions
    return fetch.FetchedPartition(
        fields.partition_index,
        fields.error_code,
        fields.high_watermark,
        fields.last_stable_offset,
        fields.log_start_offset,
        fields.records or b"",
        None if aborted is None else [(a.producer_id, a.first_offset) for a in aborted],
        fields.preferred_read_replica,
        pair(fields.diverging_epoch, "epoch", "end_offset") if tagged else None,
        pair(fields.current_leader, "leader_id", "leader_epoch") if tagged else None,
        pair(fields.snapshot_id, "end_offset", "epoch") if tagged else None,
    )


@pytest.mark.parametrize("version", range(4, 19))
def test_fetch_response(version: int) -> None:
    for seed in range(INSTANCES_PER_VERSION):
        schema = api_message(1, False).version(version)
        values = message(schema, random.Random(f"1 {version} {seed} False"))
        for topic in values["responses"]:
            for item in topic["partitions"]:
                item["records"] = item["records"] or b""  # We never send null records.
        out = bytearray()
        schema.write(out, values)
        body = bytes(out)
        assert kio_bytes(1, version, body, is_request=False) == body
        fields = messages.decode_response_body(1, version, body)
        topics = [
            (topic_of(t, version, "topic"), [answered(p, version) for p in t.partitions])
            for t in fields.responses
        ]
        endpoints = (
            [(e.node_id, e.host, e.port, e.rack) for e in fields.node_endpoints]
            if version >= 16
            else [(1, "h", 2, None)]
        )
        buffers = fetch.encode_fetch_response(
            version,
            9,
            topics,
            throttle_ms=fields.throttle_time,
            error_code=fields.error_code if version >= 7 else 0,
            session_id=fields.session_id if version >= 7 else 0,
            node_endpoints=endpoints,
        )
        assert b"".join(buffers) == headers.encode_response_header(1, version, 9) + body, seed
        if version < 13:  # Brokers fetch from each other in newer versions.
            continue
        again = fetch.parse_fetch_response(memoryview(body))
        assert (again.error_code, again.session_id) == (fields.error_code, fields.session_id)
        none = (-1, -1)
        for (topic, parsed), (expected_topic, expected) in zip(again.topics, topics, strict=True):
            assert topic == expected_topic
            for got, wanted in zip(parsed, expected, strict=True):
                assert got._replace(records=bytes(got.records))[:8] == wanted[:8], seed
                assert tuple(value or none for value in got[8:]) == tuple(
                    value or none for value in wanted[8:]
                ), seed


def test_large_records_are_not_copied() -> None:
    records = memoryview(bytearray(fetch.RECORDS_COPIED_BYTES_MAX + 1))
    buffers = fetch.encode_fetch_response(
        17, 1, [("t", [fetch.FetchedPartition(0, 0, records=records)])]
    )
    assert any(buffer is records for buffer in buffers)


def test_records_of_a_produce_request_are_views_of_it() -> None:
    fields = {
        "acks": 1,
        "timeout": 5,
        "topic_data": [{"name": "t", "partition_data": [{"index": 3, "records": b"abc"}]}],
    }
    body = bytearray(messages.encode_request_body(0, 9, fields))
    records = produce.parse_produce_request(memoryview(body), 9).topics[0][1][0][1]
    assert records is not None
    body[body.index(b"abc")] = ord("x")
    assert bytes(records) == b"xbc"


@pytest.mark.parametrize(
    ("api_key", "versions"), [(0, (3, 8, 9, 13)), (1, (4, 7, 11, 12, 18))], ids=["produce", "fetch"]
)
def test_incomplete_messages_are_malformed_and_extra_bytes_are_ignored(
    api_key: int, versions: tuple[int, ...]
) -> None:
    parse = produce.parse_produce_request if api_key == 0 else fetch.parse_fetch_request
    for version in versions:
        _, body = generated(api_key, version, 3, is_request=True)
        for cut in range(0, len(body), 1 + len(body) // 400):
            with pytest.raises(MalformedFrame):
                parse(memoryview(body)[:cut], version)
        assert parse(memoryview(body + b"\0"), version) == parse(memoryview(body), version)


def test_random_bytes_are_malformed_or_parsed() -> None:
    refused: Counter[object] = Counter()
    for seed in range(2000):
        rng = random.Random(seed)
        body = memoryview(rng.randbytes(rng.randrange(120)))
        for parse, *version in (
            (fetch.parse_fetch_response,),
            (produce.parse_produce_request, rng.randint(3, 13)),
            (fetch.parse_fetch_request, rng.randint(4, 18)),
        ):
            try:
                parse(body, *version)
            except MalformedFrame:
                refused[parse] += 1
            except Exception as error:
                raise AssertionError(f"seed {seed}") from error
    assert len(refused) == 3, "few random bytes are a message"
    assert min(refused.values()) > 1600, "few random bytes are a message"


@pytest.mark.parametrize("version", [3, 9, 13], ids="version={}".format)
@needs_source
def test_the_number_of_partitions_in_produce_is_limited(version: int) -> None:
    def body(topics: int, partitions: int) -> memoryview:
        named = {"topic_id": uuid.UUID(int=5)} if version >= 13 else {"name": "t"}
        data = [{**named, "partition_data": [{"index": 0, "records": None}] * partitions}] * topics
        return memoryview(
            messages.encode_request_body(
                0, version, {"transactional_id": None, "acks": 1, "timeout": 1, "topic_data": data}
            )
        )

    with mock.patch.object(produce, "PARTITIONS_PER_REQUEST_MAX", 20):
        assert len(produce.parse_produce_request(body(2, 9), version).topics) == 2
        for topics, partitions in ((2, 11), (1, 21), (21, 0)):
            with pytest.raises(MalformedFrame, match="at most"):
                produce.parse_produce_request(body(topics, partitions), version)


@pytest.mark.parametrize("version", [4, 12, 17], ids="version={}".format)
@needs_source
def test_the_number_of_partitions_in_fetch_is_limited(version: int) -> None:
    def body(topics: int, partitions: int, forgotten: int = 0) -> memoryview:
        topic = {"topic_id": uuid.UUID(int=5)} if version >= 13 else {"topic": "t"}
        asked = [{**topic, "partitions": [{"partition": 0}] * partitions}] * topics
        left = [{**topic, "partitions": [0] * forgotten}] if forgotten else []
        return memoryview(
            messages.encode_request_body(
                1, version, {"topics": asked, "forgotten_topics_data": left}
            )
        )

    with mock.patch.object(fetch, "PARTITIONS_PER_REQUEST_MAX", 20):
        assert len(fetch.parse_fetch_request(body(2, 10), version).topics) == 2
        for case in ((2, 11), (1, 21), (21, 0), *(((1, 1, 21),) if version >= 7 else ())):
            with pytest.raises(MalformedFrame, match="at most"):
                fetch.parse_fetch_request(body(*case), version)
