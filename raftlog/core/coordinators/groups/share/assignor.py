"""The assignor of share groups, Kafka's `simple`: partitions are shared, so that every member has
something to read.

With more members than partitions, each partition has about equally many members. Otherwise each
partition has one. Members keep what they have where that is even enough.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Mapping, Sequence
from functools import partial
from heapq import heapify, heappop, heappush
from itertools import accumulate, groupby, islice
from typing import Final

from raftlog.core.coordinators.groups.consumer.records import Partitions
from raftlog.ids import TopicId

SIMPLE: Final = "simple"


def assign_simple(
    subscriptions: Mapping[str, frozenset[TopicId]],
    current: Mapping[str, Partitions],
    assignable: Partitions,
) -> dict[str, Partitions]:
    """Return the partitions of each member.

    `assignable` has the partitions that can be read; `current` is the last assignment.

    If members have different subscriptions, each topic is shared among its subscribers for itself.
    """
    if len(set(subscriptions.values())) <= 1:
        topics = next(iter(subscriptions.values()), frozenset())
        pools = [(sorted(subscriptions), sorted(topics & assignable.keys()))]
    else:
        topics = frozenset().union(*subscriptions.values()) & assignable.keys()
        pools = [
            (sorted(member_id for member_id, of in subscriptions.items() if topic in of), [topic])
            for topic in sorted(topics)
        ]
    shares: dict[str, dict[TopicId, frozenset[int]]] = {
        member_id: {} for member_id in subscriptions
    }
    for member_ids, pool in pools:
        # The partitions of all topics as one range of numbers, because hashing topic ids would take
        # most of the time.
        sizes = [max(assignable[topic_id], default=-1) + 1 for topic_id in pool]
        starts = list(accumulate(sizes, initial=0))
        start_of = dict(zip(pool, starts, strict=False))
        places = [
            start + number
            for topic_id, start in start_of.items()
            for number in sorted(assignable[topic_id])
        ]
        owned = {}
        for member_id in member_ids:
            known = [
                (topic_id, numbers)
                for topic_id, numbers in current.get(member_id, {}).items()
                if topic_id in start_of
            ]
            owned[member_id] = sorted(
                start_of[topic_id] + number
                for topic_id, numbers in known
                for number in numbers & assignable[topic_id]
            )
        for member_id, chosen in _share(places, owned).items():
            for index, numbers in groupby(sorted(chosen), partial(_index_of, starts)):
                shares[member_id][pool[index]] = frozenset(
                    place - starts[index] for place in numbers
                )
    return dict(shares)


def _index_of(starts: Sequence[int], place: int) -> int:
    return bisect_right(starts, place) - 1


def _share(places: Sequence[int], current: Mapping[str, Sequence[int]]) -> dict[str, set[int]]:
    """Share the places among the members. Each place gets a member, and each member a place."""
    if not places:
        return {}
    members_per_place = -(-len(current) // len(places))
    quota, extra = divmod(members_per_place * len(places), len(current))
    missing = dict.fromkeys(places, members_per_place)
    shares: dict[str, set[int]] = {}
    room: list[tuple[int, str]] = []  # A heap: the member that can take most is first.
    for member_id, owned in current.items():
        kept = [place for place in owned if missing.get(place)]
        size = quota + (extra > 0 and len(kept) > quota)
        extra -= size - quota
        shares[member_id] = set(kept[:size])
        for place in shares[member_id]:
            missing[place] -= 1
        room.append((len(shares[member_id]) - size, member_id))
    room = [
        (left - 1, member_id) if index < extra else (left, member_id)
        for index, (left, member_id) in enumerate(sorted(room))
    ]
    if members_per_place == 1:
        free = iter([place for place in places if missing[place]])
        for left, member_id in room:
            shares[member_id].update(islice(free, -left))
        return shares
    heapify(room)
    for place in sorted(places, key=lambda place: -missing[place]):
        passed = []
        while missing[place] and room and room[0][0] < 0:
            left, member_id = heappop(room)
            if place in shares[member_id]:
                passed.append((left, member_id))
                continue
            shares[member_id].add(place)
            missing[place] -= 1
            if left < -1:
                passed.append((left + 1, member_id))
        for entry in passed:
            heappush(room, entry)
    return shares
