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
from itertools import groupby, islice
from operator import attrgetter
from typing import Final

from raftlog.base.ids import TopicId
from raftlog.node.core.coordinators.groups.consumer.records import Partitions, in_id_order
from raftlog.node.core.coordinators.steps import Steps

SIMPLE: Final = "simple"
_NONE: Final = frozenset[int]()


def assign_simple(
    subscriptions: Mapping[str, frozenset[TopicId]],
    current: Mapping[str, Partitions],
    assignable: Partitions,
) -> Steps[dict[str, Partitions]]:
    """Return the partitions of each member.

    `assignable` has the partitions that can be read, and `current` is the last assignment. If the
    subscriptions differ, each topic is shared among its subscribers separately.
    """
    if len(set(subscriptions.values())) > 1:
        return (yield from _assign_each_topic(subscriptions, current, assignable))
    topics = next(iter(subscriptions.values()), frozenset())
    pool = sorted(topics.intersection(assignable), key=attrgetter("int"))
    return (yield from _assign_together(sorted(subscriptions), pool, current, assignable))


def _assign_together(
    member_ids: Sequence[str],
    pool: Sequence[TopicId],
    current: Mapping[str, Partitions],
    assignable: Partitions,
) -> Steps[dict[str, Partitions]]:
    """Share the partitions of all topics in `pool` among all members."""
    # Number the partitions of all topics consecutively, as "places", because hashing topic ids
    # would take most of the time.
    starts = [0]
    places: list[int] = []
    known: dict[int, tuple[int, frozenset[int]]] = {}  # The start and the partitions of each topic.
    for topic_id in pool:
        numbers = assignable[topic_id]
        start = starts[-1]
        known[topic_id.int] = start, numbers
        places += [start + number for number in sorted(numbers)]
        starts.append(start + max(numbers, default=-1) + 1)
        yield 1
    owned: dict[str, list[int]] = {}
    for member_id in member_ids:
        kept = owned[member_id] = []
        for topic_id, former in current.get(member_id, {}).items():
            start, numbers = known.get(topic_id.int, (0, _NONE))
            kept += [start + number for number in former & numbers]
            yield 1
        kept.sort()

    yield len(places)
    chosen = _share(places, owned)
    yield len(places)
    shares: dict[str, Partitions] = {}
    for member_id in member_ids:
        share = {}
        for index, found in groupby(sorted(chosen.get(member_id, ())), partial(_index_of, starts)):
            share[pool[index]] = frozenset([place - starts[index] for place in found])
            yield 1
        shares[member_id] = share
    return shares


def _assign_each_topic(
    subscriptions: Mapping[str, frozenset[TopicId]],
    current: Mapping[str, Partitions],
    assignable: Partitions,
) -> Steps[dict[str, Partitions]]:
    """Share the partitions of each topic among its subscribers."""
    # For each topic, the subscribers in order, each with the partitions that it has had.
    readers: dict[int, list[tuple[str, frozenset[int]]]] = {}
    for member_id in sorted(subscriptions):
        former = {topic_id.int: numbers for topic_id, numbers in current.get(member_id, {}).items()}
        for topic_id in subscriptions[member_id]:
            reader = member_id, former.get(topic_id.int, _NONE)
            readers.setdefault(topic_id.int, []).append(reader)
        yield len(subscriptions[member_id])

    shares: dict[str, dict[TopicId, frozenset[int]]] = {each: {} for each in subscriptions}
    # Most topics have the same partitions and readers as another one, and so the same result.
    results: dict[tuple[object, ...], list[tuple[str, frozenset[int]]]] = {}
    for topic_id, numbers in in_id_order(assignable):
        subscribers = readers.get(topic_id.int)
        if subscribers is None:
            continue
        case = (numbers, *subscribers)
        if case not in results:
            owned = {member_id: sorted(had & numbers) for member_id, had in subscribers}
            chosen = _share(sorted(numbers), owned).items()
            results[case] = [(member_id, frozenset(found)) for member_id, found in chosen if found]
        for member_id, found in results[case]:
            shares[member_id][topic_id] = found
        yield len(subscribers)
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
