"""Produce v3-v13 (key 0), parsed and encoded by hand for speed.

Records are not copied. This is the request path, where each call costs time, so some functions are
long. `RepeatedRequest` and `RepeatedResponse` are templates for the produce fast path.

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
from raftlog.base.protocol.messages import encode_response_header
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
_RECORD_ERRORS_FROM: Final = 8
_LEADER_FROM: Final = 10
_LOG_START_FROM: Final = 5

_FLEXIBLE_HEADER: Final = Struct(">ib")  # Correlation id, no tagged fields.
_ACKS_TIMEOUT: Final = Struct(">hi")
# A partition in a response: the first five or four fields of `ProducedPartition`.
_PARTITION_V5: Final = Struct(">ihqqq")
_PARTITION_V3: Final = Struct(">ihqq")
# A placeholder for offsets in `RepeatedResponse`. Its bytes can't occur in a topic's name, and are
# practically impossible in a topic's id.
_MARK: Final = -0x0102030405060708
# A request begins with its API key, version and correlation id.
_HEADER_START: Final = Struct(">ii")
_NOTHING_MORE: Final = b"\x01\x00\x00"  # No record errors, no message, no tagged fields.


class ProduceRequest(NamedTuple):
    """A parsed produce request.

    `topics` has each topic (its id from v13 on) with its partitions. A partition is its index and
    its records, which are a view of the request.
    `records_at` has the position of each partition's records in the body.
    """

    transactional_id: str | None
    acks: int
    timeout_ms: int
    topics: list[tuple[Topic, list[tuple[int, memoryview | None]]]]
    records_at: Sequence[int] = ()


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
    records_at: list[int] = []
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
            records_at.append(offset)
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
    return ProduceRequest(transactional_id, acks, timeout_ms, topics, records_at)


def _parse_legacy(body: memoryview, _version: int) -> ProduceRequest:
    transactional_id, offset = read_string(body, 0)
    acks, timeout_ms = _ACKS_TIMEOUT.unpack_from(body, offset)
    topic_count, offset = read_size(body, offset + 6, flexible=False)
    partitions_left = PARTITIONS_PER_REQUEST_MAX
    topics = []
    records_at: list[int] = []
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
            records_at.append(offset)
            partitions.append((partition, body[offset : offset + size] if size >= 0 else None))
            offset += max(size, 0)
        topics.append((topic, partitions))
    return ProduceRequest(transactional_id, acks, timeout_ms, topics, records_at)


type FoundRecords = tuple[int, int, int]
"""A partition's index, and where its records begin and end in a request."""


class RepeatedRequest:
    """A template that recognizes produce requests which are like an earlier one.

    A client's next request often differs only in the correlation id, the partition indexes and the
    records. The template holds all other bytes. Finding the records by comparing these bytes takes
    a fifth of the instructions that parsing the header and the request takes.
    """

    __slots__ = (
        "_between",
        "_end",
        "_first_at",
        "_is_flexible",
        "_kind",
        "_start",
        "_unpack_start",
    )

    def __init__(
        self, frame: memoryview, body_offset: int, version: int, request: ProduceRequest
    ) -> None:
        """`frame` is the request with its header. Each partition must have records."""
        self._is_flexible = version >= FLEXIBLE_FROM
        self._kind = INT32.unpack_from(frame)[0]  # The API key and the version.
        between = []
        position = _HEADER_START.size
        all_partitions = [item for _, partitions in request.topics for item in partitions]
        for (_, records), records_at in zip(all_partitions, request.records_at, strict=True):
            assert records is not None
            start = body_offset + records_at
            index_at = start - self._size_bytes(len(records)) - INT32.size
            between.append(bytes(frame[position:index_at]))
            position = start + len(records)

        self._start, *self._between = between  # The bytes before each partition's index.
        self._end = bytes(frame[position:])
        # The position of the size field of the first partition's records.
        self._first_at = _HEADER_START.size + len(self._start) + INT32.size
        self._unpack_start = Struct(f">ii{len(self._start)}si").unpack_from

    def _size_bytes(self, size: int) -> int:
        """Return the length of the size field for records of `size` bytes."""
        if not self._is_flexible:
            return INT32.size
        encoded = bytearray()
        write_uvarint(encoded, size + 1)
        return len(encoded)

    def find_records(self, frame: bytes) -> tuple[int, list[FoundRecords]] | None:
        """Return the correlation id and the partitions of a request like this one.

        Return None if the request differs from the template in any constant byte.
        """
        try:
            kind, correlation_id, constant, index = self._unpack_start(frame)
            if kind != self._kind or constant != self._start:
                return None
            position = self._first_at
            between = self._between
            found: list[FoundRecords] = []
            while True:
                # Read the size of this partition's records. They begin at `start`.
                if self._is_flexible:
                    size = frame[position] - 1
                    start = position + 1
                    if size >= 0x7F:
                        # Most sizes take two bytes. Reading them inline saves 4 % of the
                        # instructions. The `- 1` cancels the first byte's continuation bit.
                        size += (frame[start] - 1) << 7
                        start += 1
                        if frame[start - 1] >= 0x80:
                            size, start = read_uvarint(frame, position)
                            size -= 1
                else:
                    size = INT32.unpack_from(frame, position)[0]
                    start = position + INT32.size
                if size < 0:
                    return None
                position = start + size
                found.append((index, start, position))

                # After the last partition, only the constant end may follow.
                if len(found) > len(between):
                    if frame[position:] == self._end and position <= len(frame):
                        return correlation_id, found
                    return None

                constant = between[len(found) - 1]
                if not frame.startswith(constant, position):
                    return None
                position += len(constant) + INT32.size
                index = INT32.unpack_from(frame, position - INT32.size)[0]
        except UNREADABLE:
            return None


class RepeatedResponse:
    """A template for the responses to repeated produce requests that have no errors.

    Only the correlation id, the indexes and the offsets differ from one response to the next.
    Packing them in one call takes 0.5 µs. Encoding a whole response takes 2.0 µs.
    """

    __slots__ = ("_constant", "_end", "_pack", "_size_bytes")

    def __init__(self, version: int, topics: Sequence[tuple[Topic, int]]) -> None:
        """Build the template. `topics` has each topic with the number of its partitions.

        `version` must be one whose responses have the log start offset.
        """
        assert version >= _LOG_START_FROM
        # Encode a response with placeholders, and split it at them to get the constant bytes.
        marked = ProducedPartition(0, 0, _MARK, _MARK, _MARK)
        content = encode_produce_response(
            version, 0, [(topic, [marked] * count) for topic, count in topics]
        )
        self._size_bytes = len(content)
        # The bytes before each partition's index, and after the last offsets.
        *self._constant, self._end = content[INT32.size :].split(_PARTITION_V5.pack(*marked[:5]))
        # For each partition: constant bytes, index, error code 0, base offset, log append time and
        # log start offset.
        partitions_format = "".join(f"{len(part)}si2xqqq" for part in self._constant)
        self._pack = Struct(f">ii{partitions_format}{len(self._end)}s").pack

    def encode(self, correlation_id: int, partitions: Sequence[tuple[int, int, int]]) -> bytes:
        """Return a frame with its length.

        `partitions` has the index, the base offset and the log start offset of each partition.
        """
        values: list[int | bytes] = [self._size_bytes, correlation_id]
        for constant, (index, base_offset, log_start_offset) in zip(
            self._constant, partitions, strict=True
        ):
            values += (constant, index, base_offset, -1, log_start_offset)
        return self._pack(*values, self._end)

    def encode_one(
        self, correlation_id: int, index: int, base_offset: int, log_start_offset: int
    ) -> bytes:
        """As `encode`, for a request with one partition."""
        return self._pack(
            self._size_bytes,
            correlation_id,
            self._constant[0],
            index,
            base_offset,
            -1,
            log_start_offset,
            self._end,
        )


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
    if version >= _RECORD_ERRORS_FROM:
        out += INT32.pack(len(produced.record_errors))
        for index, text in produced.record_errors:
            out += INT32.pack(index)
            write_string(out, text)
        write_string(out, produced.error_message)
