"""The fresh logs of groups and share groups, as a coordinator loads them."""

from __future__ import annotations

from uuid import UUID

from raftlog.base.protocol.batches import Record, decode_records, encode_batch
from raftlog.base.protocol.control_records import encode_end_marker
from raftlog.node.core.archive.segments import ArchiveName
from raftlog.node.core.coordinators.groups import codec
from raftlog.node.core.coordinators.groups.classic.records import GroupKey, GroupValue, MemberValue
from raftlog.node.core.coordinators.groups.consumer import records as consumer
from raftlog.node.core.coordinators.groups.records import CoordinatorRecord, OffsetKey, OffsetValue
from raftlog.node.core.coordinators.groups.shard import GroupShard
from raftlog.node.core.coordinators.groups.share import records as share_group
from raftlog.node.core.coordinators.groups.streams import records as streams
from raftlog.node.core.coordinators.share import records as share
from raftlog.node.core.coordinators.share.batches import StateBatch
from raftlog.ops.restore.deleted_offsets import offsets_at_deletion
from raftlog.ops.restore.groups import GroupLog, MovedGroup, RestoredGroups, restore_groups

NOW_MS = 10**12
ORDERS = UUID(int=7)
GONE = UUID(int=8)
ENDS = {ArchiveName("orders", ORDERS, number): range(100) for number in range(2)}


def batch(key, value, producer_id: int = -1, *, time_ms: int = 0) -> bytes:
    encoded = (
        share.encode(share.StateRecord(key, value))
        if isinstance(key, share.SharePartition)
        else codec.encode(CoordinatorRecord(key, value))
    )
    return encode_batch(
        [Record(0, time_ms, *encoded)], producer_id=producer_id, transactional=producer_id >= 0
    )


def commit(
    offset: int,
    group: str = "g",
    *,
    topic: str = "orders",
    partition: int = 0,
    producer_id: int = -1,
) -> bytes:
    return batch(OffsetKey(group, topic, partition), OffsetValue(offset, 3, "note", 5), producer_id)


def marker(producer_id: int, *, committed: bool = True, time_ms: int = 0) -> bytes:
    return encode_end_marker(
        producer_id, 0, committed=committed, coordinator_epoch=0, timestamp_ms=time_ms
    )


def log(*batches: bytes, start_offset: int = 0) -> list[bytes]:
    return [offset.to_bytes(8) + one[8:] for offset, one in enumerate(batches, start_offset)]


def loaded(groups: RestoredGroups) -> GroupShard:
    shard = GroupShard()
    for offset, record in enumerate(decode_records(b"".join(groups.offsets[0]))):
        shard.replay(codec.decode(record.key, record.value), offset)
    return shard


def test_groups_keep_their_types_and_offsets_and_lose_their_members() -> None:
    member = MemberValue("m", None, "client", "host", 1, 1, b"", b"")
    copy = log(
        batch(GroupKey("classic"), GroupValue("consumer", 4, "range", "m", 5, (member,))),
        batch(consumer.MemberMetadataKey("consumer", "m"), consumer.MemberMetadata()),
        batch(consumer.ConsumerGroupKey("consumer"), consumer.ConsumerGroupValue(9)),
        batch(consumer.TargetEpochKey("consumer"), consumer.TargetEpochValue(9)),
        batch(streams.MemberMetadataKey("streams", "m"), streams.MemberMetadata()),
        batch(streams.StreamsGroupKey("streams"), streams.StreamsGroupValue(epoch=2)),
        *(commit(10, group) for group in ("classic", "consumer", "streams", "deleted")),
        batch(OffsetKey("deleted", "orders", 0), None),
    )
    groups = restore_groups([GroupLog(copy)], [], ENDS, now_ms=NOW_MS)
    shard = loaded(groups)
    assert (groups.group_count, groups.moved_groups) == (3, [])
    assert {name: (group.TYPE, group.is_empty) for name, group in shard.groups.items()} == {
        name: (name, True) for name in ("classic", "consumer", "streams")
    }
    for name, group in shard.groups.items():
        assert shard.offsets.of_group(name) == {("orders", 0): OffsetValue(10, 3, "note", NOW_MS)}
        assert group.offset_expiry_base_ms(NOW_MS) == NOW_MS


def test_an_offset_of_another_topic_id_is_not_restored() -> None:
    commits = (
        batch(OffsetKey("g", "orders", number), OffsetValue(10, 3, "", 5, topic_id=topic_id))
        for number, topic_id in enumerate((ORDERS, UUID(int=ORDERS.int + 1)))
    )
    groups = restore_groups([GroupLog(log(*commits))], [], ENDS, now_ms=NOW_MS)
    assert [each.offset for each in loaded(groups).offsets.of_group("g").values()] == [10, 0]
    assert [each.reason for each in groups.moved_groups] == ["recreated"]


def test_no_offset_is_past_the_end_or_on_a_missing_partition() -> None:
    copy = log(
        commit(101), commit(100, partition=1), commit(5, partition=2), commit(5, topic="gone")
    )
    groups = restore_groups([GroupLog(copy)], [], ENDS, now_ms=NOW_MS)
    assert loaded(groups).offsets.of_group("g") == {
        ("orders", 0): OffsetValue(100, -1, "note", NOW_MS),
        ("orders", 1): OffsetValue(100, 3, "note", NOW_MS),
    }
    assert groups.moved_groups == [MovedGroup("g", "orders", 0, 101, 100, "end")]


def test_no_offset_is_below_the_start() -> None:
    copy = log(commit(50), commit(80, partition=1), commit(-1, "none"))
    groups = restore_groups(
        [GroupLog(copy)], [], dict.fromkeys(ENDS, range(80, 100)), now_ms=NOW_MS
    )
    assert loaded(groups).offsets.of_group("g")["orders", 0] == OffsetValue(80, -1, "note", NOW_MS)
    assert groups.moved_groups == [MovedGroup("g", "orders", 0, 50, 80, "start")]


def test_a_retention_that_the_client_chose_begins_again() -> None:
    copy = log(batch(OffsetKey("g", "orders", 0), OffsetValue(1, -1, "", 5, 1005)))
    assert (
        loaded(restore_groups([GroupLog(copy)], [], ENDS, now_ms=NOW_MS))
        .offsets.of_group("g")["orders", 0]
        .expire_timestamp_ms
        == NOW_MS + 1000
    )


def test_only_committed_transactions_count() -> None:
    copy = log(
        commit(1, producer_id=1),
        marker(1),
        commit(2, producer_id=1),
        marker(1, committed=False),
        commit(3, producer_id=1),
    )
    assert (
        loaded(restore_groups([GroupLog(copy)], [], ENDS, now_ms=NOW_MS))
        .offsets.of_group("g")["orders", 0]
        .offset
        == 1
    )


def test_groups_are_as_at_the_restore_point_and_a_later_one_begins_at_the_start() -> None:
    copy = log(
        commit(10),
        commit(11, producer_id=1),
        marker(1),
        commit(30),
        commit(50, "later"),
        batch(OffsetKey("g", "orders", 0), None),
    )
    logs = dict.fromkeys(ENDS, range(5, 100))
    groups = restore_groups([GroupLog(copy[:5], 2)], [], logs, now_ms=NOW_MS)
    assert groups.moved_groups == [
        MovedGroup("g", "orders", 0, 30, 10, "moment"),
        MovedGroup("later", "orders", 0, 50, 5, "moment"),
    ]
    assert (
        loaded(restore_groups([GroupLog(copy, 3)], [], logs, now_ms=NOW_MS))
        .offsets.of_group("g")["orders", 0]
        .offset
        == 11
    )


def test_share_groups_are_as_at_the_restore_point_and_a_later_one_begins_at_the_start() -> None:
    first = share.SharePartition("first", ORDERS, 0)
    later = share.SharePartition("later", ORDERS, 0)
    states = log(
        batch(first, snapshot(10)),
        batch(first, snapshot(30)),
        batch(later, snapshot(50, StateBatch(60, 70, 2, 1))),
    )
    groups = restore_groups(
        [GroupLog([])], [GroupLog(states, 1)], dict.fromkeys(ENDS, range(5, 100)), now_ms=NOW_MS
    )
    found = dict(
        share.decode(record.key, record.value)
        for record in decode_records(b"".join(groups.share_states[0]))
    )
    assert {key: (value.start_offset, value.batches) for key, value in found.items()} == {
        first: (10, ()),
        later: (5, ()),
    }
    assert groups.moved_groups == [
        MovedGroup("first", "orders", 0, 30, 10, "moment"),
        MovedGroup("later", "orders", 0, 50, 5, "moment"),
    ]


def test_groups_are_in_the_partitions_of_their_coordinators() -> None:
    groups = restore_groups(
        [GroupLog([]), GroupLog(log(commit(1, "a"))), GroupLog(log(commit(1, "b")))],
        [],
        ENDS,
        now_ms=NOW_MS,
    )
    assert [len(batches) for batches in groups.offsets] == [0, 1, 1]


def snapshot(start_offset: int, *batches: StateBatch) -> share.Snapshot:
    return share.Snapshot(
        snapshot_epoch=3,
        state_epoch=6,
        leader_epoch=2,
        start_offset=start_offset,
        create_timestamp_ms=1,
        write_timestamp_ms=1,
        batches=batches,
    )


def test_share_groups_keep_what_they_finished_below_the_end() -> None:
    first, second = (share.SharePartition("s", ORDERS, number) for number in range(2))
    update = share.Update(
        snapshot_epoch=3,
        leader_epoch=2,
        start_offset=80,
        batches=(StateBatch(90, 110, 2, 1), StateBatch(120, 130, 2, 1)),
    )
    states = log(
        batch(first, snapshot(70, StateBatch(75, 82, 0, 1))),
        batch(first, update),
        batch(second, snapshot(150, StateBatch(160, 170, 2, 1))),
        batch(share.SharePartition("s", GONE, 0), snapshot(1)),
    )
    older = share_group.ShareStates(
        initialized={GONE: share_group.TopicStates("gone", frozenset({0}))}
    )
    copy = log(
        batch(share_group.ShareGroupKey("s"), share_group.ShareGroupValue(2)),
        batch(share_group.ShareStatesKey("s"), older),
    )
    groups = restore_groups([GroupLog(copy)], [GroupLog(states)], ENDS, now_ms=NOW_MS)
    found = dict(
        share.decode(record.key, record.value)
        for record in decode_records(b"".join(groups.share_states[0]))
    )
    assert {
        key: (value.start_offset, value.batches, value.delivery_complete_count)
        for key, value in found.items()
    } == {
        first: (80, (StateBatch(80, 82, 0, 1), StateBatch(90, 99, 2, 1)), 10),
        second: (100, (), 0),
    }
    assert groups.moved_groups == [MovedGroup("s", "orders", 1, 150, 100, "end")]
    group = loaded(groups).groups["s"]
    assert (group.epoch, group.states.initialized) == (
        6,
        {ORDERS: share_group.TopicStates("orders", frozenset({0, 1}))},
    )


def test_a_deleted_topic_gets_the_offsets_from_before_its_deletion() -> None:
    def change(group: str, offset: int | None, time_s: int, producer_id: int = -1) -> bytes:
        value = None if offset is None else OffsetValue(offset, 3, "note", 5)
        return batch(OffsetKey(group, "orders", 0), value, producer_id, time_ms=time_s * 1000)

    copy = log(
        change("expired", 1, 10),
        change("expired", None, 20),
        change("billing", 50, 30),
        change("billing", 60, 40, producer_id=1),
        marker(1),
        change("billing", 70, 50, producer_id=1),
        marker(1, committed=False),
        change("billing", None, 100),
        # These are for a later topic with the same name.
        change("billing", 2, 110),
        change("later", 3, 110),
    )
    logs = [GroupLog(copy)]
    found = offsets_at_deletion(logs, "orders", noted_ms=120_000)
    assert {key.group_id: value.offset for key, value in found.items()} == {"billing": 60}

    groups = restore_groups(logs, [], ENDS, undeleted={"orders": found}, now_ms=NOW_MS)
    (record,) = decode_records(b"".join(groups.offsets[0]))
    assert codec.decode(record.key, record.value).value.offset == 60
