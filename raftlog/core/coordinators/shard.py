"""The contract between the coordinator runtime and its tenants.

A tenant keeps its state in the partitions of an internal topic, by key: a group id, a transactional
id. The leader of a partition holds the partition's state in a `Shard` and takes decisions on it. A
decision is a function of the shard and a `TurnContext`, and gives an `Outcome`. The runtime commits
the records of the outcome, replays them into the shard, and only then sends the replies. Each
follower replays the committed records into a shard of its own, which takes decisions after an
election.

Decisions on one key are taken in turns: each sees the records of all earlier ones. So a decision
never changes what records keep. It may change the rest at once: deadlines, and who waits for what.
If its records can't be written, all its replies become errors.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from typing import (
    Any,
    Final,
    Generic,
    NamedTuple,
    Protocol,
    Self,
    TypeAlias,
    TypeVar,
    runtime_checkable,
)

from msgspec import Struct

from raftlog.config.node import Settings
from raftlog.core.metadata.image import MetadataDelta, MetadataImage
from raftlog.ids import NO_LEADER_EPOCH, LeaderEpoch, Offset, ProducerId, TopicName
from raftlog.protocol.acls import ResourceType

KeyValue: TypeAlias = tuple[bytes, bytes | None]
Record = TypeVar("Record", contravariant=True)
Reply = TypeVar("Reply", covariant=True)

# A request that waits for its reply. The runtime makes it; a shard keeps it and gives it back.
Ticket: TypeAlias = object


class Instant(NamedTuple):
    """One moment on a node's clocks: `monotonic_ms` for deadlines, `wall_ms` for timestamps that
    are stored or shown.

    `trusted_wall_ms` is for comparison with stored timestamps: a clock that is set ahead must not
    delete anything.
    """

    monotonic_ms: int
    wall_ms: int
    trusted_wall_ms: int


class TurnContext(NamedTuple):
    """What a decision may depend on besides the shard.

    `new_id` returns a random UUID. `leader_epoch` is the partition's.
    """

    now: Instant
    image: MetadataImage
    settings: Settings
    new_id: Callable[[], str]
    ticket: Ticket = None
    leader_epoch: LeaderEpoch = NO_LEADER_EPOCH


class Later(enum.Enum):
    """The type of LATER."""

    LATER = enum.auto()


# In place of a reply: a later outcome answers the ticket of this request.
LATER: Final = Later.LATER


class Answer(NamedTuple):
    """The reply to a request that has waited."""

    ticket: Ticket
    reply: object


class Outcome(Struct, Generic[Reply], frozen=True):
    """What a decision leads to, in this order.

    `records` are committed together or not at all. Then `reply` answers the request and `answers`
    those that have waited. Then `steps` compute something long for `then`, in slices. Then `then`
    decides again, in the same turn: it gets the shard. `work` is done outside the partition, by the
    tenant's module in `broker/coordinators`: it gets each item and returns the next decision on the
    key.
    """

    reply: Reply | Later = LATER
    records: Sequence[Any] = ()
    answers: Sequence[Answer] = ()
    then: Callable[[Any, TurnContext], Outcome[Any]] | None = None
    work: Sequence[object] = ()
    steps: Generator[None] | None = None


class Shard(Protocol[Record]):
    """The state of one partition. Pure: time, random ids and metadata are arguments.

    The methods that return an iterator do a small part of their work for each item, so that the
    runtime can do other things in between. They yield the keys whose next deadline may have
    changed.
    """

    def replay(self, record: Record, offset: Offset) -> None:
        """Apply a committed record. Nothing else changes what records keep.

        On a follower, the shard gets nothing but records until `loaded`.
        When a log is loaded, records may be left out that a later one of the same record key has
        replaced; see `Tenant.newest_only`.
        """

    def loaded(self, context: TurnContext) -> Iterator[str]:
        """Prepare what no record keeps, such as sessions: the log has been replayed, and requests
        come next.

        Yields all keys.
        """

    def metadata_changed(self, delta: MetadataDelta, context: TurnContext) -> Iterator[str]:
        """Take note of new metadata. Writes nothing: `expire` writes what is needed."""

    def next_deadline_ms(self, key: str) -> int | None:
        """When `expire` has something to do for a key, on the monotonic clock.

        0: at once. None: never.
        """

    def expire(self, key: str, context: TurnContext) -> Outcome[str]:
        """Do what is due.

        The reply is a line for the log, or empty. It may be called too early, and again after a
        failure.
        """

    def hand_over(self, successor: Self) -> Iterator[str]:
        """Move what the records keep into a new shard, and forget the rest: the coordinator has
        resigned.

        The successor must be as if it had replayed the same records.
        """

    def unload(self) -> Iterator[str]:
        """Free the memory: the shard is not needed any more."""


@runtime_checkable
class TransactionalShard(Shard[Record], Protocol[Record]):
    """A shard whose records can also be written in a client's transaction."""

    def replay_pending(self, record: Record, offset: Offset, producer_id: ProducerId) -> None:
        """Keep a committed record of an open transaction apart.

        When a log is loaded, these records come before all others.
        """

    def end_transaction(self, producer_id: ProducerId, *, committed: bool) -> Iterable[str]:
        """Apply or forget the producer's pending records.

        Returns the keys whose next deadline may have changed.
        """


class InternalTopic(NamedTuple):
    """How a tenant's topic is created. With `min_isr` it is also protected from unclean elections.

    It is compacted if coordinators need the last record of each key only. Otherwise they delete its
    records themselves.
    """

    partition_count: int
    replication_factor: int
    segment_bytes: int
    min_isr: int | None = None
    is_compacted: bool = True
    # Each record is on disk before it is acknowledged, and stays whatever the brokers' retention
    # is.
    is_durable: bool = False

    @property
    def configs(self) -> Mapping[str, str]:
        """The topic's configs, apart from those that depend on the number of its replicas."""
        kept = (
            {"cleanup.policy": "compact"}
            if self.is_compacted
            else {"cleanup.policy": "delete", "retention.ms": "-1"}
        )
        return {
            **kept,
            "segment.bytes": str(self.segment_bytes),
            **({"flush.messages": "1", "retention.bytes": "-1"} if self.is_durable else {}),
        }


AnyShard = TypeVar("AnyShard", bound=Shard[Any])


class Tenant(Struct, Generic[AnyShard], frozen=True, kw_only=True):
    """The declaration of a tenant: its topic, its keys as FindCoordinator and ACLs name them, its
    state, and its records.

    `decode` returns a record's key and value, or None for an unknown kind, which is skipped.
    `newest_only` is False if records add to earlier ones of the same key, so that all of them are
    needed. `needs_records_below` is True if a shard has state that a load from that offset would
    not find. After an unclean election, a log may lack the records that have replaced deleted ones.
    """

    topic: TopicName
    topic_settings: Callable[[Settings], InternalTopic]
    key_type: int
    resource_type: ResourceType | None  # None: only brokers look for this coordinator.
    new_shard: Callable[[], AnyShard]
    encode: Callable[[Any], KeyValue]
    decode: Callable[[bytes, bytes | None], tuple[Any, Any] | None]
    newest_only: bool = True
    needs_records_below: Callable[[AnyShard, Offset], bool] = lambda shard, offset: False
