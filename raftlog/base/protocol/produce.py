"""Produce v3-v13 (key 0), parsed and encoded by hand for speed.

Records are not copied. This is the request path, where each call costs time, so some functions are
long. produce_templates.py has what the fast path uses instead.

With one partition, parsing takes 1.8 µs and encoding 2.0 µs. By the schemas it would be 5.3 µs and
3.3 µs.
Source: https://kafka.apache.org/protocol#The_Messages_Produce, KIP-467, KIP-951, KIP-516.
"""

from __future__ import annotations

import uuid
from collections.abc import Sequence
from struct import Struct
from typing import Final, NamedTuple

from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.frames import MalformedFrame, malformed
from raftlog.base.protocol.headers import encode_response_header
from raftlog.base.protocol.primitives import (
    INT32,
    UNREADABLE,
    encode_node_endpoints,
    read_compact_string,
    read_size,
    read_string,
    read_topic,
    read_uvarint,
    skip_tagged_fields,
    write_compact_string,
    write_size,
    write_string,
    write_tagged_fields,
    write_topic,
    write_uvarint,
)

type Topic = str | uuid.UUID
type NodeEndpoint = tuple[int, str, int, str | None]  # node id, host, port, rack

# A topic without partitions counts as one. Each takes microseconds on the event loop.
PARTITIONS_PER_REQUEST_MAX: Final = 200_000
# Longer than a slow flush, and than the 2 s after which a follower that has vanished is fenced.
ACKS_1_WAIT_MS_MIN: Final = 3000
FLEXIBLE_FROM: Final = 9
TOPIC_IDS_FROM: Final = 13
RECORD_ERRORS_FROM: Final = 8
_LEADER_FROM: Final = 10
_LOG_START_FROM: Final = 5

_FLEXIBLE_HEADER: Final = Struct(">ib")  # Correlation id, no tagged fields.
_ACKS_TIMEOUT: Final = Struct(">hi")
# A partition in a response: the first five or four fields of `ProducedPartition`.
_PARTITION_V5: Final = Struct(">ihqqq")
_PARTITION_V3: Final = Struct(">ihqq")
_NOTHING_MORE: Final = b"\x01\x00\x00"  # No record errors, no message, no tagged fields.


class ProduceRequest(NamedTuple):
    """A parsed produce request.

    `topics` has each topic (its id from v13 on) with its partitions. A partition is its index and
    its records, which are a view of the request.
    """

    transactional_id: str | None
    acks: int
    timeout_ms: int
    topics: list[tuple[Topic, list[tuple[int, memoryview | None]]]]

    @property
    def batch_count(self) -> int:
        return sum([len(partitions) for _, partitions in self.topics])


def wait_limit_ms(request: ProduceRequest) -> int:
    """Return how long the batches of a request may wait for the disk and for the followers.

    Kafka ignores the timeout of a request with acks=1, so its client may send any value, even 0.
    """
    if request.acks == 1 and request.timeout_ms < ACKS_1_WAIT_MS_MIN:
        return ACKS_1_WAIT_MS_MIN
    return request.timeout_ms


class RecordError(NamedTuple):
    """An invalid record of a batch (KIP-467)."""

    record_index: int
    message: str | None


class ProducedPartition(NamedTuple):
    """One partition of the response.

    After an error its offsets are -1. `leader` has the id and epoch of the right leader.
    """

    partition: int
    error_code: int
    base_offset: int = -1
    log_append_time_ms: int = -1
    log_start_offset: int = -1
    error_message: str | None = None
    record_errors: Sequence[RecordError] = ()
    leader: tuple[int, int] | None = None


def parse_produce_request(body: memoryview, version: int) -> ProduceRequest:
    """Parse a request without its header. Its records are views of `body`. Raises MalformedFrame.

    Bytes after its end are ignored, as in Kafka.
    """
    try:
        return (_parse_flexible if version >= FLEXIBLE_FROM else _parse_legacy)(body, version)
    except UNREADABLE as error:
        raise malformed(f"Produce v{version}", error) from None


def _parse_flexible(body: memoryview, version: int) -> ProduceRequest:
    # Nearly all lengths have one byte. Reading them inline, without read_uvarint, saves 0.7 µs per
    # request. Each count and size in this format is one more than its value; 0 means null.
    by_id = version >= TOPIC_IDS_FROM
    transactional_id, offset = (None, 1) if body[0] == 0 else read_compact_string(body, 0)
    acks, timeout_ms = _ACKS_TIMEOUT.unpack_from(body, offset)
    topic_count, offset = read_uvarint(body, offset + 6)
    topics = []
    partitions_left = PARTITIONS_PER_REQUEST_MAX
    size_of_body = len(body)

    for _ in range(topic_count - 1):
        topic, offset = read_topic(body, offset, by_id=by_id, flexible=True)
        partition_count = body[offset]
        offset += 1
        if partition_count >= 0x80:
            partition_count, offset = read_uvarint(body, offset - 1)
        partitions_left -= max(partition_count, 1)
        if partitions_left < 0:
            raise MalformedFrame(
                f"a produce request may have {PARTITIONS_PER_REQUEST_MAX} partitions at most"
            )
        partitions: list[tuple[int, memoryview | None]] = []
        for _ in range(partition_count - 1):
            partition = INT32.unpack_from(body, offset)[0]
            size, offset = read_uvarint(body, offset + 4)
            end = offset + size - 1
            if end >= size_of_body:  # At least one byte of tagged fields must follow.
                raise IndexError
            if size:
                partitions.append((partition, body[offset:end]))
                offset = end
            else:
                partitions.append((partition, None))
            offset = offset + 1 if body[offset] == 0 else skip_tagged_fields(body, offset)
        topics.append((topic, partitions))
        offset = offset + 1 if body[offset] == 0 else skip_tagged_fields(body, offset)

    # The result is not needed. The call raises an error if the request is cut off.
    skip_tagged_fields(body, offset)
    return ProduceRequest(transactional_id, acks, timeout_ms, topics)


def _parse_legacy(body: memoryview, _version: int) -> ProduceRequest:
    transactional_id, offset = read_string(body, 0)
    acks, timeout_ms = _ACKS_TIMEOUT.unpack_from(body, offset)
    topic_count, offset = read_size(body, offset + 6, flexible=False)
    partitions_left = PARTITIONS_PER_REQUEST_MAX
    topics = []
    for _ in range(topic_count):
        topic, offset = read_topic(body, offset, by_id=False, flexible=False)
        partition_count, offset = read_size(body, offset, flexible=False)
        partitions_left -= max(partition_count, 1)
        if partitions_left < 0:
            raise MalformedFrame(
                f"a produce request may have {PARTITIONS_PER_REQUEST_MAX} partitions at most"
            )
        partitions: list[tuple[int, memoryview | None]] = []
        for _ in range(partition_count):
            partition = INT32.unpack_from(body, offset)[0]
            size, offset = read_size(body, offset + 4, flexible=False)
            if offset + size > len(body):
                raise IndexError
            partitions.append((partition, body[offset : offset + size] if size >= 0 else None))
            offset += max(size, 0)
        topics.append((topic, partitions))
    return ProduceRequest(transactional_id, acks, timeout_ms, topics)


def encode_produce_response(
    version: int,
    correlation_id: int,
    topics: Sequence[tuple[Topic, Sequence[ProducedPartition]]],
    *,
    throttle_ms: int = 0,
    node_endpoints: Sequence[NodeEndpoint] = (),
) -> bytes:
    """Encode a response frame without its length. Endpoints and leaders are left out before v10."""
    if version < FLEXIBLE_FROM:
        return _encode_legacy(version, correlation_id, topics, throttle_ms=throttle_ms)
    out = bytearray(_FLEXIBLE_HEADER.pack(correlation_id, 0))
    write_uvarint(out, len(topics) + 1)
    for topic, partitions in topics:
        write_topic(out, topic, flexible=True)
        write_uvarint(out, len(partitions) + 1)
        for partition in partitions:
            _encode_partition_flexible(out, version, partition)
        out.append(0)
    out += INT32.pack(throttle_ms)
    if node_endpoints and version >= _LEADER_FROM:
        write_tagged_fields(out, {0: encode_node_endpoints(list(node_endpoints))})
    else:
        out.append(0)
    return bytes(out)


def _encode_legacy(
    version: int,
    correlation_id: int,
    topics: Sequence[tuple[Topic, Sequence[ProducedPartition]]],
    *,
    throttle_ms: int,
) -> bytes:
    out = bytearray(encode_response_header(ApiKey.PRODUCE, version, correlation_id))
    write_size(out, len(topics), flexible=False)
    for topic, partitions in topics:
        write_topic(out, topic, flexible=False)
        write_size(out, len(partitions), flexible=False)
        for partition in partitions:
            _encode_partition_legacy(out, version, partition)
    out += INT32.pack(throttle_ms)
    return bytes(out)


def _encode_partition_flexible(out: bytearray, version: int, produced: ProducedPartition) -> None:
    (
        partition,
        error_code,
        base_offset,
        log_append_time_ms,
        log_start_offset,
        message,
        record_errors,
        leader,
    ) = produced
    out += _PARTITION_V5.pack(
        partition, error_code, base_offset, log_append_time_ms, log_start_offset
    )
    if message is None and leader is None and not record_errors:
        out += _NOTHING_MORE
        return
    write_size(out, len(record_errors), flexible=True)
    for index, text in record_errors:
        out += INT32.pack(index)
        write_compact_string(out, text)
        out.append(0)
    write_compact_string(out, message)
    if leader is not None and leader != (-1, -1) and version >= _LEADER_FROM:
        write_tagged_fields(out, {0: encode_pair(*leader)})
    else:
        out.append(0)


def encode_pair(leader_id: int, leader_epoch: int) -> bytes:
    """Encode the tagged CurrentLeader of a response."""
    return INT32.pack(leader_id) + INT32.pack(leader_epoch) + b"\0"


def _encode_partition_legacy(out: bytearray, version: int, produced: ProducedPartition) -> None:
    if version >= _LOG_START_FROM:
        out += _PARTITION_V5.pack(*produced[:5])
    else:
        out += _PARTITION_V3.pack(*produced[:4])
    if version >= RECORD_ERRORS_FROM:
        out += INT32.pack(len(produced.record_errors))
        for index, text in produced.record_errors:
            out += INT32.pack(index)
            write_string(out, text)
        write_string(out, produced.error_message)
