"""The startup of a log directory: opens its logs, and finds those that have lost records.

A startup replays the journal, if a crash has left one. Then it has these steps:

1. Remove the clean shutdown file, so that a later crash is recognised as one.
2. Read the checkpoints, and open each log. After a crash, recover the logs and sync them.
3. Compare the logs with the checkpoints, and record the untrusted ones in the inventory.

Only then does `LogDirectory` write new checkpoints, because they overwrite the evidence of a loss.

untrusted  A log that may have lost records. The inventory calls it `doubtful`. See log_trust.py.
inventory  The directory's own record of the node's last run. See side_files/inventory.py.
tag        A short form of the topic id, with each entry of a checkpoint. Kafka writes none.
chain      A log's segments. It is broken if one is missing or has another size than recorded.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import uuid
from collections.abc import Callable, Coroutine, Iterable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

import msgspec

from raftlog.base.background import for_each
from raftlog.base.config.node import Settings
from raftlog.base.config.topic import TopicConfig
from raftlog.base.environment import Environment, Files, FileSystem
from raftlog.base.errors import KafkaStorageError, StorageError
from raftlog.base.ids import (
    NO_BROKER_EPOCH,
    NO_UUID,
    BrokerEpoch,
    Offset,
    TopicPartition,
)
from raftlog.base.slices import in_slices
from raftlog.node.storage.directories.directory_checkpoints import DirectoryCheckpoints
from raftlog.node.storage.directories.directory_names import (
    find_partitions,
    is_deleted,
    log_paths,
)
from raftlog.node.storage.directories.removed_logs import RemovedLogs
from raftlog.node.storage.disk.file_systems import worth_syncing
from raftlog.node.storage.disk.handles import OpenFiles, PartitionDirectory
from raftlog.node.storage.journal import replay
from raftlog.node.storage.log.loading import sync_recovered
from raftlog.node.storage.log.log import Log
from raftlog.node.storage.log.log_identity import LogIdentity, identify
from raftlog.node.storage.log.recovery_bounds import RecoveryBounds
from raftlog.node.storage.side_files import checkpoints, inventory
from raftlog.node.storage.side_files.checkpoints import OffsetCheckpoints, pause_if_many

logger = logging.getLogger(__name__)


@dataclass(frozen=True, kw_only=True)
class StartupFindings:
    """What the startup has found in a log directory.

    Vanished logs and broken chains are not here, but in `DirectoryCheckpoints`: they change later,
    and the checkpoints keep them.
    """

    was_closed_cleanly: bool = False
    # The broker epoch of the last clean shutdown. It is NO_BROKER_EPOCH if the shutdown was not
    # clean, or if something was lost since.
    closed_in: BrokerEpoch = NO_BROKER_EPOCH
    # Logs that ended below their recovery points, or the journal's entries.
    shortened: list[TopicPartition] = field(default_factory=list)
    # Logs whose recovery point had the tag of another topic. Either the log or the checkpoint may
    # be the outdated one.
    exchanged: list[TopicPartition] = field(default_factory=list)
    # The logs in `exchanged` that were trusted before this startup.
    trusted_before: set[TopicPartition] = field(default_factory=set)
    # For each shortened log that was trusted before: an offset that it is known to have reached.
    former_ends: dict[TopicPartition, Offset] = field(default_factory=dict)
    futures: dict[TopicPartition, str] = field(default_factory=dict)  # The paths of future logs.
    deleted_paths: list[str] = field(default_factory=list)  # Deleted logs that are still on disk.

    @property
    def untrusted_logs(self) -> list[TopicPartition]:
        """The logs that may lack records which this directory had before the start."""
        return self.shortened + self.exchanged


@dataclass(frozen=True, kw_only=True)
class _StoredOffsets:
    """What the checkpoint files say at startup. `_identify` removes the entries of other topics."""

    recovery_points: dict[TopicPartition, Offset]
    log_starts: dict[TopicPartition, Offset]
    first_offsets: dict[TopicPartition, Offset]  # Where the first segment of each log begins.
    are_starts_intact: bool  # The file of the log starts is not damaged.

    def first_offset_of(self, name: TopicPartition, *, is_start_rejected: bool) -> Offset | None:
        """Return where the first segment of a log must begin, or None if that is not known."""
        if name not in self.recovery_points:
            return None
        if name in self.first_offsets:
            return self.first_offsets[name]
        # The checkpoint has no entry for a log that has never rolled.
        return 0 if self.are_starts_intact and not is_start_rejected else None


async def replay_journal(
    directory: DirectoryCheckpoints, files: Files, others: Iterable[str]
) -> dict[str, Offset]:
    """Restore the records that a crash has left only in the journal, and remove the journal.

    Return `Inventory.durable_ends`. `others` are the node's other log directories. Raises
    StorageError.
    """
    found = directory.inventory
    durable_ends = {} if found is None else dict(found.durable_ends)
    is_announced = found is not None and found.has_journal
    if not is_announced and not replay.has_journal(files, directory.path):
        return durable_ends
    other_logs = []
    for other in others:
        with contextlib.suppress(StorageError):  # That directory goes offline by itself.
            other_logs += log_paths(files, other)
    logs = log_paths(files, directory.path)
    journal = await in_slices(replay.read_journal(files, directory.path, found, logs, other_logs))
    for path in journal.leftovers:
        logger.warning("%s is ignored: it is left over from an earlier state of the logs", path)
    # With a journal, the last stop was a crash, unless this node has closed the directory itself.
    # Apache Kafka may leave a clean shutdown file when it refuses to start.
    if is_announced or not _has_own_clean_mark(directory, files):
        files.remove(_clean_mark_of(directory))
    await files.sync_directory_later(directory.path)
    await replay.restore_segments(files, journal)
    durable_ends |= await in_slices(replay.durable_ends(directory.path, journal))
    if found is not None:
        if is_announced and journal.problem is not None and journal.logs:
            logger.error(
                "%s: %d partitions may have lost their last records, and are untrusted",
                journal.problem,
                len(journal.logs),
            )
            found = found.doubting(journal.logs)
        # This write ends the journal. What it has proven must survive a second crash.
        found = msgspec.structs.replace(found, durable_ends=durable_ends)
        await directory.write_inventory(found)
    await replay.remove_journal(files, directory.path)
    return durable_ends


def _has_own_clean_mark(directory: DirectoryCheckpoints, files: Files) -> bool:
    """True if the process that wrote the inventory has also written the clean shutdown file."""
    try:
        mark = files.read(_clean_mark_of(directory))
    except StorageError:
        return False
    epoch = checkpoints.broker_epoch_in(mark)
    found = directory.inventory
    return found is not None and NO_BROKER_EPOCH < epoch == found.broker_epoch


def _clean_mark_of(directory: DirectoryCheckpoints) -> str:
    return f"{directory.path}/{checkpoints.CLEAN_SHUTDOWN}"


class Startup:
    """Opens the logs of one directory. Use an instance only once.

    It fills the state that `directory` needs for its next checkpoints.
    """

    def __init__(
        self,
        directory: DirectoryCheckpoints,
        checkpoint_files: OffsetCheckpoints,
        environment: Environment,
        settings: Settings,
        *,
        handles: OpenFiles,
        file_system: FileSystem | None,
        durable_ends: Mapping[str, Offset],
        on_opened: Callable[[Log], None],
    ) -> None:
        """`durable_ends` is from `replay_journal`. `on_opened` adds a log to `directory.logs`."""
        self.closed_in: BrokerEpoch = NO_BROKER_EPOCH  # As in `StartupFindings`, so far.
        self._was_closed_cleanly = False
        self._exchanged: list[TopicPartition] = []
        self._rewritten: list[Log] = []  # A sync of the file system makes all of these durable.
        self._directory = directory
        self._path = directory.path
        self._logs = directory.logs
        self._checkpoints = checkpoint_files
        self._files = environment.files
        self._clock = environment.clock
        self._settings = settings
        self._handles = handles
        self._file_system = file_system
        self._durable_ends = durable_ends
        self._on_opened = on_opened

    async def open_logs(self) -> StartupFindings:
        """Open every log, and return what was found. Raises StorageError."""
        clean = self._was_closed_cleanly = self._take_clean_mark()
        stored = await self._read_stored_offsets()

        names = self._files.list(self._path)
        found, futures = find_partitions(self._files, self._path, names)
        # After a crash, the checkpoints may be older than the removal of a log.
        tags = self._checkpoints.read_tags.get(checkpoints.RECOVERY_POINTS, {})
        removed = RemovedLogs(self._files, self._path, () if clean else names, tags=tags)
        is_taken_over = bool(found) and self._has_foreign_recovery_points(stored)
        if found and not clean:
            logger.info(
                "%s was not closed cleanly: checking %d partitions above their recovery points",
                self._path,
                len(found),
            )

        # The logs have the node's defaults until the metadata gives each topic's own config.
        config = TopicConfig.resolve(self._settings, {})
        file_system = None if clean else worth_syncing(self._file_system, logs=len(found))
        open_log = partial(
            self._open_log,
            stored=stored,
            removed=removed,
            config=config,
            is_taken_over=is_taken_over,
            file_system=file_system,
        )
        await self._for_each(open_log, found)
        self._checkpoints.read_tags.clear()
        if file_system is not None:
            await self._sync_recovered(file_system)
        self._restore_topic_ids(tags, removed=removed)

        findings = self._find_losses(stored.recovery_points, removed=removed)
        # Record the losses before the new checkpoints overwrite their evidence.
        if findings.untrusted_logs:
            former = self._directory.inventory or inventory.Inventory()
            names_in_doubt = map(str, findings.untrusted_logs)
            await self._directory.write_inventory(former.doubting(names_in_doubt))

        if is_taken_over:
            await self._take_over()
        deleted_paths = [f"{self._path}/{name}" for name in names if is_deleted(name)]
        return replace(findings, futures=futures, deleted_paths=deleted_paths)

    async def _read_stored_offsets(self) -> _StoredOffsets:
        """Read the checkpoint files. This also fills `high_watermarks` and `cleaned_offsets`."""
        recovery_points = await self._read_checkpoint(checkpoints.RECOVERY_POINTS)
        rebuilt_count = len(self._checkpoints.rebuilt)
        log_starts = await self._read_checkpoint(checkpoints.LOG_STARTS)
        are_starts_intact = len(self._checkpoints.rebuilt) == rebuilt_count
        directory = self._directory
        directory.high_watermarks.update(await self._read_checkpoint(checkpoints.HIGH_WATERMARKS))
        directory.cleaned_offsets.update(await self._read_checkpoint(checkpoints.CLEANED_OFFSETS))

        firsts = await self._read_checkpoint(checkpoints.FIRST_SEGMENTS)
        if self._was_closed_cleanly and (
            directory.inventory is None
            or self.closed_in not in (directory.inventory.broker_epoch, NO_BROKER_EPOCH)
        ):
            # Kafka or an earlier release has run since, so the entries may be outdated. They stay
            # valid after a process that never registered, because it has removed nothing.
            firsts = {}
        return _StoredOffsets(
            recovery_points=recovery_points,
            log_starts=log_starts,
            first_offsets={
                name: entry // checkpoints.FIRST_SEGMENT_FACTOR for name, entry in firsts.items()
            },
            are_starts_intact=are_starts_intact,
        )

    async def _read_checkpoint(self, name: str) -> dict[TopicPartition, Offset]:
        """Return a copy of a file's content.

        Other tasks run after a large one. Raises StorageError.
        """
        offsets = dict(self._checkpoints.read(name))
        await pause_if_many(len(offsets))
        return offsets

    async def _open_log(
        self,
        name: TopicPartition,
        *,
        stored: _StoredOffsets,
        removed: RemovedLogs,
        config: TopicConfig,
        is_taken_over: bool,
        file_system: FileSystem | None,
    ) -> None:
        """Open one log, and check whether it has lost segments.

        `file_system` is given if the caller syncs it afterwards.
        """
        clean = self._was_closed_cleanly
        had_start = name in stored.log_starts
        identity = self._identify(name, stored, was_replaced=name in removed)
        is_start_rejected = had_start and name not in stored.log_starts
        # Kafka does not store the offset at which the first segment begins.
        first_offset = None
        if not is_taken_over:
            first_offset = stored.first_offset_of(name, is_start_rejected=is_start_rejected)
        bounds = RecoveryBounds(
            clean_shutdown=clean,
            is_taken_over=is_taken_over,
            recovery_point=stored.recovery_points.get(name, 0),
            high_watermark=self._directory.high_watermarks.get(name),
            durable_offset=self._durable_ends.get(str(name), 0),
            log_start_offset=stored.log_starts.get(name, 0),
            is_start_unknown=not stored.log_starts or is_start_rejected,
            first_offset=first_offset,
            cleaned_offset=self._directory.cleaned_offsets.get(name, 0),
        )
        directory = self._files_of(name)
        is_synced_later = file_system is not None and file_system.holds(directory.path)
        log = await Log.open(
            directory,
            topic_partition=name,
            config=config,
            clock=self._clock,
            bounds=bounds,
            is_synced_later=is_synced_later,
            identity=identity,
        )
        self._on_opened(log)
        if is_synced_later:
            with contextlib.suppress(StorageError):  # Then the log's first sync tries again.
                if not log.flusher.is_identity_synced:
                    log.flusher.write_identity()
                self._rewritten.append(log)

        if is_taken_over:
            await log.discard_seals()
        if is_taken_over and not clean:
            point = stored.recovery_points.get(name, 0)
            log.damage.doubt_gaps_above(max(point, log.compacted_offset))
        if first_offset is None or log.damage.deletion_marker is not None:
            first_offset, _ = log.damage.deletion_marker or (log.segments.bases[0], None)
            stored.first_offsets[name] = first_offset
        chain = log.check_chain(first_offset)
        if chain.holes or chain.resized:
            self._directory.broken_chains[name] = stored.first_offsets.get(name)
        # Without an entry, the log may be tiered, and then begins before its first segment.
        if chain.holes and name in stored.first_offsets:
            self.closed_in = NO_BROKER_EPOCH
        await asyncio.sleep(0)  # Other tasks run between two logs.

    def _has_foreign_recovery_points(self, stored: _StoredOffsets) -> bool:
        """True if Apache Kafka or an earlier release has used the directory last."""
        if not stored.recovery_points:
            # With an inventory, the file is damaged, or the logs are new.
            return self._directory.inventory is None
        return not any(self._checkpoints.read_tags[checkpoints.RECOVERY_POINTS].values())

    async def _take_over(self) -> None:
        """Prepare a directory of Kafka or of an earlier release for this release's checkpoints.

        With those checkpoints, a startup treats a gap above the recovery point as a loss in a
        crash. So the recovery points must first pass all closed segments. Before that, the damage
        found by this startup is saved, because the next one does not look below them.

        Raises StorageError.
        """
        logs = self._logs.values()
        behind = [log for log in logs if log.flusher.recovery_point < log.segments.bases[-1]]
        try:
            await self._for_each(Log.save_damage, logs)
            await self._for_each(Log.flush, behind)
        except KafkaStorageError as error:
            raise StorageError(str(error)) from error
        self._checkpoints.retag()

    def _identify(
        self,
        name: TopicPartition,
        stored: _StoredOffsets,
        *,
        was_replaced: bool,
    ) -> LogIdentity:
        """Return a log's topic id, and drop the checkpointed offsets of another topic of its name.

        Such offsets are not damage if the log `was_replaced` before a crash: a slow write may have
        put the former log's offsets back.
        """
        tag = self._checkpoints.read_tags.get(checkpoints.RECOVERY_POINTS, {}).get(name, "")
        identity = identify(self._files_of(name), clean_shutdown=self._was_closed_cleanly, tag=tag)
        offsets_by_file = {
            checkpoints.RECOVERY_POINTS: stored.recovery_points,
            checkpoints.LOG_STARTS: stored.log_starts,
            checkpoints.HIGH_WATERMARKS: self._directory.high_watermarks,
            checkpoints.CLEANED_OFFSETS: self._directory.cleaned_offsets,
            checkpoints.FIRST_SEGMENTS: stored.first_offsets,
        }
        for file in self._checkpoints.reject_others(
            name, identity.topic_id, is_damage=not was_replaced
        ):
            offset = offsets_by_file[file].pop(name, 0)
            if file == checkpoints.RECOVERY_POINTS and offset:
                self._exchanged.append(name)
        return identity

    async def _sync_recovered(self, file_system: FileSystem) -> None:
        """Sync all recovered logs with one sync of the file system, instead of two for each log.

        Recovery has written their unsynced records again, so these are durable afterwards.
        Otherwise each log would need several more syncs before its replica could fetch.
        """
        try:
            await file_system.sync_later()
        except StorageError as error:  # Perhaps only another program's write has failed.
            logger.warning("%s; syncing %d partitions one by one", error, len(self._logs))
            await self._for_each(
                lambda log: sync_recovered(
                    log.segments.active, self._files_of(log.topic_partition)
                ),
                self._logs.values(),
            )
        else:
            for log in self._rewritten:
                log.flusher.note_all_synced(log.log_end_offset)

    def _restore_topic_ids(
        self, tags: Mapping[TopicPartition, str], *, removed: RemovedLogs
    ) -> None:
        """Restore the topic id of each log whose partition.metadata is missing or damaged.

        The copies are from the last clean stop. After a crash, the topic may have been created
        again since then, so the tag of the log's recovery point must confirm the copy.
        """
        unknown = [log for log in self._logs.values() if log.topic_id == NO_UUID]
        stored = self._checkpoints.read_topic_ids() if unknown else {}
        for log in unknown:
            name = log.topic_partition
            topic_id = uuid.UUID(int=stored.get(name, 0))
            is_confirmed = name not in removed and tags.get(name) == checkpoints.tag_of(topic_id)
            if topic_id != NO_UUID and (self._was_closed_cleanly or is_confirmed):
                log.restore_topic_id(topic_id)

    def _find_losses(
        self, recovery_points: Mapping[TopicPartition, Offset], *, removed: RemovedLogs
    ) -> StartupFindings:
        """Compare the logs with the checkpoint, and find those that are missing or too short.

        If anything is lost, the directory does not report a clean shutdown.
        """
        self._directory.vanished = {
            name: offset
            for name, offset in recovery_points.items()
            if name not in self._logs and name not in removed
        }
        ends = {
            name: max(recovery_points.get(name, 0), self._proven_end(name)) for name in self._logs
        }
        shortened = [name for name, log in self._logs.items() if log.log_end_offset < ends[name]]

        found = self._directory.inventory
        untrusted = () if found is None else found.doubtful
        trusted_before = {name for name in self._exchanged if str(name) not in untrusted}
        former_ends = {name: ends[name] for name in shortened if str(name) not in untrusted}
        if not self._was_closed_cleanly:  # Readers may have seen records that were not flushed.
            former_ends = {
                name: max(end, self._directory.high_watermarks.get(name, 0))
                for name, end in former_ends.items()
            }

        has_lost_topic_id = any(
            log.topic_id == NO_UUID and log.flusher.recovery_point > log.local_start_offset
            for log in self._logs.values()
        )
        if self._directory.vanished or shortened or self._exchanged or has_lost_topic_id:
            self.closed_in = NO_BROKER_EPOCH
        return StartupFindings(
            was_closed_cleanly=self._was_closed_cleanly,
            closed_in=self.closed_in,
            shortened=shortened,
            exchanged=self._exchanged,
            trusted_before=trusted_before,
            former_ends=former_ends,
        )

    def _proven_end(self, name: TopicPartition) -> Offset:
        """Return the offset that a recovered log must reach, according to the journal."""
        end_offset = self._durable_ends.get(str(name), 0)
        if self._logs[name].damage.had_bad_batch:
            return end_offset
        # The log may have been truncated just before the crash, while the journal still had its
        # entries. A truncation leaves whole batches, and spares the committed ones.
        return min(end_offset, self._directory.high_watermarks.get(name, 0))

    def _take_clean_mark(self) -> bool:
        """Return whether the last shutdown was clean, and remove the file that says so.

        The file has the epoch of the broker that wrote it, which becomes `closed_in`.
        """
        path = _clean_mark_of(self._directory)
        if not self._files.exists(path):
            return False
        # Without the epoch, the controller treats the stop as a crash.
        with contextlib.suppress(StorageError):
            self.closed_in = checkpoints.broker_epoch_in(self._files.read(path))
        # The removal must be on disk before any log changes. Otherwise the next startup could take
        # a crash for a clean shutdown.
        self._files.remove(path)
        self._files.sync_directory(self._path)
        found = self._directory.inventory
        last_epoch = NO_BROKER_EPOCH if found is None else found.broker_epoch
        if NO_BROKER_EPOCH < self.closed_in < last_epoch:
            # A hung write may have ended after the next start, or a backup has brought it back.
            logger.warning("%s is ignored: a later process has used the directory", path)
            self.closed_in = NO_BROKER_EPOCH
            return False
        return True

    async def _for_each(
        self, work: Callable[[Any], Coroutine[Any, Any, None]], items: Iterable[Any]
    ) -> None:
        await for_each(work, items, at_a_time=self._settings.num_recovery_threads_per_data_dir)

    def _files_of(self, name: TopicPartition) -> PartitionDirectory:
        return PartitionDirectory(self._handles, f"{self._path}/{name}")
