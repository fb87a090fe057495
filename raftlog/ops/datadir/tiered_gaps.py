"""Finds local records that Apache Kafka would delete without uploading them, for `migration.py`.

Kafka continues after the highest offset that was ever tiered, even if that segment was deleted
since, as when tiered storage was switched off.
Source: Kafka's RemoteLogLeaderEpochState.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path

from raftlog.base.config.node import Settings
from raftlog.base.config.topic import TopicConfig
from raftlog.base.ids import Offset, TopicName, TopicPartition
from raftlog.base.text.shell import shell_command
from raftlog.node.core.archive.segments import ArchiveName, RemotePartition
from raftlog.node.core.log.epochs import EpochCache
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.storage.disk.files import OsFiles
from raftlog.node.storage.side_files import checkpoints
from raftlog.ops.datadir.stored import PartitionFiles, partitions_in
from raftlog.ops.datadir.stored_catalog import stored_catalog


def tiered_gaps(
    directories: Sequence[str], settings: Settings, image: MetadataImage
) -> tuple[list[str], list[str]]:
    """Return the obstacles and the notes for the topics that have such records.

    A topic is an obstacle if it is known to be uploading. Otherwise it gets a note.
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
    """Return the offset at which Kafka would continue to upload, for each partition with a gap.

    A partition has a gap if this node has records before that offset which no remote segment has.
    """
    files = OsFiles()
    logs = {
        directory: [log for log in partitions_in(Path(directory)) if log.segments]
        for directory in directories
    }
    catalog = stored_catalog(files, directories)
    topics = {
        name.topic
        for name, remote in catalog.partitions.items()
        if remote.deleted_ends or remote.mark_count
    }

    found: dict[TopicName, dict[int, Offset]] = defaultdict(dict)
    for directory, directory_logs in logs.items():
        starts = (
            checkpoints.OffsetCheckpoints(files, directory).read(checkpoints.LOG_STARTS)
            if topics
            else {}
        )
        for log in directory_logs:
            id_path = f"{log.path}/{checkpoints.PARTITION_METADATA}"
            epochs_path = f"{log.path}/{checkpoints.LEADER_EPOCHS}"
            if log.topic not in topics or not all(map(files.exists, (id_path, epochs_path))):
                continue
            index = _index(log)
            topic_id = checkpoints.read(files, id_path, checkpoints.parse_partition_metadata)
            remote = catalog.of(ArchiveName(log.topic, topic_id, index))
            epochs = checkpoints.read(files, epochs_path, EpochCache.from_text)

            start_offset = max(_first_offset(log), starts.get(TopicPartition(log.topic, index), 0))
            end_offset = _deleted_end(remote, epochs)
            parts = remote.parts_from(
                start_offset, epochs, end_offset=remote.end_offset_max, is_whole=True
            )
            archived_end = max((part.end_offset for part in parts), default=start_offset)
            if archived_end < end_offset:
                found[log.topic][index] = end_offset
    return found


def _first_offset(log: PartitionFiles) -> Offset:
    """Return the base offset of the log's first segment."""
    stems = (Path(segment.path).stem for segment in log.segments)
    return min((int(stem) for stem in stems if stem.isdecimal()), default=0)


def _deleted_end(remote: RemotePartition, epochs: EpochCache) -> Offset:
    """Return how far in this log the deleted and the marked remote segments reach."""
    ends = list(remote.deleted_ends.items())
    for segment in filter(remote.is_marked, remote.finished):
        last_epoch, _ = segment.epochs[-1]
        ends.append((last_epoch, segment.end_offset))

    own_ends = []
    for epoch, end_offset in ends:
        # After an unclean election, the epoch ends earlier in this log.
        _, epoch_end = epochs.end_offset_for(epoch, end_offset)
        own_ends.append(min(end_offset, epoch_end))
    return max(own_ends, default=0)


def _index(log: PartitionFiles) -> int:
    _, _, index = log.name.rpartition("-")
    return int(index)
