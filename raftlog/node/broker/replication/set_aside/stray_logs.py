"""Removes the logs whose topic was deleted, or whose replica was moved, while the broker was down.

A log is deleted only with proof that it is not needed. Otherwise it stays, with Kafka's suffix
`-stray`, and `raftlog doctor` names it. So do the stray logs of earlier runs.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import uuid
from typing import NamedTuple

from raftlog.base.environment import Environment
from raftlog.base.errors import KafkaStorageError, RaftlogError, StorageError
from raftlog.base.ids import Offset, TopicId, TopicPartition
from raftlog.base.protocol.aside_report import StrayLog
from raftlog.base.system.files import absolute_path
from raftlog.node.broker.replication.partitions.hosted import HostedPartitions
from raftlog.node.broker.replication.replica_reads import ReplicaReads
from raftlog.node.broker.replication.set_aside.removed_replicas import TIMEOUT_S
from raftlog.node.core.replication.set_aside_rules import is_deleted_for_certain
from raftlog.node.storage.directories import set_aside_logs as aside
from raftlog.node.storage.directories.directory import LogDirectory
from raftlog.node.storage.directories.directory_names import STRAY_SUFFIX, unused_name
from raftlog.node.storage.log.log import Log
from raftlog.node.storage.manager import LogManager

logger = logging.getLogger(__name__)


class MovedReplica(NamedTuple):
    """A replica that other brokers have taken over."""

    name: TopicPartition
    topic_id: TopicId
    end_offset: Offset
    high_watermark: Offset = 0  # Not known, because the log was not in use.


class StrayLogs:
    """The logs that the metadata does not assign to this broker at its start.

    `waiting` has the renamed logs that wait for an answer of the current replicas, by path.
    """

    def __init__(
        self,
        environment: Environment,
        logs: LogManager,
        hosted: HostedPartitions,
        reads: ReplicaReads,
    ) -> None:
        self.waiting: dict[str, MovedReplica] = {}
        self._files = environment.files
        self._random = environment.random
        self._logs = logs
        self._hosted = hosted
        self._reads = reads
        self._sizes: dict[str, int] = {}

    def remove(self, directory: LogDirectory, log: Log) -> None:
        """Take a log out of use whose records need not be set aside."""
        name = log.topic_partition
        image = self._hosted.image
        try:
            if is_deleted_for_certain(image, name, log.topic_id, node_id=self._hosted.node_id):
                logger.info("%s: deleting the log, because its topic was deleted", name)
                directory.delete(name)
            elif log.topic_id in image.topic_names:
                unique = uuid.UUID(int=self._random.getrandbits(128))
                path = f"{directory.path}/{unused_name(name, unique, STRAY_SUFFIX)}"
                replica = MovedReplica(name, log.topic_id, log.log_end_offset)
                directory.keep_as(log, path)
                self.waiting[path] = replica
            else:
                self._logs.set_aside(name, directory)
        except (StorageError, KafkaStorageError) as error:
            directory.fail(error)

    async def judge_next(self) -> str | None:
        """Ask about one waiting log. Return its path if it is to be deleted."""
        path, replica = self.waiting.popitem()
        if await self._is_intact_elsewhere(replica):
            logger.info("%s: deleting the log, because the replica was moved away", replica.name)
            return path
        logger.warning(
            "%s was moved away, but this may be its last intact copy: its log is kept as %s",
            replica.name,
            path,
        )
        self._measure(path)
        return None

    async def _is_intact_elsewhere(self, replica: MovedReplica) -> bool:
        """True if several replicas are in sync, and one of them knows of no damage."""
        state = self._hosted.image.partition(replica.name)
        if state is None or len(state.isr) < 2:
            return False  # A single replica may have damage that it has not noticed yet.
        offsets = range(replica.end_offset, replica.end_offset + 1)
        for node_id in filter(self._reads.can_ask, state.isr):
            with contextlib.suppress(RaftlogError, TimeoutError):
                async with asyncio.timeout(TIMEOUT_S):
                    found = await self._reads.read(node_id, replica, offsets, is_check_only=True)
                if found.is_whole:
                    return True
        return False

    async def search(self, directory: LogDirectory) -> None:
        """Find the stray logs that stay in a log directory. Raises StorageError."""
        for name in self._files.list(directory.path):
            path = f"{directory.path}/{name}"
            if (
                name.endswith(STRAY_SUFFIX)
                and not aside.is_aside(name)
                and path not in self.waiting
            ):
                self._measure(path)
                await asyncio.sleep(0)

    def _measure(self, path: str) -> None:
        with contextlib.suppress(StorageError):  # The operator may have removed it.
            self._sizes[path] = aside.size_of(self._files, path)

    def report(self) -> tuple[StrayLog, ...]:
        """Return the stray logs that are still on disk."""
        found = []
        for path, size_bytes in self._sizes.items():
            with contextlib.suppress(StorageError):
                if self._files.exists(path):
                    found.append(StrayLog(absolute_path(path), size_bytes))
        return tuple(found)
