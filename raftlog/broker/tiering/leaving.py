"""Says in the log of a broker that stops whether the archive has all its records. `raftlog down` reads that line."""

from __future__ import annotations

import logging

from raftlog.broker.replication.partition import Partition
from raftlog.broker.replication.replicas import ReplicaManager
from raftlog.broker.tiering.archive import Archive
from raftlog.broker.tiering.copies import Copies
from raftlog.broker.tiering.keeper import Keeper
from raftlog.broker.tiering.led import Mode, is_excluded
from raftlog.ids import NO_NODE, REMOTE_METADATA_TOPIC
from raftlog.protocol.archive_report import LEFT_NOTHING, LEFT_SOMETHING
from raftlog.text.display import counted

logger = logging.getLogger(__name__)


class Leaving:
    """Made when the stop begins, because the broker gives up its partitions before the last records have arrived."""

    def __init__(self, archive: Archive, replicas: ReplicaManager, copies: Copies, keeper: Keeper) -> None:
        keeper.leave()
        self._keeper = keeper
        self._archive = archive
        self._replicas = replicas
        self._led = {each: copy.led for each in replicas.hosted() if (copy := copies.of(each)) is not None}
        # The leaders of the other partitions answer for the records so far.
        self._ends = {each: each.log.log_end_offset for each in replicas.hosted() if each.following and each.following.leader != NO_NODE}

    def log(self) -> None:
        """Call this when clients can't write any more."""
        archive, names = self._archive, [each.name for each in self._replicas.hosted() if self._is_lacking(each)]
        if archive.settings.archive_read_only or (archive.is_claimed and not names and not self._keeper.has_urgent_changes):
            logger.info(LEFT_NOTHING)
        elif not archive.is_claimed:
            logger.warning("%s any of the records: it has not confirmed this cluster's claim", LEFT_SOMETHING)
        elif names:
            logger.warning("%s the last records of %s, such as %s", LEFT_SOMETHING, counted(len(names), "partition"), min(names))
        else:
            logger.warning("%s the last changes of topics, configs, ACLs or users", LEFT_SOMETHING)

    def _is_lacking(self, partition: Partition) -> bool:
        log, topic = partition.log, partition.name.topic
        if (led := self._led.get(partition)) is not None:
            return led.mode is not Mode.EXCLUDED and (led.is_outdated or led.archived_end() < log.log_end_offset)
        if topic == REMOTE_METADATA_TOPIC or self._ends.get(partition, log.log_start_offset) >= log.log_end_offset:
            return False
        return log.config.remote_storage_enable or not is_excluded(topic, self._archive.settings)
