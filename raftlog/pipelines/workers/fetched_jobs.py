"""Turns the answer to a fetch into jobs."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.batches import HEADER_BYTES, MAGIC, MAGIC_POSITION
from raftlog.clients.admin.queries.offsets import OFFSET_MAX
from raftlog.clients.records.dead_letters.names import HEADER, POSITION_HEADER
from raftlog.clients.records.due_times import due_ms_in
from raftlog.clients.records.share_groups.acquired import (
    GAP,
    OFFSET_BYTES,
    REJECTED,
    RELEASED,
    Acquired,
    split_batches,
)
from raftlog.clients.records.text.record_types import Consumed
from raftlog.clients.records.waiting_jobs import NO_IDS, TopicIds, WaitingJob

from . import logger
from .handlers import Reject, failure_of
from .locks import Job

CACHED_BATCHES_MAX: Final = 16


@dataclass(slots=True, eq=False)
class QueueJob(Job):
    """A job of a share group. Its `attempt` includes the `earlier_attempts`."""

    source: str = ""  # The topic that it was fetched from.
    due_ms: int = 0
    earlier_attempts: int = 0  # The runs up to its last `Retry`.
    ids: TopicIds = NO_IDS

    @property
    def deliveries(self) -> int:
        """The attempts that count towards the group's limit."""
        return max(1, self.attempt - self.earlier_attempts)


class FetchedJobs:
    """Keeps the last decoded batches, because a broker may send a whole batch for each job."""

    def __init__(self, retry_topics: Collection[str], due_topics: Collection[str] = ()) -> None:
        self._due_topics = due_topics
        self._retry_topics = retry_topics
        # By the batch's header, which has its offset and its checksum.
        self._cache: dict[tuple[TopicPartition, bytes], Mapping[int, Consumed]] = {}

    def of(self, key: TopicPartition, item: Any) -> Iterator[tuple[int, QueueJob]]:
        """Yield a job for each acquired offset. One without a record needs no run."""
        batches = split_batches(bytes(item.records or b""), OFFSET_MAX)
        records: Mapping[int, Consumed] | None = None
        batch = b""
        batch_end = 0
        for acquired in sorted(item.acquired_records, key=lambda each: each.first_offset):
            attempt = acquired.delivery_count
            for offset in range(acquired.first_offset, acquired.last_offset + 1):
                if offset >= batch_end:
                    while offset >= batch_end:
                        batch, batch_end = next(batches, (b"", OFFSET_MAX))
                    records = self._decoded(key, batch)
                if records is not None and offset in records:
                    yield offset, self._job(key.topic, records[offset], attempt)
                else:
                    yield offset, QueueJob(None, attempt, RELEASED if records is None else GAP)

    def _job(self, source: str, record: Consumed, deliveries: int) -> QueueJob:
        job = QueueJob(record, deliveries, source=source)
        if source in self._due_topics:
            job.record, job.due_ms, job.earlier_attempts, _, job.ids = WaitingJob.parse(record)
            job.attempt += job.earlier_attempts
        try:
            job.due_ms = job.due_ms or due_ms_in(record.headers) or 0
        except ValueError as error:
            job.kind = REJECTED
            job.failure = failure_of(Reject(error))
            logger.error("job %s is given up without a run: %s", job, error)
        return job

    def _decoded(self, key: TopicPartition, batch: bytes) -> Mapping[int, Consumed] | None:
        """Return the records of a batch by their offsets, or None if it can't be read."""
        name = key, batch[:HEADER_BYTES]
        records = self._cache.pop(name, None)
        if records is None:
            # A message from before Kafka 0.11 begins with its last offset, not its first.
            is_current = batch[MAGIC_POSITION : MAGIC_POSITION + 1] == bytes([MAGIC])
            offset = int.from_bytes(batch[:OFFSET_BYTES]) if is_current else 0
            whole = Acquired(key, batch, [(offset, OFFSET_MAX)])
            is_retry = key.topic in self._retry_topics
            records = {
                each.offset: as_original(each) if is_retry else each for each in whole.records()
            }
            if whole.problem is not None:
                logger.error("jobs failed without a run: %s", whole.problem)
                return None
        self._cache[name] = records
        if len(self._cache) > CACHED_BATCHES_MAX:
            del self._cache[next(iter(self._cache))]
        return records


def as_original(record: Consumed) -> Consumed:
    """Give a retried job its first topic, partition and offset, and only its own headers."""
    headers = {name: value or b"" for name, value in record.headers}
    with suppress(KeyError, ValueError):
        return record._replace(
            topic=headers[f"{HEADER}topic"].decode(),
            partition=int(headers[f"{HEADER}partition"]),
            offset=int(headers[f"{HEADER}offset"]),
            headers=[
                each for each in record.headers if not each[0].startswith((HEADER, POSITION_HEADER))
            ],
        )
    return record
