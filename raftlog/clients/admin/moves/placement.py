"""Plans where the replicas of partitions should be, with few moves.

The brokers get similar numbers of replicas, leaders and bytes. The replicas of a partition are
spread over racks, and no machine gets two of them.

This module does no I/O. The same cluster always gives the same plan, and after a plan is carried
out, the next one has no moves.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from heapq import nlargest, nsmallest
from itertools import chain, islice
from typing import Final
from zlib import crc32

from raftlog.base.ids import TopicPartition
from raftlog.base.text.shell import shell_command
from raftlog.clients.connection.errors import InvalidArgument

type Assignment = Mapping[TopicPartition, tuple[int, ...]]
# A partition, the broker that it leaves, and the one that it goes to.
type Step = tuple[TopicPartition, int, int]

COMPARED_MAX: Final = 16  # Partitions that are compared before one is moved.
BYTES_TOLERANCE: Final = 0.1  # A broker may have this share more than the average.
BYTES_MIN: Final = 2**30  # Smaller differences are not worth a copy.


def plan_moves(
    current: Assignment,
    racks: Mapping[int, str | None],
    *,
    replication_factor: int | None = None,
    sizes: Mapping[TopicPartition, int] | None = None,
    only_missing: bool = False,
    cordoned: Collection[int] = (),
    machines: Mapping[int, str] = {},
) -> dict[TopicPartition, tuple[int, ...]]:
    """Distribute replicas and preferred leaders evenly over brokers and racks.

    Args:
        current: The replicas of each partition. They stay where they are if possible.
        racks: The brokers to use, with the rack of each.
        replication_factor: The new number of replicas. By default, each partition keeps its own.
        sizes: The bytes of each partition. With them, the brokers get similar amounts of data.
        only_missing: Move only the replicas on brokers that are not in `racks`.
        cordoned: Brokers that may keep their replicas, but get no new ones.
        machines: The machine of each broker that names one.

    Raises:
        InvalidArgument: There are too few brokers or machines.
    """
    wanted = {key: replication_factor or len(replicas) for key, replicas in current.items()}
    if max(wanted.values(), default=0) > len(racks):
        needed = max(wanted.values())
        raise InvalidArgument(
            f"{needed} replicas need {needed} brokers, but there are only {len(racks)}: "
            f"{', '.join(map(str, sorted(racks))) or 'none'}"
        )

    all_closed = sorted(node for node in racks if node in cordoned)
    for key in sorted(current) if all_closed else ():
        closed = [node for node in all_closed if node not in current[key]]
        if wanted[key] > len(racks) - len(closed):
            command = shell_command(
                "raftlog", "configs", "unset", "broker", closed[0], "cordoned.log.dirs"
            )
            raise InvalidArgument(
                f"{key} needs {wanted[key]} brokers, but broker {closed[0]} is cordoned, "
                f"and only {len(racks) - len(closed)} can have it: "
                f"add a broker, or lift the cordon with `{command}`"
            )

    placement = _Placement(racks, sizes or {}, cordoned, machines)
    for key in sorted(current, key=_scattered):
        placement.keep(key, current[key], wanted[key], spreads=not only_missing)
    for key in sorted(current):
        placement.fill(key, current[key], wanted[key])
    if not only_missing:
        placement.level_replicas()
        while placement.level_bytes() and placement.level_replicas():
            pass  # This ends, because `level_replicas` only makes the replica counts more even.
    placement.level_leaders()
    return {key: tuple(placement.replicas[key]) for key in sorted(current)}


def _scattered(key: TopicPartition) -> tuple[int, TopicPartition]:
    """Return a sort key that mixes the topics, so that the first partitions are a fair sample."""
    return crc32(f"{key.topic}-{key.partition}".encode()), key


class _Placement:
    """The plan while it is computed.

    All its dictionaries keep their order, so that the same input gives the same plan.
    """

    def __init__(
        self,
        racks: Mapping[int, str | None],
        sizes: Mapping[TopicPartition, int],
        cordoned: Collection[int],
        machines: Mapping[int, str],
    ) -> None:
        self._cordoned = cordoned
        # A broker that names no machine counts as a machine of its own, and a machine without a
        # rack as a rack of its own.
        self._machines = {
            node: f"machine {machines[node]}" if node in machines else f"broker {node}"
            for node in racks
        }
        self._racks = {
            node: (f"rack {rack}" if rack is not None else self._machines[node])
            for node, rack in racks.items()
        }
        self._racks_count = len(set(self._racks.values()))
        self._sizes = sizes
        self._load = dict.fromkeys(racks, 0)  # The number of replicas on each broker.
        self._bytes = dict.fromkeys(racks, 0)
        self._of_topic: Counter[tuple[int, str]] = Counter()  # Replicas by broker and topic.
        # The partitions on each broker, by the racks of all their replicas. So those that may move
        # are found without a search.
        self._hosted: dict[int, dict[tuple[str, ...], dict[TopicPartition, None]]] = {
            node: {} for node in racks
        }
        self._extremes: dict[int, tuple[list[TopicPartition], list[TopicPartition]]] = {}
        self.replicas: dict[TopicPartition, list[int]] = {}

    def keep(self, key: TopicPartition, before: Sequence[int], size: int, *, spreads: bool) -> None:
        """Keep up to `size` of the existing replicas.

        With `spreads`, keep no two on one machine, nor in one rack while another rack is free.
        """
        kept: list[int] = []
        # How many replicas may be in a rack that already has one.
        doubled_max = size - min(size, self._racks_count) if spreads else size
        for node in before:
            if node not in self._racks or (spreads and self._shares_machine(node, kept)):
                continue
            doubled = len(kept) + 1 - len(set(self._racks_of((*kept, node))))
            if len(kept) < size and doubled <= doubled_max:
                kept.append(node)
        self._put(key, kept)

    def fill(self, key: TopicPartition, before: Sequence[int], size: int) -> None:
        """Add each missing replica on the broker with the fewest, in a free rack if possible.

        Raises InvalidArgument.
        """
        replicas = list(self.replicas[key])
        while len(replicas) < size:
            used = self._racks_of(replicas)
            taken = {self._machines[node] for node in replicas}
            free = [
                node
                for node, machine in self._machines.items()
                if machine not in taken and (node not in self._cordoned or node in before)
            ]
            if not free:
                raise InvalidArgument(
                    f"{key} needs {size} machines for its replicas, but only {len(replicas)} can "
                    "have it: add a machine, or give it fewer replicas"
                )
            best = [node for node in free if self._racks[node] not in used] or free
            _, _, chosen = min(
                zip(map(self._load.get, best), map(self._bytes.get, best), best, strict=True)
            )
            replicas.append(chosen)
        if len(replicas) > len(self.replicas[key]):
            self._put(key, replicas)

    def level_replicas(self) -> bool:
        """Even out the brokers' numbers of replicas. Return False if nothing was moved."""
        return _level(self._load, self._find_replica, self._replace)

    def level_leaders(self) -> None:
        """Reorder the replicas of partitions until the preferred leaders are even."""
        counts = dict.fromkeys(self._racks, 0)
        # The partitions of each pair of a leader and a follower. The dicts serve as ordered sets.
        pairs: defaultdict[tuple[int, int], dict[TopicPartition, None]] = defaultdict(dict)
        for key in sorted(self.replicas):
            leader, *followers = self.replicas[key]
            counts[leader] += 1
            for node in followers:
                pairs[leader, node][key] = None

        def lead(key: TopicPartition, old: int, new: int) -> None:
            replicas = self.replicas[key]
            for node in replicas[1:]:
                del pairs[old, node][key]
            place = replicas.index(new)
            replicas[0] = new
            replicas[place] = old
            for node in replicas[1:]:
                pairs[new, node][key] = None
            counts[old] -= 1
            counts[new] += 1

        _level(counts, lambda old, new: next(iter(pairs[old, new]), None), lead)

    def level_bytes(self) -> bool:
        """Swap large replicas for small ones until no broker has much more data than the average.

        Returns False if nothing was moved.
        """
        allowed = max(
            sum(self._bytes.values()) / max(1, len(self._bytes)) * (1 + BYTES_TOLERANCE), BYTES_MIN
        )
        has_changed = False
        # This is a list and not a generator, so that each round handles every full broker.
        while any(
            [self._shed_bytes(full) for full in self._by_bytes() if self._bytes[full] > allowed]
        ):
            # This ends, because each exchange makes two brokers more similar by at least BYTES_MIN.
            has_changed = True
        return has_changed

    def _by_bytes(self) -> list[int]:
        return sorted(self._bytes, key=lambda node: (self._bytes[node], node))

    def _shed_bytes(self, full: int) -> bool:
        """Exchange a large replica on this broker for a small one on a broker with less data.

        Returns False if there is none.
        """
        large, _ = self._extremes_of(full)
        for empty in self._by_bytes():
            gap = self._bytes[full] - self._bytes[empty]
            if gap <= BYTES_MIN:
                break
            best = min(
                self._exchanges(large, full, empty, gap),
                key=lambda exchange: exchange[0],
                default=None,
            )
            if best is not None:
                _, key, other = best
                self._replace(key, full, empty)
                if other is not None:
                    self._replace(other, empty, full)
                return True
        return False

    def _exchanges(
        self, large: Sequence[TopicPartition], full: int, empty: int, gap: int
    ) -> Iterator[tuple[float, TopicPartition, TopicPartition | None]]:
        """Yield the possible swaps between two brokers, each with the imbalance that it leaves.

        If the second partition is None, the first one moves without a swap.
        """
        _, smallest = self._extremes_of(empty)
        small: list[TopicPartition | None] = [
            key for key in smallest if self._may_move(key, empty, full)
        ]
        if self._load[full] > self._load[empty]:
            small.append(None)
        for key in large:
            for other in small if self._may_move(key, full, empty) else ():
                moved = self._size(key) - (0 if other is None else self._size(other))
                if BYTES_MIN / 2 <= moved <= gap - BYTES_MIN / 2:
                    yield abs(gap / 2 - moved), key, other

    def _extremes_of(self, node: int) -> tuple[list[TopicPartition], list[TopicPartition]]:
        """Return the largest and the smallest replicas on a broker."""
        if node not in self._extremes:
            hosted = [(self._size(key), key) for key in chain(*self._hosted[node].values())]
            self._extremes[node] = (
                [key for _, key in nlargest(COMPARED_MAX, hosted)],
                [key for _, key in nsmallest(COMPARED_MAX, hosted)],
            )
        return self._extremes[node]

    def _find_replica(self, old: int, new: int) -> TopicPartition | None:
        """Return a partition whose replica may move from broker `old` to broker `new`, or None.

        Prefers topics of which `new` has few replicas, and then a size that evens out the bytes.
        """
        wanted = (self._bytes[old] - self._bytes[new]) / max(1, self._load[old] - self._load[new])
        return min(
            islice(self._movable(old, new), COMPARED_MAX),
            key=lambda key: (
                self._of_topic[new, key.topic] - self._of_topic[old, key.topic],
                abs(self._size(key) - wanted),
            ),
            default=None,
        )

    def _movable(self, old: int, new: int) -> Iterator[TopicPartition]:
        """Yield the partitions that can move and still be in as many racks and machines."""
        for racks, keys in self._hosted[old].items():
            if self._may_take(racks, old, new):
                yield from (key for key in keys if self._has_room(key, old, new))

    def _may_move(self, key: TopicPartition, old: int, new: int) -> bool:
        if not self._has_room(key, old, new):
            return False
        return self._may_take(self._racks_of(self.replicas[key]), old, new)

    def _has_room(self, key: TopicPartition, old: int, new: int) -> bool:
        """True if the machine of `new` has no replica of the partition, except the one on `old`."""
        replicas = self.replicas[key]
        return new not in replicas and (
            self._machines[old] == self._machines[new] or not self._shares_machine(new, replicas)
        )

    def _shares_machine(self, node: int, others: Iterable[int]) -> bool:
        return self._machines[node] in map(self._machines.__getitem__, others)

    def _may_take(self, racks: Sequence[str], old: int, new: int) -> bool:
        """True if `new` is not cordoned, and the move from `old` keeps the number of `racks`."""
        here = self._racks[old]
        there = self._racks[new]
        return new not in self._cordoned and (
            here == there or there not in racks or racks.count(here) > 1
        )

    def _size(self, key: TopicPartition) -> int:
        return self._sizes.get(key, 0)

    def _racks_of(self, nodes: Iterable[int]) -> tuple[str, ...]:
        return tuple(sorted(self._racks[node] for node in nodes))

    def _replace(self, key: TopicPartition, old: int, new: int) -> None:
        for node in (old, new):
            self._extremes.pop(node, None)
        self._put(key, [new if node == old else node for node in self.replicas[key]])

    def _put(self, key: TopicPartition, replicas: list[int]) -> None:
        """Set the replicas of a partition."""
        before = self.replicas.get(key, [])
        racks = self._racks_of(before)
        for node in before:
            self._count(key, node, -1)
            del self._hosted[node][racks][key]
            if not self._hosted[node][racks]:
                del self._hosted[node][racks]
        self.replicas[key] = replicas
        racks = self._racks_of(replicas)
        for node in replicas:
            self._count(key, node, 1)
            self._hosted[node].setdefault(racks, {})[key] = None

    def _count(self, key: TopicPartition, node: int, change: int) -> None:
        self._load[node] += change
        self._bytes[node] += change * self._size(key)
        self._of_topic[node, key.topic] += change


def _level(
    load: Mapping[int, int],
    find: Callable[[int, int], TopicPartition | None],
    move: Callable[[TopicPartition, int, int], None],
) -> bool:
    """Move partitions from the most loaded brokers to the least loaded, until they differ by 1.

    `find` returns a partition that may move between two brokers. If there is none, the load may
    take a path over other brokers, each of which gives one partition and gets another. Returns
    False if nothing was moved.
    """
    has_moved = False
    stuck: set[int] = set()  # No path led from these brokers to one with a lower load.
    is_complete = True  # No broker was left out because it was stuck before the last move.
    while True:  # This ends, because each turn decreases the sum of the squared loads.
        by_load = sorted(load, key=lambda node: (load[node], node))
        paths = (_find_path(full, by_load, load, find, stuck) for full in reversed(by_load))
        path = next(filter(None, paths), None)
        if path is not None:
            for key, old, new in path:
                move(key, old, new)
            has_moved = True
            is_complete = False
        elif is_complete:
            return has_moved
        else:
            stuck.clear()
            is_complete = True


def _find_path(
    full: int,
    by_load: Sequence[int],
    load: Mapping[int, int],
    find: Callable[[int, int], TopicPartition | None],
    stuck: set[int],
) -> list[Step]:
    """Return the shortest path from a broker to one whose load is lower by at least 2.

    This is a breadth-first search. If it finds none, all visited brokers are added to `stuck`.
    """
    if full in stuck or load[full] - load[by_load[0]] < 2:
        return []
    paths: dict[int, list[Step]] = {full: []}
    waiting = deque([full])
    while waiting:
        node = waiting.popleft()
        for other in by_load:
            if other in paths or other in stuck:
                continue
            key = find(node, other)
            if key is not None and all(key != moved for moved, _, _ in paths[node]):
                paths[other] = [*paths[node], (key, node, other)]
                if load[full] - load[other] >= 2:
                    return paths[other]
                waiting.append(other)
    stuck.update(paths)
    return []
