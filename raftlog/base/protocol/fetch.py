"""Fetch v4-v18 (key 1), parsed and encoded by hand for speed.

Large records are not copied. This is the request path, where each call costs time. So some
functions are long, and some read a tuple by index. `tuple.__new__` is 0.3 µs faster than the
constructor of a NamedTuple.

With 300 partitions, parsing a request takes 0.13 ms and encoding a response 0.22 ms.
Source: https://kafka.apache.org/protocol#The_Messages_Fetch, KIP-74, KIP-227, KIP-320, KIP-516,
KIP-595, KIP-903, KIP-951.
"""

from __future__ import annotations

import uuid
from collections.abc import Generator, Iterator, Sequence
from struct import Struct
from typing import Final, NamedTuple

from raftlog.base.environment import Buffer, FileRange, Records
from raftlog.base.ids import NO_UUID
from raftlog.base.protocol.frames import MalformedFrame, malformed
from raftlog.base.protocol.primitives import (
    INT32,
    INT64,
    UNREADABLE,
    encode_node_endpoints,
    read_compact_string,
    read_size,
    read_string,
    read_tagged_fields,
    read_topic,
    read_uvarint,
    skip_tagged_fields,
    uuid_of,
    write_size,
    write_tagged_fields,
    write_topic,
    write_uvarint,
)
from raftlog.base.protocol.produce import NodeEndpoint, encode_pair

type Topic = str | uuid.UUID

FLEXIBLE_FROM: Final = 12
# A topic without partitions counts as one. Parsing one takes 0.4 µs.
PARTITIONS_PER_REQUEST_MAX: Final = 1_000_000
# A request has the consumer's rack, a response the replica to read from (KIP-392).
RACKS_FROM: Final = 11
TOPIC_IDS_FROM: Final = 13
ENDPOINTS_FROM: Final = 16
# In a request, this value means that the follower does not report its high watermark (KIP-1166).
HIGH_WATERMARK_UNKNOWN: Final = (1 << 63) - 1
# Smaller records are copied into the response. This is cheaper than one more buffer.
RECORDS_COPIED_BYTES_MAX: Final = 1024
TOPICS_PER_STEP: Final = 16
PARTITIONS_PER_STEP: Final = 50
_SESSIONS_FROM: Final = 7
_REPLICA_STATE_FROM: Final = 15

_REQUEST: Final = Struct(">iiib")  # Max wait, min bytes, max bytes, isolation level.
_SESSION: Final = Struct(">ii")  # Session id, session epoch.
_REPLICA_STATE: Final = Struct(">iq")  # Replica id, broker epoch.
# A partition in a request, from the version in the name on.
_REQUESTED_V4: Final = Struct(">iqi")
_REQUESTED_V5: Final = Struct(">iqqi")
_REQUESTED_V9: Final = Struct(">iiqqi")
_unpack_requested: Final = Struct(">iiqiqiB").unpack_from  # From v12 on, with its count of tags.
_REQUESTED_V12_BYTES: Final = 32  # Without that count.
_RESPONSE: Final = Struct(">hi")  # Error code, session id.
# A partition in a response: the first four or five fields of `FetchedPartition`.
_FETCHED_V4: Final = Struct(">ihqq")
_FETCHED_V5: Final = Struct(">ihqqq")
# The same from v12 on, then the size of a null or empty list of aborted transactions, and the
# preferred read replica.
_pack_fetched: Final = Struct(">ihqqqBi").pack
_EPOCH_END: Final = Struct(">iq")  # A diverging epoch, and its end offset.
_END_EPOCH: Final = Struct(">qi")  # A snapshot's end offset, and its epoch.
_PAIR: Final = Struct(">ii")  # A leader or a partition, and the leader epoch.
_ABORTED: Final = Struct(">qq")  # Producer id, first offset.

# The tagged fields of a request.
_TAG_CLUSTER_ID: Final = 0
_TAG_REPLICA_STATE: Final = 1
# The tagged fields of a partition in a request.
_TAG_DIRECTORY_ID: Final = 0
_TAG_HIGH_WATERMARK: Final = 1
# The tagged field of a response.
_TAG_NODE_ENDPOINTS: Final = 0
# The tagged fields of a partition in a response.
_TAG_DIVERGING: Final = 0
_TAG_LEADER: Final = 1
_TAG_SNAPSHOT: Final = 2


class FetchTarget(NamedTuple):
    """One partition of a request. The value -1 means that a field is not given.

    `topic` is the topic's id from v13 on, and its name before.
    """

    topic: Topic
    partition: int
    fetch_offset: int
    size_bytes_max: int
    leader_epoch: int = -1
    last_fetched_epoch: int = -1
    log_start_offset: int = -1
    directory_id: uuid.UUID = NO_UUID
    high_watermark: int = HIGH_WATERMARK_UNKNOWN


class FetchRequest(NamedTuple):
    """A fetch. `replica_id` is -1 for a consumer. From v13 on, topics are named by their ids."""

    wait_ms_max: int
    size_bytes_min: int
    topics: Sequence[tuple[Topic, Sequence[FetchTarget]]]
    size_bytes_max: int = 0x7FFFFFFF
    isolation_level: int = 0
    replica_id: int = -1
    replica_epoch: int = -1
    session_id: int = 0
    session_epoch: int = -1
    forgotten: Sequence[tuple[Topic, Sequence[int]]] = ()
    rack_id: str = ""
    cluster_id: str | None = None


class FetchedPartition(NamedTuple):
    """One partition of a response.

    `aborted` has the producer id and first offset of each aborted transaction.

    From v12 on, there are `diverging` (epoch, end offset), `leader` (id, epoch) and `snapshot` (end
    offset, epoch).
    """

    partition: int
    error_code: int
    high_watermark: int = -1
    last_stable_offset: int = -1
    log_start_offset: int = -1
    records: Records = b""
    aborted: Sequence[tuple[int, int]] | None = None
    preferred_read_replica: int = -1
    diverging: tuple[int, int] | None = None
    leader: tuple[int, int] | None = None
    snapshot: tuple[int, int] | None = None


class FetchResponse(NamedTuple):
    """A parsed response. Its records are views of the received frame."""

    error_code: int
    session_id: int
    topics: list[tuple[Topic, list[FetchedPartition]]]


def parse_fetch_request(body: memoryview, version: int) -> FetchRequest:
    """Parse a request without its header. Nothing in it refers to `body`. Raises MalformedFrame.

    Bytes after its end are ignored, as in Kafka.
    """
    try:
        count, offset = read_size(body, _topics_at(version), flexible=version >= FLEXIBLE_FROM)
        topics: list[tuple[Topic, list[FetchTarget]]] = []
        offset, _ = _parse_topics(body, offset, version, count, topics, PARTITIONS_PER_REQUEST_MAX)
        return _parse_rest(body, offset, version, topics)
    except UNREADABLE as error:
        raise malformed(f"Fetch v{version}", error) from None


def parse_fetch_request_in_steps(
    body: memoryview, version: int
) -> Generator[None, None, FetchRequest]:
    """As `parse_fetch_request`, but yield after every few topics."""
    try:
        count, offset = read_size(body, _topics_at(version), flexible=version >= FLEXIBLE_FROM)
        topics: list[tuple[Topic, list[FetchTarget]]] = []
        left = PARTITIONS_PER_REQUEST_MAX
        while len(topics) < count:
            some = min(count - len(topics), TOPICS_PER_STEP)
            offset, left = _parse_topics(body, offset, version, some, topics, left)
            yield
        return _parse_rest(body, offset, version, topics)
    except UNREADABLE as error:
        raise malformed(f"Fetch v{version}", error) from None


def _topics_at(version: int) -> int:
    """Return the position of the array of topics in a request."""
    replica_id_bytes = 4 if version < _REPLICA_STATE_FROM else 0
    return replica_id_bytes + _REQUEST.size + (_SESSION.size if version >= _SESSIONS_FROM else 0)


def _parse_topics(
    body: memoryview,
    offset: int,
    version: int,
    count: int,
    topics: list[tuple[Topic, list[FetchTarget]]],
    partitions_left: int,
) -> tuple[int, int]:
    """Append `count` topics. Return the offset after them, and how many partitions may follow."""
    flexible = version >= FLEXIBLE_FROM
    by_id = version >= TOPIC_IDS_FROM
    for _ in range(count):
        topic, offset = read_topic(body, offset, by_id=by_id, flexible=flexible)
        if flexible:
            partitions, offset = parse_targets(body, offset, topic)
        else:
            partitions, offset = _parse_targets_legacy(body, offset, topic, version)
        partitions_left = _count_against_limit(partitions_left, len(partitions))
        topics.append((topic, partitions))
    return offset, partitions_left


def _parse_rest(
    body: memoryview,
    topics_end: int,
    version: int,
    topics: list[tuple[Topic, list[FetchTarget]]],
) -> FetchRequest:
    """Parse the fields before and after the topics."""
    flexible = version >= FLEXIBLE_FROM
    offset = 0
    replica_id = -1
    replica_epoch = -1
    if version < _REPLICA_STATE_FROM:
        replica_id = INT32.unpack_from(body, 0)[0]
        offset = 4
    wait_ms_max, size_bytes_min, size_bytes_max, isolation_level = _REQUEST.unpack_from(
        body, offset
    )
    offset += _REQUEST.size
    session_id = 0
    session_epoch = -1
    if version >= _SESSIONS_FROM:
        session_id, session_epoch = _SESSION.unpack_from(body, offset)

    offset = topics_end
    forgotten: list[tuple[Topic, tuple[int, ...]]] = []
    if version >= _SESSIONS_FROM:
        forgotten, offset = _parse_forgotten(body, offset, version)
    rack_id: str | None = ""
    if version >= RACKS_FROM:
        rack_id, offset = (read_compact_string if flexible else read_string)(body, offset)
    cluster_id = None
    if flexible and body[offset]:
        tagged, _ = read_tagged_fields(body, offset)
        if _TAG_CLUSTER_ID in tagged:
            cluster_id, _ = read_compact_string(tagged[_TAG_CLUSTER_ID], 0)
        if _TAG_REPLICA_STATE in tagged and version >= _REPLICA_STATE_FROM:
            replica_id, replica_epoch = _REPLICA_STATE.unpack_from(tagged[_TAG_REPLICA_STATE], 0)

    fields = (
        wait_ms_max,
        size_bytes_min,
        topics,
        size_bytes_max,
        isolation_level,
        replica_id,
        replica_epoch,
        session_id,
        session_epoch,
        forgotten,
        rack_id or "",
        cluster_id,
    )
    return tuple.__new__(FetchRequest, fields)


def _count_against_limit(left: int, count: int) -> int:
    """Return how many partitions a request may still have after a topic with `count` of them.

    Raises MalformedFrame.
    """
    left -= max(count, 1)
    if left < 0:
        raise MalformedFrame(f"a fetch may name {PARTITIONS_PER_REQUEST_MAX} partitions at most")
    return left


def parse_targets(body: Buffer, offset: int, topic: Topic) -> tuple[list[FetchTarget], int]:
    """Parse the partitions of a topic, from v12 on. Raises MalformedFrame or one of UNREADABLE."""
    count, offset = read_size(body, offset, flexible=True)
    # Refuse an excessive count before any time is spent on the partitions.
    _count_against_limit(PARTITIONS_PER_REQUEST_MAX, count)
    partitions = []
    for _ in range(count):
        index, leader_epoch, fetch_offset, last_epoch, start_offset, size_bytes_max, tag_count = (
            _unpack_requested(body, offset)
        )
        offset += _REQUESTED_V12_BYTES
        fields = (
            topic,
            index,
            fetch_offset,
            size_bytes_max,
            leader_epoch,
            last_epoch,
            start_offset,
            NO_UUID,
            HIGH_WATERMARK_UNKNOWN,
        )
        requested: FetchTarget = tuple.__new__(FetchTarget, fields)
        if not tag_count:
            offset += 1
        else:
            tagged, offset = read_tagged_fields(body, offset)
            if _TAG_DIRECTORY_ID in tagged and len(tagged[_TAG_DIRECTORY_ID]) == 16:
                directory_id = uuid_of(bytes(tagged[_TAG_DIRECTORY_ID]))
                requested = requested._replace(directory_id=directory_id)
            if _TAG_HIGH_WATERMARK in tagged:
                high_watermark = INT64.unpack_from(tagged[_TAG_HIGH_WATERMARK], 0)[0]
                requested = requested._replace(high_watermark=high_watermark)
        partitions.append(requested)

    # Skip the topic's tagged fields. The usual case, without any, needs no call.
    if body[offset] == 0:
        return partitions, offset + 1
    _tagged, end = read_tagged_fields(body, offset)
    return partitions, end


def _parse_targets_legacy(
    body: memoryview, offset: int, topic: Topic, version: int
) -> tuple[list[FetchTarget], int]:
    count, offset = read_size(body, offset, flexible=False)
    _count_against_limit(PARTITIONS_PER_REQUEST_MAX, count)
    partitions = []
    for _ in range(count):
        leader_epoch = log_start_offset = -1
        if version >= 9:
            partition, leader_epoch, fetch_offset, log_start_offset, size_bytes_max = (
                _REQUESTED_V9.unpack_from(body, offset)
            )
            offset += _REQUESTED_V9.size
        elif version >= 5:
            partition, fetch_offset, log_start_offset, size_bytes_max = _REQUESTED_V5.unpack_from(
                body, offset
            )
            offset += _REQUESTED_V5.size
        else:
            partition, fetch_offset, size_bytes_max = _REQUESTED_V4.unpack_from(body, offset)
            offset += _REQUESTED_V4.size
        partitions.append(
            FetchTarget(
                topic, partition, fetch_offset, size_bytes_max, leader_epoch, -1, log_start_offset
            )
        )
    return partitions, offset


def _parse_forgotten(
    body: memoryview, offset: int, version: int
) -> tuple[list[tuple[Topic, tuple[int, ...]]], int]:
    flexible = version >= FLEXIBLE_FROM
    count, offset = read_size(body, offset, flexible=flexible)
    forgotten = []
    left = PARTITIONS_PER_REQUEST_MAX
    for _ in range(count):
        topic, offset = read_topic(body, offset, by_id=version >= TOPIC_IDS_FROM, flexible=flexible)
        size, offset = read_size(body, offset, flexible=flexible)
        left = _count_against_limit(left, size)
        if offset + 4 * size > len(body):
            raise IndexError
        partitions = tuple(INT32.unpack_from(body, offset + 4 * index)[0] for index in range(size))
        offset += 4 * max(size, 0)
        forgotten.append((topic, partitions))
        if flexible:
            _tagged, offset = read_tagged_fields(body, offset)
    return forgotten, offset


def encode_fetch_response(
    version: int,
    correlation_id: int,
    topics: Sequence[tuple[Topic, Sequence[FetchedPartition]]],
    *,
    throttle_ms: int = 0,
    error_code: int = 0,
    session_id: int = 0,
    node_endpoints: Sequence[NodeEndpoint] = (),
) -> list[Records]:
    """Encode a response frame without its length, as a list of buffers.

    Larger records are not copied.
    """
    flexible = version >= FLEXIBLE_FROM
    out = _begin_response(version, correlation_id, throttle_ms, error_code, session_id)
    buffers: list[Records] = []
    write_size(out, len(topics), flexible=flexible)
    for topic, partitions in topics:
        write_topic(out, topic, flexible=flexible)
        write_size(out, len(partitions), flexible=flexible)
        _encode_partitions(out, buffers, version, partitions)
        if flexible:
            out.append(0)  # The topic has no tagged fields.
    _end_response(out, buffers, version, node_endpoints)
    return buffers


def encode_fetch_response_in_steps(
    buffers: list[Records],
    version: int,
    correlation_id: int,
    topics: Sequence[tuple[Topic, Sequence[FetchedPartition]]],
    *,
    session_id: int,
    node_endpoints: Sequence[NodeEndpoint],
) -> Iterator[None]:
    """As `encode_fetch_response`, but fill `buffers`, and yield after every few partitions."""
    flexible = version >= FLEXIBLE_FROM
    out = _begin_response(version, correlation_id, 0, 0, session_id)
    write_size(out, len(topics), flexible=flexible)
    for topic, partitions in topics:
        write_topic(out, topic, flexible=flexible)
        write_size(out, len(partitions), flexible=flexible)
        for start in range(0, len(partitions), PARTITIONS_PER_STEP):
            some = partitions[start : start + PARTITIONS_PER_STEP]
            _encode_partitions(out, buffers, version, some)
            yield
        if flexible:
            out.append(0)
    _end_response(out, buffers, version, node_endpoints)


def _begin_response(
    version: int, correlation_id: int, throttle_ms: int, error_code: int, session_id: int
) -> bytearray:
    out = bytearray(INT32.pack(correlation_id))
    if version >= FLEXIBLE_FROM:
        out.append(0)  # The header has no tagged fields.
    out += INT32.pack(throttle_ms)
    if version >= _SESSIONS_FROM:
        out += _RESPONSE.pack(error_code, session_id)
    return out


def _encode_partitions(
    out: bytearray, buffers: list[Records], version: int, partitions: Sequence[FetchedPartition]
) -> None:
    """Append to `out`. Before records that are not copied, move its content to `buffers`."""
    flexible = version >= FLEXIBLE_FROM
    for fetched in partitions:
        records = fetched.records
        aborted = fetched.aborted
        if flexible and not aborted:  # Nearly always.
            out += _pack_fetched(
                fetched.partition,
                fetched.error_code,
                fetched.high_watermark,
                fetched.last_stable_offset,
                fetched.log_start_offset,
                aborted is not None,
                fetched.preferred_read_replica,
            )
            write_uvarint(out, len(records) + 1)
        else:
            _encode_fetched(out, version, fetched)
        if not isinstance(records, FileRange) and len(records) <= RECORDS_COPIED_BYTES_MAX:
            out += records
        else:
            buffers.append(bytes(out))
            buffers.append(records)
            out.clear()
        if flexible:
            if fetched.diverging is None and fetched.leader is None and fetched.snapshot is None:
                out.append(0)
            else:
                write_tagged_fields(out, _response_tags(fetched))


def _end_response(
    out: bytearray, buffers: list[Records], version: int, node_endpoints: Sequence[NodeEndpoint]
) -> None:
    if version >= FLEXIBLE_FROM:
        if node_endpoints and version >= ENDPOINTS_FROM:
            endpoints = encode_node_endpoints(list(node_endpoints))
            write_tagged_fields(out, {_TAG_NODE_ENDPOINTS: endpoints})
        else:
            out.append(0)
    if out:
        buffers.append(bytes(out))


def _encode_fetched(out: bytearray, version: int, fetched: FetchedPartition) -> None:
    """Write a partition up to the length of its records."""
    flexible = version >= FLEXIBLE_FROM
    if version >= 5:
        out += _FETCHED_V5.pack(*fetched[:5])
    else:
        out += _FETCHED_V4.pack(*fetched[:4])
    _encode_aborted(out, fetched.aborted, flexible)
    if version >= RACKS_FROM:
        out += INT32.pack(fetched.preferred_read_replica)
    write_size(out, len(fetched.records), flexible=flexible)


def _encode_aborted(
    out: bytearray, aborted: Sequence[tuple[int, int]] | None, flexible: bool
) -> None:
    if aborted is None:
        out += b"\0" if flexible else b"\xff\xff\xff\xff"  # A null array.
    else:
        write_size(out, len(aborted), flexible=flexible)
        for producer_id, first_offset in aborted:
            out += _ABORTED.pack(producer_id, first_offset)
            if flexible:
                out.append(0)


def _response_tags(fetched: FetchedPartition) -> dict[int, Buffer]:
    tagged: dict[int, Buffer] = {}
    if fetched.diverging is not None and fetched.diverging != (-1, -1):
        tagged[_TAG_DIVERGING] = _EPOCH_END.pack(*fetched.diverging) + b"\0"
    if fetched.leader is not None and fetched.leader != (-1, -1):
        tagged[_TAG_LEADER] = encode_pair(*fetched.leader)
    if fetched.snapshot is not None and fetched.snapshot != (-1, -1):
        tagged[_TAG_SNAPSHOT] = _END_EPOCH.pack(*fetched.snapshot) + b"\0"
    return tagged


def parse_fetch_response(body: memoryview) -> FetchResponse:
    """Parse a response to a follower, without its header: v13 and later.

    Its records are views of `body`. Raises MalformedFrame.
    """
    try:
        response, end = _parse_response(body)
    except UNREADABLE as error:
        raise malformed("a Fetch response", error) from None
    if end != len(body):
        raise MalformedFrame(f"a Fetch response has {len(body) - end} bytes after its end")
    return response


def _parse_response(body: memoryview) -> tuple[FetchResponse, int]:
    error_code, session_id = _RESPONSE.unpack_from(body, 4)  # After the throttle time.
    # A compact size is encoded as the size plus 1. The value 0 means null.
    count, offset = read_uvarint(body, 4 + _RESPONSE.size)
    topics: list[tuple[Topic, list[FetchedPartition]]] = []
    for _ in range(count - 1):
        topic = uuid_of(body[offset : offset + 16].tobytes())
        size, offset = read_uvarint(body, offset + 16)
        partitions = []
        for _ in range(size - 1):
            fetched, offset = _parse_fetched(body, offset)
            partitions.append(fetched)
        topics.append((topic, partitions))
        offset = skip_tagged_fields(body, offset) if body[offset] else offset + 1
    end = skip_tagged_fields(body, offset) if body[offset] else offset + 1
    return tuple.__new__(FetchResponse, (error_code, session_id, topics)), end


def _parse_fetched(body: memoryview, offset: int) -> tuple[FetchedPartition, int]:
    head = _FETCHED_V5.unpack_from(body, offset)
    offset += _FETCHED_V5.size
    aborted: list[tuple[int, int]] | None = None
    if body[offset] == 0:  # Followers get no list of aborted transactions.
        offset += 1
    else:
        aborted = []
        count, offset = read_uvarint(body, offset)
        for _ in range(count - 1):
            aborted.append(_ABORTED.unpack_from(body, offset))
            offset = skip_tagged_fields(body, offset + _ABORTED.size)
    preferred = INT32.unpack_from(body, offset)[0]
    size, offset = read_uvarint(body, offset + 4)
    end = offset + size - 1 if size else offset
    fetched: FetchedPartition = tuple.__new__(
        FetchedPartition, (*head, body[offset:end], aborted, preferred, None, None, None)
    )
    if body[end] == 0:  # No tagged fields. This raises IndexError if the records are cut off.
        return fetched, end + 1

    tagged, end = read_tagged_fields(body, end)
    diverging: tuple[int, int] | None = None
    leader: tuple[int, int] | None = None
    snapshot: tuple[int, int] | None = None
    if _TAG_DIVERGING in tagged:
        diverging = _EPOCH_END.unpack_from(tagged[_TAG_DIVERGING], 0)
    if _TAG_LEADER in tagged:
        leader = _PAIR.unpack_from(tagged[_TAG_LEADER], 0)
    if _TAG_SNAPSHOT in tagged:
        snapshot = _END_EPOCH.unpack_from(tagged[_TAG_SNAPSHOT], 0)
    return fetched._replace(diverging=diverging, leader=leader, snapshot=snapshot), end
