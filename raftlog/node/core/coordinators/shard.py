"""The contract between the coordinator runtime and its tenants.

A tenant is one kind of coordinator. It keeps its state in the partitions of an internal topic, by
key, such as a group id or a transactional id. The leader of a partition holds that partition's
state in a `Shard`. Each follower replays the committed records into a shard of its own, so that it
can take over after an election.

A decision is a function of the shard and a `TurnContext` that returns an `Outcome`. The runtime
then does three things, in this order:

1. It commits the records of the outcome.
2. It replays them into the shard.
3. It sends the replies. If the records could not be written, all replies become errors.

Decisions on one key run one after another, in "turns", and each sees the records of all earlier
ones. Only replay changes the state that records store. A decision may change state that exists only
in memory at once: deadlines, and the requests that wait for a reply.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Generator, Iterator, Sequence
from typing import (
    Any,
    Final,
    NamedTuple,
    Protocol,
    Self,
    runtime_checkable,
)

from msgspec import Struct

from raftlog.base.config.node import Settings
from raftlog.base.ids import NO_LEADER_EPOCH, LeaderEpoch, Offset, ProducerId, TopicName
from raftlog.base.protocol.acls import ResourceType
from raftlog.base.state_topics import needed_configs
from raftlog.node.core.margin import Need
from raftlog.node.core.metadata.image import MetadataDelta, MetadataImage

type KeyValue = tuple[bytes, bytes | None]

# Identifies a request that waits for its reply. The runtime creates the ticket, and the shard
# returns it in an `DelayedReply`.
type Ticket = object


class Instant(NamedTuple):
    """One moment, as a node's clocks show it.

    `monotonic_ms` is for deadlines. `wall_ms` is for timestamps that are stored or shown.
    `trusted_wall_ms` is for comparison with stored timestamps, because a clock that is set ahead
    must not cause anything to be deleted. Its argument is the age in ms at which the data expires.
    """

    monotonic_ms: int
    wall_ms: int
    trusted_wall_ms: Callable[[int], int]


class TurnContext(NamedTuple):
    """The inputs of a decision other than the shard.

    `new_id` returns a random UUID. `ticket` identifies the request that is being decided.
    `leader_epoch` is the epoch of the shard's partition. `is_current` is True if no write of
    the key is under way, and the broker is not cut off from the cluster.
    """

    now: Instant
    image: MetadataImage
    settings: Settings
    new_id: Callable[[], str]
    ticket: Ticket = None
    leader_epoch: LeaderEpoch = NO_LEADER_EPOCH
    is_current: bool = False


class Later(enum.Enum):
    """The type of LATER."""

    LATER = enum.auto()


# Used in place of a reply: the request waits, and a later outcome answers its ticket.
LATER: Final = Later.LATER


class DelayedReply(NamedTuple):
    """The reply to a request that has waited."""

    ticket: Ticket
    reply: object


class Outcome[Reply](Struct, frozen=True):
    """The result of a decision. The runtime handles its fields in this order.

    1. `records` are committed, all together or not at all.
    2. `reply` answers the request, and `answers` answer requests that have waited.
    3. `work` starts in the background. The tenant's module in `node/broker/coordinators` does each
       item, and returns a decision on the key for a later turn.
    4. `steps` runs a long computation in short slices, and leaves its result for `then`.
       `steps.stepwise` makes both from one generator.
    5. `then` is called with the shard and makes another decision in the same turn.
    """

    reply: Reply | Later = LATER
    records: Sequence[Any] = ()
    answers: Sequence[DelayedReply] = ()
    then: Callable[[Any, TurnContext], Outcome[Any]] | None = None
    work: Sequence[object] = ()
    steps: Generator[None] | None = None


class Shard[Record](Protocol):
    """The state of one partition. Pure: time, random ids and metadata are arguments.

    The methods that return an iterator do a small part of their work for each item, so that the
    runtime can do other things in between. They yield the keys whose next deadline may have
    changed.
    """

    def replay(self, record: Record, offset: Offset) -> None:
        """Apply a committed record. This is the only method that changes stored state.

        On a follower, the shard gets nothing but records until `loaded` is called.
        Loading a log may skip a record that a later one with the same record key replaces; see
        `Tenant.newest_only`.
        """

    def loaded(self, context: TurnContext) -> Iterator[str]:
        """Prepare the in-memory state, such as sessions, and yield all keys.

        The runtime calls this after it has replayed the log, and before the first request.
        """

    def metadata_changed(self, delta: MetadataDelta, context: TurnContext) -> Iterator[str]:
        """Take note of new metadata. Writes nothing: `expire` writes what is needed."""

    def next_deadline_ms(self, key: str) -> int | None:
        """Return when `expire` next has work for a key, on the monotonic clock.

        0 means at once, and None means never.
        """

    def expire(self, key: str, context: TurnContext) -> Outcome[str]:
        """Act on the deadlines of a key that have passed.

        The reply is a line for the log, or empty. The runtime may call this too early, and again
        after a failure.
        """

    def hand_over(self, successor: Self) -> Iterator[str]:
        """Move the stored state into a new shard, because this coordinator has resigned.

        The in-memory state is dropped. The successor must end up as if it had replayed the same
        records.
        """

    def unload(self) -> Iterator[str]:
        """Free the memory: the shard is not needed any more."""


@runtime_checkable
class TransactionalShard[Record](Shard[Record], Protocol):
    """A shard whose records can also be written in a client's transaction."""

    def replay_pending(self, record: Record, offset: Offset, producer_id: ProducerId) -> None:
        """Hold a record of an open transaction until the transaction ends.

        When a log is loaded, these records are replayed before all others.
        """

    def end_transaction(self, producer_id: ProducerId, *, committed: bool) -> Iterator[str]:
        """Apply or forget the producer's pending records.

        The work is done as the result is iterated. It yields the key of each record.
        """


class InternalTopic(NamedTuple):
    """The settings with which a tenant's topic is created.

    A topic with `min_isr` is also protected from unclean elections.
    """

    partition_count: int
    replication_factor: int
    segment_bytes: int
    min_isr: int | None = None
    is_durable: bool = False  # True: each record is on disk before it is acknowledged.

    def configs(self, name: TopicName, *, replica_count: int) -> dict[str, str]:
        """Return the configs of a new topic. The controller lowers a minimum that is built in."""
        configs = {**needed_configs(name), "segment.bytes": str(self.segment_bytes)}
        if self.is_durable:
            configs["flush.messages"] = "1"
        if self.min_isr is not None:
            configs["min.insync.replicas"] = str(min(self.min_isr, replica_count))
            configs["unclean.leader.election.enable"] = "false"
        return configs


class Tenant[AnyShard: Shard[Any]](Struct, frozen=True, kw_only=True):
    """The declaration of one kind of coordinator: its topic, its keys, its state and its records.

    `key_type` is the type of its keys in FindCoordinator, and `resource_type` their type in ACLs.

    `decode` returns a record's key and value, or None for an unknown kind, which is skipped.
    If a value can be large, `encode_in_steps` does the same for the records of an outcome, and
    `decode_in_steps` for one record. They yield counts, as `steps.py` describes.

    `newest_only` is False if records add to earlier ones of the same key, so that all of them are
    needed.

    `need_of` says why the records that a request writes for a key need room on a full disk. The
    runtime itself recognizes tombstones and the writes of a client's transaction.

    `needs_records_below` returns True if a shard has state that a load from that offset would not
    find. This matters after an unclean election, when a log may lack the records that replaced
    deleted ones.
    """

    topic: TopicName
    topic_settings: Callable[[Settings], InternalTopic]
    key_type: int
    resource_type: ResourceType | None  # None: only brokers look for this coordinator.
    new_shard: Callable[[], AnyShard]
    encode: Callable[[Any], KeyValue]
    decode: Callable[[bytes, bytes | None], tuple[Any, Any] | None]
    encode_in_steps: Callable[[Sequence[Any]], Generator[int, None, list[KeyValue]]] | None = None
    decode_in_steps: Callable[[bytes, bytes], Generator[int, None, Any]] | None = None
    need_of: Callable[[AnyShard, str, Sequence[Any]], Need] = lambda *_: Need.CHANGE
    newest_only: bool = True
    needs_records_below: Callable[[AnyShard, Offset], bool] = lambda shard, offset: False
