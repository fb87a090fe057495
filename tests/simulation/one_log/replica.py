"""One replica with a broker's own start, cleaner, retention, scrub and repair.

The partition has no leader, so nothing needs a network. The methods do what a fetcher would.
"""

from __future__ import annotations

import asyncio
import copy
import random
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final

from raftlog.base.environment import Environment
from raftlog.base.errors import ErrorCode
from raftlog.base.ids import NO_NODE, NO_UUID, TopicPartition
from raftlog.node.broker.repair.scrubber import Selection
from raftlog.node.broker.repair.service import RepairService
from raftlog.node.broker.replication.replica_manager import ReplicaManager
from raftlog.node.broker.replication.replica_reads import ReplicaRead
from raftlog.node.core.metadata.features import LOG_REPORTS_FEATURE, REPAIR_FEATURE
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.core.metadata.records import RecordFeature, RegisterBrokerRecord
from raftlog.node.storage.manager import LogManager
from raftlog.testing.simulation.memory_files import MemoryFiles
from raftlog.testing.simulation.virtual_time import SIMULATION_EPOCH_MS, VirtualClock
from tests.node.broker.replica_harness import CLUSTER_ID, Controller, settings_of
from tests.simulation.one_log.ledger import Batch, Ledger

OWN_ID: Final = 1
PEER_ID: Final = 2
NAME: Final = TopicPartition("t", 0)
LEADER_EPOCH: Final = 9  # No batch has a later one.
BATCHES_PER_ANSWER: Final = 3
SETTINGS: Final = settings_of(
    Path("/"),
    OWN_ID,
    {
        "log.cleaner.enable": "false",  # `histories.compact` runs its rounds.
        "log.cleaner.min.cleanable.ratio": "0.01",
        "log.index.interval.bytes": "256",
        "log.retention.check.interval.ms": "1000",
        "log.segment.bytes": "1024",
        "log.segment.delete.delay.ms": "500",
    },
)


@dataclass(frozen=True)
class Stopped:
    """All that outlives a process."""

    disk: MemoryFiles = field(
        default_factory=lambda: MemoryFiles(wall_ms=lambda: SIMULATION_EPOCH_MS)
    )
    image: MetadataImage = field(default_factory=MetadataImage)
    ledger: Ledger = field(default_factory=Ledger)

    def copy(self) -> Stopped:
        """Return it with a disk of its own, which has the same unsynced writes and names."""
        old = self.disk
        changed = [inode for _, inode in old._name_changes if inode is not None]
        inodes = {}
        for inode in {*old._names.values(), *old._durable_names.values(), *changed}:
            twin = inodes[inode] = copy.copy(inode)
            twin.content = inode.content.copy()
            twin.durable = inode.durable.copy()
            twin.writes = inode.writes.copy()
        disk = MemoryFiles(wall_ms=old.wall_ms)
        disk._names = {path: inodes[inode] for path, inode in old._names.items()}
        disk._durable_names = {path: inodes[inode] for path, inode in old._durable_names.items()}
        disk._name_changes = [(path, inodes.get(inode)) for path, inode in old._name_changes]
        disk._directories = old._directories.copy()
        return replace(self, disk=disk)

    def files(self) -> dict[str, bytes]:
        return {path: bytes(inode.content) for path, inode in sorted(self.disk._names.items())}


class Peer:
    """Takes the place of `ReplicaReads`, and answers from the ledger."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica

    def can_ask(self, node_id: int) -> bool:
        return True

    async def read(
        self, node_id: int, partition: object, offsets: range, *, is_check_only: bool = False
    ) -> ReplicaRead:
        await asyncio.sleep(0)
        ledger = self._replica.ledger
        if not ledger.deleted_offset <= offsets.start < ledger.end_offset:
            is_deleted = offsets.start < ledger.deleted_offset
            return ReplicaRead(
                error_code=ErrorCode.offset_out_of_range,
                next_offset=ledger.deleted_offset if is_deleted else offsets.stop,
                is_whole=True,
            )
        read = [each for each in ledger.peer if each.end_offset > offsets.start]
        del read[BATCHES_PER_ANSWER:]
        next_offset = read[-1].end_offset
        records = b""
        if not is_check_only:
            next_offset = min(next_offset, offsets.stop)
            records = b"".join(each.content for each in read if each.start_offset < offsets.stop)
        epochs = [each.epoch for each in ledger.peer if each.start_offset < next_offset]
        return ReplicaRead(
            error_code=ErrorCode.none,
            next_offset=next_offset,
            last_epoch=max(epochs, default=ledger.peer[0].epoch),
            is_whole=True,
            records=records,
        )

    def close(self) -> None: ...


class Replica:
    """Works on a copy of `stopped`. It can be started again after `stop` and `kill`."""

    def __init__(self, stopped: Stopped) -> None:
        self.disk = stopped.copy().disk
        self.ledger = stopped.ledger
        self.controller = Controller()
        self.controller.image = stopped.image
        if not stopped.image.topics:
            self.register(PEER_ID)
            self.controller.create_topic(NAME.topic, (OWN_ID, PEER_ID), leader_epoch=LEADER_EPOCH)
            self.controller.change(NAME.partition, leader=NO_NODE)

    def snapshot(self) -> Stopped:
        """Return what a kill would leave at this moment."""
        return Stopped(self.disk, self.controller.image, self.ledger).copy()

    def register(self, node_id: int, *, is_kafka: bool = False, **identity: Any) -> None:
        features = tuple(
            RecordFeature(name=name, min_supported_version=0, max_supported_version=1)
            for name in (LOG_REPORTS_FEATURE, REPAIR_FEATURE)
        )
        record = RegisterBrokerRecord(
            broker_id=node_id,
            broker_epoch=self.controller.image.offset + 1,
            end_points=(),
            features=() if is_kafka else features,
            rack=None,
            **{"incarnation_id": NO_UUID} | identity,
        )
        self.controller.commit(record)

    async def start(self) -> None:
        """Take the steps of `BrokerRole`. Repairs wait for `scrub`, so readers can come first."""
        controller = self.controller
        clock = VirtualClock(asyncio.get_running_loop())
        environment = Environment(clock, random.Random(controller.image.offset), self.disk, None)
        logs = self.logs = LogManager(environment, SETTINGS)
        await logs.open(CLUSTER_ID, OWN_ID)
        replicas = self.replicas = ReplicaManager(environment, SETTINGS, logs, controller, OWN_ID)
        replicas.replica_reads = Peer(self)
        self.repairs = RepairService(
            environment, lambda: SETTINGS, logs=logs, replicas=replicas, controller=controller
        )
        self._is_repairing = False

        if OWN_ID in controller.image.brokers:
            replicas.missing.note_predecessor(controller.image.brokers[OWN_ID])
        await logs.log_trust.save()
        self.register(
            OWN_ID, incarnation_id=logs.log_trust.incarnation_id, log_dirs=(logs.online[0].id,)
        )
        replicas.registered(controller.image.brokers[OWN_ID].epoch)
        await replicas.missing.take_stock(controller.image, SETTINGS)
        replicas.apply_metadata(controller.image, None)
        await replicas.wait_until_created()
        replicas.start()
        self.partition = replicas.partitions.find(NAME)
        self.log = self.partition.log

    async def stop(self) -> None:
        await self.repairs.close()
        await self.replicas.close()
        await self.logs.close(broker_epoch=self.logs.log_trust.broker_epoch)
        self.ledger = self.ledger.flushed()

    async def kill(self) -> None:
        left = self.snapshot()
        self.repairs.abandon()
        self.replicas.abandon()
        self.logs.abandon()
        await asyncio.sleep(0)
        left.disk.on_operation = self.disk.on_operation
        self.disk = left.disk

    def configure(self, name: str, value: object) -> None:
        self.controller.brokers[OWN_ID] = self
        self.controller.configure(NAME.topic, name, str(value))
        del self.controller.brokers[OWN_ID]

    def see(self, image: MetadataImage, delta: Any) -> None:
        self.replicas.apply_metadata(image, delta)

    def append(self, batch: Batch) -> None:
        self.ledger = self.ledger.appended(batch)
        self.log.append_as_follower(batch.content)
        self.commit()

    def commit(self) -> None:
        self.partition.role.high_watermark = self.log.log_end_offset

    async def flush(self) -> None:
        await self.log.flush_completely()
        await self.logs.checkpoint_recovery_points()
        await self.replicas.periodic.checkpoint_high_watermarks()
        self.ledger = self.ledger.flushed()

    async def truncate(self, offset: int) -> None:
        async with self.log.announced_cut(self.log.end_after_cut(offset)):
            self.log.truncate_to(offset)
            self.commit()
            await self.log.flush()

    async def start_at(self, offset: int) -> None:
        async with self.log.announced_cut(offset):
            self.log.truncate_fully_and_start_at(offset)
            self.commit()
            await self.log.flush()

    async def catch_up(self) -> None:
        """Follow the peer. Raises RecordsDamaged if a truncation has to wait for a repair."""
        log = self.log
        ledger = self.ledger
        if log.log_end_offset < ledger.deleted_offset:
            await self.start_at(ledger.deleted_offset)
        later = (each for each in ledger.peer if each.epoch > log.epochs.latest_epoch >= 0)
        common_offset = min((each.start_offset for each in later), default=ledger.end_offset)
        if common_offset < log.log_end_offset:
            await self.truncate(common_offset)
        for batch in ledger.peer:
            if batch.end_offset > log.log_end_offset:
                log.append_as_follower(batch.content)
        self.commit()
        log.advance_log_start(ledger.deleted_offset)

    async def scrub(self) -> None:
        """Return when the scrub and its repairs are done, or make no progress."""
        if not self._is_repairing:
            self._is_repairing = True
            self.repairs.start()
        number = self.repairs.scrubber.request(Selection())
        while self.repairs.scrubber.finished_number < number:  # noqa: ASYNC110 - it has no event
            await asyncio.sleep(0.25)
