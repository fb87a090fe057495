"""Finds the jobs of dead letters. Apache Kafka and earlier releases copy no headers into them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby
from typing import Final, NamedTuple

from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.letter_headers import job_headers
from raftlog.clients.admin.queries.topics import describe_topics
from raftlog.clients.admin.retry_topics import is_later_topic
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, NotFound

from ..batch_fetcher.single_fetch import read_windows
from ..text.record_types import Consumed
from ..waiting_jobs import WaitingJob
from .names import HEADER, POSITION_HEADER, retry_topic

ORIGIN_HEADERS: Final = tuple(HEADER + name for name in ("topic", "partition", "offset"))
WINDOW_OFFSETS: Final = 1000  # Originals that are this close are read together.
CLOCK_SKEW_MS: Final = 3_600_000  # By default, brokers accept timestamps this far in the future.


class Origin(NamedTuple):
    key: TopicPartition
    offset: int


def origin_of(letter: Consumed) -> Origin | None:
    """Return where the job of a letter was, or None if its headers do not say it."""
    topic, partition, offset = (dict(letter.headers).get(name) or b"" for name in ORIGIN_HEADERS)
    if not (topic and partition.isdigit() and offset.isdigit()):
        return None
    return Origin(TopicPartition(topic.decode(errors="replace"), int(partition)), int(offset))


def with_jobs(brokers: Brokers, group: str, letters: Sequence[Consumed]) -> Iterator[Consumed]:
    """Yield each letter with the topic, key, value and headers of its job. Raises ClientError.

    A letter is left out if it has no copy, and its original is gone.
    """
    located = [(letter, origin) for letter in letters if (origin := origin_of(letter))]
    originals = dict(_read(brokers, {origin for _, origin in located}))
    for letter, origin in located:
        job = originals.get(origin)
        if job is None or not _is_original(job, letter):
            if not _has_copy(letter):
                continue
            job = letter._replace(headers=job_headers(letter.headers))
        if is_later_topic(group, origin.key.topic):
            first = WaitingJob.parse(job).record
            if first is not job:
                job = first
                origin = Origin(TopicPartition(first.topic, first.partition), first.offset)
        headers = [header for header in job.headers if header[0] != POSITION_HEADER]
        # A job that this group has retried before keeps its first origin. In any other topic, such
        # headers belong to another job: a handler has forwarded them.
        was_retried = retry_topic(group, origin.key.topic) == origin.key.topic
        if not was_retried or origin_of(job) is None:
            headers = [header for header in headers if header[0] not in ORIGIN_HEADERS]
            values = (str(each).encode() for each in (*origin.key, origin.offset))
            headers += zip(ORIGIN_HEADERS, values, strict=True)
        yield letter._replace(topic=origin.key.topic, key=job.key, value=job.value, headers=headers)


def _has_copy(letter: Consumed) -> bool:
    return letter.key is not None or letter.value is not None or bool(job_headers(letter.headers))


def _is_original(job: Consumed, letter: Consumed) -> bool:
    """Return False if the offset has another record now, because its topic was created again."""
    if _has_copy(letter):
        headers = job_headers(letter.headers) or job.headers
        return (job.key, job.value, *job.headers) == (letter.key, letter.value, *headers)
    return (job.timestamp_ms or 0) <= (letter.timestamp_ms or 0) + CLOCK_SKEW_MS


def _read(brokers: Brokers, origins: set[Origin]) -> Iterable[tuple[Origin, Consumed]]:
    topics = describe_topics(brokers, sorted({origin.key.topic for origin in origins}))
    windows = groupby(sorted(origins), lambda each: (each.key, each.offset // WINDOW_OFFSETS))
    for (key, _), close in windows:
        topic = topics[key.topic]
        if isinstance(topic, NotFound):
            continue
        if isinstance(topic, ClientError):
            raise topic
        if key.partition >= len(topic.partitions):
            continue
        offsets = {origin.offset for origin in close}
        for record in read_windows(brokers, {key: (min(offsets), max(offsets) + 1)}):
            if record.offset in offsets:
                yield Origin(key, record.offset), record
