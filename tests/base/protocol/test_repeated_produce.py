"""Produce requests that are like an earlier one, and their responses."""

from __future__ import annotations

import random
import struct
import uuid
from typing import Any

import pytest

from raftlog.base.protocol.batches import Record, encode_batch, sole_batch, validate
from raftlog.base.protocol.checksum import crc32c
from raftlog.base.protocol.frames import frame_prefix
from raftlog.base.protocol.messages import ApiKey, encode_request, parse_request_header
from raftlog.base.protocol.produce import (
    ProducedPartition,
    RepeatedRequest,
    RepeatedResponse,
    encode_produce_response,
    parse_produce_request,
)

TOPIC_ID = uuid.UUID(int=77)
VERSIONS = range(7, 14)


def request_of(version: int, correlation_id: int, sizes: list[int], first_index: int = 0) -> bytes:
    """Return a request with two topics. They have a batch of each size, in turns."""
    batches = [encode_batch([Record(0, 1, None, b"x" * size)]) for size in sizes]
    topics: list[Any] = []
    for number in range(2):
        name = (
            {"topic_id": uuid.UUID(int=number + 1)}
            if version >= 13
            else {"name": f"topic-{number}"}
        )
        partitions = [
            {"index": index, "records": records}
            for index, records in enumerate(batches[number::2], first_index)
        ]
        topics.append({**name, "partition_data": partitions})
    fields = {"transactional_id": None, "acks": -1, "timeout": 1000, "topic_data": topics}
    return encode_request(ApiKey.PRODUCE, version, correlation_id, "client", fields)


def remembered(frame: bytes, version: int) -> RepeatedRequest:
    offset = parse_request_header(frame).body_offset
    return RepeatedRequest(
        memoryview(frame),
        offset,
        version,
        parse_produce_request(memoryview(frame)[offset:], version),
    )


def found_in(repeated: RepeatedRequest, frame: bytes) -> tuple[int, list[tuple[int, bytes]]] | None:
    found = repeated.find_records(frame)
    return found and (found[0], [(index, frame[start:end]) for index, start, end in found[1]])


@pytest.mark.parametrize("batches", [1, 3], ids="batches={}".format)
@pytest.mark.parametrize("version", VERSIONS)
def test_finds_what_the_parser_finds(version: int, batches: int) -> None:
    rng = random.Random(version)
    repeated = remembered(request_of(version, 1, [5] * batches), version)
    for number in range(50):
        sizes = [rng.choice((0, 50, 60, 70, 200, 16_300, 16_400, 40_000)) for _ in range(batches)]
        frame = request_of(version, number, sizes, first_index=rng.randrange(-1, 100_000))
        body = memoryview(frame)[parse_request_header(frame).body_offset :]
        assert found_in(repeated, frame) == (
            number,
            [item for _, items in parse_produce_request(body, version).topics for item in items],
        )


@pytest.mark.parametrize("version", VERSIONS)
def test_a_request_with_another_constant_byte_is_not_taken(version: int) -> None:
    rng = random.Random(version)
    frame = request_of(version, 1, [30, 200, 30])
    repeated = remembered(frame, version)
    before = found_in(repeated, frame)
    assert before is not None
    for _ in range(300):
        changed = bytearray(frame)
        changed[rng.randrange(len(frame))] ^= 1 << rng.randrange(8)
        found = found_in(repeated, bytes(changed))
        if found is not None:  # The change is in the correlation id, in an index or in the records.
            assert found != before
            assert [len(records) for _, records in found[1]] == [
                len(records) for _, records in before[1]
            ]
    assert all(repeated.find_records(frame[:end]) is None for end in range(len(frame)))
    assert repeated.find_records(frame + b"\0") is None


@pytest.mark.parametrize("version", VERSIONS)
def test_the_response_is_the_encoder_s(version: int) -> None:
    topic: Any = TOPIC_ID if version >= 13 else "orders"
    outcomes = [(4, 10, 0), (2, 2**40, 7), (9, 0, 0)]
    produced = [ProducedPartition(index, 0, first, -1, start) for index, first, start in outcomes]
    expected = encode_produce_response(version, 123, [(topic, produced[:2]), (topic, produced[2:])])
    assert (
        RepeatedResponse(version, [(topic, 2), (topic, 1)]).encode(123, outcomes)
        == frame_prefix([expected]) + expected
    )
    expected = encode_produce_response(version, 123, [(topic, produced[1:2])])
    assert (
        RepeatedResponse(version, [(topic, 1)]).encode_one(123, *outcomes[1])
        == frame_prefix([expected]) + expected
    )


def test_a_sole_batch_is_one_that_validate_accepts() -> None:
    rng = random.Random(5)
    batch = encode_batch(
        [Record(0, 1, b"k", b"value")] * 3, producer_id=7, producer_epoch=0, base_sequence=4
    )
    for _ in range(500):
        changed = bytearray(batch)
        changed[rng.randrange(len(batch))] ^= 1 << rng.randrange(8)
        if rng.random() < 0.5:  # Only the content of the header counts, not the CRC.
            struct.pack_into(">I", changed, 17, crc32c(memoryview(changed)[21:]))
        if rng.random() < 0.1:
            changed += batch
        try:
            headers = validate(changed, batch_bytes_max=1 << 20)
        except Exception:
            headers = []
        assert sole_batch(b"ab" + changed + b"c", 2, 2 + len(changed)) == (
            (headers[0], changed[21:]) if len(headers) == 1 else None
        )
