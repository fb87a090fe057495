"""The templates of produce requests agree with the parser and the encoder, for any layout."""

from __future__ import annotations

import random
import struct
import uuid

import pytest

from raftlog.base.protocol.batches import Record, encode_batch, sole_batch, validate
from raftlog.base.protocol.checksum import crc32c
from raftlog.base.protocol.frames import frame_prefix
from raftlog.base.protocol.headers import parse_request_header
from raftlog.base.protocol.messages import ApiKey, encode_request
from raftlog.base.protocol.produce import (
    ProducedPartition,
    encode_produce_response,
    parse_produce_request,
)
from raftlog.base.protocol.produce_templates import ProduceTemplate

VERSIONS = range(7, 14)
NAMES = ["t", "orders", "x" * 126, "y" * 127, "z" * 249, *(f"topic-{n}" for n in range(130))]
SIZES = (1, 126, 127, 128, 200, 16_382, 16_383, 40_000)  # Their varints have 1 to 3 bytes.


def topics_of(version):
    return [uuid.UUID(int=n + 1) for n in range(len(NAMES))] if version >= 13 else NAMES


def random_layout(rng, version):
    """Return topics with their partitions. Some counts need two bytes."""
    is_wide = rng.random() < 0.1
    topics = topics_of(version)
    return [
        (
            topic,
            [
                (rng.randrange(-1, 100_000), rng.randbytes(1 if count > 3 else rng.choice(SIZES)))
                for count in [1 if is_wide else rng.choice((1, 1, 2, 3, 127))]
                for _ in range(count)
            ],
        )
        for topic in (topics if is_wide else rng.sample(topics[:6], rng.randint(1, 4)))
    ]


def request_of(version, correlation_id, layout, transactional_id="id"):
    topics = [
        {
            "topic_id" if version >= 13 else "name": topic,
            "partition_data": [{"index": index, "records": records} for index, records in items],
        }
        for topic, items in layout
    ]
    fields = {
        "transactional_id": transactional_id,
        "acks": -1,
        "timeout": 1000,
        "topic_data": topics,
    }
    return encode_request(ApiKey.PRODUCE, version, correlation_id, "client", fields)


def template_of(version, transactional_id="id"):
    frame = request_of(version, 1, [], transactional_id)
    template = ProduceTemplate(frame, parse_request_header(frame).body_offset, version)
    for topic in topics_of(version):
        template.add(topic, None)
    return template


def found_in(template, frame):
    found = template.find_batches(frame, 1000)
    return found and (
        found[0],
        [(known.topic, index, frame[start:end]) for known, index, start, end in found[1]],
    )


def parsed(frame):
    header = parse_request_header(frame)
    request = parse_produce_request(memoryview(frame)[header.body_offset :], header.api_version)
    assert (header.client_id, request.acks, request.timeout_ms) == ("client", -1, 1000)
    return (
        header.correlation_id,
        [(topic, *item) for topic, items in request.topics for item in items],
    )


@pytest.mark.parametrize("transactional_id", [None, "id"])
@pytest.mark.parametrize("version", VERSIONS)
def test_any_layout_of_known_topics_is_found_and_answered(version, transactional_id):
    rng = random.Random(version)
    template = template_of(version, transactional_id)
    for number in range(40):
        layout = random_layout(rng, version)
        frame = request_of(version, number, layout, transactional_id)
        assert found_in(template, frame) == parsed(frame)

        _, batches = template.find_batches(frame, 1000)
        offsets = [(rng.getrandbits(60), rng.getrandbits(20)) for _ in batches]
        produced = (
            ProducedPartition(index, 0, first, -1, start)
            for (_, index, _, _), (first, start) in zip(batches, offsets, strict=True)
        )
        topics = [(topic, [next(produced) for _ in items]) for topic, items in layout]
        expected = encode_produce_response(version, number, topics)
        assert template.encode(number, batches, offsets) == frame_prefix([expected]) + expected
        assert template.encode_one(number, *batches[0][:2], *offsets[0]) == template.encode(
            number, batches[:1], offsets[:1]
        )


@pytest.mark.parametrize("version", VERSIONS)
def test_a_changed_request_is_refused_or_found_as_the_parser_finds_it(version):
    rng = random.Random(version)
    first, second = topics_of(version)[:2]
    frame = request_of(version, 1, [(first, [(0, b"a"), (1, b"b" * 130)]), (second, [(2, b"c")])])
    template = template_of(version)
    for place in range(len(frame)):
        for _ in range(8):
            changed = bytearray(frame)
            changed[place] ^= 1 << rng.randrange(8)
            found = found_in(template, bytes(changed))
            assert found is None or found == parsed(bytes(changed)) != parsed(frame)
    assert all(template.find_batches(frame[:end], 1000) is None for end in range(len(frame)))
    assert template.find_batches(frame + b"\0", 1000) is None


@pytest.mark.parametrize("version", VERSIONS)
def test_an_unusual_request_is_left_to_the_parser(version):
    known = topics_of(version)[0]
    unknown = uuid.UUID(int=999) if version >= 13 else "other"
    too_many = [(known, [(0, b"a"), (1, b"b")]), (known, [(2, b"c")])]
    for layout in ([], [(known, [])], [(known, [(0, None)])], [(unknown, [(0, b"a")])], too_many):
        assert template_of(version).find_batches(request_of(version, 1, layout), 2) is None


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
