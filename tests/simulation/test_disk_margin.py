"""Whatever may write into the margin of a full disk fits into it, and leaves room for a start."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from itertools import count
from random import Random
from typing import Any

import pytest

from raftlog.base.environment import Space
from raftlog.base.errors import ErrorCode
from raftlog.base.ids import (
    GROUP_METADATA_TOPIC,
    METADATA_TOPIC,
    SHARE_STATE_TOPIC,
    TRANSACTION_STATE_TOPIC,
    TopicPartition,
)
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.batches import Record, encode_batch
from raftlog.node.core.coordinators.share.batches import StateBatch
from raftlog.node.core.coordinators.share.records import SharePartition
from raftlog.node.core.coordinators.share.shard import StateWrite
from raftlog.node.network.peers import PeerUnreachable
from raftlog.node.storage.journal import layout
from raftlog.pipelines.job_state.own_topics import TOPIC_CONFIGS
from raftlog.testing.simulation import virtual_time
from raftlog.testing.simulation.memory_files import MemoryFiles
from tests.seeds import sized
from tests.simulation.cluster.clients import Gone
from tests.simulation.cluster.groups import coordinator_of
from tests.simulation.quorum.operated import OperatedCluster

pytestmark = [pytest.mark.failover, pytest.mark.usefixtures("quiet")]

KIB = 1024
MARGIN = 1024 * KIB
BLOCK = 4 * KIB
YEAR_MS = 365 * 24 * 3_600_000
OK = ErrorCode.none
REFUSED = ErrorCode.coordinator_not_available
REPORTS = "_jobs.sink"
# The built-in values, in place of the small ones of the simulation.
SETTINGS = {
    "log.flush.interval.messages": "1",
    "log.segment.bytes": "1073741824",
    "offsets.topic.segment.bytes": "104857600",
    "transaction.state.log.segment.bytes": "104857600",
    "share.coordinator.state.topic.segment.bytes": "104857600",
    "metadata.log.max.record.bytes.between.snapshots": "20971520",
    "log.retention.check.interval.ms": "300000",
    "log.retention.ms": "-1",
    "log.cleaner.backoff.ms": "15000",
}


class Disk:
    """Ten margins, most of which other files have taken. Each file takes whole blocks."""

    def __init__(self, files: MemoryFiles, room_bytes: int) -> None:
        self._files = files
        self.room_bytes = self.least_free_bytes = room_bytes
        files.space = lambda _path: Space(10 * MARGIN, max(self.free_bytes(), 0))

    def used_bytes(self, part: str = "") -> int:
        sizes = (len(file.content) for path, file in self._files._names.items() if part in path)
        return sum(size + -size % BLOCK for size in sizes)

    def free_bytes(self) -> int:
        free_bytes = self.room_bytes - self.used_bytes()
        self.least_free_bytes = min(self.least_free_bytes, free_bytes)
        return free_bytes


class FullCluster(OperatedCluster):
    """Its methods return the first error code that is not caused by a change of leaders."""

    def __init__(self, nodes: int = 3) -> None:
        super().__init__(nodes=nodes, voters=nodes, seed=1, settings=SETTINGS)
        self.small = {node_id: Disk(files, 10 * MARGIN) for node_id, files in self.disks.items()}
        self.client = self._client()
        for clock in self.clocks.values():
            clock.expiry_ms = lambda clock=clock: clock.monotonic_ms() + clock.skew_ms

    async def fill(self) -> None:
        await self.run(*self.node_ids)
        replicas = len(self.node_ids)
        await self.create("t", replicas=replicas)
        await self.client.create_topic(
            REPORTS, partitions=1, replicas=replicas, configs=TOPIC_CONFIGS
        )
        for _ in range(10):
            assert await self.commit("old", size_bytes=1) == OK
        for disk in self.small.values():
            assert disk.used_bytes(layout.FOLDER), "the directory has no journal"
            disk.room_bytes = disk.used_bytes() + 3 * MARGIN
        while await self.produce("t") == OK:
            pass
        await asyncio.sleep(3)
        assert self.is_full()

    def is_full(self) -> bool:
        return all(node.logs.directories[0].is_full for node in self.nodes.values())

    async def _patiently(self, ask: Callable[[], Awaitable[int]]) -> int:
        moving = (
            ErrorCode.not_coordinator,
            ErrorCode.coordinator_load_in_progress,
            ErrorCode.concurrent_transactions,
            ErrorCode.not_leader_or_follower,
        )
        async with asyncio.timeout(60):
            while True:
                with contextlib.suppress(Gone, PeerUnreachable):
                    if (code := await ask()) not in moving:
                        return code
                self.client.coordinators.clear()
                self.client._leaders.clear()
                await asyncio.sleep(0.1)

    async def coordinate(
        self, key: str, api: ApiKey, version: int, code_of: Callable[[Any], int], **fields: Any
    ) -> int:
        async def ask() -> int:
            is_transaction = api in (ApiKey.INIT_PRODUCER_ID, ApiKey.END_TXN)
            port = await coordinator_of(self.client, key, key_type=int(is_transaction))
            self.answer = await self.client.ask(
                port, api, fields, version=version, timeout_ms=10_000
            )
            return code_of(self.answer)

        return await self._patiently(ask)

    async def produce(self, topic: str, size_bytes: int = 30 * KIB) -> int:
        async def ask() -> int:
            batch = encode_batch([Record(0, self.clocks[1].wall_ms(), b"k", bytes(size_bytes))])
            data = [{"name": topic, "partition_data": [{"index": 0, "records": batch}]}]
            fields = {"transactional_id": None, "acks": -1, "timeout": 1000, "topic_data": data}
            port = await self.client.leader_port(topic, 0)
            answer = await self.client.ask(port, ApiKey.PRODUCE, fields)
            return answer.responses[0].partition_responses[0].error_code

        return await self._patiently(ask)

    async def commit(self, group: str, offset: int = 0, size_bytes: int = 4000, **txn: Any) -> int:
        item = {
            "partition_index": 0,
            "committed_offset": offset,
            "committed_metadata": "m" * size_bytes,
        }
        return await self.coordinate(
            group,
            *((ApiKey.TXN_OFFSET_COMMIT, 5) if txn else (ApiKey.OFFSET_COMMIT, 8)),
            lambda answer: answer.topics[0].partitions[0].error_code,
            group_id=group,
            topics=[{"name": "t", "partitions": [item]}],
            **txn,
        )

    async def committed(self, group: str) -> int:
        code = await self.coordinate(
            group,
            ApiKey.OFFSET_FETCH,
            7,
            lambda answer: answer.error_code,
            group_id=group,
            topics=[{"name": "t", "partition_indexes": [0]}],
        )
        assert code == OK
        return self.answer.topics[0].partitions[0].committed_offset

    async def delete_group(self, group: str) -> int:
        return await self.coordinate(
            group,
            ApiKey.DELETE_GROUPS,
            2,
            lambda answer: answer.results[0].error_code,
            groups_names=[group],
        )

    async def init_producer(self, name: str) -> int:
        return await self.coordinate(
            name,
            ApiKey.INIT_PRODUCER_ID,
            5,
            lambda answer: answer.error_code,
            transactional_id=name,
            transaction_timeout=60_000,
        )

    async def commit_in_transaction(self, name: str, offset: int) -> int:
        if code := await self.init_producer(name):
            return code
        identity = {
            "transactional_id": name,
            "producer_id": self.answer.producer_id,
            "producer_epoch": self.answer.producer_epoch,
        }
        return await self.commit("copiers", offset, **identity) or await self.coordinate(
            name, ApiKey.END_TXN, 5, lambda answer: answer.error_code, committed=True, **identity
        )

    async def change_config(self, value: str) -> int:
        change = {"name": "mirror.origin", "config_operation": 0, "value": value}
        resource = {"resource_type": 2, "resource_name": "t", "configs": [change]}
        fields = {"resources": [resource], "validate_only": False}
        answer = await self.client.ask_anyone(ApiKey.INCREMENTAL_ALTER_CONFIGS, fields)
        return answer.responses[0].error_code

    async def add_topic(self, name: str) -> int:
        topic = {"name": name, "num_partitions": 4, "replication_factor": len(self.node_ids)}
        fields = {"topics": [topic], "timeout": 1000}
        return (await self.client.ask_anyone(ApiKey.CREATE_TOPICS, fields)).topics[0].error_code

    async def cut_power(self) -> None:
        await asyncio.gather(*map(self.kill, self.node_ids))
        for node_id, files in self.disks.items():
            files.crash(Random(node_id))
        await self.run(*self.node_ids)

    async def free_and_write(self) -> None:
        """Delete the records, and check that nothing has overrun a disk until now."""

        async def ask() -> int:
            topics = [{"name": "t", "partitions": [{"partition_index": 0, "offset": -1}]}]
            port = await self.client.leader_port("t", 0)
            fields = {"topics": topics, "timeout": 1000}
            answer = await self.client.ask(port, ApiKey.DELETE_RECORDS, fields)
            return answer.topics[0].partitions[0].error_code

        assert await self._patiently(ask) == OK
        await self.until(
            lambda: all(disk.free_bytes() > 2 * MARGIN for disk in self.small.values())
        )
        await self.write("t", b"again")
        assert min(disk.least_free_bytes for disk in self.small.values()) > MARGIN / 16
        assert not self.ended


@pytest.mark.seeded
@pytest.mark.long
def test_the_logs_of_state_stay_small_for_a_year() -> None:
    """The clocks jump from one burst of work to the next. No write of state is ever refused."""
    bursts = sized(ci=24, soak=365)
    logs = (GROUP_METADATA_TOPIC, TRANSACTION_STATE_TOPIC, SHARE_STATE_TOPIC, METADATA_TOPIC)

    async def main() -> None:
        cluster = FullCluster()
        await cluster.fill()
        queue = SharePartition("workers", cluster.newest.topics["t"].topic_id, 0)
        await cluster.nodes[1].broker.share_states.initialize(queue, state_epoch=1, start_offset=0)
        numbers = count()
        for burst in range(bursts):
            for _ in range(6):
                number = next(numbers)
                # Each log gets about half of a margin in the year, even with the fewest bursts.
                assert await cluster.commit("readers", number) == OK
                assert await cluster.commit_in_transaction(f"{burst % 4}".ljust(1000), number) == OK
                assert await cluster.produce(REPORTS, 4000) == OK
                assert await cluster.change_config(f"{number}".ljust(4000, "x")) == OK
                first = 1000 * number
                held = [StateBatch(at, at, 2, 1) for at in range(first + 1, first + 400, 2)]
                write = StateWrite(1, 0, first, 0, held)
                await cluster.nodes[1].broker.share_states.write(queue, write)
            await cluster.produce("t")  # A producer takes whatever becomes free.
            await asyncio.sleep(2)
            for disk in cluster.small.values():
                sizes = {name: disk.used_bytes(name) for name in (*logs, REPORTS)}
                assert max(sizes.values()) < MARGIN / 5, (burst, sizes)
            for clock in cluster.clocks.values():
                clock.skew_ms += YEAR_MS // bursts
            if burst == bursts // 2:
                await cluster.cut_power()

        assert await cluster.committed("readers") == await cluster.committed("copiers") == number
        assert (await cluster.nodes[1].broker.share_states.read(queue, 0)).start_offset == first
        await cluster.free_and_write()

    virtual_time.run(main())


ADDITIONS = {
    "groups": lambda cluster, number: cluster.commit(f"new-{number}"),
    "transactional ids": lambda cluster, number: cluster.init_producer(f"{number}".ljust(4000)),
    "topics": lambda cluster, number: cluster.add_topic(f"new-{number}"),
}


@pytest.mark.parametrize("kind", ADDITIONS)
def test_new_state_is_refused_while_old_groups_continue(kind: str) -> None:
    async def main() -> None:
        cluster = FullCluster(nodes=1)
        await cluster.fill()
        number = 0
        while not (code := await ADDITIONS[kind](cluster, number)):
            number += 1
            await asyncio.sleep(0.1)
            assert number < 200
        assert number > 5
        assert code == (ErrorCode.policy_violation if kind == "topics" else REFUSED)

        for offset in range(MARGIN // 4000):
            assert await cluster.commit("old", offset) == OK
            await asyncio.sleep(0.1)
        await cluster.cut_power()
        assert await cluster.committed("old") == offset
        await cluster.free_and_write()
        assert await ADDITIONS[kind](cluster, number) == OK

    virtual_time.run(main())


@pytest.mark.long
def test_groups_can_be_deleted_when_their_state_has_taken_its_part_of_the_margin() -> None:
    async def main() -> None:
        cluster = FullCluster()
        await cluster.fill()
        groups = [f"group-{number}" for number in range(250)]
        for group in groups:
            assert await cluster.commit(group, size_bytes=1) == OK
        for group in groups:
            # A compaction may be under way.
            if await cluster.commit(group, 1) == REFUSED:
                await asyncio.sleep(20)
                if await cluster.commit(group, 1) == REFUSED:
                    break
        assert group != groups[-1]

        await cluster.cut_power()
        for group in groups:
            assert await cluster.delete_group(group) == OK
        await asyncio.sleep(35)
        assert await cluster.commit("new") == OK
        await cluster.free_and_write()

    virtual_time.run(main())


@pytest.mark.long
def test_a_full_follower_keeps_its_margin_while_the_others_have_room() -> None:
    async def main() -> None:
        cluster = FullCluster()
        follower = cluster.small[3]
        follower.room_bytes = 3 * MARGIN
        await cluster.run(1, 2, 3)
        await cluster.create("t")
        while not cluster.nodes[3].logs.directories[0].is_full:
            await cluster.write("t", bytes(30 * KIB))
        await asyncio.sleep(5)
        for _ in range(40):
            await cluster.write("t", bytes(30 * KIB))
        for _ in range(9):  # Each start lets a follower take the records that were under way.
            await cluster.stop(3)
            await cluster.run(3)
            await asyncio.sleep(2)
        for number in range(MARGIN // 4000):
            assert await cluster.commit(f"new-{number}") == OK
        await asyncio.sleep(5)
        assert MARGIN / 16 < follower.least_free_bytes < MARGIN / 2

        follower.room_bytes *= 3
        offsets = TopicPartition(GROUP_METADATA_TOPIC, 0)
        await cluster.until(lambda: 3 in cluster.newest.partition(offsets).isr)

    virtual_time.run(main())
