"""Finds out how far the groups have read, and how often they rebalance."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Final

from raftlog.base.ids import (
    GROUP_METADATA_TOPIC,
    MIRROR_SOURCE_CONFIG,
    TopicPartition,
    is_waiting_topic,
)
from raftlog.base.protocol.batches import iterate_batches
from raftlog.clients.admin.queries.fetch import FetchLimits, fetch_partitions
from raftlog.clients.admin.queries.groups import (
    GROUPS_PER_REQUEST_MAX,
    SHARE,
    WITHOUT_MEMBERS,
    committed_by_group,
    describe_groups,
)
from raftlog.clients.admin.queries.log_reports import leader_reports
from raftlog.clients.admin.queries.markers import before_last_markers
from raftlog.clients.admin.queries.offsets import (
    EARLIEST,
    LATEST,
    OffsetAt,
    known_bounds,
    known_offsets,
    list_offsets,
)
from raftlog.clients.admin.queries.shares import share_offsets
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.parallel import both
from raftlog.pipelines.job_state.owners import GroupKind, Pipeline
from raftlog.pipelines.job_state.positions import (
    KEEPS_UP_MS,
    NEAR_SHARE,
    Reason,
    advised_bytes,
    is_near,
)
from raftlog.pipelines.job_state.sources import size_limits

from .checks.clients import FAR_BEHIND_MS, LATE_MS, REBALANCES_MIN, REBALANCING_MS_MIN
from .facts import Clock, Facts, Reading
from .growth import OLDEST

type _GroupPartition = tuple[str, TopicPartition]

READING_KINDS: Final[tuple[GroupKind, ...]] = ("consumer", "queue", "sink", "sql")
UNATTENDED_MS_MAX: Final = 60_000  # Shorter than this, it may be a deployment.
LATELY_MS: Final = 600_000  # Rebalances are counted over this time.
# For reading the recent records of coordinators.
FETCH_LIMITS: Final = FetchLimits(
    partition_bytes_max=256 * 1024, response_bytes_max=4 * 1024 * 1024
)


def active_groups(pipeline: Pipeline) -> list[str]:
    """Return the groups of programs that have members. Raises ClientError."""
    return [
        name
        for name, role in pipeline.groups.items()
        if role.kind != "internal" and pipeline.listed[name].state not in WITHOUT_MEMBERS
        # A user with Describe on the cluster also gets groups listed whose offsets are hidden.
        if role.reads or name in pipeline.commits
    ]


def stopped_groups(pipeline: Pipeline, *kinds: GroupKind) -> list[str]:
    """Return the groups of these kinds that have offsets, but no members. Raises ClientError.

    The groups of jobs are left out, because the check of jobs covers them.
    """
    return [
        name
        for name, role in pipeline.groups.items()
        if role.kind in kinds and role.reads and role.job is None
        if pipeline.listed[name].state in WITHOUT_MEMBERS and pipeline.can_continue(name)
    ]


def group_readings(pipeline: Pipeline, facts: Facts, *, now_ms: int) -> list[Reading]:
    """Return how far the groups have read, with or without members. Raises ClientError."""
    groups = active_groups(pipeline) + stopped_groups(pipeline, *READING_KINDS, "copy")
    types = {name: pipeline.listed[name].type for name in groups}
    return readings_of(pipeline.brokers, groups, facts, now_ms=now_ms, types=types)


def job_readings(pipeline: Pipeline, facts: Facts, *, now_ms: int) -> list[Reading]:
    """Return how far the jobs whose groups have no members have read. Raises ClientError."""
    groups = [
        name
        for name, role in pipeline.groups.items()
        if role.job is not None and role.reads and pipeline.listed[name].state in WITHOUT_MEMBERS
    ]
    types = {name: pipeline.listed[name].type for name in groups}
    return readings_of(pipeline.brokers, groups, facts, now_ms=now_ms, types=types)


def all_readings(
    pipeline: Pipeline, found: Sequence[Reading], facts: Facts, *, now_ms: int
) -> list[Reading]:
    """Add what the groups may soon lose to the result of `group_readings`. Raises ClientError."""
    stopped = set(stopped_groups(pipeline, *READING_KINDS, "copy"))
    readings = [
        one._replace(
            has_members=False,
            behind_ms=now_ms
            - pipeline.caught_up_ms.get(one.group, {}).get(one.partition.topic, now_ms),
        )
        if one.group in stopped
        else one
        for one in found
        # Until the promotion, a mirror would undo any change to the offsets that it copies.
        if pipeline.groups[one.group].kind != "copy"
        or not pipeline.mirror_config(one.partition.topic, MIRROR_SOURCE_CONFIG)
    ]

    ends = {one.partition: one.end for one in readings if one.lag > 0}
    readings = list(_with_captures(pipeline.brokers, readings, ends, facts, now_ms=now_ms))
    readings = _with_lateness(pipeline, readings, now_ms=now_ms)
    limits = size_limits(pipeline.brokers, ends, facts.topic_setting)
    behind = [one for one in readings if one.has_members and one.partition in limits]
    fresh = first_fresh(pipeline.brokers, behind, KEEPS_UP_MS, now_ms=now_ms)
    return [
        one
        if one.loss or (one.has_members and one.committed >= fresh.get(one.partition, 0))
        else one._replace(
            advised_bytes=advised_bytes(one.end - one.committed, limits.get(one.partition))
        )
        for one in readings
    ]


def _with_lateness(pipeline: Pipeline, readings: list[Reading], *, now_ms: int) -> list[Reading]:
    lagging = {
        one
        for one in readings
        if one.has_members and one.lag > 0 and pipeline.groups[one.group].kind == "consumer"
    }
    fresh = first_fresh(pipeline.brokers, lagging, LATE_MS, now_ms=now_ms)
    # A single old offset may be a transaction's marker.
    late = {one for one in lagging if one.committed + 1 < fresh.get(one.partition, 0)}
    return [one._replace(is_late=one in late) for one in readings]


def _with_captures(
    brokers: Brokers,
    readings: Sequence[Reading],
    ends: Mapping[TopicPartition, int],
    facts: Facts,
    *,
    now_ms: int,
) -> Iterator[Reading]:
    """Add the deletions that are near in the topics of captured tables. Raises ClientError."""
    near_ms = {
        key: facts.captured[key.topic].compacted_before_ms(
            max(now_ms - int(NEAR_SHARE * kept_ms), 0)
        )
        for key in ends
        if key.topic in facts.captured and (kept_ms := facts.captured[key.topic].changes_ms)
    }
    safe = first_since(brokers, near_ms, ends)
    for one in readings:
        topic = facts.captured.get(one.partition.topic)
        if topic is None or one.loss or not one.lag:
            yield one
            continue
        cut = topic.next_cut(one.partition.partition, one.committed)
        cut_ms = None
        if cut and topic.period_ms and is_near(behind=now_ms - cut.time_ms, kept=topic.period_ms):
            cut_ms = cut.time_ms + topic.period_ms
        # A capture writes in transactions, so a single old offset is a marker.
        has_old_changes = one.committed + 1 < safe.get(one.partition, 0)
        yield one._replace(cut_ms=cut_ms, is_compaction_near=has_old_changes and not one.behind_ms)


def offsets_beyond_end(pipeline: Pipeline, readings: Sequence[Reading]) -> list[Reading]:
    """Return the offsets that are beyond the end of their partition. Raises ClientError."""
    groups = {*active_groups(pipeline), *stopped_groups(pipeline, *READING_KINDS)}
    return [one for one in readings if one.group in groups and one.loss is Reason.SHORT]


def growing_backlogs(
    pipeline: Pipeline, readings: Sequence[Reading], *, now_ms: int
) -> dict[str, int]:
    """Return each stopped group's lag in the topics that still get records. Raises ClientError.

    A group is left out if its records have waited no longer than a deployment takes.
    """
    groups = set(stopped_groups(pipeline, "consumer"))
    behind = [one for one in readings if one.group in groups and one.lag > 0]
    topics = {
        one.partition.topic for one in behind if one.recent is not None and one.recent < one.end
    }
    growing = [one for one in behind if one.partition.topic in topics]
    fresh = first_fresh(pipeline.brokers, growing, UNATTENDED_MS_MAX, now_ms=now_ms)
    late = {one.group for one in growing if one.committed < fresh.get(one.partition, 0)}
    backlogs: Counter[str] = Counter()
    for one in growing:
        if one.group in late:
            backlogs[one.group] += one.lag
    return backlogs


def _positions_of(
    brokers: Brokers, groups: Sequence[str], types: Mapping[str, str | None]
) -> tuple[dict[_GroupPartition, int], dict[_GroupPartition, int | None]]:
    """Return the committed offsets of the groups, and the lags that share groups report."""
    committed: dict[_GroupPartition, int] = {}
    lags: dict[_GroupPartition, int | None] = {}
    for first in range(0, len(groups), GROUPS_PER_REQUEST_MAX):
        names = groups[first : first + GROUPS_PER_REQUEST_MAX]
        described, read = both(
            partial(describe_groups, brokers, names, types),
            partial(committed_by_group, brokers, brokers.coordinators(names)),
        )
        sharing = [name for name in names if name in described and described[name].type == SHARE]
        for group, shared in share_offsets(brokers, sharing).items():
            read[group] = {
                partition: offset.start
                for partition, offset in shared.items()
                if offset.start is not None
            }
            lags |= {(group, partition): offset.lag for partition, offset in shared.items()}

        # A group keeps the offsets of topics that it has stopped reading. Those are no lag.
        for group, offsets in read.items():
            members = described[group].members if group in described else ()
            topics = {partition.topic for member in members for partition in member.assigned}
            committed |= {
                (group, partition): offset
                for partition, offset in offsets.items()
                if not topics or partition.topic in topics
            }
    return committed, lags


def readings_of(
    brokers: Brokers,
    groups: Sequence[str],
    facts: Facts,
    *,
    now_ms: int,
    types: Mapping[str, str | None] = {},
) -> list[Reading]:
    """Return how far the groups have read their assigned topics. Raises ClientError."""
    committed, lags = _positions_of(brokers, groups, types)
    partitions = sorted({partition for _, partition in committed})
    # Ask for the ends after the commits, because both grow.
    starts, ends = known_bounds(brokers, partitions)
    committed = _past_last_markers(brokers, committed, ends)

    found = [
        Reading(group, partition, offset, starts[partition], ends[partition])
        for (group, partition), offset in committed.items()
        if partition in starts and partition in ends
    ]
    lagging = [one for one in found if one.lag > 0]
    late = sorted({one.partition for one in lagging})
    kept_ms = {
        partition: int(facts.topic_setting(partition.topic, "retention.ms") or -1)
        for partition in late
        if "delete" in (facts.topic_setting(partition.topic, "cleanup.policy") or "")
    }
    near_ms = {key: now_ms - int(NEAR_SHARE * kept) for key, kept in kept_ms.items() if kept > 0}
    recent, safe = both(
        lambda: first_fresh(brokers, lagging, FAR_BEHIND_MS, now_ms=now_ms),
        lambda: first_since(brokers, near_ms, ends),
    )

    near = {one.partition for one in lagging if one.committed < safe.get(one.partition, 0)}
    firsts = list_offsets(brokers, dict.fromkeys(near, OLDEST), retry_s=0) if near else {}
    ages_ms = {
        key: now_ms - at.timestamp_ms
        for key, at in firsts.items()
        if isinstance(at, OffsetAt) and at.offset >= 0
    }
    found = [
        one._replace(
            recent=recent.get(one.partition),
            safe=safe.get(one.partition),
            oldest_ms=ages_ms.get(one.partition, 0),
        )
        for one in found
    ]
    finished = {
        one: max(0, one.lag - lag)
        for one in found
        if (lag := lags.get((one.group, one.partition))) is not None
    }
    return [one._replace(finished=finished.get(one, 0)) for one in found]


def _past_last_markers(
    brokers: Brokers, committed: Mapping[_GroupPartition, int], ends: Mapping[TopicPartition, int]
) -> dict[_GroupPartition, int]:
    """Move each offset to its partition's end if only markers and aborted records remain."""
    positions = ((name, offset) for (_, name), offset in committed.items())
    finished = before_last_markers(brokers, positions, ends)
    return {
        (group, name): ends[name] if (name, offset) in finished else offset
        for (group, name), offset in committed.items()
    }


def first_fresh(
    brokers: Brokers, readings: Collection[Reading], age_ms: int, *, now_ms: int
) -> dict[TopicPartition, int]:
    """Return the first offset of each partition that has not waited for `age_ms`, or its end.

    The records of a back-fill have old timestamps. So if a group seems late, the leader is asked
    when they have arrived. Raises ClientError.
    """
    ends = {one.partition: one.end for one in readings}
    fresh = first_since(brokers, dict.fromkeys(ends, now_ms - age_ms), ends)
    late = {one.partition for one in readings if one.committed < fresh.get(one.partition, 0)}
    for partition, report in leader_reports(brokers, late).items():
        if (offset := report.first_arrived_within(age_ms)) is not None:
            fresh[partition] = min(fresh[partition], offset)
    return fresh


def first_since(
    brokers: Brokers, times: Mapping[TopicPartition, int], ends: Mapping[TopicPartition, int]
) -> dict[TopicPartition, int]:
    """Return each partition's first offset at or after a time, or its end if there is none.

    Raises ClientError.
    """
    found = list_offsets(brokers, times, retry_s=0) if times else {}
    return {
        partition: at.offset if at.offset >= 0 else ends[partition]
        for partition, at in found.items()
        if isinstance(at, OffsetAt)
    }


def rebalances_of(
    brokers: Brokers, groups: Sequence[str], facts: Facts, *, now_ms: Callable[[], int]
) -> dict[str, list[int]]:
    """Return the times of each group's recent rebalances, from the logs of the coordinators.

    If a group has enough for a finding, those after which it has read on are left out. They were
    deployments, or did no harm.

    The coordinators stamp these records with their own clocks. A clock that is ahead is added to
    `facts.clocks`.

    Raises ClientError.
    """
    coordinating = {
        partition.name: partition
        for partition in facts.partitions or ()
        if partition.name.topic == GROUP_METADATA_TOPIC and groups
    }
    begins = (
        list_offsets(brokers, dict.fromkeys(coordinating, now_ms() - LATELY_MS), retry_s=0)
        if coordinating
        else {}
    )
    offsets = {
        partition: at.offset
        for partition, at in begins.items()
        if isinstance(at, OffsetAt) and at.offset >= 0
    }
    times: dict[str, dict[int, int]] = {group: {} for group in groups}  # By group and generation.
    clocks: dict[str, int] = {}
    if offsets:
        # The import takes 100 ms, so it happens only if there is something to decode.
        from raftlog.ops.datadir.stored import generations_in
    logs = fetch(brokers, offsets)
    for name, data in logs.items():
        for header, batch in iterate_batches(data):
            # Take the time after the fetch. Groups continue to commit while it runs.
            ahead_ms = header.max_timestamp_ms - now_ms()
            if header.leader_epoch == coordinating[name].epoch and ahead_ms > 0:
                node = f"broker {coordinating[name].leader}"
                clocks[node] = max(clocks.get(node, 0), ahead_ms)
            for group, generation, timestamp_ms in generations_in(batch):
                if group in times:
                    times[group].setdefault(generation, timestamp_ms)
    facts.clocks = [
        *(facts.clocks or ()),
        *(Clock(node, ahead_ms) for node, ahead_ms in clocks.items()),
    ]
    rebalances = {group: sorted(found.values()) for group, found in times.items()}
    frequent = [group for group, found in rebalances.items() if len(found) >= REBALANCES_MIN]
    moves = _last_moves(logs.values()) if frequent else {}
    for group in frequent:
        since_ms = _still_since_ms(brokers, group, facts, moves, now_ms=now_ms())
        rebalances[group] = [at_ms for at_ms in rebalances[group] if at_ms > since_ms]
    return rebalances


def _last_moves(logs: Iterable[bytes]) -> dict[_GroupPartition, tuple[int, int]]:
    """Return each last offset in the coordinators' logs, and when it was first committed."""
    from raftlog.ops.datadir.stored import commits_in

    moves: dict[_GroupPartition, tuple[int, int]] = {}
    for _, batch in (each for data in logs for each in iterate_batches(data)):
        for group, partition, offset, time_ms in commits_in(batch):
            known = moves.get((group, partition))
            if known is None or known[0] != offset:
                moves[group, partition] = offset, time_ms
    return moves


def _still_since_ms(
    brokers: Brokers,
    group: str,
    facts: Facts,
    moves: Mapping[_GroupPartition, tuple[int, int]],
    *,
    now_ms: int,
) -> float:
    """Return since when a group has not moved in a partition whose records wait.

    The time is infinite if there is no such partition. Raises ClientError.
    """
    readings = [one for one in facts.readings or () if one.group == group]
    if not readings:  # It may crash before its first commit.
        return math.inf if _has_nothing_to_read(brokers, group) else 0
    for queue in facts.queues or ():
        if queue.group == group:
            # Ordered workers have named the record that these partitions wait for.
            held = {*queue.holdups, *queue.due_records}
            readings = [one for one in readings if one.partition not in held]
    lagging = [one for one in readings if one.lag > 0]
    fresh = first_fresh(brokers, lagging, REBALANCING_MS_MIN, now_ms=now_ms)
    since_ms = math.inf
    for one in readings:
        offset, moved_ms = moves.get((group, one.partition), (one.committed, 0))
        # With another offset, it has moved after the part of the log that was read.
        if offset == one.committed and one.committed < fresh.get(one.partition, 0):
            since_ms = min(since_ms, moved_ms)
    return since_ms


def _has_nothing_to_read(brokers: Brokers, group: str) -> bool:
    described = describe_groups(brokers, [group]).values()
    keys = [
        key
        for each in described
        for member in each.members
        for key in member.assigned
        if not is_waiting_topic(key.topic)
    ]
    if not keys:
        return False
    return known_offsets(brokers, keys, EARLIEST) == known_offsets(brokers, keys, LATEST)


def fetch(brokers: Brokers, offsets: Mapping[TopicPartition, int]) -> dict[TopicPartition, bytes]:
    """Return some batches of each partition, from an offset on.

    Raises ClientError if none could be read.
    """
    found = fetch_partitions(brokers, offsets, FETCH_LIMITS, retry_s=0)
    problems = [each for each in found.values() if isinstance(each, ClientError)]
    if problems and len(problems) == len(found):
        raise problems[0]
    return {key: each.data for key, each in found.items() if not isinstance(each, ClientError)}
