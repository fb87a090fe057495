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

from bisect import bisect_right, insort
from collections.abc import Callable, Iterable, Mapping, Sequence
from heapq import heapify, heapreplace
from itertools import accumulate
from operator import attrgetter
from typing import Final, NamedTuple

from raftlog.base.ids import TopicId
from raftlog.node.core.coordinators.groups.consumer.records import Partitions
from raftlog.node.core.coordinators.steps import Steps

UNIFORM: Final = "uniform"
RANGE: Final = "range"
_NO_OWNER: Final = -1

type Place = tuple[TopicId, int]  # A topic id and a partition number.
type PartitionCounts = Mapping[TopicId, int]


class AssignedMember(NamedTuple):
    """An assignor's input about one member.

    All `topics` exist. `current` is the member's last target assignment, which may include deleted
    topics.
    """

    instance_id: str | None
    topics: frozenset[TopicId]
    current: Partitions


type Assignor = Callable[
    [Mapping[str, AssignedMember], PartitionCounts], Steps[dict[str, Partitions]]
]


def assign_uniform(
    members: Mapping[str, AssignedMember], counts: PartitionCounts
) -> Steps[dict[str, Partitions]]:
    """Assign evenly, and move few partitions.

    `counts` has every topic that any member subscribes to.
    """
    subscriptions = {member.topics for member in members.values()}
    span = _Span.of(_topics(subscriptions), counts)
    yield len(span.topics)
    owned = yield from _kept(members, span)
    kept = {member_id: tuple(places) for member_id, places in owned.items()}
    if len(subscriptions) <= 1:
        yield from _balance_homogeneous(owned, span.size)
    else:
        owned = yield from _balance_heterogeneous(members, owned, span)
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
        shares[member_id] = current if is_as_before else (yield from span.grouped(places))
        yield len(current)
    return shares


def assign_range(
    members: Mapping[str, AssignedMember], counts: PartitionCounts
) -> Steps[dict[str, Partitions]]:
    """Assign a contiguous range of each topic to each member.

    The first members get one partition more if there is a remainder.
    """
    shares: dict[str, dict[TopicId, frozenset[int]]] = {member_id: {} for member_id in members}
    order = sorted(
        members, key=lambda member_id: _range_order(member_id, members[member_id].instance_id)
    )
    subscriptions = [members[member_id].topics for member_id in order]
    topics = _topics(set(subscriptions))
    by_topic = yield from _subscribers(topics, subscriptions)
    for topic_id, subscribers in zip(topics, by_topic, strict=True):
        yield len(subscribers)
        quota, extra = divmod(counts[topic_id], len(subscribers))
        start = 0
        for index, member in enumerate(subscribers):
            end = start + quota + (index < extra)
            if end > start:
                shares[order[member]][topic_id] = frozenset(range(start, end))
            start = end
    return dict(shares)


ASSIGNORS: Final[Mapping[str, Assignor]] = {UNIFORM: assign_uniform, RANGE: assign_range}


def _range_order(member_id: str, instance_id: str | None) -> tuple[bool, str]:
    return (instance_id is None, member_id if instance_id is None else instance_id)


def _topics(subscriptions: Iterable[frozenset[TopicId]]) -> list[TopicId]:
    return sorted(frozenset[TopicId]().union(*subscriptions), key=attrgetter("int"))


def _subscribers(
    topics: Sequence[TopicId], subscriptions: Sequence[frozenset[TopicId]]
) -> Steps[list[list[int]]]:
    """Return the subscribers of each topic, as ascending indexes into `subscriptions`."""
    found: dict[int, list[int]] = {topic_id.int: [] for topic_id in topics}
    for member, subscription in enumerate(subscriptions):
        for topic_id in subscription:
            found[topic_id.int].append(member)
        yield len(subscription)
    return list(found.values())


class _Span(NamedTuple):
    """Numbers all partitions of some topics consecutively. Such a number is called a "place".

    The assignor works on these numbers, because hashing topic ids would take most of its time.
    """

    topics: tuple[TopicId, ...]  # Ascending.
    starts: Sequence[int]  # The first place of each topic, and then the end of the last one.

    @classmethod
    def of(cls, topics: Sequence[TopicId], counts: PartitionCounts) -> _Span:
        starts = accumulate((counts[topic_id] for topic_id in topics), initial=0)
        return cls(tuple(topics), list(starts))

    @property
    def size(self) -> int:
        return self.starts[-1]

    def ranges(self) -> list[range]:
        """Return the places of each topic."""
        return list(map(range, self.starts, self.starts[1:], strict=False))

    def grouped(self, places: Iterable[int]) -> Steps[Partitions]:
        """Convert places back to partition numbers, grouped by topic."""
        numbers: dict[int, list[int]] = {}
        found: list[int] = []
        start = end = 0
        for place in sorted(places):
            if place >= end:
                index = bisect_right(self.starts, place) - 1
                start = self.starts[index]
                end = self.starts[index + 1]
                found = numbers[index] = []
                yield 1
            found.append(place - start)
        return {self.topics[index]: frozenset(found) for index, found in numbers.items()}


def _kept(members: Mapping[str, AssignedMember], span: _Span) -> Steps[dict[str, list[int]]]:
    """Return the places that each member can keep from its last target assignment, ascending.

    These are the partitions that still exist, in topics that the member still subscribes to.
    """
    ranges = {
        topic_id.int: places for topic_id, places in zip(span.topics, span.ranges(), strict=True)
    }
    taken = bytearray(span.size)
    kept: dict[str, list[int]] = {}
    for member_id in sorted(members):
        member = members[member_id]
        places = kept[member_id] = []
        for topic_id, numbers in member.current.items():
            yield 1
            if topic_id not in member.topics:
                continue
            topic = ranges[topic_id.int]
            for number in numbers:
                place = topic.start + number
                if place < topic.stop and not taken[place]:
                    taken[place] = True
                    places.append(place)
        places.sort()
    return kept


def _balance_homogeneous(owned: dict[str, list[int]], size: int) -> Steps[None]:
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
    for place in _free(owned, size):
        turn %= len(underloaded)
        member_id = underloaded[turn]
        owned[member_id].append(place)
        if len(owned[member_id]) == shares[member_id]:
            underloaded.pop(turn)
        else:
            turn += 1
        yield 1


def _free(owned: Mapping[str, list[int]], size: int) -> list[int]:
    taken = frozenset[int]().union(*owned.values())
    return [place for place in range(size) if place not in taken]


def _balance_heterogeneous(
    members: Mapping[str, AssignedMember], kept: Mapping[str, list[int]], span: _Span
) -> Steps[dict[str, list[int]]]:
    """Return the places of members with different subscriptions, ascending.

    First give each free partition to its least loaded subscriber. Then move partitions, topic by
    topic, until no move improves the balance.
    """
    member_ids = sorted(members)
    subscriptions = [members[member_id].topics for member_id in member_ids]
    subscribers = yield from _subscribers(span.topics, subscriptions)
    topics = list(map(_Topic, span.ranges(), subscribers, strict=True))
    balance = _Balance([kept[member_id] for member_id in member_ids], span.size)
    # Topics with few subscribers go first, because they leave the least choice.
    for topic in sorted(topics, key=lambda topic: len(topic.subscribers)):
        balance.fill(topic)
        yield len(topic.places)

    # Each move reduces the sum of the squares of the loads, so this loop ends.
    has_moved = True
    while has_moved:
        has_moved = False
        for topic in topics:
            has_moved |= yield from balance.level(topic)
            yield 1

    owned: dict[str, list[int]] = {member_id: [] for member_id in member_ids}
    for place, member in enumerate(balance.owners):
        owned[member_ids[member]].append(place)
    yield span.size
    return owned


class _Topic(NamedTuple):
    places: range
    subscribers: Sequence[int]


class _Balance:
    """The owner of each place, and the load of each member. A member is its index in id order.

    A member's rank is its load times the number of members, plus its index. So ranks sort by load
    and then by member id, and compare much faster than such pairs.
    """

    def __init__(self, kept: Sequence[Sequence[int]], size: int) -> None:
        self.owners = [_NO_OWNER] * size
        self._step = len(kept)  # What one partition adds to a rank.
        self._ranks = [len(places) * self._step + member for member, places in enumerate(kept)]
        for member, places in enumerate(kept):
            for place in places:
                self.owners[place] = member

    def fill(self, topic: _Topic) -> None:
        """Give each free partition of a topic to its least loaded subscriber."""
        free = [place for place in topic.places if self.owners[place] == _NO_OWNER]
        if not free:
            return
        ranks = self._ranks
        heap = [ranks[member] for member in topic.subscribers]
        heapify(heap)
        for place in free:
            least = self.owners[place] = heap[0] % self._step
            ranks[least] += self._step
            heapreplace(heap, ranks[least])

    def level(self, topic: _Topic) -> Steps[bool]:
        """Move a topic's partitions from its most loaded owner to its least loaded subscriber.

        Stop when their loads differ by less than two. Return True if any partition moved.
        """
        owners = self.owners[topic.places.start : topic.places.stop]
        move = self._next_move(owners, topic.subscribers) if owners else None
        if move is None:
            return False
        held: dict[int, list[int]] = {}  # The places of each owner, ascending.
        for place, member in enumerate(owners, topic.places.start):
            held.setdefault(member, []).append(place)
        while move is not None:
            most, least = move
            place = held[most].pop()
            if not held[most]:
                del held[most]
            insort(held.setdefault(least, []), place)
            self.owners[place] = least
            self._ranks[most] -= self._step
            self._ranks[least] += self._step
            move = self._next_move(held, topic.subscribers)
            yield 1
        return True

    def _next_move(
        self, owners: Iterable[int], subscribers: Iterable[int]
    ) -> tuple[int, int] | None:
        """Return the most loaded owner and the least loaded subscriber, if a move would help."""
        rank_of = self._ranks.__getitem__
        load_max, most = divmod(max(map(rank_of, owners)), self._step)
        load_min, least = divmod(min(map(rank_of, subscribers)), self._step)
        return (most, least) if load_max - load_min >= 2 else None
