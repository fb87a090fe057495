"""The assignor of share groups, Kafka's `simple`.

Members share partitions, so that every member has something to read. With more members than
partitions, each partition has about equally many members. Otherwise each partition has one member.
Members keep their partitions as far as the balance allows.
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

    `assignable` has the partitions that can be read, and `current` is the last assignment. If the
    subscriptions differ, each topic is shared among its subscribers separately.
    """
    if len(set(subscriptions.values())) <= 1:
        topics = next(iter(subscriptions.values()), frozenset())
        pools = [(sorted(subscriptions), sorted(topics & assignable.keys()))]
    else:
        topics = frozenset().union(*subscriptions.values()) & assignable.keys()
        pools = []
        for topic in sorted(topics):
            subscribers = [
                member_id for member_id, subscribed in subscriptions.items() if topic in subscribed
            ]
            pools.append((sorted(subscribers), [topic]))

    shares: dict[str, dict[TopicId, frozenset[int]]] = {
        member_id: {} for member_id in subscriptions
    }
    for member_ids, pool in pools:
        # Number the partitions of all topics consecutively, as "places", because hashing topic ids
        # would take most of the time.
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
            former = current.get(member_id, {})
            # The intersection walks the smaller side, which is one topic if subscriptions differ.
            owned[member_id] = sorted(
                start_of[topic_id] + number
                for topic_id in former.keys() & start_of.keys()
                for number in former[topic_id] & assignable[topic_id]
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
    members_per_place = -(-len(current) // len(places))  # Rounded up.
    quota, extra = divmod(members_per_place * len(places), len(current))
    # The number of members that each place still needs.
    missing = dict.fromkeys(places, members_per_place)
    shares: dict[str, set[int]] = {}
    # The negated number of places that each member can still take, so the emptiest sorts first.
    room: list[tuple[int, str]] = []

    # Members keep their places, up to the quota. The remainder allows some to keep one more.
    for member_id, owned in current.items():
        kept = [place for place in owned if missing.get(place)]
        size = quota + (extra > 0 and len(kept) > quota)
        extra -= size - quota
        shares[member_id] = set(kept[:size])
        for place in shares[member_id]:
            missing[place] -= 1
        room.append((len(shares[member_id]) - size, member_id))
    # What is left of the remainder goes to the members with the most room.
    room = [
        (left - 1, member_id) if index < extra else (left, member_id)
        for index, (left, member_id) in enumerate(sorted(room))
    ]

    if members_per_place == 1:
        free = iter([place for place in places if missing[place]])
        for left, member_id in room:
            shares[member_id].update(islice(free, -left))
        return shares
    _fill_shared_places(missing, room, shares)
    return shares


def _fill_shared_places(
    missing: dict[int, int], room: list[tuple[int, str]], shares: dict[str, set[int]]
) -> None:
    """Give each place its missing members, choosing those with the most room first."""
    heapify(room)
    for place in sorted(missing, key=lambda place: -missing[place]):
        # Members stay out of the heap until this place is done, so that none is tried twice.
        tried = []
        while missing[place] and room:
            negated_room, member_id = room[0]
            if negated_room >= 0:
                break
            heappop(room)
            if place in shares[member_id]:
                tried.append((negated_room, member_id))
                continue
            shares[member_id].add(place)
            missing[place] -= 1
            if negated_room < -1:
                tried.append((negated_room + 1, member_id))
        for entry in tried:
            heappush(room, entry)
