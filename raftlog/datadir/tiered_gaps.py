"""Finds local records that Apache Kafka would delete without uploading them, for `migration.py`.

Kafka continues after the highest offset that was ever tiered, even if that segment was deleted
since, as when tiering was switched off.
Source: Kafka's RemoteLogLeaderEpochState.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path

from raftlog.config.node import Settings
from raftlog.config.topic import TopicConfig
from raftlog.core.archive.segments import ArchiveName
from raftlog.core.log.epochs import EpochCache
from raftlog.core.metadata.image import MetadataImage
from raftlog.datadir.stored import PartitionFiles, partitions_in
from raftlog.datadir.stored_catalog import stored_catalog
from raftlog.ids import Offset, TopicName, TopicPartition
from raftlog.storage.disk.files import OsFiles
from raftlog.storage.side_files import checkpoints
from raftlog.text.shell import shell_command


def tiered_gaps(
    directories: Sequence[str], settings: Settings, image: MetadataImage
) -> tuple[list[str], list[str]]:
    """Return the obstacles, and the notes on topics that are not known to be uploaded now.

    Raises OSError, StorageError.
    """
    obstacles = []
    notes = []
    for topic, ends in sorted(_gap_ends(directories).items()):
        where = ", ".join(
            f"{end_offset - 1} in partition {index}" for index, end_offset in sorted(ends.items())
        )
        problem = (
            f"topic {topic} has local records whose remote segments were deleted, "
            "and Kafka never uploads those again"
        )
        command = shell_command("raftlog", "offsets", "--at", "latest-tiered", names=[topic])
        remedy = f"wait until `{command}` shows at least {where}, and stop the cluster"
        config = TopicConfig.resolve(settings, image.topic_configs(topic))
        if topic not in image.topics:  # Only a controller has the configs.
            notes.append(
                f"{problem}. If the topic is tiered, now or later, Kafka deletes them. "
                f"To avoid that, start raftlog, let it tier the topic, {remedy}"
            )
        elif config.remote_storage_enable and not config.remote_log_copy_disable:
            obstacles.append(f"{problem}, but deletes them: start raftlog again, {remedy}")
        else:
            danger = "If you switch the topic's uploads on under Kafka, Kafka deletes them"
            notes.append(
                f"{problem}. {danger}. If you need tiering, start raftlog, switch it on there, "
                f"{remedy}"
            )
    return obstacles, notes


def _gap_ends(directories: Sequence[str]) -> dict[TopicName, dict[int, Offset]]:
    """Return where Kafka would continue each partition that has earlier records on this node and in
    no remote segment.
    """
    files = OsFiles()
    logs = {
        directory: [
            log for log in partitions_in(Path(directory)) if log.segments and not log.is_stray
        ]
        for directory in directories
    }
    catalog = stored_catalog(files, directories)
    topics = {
        name.topic
        for name, remote in catalog.partitions.items()
        if remote.deleted_ends or remote.mark_count
    }
    found: dict[TopicName, dict[int, Offset]] = defaultdict(dict)
    for directory, some in logs.items():
        starts = (
            checkpoints.OffsetCheckpoints(files, directory).read(checkpoints.LOG_STARTS)
            if topics
            else {}
        )
        for log in some:
            paths = (
                f"{log.path}/{checkpoints.PARTITION_METADATA}",
                f"{log.path}/{checkpoints.LEADER_EPOCHS}",
            )
            if log.topic not in topics or not all(map(files.exists, paths)):
                continue
            remote = catalog.of(
                ArchiveName(
                    log.topic,
                    checkpoints.read(files, paths[0], checkpoints.parse_partition_metadata),
                    _index(log),
                )
            )
            epochs = checkpoints.read(files, paths[1], EpochCache.from_text)
            bases = (
                int(stem)
                for segment in log.segments
                if (stem := Path(segment.path).stem).isdecimal()
            )
            start_offset = max(
                min(bases, default=0), starts.get(TopicPartition(log.topic, _index(log)), 0)
            )
            marked = filter(remote.is_marked, remote.finished)
            ends = [
                *remote.deleted_ends.items(),
                *((each.epochs[-1][0], each.end_offset) for each in marked),
            ]
            end_offset = max(
                (min(end, epochs.end_offset_for(epoch, end)[1]) for epoch, end in ends), default=0
            )
            parts = remote.parts_from(
                start_offset, epochs, end_offset=remote.end_offset_max, is_whole=True
            )
            if max((part.end_offset for part in parts), default=start_offset) < end_offset:
                found[log.topic][_index(log)] = end_offset
    return found


def _index(log: PartitionFiles) -> int:
    return int(log.name.rpartition("-")[2])
