"""The server-side assignors of the consumer protocol (KIP-848).

An assignment depends only on the members, their subscriptions and their last targets, so every
coordinator computes the same one. Every partition of a subscribed topic goes to exactly one
subscriber.

`uniform` assigns evenly and moves few partitions. If all members have the same subscription, their
numbers of partitions differ by at most one. Otherwise no owner of a topic has two partitions more
than another subscriber of it. `range` gives each member a contiguous range of each topic, in the
order of instance ids and member ids. So topics with equally many partitions and the same
subscribers are divided in the same way.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from heapq import heapify, heapreplace
from typing import Final, NamedTuple, TypeAlias

from raftlog.core.coordinators.groups.consumer.records import Partitions
from raftlog.ids import TopicId

UNIFORM: Final = "uniform"
RANGE: Final = "range"

Place: TypeAlias = tuple[TopicId, int]  # A topic id and a partition number.
PartitionCounts: TypeAlias = Mapping[TopicId, int]


class AssignedMember(NamedTuple):
    """An assignor's input about one member.

    All `topics` exist. `current` is the member's last target assignment, which may include deleted
    topics.
    """

    instance_id: str | None
    topics: frozenset[TopicId]
    current: Partitions


Assignor: TypeAlias = Callable[
    [Mapping[str, AssignedMember], PartitionCounts], dict[str, Partitions]
]


def assign_uniform(
    members: Mapping[str, AssignedMember], counts: PartitionCounts
) -> dict[str, Partitions]:
    """Assign evenly, and move few partitions.

    `counts` has every topic that any member subscribes to.
    """
    subscriptions = {member.topics for member in members.values()}
    span = _Span.of(_topics(subscriptions), counts)
    owned = _kept(members, span)
    kept = {member_id: tuple(places) for member_id, places in owned.items()}
    if len(subscriptions) <= 1:
        _balance_homogeneous(owned, span.size)
    else:
        _balance_heterogeneous(members, owned, span)
    shares = {}
    for member_id, places in owned.items():
        current = members[member_id].current
        # Most members keep all their partitions. Grouping those by topic again would cost as much
        # as the rest of the assignment.
        is_as_before = (
            tuple(places) == kept[member_id]
            and all(current.values())
            and len(places) == sum(map(len, current.values()))
        )
        shares[member_id] = current if is_as_before else span.grouped(places)
    return shares


def assign_range(
    members: Mapping[str, AssignedMember], counts: PartitionCounts
) -> dict[str, Partitions]:
    """Assign a contiguous range of each topic to each member.

    The first members get one partition more if there is a remainder.
    """
    shares: dict[str, dict[TopicId, frozenset[int]]] = {member_id: {} for member_id in members}
    order = sorted(
        members, key=lambda member_id: _range_order(member_id, members[member_id].instance_id)
    )
    for topic_id in _topics({member.topics for member in members.values()}):
        subscribers = [member_id for member_id in order if topic_id in members[member_id].topics]
        quota, extra = divmod(counts[topic_id], len(subscribers))
        start = 0
        for index, member_id in enumerate(subscribers):
            end = start + quota + (index < extra)
            if end > start:
                shares[member_id][topic_id] = frozenset(range(start, end))
            start = end
    return dict(shares)


ASSIGNORS: Final[Mapping[str, Assignor]] = {UNIFORM: assign_uniform, RANGE: assign_range}


def _range_order(member_id: str, instance_id: str | None) -> tuple[bool, str]:
    return (instance_id is None, member_id if instance_id is None else instance_id)


def _topics(subscriptions: Iterable[frozenset[TopicId]]) -> list[TopicId]:
    return sorted(frozenset[TopicId]().union(*subscriptions))


class _Span(NamedTuple):
    """Numbers all partitions of some topics consecutively. Such a number is called a "place".

    The assignor works on these numbers, because hashing topic ids would take most of its time.
    """

    topics: tuple[TopicId, ...]  # Ascending.
    ranges: Mapping[TopicId, range]
    size: int

    @classmethod
    def of(cls, topics: Sequence[TopicId], counts: PartitionCounts) -> _Span:
        ranges = {}
        end = 0
        for topic_id in topics:
            ranges[topic_id] = range(end, end + counts[topic_id])
            end += counts[topic_id]
        return cls(tuple(topics), ranges, end)

    def grouped(self, places: Iterable[int]) -> Partitions:
        """Convert places back to partition numbers, grouped by topic."""
        numbers: dict[TopicId, set[int]] = {}
        found: set[int] = set()
        start = end = 0
        for place in sorted(places):
            if place >= end:
                topic_id = next(
                    topic_id for topic_id in self.topics if place in self.ranges[topic_id]
                )
                start = self.ranges[topic_id].start
                end = self.ranges[topic_id].stop
                found = numbers[topic_id] = set()
            found.add(place - start)
        return {topic_id: frozenset(found) for topic_id, found in numbers.items()}


def _kept(members: Mapping[str, AssignedMember], span: _Span) -> dict[str, list[int]]:
    """Return the places that each member can keep from its last target assignment.

    These are the partitions that still exist, in topics that the member still subscribes to.
    """
    taken = bytearray(span.size)
    kept: dict[str, list[int]] = {}
    for member_id in sorted(members):
        member = members[member_id]
        places = kept[member_id] = []
        for topic_id in sorted(member.current) if len(member.current) > 1 else member.current:
            if topic_id not in member.topics:
                continue
            span_of_topic = span.ranges[topic_id]
            for number in sorted(member.current[topic_id]):
                if number < len(span_of_topic) and not taken[span_of_topic.start + number]:
                    taken[span_of_topic.start + number] = True
                    places.append(span_of_topic.start + number)
    return kept


def _balance_homogeneous(owned: dict[str, list[int]], size: int) -> None:
    """Balance `owned` in place, for members that all have the same subscription.

    Each member keeps its partitions up to its share. The rest go to members below their share.
    """
    if not owned:
        return
    quota, extra = divmod(size, len(owned))
    shares = {}
    # The remainder goes first to members that already have more than the quota, so that fewer
    # partitions move.
    for member_id, kept in owned.items():
        has_extra = extra > 0 and len(kept) > quota
        extra -= has_extra
        shares[member_id] = quota + has_extra
        del kept[shares[member_id] :]
    for member_id in owned:
        if extra > 0 and shares[member_id] == quota:
            shares[member_id] += 1
            extra -= 1

    underloaded = [member_id for member_id in owned if len(owned[member_id]) < shares[member_id]]
    turn = 0
    # Deal the free partitions round robin, in the order of topics, so that each topic is spread
    # over the members.
    for place in _free(owned, range(size)):
        turn %= len(underloaded)
        member_id = underloaded[turn]
        owned[member_id].append(place)
        if len(owned[member_id]) == shares[member_id]:
            underloaded.pop(turn)
        else:
            turn += 1


def _free(owned: Mapping[str, list[int]], places: Iterable[int]) -> list[int]:
    taken = frozenset[int]().union(*owned.values())
    return [place for place in places if place not in taken]


def _balance_heterogeneous(
    members: Mapping[str, AssignedMember], owned: dict[str, list[int]], span: _Span
) -> None:
    """Balance `owned` in place, for members with different subscriptions.

    First give each free partition to its least loaded subscriber. Then move partitions, topic by
    topic, until no move improves the balance.
    """
    subscribers = {
        topic_id: [member_id for member_id in owned if topic_id in members[member_id].topics]
        for topic_id in span.topics
    }
    # Topics with few subscribers go first, because they leave the least choice.
    ordered = sorted(span.topics, key=lambda topic_id: (len(subscribers[topic_id]), topic_id))
    for topic_id in ordered:
        loads = [(len(owned[member_id]), member_id) for member_id in subscribers[topic_id]]
        heapify(loads)
        for place in _free(owned, span.ranges[topic_id]):
            load, least = loads[0]
            owned[least].append(place)
            heapreplace(loads, (load + 1, least))

    # Each move reduces the sum of the squares of the loads, so this loop ends.
    has_moved = True
    while has_moved:
        has_moved = False
        for topic_id in span.topics:
            has_moved |= _level(span.ranges[topic_id], subscribers[topic_id], owned)


def _level(topic: range, subscribers: list[str], owned: dict[str, list[int]]) -> bool:
    """Move a topic's partitions from its most loaded owner to its least loaded subscriber.

    Stop when their loads differ by less than two. Return True if any partition moved.
    """
    has_moved = False
    places = {
        member_id: [place for place in owned[member_id] if place in topic]
        for member_id in subscribers
    }
    while True:
        owners = [member_id for member_id in subscribers if places[member_id]]
        if not owners:
            return has_moved
        most = max(owners, key=lambda member_id: (len(owned[member_id]), member_id))
        least = min(subscribers, key=lambda member_id: (len(owned[member_id]), member_id))
        if len(owned[most]) - len(owned[least]) < 2:
            return has_moved
        place = max(places[most])
        for by_member in (places, owned):
            by_member[most].remove(place)
            by_member[least].append(place)
        has_moved = True
