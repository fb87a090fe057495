"""Writes delayed jobs to the partitions for their times, and creates the topics at first use."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from raftlog.base.codes import Code
from raftlog.base.grouping import grouped
from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.acls import Operation
from raftlog.base.protocol.batches import Compression, Record
from raftlog.base.system.clocks import wall_ms
from raftlog.clients.admin.queries.configs import Resource, config_values
from raftlog.clients.admin.queries.records import PartitionClient
from raftlog.clients.admin.queries.rights import lacking_rights
from raftlog.clients.admin.queries.topics import create_if_missing
from raftlog.clients.admin.share_defaults import START
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import NotAuthorized, Unreachable
from raftlog.clients.records.dead_letters.retrying import BATCH_BYTES_MAX, TOPIC_CONFIGS
from raftlog.clients.records.identity import identity_of
from raftlog.clients.records.text.record_types import Consumed
from raftlog.clients.records.waiting_jobs import WAITS_MS, WaitingJob, partition_for

from .. import logger
from ..group_setup import LaterTopics, Queue
from .first_positions import ensure_positions

CONFIGS: Final = {
    **TOPIC_CONFIGS,  # Retention can't know what is finished, so the mover deletes records.
    "message.timestamp.type": "LogAppendTime",  # So no write is refused for a worker's clock.
    "segment.ms": str(24 * 3600 * 1000),  # Only whole segments free their space.
}


class Writer:
    """Writes jobs to the waiting and due topics, for one thread.

    After a ClientError, use a new writer: the topics may have been deleted.
    """

    def __init__(self, brokers: Brokers, queue: Queue) -> None:
        self._brokers = brokers
        self._queue = queue
        self.created: set[LaterTopics] = set()  # They exist, and this user may use them.
        self._starts_at_earliest = False
        self._clients: dict[TopicPartition, PartitionClient] = {}

    def prepare(self, topics: LaterTopics) -> None:
        """Make sure that jobs can be written to these topics, and will be read from there."""
        if topics not in self.created:
            self._create_both(topics)
        if not self._starts_at_earliest:
            # Check each time, because another worker may have created the topics again.
            ensure_positions(self._brokers, self._queue.group, topics)

    def _create_both(self, topics: LaterTopics) -> None:
        if topics not in self._queue.later_topics:
            raise NotAuthorized(Code.TOPIC_AUTHORIZATION_FAILED, f"{topics.waiting} is hidden")
        configs = config_values(self._brokers, Resource("group", self._queue.group))
        self._starts_at_earliest = configs.get(START) == "earliest"
        self._create(topics.due, partitions=1)
        self._create(topics.waiting, partitions=len(WAITS_MS))
        if lacking := lacking_rights(self._brokers, topics, [Operation.READ, Operation.WRITE]):
            raise NotAuthorized(Code.TOPIC_AUTHORIZATION_FAILED, min(lacking.values()))
        self.created.add(topics)

    def _create(self, topic: str, *, partitions: int) -> None:
        brokers = self._brokers

        def require_topic() -> None:
            if not brokers.leaders([topic]):
                raise Unreachable(f"the brokers do not know the new topic {topic} yet")

        if not brokers.leaders([topic]):
            if error := create_if_missing(brokers, topic, partitions=partitions, configs=CONFIGS):
                raise error
            logger.info("created the topic %s for delayed jobs", topic)
            brokers.retry(require_topic)

    def _due_id(self, topics: LaterTopics) -> str:
        """Ask each time, because another worker may have created the topic again."""
        if (due := identity_of(self._brokers, topics.due)) is None:
            raise Unreachable(f"the brokers do not know the topic {topics.due}")
        return due.topic_id

    def write(self, topics: LaterTopics, jobs: Iterable[WaitingJob]) -> Iterator[list[int]]:
        """Write the jobs, and yield their indexes after each batch that is stored."""
        self.prepare(topics)
        now_ms = wall_ms()
        records = []
        places = []
        due_id = None
        for index, job in enumerate(jobs):
            ids = job.ids
            if ids.topic and not ids.due:
                due_id = due_id or self._due_id(topics)
                ids = ids._replace(due=due_id)
            records.append(job._replace(ids=ids).stored(now_ms=now_ms))
            if self._queue.is_early(job.due_ms, now_ms=now_ms):
                place = topics.waiting, partition_for(job.due_ms - now_ms)
            else:
                place = topics.due, 0
            places.append((place, index))
        for place, indexes in sorted(grouped(places).items()):
            key = TopicPartition(*place)
            client = self._clients.setdefault(key, PartitionClient(self._brokers, key))
            for batch in _batches(records, indexes):
                client.write([records[index] for index in batch], Compression.NONE)
                yield batch


def size_of(record: Record | Consumed) -> int:
    size_bytes = len(record.key or b"") + len(record.value or b"")
    for name, value in record.headers:
        size_bytes += len(name) + len(value or b"")
    return size_bytes


def _batches(records: list[Record], indexes: Iterable[int]) -> Iterator[list[int]]:
    batch: list[int] = []
    batch_bytes = 0
    for index in indexes:
        size_bytes = size_of(records[index])
        if batch and batch_bytes + size_bytes > BATCH_BYTES_MAX:
            yield batch
            batch = []
            batch_bytes = 0
        batch.append(index)
        batch_bytes += size_bytes
    yield batch
