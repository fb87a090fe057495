"""Writes the logs of a plan into the log directories of nodes that have never run.

All replicas of a partition get the same bytes, so each of them can become the leader. The steps:

1. Write the archived records of each log, and then the batches that the plan appends.
2. Checkpoint the high watermarks at the log ends, and close the logs.
3. Check that each log directory has the mark of a clean shutdown, which proves that it is flushed.
"""

from __future__ import annotations

import random
from collections.abc import Mapping, Sequence

from raftlog.base.config.node import Settings
from raftlog.base.config.topic import TopicConfig
from raftlog.base.environment import Environment, SystemClock
from raftlog.base.errors import StorageError
from raftlog.base.ids import (
    METADATA_TOPIC,
    NO_UUID,
    REMOTE_METADATA_TOPIC,
    LeaderEpoch,
    NodeId,
    TopicName,
    TopicPartition,
)
from raftlog.base.protocol.batches import EPOCH_END, parse_header, patch
from raftlog.base.slices import at_once
from raftlog.clients.connection.progress import OnProgress
from raftlog.node.core.archive.catalog import SNAPSHOT_FILE, Catalog
from raftlog.node.network.listener import OsNetwork
from raftlog.node.storage.disk.files import OsFiles
from raftlog.node.storage.log.log import Log
from raftlog.node.storage.manager import LogManager
from raftlog.node.storage.side_files import checkpoints
from raftlog.ops.restore.metadata import NewTopic
from raftlog.ops.restore.partitions import RestoredPartition
from raftlog.ops.restore.plan import NewLog
from raftlog.ops.restore.workers import PARTITIONS_AT_ONCE, for_each


def system_environment() -> Environment:
    return Environment(SystemClock(), random.SystemRandom(), OsFiles(), OsNetwork())


async def write_logs(
    environment: Environment,
    nodes: Sequence[Settings],
    logs: Sequence[NewLog],
    topics: Mapping[TopicName, NewTopic],
    placed: Mapping[TopicName, Sequence[tuple[NodeId, ...]]],
    *,
    cluster_id: str,
    leader_epoch: LeaderEpoch,
    on_progress: OnProgress,
) -> None:
    """Write all logs, and return when they are on disk.

    Appended batches get `leader_epoch`. Raises StorageError, KafkaStorageError, OSError.
    """
    managers = {settings.node_id: LogManager(environment, settings) for settings in nodes}
    configs = {name: TopicConfig.resolve(nodes[0], topic.configs) for name, topic in topics.items()}
    remote_metadata = topics.get(REMOTE_METADATA_TOPIC)
    # With a snapshot of the catalog, the brokers need not read that topic when they start.
    catalog = Catalog(NO_UUID if remote_metadata is None else remote_metadata.topic_id)

    async def write(new: NewLog) -> None:
        name = TopicPartition(new.name.topic, new.name.partition)
        replicas = [
            managers[node_id].create(name, new.name.topic_id, configs[name.topic])
            for node_id in placed[name.topic][name.partition]
        ]
        if new.archived is not None:
            await _fill(replicas, new.archived)
        for batch in new.appended:
            base_offset = replicas[0].log_end_offset
            length = parse_header(batch).length
            prefix = patch(length, base_offset=base_offset, leader_epoch=leader_epoch)
            numbered = prefix + batch[EPOCH_END:]
            for log in replicas:
                log.append_as_follower(numbered)
            if name.topic == REMOTE_METADATA_TOPIC:
                at_once(catalog.read(name.partition, numbered, ignored=lambda *_: None))

    try:
        for node_id, manager in managers.items():
            await manager.open(cluster_id, node_id)
        await for_each(
            logs,
            write,
            at_once=PARTITIONS_AT_ONCE,
            text="writing partitions",
            on_progress=on_progress,
        )
        for manager in managers.values():
            await _commit_and_close(manager)
    except BaseException:
        for manager in managers.values():
            manager.abandon()
        raise

    snapshot = at_once(catalog.to_snapshot())
    for settings in nodes:
        if remote_metadata is not None:
            environment.files.replace(f"{settings.log_dirs[0]}/{SNAPSHOT_FILE}", snapshot)
        _finish_node(environment, settings)


async def _commit_and_close(manager: LogManager) -> None:
    ends = {name: log.log_end_offset for name, log in manager.logs.items()}
    await manager.checkpoint_high_watermarks(ends)
    await manager.close()


def _finish_node(environment: Environment, settings: Settings) -> None:
    """Check that the logs of a node were closed cleanly, and create its empty metadata log."""
    for path in settings.log_dirs:
        if not environment.files.exists(f"{path}/{checkpoints.CLEAN_SHUTDOWN}"):
            raise StorageError(f"the logs in {path} could not be written to the disk")
    # Without this directory, the node would conclude that it has lost its metadata log.
    environment.files.make_directory(f"{settings.metadata_directory}/{METADATA_TOPIC}-0")
    environment.files.sync_directory(settings.metadata_directory)


async def _fill(replicas: Sequence[Log], archived: RestoredPartition) -> None:
    """Write the archived part of a partition to its empty replicas, and delete the download."""
    lineage = archived.lineage
    download = archived.download
    first_offset = archived.start_offset
    if download is not None:
        # The first batch may begin below the log start offset.
        first_offset = min(first_offset, download.first_offset)

    for log in replicas:
        if first_offset:
            log.truncate_fully_and_start_at(first_offset)
        if lineage is not None and not await log.continue_at(
            lineage.last.end_offset,
            lineage.epochs.entries(),
            lineage.snapshot,
            is_wanted=lambda: True,
        ):
            raise StorageError(
                f"{log.directory} could not be written, "
                "because another program has one of its files open"
            )

    for batches in archived.batches:
        for log in replicas:
            log.append_as_follower(batches)

    for log in replicas:
        if log.log_end_offset < archived.end_offset:  # Compaction has removed the last batches.
            log.skip_to(archived.end_offset)
        log.advance_log_start(archived.start_offset)
    if download is not None:
        download.path.unlink()
