"""Measures how near the source's retention is to a paused mirror. It only reads the source."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence

from raftlog.admin.queries.offsets import known_offsets
from raftlog.client.brokers import Brokers
from raftlog.client.errors import ClientError
from raftlog.client.session import Session
from raftlog.jobs.runtime.work import WorkReport
from raftlog.pipeline.positions import Position, advised_bytes
from raftlog.pipeline.problems import Cause, Problem
from raftlog.pipeline.sources import sources_of

from .options import MirrorOptions
from .reporting import limits_ms_of, shortest_retentions
from .source import SourceTopic, describe_topics


def measure_source(session: Session, options: MirrorOptions, complete_ms: int) -> WorkReport:
    """The mirror has copied all that the source had at `complete_ms`. Raises ClientError."""
    with Brokers(session) as brokers:
        topics = []
        for found in describe_topics(brokers, options.matches).values():
            if isinstance(found, ClientError):
                raise found
            topics.append(found)
        problems = tuple(_near_sizes(brokers, topics, complete_ms))
    ends_s = [(complete_ms + limit_ms) / 1000 for limit_ms in limits_ms_of(topics)]
    return WorkReport(
        retention_left_s=max(min(ends_s) - time.time(), 0) if ends_s else None,
        retentions_ms=shortest_retentions(topics),
        problems=problems,
    )


def _near_sizes(
    brokers: Brokers, topics: Sequence[SourceTopic], complete_ms: int
) -> Iterator[Problem]:
    """Estimate the positions from timestamps, because the target may be out of reach."""
    limited = (each for each in topics if each.configs.get("retention.bytes", "-1") != "-1")
    if not (keys := [key for topic in limited for key in topic.partitions]):
        return
    offsets = known_offsets(brokers, keys, complete_ms)
    positions = {key: Position(offset) for key, offset in offsets.items() if offset >= 0}
    names = {
        key.topic
        for key, source in sources_of(brokers, positions).items()
        if advised_bytes(source.offsets.stop - offsets[key], source.size_limit)
    }
    for name in sorted(names):
        detail = (
            f"{name}: the source may soon delete records that are not copied; "
            "raise its retention.bytes, or resume the mirror"
        )
        yield Problem(Cause.SOURCE_EXPIRES, name, detail)
