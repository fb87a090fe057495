"""How a queue stores its delayed jobs. Clusters keep this form: never change it.

The waiting topic has a partition for each of WAITS_MS. A job is written to the longest wait that
ends before it is due. After that wait, it moves to a shorter one, and at last to the due topic.
The waits in a partition end in the order of its offsets, so only its first job has to be watched.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from typing import Final, NamedTuple

from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.batches import Record
from raftlog.clients.admin.queries.offsets import bounds_of
from raftlog.clients.admin.queries.shares import ShareOffset, share_offsets
from raftlog.clients.admin.retry_topics import is_later_topic
from raftlog.clients.connection.brokers import Brokers

from .batch_fetcher.single_fetch import read_windows
from .text.record_types import Consumed

# The longest is about a week.
WAITS_MS: Final[tuple[int, ...]] = tuple(400 * 3**number for number in range(14))
SKEW_MS_MAX: Final = 1000
# The last header of a stored job:
# `VERSION WRITTEN_MS DUE_MS ATTEMPTS TIMESTAMP_MS PARTITION OFFSET TOPIC`.
# VERSION is `1`, or `2:TOPIC_ID:DUE_TOPIC_ID`. Workers of 0.6.0 ignore it, but allow no more words.
WAITING_HEADER: Final = "__raftlog.waiting"


class TopicIds(NamedTuple):
    """The ids of a job's topic and of its due topic when it was first stored, in hexadecimal."""

    topic: str = ""
    due: str = ""


NO_IDS: Final = TopicIds()


class WaitingJob(NamedTuple):
    """A job as its handler sees it, its time, and how often it has run."""

    record: Consumed
    due_ms: int = 0
    attempts: int = 0
    written_ms: int = 0  # The timestamp of the stored record may come from another clock.
    ids: TopicIds = NO_IDS

    @classmethod
    def parse(cls, stored: Consumed) -> WaitingJob:
        """Read a record of a waiting or due topic. One without the header is due as it is."""
        if stored.headers and stored.headers[-1][0] == WAITING_HEADER:
            *headers, (_, text) = stored.headers
            with suppress(ValueError):
                version, *numbers, topic = (text or b"").decode().split()
                written_ms, due_ms, attempts, time_ms, partition, offset = map(int, numbers)
                job = Consumed(topic, partition, offset, time_ms, stored.key, stored.value, headers)
                ids = TopicIds(*version.split(":")[1:3])
                return cls(job, due_ms, attempts, written_ms, ids)
        return cls(stored)

    def stored(self, *, now_ms: int) -> Record:
        job = self.record
        time_ms = -1 if job.timestamp_ms is None else job.timestamp_ms
        origin = f"{time_ms} {job.partition} {job.offset} {job.topic}"
        version = f"2:{self.ids.topic}:{self.ids.due}" if all(self.ids) else "1"
        text = f"{version} {now_ms} {self.due_ms} {self.attempts} {origin}"
        headers = (*job.headers, (WAITING_HEADER, text.encode()))
        return Record(0, now_ms, job.key, job.value, headers)


def partition_for(left_ms: int) -> int:
    """Return the partition of the waiting topic for a job that is due after this time."""
    return max(0, bisect_right(WAITS_MS, left_ms) - 1)


def wait_end_ms(stored: Consumed, *, now_ms: int) -> int:
    """Return when a record of a waiting topic has to move on."""
    job = WaitingJob.parse(stored)
    if job.written_ms > now_ms + SKEW_MS_MAX:
        return now_ms  # Its writer's clock is ahead, so it would hold up the jobs behind it.
    wait_ms = WAITS_MS[min(stored.partition, len(WAITS_MS) - 1)]
    return min(job.written_ms + wait_ms, job.due_ms)


class Unfinished(NamedTuple):
    """The offsets of a partition from a group's position on.

    On Apache Kafka, the first of them may be finished. `job_count` leaves those out.
    """

    start: int
    end: int
    job_count: int
    is_unsettled: bool  # The position is missing, or outside the log. A share fetch sets it.
    deleted_count: int  # Jobs that were deleted unfinished. That share fetch also resets this.


def unfinished_in(
    brokers: Brokers, group: str, topics: Collection[str]
) -> dict[TopicPartition, Unfinished]:
    """Return what is left in each partition of the topics that exist. Raises ClientError."""
    keys = list(brokers.leaders(topics)) if topics else []
    if not keys:
        return {}
    # Only a lag from after these ends proves that all jobs before them are finished.
    bounds = bounds_of(brokers, keys, is_committed=False)
    positions = share_offsets(brokers, [group], with_waiting=True)[group]
    found = {}
    for key, (first, end) in bounds.items():
        at = positions.get(key, ShareOffset(None, None))
        start = end if at.lag == 0 else min(max(first, at.start or 0), end)
        count = end - start if at.lag is None else min(at.lag, end - start)
        is_unsettled = count > 0 if at.start is None else at.start > end
        deleted = first - (at.start or 0)
        if at.lag is not None:
            deleted = min(deleted, at.lag - (end - first))
        found[key] = Unfinished(start, end, count, is_unsettled or deleted > 0, max(0, deleted))
    return found


def later_topics_in(brokers: Brokers, group: str) -> list[str]:
    """Return the waiting and due topics that a group has. Raises ClientError."""
    return sorted({key.topic for key in brokers.leaders() if is_later_topic(group, key.topic)})


def first_records(brokers: Brokers, offsets: Mapping[TopicPartition, int]) -> Iterator[Consumed]:
    """Yield the record at each of these offsets, if there is one. Raises ClientError."""
    if offsets:
        yield from read_windows(brokers, {key: (at, at + 1) for key, at in offsets.items()})
