"""What the methods about groups return."""

from __future__ import annotations

from dataclasses import dataclass

from raftlog.base.ids import TopicPartition


@dataclass(frozen=True, slots=True)
class GroupSummary:
    """A group in the list of all groups.

    `coordinator` is a broker id. Old brokers do not report `state` and `type`, which are then None.

    `lag` is the number of unread records in the partitions whose lag is known, or None if there are
    none. `lag_max` also counts all records of the partitions without a committed offset.
    `is_lag_complete` is True if the lag of every partition is known. `is_lag_bounded` is False if
    the lag may exceed `lag_max`, for example because a partition has no leader.
    """

    name: str
    state: str | None
    type: str | None
    protocol: str | None
    coordinator: int
    lag: int | None = None
    lag_max: int | None = None
    is_lag_complete: bool = False
    is_lag_bounded: bool = False


@dataclass(frozen=True, slots=True)
class Member:
    """A member of a group.

    It reads the partitions in `assigned`, and the coordinator wants it to read those in `target`.

    Members of classic groups have no epoch, target or subscription. Members of share groups have no
    target. The partitions of a Kafka Streams instance are those that its active tasks read.
    """

    member_id: str
    client_id: str
    host: str
    instance_id: str | None = None
    rack: str | None = None
    epoch: int | None = None
    assigned: tuple[TopicPartition, ...] = ()
    target: tuple[TopicPartition, ...] | None = None
    subscribed: tuple[str, ...] | None = None
    regex: str | None = None


@dataclass(frozen=True, slots=True)
class GroupPartition:
    """The position of a group in one partition. A value that is not known is None.

    `committed` is the offset at which the group continues. For a share group, it is the first
    record that the group has not finished. Without it, `lag` depends on where the group will start,
    and `lag_max` counts all records. Only a share group has several `members` here.

    `lag` counts offsets. It is 0 if only transaction markers and aborted records are left.
    """

    topic: str
    partition: int
    committed: int | None
    end: int | None
    lag: int | None
    lag_max: int | None
    members: tuple[Member, ...] = ()


@dataclass(frozen=True, slots=True)
class GroupDescription:
    """A group with its members, and its position in each partition of the topics that it reads.

    `type` is `classic`, `consumer`, `share` or `streams`. Classic groups have no epochs.
    `coordinator` is a broker id. If an old broker knows only the offsets of a group, `type` and the
    coordinator are None. `waiting` counts the delayed jobs, which are not lag. For ordered
    workers, it includes the records behind them.
    """

    name: str
    state: str
    type: str | None = None
    assignor: str | None = None
    members: tuple[Member, ...] = ()
    partitions: tuple[GroupPartition, ...] = ()
    coordinator: int | None = None
    coordinator_address: str | None = None
    epoch: int | None = None
    assignment_epoch: int | None = None
    waiting: int = 0

    @property
    def lag(self) -> int:
        """The number of unread records, in the partitions whose lag is known."""
        return sum(partition.lag or 0 for partition in self.partitions)

    @property
    def lag_max(self) -> int:
        """The lag if the group reads each partition without a committed offset from its start.

        It is an upper bound only if every partition has a `lag_max`.
        """
        return sum(partition.lag_max or 0 for partition in self.partitions)


@dataclass(frozen=True, slots=True)
class OffsetChange:
    """The change of a group's offset in one partition.

    `old` is None if there was no offset, and `new` is None if the offset is deleted.
    """

    partition: TopicPartition
    old: int | None
    new: int | None


@dataclass(frozen=True, slots=True)
class OffsetChanges:
    """The offsets that were changed or, after a dry run, would be.

    `group_type` is None for a new group.

    After a dry run of `reset_offsets`, `warning` is set if the group has members, which would make
    the real call fail. `replay_warning` is set if delayed jobs may run twice.

    `reset_offsets` leaves the partitions in `skipped` alone: they have no offset to shift, or no
    saved one. The saved offset of those in `limited` is outside the partition, so they get its
    start or end.
    """

    group_type: str | None
    changes: tuple[OffsetChange, ...]
    warning: str | None = None
    replay_warning: str | None = None
    skipped: tuple[TopicPartition, ...] = ()
    limited: tuple[TopicPartition, ...] = ()
