"""DeleteRecords, and the APIs for the log directories of this broker.

DeleteRecords reports success only after the new log start offset is on this broker's disk, so that
a restart of this broker does not bring the records back. Its steps are:

1. Wait briefly if the archive is about to upload records of these partitions.
2. Advance the log start offsets, and wait until all live replicas have done the same.
3. Write the checkpoint of the log start offsets.
4. Flush the logs, as far as the time allows.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Awaitable, Collection, Mapping, Sequence
from typing import Any, Final, Protocol

from raftlog.base.environment import Files, Space
from raftlog.base.errors import ApiError, ErrorCode, KafkaStorageError, StorageError
from raftlog.base.ids import Offset, TopicName, TopicPartition
from raftlog.base.protocol.acls import Operation, ResourceType
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.messages import Fields
from raftlog.base.slices import paced
from raftlog.node.broker.replication.replica_manager import ReplicaManager
from raftlog.node.network.connection import RequestContext
from raftlog.node.server.audit import log_change
from raftlog.node.server.authorization import guards
from raftlog.node.server.authorization.items import Items
from raftlog.node.server.dispatch.api import Api, answers
from raftlog.node.storage.directories.directory import LogDirectory
from raftlog.node.storage.log.log import Log
from raftlog.node.storage.manager import LogManager

UNKNOWN_LOW_WATERMARK: Final[Offset] = -1
UNKNOWN_LAG: Final = -1
FULL_DISK_WAIT_MS_MIN: Final = 2000  # For the checkpoint of a deletion.
UNKNOWN_SPACE: Final = Space(-1, -1)
# After this time, DeleteRecords starts no more flushes. Flushing a thousand logs takes seconds.
FLUSHES_MS_MAX: Final = 250

_Deletion = tuple[TopicPartition, Offset | asyncio.Future[Offset] | ApiError]


class BeforeDeletion(Protocol):
    """Waits a little if the archive is about to upload records of these partitions."""

    async def __call__(
        self, partitions: Collection[TopicPartition], *, timeout_ms: int
    ) -> None: ...


class LogAdminHandlers:
    """Deletes records of the partitions that this broker leads. Moves and describes its logs."""

    def __init__(
        self,
        *,
        replicas: ReplicaManager,
        logs: LogManager,
        files: Files,
        before_deletion: BeforeDeletion | None = None,
    ) -> None:
        self._before_deletion = before_deletion
        self._replicas = replicas
        self._logs = logs
        self._files = files
        # Responses name each log directory by its absolute path.
        self._paths = {
            directory.path: os.path.abspath(directory.path) for directory in logs.directories
        }

    @answers(
        Api(
            ApiKey.DELETE_RECORDS,
            (0, 2),
            needs=Items(Operation.DELETE, ResourceType.TOPIC, "topics"),
            differs="It is answered after the new start offsets are on this broker's disk. "
            "If the followers crash before they have saved theirs, and one of them is elected, "
            "the records come back: repeat the request.",
        )
    )
    async def delete_records(self, context: RequestContext, request: Fields) -> Mapping[str, Any]:
        """Answer DeleteRecords once all live replicas have deleted the records.

        Errors are per partition: OFFSET_OUT_OF_RANGE beyond the high watermark, POLICY_VIOLATION if
        cleanup.policy does not include delete, INVALID_TOPIC for an internal topic,
        REQUEST_TIMED_OUT if a replica lags. Source: KIP-107, KIP-204.
        """
        if self._before_deletion is not None:
            names = {
                TopicPartition(topic.name, item.partition_index)
                for topic in request.topics
                for item in topic.partitions
            }
            await self._before_deletion(names, timeout_ms=request.timeout)

        reason = f"of a DeleteRecords request by {context.principal}"
        topics = [
            (
                topic.name,
                [
                    self._delete(topic.name, item, request, reason)
                    async for item in paced(topic.partitions, may_pause=context.holds_connection)
                ],
            )
            async for topic in paced(request.topics, may_pause=context.holds_connection)
        ]
        waiting = [
            outcome
            for _, deletions in topics
            for _, outcome in deletions
            if isinstance(outcome, asyncio.Future)
        ]
        # The leader has deleted the records already, even if the wait for its followers fails.
        begun = (
            f"{name} before {'its end' if item.offset < 0 else f'offset {item.offset}'}"
            for topic, (_, deletions) in zip(request.topics, topics, strict=True)
            for item, (name, outcome) in zip(topic.partitions, deletions, strict=True)
            if not isinstance(outcome, ApiError)
        )
        log_change(context, "records are deleted", begun)
        if waiting:
            await _ended(waiting)

        outcomes = (deletion for _, deletions in topics for deletion in deletions)
        deleted = {name for name, outcome in outcomes if not isinstance(outcome, ApiError)}
        is_saved = await self._save_starts(deleted, timeout_ms=request.timeout)
        return {
            "topics": (
                {
                    "name": name,
                    "partitions": (self._deleted(*each, is_saved=is_saved) for each in deletions),
                }
                for name, deletions in topics
            ),
        }

    async def _save_starts(self, names: set[TopicPartition], *, timeout_ms: int) -> bool:
        """Bring new start offsets to disk. Return False if a full disk takes too long for that."""
        is_saved = False
        is_full = any(directory.is_full for directory in self._logs.online)
        wait_ms = max(timeout_ms // 2, FULL_DISK_WAIT_MS_MIN)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(wait_ms / 1000 if is_full else None):
                await self._replicas.checkpoint_log_starts()
                is_saved = True
                # A flush saves a log's leader epochs, which begin at the new start offset. They
                # are the fallback if the checkpoint is damaged.
                within_ms = min(max(timeout_ms, 0) // 2, FLUSHES_MS_MAX)
                await self._logs.flush(names, within_ms=within_ms)
        return is_saved

    def _delete(self, topic: TopicName, item: Fields, request: Fields, reason: str) -> _Deletion:
        partition = TopicPartition(topic, item.partition_index)
        try:
            return partition, self._replicas.delete_records(
                partition, item.offset, timeout_ms=request.timeout, reason=reason
            )
        except ApiError as error:
            return partition, error

    def _deleted(
        self,
        partition: TopicPartition,
        outcome: Offset | asyncio.Future[Offset] | ApiError,
        *,
        is_saved: bool,
    ) -> dict[str, Any]:
        """Return the response entry for one partition."""
        result: Offset | BaseException
        if isinstance(outcome, asyncio.Future):
            result = outcome.exception() or outcome.result()
        else:
            result = outcome
        # The log may have gone offline meanwhile, for example because the checkpoint failed.
        if isinstance(result, int) and (not is_saved or self._logs.get(partition) is None):
            result = KafkaStorageError("the new start offset could not be saved")
        if isinstance(result, int):
            return {
                "partition_index": partition.partition,
                "low_watermark": result,
                "error_code": ErrorCode.none,
            }
        code = result.code if isinstance(result, ApiError) else ErrorCode.unknown_server_error
        return {
            "partition_index": partition.partition,
            "low_watermark": UNKNOWN_LOW_WATERMARK,
            "error_code": code,
        }

    @answers(Api(ApiKey.ALTER_REPLICA_LOG_DIRS, (1, 2), needs=Operation.ALTER))
    def alter_replica_log_dirs(
        self, context: RequestContext, request: Fields
    ) -> Awaitable[Mapping[str, Any]]:
        """Answer AlterReplicaLogDirs: begin to move replicas to other log directories.

        See `DirectoryMoves.move`.
        """
        context.holds_connection = True  # The next request may move the same replicas.
        return self._move(request)

    async def _move(self, request: Fields) -> Mapping[str, Any]:
        moves = (
            (TopicPartition(topic.name, index), directory.path)
            for directory in request.dirs
            for topic in directory.topics
            for index in topic.partitions
        )
        results: dict[TopicName, list[dict[str, Any]]] = {}
        async for name, path in paced(moves):
            code = ErrorCode.none
            try:
                self._replicas.moves.move(name, path)
            except ApiError as error:
                code = error.code
            results.setdefault(name.topic, []).append(
                {"partition_index": name.partition, "error_code": code}
            )
        return {
            "results": [
                {"topic_name": name, "partitions": partitions}
                for name, partitions in results.items()
            ]
        }

    @answers(Api(ApiKey.DESCRIBE_LOG_DIRS, (1, 5), needs=guards.describe_log_dirs))
    async def describe_log_dirs(
        self, context: RequestContext, request: Fields
    ) -> Mapping[str, Any]:
        """Answer DescribeLogDirs with each directory's space, and the size and lag of its logs.

        A request without topics asks for all logs. Logs that are not on this broker are left out.
        Source: KIP-113, KIP-827.
        """
        return {
            "error_code": ErrorCode.none,
            "results": [
                await self._describe(directory, request.topics)
                for directory in self._logs.directories
            ],
        }

    async def _describe(
        self, directory: LogDirectory, topics: Sequence[Fields] | None
    ) -> dict[str, Any]:
        path = self._paths[directory.path]
        space = UNKNOWN_SPACE
        # While a disk hangs, all I/O threads may be blocked, so the space is left unknown.
        if directory.failure is None and self._replicas.disks.hang is None:
            try:
                space = await self._files.space_later(directory.path)
            except StorageError as error:
                directory.fail(error)
        if directory.failure is not None:
            return {"log_dir": path, "error_code": ErrorCode.kafka_storage_error}
        return {
            "log_dir": path,
            "error_code": ErrorCode.none,
            "topics": await self._describe_topics(directory, topics),
            "total_bytes": space.total_bytes,
            "usable_bytes": space.usable_bytes,
            "is_cordoned": directory.is_cordoned,
        }

    async def _describe_topics(
        self, directory: LogDirectory, asked: Sequence[Fields] | None
    ) -> list[dict[str, Any]]:
        names = (
            [*directory.logs, *directory.futures]
            if asked is None
            else (
                TopicPartition(topic.topic, index) for topic in asked for index in topic.partitions
            )
        )
        topics: dict[str, dict[int, dict[str, Any]]] = {}
        async for name in paced(names):
            log = directory.logs.get(name)
            future = directory.futures.get(name)
            described = log or (future if isinstance(future, Log) else None)
            if described is not None:
                topics.setdefault(name.topic, {})[name.partition] = {
                    "partition_index": name.partition,
                    "partition_size": described.segments.size_bytes,
                    "offset_lag": self._lag(name, described.log_end_offset, is_future=log is None),
                    "is_future_key": log is None,
                }
        return [
            {"name": topic, "partitions": list(partitions.values())}
            for topic, partitions in topics.items()
        ]

    def _lag(self, name: TopicPartition, log_end_offset: Offset, *, is_future: bool = False) -> int:
        """Return how many committed records the log still lacks.

        Only a replica that is catching up lacks any. For the future log of a replica that moves to
        another directory, uncommitted records count as well.
        """
        present = self._logs.get(name)
        if is_future and present is not None:
            return max(present.log_end_offset - log_end_offset, 0)
        try:
            return max(self._replicas.high_watermark(name) - log_end_offset, 0)
        except ApiError:
            return UNKNOWN_LAG


async def _ended(waiting: Collection[asyncio.Future[Offset]]) -> None:
    """Wait until all futures are done. Cancel them if this handler is cancelled.

    That happens when the node stops. A disconnect of the client does not cancel a deletion.
    """
    try:
        async for future in paced(waiting):
            if not future.done():
                await asyncio.wait([future])
    except asyncio.CancelledError:
        for future in waiting:
            future.cancel()
        raise
    for future in waiting:
        future.exception()  # Otherwise asyncio logs the error if the handler is cancelled later.
