"""One directory of `log.dirs`: its lock, its identity and its logs.

Invariant: the checkpoints describe the logs that this node has left on disk. So if a log is missing
at startup, or ends below its recovery point, it has lost records. The checkpoints are written in
directory_checkpoints.py.

startup.py opens the logs and finds such losses. New checkpoints are written only after that,
because they overwrite the evidence.

To delete a log, its directory is renamed first. Then the checkpoint drops the log, and then the
files are removed. See removed_logs.py.

A clean shutdown flushes all logs, removes the journal, writes the checkpoints, and writes the clean
shutdown file last.
"""

from __future__ import annotations

import asyncio
import contextlib
import heapq
import logging
import uuid
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from itertools import count, takewhile
from posixpath import dirname
from typing import Any, Final, NamedTuple

from raftlog.base.background import BackgroundTasks, for_each, lasting
from raftlog.base.config.node import Settings
from raftlog.base.config.topic import TopicConfig
from raftlog.base.environment import Environment, FileSystem
from raftlog.base.errors import FilesHeld, KafkaStorageError, StorageError, WrongDirectory
from raftlog.base.grouping import grouped
from raftlog.base.ids import (
    NO_BROKER_EPOCH,
    NO_UUID,
    BrokerEpoch,
    NodeId,
    Offset,
    TopicId,
    TopicPartition,
)
from raftlog.node.storage.directories.closing import close_together
from raftlog.node.storage.directories.deferred_renames import DeferredRenames
from raftlog.node.storage.directories.directory_checkpoints import DirectoryCheckpoints
from raftlog.node.storage.directories.directory_names import (
    DELETED_SUFFIX,
    FUTURE_SUFFIX,
    STRAY_SUFFIX,
    is_deleted,
    unused_name,
)
from raftlog.node.storage.directories.new_logs import NewLogs
from raftlog.node.storage.directories.producer_expiry import ProducerExpiry, precision_ms
from raftlog.node.storage.directories.startup import Startup, StartupFindings, replay_journal
from raftlog.node.storage.disk.file_systems import worth_syncing
from raftlog.node.storage.disk.handles import OpenFiles, PartitionDirectory
from raftlog.node.storage.disk.room import Room
from raftlog.node.storage.journal.writer import WriteAheadJournal
from raftlog.node.storage.log.log import Log
from raftlog.node.storage.segments.segment import Segment
from raftlog.node.storage.segments.segment_files import LAST_DELETED
from raftlog.node.storage.side_files import checkpoints, inventory
from raftlog.node.storage.side_files.checkpoints import MetaProperties

logger = logging.getLogger(__name__)

FLUSH_CHECK_INTERVAL_MS: Final = 1000  # For `flush.ms`; shorter if a topic's is shorter.
FLUSH_CHECK_INTERVAL_MS_MIN: Final = 10
FLUSH_NEVER_MS: Final = 2**62  # A `flush.ms` of this or more, such as the default, means never.
PRODUCER_CHECK_INTERVAL_MS: Final = 60_000
FIRST_PRODUCER_CHECK_MS: Final = 10_000  # Earlier, for a node that never runs long.
# Checked in one turn of the event loop, which then takes 1 ms.
LOGS_PER_SLICE: Final = 500
RENAMES_WAIT_S: Final = 3.0  # How long a shutdown waits for deferred renames.


class _DeletedSegment(NamedTuple):
    """A deleted segment whose files are still on disk."""

    due_ms: int  # When the files may be removed.
    number: int  # It breaks ties in the heap, because segments can't be compared.
    segment: Segment


class LogDirectory(DirectoryCheckpoints):
    """The logs in one directory.

    Background tasks flush them, write checkpoints and remove deleted files.

    After an error, call `fail`: the directory is offline then, and nothing is written to it any
    more.
    """

    def __init__(
        self,
        path: str,
        environment: Environment,
        settings: Settings,
        *,
        handles: OpenFiles,
        on_failure: Callable[[LogDirectory], object],
    ) -> None:
        """`on_failure` is called once, while `logs` still has the logs that go offline."""
        super().__init__(path, environment.files, Room(environment.clock))
        self.id = NO_UUID  # The directory id in meta.properties. `open` sets it.
        self.meta_properties = ""  # What that file must say. `open` sets it.
        # Future logs, which are being moved here from another directory. The value is a path until
        # the log is opened.
        self.futures: dict[TopicPartition, Log | str] = {}
        # Logs that have moved to another directory. Their files are removed when the new ones are
        # on disk.
        self._moved_away: dict[TopicPartition, Log] = {}
        self.findings = StartupFindings()  # `open` sets it.
        # Called when a log needs a repair.
        self.on_damage: Callable[[TopicPartition], object] = lambda _name: None
        self.ignores_case = False
        self.is_full = False  # Producers are refused, and deleted segments are removed at once.
        self.has_room = True  # False while it is full, or nearly so.
        # Called before a future log is dropped. The callback may set that log aside instead.
        self.before_drop: Callable[[LogDirectory, Log], object] = lambda _directory, _future: None
        self.deferred_renames = DeferredRenames(
            environment.files, handles, after_wait=self._renamed_late, on_error=self.fail
        )
        self._on_failure = on_failure
        self._producer_expiry = ProducerExpiry(path, environment)
        self._environment = environment
        self._settings = settings
        self._handles = handles
        self._to_flush: set[TopicPartition] = set()
        self._to_remove: list[_DeletedSegment] = []  # A heap.
        self._due: list[_DeletedSegment] = []  # These wait only for the checkpoints.
        self._removal_numbers = count()
        self._new_logs = NewLogs(path, environment.files, self.logs)
        self._journal = WriteAheadJournal(
            path, environment, announce=self._announce_journal, on_error=self.fail
        )
        self._durable_ends: dict[str, Offset] = {}  # See `Inventory.durable_ends`.
        self._work = asyncio.Event()
        # The directories of deleted logs. A task runs while there are any.
        self._deleted_paths: deque[str] = deque()
        self._background = BackgroundTasks()
        self._unlock: Callable[[], None] | None = None
        self._file_system: FileSystem | None = None  # Open while the directory is locked.

    @property
    def is_cordoned(self) -> bool:
        """True if new logs should go elsewhere."""
        return self._settings.is_cordoned(self.path)

    def reconfigure(self, settings: Settings) -> None:
        self._settings = settings

    # --- opening ----------------------------------------------------------------------------------

    def check(self, cluster_id: str, node_id: NodeId) -> None:
        """Read the directory's id.

        Changes nothing. Raises WrongDirectory if it is not this node's, StorageError if it can't be
        read.
        """
        path = self._path(checkpoints.META_PROPERTIES)
        if not self._files.exists(path):
            return
        found = checkpoints.read(self._files, path, MetaProperties.parse)
        if found.cluster_id != cluster_id:
            raise WrongDirectory(
                f"wrong cluster id: {path} says {found.cluster_id}, "
                f"this node belongs to {cluster_id}"
            )
        if found.node_id != node_id:
            raise WrongDirectory(
                f"wrong node id: {path} says {found.node_id}, this node is {node_id}"
            )
        self.id = found.directory_id
        self.inventory = inventory.read(self._files, self.path)

    def lock(self) -> None:
        """Create the directory if necessary, and lock it.

        Raises WrongDirectory if another node uses it, StorageError.
        """
        self._files.make_directory(self.path)
        self._unlock = self._files.lock(self._path(checkpoints.LOCK)).release
        self._file_system = self._files.file_system(self.path)

    async def replay_journal(self, others: Iterable[str]) -> None:
        """See `startup.replay_journal`."""
        self._durable_ends = await replay_journal(self, self._files, others)

    async def open(self, cluster_id: str, node_id: NodeId) -> None:
        """Open every log. Call `check`, `lock` and `replay_journal` first. Raises StorageError."""
        try:
            if self.id == NO_UUID:
                self.id = self._random_id()
                self._files.replace(
                    self._path(checkpoints.META_PROPERTIES),
                    MetaProperties(cluster_id, node_id, self.id).format(),
                )
            self.meta_properties = MetaProperties(cluster_id, node_id, self.id).format().decode()
            self.ignores_case = self._files.exists(self._path(checkpoints.META_PROPERTIES.upper()))
            await self._open_logs()
            await self._producer_expiry.open(
                self.logs.values(), expiration_ms=self._settings.producer_id_expiration_ms
            )
        except BaseException:
            self.abandon()
            raise
        for work, what in (
            (self._maintain, "writing checkpoints"),
            (self._flush_regularly, "flushing"),
            (self._mark_regularly, "writing flush marks"),
            (self._expire_producers, "forgetting producers"),
        ):
            self._background.spawn(lasting(work, f"{what} in {self.path}"))

    def _random_id(self) -> uuid.UUID:
        return uuid.UUID(int=self._environment.random.getrandbits(128), version=4)

    async def _open_logs(self) -> None:
        startup = Startup(
            self,
            self._checkpoints,
            self._environment,
            self._settings,
            handles=self._handles,
            file_system=self._file_system,
            durable_ends=self._durable_ends,
            on_opened=self._add,
        )
        try:
            self.findings = await startup.open_logs()
        except BaseException:
            # This directory goes offline. That must not make the stop of the others look unclean.
            self.findings = StartupFindings(closed_in=startup.closed_in)
            raise
        self.futures.update(self.findings.futures)
        for path in self.findings.deleted_paths:
            self._remove_later(path)

        await self._checkpoint_logs()  # A log may end below its recovery point now.
        for log in self.logs.values():
            if log.damage.deletion_marker is not None:
                _, marker = log.damage.deletion_marker
                self._directory_of(log.topic_partition).remove(marker)

    def _add(self, log: Log) -> None:
        log.attach(
            compacted_offset=self.cleaned_offsets.get(log.topic_partition, 0),
            on_rolled=self._rolled,
            on_truncated=self._truncated,
            on_checkpoint_due=self._cut,
            on_damage=self._damaged,
        )
        log.segments.on_deleted = self._deleted
        log.flusher.attach(self._journal, self.room, write_checkpoints=self._checkpoint_cuts)
        self.logs[log.topic_partition] = log

    # --- creating and deleting logs ---------------------------------------------------------------

    def create(self, name: TopicPartition, topic_id: TopicId, config: TopicConfig) -> Log:
        """Return a new log, or the one that is there, reconfigured.

        Raises StorageError, FilesHeld.
        """
        log = self.logs.get(name)
        if log is None:
            if not self._files.exists(self.path):
                # Otherwise the directory would be created again, perhaps on another disk.
                raise StorageError(f"{self.path} is gone")
            self.remove_left(name)
            self.require_vacant(name)
            self.vanished.pop(name, None)
            # The checkpoints of a deleted log must not be taken for those of a new one with the
            # same name after a crash.
            self._checkpoints.forget(
                name, known=self.logs.keys() | self.vanished if self.vanished else self.logs
            )
            log = Log.create(
                self._directory_of(name),
                topic_partition=name,
                topic_id=topic_id,
                config=config,
                clock=self._environment.clock,
            )
            self._add(log)
        else:
            log.reconfigure(config)
            if log.topic_id == topic_id:
                return log
            log.set_topic_id(topic_id)
        self._new_logs.add(name)
        self._work.set()
        return log

    def require_vacant(self, name: TopicPartition) -> None:
        """Raise FilesHeld if a former log still has this name."""
        if self.deferred_renames.is_in_the_way(name):
            raise FilesHeld(
                f"the former log {self._path(str(name))} is still open in another program"
            )

    def rival_of(self, name: TopicPartition) -> TopicPartition | None:
        """Return another log that has this log's directory name, on a disk that ignores case."""
        if not self.ignores_case:
            return None
        alike = (
            other
            for other in (*self.logs, *self._moved_away)
            if other.partition == name.partition and other.topic != name.topic
        )
        if not self._may_exist(name):
            return None
        return next((other for other in alike if other.topic.lower() == name.topic.lower()), None)

    def _may_exist(self, name: TopicPartition) -> bool:
        try:
            return self._files.exists(self._path(str(name)))
        except StorageError:
            return True

    def delete(self, name: TopicPartition) -> None:
        """See `LogManager.delete`."""
        self._remove_later(self._take_out(name, DELETED_SUFFIX))

    def set_aside(self, name: TopicPartition) -> None:
        """See `LogManager.set_aside`."""
        renamed = self._take_out(name, STRAY_SUFFIX)
        logger.warning("%s is not assigned to this broker: its log is kept as %s", name, renamed)

    def keep_as(self, log: Log, path: str) -> None:
        """Take a log or a future log out of use, and give its directory this path.

        See set_aside_logs.py. Raises StorageError.
        """
        if self.futures.get(log.topic_partition) is log:
            del self.futures[log.topic_partition]
            log.abandon()
        else:
            self._forget(log.topic_partition)
        self._rename_or_defer(log, path)

    def _rename_or_defer(self, log: Log, path: str) -> None:
        """Rename the directory of a log that is out of use, now or when it is free.

        Raises StorageError.
        """
        source = log.directory
        self.deferred_renames.rename(log, path)
        if not self.deferred_renames.is_expected(path):
            self._unfreeze_checkpoints(log, source)
        self._work.set()

    async def _renamed_late(self, log: Log, source: str) -> None:
        # The new name must be on disk before the checkpoints drop the log.
        await self.sync_names()
        self._unfreeze_checkpoints(log, source)
        await self._checkpoint_logs()

    def _unfreeze_checkpoints(self, log: Log, source: str) -> None:
        """Let the checkpoints drop a log that was renamed. They have no entry for a future log."""
        if source == self._path(str(log.topic_partition)):
            self._checkpoints.frozen.pop(log.topic_partition, None)

    def _take_out(self, name: TopicPartition, ending: str) -> str:
        """Forget a log, rename its directory and return the new path. Raises KafkaStorageError."""
        return self._rename(self._forget(name), ending)

    def _forget(self, name: TopicPartition) -> Log:
        """Take a log out of use.

        Its checkpoint entries are frozen until it is renamed, because a startup would still open
        it.
        """
        log = self.logs.pop(name)
        self._checkpoints.freeze(name)
        self.high_watermarks.pop(name, None)
        self.cleaned_offsets.pop(name, None)
        self.broken_chains.pop(name, None)
        self._to_flush.discard(name)
        log.abandon()
        return log

    def _rename(self, log: Log, ending: str) -> str:
        renamed = self._path_with(log.topic_partition, ending)
        try:
            self._rename_or_defer(log, renamed)
        except StorageError as error:
            raise KafkaStorageError(str(error)) from error
        return renamed

    def _path_with(self, name: TopicPartition, ending: str) -> str:
        """Return a new path for a log that is not in use, with Kafka's ending for its state."""
        return self._path(unused_name(name, self._random_id(), ending))

    # --- moving logs here -------------------------------------------------------------------------

    async def find_future(self, name: TopicPartition, config: TopicConfig) -> Log | None:
        """Return the future log, if there is one. Raises StorageError."""
        found = self.futures.get(name)
        clock = self._environment.clock
        if isinstance(found, str):
            directory = PartitionDirectory(self._handles, found)
            found = await Log.open(directory, topic_partition=name, config=config, clock=clock)
            self.futures[name] = found
        return found

    async def open_future(
        self, name: TopicPartition, topic_id: TopicId, config: TopicConfig
    ) -> Log:
        """Return the future log, which receives a log's records until `complete_move`.

        It is created if there is none. Raises StorageError.
        """
        found = await self.find_future(name, config)
        clock = self._environment.clock
        if found is not None and found.topic_id == topic_id:
            return found
        self.drop_future(name)  # It is of a deleted topic, or a crash has left no topic id.
        directory = PartitionDirectory(self._handles, self._path_with(name, FUTURE_SUFFIX))
        log = self.futures[name] = Log.create(
            directory, topic_partition=name, topic_id=topic_id, config=config, clock=clock
        )
        return log

    def complete_move(self, name: TopicPartition, source: LogDirectory) -> None:
        """Replace the log in `source` with its future log in this directory, which has caught up.

        Then call `remove_left` on `source`. Raises StorageError, FilesHeld.
        """
        log = self.futures[name]
        assert isinstance(log, Log)
        assert name not in self.logs
        self.require_vacant(name)
        self.vanished.pop(name, None)
        self._checkpoints.forget(name, known=self.logs)
        if not self.deferred_renames.try_rename(log, self._path(str(name))):
            raise FilesHeld(f"a file in {log.directory} is open in another program")
        del self.futures[name]
        if name in source.high_watermarks:
            self.high_watermarks[name] = source.high_watermarks[name]
        source._moved_away[name] = source._forget(name)
        self._add(log)
        self._work.set()

    async def sync_names(self) -> None:
        """Bring the names of all logs to disk. Raises StorageError."""
        await self._files.sync_directory_later(self.path)

    def remove_left(self, name: TopicPartition) -> None:
        """Remove the files of a log that has moved to another directory.

        Call this only when the log's new name is on disk. Raises KafkaStorageError.
        """
        log = self._moved_away.pop(name, None)
        if log is not None:
            self._remove_later(self._rename(log, DELETED_SUFFIX))

    def drop_future(self, name: TopicPartition) -> None:
        """Forget a log that was to be moved here, and remove its files in the background."""
        if isinstance(opened := self.futures.get(name), Log):
            self.before_drop(self, opened)
        future = self.futures.pop(name, None)
        # It does not wait behind deleted logs, because a start would resume its move.
        if isinstance(future, Log):
            future.abandon()
            self._background.spawn(self.remove_tree(future.directory))
        elif future is not None:
            self._background.spawn(self.remove_tree(future))

    async def record_removal(self, path: str) -> bool:
        """Let the checkpoint drop the log that was renamed to `path`. See removed_logs.py.

        Return False if the directory is offline. Then `path` must stay as it is.
        """
        await self.deferred_renames.wait_for(path)
        try:
            await self.checkpoint_recovery_points()
            await self.sync_names()
        except StorageError as error:  # Other logs rely on these, too.
            self.fail(error)
        return self.failure is None

    async def remove_tree(self, path: str) -> None:
        """Remove the directory of a deleted log, after the checkpoint has dropped the log.

        The files are removed one by one, off the event loop. Some disks take milliseconds even for
        a small file.
        """
        if await self.record_removal(path):
            await self._remove_recorded(path)

    def _remove_later(self, path: str) -> None:
        if self.deferred_renames.is_expected(path):  # The others must not wait for its rename.
            self._background.spawn(self.remove_tree(path))
            return
        if not self._deleted_paths:
            self._background.spawn(self._remove_queued())
        self._deleted_paths.append(path)

    async def _remove_queued(self) -> None:
        """Remove one log at a time, so that thousands of them leave the threads to other work."""
        try:
            # One checkpoint drops all logs that were deleted before it began.
            while count := len(self._deleted_paths):
                if not await self.record_removal(self._deleted_paths[0]):
                    return
                for _ in range(count):
                    await self._remove_recorded(self._deleted_paths[0])
                    self._deleted_paths.popleft()
        finally:
            self._deleted_paths.clear()  # The next start removes the rest.

    async def _remove_recorded(self, path: str) -> None:
        try:
            await self._remove_files_in(path)
            self._files.remove_tree(path)
        except StorageError as error:
            logger.warning("a deleted partition stays on disk until the next start: %s", error)

    async def _remove_files_in(self, path: str) -> None:
        for name in self._files.list(path):
            await self._files.remove_later(f"{path}/{name}")

    # --- background work --------------------------------------------------------------------------

    def _rolled(self, name: TopicPartition) -> None:
        self._to_flush.add(name)
        self._work.set()

    def _truncated(self, name: TopicPartition) -> None:
        for offsets in (self.high_watermarks, self.cleaned_offsets):
            if name in offsets:
                offsets[name] = min(offsets[name], self.logs[name].log_end_offset)
        self._cut()

    def _damaged(self, name: TopicPartition) -> None:
        self.on_damage(name)

    def _cut(self) -> None:
        """Note that a log has changed at either end, so that the checkpoints are written soon."""
        self._cuts += 1
        self._work.set()

    def _deleted(self, segment: Segment, delay_ms: int) -> None:
        due_ms = self._environment.clock.expiry_ms() + delay_ms
        heapq.heappush(
            self._to_remove, _DeletedSegment(due_ms, next(self._removal_numbers), segment)
        )
        self._work.set()

    def deleted_bytes(self) -> int:
        """Return the size of the deleted segments that wait for the removal of their files."""
        return sum(entry.segment.size_bytes for entry in (*self._due, *self._to_remove))

    async def _maintain(self) -> None:
        """Flush rolled segments and write the checkpoints, on demand and at regular intervals."""
        interval_s = max(1, self._settings.log_flush_offset_checkpoint_interval_ms) / 1000
        while self.failure is None:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(interval_s):
                    await self._work.wait()
            self._work.clear()
            while self._to_flush:
                await self._flush(self.logs.get(self._to_flush.pop()))
            try:
                await self._checkpoint_logs()
                await self.room.retry(lambda: self._new_logs.sync(self._file_system))
                if len(self._new_logs):
                    self._work.set()
            except StorageError as error:
                self.fail(error)

    async def flush(self, names: Iterable[TopicPartition], *, within_ms: int) -> None:
        """See `LogManager.flush`."""
        clock = self._environment.clock
        deadline_ms = clock.monotonic_ms() + within_ms
        in_time = takewhile(lambda _: clock.monotonic_ms() <= deadline_ms, sorted(names))
        logs = map(self.logs.get, in_time)
        await self._for_each(lambda log: self._flush(log, Log.flush_completely), logs)

    async def _flush(
        self, log: Log | None, how: Callable[[Log], Awaitable[None]] = lambda log: log.flush()
    ) -> None:
        if log is None:
            return
        try:
            await how(log)
        except KafkaStorageError as error:
            if log is self.logs.get(log.topic_partition):  # Else it was deleted meanwhile.
                self.fail(error)

    async def _flush_regularly(self) -> None:
        """Flush records that have waited for `flush.ms`, and remove deleted segments' files."""
        pause_ms = FLUSH_CHECK_INTERVAL_MS
        while self.failure is None:
            await self._environment.clock.sleep_ms(pause_ms)
            await self._remove_due()
            pause_ms = FLUSH_CHECK_INTERVAL_MS
            # Checking 5,000 logs without `flush.ms` would take 10 ms of each second.
            timed = [log for log in self.logs.values() if log.config.flush_ms < FLUSH_NEVER_MS]
            for number, log in enumerate(timed):
                if number % LOGS_PER_SLICE == 0:
                    await asyncio.sleep(0)
                pause_ms = min(pause_ms, max(log.config.flush_ms, FLUSH_CHECK_INTERVAL_MS_MIN))
                if log.is_flush_due(self._environment.clock.monotonic_ms()):
                    await self._flush(log)

    async def _mark_regularly(self) -> None:
        """Write flush marks for logs that have grown much, to keep crash recovery short."""
        while self.failure is None:
            await self._environment.clock.sleep_ms(
                max(self._settings.log_flush_offset_checkpoint_interval_ms, FLUSH_CHECK_INTERVAL_MS)
            )
            for number, log in enumerate(list(self.logs.values()), 1):
                if number % LOGS_PER_SLICE == 0:
                    await asyncio.sleep(0)
                if log.is_mark_due:
                    await self._flush(log, Log.flush_and_mark)
                    # The mark counts when the checkpoint has the new recovery point.
                    self._work.set()

    async def _remove_due(self) -> None:
        """Remove the files of segments whose `file.delete.delay.ms` is over.

        Files that remain at a shutdown are removed at the next startup.
        """
        postponed = []
        while self._is_removal_due():
            due = self._due = []
            while self._is_removal_due():
                due.append(heapq.heappop(self._to_remove))
            try:
                # The checkpoints come first. Otherwise, after a crash, the segments would look
                # lost.
                await self.checkpoint_recovery_points()
                await self.checkpoint_log_starts()
            except StorageError as error:
                self.fail(error)
                return
            postponed += [entry for entry in due if not await self._try_remove(entry.segment)]
        self._due = []
        for entry in postponed:
            heapq.heappush(self._to_remove, entry)

    async def free_deleted(self) -> None:
        """Remove the files of deleted records, although the checkpoints still wait for room.

        The evidence of each deletion stays: the renamed directory of a log, and the marker of
        segments. See removed_logs.py and segments/chain.py. Raises StorageError.
        """
        deleted_logs = list(filter(is_deleted, self._files.list(self.path)))
        await self.sync_names()
        for path in map(self._path, deleted_logs):
            with contextlib.suppress(StorageError):  # `remove_tree` reports it.
                await self._remove_files_in(path)

        segments = (entry.segment for entry in (*self._due, *self._to_remove))
        for path, deleted in grouped((dirname(each.path()), each) for each in segments).items():
            markers = [each for each in deleted if each.stage == LAST_DELETED]
            if markers and self._files.exists(markers[-1].path()):
                await self._sync_unless_gone(path)
                last_offset = max(marker.base_offset for marker in markers)
                for segment in deleted:
                    if segment.stage != LAST_DELETED and segment.base_offset <= last_offset:
                        await self._try_remove(segment)

    async def _sync_unless_gone(self, path: str) -> None:
        try:
            await self._files.sync_directory_later(path)
        except StorageError:
            if self._files.exists(path):  # Else its log was deleted meanwhile.
                raise

    def _is_removal_due(self) -> bool:
        if not self._to_remove:
            return False
        return self.is_full or self._to_remove[0].due_ms <= self._environment.clock.expiry_ms()

    async def _try_remove(self, segment: Segment) -> bool:
        """Remove a segment's files.

        Return False if a file is locked, or if frozen checkpoints may still name the segment.
        """
        try:
            is_frozen = any(
                segment.path().startswith(self._path(f"{name}/"))
                for name in self._checkpoints.frozen
            )
            if is_frozen or not segment.is_free():
                return False
            await segment.remove_later()
        except StorageError as error:
            logger.warning(
                "the files of a deleted segment stay on disk until the next start: %s", error
            )
        return True

    async def _expire_producers(self) -> None:
        """Forget producers that have not appended for `producer.id.expiration.ms`."""
        interval_ms = FIRST_PRODUCER_CHECK_MS
        while True:
            needed_ms = precision_ms(self._settings.producer_id_expiration_ms)
            await self._environment.clock.sleep_ms(
                min(interval_ms, needed_ms, PRODUCER_CHECK_INTERVAL_MS)
            )
            await self.check_producers()
            interval_ms = PRODUCER_CHECK_INTERVAL_MS

    async def check_producers(self) -> None:
        await self._producer_expiry.check(
            self.logs.values(), expiration_ms=self._settings.producer_id_expiration_ms
        )

    def fail(self, error: Exception) -> None:
        """Take the directory offline after a disk error.

        Its files are closed, and nothing is written any more.
        """
        if self.failure is not None:
            return
        self.failure = str(error)
        for log in self.logs.values():
            log.refuse_appends(f"log directory {self.path} failed: {error}")
        self._on_failure(self)
        self.abandon()
        for known in (self.logs, self.high_watermarks, self.cleaned_offsets, self.futures):
            known.clear()
        self.deferred_renames.on_gone()

    # --- closing ----------------------------------------------------------------------------------

    async def close(self, *, broker_epoch: BrokerEpoch = NO_BROKER_EPOCH) -> None:
        """Close every log, write the checkpoints and the clean shutdown file, and unlock.

        If a log can't be closed, that is logged, and the next startup checks all logs.
        """
        await self.deferred_renames.wait_for_all(timeout_s=RENAMES_WAIT_S)
        await self._journal.stop()
        if self._unlock is None:
            return
        self._background.cancel()
        await self._background.wait()
        problems = await self._close_logs()
        for future in self.futures.values():
            if isinstance(future, Log):
                future.abandon()  # The next start checks it.
        try:
            if not problems and self._is_intact:
                tickets = [log.flusher.ticket for log in self.logs.values()]
                await self._journal.remove(filter(None, tickets))
                await self._producer_expiry.save(
                    self.logs.values(), expiration_ms=self._settings.producer_id_expiration_ms
                )
            await self._checkpoint_logs()
            await self.checkpoint_topic_ids()
            # A log that waits for its rename was not flushed, so the shutdown is not clean.
            problems += [
                f"the former log {path} is open in another program"
                for path in self.deferred_renames.paths
            ]
            if not problems and self._is_intact:
                # This file promises that all logs are on disk as they were closed. The next startup
                # does not recover them.
                await self._files.replace_later(
                    self._path(checkpoints.CLEAN_SHUTDOWN),
                    b'{"version":0,"brokerEpoch":%d}' % broker_epoch,
                )
        except StorageError as error:
            problems.append(str(error))
        for problem in problems:
            logger.error("%s was not closed cleanly: %s", self.path, problem)
        self._release()

    @property
    def _is_intact(self) -> bool:
        """False if the directory was abandoned, or if it or one of its logs has failed."""
        return self._unlock is not None and not any(log.failed for log in self.logs.values())

    async def _close_logs(self) -> list[str]:
        """Close all logs, and return a message for each error."""
        logs = list(self.logs.values())
        if (file_system := worth_syncing(self._file_system, logs=len(logs))) is not None:
            try:
                await self._checkpoint_cuts()  # As in `LogFlusher.flush`.
            except StorageError as error:
                return [str(error)]
            return await close_together(logs, file_system)
        problems: list[str] = []

        async def close_one(log: Log) -> None:
            try:
                await log.close()
            except KafkaStorageError as error:
                problems.append(str(error))

        await self._for_each(close_one, logs)
        return problems

    def abandon(self) -> None:
        """Release everything without writing, as a crash does."""
        self._background.cancel()
        for log in (*self.logs.values(), *self.futures.values()):
            if isinstance(log, Log):
                log.abandon()
        self._release()

    def _release(self) -> None:
        self.room.is_released = True
        self._journal.abandon()
        self.deferred_renames.abandon()
        if self._file_system is not None:
            self._file_system.close()
            self._file_system = None
        if self._unlock is not None:
            self._unlock()
            self._unlock = None

    async def _for_each(
        self, work: Callable[[Any], Coroutine[Any, Any, None]], items: Iterable[Any]
    ) -> None:
        await for_each(work, items, at_a_time=self._settings.num_recovery_threads_per_data_dir)

    def _directory_of(self, name: TopicPartition) -> PartitionDirectory:
        return PartitionDirectory(self._handles, self._path(str(name)))

    def _path(self, name: str) -> str:
        return f"{self.path}/{name}"
