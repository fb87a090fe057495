"""The Fetch v17 request of a follower.

The request has many partitions, and few of them change from one request to the next. So the
follower caches each encoded partition. Joining 333 of them takes 20 µs; encoding them takes 250 µs.
Source: https://kafka.apache.org/protocol#The_Messages_Fetch, KIP-516, KIP-595, KIP-903.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from struct import Struct
from types import MappingProxyType
from typing import Final

from raftlog.ids import BrokerEpoch, LeaderEpoch, NodeId, Offset, TopicId
from raftlog.protocol.primitives import INT32, write_size

FETCH_VERSION: Final = 17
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
    topics: Iterable[tuple[TopicId, Sequence[bytes]]],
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
    out = bytearray()
    count = 0
    for topic_id, partitions in topics:
        count += 1
        out += topic_id.bytes
        write_size(out, len(partitions), flexible=True)
        out += b"".join(partitions)
        out.append(0)

    # The head ends with the number of topics, which is only known after the loop.
    head = bytearray(_HEAD.pack(wait_ms_max, size_bytes_min, size_bytes_max, 0, *session))
    write_size(head, count, flexible=True)

    write_size(out, len(forgotten), flexible=True)
    for topic_id, removed in forgotten.items():
        out += topic_id.bytes
        write_size(out, len(removed), flexible=True)
        out += b"".join(INT32.pack(partition) for partition in removed)
        out.append(0)

    tagged_fields = _REPLICA_STATE.pack(1, 1, 13, replica_id, replica_epoch, 0)
    return bytes(head) + out + _EMPTY_RACK + tagged_fields
