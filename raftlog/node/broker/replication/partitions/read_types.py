"""The argument and result types for Fetch, ListOffsets and OffsetForLeaderEpoch."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Hashable, Sequence
from enum import IntEnum
from typing import Any, Final, NamedTuple, Protocol

from msgspec import Struct

from raftlog.base.environment import Records
from raftlog.base.errors import ErrorCode
from raftlog.base.ids import (
    NO_BROKER_EPOCH,
    NO_LEADER_EPOCH,
    NO_NODE,
    BrokerEpoch,
    LeaderEpoch,
    NodeId,
    Offset,
    ProducerId,
    TopicId,
    TopicName,
)
from raftlog.base.protocol.fetch import FetchTarget
from raftlog.node.core.replication.fetch_sessions import Key

UNKNOWN_OFFSET: Final[Offset] = -1
EARLIEST_TIMESTAMP_MS: Final = -2
LATEST_TIMESTAMP_MS: Final = -1
MAX_TIMESTAMP_MS: Final = -3
EARLIEST_LOCAL_TIMESTAMP_MS: Final = -4
LATEST_TIERED_TIMESTAMP_MS: Final = -5
EARLIEST_PENDING_UPLOAD_TIMESTAMP_MS: Final = -6


class Isolation(IntEnum):
    """`isolation_level` of Fetch and ListOffsets."""

    READ_UNCOMMITTED = 0
    READ_COMMITTED = 1


class ResponseMemory(Protocol):
    """The part of a connection's `Account` that is used here. See node/network/memory_budget.py."""

    response_bytes: int

    def is_alone(self) -> bool: ...
    def response_room(self) -> int: ...
    async def reserve_response(self, size_bytes: int, *, needed_bytes: int) -> int: ...
    def add_response(self, size_bytes: int) -> None: ...


class FetchLimits(Struct, frozen=True, kw_only=True):
    """The limits of a whole Fetch request.

    `replica_id` is the follower's node id, -1 for a consumer.

    `rack` is the consumer's rack, "" if it has none. It is None before v11: such consumers read
    from leaders only. With `takes_ranges`, the `records` of a result may be a FileRange. See
    node/storage/reads/zero_copy.py. Copied records are charged to `memory`, if there is one.
    """

    wait_ms_max: int
    size_bytes_min: int
    size_bytes_max: int
    replica_id: NodeId = NO_NODE
    replica_epoch: BrokerEpoch = NO_BROKER_EPOCH
    isolation: Isolation = Isolation.READ_UNCOMMITTED
    rack: str | None = None
    listener: str = ""  # On which the request arrived.
    reads_zstd: bool = True  # Since v10 (KIP-110).
    takes_ranges: bool = False
    is_encrypted: bool = False  # The connection has to read a range before it can send it.
    memory: ResponseMemory | None = None  # None for followers, and for readers within this node.
    may_read: Callable[[TopicName | TopicId], bool] | None = None  # None: there is no authorizer.

    @property
    def is_follower(self) -> bool:
        return self.replica_id >= 0


class EpochEnd(NamedTuple):
    """A leader epoch and the offset after its last record.

    (-1, -1) if the log has no such epoch.
    """

    epoch: LeaderEpoch
    end_offset: Offset


UNKNOWN_EPOCH_END: Final = EpochEnd(NO_LEADER_EPOCH, UNKNOWN_OFFSET)


class Fetched(NamedTuple):
    """One partition of a Fetch response. After an error the offsets are -1 and `records` is empty.

    `preferred_read_replica` tells a consumer to read from another replica (KIP-392); `records` is
    empty then, too. `aborted` has the aborted transactions in `records` if only committed ones were
    asked for: producer id and first offset. `leader_id` and `leader_epoch` are set with
    NOT_LEADER_OR_FOLLOWER and FENCED_LEADER_EPOCH only (KIP-951).
    """

    error_code: ErrorCode
    high_watermark: Offset = UNKNOWN_OFFSET
    last_stable_offset: Offset = UNKNOWN_OFFSET
    log_start_offset: Offset = UNKNOWN_OFFSET
    records: Records = b""
    diverging: EpochEnd | None = None
    leader_id: NodeId = NO_NODE
    leader_epoch: LeaderEpoch = NO_LEADER_EPOCH
    preferred_read_replica: NodeId = NO_NODE
    aborted: Sequence[tuple[ProducerId, Offset]] = ()


class Connection(Hashable, Protocol):
    """The part of ServerConnection that is used here."""

    def on_close(self, callback: Callable[[], None]) -> None: ...
    def remove_on_close(self, callback: Callable[[], None]) -> None: ...


class SessionRequest(Struct, frozen=True, kw_only=True):
    """The content of a Fetch request, within a session or not.

    The partitions in `forgotten` leave the session. If the fetch has to wait and `encode` is set,
    the result of its future is `encode(response)`. That saves the caller a task, and a turn of the
    event loop.
    """

    session_id: int
    epoch: int
    by_topic_id: bool
    targets: Sequence[FetchTarget]
    forgotten: Sequence[Key]
    connection: Connection
    encode: Callable[[SessionResponse], Any] | None = None


class SessionResponse(NamedTuple):
    """The response to a Fetch. `session_id` is 0 if there is no session."""

    session_id: int
    items: Sequence[tuple[FetchTarget, Fetched]]


class ColdRead(asyncio.Future[Any]):
    """The future of a fetch that waits only for the disk, and not for new records."""


class TimestampedOffset(NamedTuple):
    """The result of ListOffsets. `offset` is -1 if there is no record at or after the timestamp."""

    offset: Offset
    timestamp_ms: int
    leader_epoch: LeaderEpoch
