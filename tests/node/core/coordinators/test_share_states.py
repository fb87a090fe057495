"""The stored state of share partitions.

The tests cover ranges of records, Kafka's records, fencing, snapshots, and the state after a
reload.
"""

from __future__ import annotations

import random
import struct
import uuid
from itertools import pairwise
from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftlog.base.config.node import Settings
from raftlog.base.errors import (
    ApiError,
    FencedLeaderEpoch,
    FencedStateEpoch,
    InvalidRecord,
    InvalidRequest,
    UnknownTopicOrPartition,
)
from raftlog.node.core.coordinators.shard import Instant, Outcome, TurnContext
from raftlog.node.core.coordinators.share.batches import StateBatch, combined
from raftlog.node.core.coordinators.share.records import (
    SharePartition,
    Snapshot,
    StateRecord,
    Update,
    decode,
    encode,
)
from raftlog.node.core.coordinators.share.shard import (
    NO_STATE,
    ShareShard,
    SnapshotDue,
    StateWrite,
    StoredState,
)

TOPIC_ID = uuid.UUID(int=77)
PARTITION = SharePartition("g:1", TOPIC_ID, 3)
SETTINGS = Settings(
    node_id=1,
    controller_quorum_voters=("1@127.0.0.1:1",),
    process_roles=("broker",),
    share_coordinator_snapshot_update_records_per_snapshot=5,
)

batches = st.builds(
    lambda first, size, state, count: StateBatch(first, first + size, state, count),
    st.integers(0, 30),
    st.integers(0, 10),
    st.sampled_from((0, 2, 4)),
    st.integers(0, 3),
)


def by_offset(found: list[StateBatch], start_offset: int) -> dict[int, tuple[int, int]]:
    """Return the delivery count and the state of each record."""
    states: dict[int, tuple[int, int]] = {}
    for batch in found:
        for offset in range(max(batch.first_offset, start_offset), batch.last_offset + 1):
            states[offset] = max(
                states.get(offset, (0, 0)), (batch.delivery_count, batch.delivery_state)
            )
    return states


@given(st.lists(batches), st.integers(-1, 40))
def test_batches_are_combined_without_a_change_of_the_state(
    several: list[StateBatch], start_offset: int
) -> None:
    found = combined(several, start_offset=start_offset)
    assert by_offset(found, start_offset) == by_offset(several, start_offset)
    for one, following in pairwise(found):
        assert one.last_offset < following.first_offset
        assert one.last_offset + 1 < following.first_offset or one[2:] != following[2:], (
            "these could be one batch"
        )
    assert all(batch.first_offset >= start_offset for batch in found)


def test_records_are_written_as_kafka_4_4_does() -> None:
    key = struct.pack(">h", 3) + b"g:1" + TOPIC_ID.bytes + struct.pack(">i", 3)
    batch = struct.pack(">qqbh", 11, 12, 2, 1) + b"\0"
    snapshot = Snapshot(
        snapshot_epoch=1,
        state_epoch=2,
        leader_epoch=3,
        start_offset=10,
        create_timestamp_ms=5,
        write_timestamp_ms=6,
        batches=(StateBatch(11, 12, 2, 1),),
    )
    assert encode(StateRecord(PARTITION, snapshot)) == (
        b"\0\0" + key,
        b"\0\0" + struct.pack(">iiiqqq", 1, 2, 3, 10, 5, 6) + b"\x02" + batch + b"\0",
    )
    update = Update(
        snapshot_epoch=1,
        leader_epoch=3,
        start_offset=11,
        delivery_complete_count=1,
        batches=(StateBatch(11, 12, 2, 1),),
    )
    assert encode(StateRecord(PARTITION, update)) == (
        b"\0\x01" + key,
        b"\0\0" + struct.pack(">iiq", 1, 3, 11) + b"\x02" + batch + b"\x01\0\x04\0\0\0\x01",
    )
    assert encode(StateRecord(PARTITION, None)) == (b"\0\0" + key, None)
    for value in (snapshot, update, None):
        assert decode(*encode(StateRecord(PARTITION, value))) == (PARTITION, value)


def test_unknown_and_damaged_records() -> None:
    key, value = encode(
        StateRecord(
            PARTITION, Update(snapshot_epoch=1, leader_epoch=3, start_offset=11, batches=())
        )
    )
    assert value is not None
    assert decode(b"\0\x09" + key[2:], value) is None
    for damaged in ((key, b"\0\x07" + value[2:]), (key[:-1], value), (key, value[:5])):
        with pytest.raises(InvalidRecord):
            decode(*damaged)


@pytest.mark.parametrize(
    "key", ["", "g", "g:x:1", ":AAAAAAAAAAAAAAAAAAAATQ:1", "g:AAAAAAAAAAAAAAAAAAAATQ:x"]
)
def test_the_key_of_a_share_partition(key: str) -> None:
    assert str(PARTITION) == "g:1:AAAAAAAAAAAAAAAAAAAATQ:3"
    assert SharePartition.parse(str(PARTITION)) == PARTITION
    with pytest.raises(InvalidRequest):
        SharePartition.parse(key)


class World:
    """A shard and its log."""

    def __init__(self) -> None:
        topic = SimpleNamespace(partitions={3: SimpleNamespace(leader_epoch=0)})
        self.image: Any = SimpleNamespace(topics={"t": topic}, topic_names={TOPIC_ID: "t"})
        self.shard = ShareShard()
        self.log: list[StateRecord] = []
        self.now_ms = 1000

    @property
    def context(self) -> TurnContext:
        return TurnContext(
            Instant(0, self.now_ms, lambda _: self.now_ms), self.image, SETTINGS, lambda: ""
        )

    def take(self, outcome: Outcome[Any]) -> Any:
        """Commit the records, and do the work."""
        for record in outcome.records:
            stored = decode(*encode(record))
            assert stored is not None
            self.shard.replay(stored, len(self.log))
            self.log.append(stored)
        for item in outcome.work:
            assert isinstance(item, SnapshotDue)
            self.take(self.shard.write_snapshot(item.partition, self.context))
        return outcome.reply

    def initialize(self, state_epoch: int = 1, start_offset: int = 0) -> None:
        self.take(
            self.shard.initialize(
                PARTITION, state_epoch=state_epoch, start_offset=start_offset, context=self.context
            )
        )

    def write(
        self,
        *written: StateBatch,
        start: int = -1,
        count: int = -1,
        leader: int = 0,
        epoch: int = 1,
    ) -> None:
        self.take(
            self.shard.write(
                PARTITION, StateWrite(epoch, leader, start, count, written), self.context
            )
        )

    def read(self, leader: int = 0) -> StoredState:
        state: StoredState = self.take(self.shard.read(PARTITION, leader, self.context))
        return state

    def reload(self, start_offset: int = 0) -> None:
        self.shard = ShareShard()
        for offset, record in enumerate(self.log[start_offset:], start_offset):
            self.shard.replay(record, offset)


def test_a_leader_reads_what_the_last_one_has_written() -> None:
    world = World()
    assert world.take(world.shard.summarize(PARTITION, world.context)) == NO_STATE
    world.initialize(start_offset=-1)
    assert world.read() == StoredState(1, 0, -1)
    world.write(StateBatch(5, 9, 0, 1), start=5, count=0)
    world.write(StateBatch(6, 6, 2, 1), start=5, count=1)
    world.write(StateBatch(5, 5, 2, 1), start=7, count=0)
    expected = StoredState(1, 4, 7, 0, (StateBatch(7, 9, 0, 1),))
    assert world.read(leader=4) == expected
    world.reload()
    assert world.read(leader=4) == expected
    assert world.take(world.shard.summarize(PARTITION, world.context)) == expected._replace(
        state_batches=()
    )


def test_writes_under_way_at_the_same_time_are_all_kept() -> None:
    world = World()
    world.initialize()
    first = world.shard.write(
        PARTITION, StateWrite(1, 0, 6, 2, (StateBatch(7, 8, 2, 1),)), world.context
    )
    second = world.shard.write(
        PARTITION, StateWrite(1, 0, -1, -1, (StateBatch(10, 10, 4, 5),)), world.context
    )
    world.take(first)
    world.take(second)
    assert world.read() == StoredState(
        1, 0, 6, 2, (StateBatch(7, 8, 2, 1), StateBatch(10, 10, 4, 5))
    )


def test_a_repeated_initialization_changes_nothing() -> None:
    world = World()
    world.initialize(start_offset=-1)
    world.write(StateBatch(5, 5, 2, 1), start=5, count=1)
    world.initialize(start_offset=-1)
    assert world.read().start_offset == 5
    world.initialize(state_epoch=2, start_offset=-1)
    assert world.read() == StoredState(2, 0, -1)


def test_old_leaders_and_old_states_are_fenced() -> None:
    world = World()
    with pytest.raises(InvalidRequest):
        world.write()
    with pytest.raises(InvalidRequest):
        world.read()
    world.initialize(state_epoch=2)
    world.read(leader=5)
    count = len(world.log)
    refusals: list[tuple[type[ApiError], Any]] = [
        (FencedLeaderEpoch, lambda: world.write(leader=4, epoch=2)),
        (FencedStateEpoch, lambda: world.write(leader=5, epoch=1)),
        (FencedLeaderEpoch, lambda: world.read(leader=4)),
        (FencedStateEpoch, lambda: world.initialize(state_epoch=1)),
        (InvalidRequest, lambda: world.write(leader=-1, epoch=2)),
        (InvalidRequest, lambda: world.write(leader=5, epoch=-1)),
        (InvalidRequest, lambda: world.write(StateBatch(4, 3, 0, 1), leader=5, epoch=2)),
    ]
    for error, attempt in refusals:
        with pytest.raises(error):
            attempt()
    assert len(world.log) == count
    world.initialize(state_epoch=3, start_offset=100)
    with pytest.raises(FencedLeaderEpoch):
        world.write(leader=4, epoch=3)
    assert world.read(leader=5) == StoredState(3, 5, 100, 0)


def test_the_state_of_a_deleted_topic_is_deleted() -> None:
    world = World()
    world.initialize()
    world.image = SimpleNamespace(topics={}, topic_names={})
    with pytest.raises(UnknownTopicOrPartition):
        world.read()
    world.reload()
    key = str(PARTITION)
    assert list(world.shard.loaded(world.context)) == [key]
    assert world.shard.next_deadline_ms(key) == 0
    world.take(world.shard.expire(key, world.context))
    assert not world.shard.states
    world.take(world.shard.expire(key, world.context))
    assert world.shard.next_deadline_ms(key) is None


@pytest.mark.parametrize("seed", range(5))
def test_records_below_the_oldest_snapshot_are_not_needed(seed: int) -> None:
    rng = random.Random(seed)
    world = World()
    world.initialize()
    start_offset = 0
    for offset in range(60):
        first = rng.randint(start_offset, offset)
        start_offset = max(start_offset, rng.randint(0, offset) if rng.random() < 0.2 else 0)
        world.write(
            StateBatch(first, offset, rng.choice((0, 2, 4)), rng.randint(1, 5)),
            start=start_offset,
            count=rng.randint(0, 3),
        )
    expected = world.read()
    needed = world.shard.first_needed_offset
    assert needed > 50, "after 5 updates there is a snapshot"
    world.reload(needed)
    assert world.read() == expected


def test_cold_partitions_are_written_again_only_if_that_frees_records() -> None:
    world = World()
    world.initialize()
    assert not world.shard.cold_partitions(world.now_ms)
    world.write(StateBatch(1, 1, 2, 1))
    assert world.shard.cold_partitions(world.now_ms - 1) == []
    assert world.shard.cold_partitions(world.now_ms) == [PARTITION]
    state = world.read()
    world.take(world.shard.write_snapshot(PARTITION, world.context))
    assert not world.shard.cold_partitions(world.now_ms)
    assert world.read() == state
    world.take(world.shard.delete(PARTITION, world.context))
    world.take(world.shard.delete(PARTITION, world.context))
    assert world.shard.first_needed_offset == len(world.log)


def test_a_reset_has_the_present_leader_epoch() -> None:
    world = World()
    world.initialize()
    world.image.topics["t"].partitions[3].leader_epoch = 1
    world.initialize(state_epoch=2, start_offset=50)
    assert world.take(world.shard.summarize(PARTITION, world.context)).leader_epoch == 1, (
        "or the leader takes offset 50 for a lost one"
    )
