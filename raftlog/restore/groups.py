"""PURE. The groups of a restored cluster: fresh logs of `__consumer_offsets` and `__share_group_state`, made from their copies.

Groups keep their type, their epochs and their offsets, and lose their members. Each offset lies within its restored partition.
Past the end, the group would skip the records that are written there next. Below the start, or without an offset, clients jump to the end.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, Literal, NamedTuple, TypeAlias

from msgspec import Struct
from msgspec.structs import replace

from raftlog.core.coordinators.groups import codec
from raftlog.core.coordinators.groups.classic.records import GroupValue
from raftlog.core.coordinators.groups.consumer.records import RegexKey
from raftlog.core.coordinators.groups.records import NO_TIMESTAMP_MS, ByMember, CoordinatorRecord, Key, OffsetKey, OffsetValue
from raftlog.core.coordinators.groups.share.records import ShareGroupKey, ShareGroupValue, ShareStates, ShareStatesKey, TopicStates
from raftlog.core.coordinators.keys import partition_of
from raftlog.core.coordinators.shard import KeyValue
from raftlog.core.coordinators.share import records as share
from raftlog.core.coordinators.share.shard import ShareShard
from raftlog.core.log.newest import NewestRecords
from raftlog.core.sharing.records_in_flight import FINISHED
from raftlog.core.tiering.segments import RemoteName
from raftlog.ids import NO_LEADER_EPOCH, GroupId, Offset, ProducerId, TopicId, TopicName
from raftlog.protocol.batches import BatchHeader, Record, encode_batch, iterate_batches, iterate_records
from raftlog.protocol.control_records import encode_end_marker
from raftlog.restore.transactions import Rewind
from raftlog.slices import at_once
from raftlog.storage.markers import end_marker

BATCH_BYTES: Final = 64 * 1024  # A batch is closed at this size.

Copy: TypeAlias = Iterable[bytes]  # Whole batches in the order of the log. It may be read several times.
_Key: TypeAlias = tuple[type, Key]  # Keys are tuples, so those of different kinds can be equal.
_Reason: TypeAlias = Literal["start", "end", "recreated", "transaction"]


@dataclass(frozen=True, slots=True, order=True)
class MovedGroup:
    """A group that continues at `offset` and not at `former_offset`.

    The reason is "start" or "end" if its offset lay outside the partition, "recreated" if it may belong to a deleted topic of the same name,
    and "transaction" if the records that it wrote together with its offset may be lost.
    """

    group: GroupId
    topic: TopicName
    partition: int
    former_offset: Offset
    offset: Offset
    reason: _Reason


class RestoredGroups(NamedTuple):
    """`offsets` and `share_states` have the batches of each partition of the two topics. They get their offsets when they are appended."""

    offsets: list[list[bytes]]
    share_states: list[list[bytes]]
    group_count: int
    moved_groups: list[MovedGroup]
    rewinds: Mapping[ProducerId, Rewind]  # Those that could be applied, and those of the producers that continued after them.


def restore_groups(
    offsets: Sequence[Copy],
    share_states: Sequence[Copy],
    logs: Mapping[RemoteName, range],
    rewinds: Mapping[ProducerId, Rewind],
    *,
    deleted_ms: Mapping[tuple[TopicName, int], int] = {},
    now_ms: int,
) -> RestoredGroups:
    """Take one copy for each partition of the two topics, and the offsets of the restored partitions. Raises CorruptMessage, InvalidRecord.

    `deleted_ms` has the deletions that a copy of `offsets` may not know of, by the topic's name and the number of that copy.
    """
    archived = {key: value for copy in offsets for key, value in _newest(copy).items()}
    kept, rewinds = _rewound(offsets, archived, rewinds)
    by_name = {(name.topic, name.partition): log for name, log in logs.items()}
    ends = {name: log.stop for name, log in logs.items()}
    values: dict[_Key, Struct] = {}
    moved: list[MovedGroup] = []
    for (kind, key), value in archived.items():
        if isinstance(key, OffsetKey) and isinstance(value, OffsetValue):
            if (log := by_name.get((key.topic, key.partition))) is None:
                continue
            deletion_ms = deleted_ms.get((key.topic, partition_of(key.group_id, len(offsets))))
            values[kind, key], move = _offset(key, value, kept.get((kind, key)), log, deleted_ms=deletion_ms, now_ms=now_ms)
            moved += [move] if move.offset != move.former_offset else []
        elif isinstance(value, GroupValue):
            values[kind, key] = GroupValue(value.protocol_type, value.generation + 1, None, None, now_ms, ())
        elif not isinstance(key, ByMember | RegexKey):
            values[kind, key] = value
    snapshots = _share_snapshots(share_states, values, ends, moved, now_ms=now_ms)
    _note_share_states(values, snapshots, {name.topic_id: name.topic for name in ends})
    group_records = ((key.group_id, codec.encode(CoordinatorRecord(key, value))) for (_, key), value in values.items())
    share_records = ((str(key), share.encode(share.StateRecord(key, value))) for key, value in snapshots.items())
    return RestoredGroups(
        _logs(group_records, len(offsets), now_ms=now_ms),
        _logs(share_records, len(share_states), now_ms=now_ms),
        len({key.group_id for _, key in values}),
        sorted(moved),
        rewinds,
    )


def _newest(copy: Copy) -> dict[_Key, Struct]:
    """Return what a log adds up to, without its open transactions."""
    newest = NewestRecords()
    for part in copy:
        at_once(newest.read(part))
    at_once(newest.finish())
    records = (codec.decode(record.key, record.value) for record in newest.survivors())
    values = {(type(record.key), record.key): record.value for record in records if record is not None}  # An offset has two kinds of keys.
    return {key: value for key, value in values.items() if value is not None}


def _rewound(
    copies: Sequence[Copy], archived: dict[_Key, Struct], wanted: Mapping[ProducerId, Rewind]
) -> tuple[dict[_Key, Struct], Mapping[ProducerId, Rewind]]:
    """Return the values without the commits of `wanted` and those that build on them, and the rewinds that were applied.

    A producer is left as it is if compaction may have removed an offset that its group would have to go back to, or if such a producer has
    overwritten one of its offsets.
    """
    left: set[ProducerId] = set()
    rewinds = dict(wanted)
    while rewinds:
        before = dict(rewinds)
        found = [_undone(copy, rewinds, left) for copy in copies]
        if rewinds != before:
            continue
        kept: dict[_Key, Struct] = {}
        impossible: set[ProducerId] = set()
        for copy, (undone, overwritten) in zip(copies, found, strict=True):
            kept |= _values_before(copy, rewinds, undone)
            impossible.update(undone[key].producer_id for key in overwritten)
            if (without_earlier := [key for key in undone if key in archived and key not in kept]) and _has_gaps(copy):
                impossible.update(undone[key].producer_id for key in without_earlier)
        if not impossible:
            return kept, rewinds
        left |= impossible
        rewinds = {producer_id: rewind for producer_id, rewind in wanted.items() if producer_id not in left}
    return archived, rewinds


def _undone(copy: Copy, rewinds: dict[ProducerId, Rewind], left: Container[ProducerId]) -> tuple[dict[_Key, BatchHeader], set[_Key]]:
    """Return the offsets that `rewinds` undo, each with its first such batch, and those of them that a producer in `left` commits later.

    Any other producer that commits one of them later is added to `rewinds`. It has continued after the input that must be read again.
    """
    undone: dict[_Key, BatchHeader] = {}
    overwritten: set[_Key] = set()
    pending: dict[ProducerId, list[tuple[BatchHeader, bytes | memoryview]]] = {}
    for header, batch in (each for part in copy for each in iterate_batches(part) if each[0].is_transactional):
        producer_id, place = header.producer_id, Rewind(header.producer_epoch, header.max_timestamp_ms)
        if not header.is_control:
            pending.setdefault(producer_id, []).append((header, batch))
            continue
        batches, is_rewound = pending.pop(producer_id, []), producer_id in rewinds and place >= rewinds[producer_id]
        if not (undone or is_rewound) or (marker := end_marker(header, batch)) is None or not marker.committed:
            continue
        keys = {key: first for first, each in reversed(batches) for key in _keys(each)}
        if producer_id in left:
            overwritten |= keys.keys() & undone.keys()
        elif is_rewound or keys.keys() & undone.keys():
            rewinds[producer_id] = min(rewinds.get(producer_id, place), place)
            undone |= {key: first for key, first in keys.items() if key not in undone}
    return undone, overwritten


def _keys(batch: bytes | memoryview) -> list[_Key]:
    records = (codec.decode(record.key or b"", None) for record in iterate_records(batch))
    return [(type(record.key), record.key) for record in records if record is not None]


def _values_before(copy: Copy, rewinds: Mapping[ProducerId, Rewind], undone: Mapping[_Key, BatchHeader]) -> dict[_Key, Struct]:
    """Return what a log adds up to without `rewinds`. A later commit outside a transaction may move an undone offset back, but not forward."""
    values = _newest(_aborting(copy, rewinds))
    if not undone:
        return values
    first_offset = min(header.base_offset for header in undone.values())

    def is_later(record: Record) -> bool:
        found = codec.decode(record.key or b"", None)
        first = None if found is None else undone.get((type(found.key), found.key))
        return first is not None and first.base_offset < record.offset

    def without_later(header: BatchHeader, batch: bytes | memoryview) -> bytes | memoryview:
        if header.is_transactional or header.base_offset < first_offset:
            return batch
        kept = (record for record in iterate_records(batch) if not is_later(record))
        return b"".join(record.offset.to_bytes(8) + encode_batch([Record(0, 0, record.key, record.value)])[8:] for record in kept)

    earlier = _newest(b"".join(without_later(*each) for each in iterate_batches(part)) for part in _aborting(copy, rewinds))
    for key in undone:
        value, before = values.get(key), earlier.get(key)
        if before is None:
            values.pop(key, None)
        elif isinstance(value, OffsetValue) and isinstance(before, OffsetValue) and before.offset < value.offset:
            values[key] = before
    return values


def _aborting(copy: Copy, rewinds: Mapping[ProducerId, Rewind]) -> Iterator[bytes]:
    """Yield a log in which the markers of `rewinds` abort their transactions."""
    for part in copy:
        batches: list[bytes | memoryview] = []
        for header, batch in iterate_batches(part):
            rewind = rewinds.get(header.producer_id) if header.is_control else None
            if rewind is not None and (header.producer_epoch, header.max_timestamp_ms) >= rewind:
                batches.append(encode_end_marker(header.producer_id, header.producer_epoch, committed=False, coordinator_epoch=0, timestamp_ms=0))
            else:
                batches.append(batch)
        yield b"".join(batches)


def _has_gaps(copy: Copy) -> bool:
    count = 0
    for part in copy:
        for header, _ in iterate_batches(part):
            count += header.record_count
            if count != header.end_offset:
                return True
    return False


def _offset(
    key: OffsetKey, archived: OffsetValue, rewound: Struct | None, log: range, *, deleted_ms: int | None, now_ms: int
) -> tuple[OffsetValue, MovedGroup]:
    """Return a committed offset whose retention begins now. If it is moved, it has no leader epoch: that belonged to another record."""
    value = rewound if isinstance(rewound, OffsetValue) else OffsetValue(log.start, NO_LEADER_EPOCH, "", now_ms)
    reason: _Reason = "transaction"
    if value is rewound and deleted_ms is not None and value.commit_timestamp_ms <= deleted_ms:
        value, reason = OffsetValue(log.start, NO_LEADER_EPOCH, "", now_ms), "recreated"
    elif value.offset > log.stop:
        value, reason = replace(value, offset=log.stop, leader_epoch=NO_LEADER_EPOCH), "end"
    elif 0 <= value.offset < log.start:  # A negative offset means that the group has none.
        value, reason = replace(value, offset=log.start, leader_epoch=NO_LEADER_EPOCH), "start" if archived.offset < log.start else reason
    if value.expire_timestamp_ms != NO_TIMESTAMP_MS:
        value = replace(value, expire_timestamp_ms=min(value.expire_timestamp_ms - value.commit_timestamp_ms + now_ms, 2**63 - 1))
    return replace(value, commit_timestamp_ms=now_ms), MovedGroup(*key, archived.offset, value.offset, reason)


def _share_snapshots(
    copies: Sequence[Copy], values: Mapping[_Key, Struct], ends: Mapping[RemoteName, Offset], moved: list[MovedGroup], *, now_ms: int
) -> dict[share.SharePartition, share.Snapshot]:
    """Return the state of each share partition, cut at the partition's end. Those whose start was moved are added to `moved`."""
    shard = ShareShard()
    for record in (record for copy in copies for part in copy for _, batch in iterate_batches(part) for record in iterate_records(batch)):
        if (decoded := share.decode(record.key or b"", record.value)) is not None:
            shard.replay(decoded, record.offset)
    names = {(name.topic_id, name.partition): name for name in ends}
    other_groups = {key.group_id for _, key in values} - {key.group_id for kind, key in values if kind is ShareGroupKey}
    snapshots = {}
    for key, state in shard.states.items():
        name, known = names.get((key.topic_id, key.partition)), values.get((ShareStatesKey, ShareStatesKey(key.group_id)))
        if name is None or key.group_id in other_groups or (isinstance(known, ShareStates) and key.topic_id in known.deleting):
            continue
        end_offset = ends[name]
        if state.start_offset > end_offset:
            moved.append(MovedGroup(key.group_id, name.topic, name.partition, state.start_offset, end_offset, "end"))
        batches = [one._replace(last_offset=min(one.last_offset, end_offset - 1)) for one in state.combine() if one.first_offset < end_offset]
        finished_count = sum(one.last_offset - one.first_offset + 1 for one in batches if one.delivery_state in FINISHED)
        snapshots[key] = share.Snapshot(
            snapshot_epoch=0,
            state_epoch=state.state_epoch,
            leader_epoch=state.leader_epoch,
            start_offset=min(state.start_offset, end_offset),
            delivery_complete_count=share.NO_COUNT if state.start_offset == share.NO_OFFSET else finished_count,
            create_timestamp_ms=state.created_ms,
            write_timestamp_ms=now_ms,
            batches=tuple(batches),
        )
    return snapshots


def _note_share_states(values: dict[_Key, Struct], snapshots: Mapping[share.SharePartition, share.Snapshot], names: Mapping[TopicId, str]) -> None:
    """Make each share group know exactly the states that are restored. The two topics were copied at different times."""
    states: dict[GroupId, dict[TopicId, set[int]]] = {key.group_id: {} for kind, key in values if kind is ShareGroupKey}
    for key, snapshot in snapshots.items():
        states.setdefault(key.group_id, {}).setdefault(key.topic_id, set()).add(key.partition)
        group = values.get((ShareGroupKey, ShareGroupKey(key.group_id)))
        if not isinstance(group, ShareGroupValue) or group.epoch < snapshot.state_epoch:  # A lower epoch could not change the state.
            values[ShareGroupKey, ShareGroupKey(key.group_id)] = ShareGroupValue(snapshot.state_epoch)
    for group_id, topics in states.items():
        initialized = {topic_id: TopicStates(names[topic_id], frozenset(numbers)) for topic_id, numbers in topics.items()}
        values[ShareStatesKey, ShareStatesKey(group_id)] = ShareStates(initialized=initialized)


def _logs(records: Iterable[tuple[str, KeyValue]], partition_count: int, *, now_ms: int) -> list[list[bytes]]:
    """Return the batches of each partition. Each record comes with the text that chooses its partition."""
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
