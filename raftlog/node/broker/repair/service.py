"""The scrub and the repairs of one broker, and what it tells the tools about them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from raftlog.base.background import BackgroundTasks, OccasionalWork
from raftlog.base.config.node import Settings
from raftlog.base.environment import Environment
from raftlog.base.protocol.scrub_report import OpenDamage, ScrubProgress, ScrubReport
from raftlog.node.broker.cluster.controller_channel import ControllerRequests
from raftlog.node.broker.repair.epoch_starts import EpochStarts
from raftlog.node.broker.repair.history import ScrubHistory
from raftlog.node.broker.repair.scheduler import RepairScheduler
from raftlog.node.broker.repair.scrubber import Scrubber, Selection
from raftlog.node.broker.replication.disks.lost_segments import REMOVED
from raftlog.node.broker.replication.replica_manager import ReplicaManager
from raftlog.node.storage.damage.ranges import OFFSET_MAX
from raftlog.node.storage.manager import LogManager

UNREPAIRED_FILES_MAX: Final = 10  # In a report.
ALL_OFFSETS: Final = (range(OFFSET_MAX),)


class RepairService:
    """Call `start` when the broker hosts its replicas."""

    def __init__(
        self,
        environment: Environment,
        settings: Callable[[], Settings],
        *,
        logs: LogManager,
        replicas: ReplicaManager,
        controller: ControllerRequests,
    ) -> None:
        self._settings = settings
        self._logs = logs
        self._hosted = replicas.partitions
        self._background = BackgroundTasks()
        self.history = ScrubHistory(environment.files, environment.clock)
        self.scheduler = RepairScheduler(
            environment,
            logs=logs,
            hosted=self._hosted,
            cleaner=replicas.cleaner,
            moves=replicas.moves,
            reads=replicas.replica_reads,
            controller=controller,
            history=self.history,
        )
        self._epoch_starts = EpochStarts(self._hosted, replicas.replica_reads)
        self._confirming = OccasionalWork(self._epoch_starts.confirm_all, "confirming epochs")
        self.scrubber = Scrubber(
            environment,
            settings,
            logs=logs,
            hosted=self._hosted,
            scheduler=self.scheduler,
            epoch_starts=self._epoch_starts,
            history=self.history,
        )

    def start(self) -> None:
        """Record what was rebuilt or lost at startup, and begin to repair the damage found then."""
        for directory in self._logs.online:
            directory.on_damage = self.scheduler.wake
            for file in directory.take_rebuilt():
                self.history.note_repair(directory, "rebuilt", path=file.path, reason=file.reason)
            for name, log in directory.logs.items():
                for file in log.damage.rebuilt:
                    self.history.note_repair(
                        directory, "rebuilt", path=file.path, reason=file.reason, name=name
                    )
                if log.damage.lost_start is not None:
                    self.history.note_repair(
                        directory,
                        "lost",
                        path=log.directory,
                        reason=REMOVED,
                        name=name,
                        offsets=log.damage.lost_start,
                    )
                if log.damage:
                    self.scheduler.wake(name)
        self._background.spawn(self.history.save())
        self._confirming.wake()
        self.scrubber.start()

    async def accept_loss(self, selection: Selection, shown: Sequence[range] = ALL_OFFSETS) -> None:
        """Retry the repair, and let readers skip the `shown` offsets that are still missing."""
        names = [
            partition.name for partition in self.scheduler.pending if selection.has(partition.name)
        ]
        for name in names:
            self.scheduler.wake(name, accepted=shown)
        await self.scheduler.settled(names)

    def report(self) -> ScrubReport:
        scrubber = self.scrubber
        progress = ScrubProgress(
            checked_bytes=scrubber.checked_bytes,
            total_bytes=scrubber.total_bytes,
            is_running=scrubber.is_running,
            finished_number=scrubber.finished_number,
            process_id=self._logs.log_trust.incarnation_id.hex,
        )
        damage = self.open_damage()
        return ScrubReport(
            interval_ms=self._settings().log_scrub_interval_ms,
            progress=progress,
            disks=tuple(self.history.report_of(directory) for directory in self._logs.online),
            damage=tuple(damage),
            damage_count=len(damage),
            unrepaired_files={
                file.path: file.reason for file in scrubber.unrepaired_files[:UNREPAIRED_FILES_MAX]
            },
        )

    def open_damage(self) -> list[OpenDamage]:
        """Return the offsets that are closed to readers, with the state of their repair."""
        return [
            OpenDamage(
                topic=partition.name.topic,
                partition=partition.name.partition,
                start_offset=found.start_offset,
                end_offset=found.end_offset,
                reason=found.reason,
                has_no_copy=partition.log.damage.has_no_copy,
                needs_whole_copy=partition.log.config.compacts or partition.log.damage.is_doubtful,
                obstacle=pending.obstacle,
            )
            for partition, pending in self.scheduler.pending.items()
            for found in partition.log.undeleted_damage()
        ]

    def abandon(self) -> None:
        """Cancel all work without saving anything, as in a crash."""
        self.scrubber.abandon()
        self._confirming.abandon()
        self.scheduler.abandon()
        self._background.cancel()

    async def close(self) -> None:
        await self.scrubber.close()
        await self._confirming.close()
        await self.scheduler.close()
        await self._background.wait()
        await self.history.save()
