"""Applies the cluster image: which partitions this broker leads, follows or no longer hosts.

The work is done in slices. Each has a budget of logs and roles, so that thousands of partitions do
not block the event loop. A background task runs the later slices, always with the latest image.

For one partition, the steps are:

1. Remove the replica if it is no longer assigned here, or belongs to a deleted topic. `SetAside`
   decides whether its log is deleted or kept.
2. Open or create the log. If the log is in an offline directory or is gone, the replica stays
   offline: an empty log must not silently take the place of one that had records.
3. Give the replica its role.

At the end of a slice, the fetchers are updated if that is due, and then the listeners are called.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import lru_cache
from itertools import count, islice
from typing import TYPE_CHECKING, Final

from raftlog.base.background import lasting
from raftlog.base.config.node import Settings
from raftlog.base.config.topic import TopicConfig
from raftlog.base.environment import Clock
from raftlog.base.errors import DiskFull, FilesHeld, KafkaStorageError
from raftlog.base.ids import (
    DIRECTORY_LOST,
    NO_UUID,
    RESERVED_UUIDS_MAX,
    SCHEMAS_TOPIC,
    DirectoryId,
    LeaderEpoch,
    TopicId,
    TopicName,
    TopicPartition,
)
from raftlog.node.broker.replication.disks.directory_assignments import Replica
from raftlog.node.broker.replication.disks.missing_logs import MissingLogs
from raftlog.node.broker.replication.follower.followed_leaders import FollowedLeaders
from raftlog.node.broker.replication.leader.fetch_service import FetchService
from raftlog.node.broker.replication.partitions.hosted import HostedPartitions
from raftlog.node.broker.replication.partitions.partition import Change, Partition
from raftlog.node.core.metadata.image import MetadataDelta, MetadataImage
from raftlog.node.core.metadata.image import Partition as PartitionImage
from raftlog.node.core.metadata.records import RESOURCE_TOPIC
from raftlog.node.core.metadata.shared_disk import unflushed_retained_replicas

if TYPE_CHECKING:
    from raftlog.node.storage.log.log import Log
    from raftlog.node.storage.manager import LogManager

# The logs that `apply` itself creates or deletes. One takes 0.3 ms, or 2 ms on a busy disk.
LOGS_PER_IMAGE_MAX: Final = 8
# The logs that the background task creates or deletes in one turn of the event loop.
LOGS_PER_SLICE_MAX: Final = 4
# Partitions that get their role in one turn of the event loop. One takes up to 0.05 ms.
ROLES_PER_SLICE_MAX: Final = 100
RECONFIGURED_PER_SLICE_MAX: Final = 200  # Partitions, in one turn of the event loop.
# Looked at in one turn of the event loop after a change of the brokers.
PARTITIONS_PER_SLICE_MAX: Final = 500
CONFIGS_KEPT_MAX: Final = 1_000  # Most topics have the same few configs.
# Fetchers get new partitions in larger groups, since each group costs a request.
SLICES_PER_FETCH: Final = 16

# A change of role. The last item is True if this broker led the partition before.
_Role = tuple[Partition, Change, bool]

OnElected = Callable[[int, LeaderEpoch], None]
OnResigned = Callable[[int, LeaderEpoch], None]
OnFollows = Callable[[int], None]


class _Changes:
    """The changes of roles in one slice, and the budget that is left for more."""

    __slots__ = ("logs_left", "roles", "roles_left")

    def __init__(self, logs: int) -> None:
        self.roles: list[_Role] = []
        self.logs_left = logs
        self.roles_left = ROLES_PER_SLICE_MAX

    @property
    def is_full(self) -> bool:
        return self.logs_left <= 0 or self.roles_left <= 0


class ReplicaRoles:
    """The part of the ReplicaManager that applies images."""

    def __init__(
        self,
        settings: Settings,
        clock: Clock,
        logs: LogManager,
        hosted: HostedPartitions,
        fetch_service: FetchService,
        leaders: FollowedLeaders,
        *,
        on_applied: Callable[[], None],
        on_isr_settled: Callable[[Partition], None],
        on_placed: Callable[[Replica, DirectoryId], None],
        on_unsettled: Callable[[Partition], None],
    ) -> None:
        """Create the roles of a broker that has not seen an image yet.

        The callbacks are called as follows:

        - `on_applied`: when roles or configs may have changed.
        - `on_isr_settled`: when the high watermark of a partition may move.
        - `on_placed`: when a replica is in another directory than the image says.
        - `on_unsettled`: see `Partition`.
        """
        self._settings = settings
        self._clock = clock
        self._logs = logs
        self._hosted = hosted
        self._node_id = hosted.node_id
        self._fetch_service = fetch_service
        self._leaders = leaders
        self._on_isr_settled = on_isr_settled
        self._on_placed = on_placed
        self._on_unsettled = on_unsettled
        self._on_applied = on_applied
        self.missing = MissingLogs(logs, hosted, on_placed=on_placed, on_accepted=self._apply_later)
        self._applied_first = False
        self._is_frozen = False
        # The queue of partitions that still need a log or a new role. It is an OrderedDict because
        # a plain dict gets slower with each first key that is removed.
        self._later: OrderedDict[TopicPartition, None] = OrderedDict()
        # The remaining partition indexes of very large topics. They enter `_later` in slices.
        self._unqueued: deque[tuple[TopicName, Iterator[int]]] = deque()
        self._without_room: dict[TopicPartition, None] = {}  # Their logs could not be created.
        # The partitions of deleted topics that are no longer hosted, but are not retired yet.
        self._to_retire: OrderedDict[TopicName, list[Partition]] = OrderedDict()
        # No longer hosted, but their logs are still there.
        self._to_delete: dict[TopicPartition, Partition] = {}
        # The background task that empties these queues.
        self._work: asyncio.Task[None] | None = None
        self._config_of = lru_cache(CONFIGS_KEPT_MAX)(self._resolve)
        self._listeners: dict[TopicName, list[tuple[OnElected, OnResigned, OnFollows]]] = (
            defaultdict(list)
        )
        for directory in logs.directories:
            directory.deferred_renames.on_gone = self._unblock

    def apply(self, image: MetadataImage, delta: MetadataDelta | None) -> None:
        """Take the role that `image` gives this broker in each partition.

        The first call ignores `delta` and compares everything. It removes logs whose topic was
        deleted or recreated, so its image must be at least as new as the registration of this
        broker.

        If many partitions are concerned, most of them are created, or change their role,
        afterwards, a few at a time. Until then they answer as if this broker had not heard of the
        change yet. `wait_until_created` waits for them.
        """
        first = not self._applied_first
        self._applied_first = True
        self._hosted.image = image
        if self._is_frozen:
            return
        with self._changing(LOGS_PER_IMAGE_MAX) as changes:
            if first or delta is None:
                self._set_strays_aside(image)
                for name, topic in image.topics.items():
                    self._apply_topic(name, image, topic.partitions.keys(), changes)
            else:
                self._apply_delta(image, delta, changes)
        self._apply_later(())

    def _apply_later(self, names: Iterable[TopicPartition]) -> None:
        if not self._is_frozen:
            self._later.update(dict.fromkeys(names))
        has_work = self._later or self._unqueued or self._to_retire or self._to_delete
        if has_work and self._work is None:
            self._work = asyncio.get_running_loop().create_task(self._run_deferred())
        self._on_applied()

    def _unblock(self) -> None:
        if self.missing.blocked:
            self._apply_later(self.missing.blocked)

    def retry_without_room(self) -> None:
        """Try again to create the logs that a full disk has refused."""
        names = self._without_room
        self._without_room = {}
        if names:
            self._apply_later(names)

    def freeze(self) -> None:
        """Ignore further images."""
        self._is_frozen = True

    def stop(self) -> None:
        """Ignore further images and create no more logs.

        `wait_until_created` waits until those of removed replicas are deleted.
        """
        self.freeze()
        self._later.clear()
        self._unqueued.clear()
        self.missing.abandon()

    def abandon(self) -> None:
        """Stop like a crash: leave the disk alone."""
        self.stop()
        self._to_retire.clear()
        self._to_delete.clear()

    async def wait_until_created(self) -> None:
        """Return when this broker hosts all partitions that the latest image assigns to it."""
        while self._work is not None:
            await asyncio.wait([self._work])

    async def _run_deferred(self) -> None:
        try:
            await lasting(self._apply_deferred, "applying the metadata to partitions")
        finally:
            self._work = None

    async def _apply_deferred(self) -> None:
        for slice_number in count(1):
            await asyncio.sleep(0)
            self._queue_next_slice()
            if not (self._later or self._to_retire or self._to_delete):
                break
            with self._changing(
                LOGS_PER_SLICE_MAX, follow=slice_number % SLICES_PER_FETCH == 0
            ) as changes:
                self._retire_some(changes)
                while self._to_delete and not changes.is_full:
                    self._delete_log(next(iter(self._to_delete)), changes)
                while self._later and not changes.is_full:
                    name, _ = self._later.popitem(last=False)
                    self._remove_if_stray(name, changes)
                    if name.topic in self._hosted.image.topics:
                        self._apply_one(name, changes)
        self._leaders.apply(self._hosted.image)
        self._on_applied()

    def _queue_next_slice(self) -> None:
        room = PARTITIONS_PER_SLICE_MAX
        while self._unqueued and room:
            name, indexes = self._unqueued[0]
            some = [(TopicPartition(name, index), None) for index in islice(indexes, room)]
            self._later.update(some)
            room -= len(some)
            if room:
                self._unqueued.popleft()

    def _apply_one(self, name: TopicPartition, changes: _Changes) -> None:
        try:
            self._apply_topic(name.topic, self._hosted.image, (name.partition,), changes)
        except KafkaStorageError:
            raise
        except Exception:
            if not self._is_frozen:
                self._later[name] = None  # Tried again, after the others.
            raise

    @contextmanager
    def _changing(self, logs: int, *, follow: bool = True) -> Iterator[_Changes]:
        """Run one slice, with a budget of `logs` logs to create or delete.

        Afterwards, update the fetchers if `follow` is True, and call the listeners.
        """
        changes = _Changes(logs)
        problem: Exception | None = None
        try:
            yield changes
        except KafkaStorageError:  # No log directory is left.
            self._later.clear()
            self._unqueued.clear()
            return
        except Exception as error:
            # Roles that have already changed must reach the fetchers and listeners first.
            problem = error
        if follow:
            self._leaders.apply(self._hosted.image)
        for partition, change, led in changes.roles:
            self.tell_listeners(partition, change, led)
        if problem is not None:
            raise problem

    def _apply_delta(self, image: MetadataImage, delta: MetadataDelta, changes: _Changes) -> None:
        for topic_id, name in delta.deleted_topics.items():
            # Requests stop finding the partitions at once. The rest of a removal takes longer.
            if partitions := self._hosted.remove_topic(topic_id):
                self._to_retire.setdefault(name, []).extend(reversed(partitions))
            for partition_name in _of_topic(self._hosted.offline, topic_id):
                del self._hosted.offline[partition_name]
            for partition_name in _of_topic(self.missing.names, topic_id):
                self.missing.forget(partition_name)
        if delta.deleted_topics:
            self._retire_some(changes)
            # Retry the replicas without a log: a deleted topic's log may have had their name.
            self._later.update(dict.fromkeys(self.missing.names))
        applied_count = 0
        for name in sorted(delta.changed_topics):
            topic = image.topics.get(name)
            if topic is None:
                continue
            # A producer's connection remembers its partition. It must not write into the log of a
            # deleted topic what is meant for a new one with this name.
            self._retire_topic(name, changes)
            indexes = delta.changed_partitions.get(name, topic.partitions.keys())
            if applied_count < PARTITIONS_PER_SLICE_MAX:
                self._apply_topic(name, image, indexes, changes)
                applied_count += len(indexes)
            else:
                self._unqueued.append((name, iter(indexes)))
        self._reconfigure_all(
            sorted(name for kind, name in delta.changed_configs if kind == RESOURCE_TOPIC)
        )
        if delta.changed_brokers:
            self._brokers_changed(list(self._hosted))

    def _brokers_changed(self, partitions: Sequence[Partition]) -> None:
        """Check the high watermarks and ISRs again after brokers were fenced or unfenced.

        A fenced broker does not hold back the high watermark. An unfenced one may join ISRs.
        """
        if self._is_frozen:
            return
        if len(partitions) > PARTITIONS_PER_SLICE_MAX:
            asyncio.get_running_loop().call_soon(
                self._brokers_changed, partitions[PARTITIONS_PER_SLICE_MAX:]
            )
        for partition in partitions[:PARTITIONS_PER_SLICE_MAX]:
            leading = partition.leading
            if leading is not None and len(leading.isr) < len(leading.replicas):
                self._on_isr_settled(partition)
                self._fetch_service.progress.expand_isr(partition)
            partition.low_watermark_moved(self._hosted.image.brokers)

    def _apply_topic(
        self, name: TopicName, image: MetadataImage, indexes: Collection[int], changes: _Changes
    ) -> None:
        """Apply the image to these partitions of a topic. Queue those that exceed the budget."""
        if len(indexes) > PARTITIONS_PER_SLICE_MAX:
            rest = iter(indexes)
            indexes = list(islice(rest, PARTITIONS_PER_SLICE_MAX))
            self._unqueued.append((name, rest))
        if changes.roles_left <= 0:
            self._later.update((TopicPartition(name, index), None) for index in indexes)
            return
        topic = image.topics[name]
        for index in indexes:
            state = topic.partitions.get(index)
            partition = TopicPartition(name, index)
            hosted = self._hosted.by_name.get(partition)
            if hosted is not None and (
                hosted.topic_id != topic.topic_id
                or state is None
                or self._node_id not in state.replicas
            ):
                self._remove(hosted, changes)
                hosted = None
            if state is None or self._node_id not in state.replicas:
                self._hosted.offline.pop(partition, None)
                self.missing.forget(partition)
                continue
            if self._hosted.offline.get(partition) == topic.topic_id:
                continue
            if changes.roles_left <= 0:
                self._later[partition] = None
                continue
            if hosted is None:
                hosted = self._open_replica(partition, topic.topic_id, state, image, changes)
                if hosted is None:
                    continue
            changes.roles_left -= 1
            self._become(hosted, state, changes)

    def _open_replica(
        self,
        name: TopicPartition,
        topic_id: TopicId,
        state: PartitionImage,
        image: MetadataImage,
        changes: _Changes,
    ) -> Partition | None:
        """Host a replica, and create its log if needed. Return None if it is offline or queued."""
        # The log of a removed replica with this name may still wait for its deletion.
        self._delete_log(name, changes)
        if self._is_in_offline_directory(name, topic_id, state):
            self._hosted.offline[name] = topic_id
            return None

        if self._logs.get(name) is None:
            # On a disk that ignores case, another topic's log may have the same directory name.
            # That topic may have been deleted a moment ago.
            if (rival := self._logs.rival_of(name)) is not None:
                self._retire_topic(rival.topic, changes)
                self._delete_log(rival, changes)
            if changes.logs_left <= 0:
                self._later[name] = None
                return None
            if self.missing.holds_back(name, topic_id, state):
                return None
            changes.logs_left -= 1

        try:
            config = self._config_of(_overrides_of(name.topic, image))
            return self._add(name, topic_id, config, state)
        except DiskFull:
            self._without_room[name] = None
            return None
        except FilesHeld:
            # The log of another topic has this name, and can't be renamed yet.
            self.missing.holds_back(name, topic_id, state)
            return None

    def _resolve(self, overrides: frozenset[tuple[str, str]]) -> TopicConfig:
        return TopicConfig.resolve(self._settings, dict(overrides))

    def _become(self, partition: Partition, state: PartitionImage, changes: _Changes) -> None:
        if (
            self._assigned_directory(state) == DIRECTORY_LOST
            and (directory := self._logs.directory_of(partition.name)) is not None
        ):
            # The replica got its log while the loss was being reported. Correct that report.
            self._on_placed((partition.topic_id, partition.name.partition), directory.id)
        was_in_isr = partition.is_in_isr
        led = partition.leading is not None
        now_ms = self._clock.monotonic_ms()
        try:
            change = partition.become(
                state,
                node_id=self._node_id,
                lag_ms_max=self._settings.replica_lag_time_max_ms,
                now_ms=now_ms,
            )
        except KafkaStorageError as error:
            self._logs.log_failed(partition.log, error)
            return
        retained_replicas = unflushed_retained_replicas(
            state.replicas, self._hosted.image.brokers, adding=state.adding, removing=state.removing
        )
        partition.await_flush_of(retained_replicas)
        if change is not Change.NOTHING:
            changes.roles.append((partition, change, led))
            self._leaders.changed(partition)
        elif partition.following is not None:
            self._leaders.isr_changed(partition, has_left=was_in_isr and not partition.is_in_isr)
            partition.isr_changed()
        # The leader may be the only member of the ISR.
        partition.advance_high_watermark(now_ms=now_ms, brokers=self._hosted.image.brokers)

    def _assigned_directory(self, state: PartitionImage) -> DirectoryId:
        return state.directory_of(self._node_id)

    def _is_in_offline_directory(
        self, name: TopicPartition, topic_id: TopicId, state: PartitionImage
    ) -> bool:
        """True if the replica's log is, or may be, in a log directory that is offline.

        Neither an empty log nor the source of a move may take its place.

        The metadata does not name the directory of a new replica until the broker has reported it.
        If such a replica is in the ISR, and only an offline directory could have its log, it is
        reported to the controller as lost.
        """
        directory = self._assigned_directory(state)
        if self._logs.is_offline(directory):
            return True
        if self._logs.get(name) is not None:
            return False
        is_directory_known = directory.int >= RESERVED_UUIDS_MAX
        may_have_records = state.partition_epoch != 0 and self._node_id in state.isr
        if is_directory_known or not self._logs.offline or not may_have_records:
            return False
        self._on_placed((topic_id, name.partition), DIRECTORY_LOST)
        return True

    def _add(
        self, name: TopicPartition, topic_id: TopicId, config: TopicConfig, state: PartitionImage
    ) -> Partition:
        assigned = self._assigned_directory(state)
        # Returns the existing log if there is one.
        log = self._logs.create(name, topic_id, config, directory_id=assigned)
        directory = self._logs.directory_of(name)
        assert directory is not None
        if directory.id != assigned:
            self._on_placed((topic_id, name.partition), directory.id)
        partition = Partition(
            name,
            topic_id,
            log,
            high_watermark=self._logs.high_watermarks.get(name, 0),
            purgatory=self._fetch_service.purgatory,
            on_unsettled=self._on_unsettled,
            write_waits=self._hosted.write_waits,
        )
        partition.configure(config, node_id=self._node_id)
        self._hosted.add(partition)
        return partition

    def _remove(self, partition: Partition, changes: _Changes) -> None:
        """Delete a replica that this broker no longer hosts."""
        if self._hosted.by_name.get(partition.name) is not partition:
            return  # Its disk failed while another one was removed.
        self._hosted.remove(partition)
        self._retire(partition, changes)

    def _retire_some(self, changes: _Changes) -> None:
        """Retire as many partitions of deleted topics as the slice allows."""
        while self._to_retire and changes.roles_left > 0:
            name, partitions = next(iter(self._to_retire.items()))
            partition = partitions.pop()
            if not partitions:
                del self._to_retire[name]
            self._retire(partition, changes)
            changes.roles_left -= 1

    def _retire_topic(self, name: TopicName, changes: _Changes) -> None:
        for partition in self._to_retire.pop(name, ()):
            self._retire(partition, changes)

    def _retire(self, partition: Partition, changes: _Changes) -> None:
        """Fail the requests that wait for a removed replica, and delete its log now or later."""
        led = partition.leading is not None
        partition.retire()
        self._leaders.changed(partition)
        self._to_delete[partition.name] = partition
        if not changes.is_full:
            self._delete_log(partition.name, changes)
        if led:
            changes.roles.append((partition, Change.FOLLOWS, True))

    def _delete_log(self, name: TopicPartition, changes: _Changes) -> None:
        """Delete the log that a removed replica has left, if there is one."""
        partition = self._to_delete.pop(name, None)
        if partition is not None and self._logs.get(name) is partition.log:
            changes.logs_left -= 1
            self._leaders.aside.remove(partition)

    def _remove_if_stray(self, name: TopicPartition, changes: _Changes) -> None:
        """Remove a log that was deleted or moved away while it waited for its first role."""
        if name in self._hosted.by_name or name in self._to_delete:
            return
        log = self._logs.get(name)
        directory = self._logs.directory_of(name)
        if log is None or directory is None or self._is_assigned(self._hosted.image, log):
            return
        changes.logs_left -= 1
        self._leaders.aside.remove_stray(directory, log)
        self._leaders.aside.wake()

    def _set_strays_aside(self, image: MetadataImage) -> None:
        """Take logs out of use that the image does not assign here, and duplicates."""
        # Several disks may have a log of one name, each perhaps of another topic.
        for directory in self._logs.directories:
            for log in list(directory.logs.values()):
                if directory.failure is None and not self._is_assigned(image, log):
                    self._leaders.aside.remove_stray(directory, log)
        for name in list(self._logs.logs):
            if (state := image.partition(name)) is not None:
                self._leaders.aside.keep_one(name, self._assigned_directory(state))

    def _is_assigned(self, image: MetadataImage, log: Log) -> bool:
        name = log.topic_partition
        state = image.partition(name)
        if state is None or self._node_id not in state.replicas:
            return False
        # After a power loss a log may have no topic id. Its records may belong to a deleted topic
        # with the same name. So a log without an id is used only if it is empty.
        is_unknown = log.topic_id == NO_UUID and log.local_start_offset == log.log_end_offset
        return is_unknown or log.topic_id == image.topics[name.topic].topic_id

    def reconfigure(self, settings: Settings) -> None:
        """Apply new settings, also to the topics that do not override them.

        Thousands of topics take several turns of the event loop.
        """
        before = self._settings
        self._settings = settings
        self._config_of.cache_clear()
        if TopicConfig.resolve(before, {}) != TopicConfig.resolve(settings, {}):
            self._reconfigure_all(list({partition.name.topic: None for partition in self._hosted}))

    def _reconfigure_all(self, names: Sequence[TopicName]) -> None:
        self._reconfigure(
            partition for name in names for partition in list(self._hosted.by_topic(name).values())
        )

    def _reconfigure(self, partitions: Iterator[Partition]) -> None:
        """Give the next partitions their current configs, and the others in later turns."""
        some = [] if self._is_frozen else list(islice(partitions, RECONFIGURED_PER_SLICE_MAX))
        if len(some) == RECONFIGURED_PER_SLICE_MAX:
            asyncio.get_running_loop().call_soon(self._reconfigure, partitions)
        for partition in some:
            if self._hosted.by_name.get(partition.name) is partition:
                config = self._config_of(_overrides_of(partition.name.topic, self._hosted.image))
                partition.log.reconfigure(config)
                partition.configure(config, node_id=self._node_id)
                self._on_isr_settled(partition)
        if some:
            self._on_applied()

    def add_listener(
        self,
        topic: TopicName,
        on_elected: OnElected,
        on_resigned: OnResigned,
        on_follows: OnFollows,
    ) -> None:
        """Call the listeners when this broker's role in a partition of `topic` changes.

        `on_elected` is called when it becomes the leader, and `on_resigned` when it stops leading.
        For a new leader epoch of a partition that it already leads, both are called. `on_follows`
        is called for each leader epoch in which it follows. For partitions that it already hosts,
        `on_elected` or `on_follows` is called at once.
        """
        self._listeners[topic].append((on_elected, on_resigned, on_follows))
        for partition in self._hosted:
            if partition.name.topic == topic and partition.leading is not None:
                on_elected(partition.name.partition, partition.leader_epoch)
            elif partition.name.topic == topic:
                on_follows(partition.name.partition)

    def tell_listeners(self, partition: Partition, change: Change, led: bool) -> None:
        for on_elected, on_resigned, on_follows in self._listeners.get(partition.name.topic, ()):
            if led:
                on_resigned(partition.name.partition, partition.leader_epoch)
            if change is Change.ELECTED and partition.leading is not None:
                on_elected(partition.name.partition, partition.leader_epoch)
            elif change is Change.FOLLOWS and self._hosted.by_name.get(partition.name) is partition:
                on_follows(partition.name.partition)


def _of_topic(topic_ids: dict[TopicPartition, TopicId], topic_id: TopicId) -> list[TopicPartition]:
    return [name for name, its_id in topic_ids.items() if its_id == topic_id]


def _overrides_of(topic: TopicName, image: MetadataImage) -> frozenset[tuple[str, str]]:
    """Return the configs in which the logs of a topic differ from the broker's settings."""
    overrides = image.topic_configs(topic)
    if topic == SCHEMAS_TOPIC:
        # The id of a lost schema would be given again, and old records be read with the new one.
        overrides = {**overrides, "flush.messages": "1"}
    return frozenset(overrides.items())
