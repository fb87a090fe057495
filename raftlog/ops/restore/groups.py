"""PURE. Builds new logs for `__consumer_offsets` and `__share_group_state` from their backups.

Groups keep their type, their epochs and their offsets as of the restore point, and lose their
members.

No group may skip records, so each committed offset must lie within its restored partition. With an
offset past the end, the group would skip the records that are written next. With an offset below
the start, or with none, clients jump to the end. For the same reason, a group that has committed
only after the restore point begins at the start.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain
from typing import Final, Literal, NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from raftlog.base.ids import NO_LEADER_EPOCH, GroupId, Offset, TopicId, TopicName
from raftlog.base.protocol.batches import Record, encode_batch, iterate_batches, iterate_records
from raftlog.base.slices import at_once
from raftlog.node.core.archive.segments import ArchiveName
from raftlog.node.core.coordinators.groups import codec
from raftlog.node.core.coordinators.groups.classic.records import GroupValue
from raftlog.node.core.coordinators.groups.consumer.records import RegexKey
from raftlog.node.core.coordinators.groups.records import (
    NO_TIMESTAMP_MS,
    ByMember,
    CoordinatorRecord,
    Key,
    OffsetKey,
    OffsetValue,
)
from raftlog.node.core.coordinators.groups.share.records import (
    ShareGroupKey,
    ShareGroupValue,
    ShareStates,
    ShareStatesKey,
    TopicStates,
)
from raftlog.node.core.coordinators.keys import partition_of
from raftlog.node.core.coordinators.shard import KeyValue
from raftlog.node.core.coordinators.share import records as share
from raftlog.node.core.coordinators.share.batches import below
from raftlog.node.core.coordinators.share.shard import ShareShard
from raftlog.node.core.log.replay.latest_per_key import LatestPerKey
from raftlog.node.core.sharing.records_in_flight import count_finished

BATCH_BYTES: Final = 64 * 1024  # A batch is closed at this size.

# Whole batches in the order of the log. It may be read several times.
type BackupBatches = Iterable[bytes]
type ValueKey = tuple[type, Key]  # Keys are tuples, so those of different kinds can be equal.
type _Reason = Literal["start", "end", "moment", "recreated", "transaction"]


@dataclass(frozen=True, slots=True, order=True)
class MovedGroup:
    """A group that continues at `offset` and not at `former_offset`.

    The reason is "moment" if it has committed after the restore point, and "start" or "end" if its
    offset lay outside the partition. It is "recreated" if the offset may belong to a deleted topic
    of the same name. Without a restore point, it is "transaction" if the records that it wrote
    together with its offset may be lost.
    """

    group: GroupId
    topic: TopicName
    partition: int
    former_offset: Offset
    offset: Offset
    reason: _Reason


class EarlierOffset(NamedTuple):
    """An offset that replaces the archived one. A `value` of None means the partition's start."""

    value: OffsetValue | None
    reason: _Reason


class GroupLog(NamedTuple):
    """A partition of one of the two topics, and where it ended at the restore point.

    If `restore_point_end` is None, all its batches count.
    """

    batches: BackupBatches
    restore_point_end: Offset | None = None

    @property
    def at_restore_point(self) -> Iterator[bytes]:
        for part in self.batches:
            batches = iterate_batches(part)
            yield b"".join(
                batch
                for header, batch in batches
                if self.restore_point_end is None or header.end_offset <= self.restore_point_end
            )


class RestoredGroups(NamedTuple):
    """`offsets` and `share_states` have the batches of each partition of the two topics.

    They get their offsets when they are appended.
    """

    offsets: list[list[bytes]]
    share_states: list[list[bytes]]
    group_count: int
    moved_groups: list[MovedGroup]


def restore_groups(
    offsets: Sequence[GroupLog],
    share_states: Sequence[GroupLog],
    logs: Mapping[ArchiveName, range],
    *,
    earlier: Mapping[OffsetKey, EarlierOffset] = {},
    undeleted: Mapping[TopicName, Mapping[OffsetKey, OffsetValue]] = {},
    unwritten: Container[tuple[TopicName, int]] = (),
    now_ms: int,
) -> RestoredGroups:
    """Return the new logs of the two topics, and the groups whose offsets have moved.

    `offsets` and `share_states` have each partition of the two topics. `logs` has the offset range
    of each restored partition.

    `earlier` replaces archived offsets. `undeleted` has all offsets of the topics of --deleted: the
    archived ones belong to later topics with these names. `unwritten` are the partitions that got
    their first record after the restore point. Raises CorruptMessage, InvalidRecord.
    """
    archived: dict[ValueKey, Struct | None] = {
        key: value
        for backup in offsets
        for key, value in newest_values(backup.at_restore_point).items()
    }
    last = {
        key: value
        for backup in offsets
        for key, value in newest_values(backup.batches).items()
        if isinstance(value, OffsetValue)
    }
    # An offset that was first committed after the restore point gets None, which means the start.
    archived |= dict.fromkeys(key for key in last if key not in archived)

    by_name = {(name.topic, name.partition): log for name, log in logs.items()}
    topic_ids = {name.topic: name.topic_id for name in logs}
    values: dict[ValueKey, Struct] = {}
    moved: list[MovedGroup] = []
    for (kind, key), value in archived.items():
        if isinstance(key, OffsetKey) and isinstance(value, OffsetValue | None):
            log = by_name.get((key.topic, key.partition))
            if log is None or key.topic in undeleted:
                continue
            chosen = earlier.get(key, EarlierOffset(value, "moment"))
            if value is not None and value.offset > 0 and (key.topic, key.partition) in unwritten:
                # The coordinator had not yet removed the offsets of a deleted topic with this name.
                chosen = EarlierOffset(None, "recreated")
            chosen = _unless_stale(chosen, topic_ids[key.topic])
            values[kind, key], move = _offset(
                key, chosen, last.get((kind, key)), log, now_ms=now_ms
            )
            if move.offset != move.former_offset:
                moved.append(move)
        elif isinstance(value, GroupValue):
            # A classic group continues as an empty group in its next generation.
            values[kind, key] = GroupValue(
                value.protocol_type, value.generation + 1, None, None, now_ms, ()
            )
        elif value is not None and not isinstance(key, ByMember | RegexKey):
            values[kind, key] = value
    for key, value in chain.from_iterable(each.items() for each in undeleted.values()):
        if (log := by_name.get((key.topic, key.partition))) is not None:
            chosen = _unless_stale(EarlierOffset(value, "moment"), topic_ids[key.topic])
            values[OffsetKey, key], move = _offset(key, chosen, None, log, now_ms=now_ms)
            if move.offset != move.former_offset:
                moved.append(move)

    snapshots = _share_snapshots(share_states, values, logs, moved, now_ms=now_ms)
    _note_share_states(values, snapshots, {name.topic_id: name.topic for name in logs})

    group_records = (
        (key.group_id, codec.encode(CoordinatorRecord(key, value)))
        for (_, key), value in values.items()
    )
    share_records = (
        (str(key), share.encode(share.StateRecord(key, value))) for key, value in snapshots.items()
    )
    return RestoredGroups(
        _logs(group_records, len(offsets), now_ms=now_ms),
        _logs(share_records, len(share_states), now_ms=now_ms),
        len({key.group_id for _, key in values}),
        sorted(moved),
    )


def newest_values(backup: BackupBatches) -> dict[ValueKey, Struct]:
    """Return the latest value of each key in a log, ignoring open transactions."""
    newest = LatestPerKey()
    for part in backup:
        at_once(newest.read(part))
    at_once(newest.finish())
    records = (codec.decode(record.key, record.value) for record in newest.survivors())
    # An offset has two stored key formats, so two surviving records may decode to the same key.
    values = {
        (type(record.key), record.key): record.value for record in records if record is not None
    }
    return {key: value for key, value in values.items() if value is not None}


def _unless_stale(chosen: EarlierOffset, topic_id: TopicId) -> EarlierOffset:
    """Begin at the start instead of an offset in another topic of the same name."""
    if chosen.value is None or chosen.value.belongs_to(topic_id):
        return chosen
    return EarlierOffset(None, "recreated")


def _offset(
    key: OffsetKey, chosen: EarlierOffset, last: Struct | None, log: range, *, now_ms: int
) -> tuple[OffsetValue, MovedGroup]:
    """Return a committed offset that lies within `log`, and whose retention begins now.

    `last` is the newest value in the archive. An offset that is moved loses its leader epoch,
    because that belonged to another record.
    """
    value = chosen.value or OffsetValue(log.start, NO_LEADER_EPOCH, "", now_ms)
    former_offset = last.offset if isinstance(last, OffsetValue) else value.offset
    reason = chosen.reason
    if value.offset > log.stop:
        value = replace(value, offset=log.stop, leader_epoch=NO_LEADER_EPOCH)
        reason = "end"
    elif 0 <= value.offset < log.start:  # A negative offset means that the group has none.
        value = replace(value, offset=log.start, leader_epoch=NO_LEADER_EPOCH)
        reason = "start"
    if value.expire_timestamp_ms != NO_TIMESTAMP_MS:
        retention_ms = value.expire_timestamp_ms - value.commit_timestamp_ms
        value = replace(value, expire_timestamp_ms=min(now_ms + retention_ms, 2**63 - 1))
    move = MovedGroup(*key, former_offset, value.offset, reason)
    return replace(value, commit_timestamp_ms=now_ms), move


def _share_shard(backups: Iterable[BackupBatches]) -> ShareShard:
    """Replay the logs of `__share_group_state`."""
    shard = ShareShard()
    for part in chain.from_iterable(backups):
        for _, batch in iterate_batches(part):
            for record in iterate_records(batch):
                if (decoded := share.decode(record.key or b"", record.value)) is not None:
                    shard.replay(decoded, record.offset)
    return shard


def _share_snapshots(
    backups: Sequence[GroupLog],
    values: Mapping[ValueKey, Struct],
    logs: Mapping[ArchiveName, range],
    moved: list[MovedGroup],
    *,
    now_ms: int,
) -> dict[share.SharePartition, share.Snapshot]:
    """Return the state of each share partition, cut at the partition's end.

    Those whose start was moved are added to `moved`.
    """
    states = _share_shard(backup.at_restore_point for backup in backups).states
    last_states = _share_shard(backup.batches for backup in backups).states
    names = {(name.topic_id, name.partition): name for name in logs}
    other_groups = {key.group_id for _, key in values} - {
        key.group_id for kind, key in values if kind is ShareGroupKey
    }
    snapshots = {}
    for key, last in {**states, **last_states}.items():
        name = names.get((key.topic_id, key.partition))
        known = values.get((ShareStatesKey, ShareStatesKey(key.group_id)))
        is_being_deleted = isinstance(known, ShareStates) and key.topic_id in known.deleting
        if name is None or key.group_id in other_groups or is_being_deleted:
            continue

        state = states.get(key, last)
        end_offset = logs[name].stop
        start_offset = min(state.start_offset, end_offset)
        batches = below(state.combine(), end_offset)
        had_started = key in states and state.start_offset != share.NO_OFFSET
        if last.start_offset != share.NO_OFFSET and not had_started:
            # The group began to read after the restore point. Without a start, it would jump to the
            # end.
            start_offset = logs[name].start
            batches = []
        if start_offset != last.start_offset:
            reason: _Reason = (
                "end" if key in states and state.start_offset > end_offset else "moment"
            )
            moved.append(
                MovedGroup(
                    key.group_id,
                    name.topic,
                    name.partition,
                    last.start_offset,
                    start_offset,
                    reason,
                )
            )

        count = share.NO_COUNT if start_offset == share.NO_OFFSET else count_finished(batches)
        snapshots[key] = share.Snapshot(
            snapshot_epoch=0,
            state_epoch=state.state_epoch,
            leader_epoch=state.leader_epoch,
            start_offset=start_offset,
            delivery_complete_count=count,
            create_timestamp_ms=state.created_ms,
            write_timestamp_ms=now_ms,
            batches=tuple(batches),
        )
    return snapshots


def _note_share_states(
    values: dict[ValueKey, Struct],
    snapshots: Mapping[share.SharePartition, share.Snapshot],
    names: Mapping[TopicId, str],
) -> None:
    """Make the metadata of each share group list exactly the share partitions that are restored.

    The two topics were backed up at different times, so they may disagree.
    """
    states: dict[GroupId, dict[TopicId, set[int]]] = {
        key.group_id: {} for kind, key in values if kind is ShareGroupKey
    }
    for key, snapshot in snapshots.items():
        states.setdefault(key.group_id, {}).setdefault(key.topic_id, set()).add(key.partition)
        group = values.get((ShareGroupKey, ShareGroupKey(key.group_id)))
        # A group with a lower epoch than its state would not be allowed to change that state.
        if not isinstance(group, ShareGroupValue) or group.epoch < snapshot.state_epoch:
            values[ShareGroupKey, ShareGroupKey(key.group_id)] = ShareGroupValue(
                snapshot.state_epoch
            )
    for group_id, topics in states.items():
        initialized = {
            topic_id: TopicStates(names[topic_id], frozenset(numbers))
            for topic_id, numbers in topics.items()
        }
        values[ShareStatesKey, ShareStatesKey(group_id)] = ShareStates(initialized=initialized)


def _logs(
    records: Iterable[tuple[str, KeyValue]], partition_count: int, *, now_ms: int
) -> list[list[bytes]]:
    """Return the batches of each partition.

    Each record comes with the coordinator key that determines its partition.
    """
    logs: list[list[list[Record]]] = [[] for _ in range(partition_count)]
    room_bytes = [0] * partition_count
    for text, (key, value) in records:
        number = partition_of(text, partition_count)
        if room_bytes[number] <= 0:
            logs[number].append([])
            room_bytes[number] = BATCH_BYTES
        logs[number][-1].append(Record(0, now_ms, key, value))
        room_bytes[number] -= len(key) + len(value or b"")
    return [[encode_batch(batch) for batch in log] for log in logs]
