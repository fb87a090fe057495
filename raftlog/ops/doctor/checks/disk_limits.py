"""PURE: the size limits that keep disks from filling.

Only the topics that grow most get a limit, and it is as large as the disks allow. A topic gets none
while a group has a backlog there. So a limit deletes no unread record, and the check `lost-records`
never objects to it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from statistics import fmean
from typing import Final, NamedTuple

from raftlog.base.grouping import grouped
from raftlog.base.text.display import duration_text, printable, size_text
from raftlog.pipelines.job_state.positions import is_near

from ..facts import Facts, Replica
from ..findings import Fix, listed, verb
from .deletions import readers, unknown_readers_text
from .disk_fixes import (
    MIB,
    Disk,
    alter_command,
    can_shrink,
    replicas_on,
    room_bytes_of,
    size_limit_of,
    wanted_bytes,
    wants_all_records,
)

DAY_S: Final = 24 * 3600.0
URGENT_S: Final = 12 * 3600.0  # A disk that will be full sooner is a problem, and not a warning.
# Pairs of a window and a horizon: the growth within the window is extrapolated up to the horizon.
# The longest window sees steady growth early, and a single import hardly moves it.
HORIZONS_S: Final = ((3600.0, URGENT_S), (DAY_S, 7 * DAY_S), (7 * DAY_S, 30 * DAY_S))
SEGMENTS_PER_LIMIT: Final = 8  # A partition exceeds its limit by up to one segment.
# Shares of the space that the limited topics could have. The other topics need no limit if they
# grow by less than the first. If those that can't get one grow by more, no limit helps.
SMALL_SHARE: Final = 1 / 4
UNLIMITED_SHARE_MAX: Final = 3 / 4
# `lost-records` advises about twice a backlog. With the same factor, no limit undoes that advice.
BACKLOG_FACTOR: Final = 2


class Limits(NamedTuple):
    """The limit for each partition of some topics, and the groups for which others get none."""

    size_bytes: Mapping[str, int]
    backlogs: Mapping[str, Collection[str]]


def plan_limits(facts: Facts, disks: Sequence[Disk]) -> Limits:
    """Return limits that suit all these disks, so that no command undoes another one."""
    backlogs: dict[str, set[str]] = {}
    while True:
        of_disks = (_limits_on(facts, disk, without=backlogs) for disk in disks)
        by_topic = grouped(item for each in of_disks for item in each.items())
        limits = {topic: min(sizes) for topic, sizes in by_topic.items()}
        found = grouped(_backlogs(facts, disks, limits))
        if not found:
            return Limits(limits, backlogs)
        backlogs |= {topic: set(groups) for topic, groups in found.items()}


def _backlogs(
    facts: Facts, disks: Sequence[Disk], limits: Mapping[str, int]
) -> Iterator[tuple[str, str]]:
    """Yield each topic and group whose unread records would be in danger under these limits."""
    deleting = {topic for topic in limits if not facts.is_tiered(topic)}
    sizes = {each.name: each.size_bytes for disk in disks for each in replicas_on(disk)}
    for one in readers(facts):
        if (topic := one.partition.topic) in deleting:
            share = min((one.end - one.committed) / max(one.end - one.start, 1), 1)
            unread_bytes = share * sizes.get(one.partition, 0)
            if is_near(behind=BACKLOG_FACTOR * unread_bytes, kept=limits[topic]):
                yield topic, one.group
    for queue in facts.queues or ():  # A backlog grows behind each record that waits for its time.
        yield from ((key.topic, queue.group) for key in queue.due_records if key.topic in deleting)


def _limits_on(facts: Facts, disk: Disk, *, without: Collection[str]) -> dict[str, int]:
    replicas = grouped((each.name.topic, each) for each in replicas_on(disk))
    sizes = {topic: sum(each.size_bytes for each in own) for topic, own in replicas.items()}
    growth = Counter({topic: sum(map(_growth_bytes, own)) for topic, own in replicas.items()})
    waiting = [
        topic
        for topic, growth_bytes in growth.most_common()
        if growth_bytes and topic not in without and can_shrink(facts, topic)
        if facts.is_tiered(topic) or not wants_all_records(facts, topic)
    ]
    room_bytes = room_bytes_of(disk) + surplus_bytes(facts, disk) - wanted_bytes(facts, disk)
    chosen: list[str] = []
    budget_bytes = room_bytes
    rest_bytes = sum(growth[topic] for topic in waiting)
    for topic in waiting:
        chosen.append(topic)
        budget_bytes += sizes[topic]
        rest_bytes -= growth[topic]
        if rest_bytes <= SMALL_SHARE * budget_bytes:
            break
    unlimited_bytes = growth.total() - sum(growth[topic] for topic in chosen)
    if unlimited_bytes >= UNLIMITED_SHARE_MAX * budget_bytes:
        return {}

    # The topics share a gain by their growth, and a loss by their size.
    gain_bytes = room_bytes - unlimited_bytes
    weights = growth if gain_bytes >= 0 else sizes
    total_weight = sum(weights[topic] for topic in chosen)
    limits = {}
    for topic in chosen:
        topic_bytes = sizes[topic] + gain_bytes * weights[topic] / total_weight
        each_bytes = topic_bytes / len(replicas[topic])
        # The segments that are there already may be larger than the new ones.
        old_bytes = fmean(map(_largest_segment_bytes, replicas[topic]))
        segment_bytes = max(each_bytes / (SEGMENTS_PER_LIMIT + 1), old_bytes, MIB)
        limits[topic] = max(int((each_bytes - segment_bytes) // MIB), 1) * MIB
    return limits


def _largest_segment_bytes(replica: Replica) -> int:
    return max((chunk.size_bytes for chunk in replica.chunks), default=0)


def _growth_bytes(replica: Replica) -> int:
    """Return the most that a forecast expects a replica to grow."""
    horizons_s = dict(HORIZONS_S)
    growths = (
        each.bytes_per_s * min(each.ends_s, horizons_s[each.window_s]) for each in replica.growth
    )
    return int(max(growths, default=0))


def surplus_bytes(facts: Facts, disk: Disk) -> int:
    """Return about how much the next retention check deletes for the size limits in force."""
    total_bytes = 0
    for each in replicas_on(disk):
        topic = each.name.topic
        limit_bytes = size_limit_of(facts, topic)
        if limit_bytes >= 0 and can_shrink(facts, topic) and not facts.is_tiered(topic):
            segment_bytes = int(facts.topic_setting(topic, "segment.bytes") or 0)
            total_bytes += max(each.size_bytes - limit_bytes - segment_bytes, 0)
    return total_bytes


def backlog_text(disk: Disk, limits: Limits) -> str:
    """Say which topics of a disk get no limit because of unread records."""
    topics = sorted({each.name.topic for each in replicas_on(disk)} & limits.backlogs.keys())
    if not topics:
        return ""
    groups = sorted({printable(group) for topic in topics for group in limits.backlogs[topic]})
    return (
        f"A limit for {listed(topics, 'topic')} would endanger records that "
        f"{listed(groups, 'group')} {verb(len(groups), 'has', 'have')} not read. Let "
        f"{verb(len(groups), 'that group', 'those groups')} catch up, or delete a group that will "
        "never run again. Then run `raftlog doctor` again."
    )


def limiting_fixes(facts: Facts, disk: Disk, limits: Limits) -> Iterator[Fix]:
    """Yield the commands that limit the growing topics of a disk."""
    for topic in _limits_on(facts, disk, without=limits.backlogs):
        limit_bytes = limits.size_bytes[topic]
        if 0 <= size_limit_of(facts, topic) <= limit_bytes:
            continue
        is_tiered = facts.is_tiered(topic)
        configs = {"local.retention.bytes" if is_tiered else "retention.bytes": limit_bytes}
        segment_bytes = max(limit_bytes // SEGMENTS_PER_LIMIT // MIB, 1) * MIB
        if segment_bytes < int(facts.topic_setting(topic, "segment.bytes") or 0):
            configs["segment.bytes"] = segment_bytes

        replicas = [each for each in replicas_on(disk) if each.name.topic == topic]
        pace = max(growth.bytes_per_s for each in replicas for growth in each.growth)
        older = "only in the archive" if is_tiered else "deleted"
        effect = (
            f"from now on, keeps {size_text(limit_bytes)} of each partition, "
            f"which is {duration_text(limit_bytes / pace)} at this pace; older records are {older}"
        )
        if at_once_bytes := sum(max(each.size_bytes - limit_bytes, 0) for each in replicas):
            effect += f", up to {size_text(at_once_bytes)} of this disk at once"
        if not is_tiered:
            effect += _readers_text(facts, topic)
        yield Fix(alter_command(topic, configs), effect)


def _readers_text(facts: Facts, topic: str) -> str:
    groups = {printable(one.group) for one in readers(facts) if one.partition.topic == topic}
    if facts.readings is None:
        return ", even if they are unread"
    text = f"; {listed(sorted(groups), 'group')} must not fall that far behind" if groups else ""
    return text + unknown_readers_text(facts)
