"""Reports at a broker's shutdown whether the archive has all its records.

The report goes to the log, and to a file that `raftlog down` reads.
"""

from __future__ import annotations

import logging
from contextlib import suppress

from raftlog.base.environment import Files
from raftlog.base.errors import StorageError
from raftlog.base.ids import NO_NODE, REMOTE_METADATA_TOPIC, Offset
from raftlog.base.protocol.archive_report import LEFT_NOTHING, LEFT_SOMETHING
from raftlog.base.text.display import counted
from raftlog.node.broker.archive.archive import Archive
from raftlog.node.broker.archive.archive_coordinator import ArchiveCoordinator
from raftlog.node.broker.archive.backup_scheduler import BackupScheduler
from raftlog.node.broker.archive.cuts import OF_GROUPS
from raftlog.node.broker.archive.partition_progress import Mode, PartitionProgress, is_excluded
from raftlog.node.broker.replication.partitions.partition import Partition
from raftlog.node.broker.replication.replica_manager import ReplicaManager
from raftlog.node.core.archive.last_stop import LAST_STOP_FILE, REFUSED, LastStop

logger = logging.getLogger(__name__)


class ShutdownReport:
    """Compares the archive with the logs at the end of a shutdown.

    It is created when the shutdown begins, to remember which partitions this broker leads. The
    broker hands them over before it closes.
    """

    def __init__(
        self,
        archive: Archive,
        replicas: ReplicaManager,
        backups: BackupScheduler,
        coordinator: ArchiveCoordinator,
    ) -> None:
        coordinator.leave()
        self._coordinator = coordinator
        self._archive = archive
        self._replicas = replicas
        self._progress_by_partition = {
            each: backup.progress
            for each in replicas.hosted()
            if (backup := backups.of(each)) is not None
        }
        # For the partitions that this broker follows, their leaders are responsible up to here.
        self._ends = {
            each: each.log.log_end_offset
            for each in replicas.hosted()
            if each.following and each.following.leader != NO_NODE
        }

    def tell(self, files: Files, directory: str) -> None:
        """Log the report, and write its file. Call this when clients can't write any more."""
        lacks = self._lacks()
        if lacks:
            logger.warning("%s %s", LEFT_SOMETHING, lacks)
        else:
            logger.info(LEFT_NOTHING)
        stop = LastStop(stopped_ms=self._archive.clock.wall_ms(), lacks=lacks)
        with suppress(StorageError):  # Without the file, `raftlog down` warns.
            files.replace(f"{directory}/{LAST_STOP_FILE}", stop.encode())

    def _lacks(self) -> str:
        """Return what the archive may lack, as the end of a sentence, or "" if nothing."""
        if self._archive.settings.archive_read_only:
            return ""
        if self._archive.refused_work:
            return REFUSED
        if not self._archive.is_claimed:
            return "any of the records: it has not confirmed this cluster's claim"
        if names := [each.name for each in self._replicas.hosted() if self._is_lacking(each)]:
            return f"the last records of {counted(len(names), 'partition')}, such as {min(names)}"
        if self._coordinator.has_urgent_changes:
            return "the last changes of topics, configs, ACLs or users"
        return ""

    def _restored_end(self, progress: PartitionProgress) -> Offset:
        """Return the offset up to which a restore would have a partition.

        A restore has the groups only as of the newest restore point. The former leader is
        responsible for their records from before the election.
        """
        if progress.name.topic not in OF_GROUPS or not self._archive.history.is_on:
            return progress.archived_end()
        recorded_end = (
            progress.leading.epoch_start_offset
            if progress.recorded is None
            else progress.recorded.end_offset
        )
        return min(progress.archived_end(), recorded_end)

    def _is_lacking(self, partition: Partition) -> bool:
        log = partition.log
        topic = partition.name.topic
        if (progress := self._progress_by_partition.get(partition)) is not None:
            return progress.mode is not Mode.EXCLUDED and (
                progress.is_outdated or self._restored_end(progress) < log.log_end_offset
            )
        covered_end = self._ends.get(partition, log.local_start_offset)
        if topic == REMOTE_METADATA_TOPIC or covered_end >= log.log_end_offset:
            return False
        return log.config.remote_storage_enable or not is_excluded(topic, self._archive.settings)
