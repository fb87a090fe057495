"""Keeps a replica offline if its log is gone, until the log is back or the operator has accepted
the loss.

A log is gone if the metadata names a directory that this node does not have, if it has vanished
from its directory, or if an old copy of the directory lacks it. An accepted log is created again,
and is doubtful until it has caught up: see log_reports.py.

A replica is also offline while it is blocked: a former log has its name, because another program
holds a file. It has lost nothing, so it gets its log without the operator, and is not doubtful.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from typing import Final

from raftlog.background import OccasionalWork
from raftlog.broker.replication.disks import lost_segments
from raftlog.broker.replication.disks.directory_assignments import Replica
from raftlog.broker.replication.partitions.hosted import HostedPartitions
from raftlog.config.node import Settings
from raftlog.config.topic import TopicConfig
from raftlog.core.metadata.features import LOG_REPORTS_FEATURE, REPAIR_FEATURE
from raftlog.core.metadata.image import Broker, MetadataImage
from raftlog.core.metadata.image import Partition as PartitionImage
from raftlog.errors import KafkaStorageError, StorageError
from raftlog.ids import (
    DIRECTORY_LOST,
    NO_NODE,
    NO_UUID,
    RESERVED_UUIDS_MAX,
    DirectoryId,
    TopicId,
    TopicPartition,
)
from raftlog.slices import in_slices
from raftlog.storage.directories.directory import LogDirectory
from raftlog.storage.log.log import Log
from raftlog.storage.manager import LogManager
from raftlog.storage.side_files.inventory import accept_command

ACCEPTANCE_POLL_MS: Final = 500
# Then the controller hears of a blocked replica. A virus scanner takes less time.
BLOCKED_POLLS: Final = 6
PARTITIONS_PER_STEP: Final = 100
NAMED_MAX: Final = 3

# Operators set its level by this name.
logger = logging.getLogger("raftlog.broker.replication.missing_logs")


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
        # With the number of polls until the controller is told.
        self.blocked: dict[TopicPartition, int] = {}
        # True if the active controller elects the most complete log.
        self.are_logs_compared: Callable[[], bool] = lambda: False
        self._logs = logs
        self._log_trust = logs.log_trust
        self._node_id = hosted.node_id
        self._on_placed = on_placed
        self._on_accepted = on_accepted
        # The last process before this one kept the inventories and the numbers of segments up to
        # date.
        self._was_ours = False
        self._kept_checksums = True  # It also kept the checksums of segments up to date.
        # They never had a log, because another one has their directory.
        self._collided: set[TopicPartition] = set()
        self._unaccepted: dict[TopicPartition, None] = {}

    def note_predecessor(self, broker: Broker) -> None:
        """Look for old copies among the directories of an earlier registration.

        Kafka and earlier releases leave no trace in them.
        """
        self._was_ours = LOG_REPORTS_FEATURE in broker.features
        self._kept_checksums = REPAIR_FEATURE in broker.features
        if self._was_ours and self._log_trust.note_registration(
            broker_epoch=broker.epoch,
            incarnation_id=broker.incarnation_id,
            directories=broker.directories,
        ):
            # It is saved at once: after this process has registered, the next one can't notice it
            # any more.
            self.wake()

    async def take_stock(self, image: MetadataImage, settings: Settings) -> None:
        """Compare the directories with the metadata, before any replica gets its role.

        `image` has the registration of this process.
        """
        copies = [
            directory for directory in self._logs.online if directory in self._log_trust.old_copies
        ]
        for directory in copies:
            logger.warning(
                "log directory %s is an old copy: "
                "its replicas do not lead before they have caught up",
                directory.path,
            )
        had_missing_segments = any(
            directory.logs_missing_segments for directory in self._logs.directories
        )
        for directory in self._logs.online:
            await self._judge_logs(directory, image, settings, is_old_copy=directory in copies)
        gone: list[TopicPartition] = []
        await in_slices(self._compare(image, copies, gone))
        if self._log_trust.is_accepted():
            await self._log_trust.accept(gone)
        if copies or had_missing_segments:
            await self._logs.checkpoint_recovery_points()
            self._log_trust.old_copies.clear()
        await self._log_trust.save()

    async def _judge_logs(
        self,
        directory: LogDirectory,
        image: MetadataImage,
        settings: Settings,
        *,
        is_old_copy: bool,
    ) -> None:
        """Close the offsets to readers that the logs of a directory have lost while the node was
        stopped.
        """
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
                await self._judge_identity(directory, log, image.topics[name.topic].topic_id)
                if not self._kept_checksums:
                    lost_segments.forget_layouts(log)
                if log.damage.is_doubtful:
                    config = TopicConfig.resolve(settings, image.topic_configs(name.topic))
                    if not config.compacts or len(state.replicas) == 1:
                        log.damage.end_doubt_of_gaps()  # An inspection finds all that can be known.
                lost_segments.doubt_exchanged(log)
                if log.topic_id == image.topics[name.topic].topic_id:
                    lost_segments.close_false_epoch(log, leader_epoch=state.leader_epoch)
                if is_old_copy or lost_segments.may_have_lost(directory, log):
                    await self._judge_log(directory, log, image, settings, is_old_copy=is_old_copy)
            except (StorageError, KafkaStorageError) as error:
                directory.fail(error)
        directory.logs_missing_segments = {}

    async def _judge_identity(self, directory: LogDirectory, log: Log, topic_id: TopicId) -> None:
        found_id = log.topic_id
        lost_segments.correct_topic_id(log, topic_id)
        if log.topic_id != found_id:
            await directory.retag_checkpoints()
        if log.topic_id == topic_id and log.topic_partition in directory.trusted_before:
            # The checkpoint was the old one, and not the log.
            self._log_trust.untrusted.discard(log.topic_partition)

    async def _judge_log(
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
            return  # It is set aside.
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
        if self._was_ours:  # Apache Kafka and the first releases leave the checkpoints out of date.
            await lost.close_lost_segments()
        if await lost.close_lost_end() and not is_old_copy:
            self._log_trust.untrusted.discard(name)  # It may lead without the operator's consent.
        if is_old_copy:
            lost.doubt_old_copy()
        await log.save_damage()

    def _compare(
        self, image: MetadataImage, copies: Sequence[LogDirectory], gone: list[TopicPartition]
    ) -> Generator[None]:
        for number, (name, state) in enumerate(self._replicas(image), 1):
            holder = self._logs.directory_of(name)
            assigned = state.directory_of(self._node_id)
            if holder is None:
                is_trusted = self._node_id in (*state.isr, *state.elr, *state.last_known_elr)
                for directory in (*copies, *(self._log_trust.ahead if is_trusted else ())):
                    if directory.id == assigned:
                        directory.vanished.setdefault(name, 0)
                gone += [name] if self._is_gone(name, assigned) else []
            elif (
                holder in copies
                or self._is_unknown(assigned)
                or _has_lost_its_id(holder.logs[name])
            ):
                # The second: a disk is back whose replicas were created again on another one.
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
        """True if an accepted replica has not got its log yet.

        One that was blocked may still have a former log in its place.
        """
        log = self._logs.get(name)
        state = image.partition(name)
        if state is None or self._node_id not in state.replicas:
            return False
        is_reported = state.directory_of(self._node_id) == DIRECTORY_LOST
        if log is None:
            return is_gone and (is_reported or name in self._log_trust.untrusted)
        is_unused = log.topic_id == NO_UUID and log.log_start_offset == log.log_end_offset
        return is_reported and log.topic_id != image.topics[name.topic].topic_id and not is_unused

    def _replicas(self, image: MetadataImage) -> Iterator[tuple[TopicPartition, PartitionImage]]:
        for topic in image.topics.values():
            for index, state in topic.partitions.items():
                if self._node_id in state.replicas:
                    yield TopicPartition(topic.name, index), state

    def _is_unknown(self, directory: DirectoryId) -> bool:
        is_named = directory.int >= RESERVED_UUIDS_MAX
        return (
            is_named
            and all(directory != known.id for known in self._logs.directories)
            and not self._logs.is_offline(directory)
        )

    def _is_gone(self, name: TopicPartition, assigned: DirectoryId) -> bool:
        has_vanished = any(name in directory.vanished for directory in self._logs.directories)
        return has_vanished or assigned == DIRECTORY_LOST or self._is_unknown(assigned)

    def holds_back(self, name: TopicPartition, topic_id: TopicId, state: PartitionImage) -> bool:
        """True if a replica without a log must not get one now."""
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
            # Without doubt, it was only blocked.
            if name not in self._log_trust.untrusted or not self._would_be_elected(state):
                return self._is_blocked(name, topic_id)
        elif name not in self._collided and self._is_gone(name, assigned):
            self._unaccepted[name] = None
            self.wake()
        else:
            return self._is_blocked(name, topic_id)
        # Otherwise the controller knows that it is offline.
        if self.names.get(name) != topic_id and not self._is_unknown(assigned):
            self._on_placed((topic_id, name.partition), DIRECTORY_LOST)
        self.names[name] = topic_id
        return True

    def _is_blocked(self, name: TopicPartition, topic_id: TopicId) -> bool:
        """The replica may get a new log. Return True if it must wait for its name."""
        if self._logs.is_vacant(name):
            self.forget(name)
            return False
        self.names[name] = topic_id
        self.blocked.setdefault(name, BLOCKED_POLLS)
        self.wake()
        return True

    async def _report_blocked(self) -> None:
        """Let other replicas lead.

        The report is accepted on disk first: after a restart, it would look like that of a lost
        log.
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
        """The replica gets a new log, or this broker no longer hosts it."""
        self.names.pop(name, None)
        self._unaccepted.pop(name, None)
        self.blocked.pop(name, None)
        self._collided.discard(name)
        self._log_trust.accepted.discard(name)
        for directory in self._logs.directories:
            directory.vanished.pop(name, None)

    def _would_be_elected(self, state: PartitionImage) -> bool:
        """True if the controller could take an empty log for the one that is lost, although there
        are other copies.
        """
        is_eligible = self._node_id in state.elr or (
            state.leader == NO_NODE and self._node_id in state.last_known_elr
        )
        return len(state.replicas) > 1 and (
            self._node_id in state.isr or (is_eligible and not self.are_logs_compared())
        )

    async def _await_acceptance(self) -> None:
        await self._log_trust.save()
        told = 0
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
            if len(waiting) > told and self._logs.online:
                told = len(waiting)
                logger.error(
                    "replicas are offline because their logs are gone (%d: %s). Stop the node, "
                    "put their disk back into log.dirs, and start it. "
                    "If they are lost, let the node copy them from other brokers: %s",
                    told,
                    ", ".join(
                        [*map(str, waiting[:NAMED_MAX]), *(["…"] if told > NAMED_MAX else [])]
                    ),
                    accept_command(self._logs.online[0].path),
                )
            await asyncio.sleep(ACCEPTANCE_POLL_MS / 1000)
            await self._report_blocked()


def _has_lost_its_id(log: Log) -> bool:
    """Such a log is set aside, and a new one takes its place.

    A crash loses only the id of a log that was never on disk.
    """
    return log.topic_id == NO_UUID and log.flusher.recovery_point > log.log_start_offset
