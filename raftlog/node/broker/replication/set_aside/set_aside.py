"""Sets records aside that replication would destroy, although they may have been committed.

Such records leave the log only after they are safe elsewhere on the same disk:

- Before a follower truncates, the records are copied and synced. If there is no room for the copy,
  the replica does not truncate, and stays offline.
- When a whole log is removed, its directory is renamed. A background task then syncs it and writes
  its description.
- If only other brokers know whether a removed log is needed, it is renamed first, and deleted after
  their answer. A crash in between leaves it set aside.

Records that were set aside are deleted by an operator's command, or after the topic's
`retention.ms`. The log of a moved replica is deleted once it is needless: see moved_logs.py.

`node/core/replication/set_aside_rules.py` decides which records to keep, and
`node/storage/directories/set_aside_logs.py` has their format.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

import msgspec

from raftlog.base.background import OccasionalWork
from raftlog.base.config.node import Settings
from raftlog.base.config.topic import TopicConfig
from raftlog.base.environment import Environment
from raftlog.base.errors import StorageError
from raftlog.base.ids import (
    NO_LEADER_EPOCH,
    NO_NODE,
    NO_UUID,
    DirectoryId,
    LeaderEpoch,
    Offset,
    TopicId,
    TopicPartition,
    format_uuid,
)
from raftlog.base.protocol.aside_report import (
    RESTORED_MAX,
    AsideReport,
    CutTail,
    Kept,
    StrayLog,
    Waiting,
)
from raftlog.base.system.files import absolute_path
from raftlog.base.text.shell import shell_command
from raftlog.node.broker.replication.partitions.hosted import HostedPartitions
from raftlog.node.broker.replication.partitions.partition import Partition
from raftlog.node.broker.replication.replica_reads import ReplicaReads
from raftlog.node.broker.replication.set_aside.cancelled_moves import CancelledMoves, LogEnd
from raftlog.node.broker.replication.set_aside.moved_logs import MovedLogs
from raftlog.node.broker.replication.set_aside.removed_replicas import (
    DROPPED_REASON,
    RemovedReplica,
    RemovedReplicas,
)
from raftlog.node.broker.replication.set_aside.stray_logs import StrayLogs
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.core.replication.set_aside_rules import (
    Cause,
    Reason,
    reason_at_removal,
    reason_at_restart,
    reason_at_truncation,
)
from raftlog.node.network.peer_login import PeerLogin
from raftlog.node.storage.directories import set_aside_logs as aside
from raftlog.node.storage.directories.directory import LogDirectory
from raftlog.node.storage.directories.set_aside_logs import SetAsideInfo
from raftlog.node.storage.log.log import Log
from raftlog.node.storage.manager import LogManager
from raftlog.node.storage.reads import zero_copy

ANY_ADDRESS: Final = "HOST:PORT"
CLOSE_WAIT_S: Final = 3.0

logger = logging.getLogger(__name__)


class Entry(NamedTuple):
    path: str
    aside: SetAsideInfo
    is_restored: bool


class SetAside(OccasionalWork):
    """The records that this broker has set aside.

    Its background work brings renamed logs to disk and describes them.
    """

    def __init__(
        self,
        environment: Environment,
        logs: LogManager,
        hosted: HostedPartitions,
        settings: Callable[[], Settings],
        login: PeerLogin,
        reads: ReplicaReads,
    ) -> None:
        super().__init__(self._complete_all, "describing records that were set aside")
        self._environment = environment
        self._files = environment.files
        self._logs = logs
        self._hosted = hosted
        self._settings = settings
        self._cancelled = CancelledMoves(environment.network, hosted, settings, login)
        self._removed = RemovedReplicas(hosted, reads)
        self._strays = StrayLogs(environment, logs, hosted, reads)
        self._moved = MovedLogs(hosted, reads, self._discard_moved)
        self._known: dict[str, SetAsideInfo] = {}
        # Renamed logs that still need a sync and a description, by path.
        self._incomplete: dict[str, SetAsideInfo] = {}
        self._must_search = True
        self._first_image = MetadataImage()  # Until the replicas have one.
        self._waiting: dict[Partition, tuple[LeaderEpoch, str]] = {}
        # One copy at a time: each one counts on the free space that it has seen.
        self._copying = asyncio.Lock()
        for directory in logs.directories:
            directory.before_drop = self._keep_orphan

    def start(self) -> None:
        """Find what earlier runs have set aside."""
        self.wake()

    async def close(self) -> None:
        """Wait a moment, so that the logs of cancelled reassignments can be checked and deleted.

        Otherwise the next start reports them as set aside.
        """
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(CLOSE_WAIT_S):
                await self.settled()
        await super().close()
        await self._moved.close()

    def abandon(self) -> None:
        super().abandon()
        self._moved.abandon()

    def entries(self) -> list[Entry]:
        """Return what is set aside now.

        This checks the disk, because commands restore and delete entries while the node runs.
        """
        entries = []
        for path, info in list(self._known.items()):
            try:
                if self._files.exists(path) or any(
                    each.deferred_renames.is_expected(path) for each in self._logs.directories
                ):
                    entries.append(
                        Entry(absolute_path(path), info, aside.is_restored(self._files, path))
                    )
                else:
                    del self._known[path]
            except StorageError:  # Keep reporting the entry if its disk fails.
                entries.append(Entry(absolute_path(path), info, False))
        return entries

    def report(self) -> AsideReport:
        """Return the entries, the replicas that wait for room, and the stray logs."""
        kept = []
        restored = []
        strays = list(self._strays.report())
        for path, info, is_done in self.entries():
            if is_done:
                restored.append(StrayLog(path, info.size_bytes))
            elif self._is_topic_deleted(info):
                strays.append(StrayLog(path, info.size_bytes))
            else:
                kept.append(Kept(path, info.topic, info.partition, info.size_bytes, info.reason))
        return AsideReport(
            tuple(kept),
            tuple(Waiting(*name, error) for name, error in self.waiting.items()),
            strays=tuple(strays),
            cut_tails=tuple(self._cut_tails()),
            restored=tuple(restored[:RESTORED_MAX]),
        )

    def _is_topic_deleted(self, info: SetAsideInfo) -> bool:
        """True if a restore would undo a request to delete the topic."""
        images = (self._hosted.image, self._first_image)
        return any(info.is_of_topic_in(image.deletions) for image in images)

    def _cut_tails(self) -> Iterator[CutTail]:
        """Yield what this start has cut off durable logs, and their leaders did not have."""
        for partition in self._hosted:
            log = partition.log
            tail = log.damage.cut_tail
            if tail is None or log.config.flush_messages != 1:
                continue
            state = self._hosted.image.partition(partition.name)
            if state is None or state.leader == NO_NODE or self._hosted.node_id not in state.isr:
                continue
            path = f"{log.directory}/{tail.name}"
            is_lacking = not _has_history(log, tail.last_epoch, tail.end_offset)
            with contextlib.suppress(StorageError):
                if is_lacking and self._files.exists(path):
                    yield CutTail(absolute_path(path), *partition.name)

    @property
    def waiting(self) -> dict[TopicPartition, str]:
        """The replicas that are offline because their records can't be set aside, and why."""
        self._waiting = {
            partition: (epoch, error)
            for partition, (epoch, error) in self._waiting.items()
            if self._hosted.by_name.get(partition.name) is partition
            and partition.leader_epoch == epoch
        }
        return {partition.name: error for partition, (_, error) in self._waiting.items()}

    # --- A follower truncates its log ---

    def reason_to_keep(self, partition: Partition, offset: Offset) -> str | None:
        """Return why the records from `offset` must be set aside before a truncation, or None."""
        log = partition.log
        offset = max(offset, log.local_start_offset)
        if offset >= log.log_end_offset:
            return None
        return reason_at_truncation(
            partition.elections,
            leader_epoch=partition.leader_epoch,
            first_epoch=log.epochs.epoch_at(offset),
            last_epoch=_last_epoch(log),
            offset=offset,
            high_watermark=partition.high_watermark,
        )

    def reason_to_keep_all(self, partition: Partition) -> str | None:
        """Return why the whole log must be set aside before it is reset, or None."""
        log = partition.log
        if _is_empty(log):
            return None
        agreed_epoch = max(partition.agreed_epoch, _last_epoch(log))
        return reason_at_restart(partition.elections, agreed_epoch=agreed_epoch)

    async def copy(
        self,
        partition: Partition,
        offset: Offset,
        reason: str,
        *,
        is_wanted: Callable[[], bool],
        is_cut: bool = False,
    ) -> bool:
        """Set the records from `offset` on aside.

        Return True if they are on disk, and the caller may truncate before it awaits anything.

        `is_wanted` tells whether the partition still follows the same leader. `is_cut` is False if
        whole files will be removed. Raises KafkaStorageError if the log can't be read, FilesHeld.
        """
        # If the replica is removed before the copy succeeds, `remove` keeps the log for this
        # reason.
        partition.begin_set_aside(reason)
        async with self._copying:
            log = partition.log
            epoch = partition.leader_epoch
            end_offset = log.log_end_offset
            if not is_wanted():
                return False
            try:
                with zero_copy.suspended(log):
                    if is_cut:
                        await zero_copy.take_back(self._files, log, offset)
                    path, info = await aside.copy_tail(
                        self._files,
                        log,
                        offset,
                        reason=reason,
                        now_ms=self._environment.clock.wall_ms(),
                    )
            except StorageError as error:
                self._wait_for_room(
                    partition,
                    epoch,
                    f"offsets {offset} to {end_offset - 1} can't be set aside",
                    error,
                )
                return False
            except Exception:
                if partition.log is log and is_wanted():
                    raise
                return False  # The log was moved or removed meanwhile.
            self._waiting.pop(partition, None)
            # Check again: the leader or the log may have changed during the copy.
            if is_wanted() and partition.log is log and log.log_end_offset == end_offset:
                partition.end_set_aside()
                self._report(path, info)
                return True
            # The records are still in the log, and the next leader may have them.
            if path not in self._known:
                await aside.remove(self._files, path)
            return False

    async def take_back(
        self, partition: Partition, offset: Offset, *, is_wanted: Callable[[], bool]
    ) -> bool:
        """Prepare a truncation of records that need not be kept, but may have been sent zero-copy.

        The result and `is_wanted` mean the same as in `copy`.
        """
        async with self._copying:
            log = partition.log
            epoch = partition.leader_epoch
            if not is_wanted():
                return False
            try:
                with zero_copy.suspended(log):
                    await zero_copy.take_back(self._files, log, offset)
            except StorageError as error:
                self._wait_for_room(
                    partition,
                    epoch,
                    f"the segment of offset {offset} can't be copied before it is cut",
                    error,
                )
                return False
            self._waiting.pop(partition, None)
            return partition.log is log

    def _wait_for_room(
        self, partition: Partition, epoch: LeaderEpoch, problem: str, error: StorageError
    ) -> None:
        if partition.name not in self.waiting:
            logger.error(
                "%s: the replica stays offline, because %s: %s. Make room on that disk; "
                "it then continues",
                partition.name,
                problem,
                error,
            )
        self._waiting[partition] = (epoch, str(error))

    # --- A whole log is removed ---

    def remove(self, partition: Partition) -> None:
        """Delete the log of a replica that this broker no longer hosts, or set it aside."""
        epoch, text = partition.divergence or (NO_LEADER_EPOCH, None)
        # A reason from an unfinished `copy` still holds, unless a later leader is known to have had
        # all records, or the topic was deleted.
        is_due = (
            partition.agreed_epoch <= epoch
            and partition.topic_id not in self._hosted.image.deletions
        )
        directory = self._logs.directory_of(partition.name)
        reason = Reason(text) if text and is_due else None
        if self._keep_unassigned(directory, partition.log, partition.agreed_epoch, reason):
            return
        if not self._hold_cancelled(partition) and not self._hold_removed(partition):
            self._logs.delete(partition.name)

    def _hold_removed(self, partition: Partition) -> bool:
        """Keep the log of a replica without a successor until the others have been asked.

        They are asked whether they are damaged. Return False if the log need not wait.
        """
        directory = self._logs.directory_of(partition.name)
        if directory is None or not self._removed.must_wait(partition):
            return False
        if renamed := self._rename(directory, partition.log, Reason(DROPPED_REASON)):
            path, info = renamed
            self._removed.waiting[path] = RemovedReplica(partition, info)
            self.wake()
        return True

    def _hold_cancelled(self, partition: Partition) -> bool:
        """Keep the log of a cancelled reassignment until the leader has confirmed its records.

        This matters if the leader is the only in-sync replica: it may be dead, and not fenced yet.
        Return False if the log need not wait.
        """
        log = partition.log
        image = self._hosted.image
        directory = self._logs.directory_of(partition.name)
        state = None if partition.topic_id in image.deletions else image.partition(partition.name)
        if (
            not partition.is_being_added
            or state is None
            or len(state.isr) > 1
            or directory is None
            or _is_empty(log)
        ):
            return False
        end = LogEnd(partition.name, _last_epoch(log), log.log_end_offset)
        reason = Reason(
            "the move of this replica was cancelled, "
            "and the only other one did not confirm that it has them"
        )
        if renamed := self._rename(directory, log, reason):
            path, info = renamed
            self._cancelled.waiting[path] = (end, info)
            if self._removed.must_wait(partition):
                self._removed.waiting[path] = RemovedReplica(partition, info)
            self.wake()
        return True

    def remove_stray(self, directory: LogDirectory, log: Log) -> None:
        """Take a log out of use that the metadata does not assign to this broker at startup."""
        if not self._keep_unassigned(directory, log, NO_LEADER_EPOCH):
            self._strays.remove(directory, log)

    def keep_one(self, name: TopicPartition, directory_id: DirectoryId) -> None:
        """As `LogManager.keep_one`. A log with records that the remaining one lacks is set aside.

        Without a leader, the most complete log remains: the election may need it.
        """
        # The first of these directories keeps its log.
        holders = sorted(
            (each for each in self._logs.online if name in each.logs),
            key=lambda each: each.id != directory_id,
        )
        topic = self._hosted.image.topics[name.topic]
        if len(holders) > 1 and topic.partitions[name.partition].leader == NO_NODE:
            holders.sort(
                key=lambda each: _completeness(each.logs[name], topic.topic_id), reverse=True
            )
            directory_id = holders[0].id
        for directory in holders[1:]:
            if not _contains(holders[0].logs[name], directory.logs[name]):
                text = f"the replica in {holders[0].path} lacks records of this second copy"
                self.keep_whole(directory, directory.logs[name], Reason(text))
        self._logs.keep_one(name, directory_id)

    async def check_futures(self, image: MetadataImage) -> None:
        """Set aside the copies of interrupted moves that have records which their log has lost.

        Call this before any log follows a leader.
        """
        self._first_image = image
        config = TopicConfig.resolve(self._settings(), {})
        reason = Reason("this copy of an interrupted move has records that the replica has lost")
        for directory in self._logs.online:
            try:
                for name in list(directory.futures):
                    future = await directory.find_future(name, config)
                    log = self._logs.get(name)
                    if future is not None and self._must_keep_future(image, future, log):
                        self.keep_whole(directory, future, reason)
            except StorageError as error:
                directory.fail(error)

    def _must_keep_future(self, image: MetadataImage, future: Log, log: Log | None) -> bool:
        """True if the copy of a move must be set aside. `log` is the replica's current log."""
        if _is_empty(future) or future.topic_id == NO_UUID:
            return False
        if log is not None and _contains(log, future):
            return False
        is_same_topic = log is not None and log.topic_id == future.topic_id
        return is_same_topic or not self._is_elsewhere(image, future)

    def _keep_orphan(self, directory: LogDirectory, future: Log) -> None:
        """Set the copy of an ended move aside, if it may be all that a failed disk has left."""
        if (
            future.topic_partition in self._hosted.offline
            and not _is_empty(future)
            and not self._is_elsewhere(self._hosted.image, future)
        ):
            text = "the disk of the replica failed during a move, and no other replica is in sync"
            self.keep_whole(directory, future, Reason(text))

    def _is_elsewhere(self, image: MetadataImage, future: Log) -> bool:
        """True if a future log is not needed.

        That is so if another broker certainly has its committed records, or if its topic was
        deleted.
        """
        name = future.topic_partition
        state = image.partition(future.topic_partition)
        reason = reason_at_removal(image, name, future.topic_id, agreed_epoch=_last_epoch(future))
        if reason is not None:
            return False
        return (
            state is None
            or future.topic_id in image.deletions
            or any(node_id != self._hosted.node_id for node_id in state.isr)
        )

    def _keep_unassigned(
        self,
        directory: LogDirectory | None,
        log: Log,
        agreed_epoch: LeaderEpoch,
        reason: Reason | None = None,
    ) -> bool:
        """Set the log of a removed replica aside if there is a reason. Return True in that case."""
        name = log.topic_partition
        reason = reason or reason_at_removal(
            self._hosted.image, name, log.topic_id, agreed_epoch=max(agreed_epoch, _last_epoch(log))
        )
        if reason is None or directory is None or _is_empty(log):
            return False
        self.keep_whole(directory, log, reason)
        return True

    def keep_whole(self, directory: LogDirectory, log: Log, reason: Reason) -> None:
        """Set a whole log aside. This only renames it, so it needs no room."""
        if renamed := self._rename(directory, log, reason):
            self._announce(*renamed, reason.cause)

    def _rename(
        self, directory: LogDirectory, log: Log, reason: Reason
    ) -> tuple[str, SetAsideInfo] | None:
        now_ms = self._environment.clock.wall_ms()
        info = aside.describe(
            log,
            start_offset=log.local_start_offset,
            size_bytes=log.segments.size_bytes,
            reason=reason.text,
            now_ms=now_ms,
        )
        if reason.is_move:
            info = msgspec.structs.replace(info, moved_epoch=_last_epoch(log))
        path = aside.path_for(log, self._environment.random.randbytes(16))
        try:
            directory.keep_as(log, path)
        except StorageError as error:
            directory.fail(error)
            return None
        return path, info

    def _announce(self, path: str, info: SetAsideInfo, cause: Cause = Cause.OTHER) -> None:
        self._incomplete[path] = info
        self._report(path, info, cause)
        self.wake()

    # --- What is set aside ---

    def _report(self, path: str, info: SetAsideInfo, cause: Cause = Cause.OTHER) -> None:
        self._known[path] = info
        if self._is_topic_deleted(info):
            logger.warning("%s has records of the deleted topic %s", path, info.topic)
            return
        if info.moved_epoch != NO_LEADER_EPOCH and cause is Cause.MOVED_WITH_FEW_IN_SYNC:
            logger.warning(
                "%s: %s. Its log stays in %s until the others are known to have its records",
                info.name,
                info.reason,
                path,
            )
            return
        logger.error(
            "%s: %s may have been committed and were set aside, because %s. "
            "To write them to the topic again, run: %s",
            info.name,
            info.offsets,
            info.reason,
            shell_command(
                "raftlog",
                "log",
                "restore",
                absolute_path(path),
                "--bootstrap-server",
                self._address(),
            ),
        )

    def _address(self) -> str:
        """Return an address of this broker, preferably not that of the inter-broker listener."""
        broker = (self._hosted.image.brokers or self._first_image.brokers).get(self._hosted.node_id)
        if broker is None or not broker.endpoints:
            return ANY_ADDRESS
        inter_broker = self._settings().inter_broker_listener_name
        listener = min(broker.endpoints, key=lambda name: name == inter_broker)
        host, port, _ = broker.endpoints[listener]
        return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"

    async def _complete_all(self) -> None:
        if self._must_search:
            await self._search()
            self._must_search = False
        while (
            self._incomplete
            or self._cancelled.waiting
            or self._removed.waiting
            or self._strays.waiting
        ):
            if not self._incomplete:
                if self._cancelled.waiting:
                    await self._resolve_cancelled()
                elif self._removed.waiting:
                    await self._resolve_removed()
                elif needless := await self._strays.judge_next():
                    await self._delete(needless)
                continue
            path, info = self._incomplete.popitem()
            try:
                if await self._directory_with(path).record_removal(path):
                    await aside.complete(self._files, path, info)
                    self._moved.add(path, info)
            except StorageError as error:
                logger.warning(
                    "the records in %s get their description at the next start: %s", path, error
                )

    async def _resolve_cancelled(self) -> None:
        needless, kept = await self._cancelled.judge()
        for path, info in kept.items():
            self._removed.waiting.pop(path, None)
            self._announce(path, info)
        # A log that also waits for the remaining replicas is left to `_resolve_removed`.
        needless = [path for path in needless if path not in self._removed.waiting]
        # All are renamed at once, so that a stop leaves none that looks set aside.
        await asyncio.gather(*map(self._delete, needless))

    async def _resolve_removed(self) -> None:
        needless = []
        for path, (partition, info) in list(self._removed.waiting.items()):
            if await self._removed.is_needed(partition):
                self._announce(path, info)
            else:
                needless.append(path)
            del self._removed.waiting[path]
        await asyncio.gather(*map(self._delete, needless))

    async def _discard_moved(self, path: str) -> None:
        if self._directory_with(path).failure is None and (info := self._known.pop(path, None)):
            logger.info("%s: deleting %s: none of its committed records was lost", info.name, path)
            await self._delete(path)

    def _directory_with(self, path: str) -> LogDirectory:
        parent = path.rpartition("/")[0]
        return next(each for each in self._logs.directories if each.path == parent)

    async def _delete(self, path: str) -> None:
        directory = self._directory_with(path)
        await directory.deferred_renames.wait_for(path)
        try:
            if self._files.exists(path):
                await directory.remove_tree(await aside.mark_deleted(self._files, path))
        except StorageError as error:
            logger.warning("%s stays on disk until the next start: %s", path, error)

    async def _search(self) -> None:
        """Find the records that earlier runs have set aside."""
        for directory in self._logs.online:
            try:
                await self._strays.search(directory)
                paths = aside.find(self._files, directory.path)
            except StorageError as error:
                directory.fail(error)
                continue
            for path in paths:
                is_waiting = path in self._cancelled.waiting or path in self._removed.waiting
                if path not in self._known and not is_waiting:
                    self._adopt(path)
                await asyncio.sleep(0)

    def _adopt(self, path: str) -> None:
        try:
            info = self._known[path] = aside.read(
                self._files, path, now_ms=self._environment.clock.wall_ms()
            )
            if not self._files.exists(f"{path}/{aside.DESCRIPTION}"):
                self._incomplete[path] = info
            self._moved.add(path, info)
            if not aside.is_restored(self._files, path):
                self._report(path, info, Reason.from_stored(info.reason).cause)
        except StorageError as error:
            logger.error("records that were set aside are left alone: %s", error)

    async def expire(self, now_ms: int) -> None:
        """Delete what was set aside more than its topic's `retention.ms` ago.

        If the topic is gone or has no time-based retention, only an operator's command deletes it.
        """
        for path, info in list(self._known.items()):
            image = self._hosted.image
            topic = image.topics.get(info.topic)
            if (
                topic is None
                or format_uuid(topic.topic_id) != info.topic_id
                or path in self._incomplete
            ):
                continue
            config = TopicConfig.resolve(self._settings(), image.topic_configs(info.topic))
            if config.deletes and 0 <= config.retention_ms < now_ms - info.time_ms:
                logger.warning(
                    "%s: deleting %s, which were set aside in %s: retention.ms is over",
                    info.name,
                    info.offsets,
                    path,
                )
                async with self._copying:
                    self._known.pop(path, None)
                    await self._delete(path)
            await asyncio.sleep(0)


def _is_empty(log: Log) -> bool:
    return log.local_start_offset == log.log_end_offset


def _last_epoch(log: Log) -> LeaderEpoch:
    return log.epochs.epoch_at(log.log_end_offset - 1)


def _completeness(log: Log, topic_id: TopicId) -> tuple[bool, LeaderEpoch, Offset]:
    return log.topic_id == topic_id, _last_epoch(log), log.log_end_offset


def _contains(log: Log, other: Log) -> bool:
    """True if `log` has, or has deleted, all records of `other`."""
    if _is_empty(other) or (
        log.topic_id == other.topic_id and other.log_end_offset <= log.local_start_offset
    ):
        return True
    return log.topic_id == other.topic_id and _has_history(
        log, _last_epoch(other), other.log_end_offset
    )


def _has_history(log: Log, epoch: LeaderEpoch, end_offset: Offset) -> bool:
    """True if the log's records of this leader epoch reach `end_offset`."""
    found_epoch, found_offset = log.end_offset_for_epoch(epoch)
    return found_epoch == epoch and found_offset >= end_offset
