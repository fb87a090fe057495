"""Keeps a replica offline if its log is gone, until the log is back or its loss is accepted.

A log that the metadata knows is never silently created again, because an empty replica could be
elected and make the others truncate. A log is gone in three cases:

- The metadata names a directory that this node does not have.
- The log has vanished from its directory.
- The directory is a stale clone (an "old copy" of the disk), and lacks the log.

After the operator has accepted the loss, the log is created again. It is untrusted until it has
caught up: see log_reports.py.

A replica is also offline while it is blocked: an earlier log still has its name, because another
program has one of its files open. A blocked replica has lost nothing, so it gets its log without
the operator, and is trusted.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from typing import Final

from raftlog.base.background import OccasionalWork
from raftlog.base.config.node import Settings
from raftlog.base.config.topic import TopicConfig
from raftlog.base.errors import KafkaStorageError, StorageError
from raftlog.base.ids import (
    DIRECTORY_LOST,
    NO_NODE,
    NO_UUID,
    RESERVED_UUIDS_MAX,
    DirectoryId,
    TopicId,
    TopicPartition,
)
from raftlog.base.slices import in_slices
from raftlog.node.broker.replication.disks import lost_segments
from raftlog.node.broker.replication.disks.directory_assignments import Replica
from raftlog.node.broker.replication.partitions.hosted import HostedPartitions
from raftlog.node.core.metadata.features import LOG_REPORTS_FEATURE, REPAIR_FEATURE
from raftlog.node.core.metadata.image import Broker, MetadataImage
from raftlog.node.core.metadata.image import Partition as PartitionImage
from raftlog.node.storage.directories.directory import LogDirectory
from raftlog.node.storage.log.log import Log
from raftlog.node.storage.manager import LogManager
from raftlog.node.storage.side_files.inventory import accept_command

ACCEPTANCE_POLL_MS: Final = 500
# A blocked replica is reported to the controller after this many polls. A virus scanner is faster.
BLOCKED_POLLS: Final = 6
PARTITIONS_PER_STEP: Final = 100
NAMED_MAX: Final = 3

logger = logging.getLogger(__name__)


class MissingLogs(OccasionalWork):
    """The replicas of this broker that are offline because they have no log.

    A task exists only while some wait for the operator or a report.
    """

    def __init__(
        self,
        logs: LogManager,
        hosted: HostedPartitions,
        *,
        on_placed: Callable[[Replica, DirectoryId], None],
        on_accepted: Callable[[Iterable[TopicPartition]], None],
    ) -> None:
        super().__init__(self._await_acceptance, "waiting for the acceptance of a new disk")
        self.names = hosted.without_log
        # The blocked replicas, each with the number of polls left until the controller is told.
        self.blocked: dict[TopicPartition, int] = {}
        # True if the active controller elects the most complete log.
        self.are_logs_compared: Callable[[], bool] = lambda: False
        self._logs = logs
        self._log_trust = logs.log_trust
        self._node_id = hosted.node_id
        self._on_placed = on_placed
        self._on_accepted = on_accepted
        # True if the previous process kept the inventories and the first segments up to date.
        self._kept_inventories = False
        # True if it kept the checksums of segments up to date.
        self._kept_checksums = True
        # Replicas that never had a log, because another topic's directory name differs only in
        # case.
        self._collided: set[TopicPartition] = set()
        self._unaccepted: dict[TopicPartition, None] = {}

    def note_predecessor(self, broker: Broker) -> None:
        """Use this broker's previous registration to find directories that are stale clones.

        That is impossible after Apache Kafka or an earlier release, which leave no trace of their
        registration in the directories.
        """
        self._kept_inventories = LOG_REPORTS_FEATURE in broker.features
        self._kept_checksums = REPAIR_FEATURE in broker.features
        if self._kept_inventories and self._log_trust.note_registration(
            broker_epoch=broker.epoch,
            incarnation_id=broker.incarnation_id,
            directories=broker.directories,
        ):
            # Save the finding at once. After this process has registered, the next one could no
            # longer detect the stale clone.
            self.wake()

    async def take_stock(self, image: MetadataImage, settings: Settings) -> None:
        """Compare the directories with the metadata, before any replica gets its role.

        `image` has the registration of this process.
        """
        stale_clones = [
            directory for directory in self._logs.online if directory in self._log_trust.old_copies
        ]
        for directory in stale_clones:
            logger.warning(
                "log directory %s is an old copy: "
                "its replicas do not lead before they have caught up",
                directory.path,
            )
        had_broken_chains = any(directory.broken_chains for directory in self._logs.directories)
        for directory in self._logs.online:
            await self._check_logs(
                directory, image, settings, is_old_copy=directory in stale_clones
            )
        gone: list[TopicPartition] = []
        await in_slices(self._find_gone(image, stale_clones, gone))
        if self._log_trust.is_accepted():
            await self._log_trust.accept(gone)
        if stale_clones or had_broken_chains:
            await self._logs.checkpoint_recovery_points()
            self._log_trust.old_copies.clear()
        await self._log_trust.save()

    async def _check_logs(
        self,
        directory: LogDirectory,
        image: MetadataImage,
        settings: Settings,
        *,
        is_old_copy: bool,
    ) -> None:
        """Check each log of a directory for records that were lost while the node was stopped."""
        for number, (name, log) in enumerate(list(directory.logs.items()), 1):
            if number % PARTITIONS_PER_STEP == 0:
                await asyncio.sleep(0)
            state = image.partition(name)
            if (
                state is None
                or self._node_id not in state.replicas
                or directory.failure is not None
            ):
                continue
            try:
                await self._check_topic_id(directory, log, image.topics[name.topic].topic_id)
                if not self._kept_checksums:
                    await log.discard_seals()
                if log.damage.is_doubtful:
                    config = TopicConfig.resolve(settings, image.topic_configs(name.topic))
                    if not config.compacts or len(state.replicas) == 1:
                        log.damage.end_doubt_of_gaps()  # An inspection finds all that can be known.
                if log.topic_id == image.topics[name.topic].topic_id:
                    lost_segments.close_false_epoch(log, leader_epoch=state.leader_epoch)
                if is_old_copy or lost_segments.may_have_lost(directory, log):
                    await self._mark_lost_records(
                        directory, log, image, settings, is_old_copy=is_old_copy
                    )
            except (StorageError, KafkaStorageError) as error:
                directory.fail(error)
        directory.broken_chains = {}

    async def _check_topic_id(self, directory: LogDirectory, log: Log, topic_id: TopicId) -> None:
        found_id = log.topic_id
        lost_segments.correct_topic_id(log, topic_id)
        if log.topic_id != found_id:
            await directory.retag_checkpoints()
        if log.topic_id == topic_id and log.topic_partition in directory.findings.trusted_before:
            # The log and its checkpoint named different topics. The metadata agrees with the log,
            # so only the checkpoint was outdated, and the log is trusted as before.
            self._log_trust.untrusted.discard(log.topic_partition)

    async def _mark_lost_records(
        self,
        directory: LogDirectory,
        log: Log,
        image: MetadataImage,
        settings: Settings,
        *,
        is_old_copy: bool,
    ) -> None:
        name = log.topic_partition
        topic = image.topics[name.topic]
        if log.topic_id != topic.topic_id:
            return  # The log belongs to another topic, and will be set aside.
        others = [
            image.brokers.get(node_id)
            for node_id in topic.partitions[name.partition].replicas
            if node_id != self._node_id
        ]
        lost = lost_segments.LostSegments(
            environment=self._logs.environment,
            directory=directory,
            log=log,
            config=TopicConfig.resolve(settings, image.topic_configs(name.topic)),
            is_only_replica=not others,
            can_be_repaired=all(
                broker is not None and REPAIR_FEATURE in broker.features for broker in others
            ),
        )
        # Apache Kafka and the first releases leave the checkpoints out of date.
        if self._kept_inventories:
            await lost.close_broken_chain()
        if await lost.close_lost_end() and not is_old_copy:
            # The log records what it lacks, so it may lead without an unclean election.
            self._log_trust.untrusted.discard(name)
        if is_old_copy:
            lost.doubt_old_copy()
        await log.save_damage()

    def _find_gone(
        self, image: MetadataImage, stale_clones: Sequence[LogDirectory], gone: list[TopicPartition]
    ) -> Generator[None]:
        """Add the replicas whose logs are gone to `gone`, and mark suspect logs as untrusted."""
        for number, (name, state) in enumerate(self._replicas(image), 1):
            holder = self._logs.directory_of(name)
            assigned = state.directory_of(self._node_id)
            if holder is None:
                is_trusted = self._node_id in (*state.isr, *state.elr, *state.last_known_elr)
                for directory in (*stale_clones, *(self._log_trust.ahead if is_trusted else ())):
                    if directory.id == assigned:
                        directory.vanished.setdefault(name, 0)
                if self._is_gone(name, assigned):
                    gone.append(name)
            elif (
                holder in stale_clones
                or self._is_unknown_directory(assigned)
                or _has_lost_its_id(holder.logs[name])
            ):
                # If the assigned directory is unknown, an old disk is back, and its replicas were
                # created again on another disk in the meantime.
                self._log_trust.untrusted.add(name)
                self._log_trust.durable.discard(name)
            if number % PARTITIONS_PER_STEP == 0:
                yield
        still_gone = set(gone)
        self._log_trust.accepted = {
            name
            for name in self._log_trust.accepted
            if self._stays_accepted(image, name, is_gone=name in still_gone)
        }
        for directory in self._logs.directories:
            directory.vanished = {
                name: offset for name, offset in directory.vanished.items() if name in still_gone
            }

    def _stays_accepted(self, image: MetadataImage, name: TopicPartition, *, is_gone: bool) -> bool:
        """True if the loss of a replica was accepted, and it has no new log yet.

        A replica that was blocked may still have an earlier log in its place.
        """
        log = self._logs.get(name)
        state = image.partition(name)
        if state is None or self._node_id not in state.replicas:
            return False
        is_reported = state.directory_of(self._node_id) == DIRECTORY_LOST
        if log is None:
            return is_gone and (is_reported or name in self._log_trust.untrusted)
        is_unused = log.topic_id == NO_UUID and log.local_start_offset == log.log_end_offset
        return is_reported and log.topic_id != image.topics[name.topic].topic_id and not is_unused

    def _replicas(self, image: MetadataImage) -> Iterator[tuple[TopicPartition, PartitionImage]]:
        for topic in image.topics.values():
            for index, state in topic.partitions.items():
                if self._node_id in state.replicas:
                    yield TopicPartition(topic.name, index), state

    def _is_unknown_directory(self, directory: DirectoryId) -> bool:
        """True if the id names a real directory that this node has neither online nor offline."""
        is_named = directory.int >= RESERVED_UUIDS_MAX
        return (
            is_named
            and all(directory != known.id for known in self._logs.directories)
            and not self._logs.is_offline(directory)
        )

    def _is_gone(self, name: TopicPartition, assigned: DirectoryId) -> bool:
        has_vanished = any(name in directory.vanished for directory in self._logs.directories)
        return has_vanished or assigned == DIRECTORY_LOST or self._is_unknown_directory(assigned)

    def holds_back(self, name: TopicPartition, topic_id: TopicId, state: PartitionImage) -> bool:
        """Return True if a replica without a log must not get one now, and record it as offline."""
        assigned = state.directory_of(self._node_id)
        rival = self._logs.rival_of(name)
        if rival is not None:
            if name not in self.names:
                logger.error(
                    "%s is offline on this broker: its disk ignores case, and has %s. "
                    "Delete one of the two topics",
                    name,
                    rival,
                )
            self._collided.add(name)
        elif name in self.blocked:
            return self._is_blocked(name, topic_id)
        elif name in self._log_trust.accepted:
            # An accepted replica that is trusted was only blocked. An untrusted one must wait
            # as long as its empty log could be elected.
            if name not in self._log_trust.untrusted or not self._would_be_elected(state):
                return self._is_blocked(name, topic_id)
        elif name not in self._collided and self._is_gone(name, assigned):
            self._unaccepted[name] = None
            self.wake()
        else:
            return self._is_blocked(name, topic_id)

        # Report the loss once. If the directory is unknown, the controller already treats the
        # replica as offline.
        if self.names.get(name) != topic_id and not self._is_unknown_directory(assigned):
            self._on_placed((topic_id, name.partition), DIRECTORY_LOST)
        self.names[name] = topic_id
        return True

    def _is_blocked(self, name: TopicPartition, topic_id: TopicId) -> bool:
        """Return True if a replica that may get a new log must wait until its name is free."""
        if self._logs.is_vacant(name):
            self.forget(name)
            return False
        self.names[name] = topic_id
        self.blocked.setdefault(name, BLOCKED_POLLS)
        self.wake()
        return True

    async def _report_blocked(self) -> None:
        """Report replicas as lost that stay blocked, so that other replicas can lead.

        They are first saved as accepted. Otherwise, after a restart, they would look like lost logs
        and wait for the operator.
        """
        due = [name for name, polls in self.blocked.items() if polls == 1]
        self.blocked = {name: max(0, polls - 1) for name, polls in self.blocked.items()}
        if due:
            self._log_trust.accepted.update(due)
            await self._log_trust.save()
        for name in due:
            if self.blocked.get(name) == 0:
                logger.warning(
                    "%s is offline on this broker until another program closes the files of a "
                    "former log with that name",
                    name,
                )
                self._on_placed((self.names[name], name.partition), DIRECTORY_LOST)

    def forget(self, name: TopicPartition) -> None:
        """Forget a replica, because it gets a new log or this broker no longer hosts it."""
        self.names.pop(name, None)
        self._unaccepted.pop(name, None)
        self.blocked.pop(name, None)
        self._collided.discard(name)
        self._log_trust.accepted.discard(name)
        for directory in self._logs.directories:
            directory.vanished.pop(name, None)

    def _would_be_elected(self, state: PartitionImage) -> bool:
        """True if an empty log here could be elected, although there are other replicas."""
        is_eligible = self._node_id in state.elr or (
            state.leader == NO_NODE and self._node_id in state.last_known_elr
        )
        return len(state.replicas) > 1 and (
            self._node_id in state.isr or (is_eligible and not self.are_logs_compared())
        )

    async def _await_acceptance(self) -> None:
        """Poll until the operator accepts the lost logs, and report replicas that stay blocked."""
        await self._log_trust.save()
        logged_count = 0
        while (waiting := list(self._unaccepted)) or any(self.blocked.values()):
            if waiting and self._log_trust.is_accepted():
                await self._log_trust.accept(waiting)
                logger.warning(
                    "the loss of %d logs is accepted: they are created again", len(waiting)
                )
                for name in waiting:
                    self._unaccepted.pop(name, None)
                self._on_accepted(waiting)
                continue
            if len(waiting) > logged_count and self._logs.online:
                logged_count = len(waiting)
                shown = [str(name) for name in waiting[:NAMED_MAX]]
                if logged_count > NAMED_MAX:
                    shown.append("…")
                logger.error(
                    "replicas are offline because their logs are gone (%d: %s). Stop the node, "
                    "put their disk back into log.dirs, and start it. "
                    "If they are lost, let the node copy them from other brokers: %s",
                    logged_count,
                    ", ".join(shown),
                    accept_command(self._logs.online[0].path),
                )
            await asyncio.sleep(ACCEPTANCE_POLL_MS / 1000)
            await self._report_blocked()


def _has_lost_its_id(log: Log) -> bool:
    """True if a log that was on disk has no topic id. A crash alone can't cause that.

    Such a log is set aside, and a new one takes its place.
    """
    return log.topic_id == NO_UUID and log.flusher.recovery_point > log.local_start_offset
