"""Sends the jobs of open dead letters to their retry topics, each once.

A transaction would not do that: by default, share groups also deliver aborted records.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import Final

import msgspec

from raftlog.base.codes import Code
from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.batches import Record
from raftlog.base.system.clocks import wall_ms
from raftlog.clients.admin.dead_letter_topics import KEEP_JOBS
from raftlog.clients.admin.queries.configs import Resource, config_values
from raftlog.clients.admin.queries.groups import SHARE, describe_group
from raftlog.clients.admin.queries.records import PartitionClient
from raftlog.clients.admin.queries.shares import set_share_offsets, share_offsets
from raftlog.clients.admin.queries.topics import create_if_missing
from raftlog.clients.admin.share_defaults import START
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, NotFound, Refused
from raftlog.clients.connection.wire import check

from ..batch_fetcher.single_fetch import UNPACKED_BYTES_MAX
from ..text.record_types import Consumed
from .letters import OpenLetters
from .names import POSITION_HEADER, retry_topic
from .originals import with_jobs

# Batches are small, because a worker fetches a whole batch to get one job.
BATCH_JOBS_MAX: Final = 100
BATCH_BYTES_MAX: Final = 100_000
# An original may have been compressed, so its own topic's limit is not enough.
# A letter counts as settled once its job is here, so time must not delete the job.
TOPIC_CONFIGS: Final = {**KEEP_JOBS, "max.message.bytes": str(UNPACKED_BYTES_MAX)}


class Retry:
    """One run of `Admin.retry_dead_letters`."""

    def __init__(self, brokers: Brokers, letters: OpenLetters) -> None:
        self._brokers = brokers
        self._letters = letters
        self.topics: set[str] = set()
        self.count = 0
        self.lost = 0

    def run(self) -> None:
        """Retry all letters. Raises ClientError."""
        remaining = iter(self._letters)
        while letters := list(islice(remaining, BATCH_JOBS_MAX)):
            jobs = list(with_jobs(self._brokers, self._letters.group, letters))
            self.lost += len(letters) - len(jobs)
            for batch in _batches(jobs):
                self._send(retry_topic(self._letters.group, batch[0].topic), batch)
            self._letters.store_position()
        self._letters.close_all()

    def _send(self, topic: str, jobs: Sequence[Consumed]) -> None:
        """Append jobs and the position after them, unless another retry has appended first."""
        letters = self._letters
        key = TopicPartition(topic, 0)
        if topic not in self.topics:
            self._prepare(key)
            self.topics.add(topic)

        letters.position.offsets |= {job.partition: job.offset + 1 for job in jobs}
        position = (POSITION_HEADER, msgspec.json.encode(letters.position))
        now_ms = wall_ms()  # Retention starts again.
        records = [
            Record(number, now_ms, job.key, job.value, tuple(job.headers))
            for number, job in enumerate(jobs)
        ]
        records[-1] = records[-1]._replace(headers=(*records[-1].headers, position))

        offset = letters.retry_ends.get(topic, 0)
        PartitionClient(self._brokers, key).write_first_at(offset, records)
        if letters.position_before(topic, offset + len(jobs)) != letters.position:
            raise ClientError(f"another retry is writing to {topic}; try again when it has ended")
        letters.retry_ends[topic] = offset + len(jobs)
        self.count += len(jobs)

    def _prepare(self, key: TopicPartition) -> None:
        """Create a retry topic, and make sure that the group will read it from its start."""
        brokers = self._brokers
        group = self._letters.group
        described = describe_group(brokers, group)
        members = described.members if described else ()
        subscribed = {topic for member in members for topic in member.subscribed or ()}
        # Jobs may wait for workers that are stopped, but not for running ones that ignore them.
        has_workers = any(retry_topic(group, topic) == key.topic for topic in subscribed)
        if has_workers and key.topic not in subscribed:
            raise ClientError(
                f"no worker of group {group} would get the jobs: start one that subscribes to "
                f"{key.topic}. With raftlog.work, allow it to read that topic, and restart it"
            )

        reset = config_values(brokers, Resource("group", group))[START]
        # An ordered worker reads a new topic from its start. If its group is gone, a start offset
        # would create a share group, which that worker can't join.
        needs_offset = described.type == SHARE if described else reset != "earliest"
        if not needs_offset:
            self._create(key.topic)
            return

        offset = share_offsets(brokers, [group], is_strict=True)[group].get(key)
        if offset is not None and offset.start is not None:
            return  # The group has read this topic before, and continues there.

        # Only an empty group accepts a start offset. A running one follows its config.
        if members and reset == "latest":
            raise ClientError(
                f"group {group} could skip the first jobs in {key.topic}: "
                f"set its {START} to earliest, or stop its workers for this retry"
            )

        self._create(key.topic)
        if not members:
            start = PartitionClient(brokers, key).offsets().start
            brokers.retry(lambda: self._set_start(key, start))

    def _set_start(self, key: TopicPartition, offset: int) -> None:
        try:
            set_share_offsets(self._brokers, self._letters.group, {key: offset})
        except NotFound as error:
            # The leader has the new topic, but the coordinator may not know it yet.
            raise Refused(Code.COORDINATOR_LOAD_IN_PROGRESS, f"{key}: {error}") from None

    def _create(self, topic: str) -> None:
        if topic in self._letters.retry_ends:
            return
        if error := create_if_missing(self._brokers, topic, partitions=1, configs=TOPIC_CONFIGS):
            check(error.code, str(error), about=f"topic {topic}")


def _batches(jobs: Iterable[Consumed]) -> Iterator[list[Consumed]]:
    """Divide jobs into batches of one topic each, and keep their order."""
    batch: list[Consumed] = []
    batch_bytes = 0
    for job in jobs:
        job_bytes = sum(
            len(part or b"") for part in (job.key, job.value, *dict(job.headers).values())
        )
        if batch and (job.topic != batch[0].topic or batch_bytes + job_bytes > BATCH_BYTES_MAX):
            yield batch
            batch = []
            batch_bytes = 0
        batch.append(job)
        batch_bytes += job_bytes
    if batch:
        yield batch
