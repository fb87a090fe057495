"""A follower keeps the state of a coordinator up to date.

Logs and roles are real, time is virtual, and the test acts as the leader.
"""

from __future__ import annotations

import asyncio
import logging
import pathlib
import random
import uuid
from collections.abc import Awaitable, Callable
from typing import Any
from unittest import mock

import pytest
from coordinator_fakes import virtually
from msgspec.structs import replace
from replica_harness import TOPIC_ID, Broker, Controller, fetch_one, follower, target

from raftlog.base.environment import Environment
from raftlog.base.errors import CoordinatorLoadInProgress, NotCoordinator
from raftlog.base.ids import GROUP_METADATA_TOPIC, TopicPartition
from raftlog.base.protocol.batches import (
    Record,
    decode_records,
    encode_batch,
    iterate_headers,
    patch,
)
from raftlog.base.protocol.compression import Compression
from raftlog.base.protocol.control_records import encode_end_marker
from raftlog.node.broker.cluster.auto_topics import AutoTopics
from raftlog.node.broker.coordinators import loader
from raftlog.node.broker.coordinators.runtime import CoordinatorRuntime
from raftlog.node.broker.replication import committed
from raftlog.node.broker.replication.committed import CommittedLog
from raftlog.node.broker.replication.follower.followed_partition import FollowedPartition
from raftlog.node.core.coordinators.groups import codec
from raftlog.node.core.coordinators.groups.classic.records import GroupKey, GroupValue
from raftlog.node.core.coordinators.groups.consumer.records import (
    CurrentAssignment,
    CurrentAssignmentKey,
)
from raftlog.node.core.coordinators.groups.offsets import CommitRequest, TopicOffset
from raftlog.node.core.coordinators.groups.records import CoordinatorRecord, OffsetKey, OffsetValue
from raftlog.node.core.coordinators.groups.shard import GroupShard
from raftlog.node.core.coordinators.share.records import SharePartition, Snapshot, StateRecord
from raftlog.node.core.coordinators.tenants import GROUPS, SHARE_STATES
from raftlog.node.core.metadata import records as r
from raftlog.testing.simulation.memory_files import MemoryFiles
from raftlog.testing.simulation.simulated_network import SimulatedNetwork
from raftlog.testing.simulation.virtual_time import VirtualClock

HOME = TopicPartition(GROUP_METADATA_TOPIC, 0)
SETTINGS = {
    "log.cleaner.enable": "false",
    "log.cleaner.delete.retention.ms": "0",
    "log.cleaner.min.cleanable.ratio": "0",
}


async def settle() -> None:
    await asyncio.sleep(1)


class Follower:
    """Broker 1, which follows broker 2 at first.

    A commit is a number for a partition of the topic `t`, by the group `g`.
    """

    async def start(self) -> None:
        loop: Any = asyncio.get_running_loop()
        self.controller = Controller()
        self.broker = broker = Broker(pathlib.Path("/disk"), 1, self.controller, SETTINGS)
        clock = VirtualClock(loop)
        network = SimulatedNetwork(loop, random.Random(1))
        broker.environment = Environment(
            clock, random.Random(1), MemoryFiles(wall_ms=clock.wall_ms), network.view(1)
        )
        await broker.open()
        for node_id in (1, 2):
            self.controller.register(node_id, network.reserve_port(), epoch=node_id)
        self.create(TOPIC_ID)
        await self.attach()

    async def attach(self) -> None:
        """Give the opened broker its roles, and start its coordinators."""
        broker = self.broker
        clock = self.broker.environment.clock
        broker.attach()
        self.decoded_count = 0
        topics = AutoTopics(
            broker.settings, metadata=broker.metadata, channel=self.controller, clock=clock
        )
        tenant = replace(GROUPS, decode=self._decode)
        self.runtime = CoordinatorRuntime(
            tenant,
            None,
            broker.environment,
            broker.settings,
            replicas=broker.manager,
            metadata=broker.metadata,
            auto_topics=topics,
        )
        self.runtime.start()
        await settle()

    def _decode(self, key: bytes, value: bytes | None) -> Any:
        self.decoded_count += 1
        return codec.decode(key, value)

    def create(self, topic_id: uuid.UUID) -> None:
        self.controller.create_topic(HOME.topic, (2, 1), topic_id=topic_id)
        self.controller.configure(HOME.topic, "cleanup.policy", "compact")

    @property
    def followed(self) -> FollowedPartition:
        (partition,) = self.broker.manager.hosted()
        followed = FollowedPartition(partition, partition.leader_epoch)
        followed.verified_offset = 2**60  # The leader has checked its gaps.
        return followed

    @property
    def end_offset(self) -> int:
        return self.followed.partition.log.log_end_offset

    def receive(
        self,
        commits: dict[int, int | None],
        *,
        skipped: int = 0,
        is_committed: bool = True,
        producer_id: int = -1,
        text: str = "",
        **options: Any,
    ) -> None:
        """Append a batch of the leader, whose compaction has removed `skipped` records before it.

        None is a tombstone.
        """
        values = {
            number: None if offset is None else OffsetValue(offset, -1, text, 2**60)
            for number, offset in commits.items()
        }
        records = [
            Record(0, 0, *codec.encode(CoordinatorRecord(OffsetKey("g", "t", number), value)))
            for number, value in values.items()
        ]
        if producer_id >= 0:
            options |= {"producer_id": producer_id, "producer_epoch": 0, "transactional": True}
        self._append(encode_batch(records, **options), skipped, is_committed)

    def receive_records(self, *records: Any, skipped: int = 0) -> None:
        self._append(
            encode_batch([Record(0, 0, *self.runtime.tenant.encode(record)) for record in records]),
            skipped,
            True,
        )

    def receive_marker(self, producer_id: int, *, committed: bool) -> None:
        self._append(
            encode_end_marker(
                producer_id, 0, committed=committed, coordinator_epoch=0, timestamp_ms=0
            ),
            0,
            True,
        )

    def _append(self, batch: bytes, skipped: int, is_committed: bool) -> None:
        stored = (
            patch(
                len(batch) - 12,
                base_offset=self.end_offset + skipped,
                leader_epoch=self.followed.leader_epoch,
            )
            + batch[16:]
        )
        self.followed.append(
            stored, leader_high_watermark=2**60 if is_committed else 0, leader_start_offset=0
        )

    async def purge(self) -> None:
        """Compact the log twice: the second round removes tombstones and markers."""
        for _ in range(2):
            self.receive({9: 9})
            self.followed.partition.log.roll()
            assert await self.broker.manager.cleaner.clean_dirtiest()

    @property
    def warm(self) -> GroupShard | None:
        state = self.runtime._standbys[0]._state
        return None if state is None else state.shard

    async def elected(self, **change: Any) -> dict[int, int]:
        """Lead the partition alone, and return the commits."""
        self.controller.change(0, **{"leader": 1, "isr": (1,), **change})
        await self.runtime.ready("g")
        return commits_of(self.runtime.shard("g"))

    async def commit(self, number: int, offset: int) -> None:
        request = CommitRequest(
            member_id="",
            group_instance_id=None,
            generation=-1,
            offsets=(TopicOffset("t", number, offset, -1, ""),),
        )
        await self.runtime.decide(
            "g", lambda shard, context: shard.commit("g", request, context), is_pipelined=True
        )


def commits_of(shard: GroupShard | None) -> dict[int, int]:
    assert shard is not None
    return {number: value.offset for (_, number), value in shard.offsets.of_group("g").items()}


def with_follower(scenario: Callable[[Follower], Awaitable[None]]) -> None:
    async def main() -> None:
        one = Follower()
        await one.start()
        await scenario(one)
        await one.runtime.close()
        await one.broker.close()

    virtually(main)


def test_an_election_replays_only_what_was_not_committed_before() -> None:
    async def scenario(one: Follower) -> None:
        one.receive({0: 1, 1: 1})
        one.receive({0: 2}, is_committed=False)
        await settle()
        assert (commits_of(one.warm), one.decoded_count) == ({0: 1, 1: 1}, 2)
        with pytest.raises(NotCoordinator):
            one.runtime.shard("g")

        one.controller.change(0, leader=1)
        await settle()
        with pytest.raises(CoordinatorLoadInProgress):
            one.runtime.shard("g")
        fetch_one(
            one.broker,
            follower(2, epoch=2),
            target(3, topic=HOME.topic, leader_epoch=1, last_fetched_epoch=0),
        )
        await one.runtime.ready("g")
        assert (commits_of(one.runtime.shard("g")), one.decoded_count) == ({0: 2, 1: 1}, 3)

    with_follower(scenario)


@pytest.mark.parametrize("compression", list(Compression)[1:])
@pytest.mark.parametrize("skipped", [0, 1], ids=["followed", "loaded"])
def test_a_large_compressed_batch_is_decompressed_in_a_thread(
    monkeypatch: pytest.MonkeyPatch, compression: Compression, skipped: int
) -> None:
    in_thread = mock.Mock(wraps=committed.without_compression)
    monkeypatch.setattr(committed, "without_compression", in_thread)

    async def scenario(one: Follower) -> None:
        one.receive({0: 1, 500: 1}, compression=compression, skipped=skipped)
        one.receive(dict.fromkeys(range(100), 2), text="x" * 30_000, compression=compression)
        one.receive({1: 3}, compression=compression)
        for producer_id in (4, 5):
            one.receive(
                dict.fromkeys(range(2, 20), producer_id),
                text="x" * 30_000,
                compression=compression,
                producer_id=producer_id,
            )
            one.receive_marker(producer_id, committed=producer_id == 4)
        assert await one.elected() == dict.fromkeys(range(100), 2) | {500: 1, 1: 3} | dict.fromkeys(
            range(2, 20), 4
        )
        assert in_thread.call_count == 3

    with_follower(scenario)


def test_a_batch_beyond_the_limit_fails_the_load_with_its_offset(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(committed, "CONTENT_BYTES_MAX", 400_000)

    async def scenario(one: Follower) -> None:
        one.receive({0: 1})
        one.receive(dict.fromkeys(range(20), 2), text="x" * 30_000, compression=Compression.ZSTD)
        await settle()
        assert one.warm is None
        assert "at offset 1, the records of the batch have more than 400000 bytes" in caplog.text

    with_follower(scenario)


@pytest.mark.parametrize("reason", ["away", "being added", "cut off"])
def test_tombstones_and_markers_stay_while_a_replica_may_lack_them(reason: str) -> None:
    async def scenario(one: Follower) -> None:
        log = one.followed.partition.log
        manager = one.broker.manager

        async def left() -> tuple[list[int], int]:
            """Return the offsets of the records before the first marker, and 1 if that marker is
            left.
            """
            data = bytes(
                await log.read_cold(
                    0, size_bytes_max=1 << 20, end_offset=log.log_end_offset, minimum_one_batch=True
                )
            )
            markers = sum(
                header.record_count
                for _, header in iterate_headers(data)
                if header.is_control and header.base_offset == 3
            )
            return [record.offset for record in decode_records(data) if record.offset < 3], markers

        if reason == "cut off":
            manager.set_cut_off_check(lambda: True)
        else:
            one.controller.register(3, 1, epoch=3)
            one.controller.change(
                0, replicas=(2, 1, 3), adding_replicas=(3,) if reason == "being added" else ()
            )
        one.receive({0: 1})
        one.receive({0: None})
        for _ in range(2):  # The last marker of a producer always stays.
            one.receive({1: 1}, producer_id=7)
            one.receive_marker(7, committed=False)
        for _ in range(2):
            await one.purge()
        assert await left() == ([1], 1)
        assert not await manager.cleaner.clean_dirtiest()

        manager.set_cut_off_check(lambda: False)
        if reason != "cut off":
            one.controller.change(0, isr=(2, 1, 3))
        assert await manager.cleaner.clean_dirtiest(), "no new record is needed"
        assert await left() == ([], 0)
        assert not await manager.cleaner.clean_dirtiest()

    with_follower(scenario)


def test_a_coordinator_that_resigns_keeps_what_was_committed() -> None:
    async def scenario(one: Follower) -> None:
        await one.elected()
        await one.commit(0, 1)
        assert await one.elected() == {0: 1}, "a new leader epoch on the same broker"
        one.controller.change(0, isr=(1, 2))
        uncommitted = asyncio.ensure_future(one.commit(0, 2))
        await settle()
        one.controller.change(0, leader=2)
        with pytest.raises(NotCoordinator):
            await uncommitted
        one.followed.truncate_to(1)
        one.receive({1: 1})
        assert (await one.elected(), one.decoded_count) == ({0: 1, 1: 1}, 1)

    with_follower(scenario)


def test_a_coordinator_that_has_missed_a_record_does_not_keep_its_state() -> None:
    async def scenario(one: Follower) -> None:
        await one.elected()
        missed = codec.encode(
            CoordinatorRecord(OffsetKey("g", "t", 1), OffsetValue(7, -1, "", 2**60))
        )
        await one.broker.manager.append_internal(HOME, encode_batch([Record(0, 1, *missed)]))
        await one.commit(0, 1)
        assert await one.elected() == {0: 1, 1: 7}

    with_follower(scenario)


def test_transactions_stay_open_through_changes_of_the_role() -> None:
    async def scenario(one: Follower) -> None:
        for producer_id in (1, 2, 3):
            one.receive({producer_id: 5, 0: producer_id}, producer_id=producer_id)
        one.receive({0: 9})
        one.receive_marker(1, committed=True)
        one.receive_marker(2, committed=False)
        assert await one.elected() == {0: 9, 1: 5}
        one.controller.change(0, leader=2, isr=(1, 2))
        one.receive_marker(3, committed=True)
        assert (await one.elected(), one.decoded_count) == ({0: 9, 1: 5, 3: 5}, 7)
        assert not one.runtime.shard("g").offsets.pending.group_ids

    with_follower(scenario)


@pytest.mark.parametrize("is_whole_log", [False, True], ids="is_whole_log={}".format)
def test_the_state_is_dropped_if_committed_records_are_truncated(is_whole_log: bool) -> None:
    async def scenario(one: Follower) -> None:
        one.receive({0: 1})
        one.receive({1: 1})
        await settle()
        if is_whole_log:
            one.followed.start_at(1)
        else:
            one.followed.truncate_to(1)
        one.receive({2: 1})  # The log has its former length before the standby looks at it.
        assert await one.elected() == ({2: 1} if is_whole_log else {0: 1, 2: 1})

    with_follower(scenario)


def test_the_state_is_dropped_if_the_log_begins_after_it() -> None:
    async def scenario(one: Follower) -> None:
        one.receive({0: 1})
        await settle()
        one.receive({0: None})
        one.receive({1: 1})
        one.followed.partition.log.advance_log_start(2)
        assert await one.elected() == {1: 1}

    with_follower(scenario)


def test_a_tombstone_and_a_marker_count_although_compaction_removes_them_before_they_are_replayed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scenario(one: Follower) -> None:
        one.receive({0: 1})
        one.receive({1: 1}, producer_id=1)
        await settle()
        with monkeypatch.context() as slow:
            slow.setattr(one.followed.partition, "on_change", None)
            one.receive({0: None})
            one.receive_marker(1, committed=False)
            one.receive({2: 1}, producer_id=1)
            one.receive_marker(1, committed=True)
            await one.purge()
        assert await one.elected() == {2: 1, 9: 9}

    with_follower(scenario)


def test_a_load_begins_again_if_compaction_removes_a_tombstone_meanwhile(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    read = CommittedLog.read
    gate = asyncio.Event()

    async def slowly(self: CommittedLog, start_offset: int) -> bytes:
        if start_offset:
            await gate.wait()
        return await read(self, start_offset)

    async def scenario(one: Follower) -> None:
        monkeypatch.setattr(CommittedLog, "read", slowly)
        one.receive({0: 1}, skipped=1)
        await settle()
        one.receive({0: None})
        await one.purge()
        gate.set()
        assert await one.elected() == {9: 9}

    with_follower(scenario)


def test_a_follower_that_replicates_a_compacted_log_loads_it_when_it_is_in_sync() -> None:
    async def scenario(one: Follower) -> None:
        one.controller.change(0, isr=(2,))
        for number in range(3):
            one.receive({number: 1}, skipped=5)
            await settle()
        assert (one.warm, one.decoded_count) == (None, 0)
        one.controller.change(0, isr=(2, 1))
        await settle()
        assert commits_of(one.warm) == {0: 1, 1: 1, 2: 1}

    with_follower(scenario)


def test_a_long_backlog_is_loaded_without_its_overwritten_records(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scenario(one: Follower) -> None:
        for offset in range(20):
            one.receive({0: offset})
        assert (await one.elected(), one.decoded_count) == ({0: 19}, 1)

    monkeypatch.setattr(loader, "BACKLOG_RECORDS_MAX", 10)
    with_follower(scenario)


def test_a_backlog_is_followed_if_the_state_is_larger(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(one: Follower) -> None:
        warm = one.warm
        for start in range(0, 100, 5):
            one.receive(dict.fromkeys(range(start, start + 5), 1))
            await settle()
        one.receive(dict.fromkeys(range(11), 2))
        await settle()
        assert one.warm is warm
        assert one.decoded_count == 111

    monkeypatch.setattr(loader, "BACKLOG_RECORDS_MAX", 10)
    with_follower(scenario)


def test_the_backlog_is_known_once_the_log_is_loaded() -> None:
    async def scenario(one: Follower) -> None:
        one.receive({0: 1, 1: 1})
        assert one.runtime.backlogs() == [2]
        await settle()
        assert one.runtime.backlogs() == [0]
        one.controller.change(0, isr=(2,))
        one.receive({0: 2}, skipped=5)
        await settle()
        assert one.runtime.backlogs() == [None]
        await one.elected()
        await one.commit(0, 3)
        assert one.runtime.backlogs() == [0]
        one.controller.change(0, replicas=(2,), isr=(2,), leader=2)
        assert one.runtime.backlogs() == []

    with_follower(scenario)


def test_a_partition_keeps_its_owner_if_a_load_ends_in_a_compacted_range() -> None:
    def assignment(member_id: str, *numbers: int) -> CoordinatorRecord:
        return CoordinatorRecord(
            CurrentAssignmentKey("g", member_id),
            CurrentAssignment(assigned={TOPIC_ID: dict.fromkeys(numbers, 1)}),
        )

    async def scenario(one: Follower) -> None:
        one.receive_records(assignment("first", 7))
        # The record in which the first member has given it up.
        one.receive_records(assignment("second", 7), skipped=1)
        await settle()
        one.receive_records(assignment("first", 8))
        await one.elected()
        assert one.runtime.shard("g").groups["g"].owners == {
            (TOPIC_ID.int, 7): "second",
            (TOPIC_ID.int, 8): "first",
        }

    with_follower(scenario)


def test_a_record_that_cannot_be_read_has_the_same_effect_as_in_a_load(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def scenario(one: Follower) -> None:
        one.receive({0: 5, 1: 5})
        await settle()
        for _ in range(5):
            one._append(
                encode_batch([Record(0, 0, codec.encode_key(OffsetKey("g", "t", 0)), b"\x00\x63")]),
                0,
                True,
            )
            await settle()
        assert sum("value version 99" in message for message in caplog.messages) == 1
        assert await one.elected() == {1: 5}

    with_follower(scenario)


def test_a_record_without_a_key_is_skipped_by_a_follower_and_by_a_load(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def scenario(one: Follower) -> None:
        one._append(encode_batch([Record(0, 0, None, b"value")]), 0, True)
        one.receive({0: 1})
        await settle()
        assert commits_of(one.warm) == {0: 1}
        await one.runtime._standbys[0]._drop()
        assert await one.elected() == {0: 1}

    with caplog.at_level(logging.WARNING):
        with_follower(scenario)
    assert caplog.messages == [f"record 0 of {HOME} is skipped: it has no key"] * 2


def test_a_stop_frees_the_groups_of_a_coordinator_in_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    unload = GroupShard.unload
    freed = list[str]()
    monkeypatch.setattr(GroupShard, "unload", lambda self: map(freed.append, unload(self)))

    async def scenario(one: Follower) -> None:
        one.receive_records(
            *(
                CoordinatorRecord(
                    GroupKey(str(number)), GroupValue("consumer", 1, None, None, 2**60, ())
                )
                for number in range(50)
            )
        )
        await one.elected()

    with_follower(scenario)
    assert len(freed) == 50


def test_a_share_state_whose_snapshot_is_deleted_is_not_served() -> None:
    """Its next snapshot was not replicated before an unclean election.

    Updates of it would be lost at the next load.
    """
    lost, kept = (SharePartition("g", TOPIC_ID, number) for number in range(2))
    snapshot = Snapshot(
        snapshot_epoch=0,
        state_epoch=0,
        leader_epoch=0,
        start_offset=0,
        create_timestamp_ms=0,
        write_timestamp_ms=0,
        batches=(),
    )

    async def scenario(one: Follower) -> None:
        await one.runtime.close()
        broker = one.broker
        tenant = replace(SHARE_STATES, topic=HOME.topic)
        one.runtime = CoordinatorRuntime(
            tenant,
            None,
            broker.environment,
            broker.settings,
            replicas=broker.manager,
            metadata=broker.metadata,
            auto_topics=one.runtime._auto_topics,
        )
        one.runtime.start()
        one.receive_records(StateRecord(lost, snapshot))
        one.receive_records(StateRecord(kept, snapshot))
        await settle()
        one.followed.append(b"", leader_high_watermark=2, leader_start_offset=1)
        await settle()
        assert one.warm.states.keys() == {lost, kept}
        one.controller.change(0, leader=1, isr=(1,))
        await one.runtime.ready("g")
        assert one.runtime.shard("g").states.keys() == {kept}

    with_follower(scenario)


def test_the_state_goes_with_its_replica() -> None:
    async def scenario(one: Follower) -> None:
        one.receive({0: 1})
        await settle()
        one.controller.change(0, replicas=(2,), isr=(2,), leader=2)
        await settle()
        assert one.warm is None
        one.controller.change(0, replicas=(2, 1))
        await settle()
        one.receive({1: 1})
        one.controller.change(0, isr=(2, 1))
        await settle()
        assert commits_of(one.warm) == {1: 1}

    with_follower(scenario)


@pytest.mark.parametrize("has_led", [False, True], ids="has_led={}".format)
def test_a_topic_that_is_created_again_has_a_new_state(has_led: bool) -> None:
    async def scenario(one: Follower) -> None:
        one.receive({0: 1})
        await (one.elected() if has_led else settle())
        one.controller.commit(r.RemoveTopicRecord(topic_id=TOPIC_ID))
        one.create(uuid.UUID(int=4000))
        one.receive({1: 1})
        assert await one.elected(topic_id=uuid.UUID(int=4000)) == {1: 1}

    with_follower(scenario)


def test_a_follower_that_cannot_replay_says_so_once_and_loads_at_its_election(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def scenario(one: Follower) -> None:
        with monkeypatch.context() as broken:
            broken.setattr(GroupShard, "replay", lambda self, record, offset: {}[offset])
            for number in range(3):
                one.receive({number: 1})
                await settle()
        assert [
            record.levelno for record in caplog.records if "could not be replayed" in record.message
        ] == [logging.ERROR]
        assert await one.elected() == {0: 1, 1: 1, 2: 1}

    with_follower(scenario)
