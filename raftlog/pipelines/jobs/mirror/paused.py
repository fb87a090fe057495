"""Measures what a paused mirror has lost, or will soon lose. It only reads, and fences nobody."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from raftlog.base.grouping import grouped
from raftlog.base.ids import (
    MIRROR_CAUGHT_UP_CONFIG,
    MIRROR_CONFIGS,
    MIRROR_SOURCE_CONFIG,
    MIRROR_STOP_CONFIG,
    Offset,
    TopicPartition,
)
from raftlog.clients.admin.queries.offsets import known_offsets
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.session import Session
from raftlog.clients.records.identity import moves_in
from raftlog.pipelines.job_state.positions import Loss, Position, Source, advised_bytes, check
from raftlog.pipelines.job_state.problems import Cause, Problem
from raftlog.pipelines.job_state.sources import sources_of
from raftlog.pipelines.jobs.runtime.consent import summary_of
from raftlog.pipelines.jobs.runtime.work import WorkReport

from .options import MirrorOptions
from .positions import StoredPositions, TopicIds, positions_topic
from .reporting import limits_ms_of, shortest_retentions
from .same_offsets import end_offsets
from .source import (
    Bounds,
    SourceTopic,
    bounds_in,
    describe_topics,
    or_raise,
    topic_configs,
    values_of,
)
from .target_topics import existing_topics
from .targets import why_new_offsets

NOT_COMPARED: Final = "it can't read its position in the target, so it would not notice a loss"


def measure_source(
    source: Session, target: Session, options: MirrorOptions, complete_ms: int
) -> WorkReport:
    """The mirror has copied all that the source had at `complete_ms`. Raises ClientError."""
    with Brokers(source) as brokers:
        topics = []
        for found in describe_topics(brokers, options.matches).values():
            if isinstance(found, ClientError):
                raise found
            topics.append(found)
        problems = tuple(_near_sizes(brokers, topics, complete_ms))
        offsets = _copied_offsets(target, options, [each for each in topics if not each.is_purged])
        problems += tuple(_losses(brokers, options, offsets or {}))
    ends_s = [(complete_ms + limit_ms) / 1000 for limit_ms in limits_ms_of(topics)]
    return WorkReport(
        retention_left_s=max(min(ends_s) - time.time(), 0) if ends_s else None,
        retentions_ms=shortest_retentions(topics),
        problems=problems,
        notes=(NOT_COMPARED,) if offsets is None else (),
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


def _losses(
    source: Brokers, options: MirrorOptions, offsets: Mapping[TopicPartition, Offset]
) -> Iterator[Problem]:
    losses = []
    for key, bounds in bounds_in(source, offsets).items():
        if isinstance(bounds, Bounds):
            found = check(Position(offsets[key]), Source(key, range(bounds.start, bounds.end)))
            if isinstance(found, Loss):
                losses.append((options.target_name(key.topic), found.problem))
    for name, texts in grouped(losses).items():
        detail = f"{summary_of(texts)}. When it is resumed, it says how to continue"
        yield Problem(Cause.POSITION_LOST, name, detail)


def _copied_offsets(
    target: Session, options: MirrorOptions, topics: Sequence[SourceTopic]
) -> dict[TopicPartition, Offset] | None:
    """Return the positions in the topics that have begun and not stopped, or None at an error."""
    if not topics:
        return {}
    try:
        with Brokers(target) as brokers:
            read = _stored_offsets if why_new_offsets(brokers, options) else _mirror_topic_ends
            return dict(read(brokers, options, topics))
    except ClientError:
        return None


def _mirror_topic_ends(
    target: Brokers, options: MirrorOptions, topics: Sequence[SourceTopic]
) -> Iterator[tuple[TopicPartition, Offset]]:
    sources = {options.target_name(each.name): each for each in topics}
    if not (names := list(existing_topics(target, sources))):
        return
    ends = end_offsets(target, names)
    for name, configs in topic_configs(target, names, MIRROR_CONFIGS).items():
        values = values_of(or_raise(configs))
        if not values.get(MIRROR_SOURCE_CONFIG) or values.get(MIRROR_STOP_CONFIG):
            continue
        has_begun = int(values.get(MIRROR_CAUGHT_UP_CONFIG, -1)) >= 0
        if has_begun and any(sources[name].continues(move.origin) for move in moves_in(values)):
            offsets = dict(enumerate(ends[name]))  # The source may have more partitions by now.
            yield from ((key, offsets.get(key.partition, 0)) for key in sources[name].partitions)


def _stored_offsets(
    target: Brokers, options: MirrorOptions, topics: Sequence[SourceTopic]
) -> Iterator[tuple[TopicPartition, Offset]]:
    stored = StoredPositions(positions_topic(topics[0].cluster_id))
    names = [options.target_name(each.name) for each in topics]
    existing = existing_topics(target, [stored.topic, *names])
    if stored.topic not in existing:
        return
    stored.read_all(target)
    for topic, name in zip(topics, names, strict=True):
        copy = f"{topic.name}/{name}"
        claim = stored.claim(copy)
        if claim is None or claim.caught_up_ms is None or claim.stop or name not in existing:
            continue
        if claim.ids == TopicIds(topic.topic_id.hex, existing[name].topic_id.hex):
            for key in topic.partitions:
                yield key, stored.position(copy, key.partition, claim.ids).offset
