"""The Fetch of a follower: encodes its v17 request, and parses and answers it on the fast path.

The request has many partitions, and few of them change from one request to the next. So the
follower caches each encoded partition. Joining 333 of them takes 20 µs; encoding them takes 250 µs.
Source: https://kafka.apache.org/protocol#The_Messages_Fetch, KIP-516, KIP-595, KIP-903.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from functools import lru_cache
from struct import Struct
from types import MappingProxyType
from typing import Any, Final

from raftlog.base.ids import BrokerEpoch, LeaderEpoch, NodeId, Offset, TopicId
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.fetch import FetchRequest, FetchTarget, parse_targets
from raftlog.base.protocol.frames import MalformedFrame
from raftlog.base.protocol.headers import encode_request_header
from raftlog.base.protocol.primitives import INT32, UNREADABLE, uuid_of, write_uvarint

FETCH_VERSION: Final = 17
TEMPLATE_VERSION_MIN: Final = 15  # Earlier requests have another layout.
NO_SESSION: Final = (0, -1)  # Session id and epoch of a request without a session (KIP-227).

# Max wait, min bytes, max bytes, isolation level, session id, session epoch.
_HEAD: Final = Struct(">iiibii")
# Partition, current leader epoch, fetch offset, last fetched epoch, log start offset, max bytes,
# and a 0 for no tagged fields.
_PARTITION: Final = Struct(">iiqiqib")
# The request's tagged fields: their count (1), the tag of ReplicaState (1), and its size (13).
# Its content follows: replica id, broker epoch, and a 0 for no tagged fields.
_REPLICA_STATE: Final = Struct(">BBBiqB")
_EMPTY_RACK: Final = b"\x01"
_NOTHING_FORGOTTEN: Final = b"\x01"
_NOT_PARSED: Final = (MalformedFrame, *UNREADABLE)
_NO_TAGS: Final = b"\0"
_ONE_BYTE_MAX: Final = 0x7F  # The largest varint of one byte.
# Length, correlation id, 7 zero bytes (no tagged fields, throttle time, error code), session id.
_RESPONSE_HEAD: Final = Struct(">ii7xi")
# Partition, error code, high watermark, last stable offset, log start offset, a 0 for no list of
# aborted transactions, and the preferred read replica.
_FETCHED: Final = Struct(">ihqqqxi")


def encode_partition(
    partition: int,
    *,
    leader_epoch: LeaderEpoch,
    fetch_offset: Offset,
    last_fetched_epoch: LeaderEpoch,
    log_start_offset: Offset,
    size_bytes_max: int,
) -> bytes:
    return _PARTITION.pack(
        partition,
        leader_epoch,
        fetch_offset,
        last_fetched_epoch,
        log_start_offset,
        size_bytes_max,
        0,
    )


def encode_replica_fetch(
    topics: Collection[tuple[TopicId, Sequence[bytes]]],
    *,
    wait_ms_max: int,
    size_bytes_min: int,
    size_bytes_max: int,
    replica_id: NodeId,
    replica_epoch: BrokerEpoch,
    session: tuple[int, int] = NO_SESSION,
    forgotten: Mapping[TopicId, Sequence[int]] = MappingProxyType({}),
) -> bytes:
    """Encode a request without its header.

    `topics` has each topic's id and its partitions, encoded by `encode_partition`.

    `session` is the session's id and epoch. The partitions in `forgotten` are removed from the
    session.
    """
    removals = _NOTHING_FORGOTTEN
    if forgotten:
        removals = _join_topics(
            [(topic, list(map(INT32.pack, removed))) for topic, removed in forgotten.items()]
        )
    head = _HEAD.pack(wait_ms_max, size_bytes_min, size_bytes_max, 0, *session)
    return b"".join((head, _join_topics(topics), removals, _tail(replica_id, replica_epoch)))


@lru_cache(maxsize=16)
def _tail(replica_id: NodeId, replica_epoch: BrokerEpoch) -> bytes:
    """Return the end of a request: its rack and its tagged fields."""
    return _EMPTY_RACK + _REPLICA_STATE.pack(1, 1, 13, replica_id, replica_epoch, 0)


class ReplicaFetchTemplate:
    """Parses the repeated fetches of one session on the leader's fast path, from v15 on.

    The template is made from one request. It recognizes later ones that differ only in the
    correlation id, the session epoch and the named partitions. It leaves all others to fetch.py.
    """

    def __init__(self, version: int, client_id: str | None, request: FetchRequest) -> None:
        header = encode_request_header(ApiKey.FETCH, version, 0, client_id)
        head = _HEAD.pack(
            request.wait_ms_max,
            request.size_bytes_min,
            request.size_bytes_max,
            request.isolation_level,
            request.session_id,
            0,
        )
        self._api = header[:4]
        self._constant = header[8:] + head[:-4]
        # The API and its version, the correlation id, constant bytes, the session epoch, and the
        # compact number of topics.
        self._head = Struct(f">4si{len(self._constant)}siB")
        self._tail = _NOTHING_FORGOTTEN + _tail(request.replica_id, request.replica_epoch)

    def match(self, frame: bytes) -> tuple[int, int, list[FetchTarget]] | None:
        """Return a request's correlation id, session epoch and partitions, or None."""
        targets: list[FetchTarget] = []
        at = self._head.size
        try:
            api, correlation_id, constant, epoch, topics = self._head.unpack_from(frame)
            if api != self._api or constant != self._constant or topics > _ONE_BYTE_MAX:
                return None
            for _ in range(topics - 1):
                some, at = parse_targets(frame, at + 16, uuid_of(frame[at : at + 16]))
                targets += some
        except _NOT_PARSED:
            return None
        return (correlation_id, epoch, targets) if frame[at:] == self._tail else None


class ReplicaResponses:
    """Encodes responses that have only offsets and records, from v15 on.

    The followers of a partition usually get the same results, so the last encoding is cached.
    """

    def __init__(self) -> None:
        self._items: Sequence[tuple[Any, Any]] | None = None
        self._topics = b""

    def encode(
        self, correlation_id: int, session_id: int, items: Sequence[tuple[Any, Any]]
    ) -> bytes:
        """Return the same frame as `encode_fetch_response`, with its length prefix.

        Each item is a pair of tuples. The first begins with the topic id and the partition. The
        second begins with the error code, high watermark, last stable offset, log start offset and
        records. `items` is the key of the cache, so the caller must not change it afterwards.
        """
        if items != self._items:
            self._topics = _encode_topics(items)
            self._items = items
        size_bytes = _RESPONSE_HEAD.size - 4 + len(self._topics)
        return _RESPONSE_HEAD.pack(size_bytes, correlation_id, session_id) + self._topics


def _encode_topics(items: Sequence[tuple[Any, Any]]) -> bytes:
    """Encode the rest of a response after its head: the topics and the tagged fields."""
    # Consecutive partitions of a topic share one entry.
    topics: list[tuple[TopicId, list[bytes]]] = []
    topic = None
    partitions: list[bytes] = []
    for target, fetched in items:
        if target[0] is not topic and (topic is None or target[0] != topic):
            topic = target[0]
            partitions = []
            topics.append((topic, partitions))
        records = fetched[4]
        head = _FETCHED.pack(target[1], fetched[0], fetched[1], fetched[2], fetched[3], -1)
        partitions.append(b"".join((head, _compact_size(len(records)), records, _NO_TAGS)))
    return _join_topics(topics) + _NO_TAGS


def _join_topics(topics: Collection[tuple[TopicId, Sequence[bytes]]]) -> bytes:
    """Encode the array of topics of a request or a response, from their encoded partitions."""
    parts = [_compact_size(len(topics))]
    for topic, partitions in topics:
        parts += (topic.bytes, _compact_size(len(partitions)), *partitions, _NO_TAGS)
    return b"".join(parts)


@lru_cache(maxsize=1024)
def _compact_size(size: int) -> bytes:
    out = bytearray()
    write_uvarint(out, size + 1)
    return bytes(out)
