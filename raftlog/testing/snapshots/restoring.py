"""Loads the topics of a snapshot into a running cluster.

A topic appears in the metadata only when all its replicas hold all its records. The steps are:

1. Plan the topics as the controller would, without committing the plan.
2. Write the log of each replica directly on its node, and checkpoint its high watermark.
3. Commit the plan. The nodes then use the logs that they already have.
4. Commit the offsets of the groups.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Final

from msgspec.structs import replace

from raftlog.base.config.topic import KEYS, TopicConfig
from raftlog.base.errors import (
    CoordinatorLoadInProgress,
    CoordinatorNotAvailable,
    NotCoordinator,
    error_for,
)
from raftlog.base.ids import NO_LEADER_EPOCH, NO_NODE, ProducerId, TopicPartition
from raftlog.base.protocol.batches import HEADER_BYTES, build_batch, iterate_batches
from raftlog.base.protocol.compression import Compression
from raftlog.base.protocol.messages import Fields
from raftlog.base.slices import at_once
from raftlog.node.core.controller.topics import decide_create_topics
from raftlog.node.core.coordinators.groups.offsets import CommitRequest, TopicOffset
from raftlog.node.core.decision import Decision
from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.server.node import Node
from raftlog.node.storage.disk import locked_files
from raftlog.testing.resetting import change_metadata
from raftlog.testing.snapshots.copying import ClusterCopy, PartitionCopy

REPLICAS_MAX: Final = 3
APPENDED_BYTES: Final = 128 * 1024  # About this much is appended in one turn of the event loop.
RETRY_PAUSE_MS: Final = 2
TIERED_STORAGE_PREFIXES: Final = ("remote.", "local.retention.")
MIN_IN_SYNC: Final = "min.insync.replicas"


async def restore(nodes: Sequence[Node], copy: ClusterCopy) -> None:
    """Create the topics of a snapshot with their records, and commit the offsets.

    Raises ApiError if a topic exists already.
    """
    image = max((node.image for node in nodes), key=lambda image: image.offset)
    records = _plan_topics(nodes, image, copy)
    names = {
        record.topic_id: record.name for record in records if isinstance(record, r.TopicRecord)
    }

    producers: dict[ProducerId, ProducerId] = {}  # The new id for each id in the snapshot.
    for index, record in enumerate(records):
        if isinstance(record, r.PartitionRecord):
            name = TopicPartition(names[record.topic_id], record.partition_id)
            records[index] = await _write_replicas(
                nodes, copy, name, record, producers, image.next_producer_id
            )
    next_id = image.next_producer_id + len(producers)

    def decide(newest: MetadataImage) -> Decision[r.MetadataRecord, None]:
        """Create the topics, and reserve the producer ids that their batches use.

        The next producer id never decreases: a broker may have reserved ids meanwhile.
        """
        if names.keys() <= newest.topic_names.keys():
            # The controller was replaced, but its decision has taken effect.
            return Decision([], None)
        reserved_ids = r.ProducerIdsRecord(
            broker_id=NO_NODE,
            broker_epoch=-1,
            next_producer_id=max(next_id, newest.next_producer_id),
        )
        return Decision([*records, reserved_ids], None)

    await _checkpoint_high_watermarks(nodes, copy)
    await change_metadata(nodes, decide)
    await asyncio.gather(
        *(node.broker.replicas.wait_until_created() for node in nodes if node.broker is not None)
    )
    await asyncio.gather(
        *(_commit(nodes, group_id, offsets) for group_id, offsets in copy.offsets.items())
    )


def _plan_topics(
    nodes: Sequence[Node], image: MetadataImage, copy: ClusterCopy
) -> list[r.MetadataRecord]:
    """Return the metadata records that would create the topics. Raises ApiError."""
    replicas = min(REPLICAS_MAX, len(nodes))
    has_archive = bool(nodes[0].settings.archive_url)
    request = Fields(
        topics=[
            _creatable_topic(name, copy, replicas=replicas, has_archive=has_archive)
            for name in copy.topics
        ],
        validate_only=False,
    )
    decision = at_once(
        decide_create_topics(image, request, settings=nodes[0].settings, rng=random.Random())
    )
    for result in decision.reply["topics"]:
        if result["error_code"]:
            raise error_for(result["error_code"], result["error_message"])
    return list(decision.records)


async def _write_replicas(
    nodes: Sequence[Node],
    copy: ClusterCopy,
    name: TopicPartition,
    record: r.PartitionRecord,
    producers: dict[ProducerId, ProducerId],
    first_id: ProducerId,
) -> r.PartitionRecord:
    """Write a partition's log on each of its replicas.

    Return `record` with a leader epoch above those of the written batches.
    """
    topic = copy.topics[name.topic]
    partition = topic.partitions[name.partition]
    chunks = list(_chunks(partition.batches, producers, first_id))
    for node in nodes:
        if node.node_id in record.replicas:
            config = TopicConfig.resolve(node.settings, topic.configs)
            await _write_log(node, name, record, config, partition, chunks)
    last_epoch = max((epoch for epoch, _ in chunks), default=NO_LEADER_EPOCH)
    return replace(record, leader_epoch=last_epoch + 1)


async def _checkpoint_high_watermarks(nodes: Sequence[Node], copy: ClusterCopy) -> None:
    """Mark all written records as committed, so that they are readable once there is a leader."""
    for node in nodes:
        assert node.logs is not None
        ends = {
            name: log.log_end_offset
            for name, log in node.logs.logs.items()
            if name.topic in copy.topics
        }
        await node.logs.checkpoint_high_watermarks(ends)


def _creatable_topic(name: str, copy: ClusterCopy, *, replicas: int, has_archive: bool) -> Fields:
    """Return a topic of a CreateTopics request.

    Configs that only other releases or vendors know are left out. So are those of tiered storage,
    unless the cluster has an archive.
    """
    topic = copy.topics[name]
    configs = {
        key: value
        for key, value in topic.configs.items()
        if key in KEYS and (has_archive or not key.startswith(TIERED_STORAGE_PREFIXES))
    }
    if int(configs.get(MIN_IN_SYNC, 1)) > replicas:
        configs[MIN_IN_SYNC] = str(replicas)
    listed = [Fields(name=key, value=value) for key, value in configs.items()]
    return Fields(
        name=name,
        num_partitions=len(topic.partitions),
        replication_factor=replicas,
        assignments=[],
        configs=listed,
    )


def _chunks(
    batches: bytes, producers: dict[ProducerId, ProducerId], first_id: ProducerId
) -> Iterator[tuple[int, bytes]]:
    """Yield the batches in chunks, each with its last leader epoch.

    Idempotent producers get new ids from `first_id` on, which are added to `producers`. Otherwise a
    producer of this cluster could have the same id and sequence numbers, and its records would be
    dropped as duplicates.
    """
    chunk = bytearray()
    epoch = NO_LEADER_EPOCH
    for header, batch in iterate_batches(batches):
        epoch = header.leader_epoch
        if header.producer_id >= 0:
            new_id = producers.setdefault(header.producer_id, first_id + len(producers))
            chunk += build_batch(
                header._replace(producer_id=new_id),
                bytes(batch[HEADER_BYTES:]),
                compression=Compression(header.compression),
            )
        else:
            chunk += batch
        if len(chunk) >= APPENDED_BYTES:
            yield epoch, bytes(chunk)
            chunk.clear()
    if chunk:
        yield epoch, bytes(chunk)


async def _write_log(
    node: Node,
    name: TopicPartition,
    record: r.PartitionRecord,
    config: TopicConfig,
    partition: PartitionCopy,
    chunks: Sequence[tuple[int, bytes]],
) -> None:
    """Create the log of a replica. The node will use it when it learns of the topic."""
    assert node.logs is not None
    # A topic of the same name may have just been deleted. Wait until its log is gone.
    await locked_files.retry(partial(node.logs.is_vacant, name))
    log = node.logs.create(name, record.topic_id, config)
    first_offset = next(
        (header.base_offset for header, _ in iterate_batches(partition.batches)),
        partition.start_offset,
    )
    if first_offset:
        log.truncate_fully_and_start_at(first_offset)
    for _, chunk in chunks:
        log.append_as_follower(chunk)
        await asyncio.sleep(0)
    log.advance_log_start(partition.start_offset)


async def _commit(nodes: Sequence[Node], group_id: str, offsets: Sequence[TopicOffset]) -> None:
    """Commit the offsets of a group, as a consumer that is not a member."""
    request = CommitRequest(member_id="", group_instance_id=None, generation=-1, offsets=offsets)
    brokers = [node.broker for node in nodes if node.broker is not None]
    while True:
        for broker in brokers:
            try:
                # Creates the internal topic.
                await broker.coordinators.find(
                    group_id, nodes[0].settings.inter_broker_listener_name
                )
                await broker.coordinators.decide(
                    group_id, lambda shard, context: shard.commit(group_id, request, context)
                )
                return
            except NotCoordinator, CoordinatorLoadInProgress, CoordinatorNotAvailable:
                continue
        await asyncio.sleep(RETRY_PAUSE_MS / 1000)
