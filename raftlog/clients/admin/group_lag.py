"""Computes the lag of groups from their offsets and the ends of the partitions."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

from raftlog.base.grouping import grouped
from raftlog.base.ids import TopicPartition, is_waiting_topic
from raftlog.base.system.clocks import wall_ms
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError

from .group_results import GroupDescription, GroupPartition, GroupSummary, Member
from .holdups import Holdup
from .queries.groups import SHARE, Commit, commits_by_group
from .queries.markers import before_last_markers
from .queries.offsets import EARLIEST, LATEST, known_offsets
from .queries.shares import ShareOffset, share_offsets


def summaries_with_lag(brokers: Brokers, groups: Sequence[GroupSummary]) -> list[GroupSummary]:
    """Return the same groups with their lag. Raises ClientError."""
    commits = commits_by_group(
        brokers, {group.name: group.coordinator for group in groups if group.type != SHARE}
    )
    errors: dict[str, ClientError] = {}  # The share groups that lack some partitions.
    shared = share_offsets(
        brokers, [group.name for group in groups if group.type == SHARE], errors=errors
    )
    committed = {name: _offsets(each) for name, each in commits.items()}
    bounds = Bounds(brokers, committed.values())
    found = []
    for group in groups:
        offsets = committed.get(group.name, {})
        waiting = waiting_records(commits.get(group.name, {}))
        pairs = [
            (0, 0) if key in waiting else bounds.lags(key, offsets.get(key))
            for key in bounds.partitions_of(offsets)
        ]
        pairs += [(offset.lag, offset.lag) for offset in shared.get(group.name, {}).values()]
        if group.name in errors:
            pairs.append((None, None))
        found.append(with_lag(group, pairs))
    return found


def with_lag(group: GroupSummary, pairs: Sequence[tuple[int | None, int | None]]) -> GroupSummary:
    """Return the group with the sums of `pairs`, the lag and the largest lag of each partition."""
    lags = [lag for lag, _ in pairs if lag is not None]
    largest = [most for _, most in pairs if most is not None]
    return replace(
        group,
        lag=sum(lags) if lags else None,
        lag_max=sum(largest) if largest else None,
        is_lag_complete=len(lags) == len(pairs),
        is_lag_bounded=len(largest) == len(pairs),
    )


def with_partitions(
    brokers: Brokers,
    groups: Iterable[GroupDescription],
    commits: Mapping[str, Mapping[TopicPartition, Commit]],
) -> dict[str, GroupDescription]:
    """Return the groups with their position in each partition of the topics that they read.

    A group reads a topic if it has committed an offset there, or if a member has one of its
    partitions. For share groups, use `with_share_partitions`. Raises ClientError.
    """
    owners = [(group, _members_by_partition(group)) for group in groups]
    read = {
        group.name: {**dict.fromkeys(owned), **_offsets(commits[group.name])}
        for group, owned in owners
    }
    bounds = Bounds(brokers, read.values())
    found = {}
    for group, owned in owners:
        offsets = read[group.name]
        waiting = waiting_records(commits[group.name])
        partitions = (
            GroupPartition(
                *key,
                offsets.get(key),
                bounds.ends.get(key),
                *((0, 0) if key in waiting else bounds.lags(key, offsets.get(key))),
                owned.get(key, ())[-1:],
            )
            for key in bounds.partitions_of(offsets)
        )
        count = sum(bounds.lags(key, offsets[key])[0] or 0 for key in waiting)
        found[group.name] = replace(group, partitions=tuple(partitions), waiting=count)
    return found


def waiting_records(
    commits: Mapping[TopicPartition, Commit],
) -> dict[TopicPartition, tuple[int, int]]:
    """Return the offset and the due time of each record for which an ordered worker waits.

    Neither such a record nor those behind it are lag.
    """
    return {
        key: (commit.offset, holdup.due_ms)
        for key, commit in commits.items()
        if (holdup := Holdup.parse(commit.metadata)) and holdup.due_ms > wall_ms()
    }


def _offsets(commits: Mapping[TopicPartition, Commit]) -> dict[TopicPartition, int]:
    return {key: commit.offset for key, commit in commits.items()}


def with_share_partitions(
    brokers: Brokers, groups: Sequence[GroupDescription]
) -> dict[str, GroupDescription]:
    """Return share groups with their position in each partition that they read, or will read.

    Raises ClientError.
    """
    offsets = share_offsets(brokers, [group.name for group in groups], with_waiting=True)
    readers = {
        group.name: {**dict.fromkeys(offsets[group.name], ()), **_members_by_partition(group)}
        for group in groups
    }
    keys = sorted({key for each in readers.values() for key in each})
    firsts = known_offsets(brokers, keys, EARLIEST)
    ends = known_offsets(brokers, keys, LATEST)

    def position(name: str, key: TopicPartition) -> GroupPartition:
        # Brokers before Kafka 4.2 do not report the lag.
        committed, lag, _ = offsets[name].get(key, ShareOffset(None, None))
        start = firsts.get(key) if committed is None else committed
        end = ends.get(key)
        unfinished_max = None if end is None or start is None else max(0, end - start)
        return GroupPartition(
            *key, committed, end, lag, unfinished_max if lag is None else lag, readers[name][key]
        )

    def described(group: GroupDescription) -> GroupDescription:
        found = [position(group.name, key) for key in sorted(readers[group.name])]
        return replace(
            group,
            partitions=tuple(each for each in found if not is_waiting_topic(each.topic)),
            waiting=sum(each.lag_max or 0 for each in found if is_waiting_topic(each.topic)),
        )

    return {group.name: described(group) for group in groups}


def _members_by_partition(group: GroupDescription) -> dict[TopicPartition, tuple[Member, ...]]:
    found: dict[TopicPartition, tuple[Member, ...]] = {}
    for member in group.members:
        for key in member.assigned:
            found[key] = (*found.get(key, ()), member)
    return found


class Bounds:
    """The start and the end of each partition of the topics that some groups read.

    A topic may have been deleted.
    """

    def __init__(
        self, brokers: Brokers, committed: Iterable[Mapping[TopicPartition, int | None]]
    ) -> None:
        """Ask the cluster. `committed` has the offsets of each group. Raises ClientError."""
        offsets = list(committed)
        known = {key for each in offsets for key in each}
        leaders = brokers.leaders({key.topic for key in known})
        keys = sorted({*known, *leaders})
        self._by_topic = grouped((key.topic, key) for key in keys)
        self.ends = known_offsets(brokers, keys, LATEST, leaders=leaders)
        # The lag depends on the start only where a group has committed nothing.
        unread = {
            key for each in offsets for key in self.partitions_of(each) if each.get(key) is None
        }
        self._starts = known_offsets(brokers, sorted(unread), EARLIEST, leaders=leaders)
        positions = {(key, at) for each in offsets for key, at in each.items() if at is not None}
        self._finished = before_last_markers(brokers, positions, self.ends, leaders=leaders)

    def partitions_of(self, some: Iterable[TopicPartition]) -> list[TopicPartition]:
        """Return all partitions of the topics of some partitions, sorted."""
        return [
            key for topic in sorted({each.topic for each in some}) for key in self._by_topic[topic]
        ]

    def lags(self, key: TopicPartition, committed: int | None) -> tuple[int | None, int | None]:
        """Return the lag, and the largest possible lag. Each is None if it is not known."""
        start = self._starts.get(key) if committed is None else committed
        end = self.ends.get(key)
        if start is None or end is None or start > end:
            return None, None
        if (key, committed) in self._finished:
            return 0, 0
        lag_max = end - start
        # Without a committed offset, the lag depends on where the group will start.
        is_known = committed is not None or start == end
        return (lag_max if is_known else None), lag_max
