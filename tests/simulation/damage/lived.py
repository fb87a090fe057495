"""A cluster with a history.

It has closed segments, aborted transactions, compacted keys, deleted records and several leader
epochs.
"""

from __future__ import annotations

import asyncio
import functools
import random
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Final
from unittest import mock

from raftlog.base.errors import RecordsDamaged
from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.batches import Record, encode_batch, iterate_batches, iterate_records
from raftlog.base.protocol.scrub_report import ScrubReport
from raftlog.node.broker.repair.scrubber import Selection
from raftlog.node.core.log.producers import EndMarker
from raftlog.node.network.peers import PeerConnection
from raftlog.node.storage.log.log import Log
from raftlog.node.storage.reads import timestamps
from raftlog.node.storage.side_files import flush_marks
from raftlog.testing.simulation import virtual_time
from raftlog.testing.simulation.cluster import SimulatedCluster
from raftlog.testing.simulation.memory_files import MemoryFiles
from tests.waiting import until

PLAIN: Final = TopicPartition("plain", 0)
COMPACTED: Final = TopicPartition("compacted", 0)
START_OFFSET: Final = 7  # Of the plain topic.
SETTINGS: Final = {
    "log.index.interval.bytes": "600",
    "log.cleaner.enable": "false",
    "log.scrub.interval.ms": "0",
    "leader.imbalance.check.interval.seconds": "1",
}
COMPACTING: Final = {
    **SETTINGS,
    "log.cleaner.enable": "true",
    "log.cleaner.min.cleanable.ratio": "0.01",
}

Disk = dict[str, bytes]
"""The content of each file, by its path."""


@dataclass(frozen=True)
class View:
    """What a replica serves.

    A compacted log has the same `table` on all replicas, but not the same records.
    """

    start_offset: int
    end_offset: int
    records: dict[int, tuple[bytes | None, bytes | None]]  # As `read_committed` sees them.
    epochs: dict[int, int]  # Of these records.
    closed: tuple[range, ...]  # The offsets that were refused.

    @property
    def table(self) -> dict[bytes | None, bytes]:
        return {
            key: value for key, value in dict(self.records.values()).items() if value is not None
        }


@dataclass(frozen=True)
class Lived:
    """The disks of a cluster after a clean stop, and some time before."""

    disks: dict[int, Disk]
    older_disks: dict[int, Disk]
    views: dict[TopicPartition, View]
    time_s: float


class Cluster(SimulatedCluster):
    """Node 1 is the preferred leader of both topics."""

    def __init__(self, nodes: int, settings: dict[str, str] = SETTINGS) -> None:
        super().__init__(nodes=nodes, voters=nodes, seed=1, settings=settings)
        self._rng = random.Random(1)

    async def start_all(self) -> None:
        for node_id in self.node_ids:
            self.start(node_id)
        await self.wait_until_ready()

    async def stop_all(self) -> None:
        await asyncio.gather(*(self.stop(node_id) for node_id in self.running))

    def state(self, name: TopicPartition):
        return self.newest.partition(name)

    def broker(self, node_id: int):
        return self.nodes[node_id].broker

    def log(self, node_id: int, name: TopicPartition) -> Log:
        return self.broker(node_id).replicas.partitions.by_name[name].log

    def is_in_sync(self) -> bool:
        """True if each replica of both topics has all records, and knows they are committed."""
        for name in (PLAIN, COMPACTED):
            replicas = [
                self.broker(node_id).replicas.partitions.by_name.get(name)
                for node_id in self.running
            ]
            if len(self.state(name).isr) < len(self.running) or None in replicas:
                return False
            if (
                len(
                    {
                        offset
                        for each in replicas
                        for offset in (each.high_watermark, each.log.log_end_offset)
                    }
                )
                > 1
            ):
                return False
        return True

    def is_settled(self) -> bool:
        """True if all replicas are in sync, and node 1 leads."""
        return (
            self.state(COMPACTED) is not None
            and self.is_in_sync()
            and all(map(self.broker(1).replicas.is_leader, (PLAIN, COMPACTED)))
        )

    async def scrub(self, node_id: int) -> ScrubReport:
        repairs = self.broker(node_id).repairs
        number = repairs.scrubber.request(Selection())
        await until(lambda: repairs.scrubber.finished_number >= number)
        return repairs.report()

    async def create_topics(self) -> None:
        assignments = [{"partition_index": 0, "broker_ids": self.node_ids}]
        configs = {PLAIN: {}, COMPACTED: {"cleanup.policy": "compact"}}
        topics = [
            {
                "name": name.topic,
                "num_partitions": -1,
                "replication_factor": -1,
                "assignments": assignments,
                "configs": [{"name": key, "value": value} for key, value in values.items()],
            }
            for name, values in configs.items()
        ]
        peer = await PeerConnection.open(
            self.network.view("test"),
            "127.0.0.1",
            self.bootstrap_ports()[0],
            client_id="test",
            timeout_ms=5000,
        )
        await peer.request(
            ApiKey.CREATE_TOPICS, {"topics": topics, "timeout": 5000}, timeout_ms=10_000
        )
        peer.close()
        await until(self.is_settled)

    async def write(self, name: TopicPartition, batch_count: int) -> None:
        """Write batches of three records.

        Every fourth is a transaction, and every eighth is aborted.
        """
        replicas = self.broker(self.state(name).leader).replicas
        for number in range(batch_count):
            now_ms = self.clocks[1].wall_ms()
            records = [
                Record(place, now_ms, b"key %d" % self._rng.randrange(60), self._value())
                for place in range(3)
            ]
            if number % 4:
                await replicas.append_internal(name, encode_batch(records))
                continue
            producer = {"producer_id": 1000 + number % 3, "producer_epoch": 0}
            verification = replicas.begin_verification(name, **producer, first_sequence=-1)
            await replicas.append_internal(
                name,
                encode_batch(records, **producer, transactional=True),
                verification=verification,
            )
            await replicas.append_marker(
                name, **producer, marker=EndMarker(committed=number % 8 > 0, coordinator_epoch=0)
            )
            await asyncio.sleep(0.01)

    def _value(self) -> bytes | None:
        return None if self._rng.random() < 0.1 else self._rng.randbytes(40).hex().encode()

    async def view(self, node_id: int, name: TopicPartition) -> View:
        """Read a replica as its careful readers do."""
        log = self.log(node_id, name)
        records = {}
        epochs = {}
        closed = []
        offset = log.local_start_offset
        while offset < log.log_end_offset:
            try:
                batches = await log.read_checked(
                    offset,
                    size_bytes_max=1000,
                    end_offset=log.log_end_offset,
                    minimum_one_batch=True,
                )
            except RecordsDamaged:
                closed.append(
                    range(offset, offset + 1)
                    if not closed or closed[-1].stop < offset
                    else range(closed.pop().start, offset + 1)
                )
                offset += 1
                continue
            for header, batch in iterate_batches(batches):
                aborted = log.segments.aborted_between(header.base_offset, header.end_offset)
                is_aborted = any(
                    each.producer_id == header.producer_id
                    and each.first_offset <= header.base_offset
                    for each in aborted
                )
                for record in () if header.is_control or is_aborted else iterate_records(batch):
                    if record.offset >= offset:
                        records[record.offset] = (record.key, record.value)
                        epochs[record.offset] = header.leader_epoch
                offset = header.end_offset
        return View(log.local_start_offset, log.log_end_offset, records, epochs, tuple(closed))

    async def searches(
        self, node_id: int, name: TopicPartition, times_ms: range
    ) -> list[int | None]:
        found = [
            await timestamps.offset_for_timestamp(self.log(node_id, name), time_ms)
            for time_ms in times_ms
        ]
        return [each and each.offset for each in found]

    def disk(self, node_id: int) -> Disk:
        files = self.disks[node_id]
        return {path: files.read(path) for path in _paths_in(files, f"/node-{node_id}")}

    def put_disk(self, node_id: int, disk: Disk) -> None:
        for path, content in disk.items():
            self.disks[node_id].replace(path, content)


def _paths_in(files: MemoryFiles, directory: str) -> list[str]:
    paths = [f"{directory}/{name}" for name in files.list(directory)]
    return [
        inner
        for path in paths
        for inner in (_paths_in(files, path) or [path])
        if inner in files._names
    ]


def marking_all_logs() -> AbstractContextManager:
    """Let a start after a clean stop write flush marks, although the segments are small."""
    return mock.patch.object(flush_marks, "AT_START_BYTES_MIN", 1)


@functools.cache
def lived(nodes: int) -> Lived:
    with marking_all_logs():
        return virtual_time.run(_live(nodes))


async def _live(nodes: int) -> Lived:
    cluster = Cluster(nodes, COMPACTING)
    await cluster.start_all()
    await cluster.create_topics()
    older_disks = {}
    for is_last in (False, True):
        await cluster.write(PLAIN, 22)
        await cluster.write(COMPACTED, 40)
        if is_last:
            deleted = cluster.broker(1).replicas.delete_records(
                PLAIN, START_OFFSET, timeout_ms=5000
            )
            await deleted if isinstance(deleted, asyncio.Future) else None
            await asyncio.sleep(3)  # The cleaner makes its rounds.
            await cluster.scrub(1)
        else:
            await cluster.stop_all()
            older_disks = {node_id: cluster.disk(node_id) for node_id in cluster.node_ids}
            await cluster.start_all()
            await until(cluster.is_settled)
    await until(cluster.is_in_sync)
    views = {name: await cluster.view(1, name) for name in (PLAIN, COMPACTED)}
    await cluster.stop_all()
    return Lived(
        {node_id: cluster.disk(node_id) for node_id in cluster.node_ids},
        older_disks,
        views,
        cluster.loop.time(),
    )
