"""The lag of a mirror, and its warnings."""

from __future__ import annotations

import time
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Final

from raftlog.base.config.topic import keeps_every_key
from raftlog.base.ids import Offset, TopicName, TopicPartition
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, Unreachable
from raftlog.pipelines.job_state.positions import Continue, is_near
from raftlog.pipelines.job_state.problems import Cause, Problem
from raftlog.pipelines.jobs.runtime.consent import Consent
from raftlog.pipelines.jobs.runtime.failures import failure_of
from raftlog.pipelines.jobs.runtime.work import PossibleLoss, WorkReport

from .source import SourceTopic, name_open_transaction
from .topics import MirroredPartition, MirroredTopic, wall_ms

HELD_BACK_S: Final = 10.0
NAMED_MAX: Final = 3


def not_copied(text: str) -> Problem:
    return Problem(Cause.NOT_COPIED, detail=text)


def summarize(
    topics: Iterable[MirroredTopic],
    errors: Mapping[TopicName, ClientError],
    warnings: Sequence[str | Problem],
    consent: Consent,
    *,
    copied_count: int,
    keeps_offsets: bool,
) -> WorkReport:
    """Return the state of all topics. A warning that is a string needs no action.

    `errors` belong to no partition. That of the whole mirror has the key "".
    """
    topics = list(topics)
    losses = {name: each for name, each in errors.items() if isinstance(each, PossibleLoss)}
    for topic in topics:
        if (stop := topic.stop) is None:
            continue
        name = topic.source.name
        text = stop.explain(
            consent,
            source=name,
            target=topic.target_name,
            keeps_offsets=keeps_offsets,
            repeated=topic.source.partitions_to_repeat(stop),
        )
        losses[name] = PossibleLoss(text)
        if stop.can_be_accepted(keeps_offsets=keeps_offsets):
            losses[name] = consent.with_id(stop.doubt(name), losses[name])
    active = [topic for topic in topics if topic.is_active]
    partitions = [partition for topic in active for partition in topic.partitions]

    now_ms = wall_ms()
    lags = [_lag_records(partition) for partition in partitions]
    ages_s = [_lag_s(partition, now_ms) for partition in partitions]
    margins_s = [
        margin
        for each in partitions
        if (margin := _margin(each, now_ms).retention_left_s) is not None
    ]
    is_whole = not (losses or errors)  # The lag of a stopped or refused topic is unknown.
    if is_whole and set(ages_s) == {0}:  # This margin counts down if the mirror ends now.
        margins_s = [limit_ms / 1000 for limit_ms in limits_ms_of(each.source for each in active)]
    warnings = [*warnings, *(each for topic in topics for each in _warnings(topic, now_ms))]
    return WorkReport(
        retentions_ms=shortest_retentions(each.source for each in active),
        copied_count=copied_count,
        lag_records=sum(filter(None, lags)) if is_whole and None not in lags else None,
        lag_s=max(filter(None, ages_s), default=0) if is_whole and None not in ages_s else None,
        retention_left_s=min(margins_s, default=None),
        failure=_failure(errors.values(), partitions),
        problems=(
            *(loss.as_problem(name) for name, loss in losses.items()),
            *(each for each in warnings if isinstance(each, Problem)),
        ),
        notes=tuple(each for each in warnings if isinstance(each, str)),
    )


def limits_ms_of(topics: Iterable[SourceTopic]) -> list[int]:
    """Return the times after which these topics delete something."""
    return [ms for each in topics for ms in (*each.retention, each.cut_period_ms) if ms]


def shortest_retentions(topics: Iterable[SourceTopic]) -> tuple[tuple[str, int], ...]:
    pairs = ((each.name, kept_ms) for each in topics if (kept_ms := each.retention.records_ms))
    return tuple(sorted(pairs, key=lambda pair: pair[1])[:NAMED_MAX])


def _failure(
    errors: Collection[ClientError], partitions: Sequence[MirroredPartition]
) -> Problem | None:
    """Sum up all that is being retried, under the first known cause."""
    failures = [failure_of(each) for each in errors if not isinstance(each, PossibleLoss)]
    # The partitions of a topic mostly fail for one reason, and an outage hits all topics.
    failing = {each.key.topic: found for each in reversed(partitions) if (found := each.failure)}
    if any(isinstance(each, Unreachable) for each in errors):
        failing = {}
    texts = [each.detail for each in failures]
    further = {each.detail for each in failing.values()}
    texts += sorted(further - set(texts))[:NAMED_MAX]
    if len(further) > NAMED_MAX:
        texts.append(f"{len(failing)} topics fail in all")
    if not texts:
        return None
    first = min([*failures, *failing.values()], key=lambda each: each.code is Cause.ERROR)
    return replace(first, detail="; ".join(texts))


def _lag_records(partition: MirroredPartition) -> int | None:
    backlog = partition.backlog()
    return None if backlog is None else backlog.lag


def _lag_s(partition: MirroredPartition, now_ms: int) -> float | None:
    """Return how old the oldest record that is not copied can be, or None if that is unknown."""
    if _lag_records(partition) == 0 and partition.failure is None:
        return 0.0
    known_ms = max(partition.complete_ms or -1, partition.last_timestamp_ms)
    return None if known_ms < 0 else max(now_ms - known_ms, 0) / 1000


def _margin(partition: MirroredPartition, now_ms: int) -> Continue:
    """Return the time until retention may overtake a partition, if it lags."""
    if not (lag_s := _lag_s(partition, now_ms)):
        return Continue()
    verdict = partition.check(now_ms=now_ms, unread_ms=now_ms - int(lag_s * 1000))
    assert isinstance(verdict, Continue)
    return verdict


def _warnings(topic: MirroredTopic, now_ms: int) -> Iterator[str | Problem]:
    """Yield warnings whose texts stay the same while their causes last."""
    if topic.warning is not None:
        yield topic.warning
    if topic.is_active and any(_is_in_danger(partition, now_ms) for partition in topic.partitions):
        limit = "delete.retention.ms" if keeps_every_key(topic.source.configs.get) else "retention"
        if topic.source.cut_period_ms:
            limit += " and max.compaction.lag.ms"
        yield Problem(
            Cause.SOURCE_EXPIRES,
            topic.source.name,
            f"{topic.source.name}: the source may soon delete records that are not copied; "
            f"raise its {limit}, or let the mirror catch up",
        )


def _is_in_danger(partition: MirroredPartition, now_ms: int) -> bool:
    if _margin(partition, now_ms).is_retention_near:
        return True
    # Retention by size is visible only when the source's log start offset advances.
    bounds = partition.bounds
    if bounds is None or partition.offset is None or bounds.start <= partition.skip_offset:
        return False
    return is_near(behind=bounds.stable_end - partition.offset, kept=bounds.end - bounds.start)


class HeldBack:
    """Names the open transactions that hold a mirror back: it copies only committed records."""

    def __init__(self, source: Brokers) -> None:
        self.warnings: Sequence[str] = ()
        self._source = source
        # Since when each partition has had an open transaction at an offset.
        self._since_s: dict[tuple[TopicPartition, Offset], float] = {}

    def observe(self, partitions: Collection[MirroredPartition]) -> None:
        now_s = time.monotonic()
        places = [
            (each.key, each.bounds.stable_end)
            for each in partitions
            if each.bounds is not None and each.bounds.stable_end < each.bounds.end
        ]
        self._since_s = {place: self._since_s.get(place, now_s) for place in places}
        held = [place for place, since_s in self._since_s.items() if now_s - since_s >= HELD_BACK_S]
        self.warnings = [
            f"{key}: {name_open_transaction(self._source, key)} is open at offset {offset}, "
            "and the mirror waits for its end"
            for key, offset in held[:NAMED_MAX]
        ]
