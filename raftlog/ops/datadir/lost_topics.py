"""Rebuilds the topics that a damaged metadata log has lost, from their partitions' directories.

The rebuilt metadata must not make a broker delete records. The topics' own settings may be lost, so
a topic without a retention setting gets unlimited retention. A topic with remote segments gets
tiered storage back.
"""

from __future__ import annotations

import contextlib
import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from raftlog.base.environment import Files
from raftlog.base.errors import StorageError
from raftlog.base.grouping import grouped
from raftlog.base.ids import (
    DIRECTORY_UNASSIGNED,
    GROUP_METADATA_TOPIC,
    METADATA_TOPIC,
    NO_NODE,
    TRANSACTION_STATE_TOPIC,
    LeaderEpoch,
    NodeId,
    TopicId,
    TopicName,
    TopicPartition,
)
from raftlog.node.core.controller import archive
from raftlog.node.core.log.checkpoint_text import parse_checkpoint
from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.quorum.repair.stored_log import with_records
from raftlog.node.storage.side_files import checkpoints
from raftlog.ops.datadir.stored_catalog import stored_catalog

_PARTITION: Final = re.compile(r"([a-zA-Z0-9._-]+)-(\d+)")
_COMPACTED: Final = (GROUP_METADATA_TOPIC, TRANSACTION_STATE_TOPIC)
# With the cluster's default retention, brokers could delete records that the lost settings kept.
_NO_RETENTION: Final = {"retention.ms": "-1", "retention.bytes": "-1"}


class StoredReplica(NamedTuple):
    """The directory of a partition on one node."""

    name: TopicPartition
    topic_id: TopicId
    node_id: NodeId
    leader_epoch: LeaderEpoch  # The last one in its log, 0 if that is not known.


class Rebuilt(NamedTuple):
    image: MetadataImage
    topics: list[TopicName]  # These topics, or some of their partitions, were lost.
    unlimited: list[TopicName]  # Their settings may be lost, so they keep all records.
    tiered: list[TopicName]  # They have remote segments, but were not tiered in the metadata.


def stored_replicas(
    files: Files, directories: Iterable[str], node_id: NodeId
) -> Iterator[StoredReplica]:
    """Yield the partitions in the log directories of a node.

    A partition whose topic id can't be read, as after a crash, is skipped.
    """
    for directory in directories:
        for match in filter(None, map(_PARTITION.fullmatch, files.list(directory))):
            path = f"{directory}/{match[0]}"
            id_path = f"{path}/{checkpoints.PARTITION_METADATA}"
            try:
                topic_id = checkpoints.read(files, id_path, checkpoints.parse_partition_metadata)
            except StorageError:
                continue
            topic, index = match.groups()
            if topic != METADATA_TOPIC:
                name = TopicPartition(topic, int(index))
                yield StoredReplica(name, topic_id, node_id, _last_epoch(files, path))


def with_remote_segments(files: Files, directories: Sequence[str]) -> set[TopicId]:
    """Return the topics that have segments in the archive, by a node's files.

    Raises StorageError.
    """
    partitions = stored_catalog(files, directories).partitions
    return {name.topic_id for name, remote in partitions.items() if remote.finished}


def _last_epoch(files: Files, path: str) -> LeaderEpoch:
    with contextlib.suppress(StorageError, ValueError):
        epochs = checkpoints.read(files, f"{path}/{checkpoints.LEADER_EPOCHS}", parse_checkpoint)
        return max((int(epoch) for epoch, _ in epochs), default=0)
    return 0


def rebuild_topics(
    image: MetadataImage,
    replicas: Iterable[StoredReplica],
    *,
    seen: Collection[NodeId],
    has_lost_snapshot: bool,
    archived: Collection[TopicId],
) -> Rebuilt:
    """Add the topics and partitions that only the disks have.

    Args:
        seen: The nodes whose disks were read.
        has_lost_snapshot: If True, any topic may have lost its cleanup policy.
        archived: The topics that have remote segments.
    """
    by_topic = grouped(
        (replica.topic_id, replica)
        for replica in replicas
        if replica.topic_id not in image.deletions
    )

    # A partition without a directory here may be on any other broker.
    elsewhere = sorted(image.brokers.keys() - set(seen)) or [min(seen)]
    records: list[r.MetadataRecord] = []
    rebuilt = set()
    created = set()
    for topic_id, found in by_topic.items():
        name = found[0].name.topic
        topic = image.topics.get(name)
        if topic is not None and topic.topic_id != topic_id and topic.topic_id in by_topic:
            # Two topics had this name, and both have directories. Keep the one in the metadata.
            continue
        known: Collection[int] = ()
        if topic is None or topic.topic_id != topic_id:
            records.append(r.TopicRecord(name=name, topic_id=topic_id))
            created.add(name)
        else:
            known = topic.partitions.keys()
        if partitions := list(_lost_partitions(found, known, elsewhere)):
            records += partitions
            rebuilt.add(name)
    image = with_records(image, records)

    # Protect the records of topics whose settings may be lost.
    without_policy = image.topics.keys() if has_lost_snapshot else created
    configs = list(_protecting(image, without_policy=without_policy))
    unlimited = {record.resource_name for record in configs} - set(_COMPACTED)
    image = with_records(image, [*configs, *_without_orphans(image)])

    # Switch tiered storage on again for the topics that have remote segments.
    tiered = [name for name in sorted(image.topics) if _has_lost_tiering(image, name, archived)]
    unlimited.update(name for name in tiered if _is_only_compacted(image, name))
    image = with_records(image, [record for name in tiered for record in _tiering_on(image, name)])
    return Rebuilt(image, sorted(rebuilt), sorted(unlimited), tiered)


def _has_lost_tiering(image: MetadataImage, name: TopicName, archived: Collection[TopicId]) -> bool:
    """True if a topic has remote segments, but is not tiered in the metadata.

    Without tiered storage, the topic would begin at its first local record. A setting that disables
    tiered storage or enables compaction proves nothing, because a lost change may have followed it.
    """
    is_tiered = image.topic_configs(name).get(archive.ENABLE, "").strip().lower() == "true"
    return image.topics[name].topic_id in archived and not is_tiered


def _is_only_compacted(image: MetadataImage, name: TopicName) -> bool:
    return image.topic_configs(name).get("cleanup.policy") == "compact"


def _tiering_on(image: MetadataImage, name: TopicName) -> Iterator[r.ConfigRecord]:
    """Yield the settings of a tiered topic, which can't be compacted."""
    wanted = {archive.ENABLE: "true", "cleanup.policy": "delete"}
    if _is_only_compacted(image, name):
        wanted |= _NO_RETENTION  # Its own retention had no effect, and must not get one now.
    for key, value in wanted.items():
        yield r.ConfigRecord(
            resource_type=r.RESOURCE_TOPIC, resource_name=name, name=key, value=value
        )


def _lost_partitions(
    found: list[StoredReplica], known: Collection[int], elsewhere: list[NodeId]
) -> Iterator[r.PartitionRecord]:
    by_index: dict[int, list[StoredReplica]] = defaultdict(list)
    for replica in found:
        by_index[replica.name.partition].append(replica)
    for index in range(max(*by_index, *known, 0) + 1):
        if index in known:
            continue
        replicas = by_index[index]
        node_ids = tuple(sorted({replica.node_id for replica in replicas}) or elsewhere)
        yield r.PartitionRecord(
            partition_id=index,
            topic_id=found[0].topic_id,
            replicas=node_ids,
            isr=node_ids,
            leader=NO_NODE,
            leader_epoch=max((replica.leader_epoch for replica in replicas), default=0),
            partition_epoch=0,
            directories=(DIRECTORY_UNASSIGNED,) * len(node_ids),
        )


def _protecting(
    image: MetadataImage, *, without_policy: Collection[TopicName]
) -> Iterator[r.ConfigRecord]:
    """Yield the settings that keep all records of each topic, except those that it has already."""
    for name in image.topics:
        wanted = dict(_NO_RETENTION)
        if name in _COMPACTED or _is_only_compacted(image, name):
            wanted = {"cleanup.policy": "compact"}
        elif name in without_policy:
            wanted["cleanup.policy"] = "delete"
        for key, value in wanted.items():
            if key not in image.topic_configs(name):
                yield r.ConfigRecord(
                    resource_type=r.RESOURCE_TOPIC, resource_name=name, name=key, value=value
                )


def _without_orphans(image: MetadataImage) -> Iterator[r.ConfigRecord]:
    """Remove the settings of topics that are gone. A new topic with such a name would get them."""
    for (kind, name), configs in image.configs.items():
        if kind == r.RESOURCE_TOPIC and name not in image.topics and name != METADATA_TOPIC:
            for key in configs:
                yield r.ConfigRecord(resource_type=kind, resource_name=name, name=key, value=None)
