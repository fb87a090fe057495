"""Writes the records that a share group has given up to its dead-letter topic.

Each dead letter has headers that say where the record came from, and why it was given up.

A record counts as finished only after its dead letter is written. So dead letters are written at
least once: a new leader repeats what the previous one may not have finished. A write is retried
while the topic is unavailable. A group's default topic is created for its first letter, and letters
wait while that topic refuses them. If a topic that the group has chosen refuses them, the records
are logged and still count as finished, as in Kafka.

Source: KIP-1191.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from itertools import islice
from typing import Any, Final

from raftlog.base.background import BackgroundTasks
from raftlog.base.config.node import Settings
from raftlog.base.config.topic import TopicConfig
from raftlog.base.dead_letters import NEW_TOPIC_CONFIGS
from raftlog.base.environment import Environment
from raftlog.base.errors import (
    ApiError,
    ErrorCode,
    InvalidTopic,
    NotLeaderOrFollower,
    RaftlogError,
    StoreError,
    error_for,
)
from raftlog.base.ids import NO_NODE, Offset, TopicName, TopicPartition
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.batches import Record, encode_batch
from raftlog.base.protocol.letter_headers import letter_headers
from raftlog.node.broker.cluster.broker_channels import BrokerChannels
from raftlog.node.broker.cluster.controller_channel import ControllerRequests
from raftlog.node.broker.cluster.metadata import MetadataFollower
from raftlog.node.broker.replication.replica_manager import ReplicaManager
from raftlog.node.broker.sharing.leader import SharePartitionLeader
from raftlog.node.broker.sharing.originals import NO_ORIGINAL, Originals
from raftlog.node.core.sharing.records_in_flight import DeadLetters, Range

PAUSE_MS: Final = 1_000  # After a failed attempt.
REQUEST_TIMEOUT_MS: Final = 30_000
RECORDS_MAX: Final = 500  # In one batch.
RECORDS_PER_SLICE: Final = 50  # Copied in one turn of the event loop.
BATCH_BYTES_MAX: Final = 1024 * 1024  # Only a single letter makes a batch larger.
RECORD_OVERHEAD_BYTES: Final = 100  # For a record's lengths, and the batch's header.
HEADER_OVERHEAD_BYTES: Final = 10

type _Letter = tuple[Offset, DeadLetters]
"""The offset of one record, and the range of given-up records to which it belongs."""

logger = logging.getLogger(__name__)


class DeadLetterWriter:
    """Writes the dead letters of the share partitions on this broker."""

    def __init__(
        self,
        environment: Environment,
        settings: Settings,
        *,
        replicas: ReplicaManager,
        metadata: MetadataFollower,
        controller: ControllerRequests,
    ) -> None:
        self._clock = environment.clock
        self._settings = settings
        self._replicas = replicas
        self._metadata = metadata
        self._controller = controller
        self.channels = BrokerChannels(
            environment, settings, metadata, client_id=f"raftlog-dead-letters-{settings.node_id}"
        )
        self.login = self.channels.login
        self._background = BackgroundTasks()
        # Each share partition here has one task. Its limit of records in flight bounds its list.
        self._queued: dict[SharePartitionLeader, list[DeadLetters]] = {}
        self._originals = Originals(replicas)
        self._building = asyncio.Lock()  # One batch at a time, because its originals may be large.
        # Both count records.
        self.written_count = 0
        self.failed_count = 0

    async def close(self) -> None:
        """Stop. The next leaders write what is left."""
        self._background.cancel()
        self.channels.close()
        await self._background.wait()

    def put_aside(
        self, partition: SharePartitionLeader, dead_letters: Sequence[DeadLetters]
    ) -> None:
        """Queue records for the group's dead-letter topic. They are finished after the write."""
        if partition not in self._queued:
            self._background.spawn(
                self._write_queued(partition), name=f"writing dead letters of {partition.key}"
            )
        self._queued.setdefault(partition, []).extend(dead_letters)

    async def _write_queued(self, partition: SharePartitionLeader) -> None:
        """Write the queued records, until none are left or this broker has lost the partition."""
        try:
            while queued := self._queued[partition]:
                self._queued[partition] = []
                remaining = (
                    (offset, given_up)
                    for given_up in sorted(queued)
                    for offset in range(given_up.first, given_up.end)
                )
                letters: list[_Letter] = []
                while partition.is_current:
                    letters = [*letters, *islice(remaining, RECORDS_MAX - len(letters))]
                    if not letters:
                        break
                    count = await self._write_some(partition, letters)
                    # The leadership may have changed during the write.
                    if partition.is_current:
                        for first, end in _ranges(letters[:count]):
                            partition.archive(first, end)
                    del letters[:count]
                    await asyncio.sleep(0)
        finally:
            del self._queued[partition]

    async def _write_some(self, partition: SharePartitionLeader, letters: Sequence[_Letter]) -> int:
        """Write one batch with the first letters, or log that they can't be written.

        Return how many letters are handled. That is 0 if the topic or an original record is
        unavailable, and the caller then tries again.
        """
        config = partition.config()
        topic = config.dead_letter_topic
        count = len(letters)
        try:
            await self._prepare(topic, is_default=config.has_default_topic)
            batch, count = await self._batch(partition, topic, letters)
            await self._append(topic, partition.partition.name.partition, batch)
            self.written_count += count
            partition.counts.given_up += count
            partition.counts.letter_error = ""
        except RaftlogError as error:
            if config.has_default_topic or not isinstance(error, ApiError) or error.retriable:
                if not partition.letter_error:
                    logger.warning("dead letters for topic %r have to wait: %s", topic, error)
                partition.letter_error = str(error)
                await asyncio.sleep(PAUSE_MS / 1000)
                return 0
            if partition.is_current:
                self.failed_count += count
                partition.counts.add_lost(count, wall_ms=self._clock.wall_ms())
                partition.counts.letter_error = str(error)
                logger.error(
                    "records %s of %s, which group %s has given up, "
                    "could not be written to topic %r: %s",
                    ", ".join(f"{first} to {end - 1}" for first, end in _ranges(letters[:count])),
                    partition.partition.name,
                    partition.key.group_id,
                    topic,
                    error,
                )
        partition.letter_error = ""
        return count

    async def _prepare(self, topic: TopicName, *, is_default: bool) -> None:
        """Check that the topic accepts dead letters, and create it if that is allowed.

        Raises InvalidTopic, and the errors of the controller.
        """
        settings = self._settings
        image = self._metadata.image
        prefix = settings.errors_deadletterqueue_topic_name_prefix
        if topic.startswith("__") or not topic.startswith(prefix):
            raise InvalidTopic(
                f"its name must begin with {prefix!r} (errors.deadletterqueue.topic.name.prefix), "
                "and not with '__'"
            )
        if topic in image.topics:
            config = TopicConfig.resolve(settings, image.topic_configs(topic))
            if not config.errors_deadletterqueue_group_enable:
                raise InvalidTopic(
                    "it does not take dead letters: errors.deadletterqueue.group.enable is false"
                )
            return
        if not (is_default or settings.errors_deadletterqueue_auto_create_topics_enable):
            raise InvalidTopic(
                "it does not exist, and errors.deadletterqueue.auto.create.topics.enable is false"
            )
        await self._create(topic, partition_count=1 if is_default else -1)

    async def _create(self, topic: TopicName, *, partition_count: int) -> None:
        """Create a dead-letter topic, and wait until this broker's metadata has it."""
        configs = {**NEW_TOPIC_CONFIGS, "message.timestamp.type": "CreateTime"}
        wanted = {
            "name": topic,
            "num_partitions": partition_count,
            "replication_factor": -1,
            "assignments": [],
            "configs": [{"name": name, "value": value} for name, value in configs.items()],
        }
        fields = {"topics": [wanted], "timeout": REQUEST_TIMEOUT_MS, "validate_only": False}
        answer = await self._controller.request(
            ApiKey.CREATE_TOPICS, fields, timeout_ms=REQUEST_TIMEOUT_MS
        )
        result = answer.topics[0]
        if result.error_code not in (ErrorCode.none, ErrorCode.topic_already_exists):
            raise error_for(result.error_code, result.error_message)
        await self._metadata.wait_for(
            lambda image: topic in image.topics, timeout_ms=REQUEST_TIMEOUT_MS
        )

    async def _batch(
        self, partition: SharePartitionLeader, topic: TopicName, letters: Sequence[_Letter]
    ) -> tuple[bytes, int]:
        """Return a batch with the first letters, and their number. Raises ApiError, StoreError."""
        copies = partition.config().copies_dead_letters
        topic_configs = self._metadata.image.topic_configs(topic)
        size_bytes_max = TopicConfig.resolve(self._settings, topic_configs).max_message_bytes
        records: list[Record] = []
        size_bytes = 0
        now_ms = self._clock.wall_ms()
        async with self._building:
            try:
                for offset, given_up in letters:
                    job = await self._originals.find(partition, offset) if copies else NO_ORIGINAL
                    letter = _letter(job, partition, given_up, offset)
                    if copies and _size_of(letter) > size_bytes_max:
                        logger.warning(
                            "the dead letter of %s, offset %d gets no copy of its record: "
                            "raise max.message.bytes of topic %r to at least %d",
                            partition.partition.name,
                            offset,
                            topic,
                            _size_of(letter),
                        )
                        letter = _letter(NO_ORIGINAL, partition, given_up, offset)
                    size_bytes += _size_of(letter)
                    if records and size_bytes > min(size_bytes_max, BATCH_BYTES_MAX):
                        break
                    records.append(letter._replace(offset=len(records), timestamp_ms=now_ms))
                    if len(records) % RECORDS_PER_SLICE == 0:
                        await asyncio.sleep(0)
            except StoreError:
                # Write the letters that are ready. The next batch retries the others.
                if not records:
                    raise
            finally:
                self._originals.trim()
        return encode_batch(records), len(records)

    async def _append(self, topic: TopicName, source: int, batch: bytes) -> None:
        """Append a batch to the dead-letter partition for the partition number `source`."""
        topics = self._metadata.image.topics
        partitions = topics[topic].partitions if topic in topics else {}
        if not partitions:
            raise NotLeaderOrFollower("the topic does not exist")
        name = TopicPartition(topic, source % len(partitions))
        leader = partitions[name.partition].leader
        if leader == NO_NODE:
            raise NotLeaderOrFollower(f"{name} has no leader")
        if leader == self._settings.node_id:
            appended = self._replicas.append(name, batch, acks=-1, timeout_ms=REQUEST_TIMEOUT_MS)
            if isinstance(appended, asyncio.Future):
                await appended
            return

        data: list[dict[str, Any]] = [
            {
                "name": topic,
                "topic_id": topics[topic].topic_id,
                "partition_data": [{"index": name.partition, "records": batch}],
            }
        ]
        fields = {
            "transactional_id": None,
            "acks": -1,
            "timeout": REQUEST_TIMEOUT_MS,
            "topic_data": data,
        }
        response = await self.channels.request(
            leader, ApiKey.PRODUCE, fields, timeout_ms=REQUEST_TIMEOUT_MS
        )
        result = response.responses[0].partition_responses[0]
        if result.error_code:
            raise error_for(result.error_code, result.error_message)


def _ranges(letters: Sequence[_Letter]) -> list[Range]:
    """Return the offsets of the letters, with consecutive ones merged into ranges."""
    ranges: list[Range] = []
    first = 0
    end = None
    for offset, _ in letters:
        if offset == end:
            ranges.pop()
        else:
            first = offset
        end = offset + 1
        ranges.append((first, end))
    return ranges


def _letter(
    job: Record, partition: SharePartitionLeader, given_up: DeadLetters, offset: Offset
) -> Record:
    headers = letter_headers(
        job.headers,
        origin=partition.partition.name,
        offset=offset,
        group=partition.key.group_id,
        deliveries=given_up.deliveries,
        is_rejected=given_up.is_rejected,
        failure=given_up.failure,
    )
    return job._replace(headers=headers)


def _size_of(letter: Record) -> int:
    """Return an upper bound for the size of a batch with this letter."""
    header_bytes = sum(
        HEADER_OVERHEAD_BYTES + len(name.encode()) + len(value or b"")
        for name, value in letter.headers
    )
    return RECORD_OVERHEAD_BYTES + len(letter.key or b"") + len(letter.value or b"") + header_bytes
