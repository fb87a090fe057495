"""Writes the logs of a plan into the log directories of nodes that have never run.

All replicas get the same bytes.
"""

from __future__ import annotations

import random
from collections.abc import Mapping, Sequence

from raftlog.client.progress import OnProgress
from raftlog.config.node import Settings
from raftlog.config.topic import TopicConfig
from raftlog.core.archive.catalog import SNAPSHOT_FILE, Catalog
from raftlog.environment import Environment, SystemClock
from raftlog.errors import StorageError
from raftlog.ids import (
    METADATA_TOPIC,
    NO_UUID,
    REMOTE_METADATA_TOPIC,
    LeaderEpoch,
    NodeId,
    TopicName,
    TopicPartition,
)
from raftlog.network.listener import OsNetwork
from raftlog.protocol.batches import EPOCH_END, parse_header, patch
from raftlog.restore.metadata import NewTopic
from raftlog.restore.partitions import RestoredPartition
from raftlog.restore.plan import NewLog
from raftlog.restore.workers import PARTITIONS_AT_ONCE, for_each
from raftlog.slices import at_once
from raftlog.storage.disk.files import OsFiles
from raftlog.storage.log.log import Log
from raftlog.storage.manager import LogManager
from raftlog.storage.side_files import checkpoints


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
    """Return when all is on disk.

    Appended batches get `leader_epoch`. Raises StorageError, KafkaStorageError, OSError.
    """
    managers = {settings.node_id: LogManager(environment, settings) for settings in nodes}
    configs = {name: TopicConfig.resolve(nodes[0], topic.configs) for name, topic in topics.items()}
    remote_metadata = topics.get(REMOTE_METADATA_TOPIC)
    # Its snapshot saves each broker reading that topic.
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
            numbered = (
                patch(
                    parse_header(batch).length,
                    base_offset=replicas[0].log_end_offset,
                    leader_epoch=leader_epoch,
                )
                + batch[EPOCH_END:]
            )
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
            await manager.checkpoint_high_watermarks(
                {name: log.log_end_offset for name, log in manager.logs.items()}
            )
            await manager.close()
    except BaseException:
        for manager in managers.values():
            manager.abandon()
        raise
    snapshot = at_once(catalog.to_snapshot())
    for settings in nodes:
        if remote_metadata is not None:
            environment.files.replace(f"{settings.log_dirs[0]}/{SNAPSHOT_FILE}", snapshot)
        for path in settings.log_dirs:
            if not environment.files.exists(f"{path}/{checkpoints.CLEAN_SHUTDOWN}"):
                raise StorageError(f"the logs in {path} could not be written to the disk")
        # Otherwise the node takes its log for lost.
        environment.files.make_directory(f"{settings.metadata_directory}/{METADATA_TOPIC}-0")
        environment.files.sync_directory(settings.metadata_directory)


async def _fill(replicas: Sequence[Log], archived: RestoredPartition) -> None:
    lineage = archived.lineage
    download = archived.download
    first_offset = (
        archived.start_offset
        if download is None
        else min(archived.start_offset, download.first_offset)
    )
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
            log.log_end_offset = archived.end_offset
            log.roll()
        log.advance_log_start(archived.start_offset)
    if download is not None:
        download.path.unlink()
