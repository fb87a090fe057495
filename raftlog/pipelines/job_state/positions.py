"""PURE: decides whether a reader can continue at its position in a partition.

This is the rule for all readers: groups, queues, queries, sinks and mirrors. A fact that is None is
unknown, and never a loss. So a running job checks each step with the facts that it has anyway.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum, auto
from typing import Final, NamedTuple

from raftlog.base.ids import NO_UUID, Offset, TopicPartition
from raftlog.base.text.display import offsets_text
from raftlog.clients.admin.queries.offsets import EpochEnd

NEAR_SHARE: Final = 0.75  # Retention is near when a reader is behind by this fraction of it.
KEEPS_UP_MS: Final = 60_000  # A running reader with less lag may only wait for its next commit.
DELETE_RETENTION_MS_DEFAULT: Final = 86_400_000


class Position(NamedTuple):
    """What a reader has stored about one partition."""

    offset: Offset  # The next one to read.
    topic_id: str | None = None  # With dashes.
    epoch: int | None = None  # The leader epoch of the record before the offset.
    last: object = None  # The last record that was read, as any digest that can be compared.
    # When the reader began, or last had all records. Only a reader that passes deletes on has it.
    caught_up_ms: int | None = None


class Retention(NamedTuple):
    """How long a topic keeps its records and its deletes. None means for ever."""

    records_ms: int | None = None
    # `min.compaction.lag.ms` does not extend this, because it counts from a record's own timestamp.
    deletes_ms: int | None = None

    @classmethod
    def of(cls, configs: Mapping[str, str]) -> Retention:
        policy = configs.get("cleanup.policy", "")
        records_ms = int(configs.get("retention.ms", -1))
        deletes_ms = int(configs.get("delete.retention.ms", DELETE_RETENTION_MS_DEFAULT))
        return cls(
            records_ms if records_ms >= 0 and "delete" in policy else None,
            deletes_ms if "compact" in policy else None,
        )


class Timer(NamedTuple):
    """Unread records may be deleted `kept_ms` after `since_ms`, if both are known."""

    kept_ms: int | None
    since_ms: int | None


class SizeLimit(NamedTuple):
    """The `retention.bytes` of a partition, and its average bytes per offset."""

    kept_bytes: int
    offset_bytes: float


class Tail(NamedTuple):
    """What the source has now from the reader's last record up to its position."""

    last: object  # The digest of the last record there, or None if there is no record.
    is_compacted: bool = False  # True if compaction may have removed records there.


class Backlog(NamedTuple):
    """What waits in a partition after a position. This is the one definition of a job's lag."""

    # The offsets up to the high watermark, also behind an open transaction. It is 0 if they are
    # known to be only markers and aborted records.
    lag: int = 0
    first_ms: int | None = None  # The timestamp of the first record.
    held_at: Offset | None = None  # Set if the next record is in an open transaction.
    holds_others: bool = False  # True if finished writes wait behind that transaction.

    @property
    def is_readable(self) -> bool:
        """True if a reader of committed records could go on."""
        return self.lag > 0 and self.held_at is None


class Source(NamedTuple):
    """What is known about the partition of a position."""

    key: TopicPartition
    offsets: range
    topic_id: str | None = None
    # If it is a mirror of the position's topic, both have the same records up to this offset.
    shared_end: Offset | None = None
    epoch_end: EpochEnd | None = None  # The leader's answer for the position's epoch (KIP-320).
    tail: Tail | None = None
    retention: Retention = Retention()
    unread_ms: int | None = None  # The timestamp of the first unread record.
    is_unread_compacted: bool = False  # True if compaction has removed unread records.
    size_limit: SizeLimit | None = None
    timers: tuple[Timer, ...] = ()  # Further deletions, in the topic of a captured table.
    backlog: Backlog = Backlog()


class Reason(Enum):
    """Why a position does not hold."""

    RECREATED = auto()  # The topic is another one of the same name.
    NOT_MIRRORED = auto()  # The topic is a mirror that lacks records which were read.
    TRUNCATED = auto()  # A restore or an unclean election has removed records which were read.
    UNKNOWN_EPOCH = auto()  # The leader's epoch is older than the position's.
    SHORT = auto()  # The partition ends before the position.
    REPLACED = auto()  # The last record is another one. It is unknown where the logs diverge.
    DELETED = auto()  # Unread records were deleted.
    MISSED_DELETES = auto()  # Compaction may have removed unread deletes.


class Continue(NamedTuple):
    """The position holds. `retention_left_s` is None if no unread record is known to expire."""

    retention_left_s: float | None = None
    is_retention_near: bool = False


class Loss(NamedTuple):
    """The position does not hold. A reader that accepts this continues at `resume_offset`."""

    reason: Reason
    problem: str
    resume_offset: Offset

    @property
    def may_be_stale(self) -> bool:
        """True if a leader that is being replaced could give the same answer for a moment."""
        return self.reason in (Reason.SHORT, Reason.UNKNOWN_EPOCH)


def check(position: Position, source: Source, *, now_ms: int = 0) -> Continue | Loss:
    """Return the first loss, or the margin before retention. Only `retention` needs `now_ms`."""
    return (
        _other_topic(position, source)
        or _other_records(position, source)
        or _unread_removed(position, source, now_ms)
        or _margin(position, source, now_ms)
    )


def is_near(*, behind: float, kept: float) -> bool:
    """True if a reader is behind by most of what a topic keeps, in time, bytes or offsets."""
    return behind > NEAR_SHARE * kept


def advised_bytes(unread_count: int, limit: SizeLimit | None) -> int | None:
    """Return a `retention.bytes` with enough room, if the present one is near."""
    if limit is None or unread_count <= 1:  # The last offset may be a transaction's marker.
        return None
    unread_bytes = int(unread_count * limit.offset_bytes)
    return (
        2 * max(unread_bytes, limit.kept_bytes)
        if is_near(behind=unread_bytes, kept=limit.kept_bytes)
        else None
    )


def is_same_topic(stored_id: str | None, topic_id: str | None) -> bool:
    """Topics have no id before Kafka 2.8, and get one at the upgrade."""
    return topic_id is None or stored_id in (None, topic_id, str(NO_UUID))


def _other_topic(position: Position, source: Source) -> Loss | None:
    if is_same_topic(position.topic_id, source.topic_id):
        return None
    if source.shared_end is None:
        problem = f"{source.key.topic} was deleted and created again, or this is another cluster"
        return Loss(Reason.RECREATED, problem, source.offsets.start)
    if source.shared_end < position.offset:
        problem = (
            f"{source.key} has lost the offsets {offsets_text(source.shared_end, position.offset)}"
            ", which were read already: the mirror has not copied these records to this cluster"
        )
        return Loss(Reason.NOT_MIRRORED, problem, source.shared_end)
    return None


def _other_records(position: Position, source: Source) -> Loss | None:
    end = source.epoch_end
    if end is not None and 0 <= end.offset < position.offset:
        earlier = "" if end.epoch == position.epoch else ", and perhaps earlier ones"
        problem = (
            f"{source.key} has lost the offsets {offsets_text(end.offset, position.offset)}, which "
            f"were read already: a restore or an unclean election has removed these records"
            f"{earlier}. New records get the same offsets"
        )
        return Loss(Reason.TRUNCATED, problem, end.offset)
    if position.offset > source.offsets.stop:
        problem = (
            f"{source.key} ends at offset {source.offsets.stop}, but was read up to "
            f"{position.offset}; the partition has lost records"
        )
        return Loss(Reason.SHORT, problem, source.offsets.stop)
    if _is_replaced(position.last, source.tail):
        problem = (
            f"{source.key}: the last record that was read, before offset {position.offset}, was "
            "replaced, and perhaps earlier ones. "
            "The cluster may run on an earlier copy of its files"
        )
        return Loss(Reason.REPLACED, problem, position.offset)
    if end is not None and end.offset < 0:
        problem = (
            f"{source.key} was read up to the leader epoch {position.epoch}, which is later than "
            "the leader's. This may be an older copy of the cluster"
        )
        return Loss(Reason.UNKNOWN_EPOCH, problem, position.offset)
    return None


def _is_replaced(last: object, tail: Tail | None) -> bool:
    """A missing record is no loss if compaction has removed it. A different record always is."""
    if last is None or tail is None:
        return False
    return not tail.is_compacted if tail.last is None else tail.last != last


def _unread_removed(position: Position, source: Source, now_ms: int) -> Loss | None:
    start = source.offsets.start
    if position.offset < start:
        problem = (
            f"{source.key}: the offsets {offsets_text(position.offset, start)} were deleted before "
            "they were read, probably by retention"
        )
        return Loss(Reason.DELETED, problem, start)
    kept_ms = source.retention.deletes_ms
    since_ms = position.caught_up_ms
    is_late = kept_ms is not None and since_ms is not None and now_ms - since_ms > kept_ms
    if is_late and source.is_unread_compacted:
        problem = (
            f"{source.key}: the reader is further behind than the topic keeps deletes "
            "(delete.retention.ms), and compaction may have removed some, "
            "so deleted rows could stay in the copy"
        )
        return Loss(Reason.MISSED_DELETES, problem, position.offset)
    return None


def _margin(position: Position, source: Source, now_ms: int) -> Continue:
    margins_ms = [
        (max(kept_ms - max(now_ms - since_ms, 0), 0), kept_ms)
        for kept_ms, since_ms in (
            Timer(source.retention.records_ms, source.unread_ms),
            Timer(source.retention.deletes_ms, position.caught_up_ms),
            *source.timers,
        )
        if kept_ms is not None and since_ms is not None and position.offset < source.offsets.stop
    ]
    return Continue(
        min((left_ms / 1000 for left_ms, _ in margins_ms), default=None),
        any(is_near(behind=kept_ms - left_ms, kept=kept_ms) for left_ms, kept_ms in margins_ms),
    )
