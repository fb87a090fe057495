"""Plans where the replicas of partitions should be: even over brokers by number, leaders and bytes,
spread over racks, with few moves. No machine gets two replicas of a partition.

Pure: the same cluster gives the same plan, and a plan that was carried out leaves nothing to do.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from heapq import nlargest, nsmallest
from itertools import chain, islice
from typing import Final, TypeAlias
from zlib import crc32

from raftlog.client.errors import InvalidArgument
from raftlog.ids import TopicPartition
from raftlog.text.shell import shell_command

Assignment: TypeAlias = Mapping[TopicPartition, tuple[int, ...]]
# A partition, the broker that it leaves, and the one that it goes to.
Step: TypeAlias = tuple[TopicPartition, int, int]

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
    """Distribute partitions evenly over the brokers in `racks`: replicas, preferred leaders, and
    the replicas of a partition over racks.

    Replicas stay where they are if possible. Without a `replication_factor`, each partition keeps
    its own. With `sizes` in bytes, the brokers also get similar amounts of data. With
    `only_missing`, replicas move only if they are on other brokers. `cordoned` brokers may keep
    their replicas, but get none. `machines` has the machine of each broker that names one. Raises
    InvalidArgument.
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
            pass  # This ends, because the second one only makes the numbers of replicas more even.
    placement.level_leaders()
    return {key: tuple(placement.replicas[key]) for key in sorted(current)}


def _scattered(key: TopicPartition) -> tuple[int, TopicPartition]:
    """An order in which neighbours are of different topics, so that the first ones are a fair
    sample.
    """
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
        self._load = dict.fromkeys(racks, 0)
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
        """Keep up to `size` replicas.

        If it `spreads`, keep no two on one machine, or in one rack while another one is free.
        """
        kept: list[int] = []
        doubled_max = size - min(size, self._racks_count) if spreads else size
        for node in before:
            if node not in self._racks or (spreads and self._shares_machine(node, kept)):
                continue
            if (
                len(kept) < size
                and len(kept) + 1 - len(set(self._racks_of((*kept, node)))) <= doubled_max
            ):
                kept.append(node)
        self._put(key, kept)

    def fill(self, key: TopicPartition, before: Sequence[int], size: int) -> None:
        """Add the missing replicas, each on the broker with the fewest replicas, in a free rack if
        possible.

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
            replicas.append(
                min(zip(map(self._load.get, best), map(self._bytes.get, best), best, strict=True))[
                    -1
                ]
            )
        if len(replicas) > len(self.replicas[key]):
            self._put(key, replicas)

    def level_replicas(self) -> bool:
        """Move replicas from the brokers with most replicas to those with fewest, until they are
        even.

        Returns False if they were.
        """
        return _level(self._load, self._find_replica, self._replace)

    def level_leaders(self) -> None:
        """Reorder the replicas of partitions until the preferred leaders are even."""
        counts = dict.fromkeys(self._racks, 0)
        # By the leader and each of the followers.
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
            replicas[0], replicas[place] = new, old
            for node in replicas[1:]:
                pairs[new, node][key] = None
            counts[old] -= 1
            counts[new] += 1

        _level(counts, lambda old, new: next(iter(pairs[old, new]), None), lead)

    def level_bytes(self) -> bool:
        """Exchange large replicas for small ones, until no broker has much more data than the
        average.

        Returns False if none had.
        """
        allowed = max(
            sum(self._bytes.values()) / max(1, len(self._bytes)) * (1 + BYTES_TOLERANCE), BYTES_MIN
        )
        has_changed = False
        while any(
            [self._relieve(full) for full in self._by_bytes() if self._bytes[full] > allowed]
        ):
            # This ends, because each exchange makes two brokers more similar by at least BYTES_MIN.
            has_changed = True
        return has_changed

    def _by_bytes(self) -> list[int]:
        return sorted(self._bytes, key=lambda node: (self._bytes[node], node))

    def _relieve(self, full: int) -> bool:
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
        """Pairs of replicas to exchange, and how far each is from making the brokers equal.

        Without a second one, the first only moves.
        """
        small: list[TopicPartition | None] = [
            key for key in self._extremes_of(empty)[1] if self._may_move(key, empty, full)
        ]
        if self._load[full] > self._load[empty]:
            small.append(None)
        for key in large:
            for other in small if self._may_move(key, full, empty) else ():
                moved = self._size(key) - (0 if other is None else self._size(other))
                if BYTES_MIN / 2 <= moved <= gap - BYTES_MIN / 2:
                    yield abs(gap / 2 - moved), key, other

    def _extremes_of(self, node: int) -> tuple[list[TopicPartition], list[TopicPartition]]:
        """The largest and the smallest replicas on a broker."""
        if node not in self._extremes:
            hosted = [(self._size(key), key) for key in chain(*self._hosted[node].values())]
            self._extremes[node] = (
                [key for _, key in nlargest(COMPARED_MAX, hosted)],
                [key for _, key in nsmallest(COMPARED_MAX, hosted)],
            )
        return self._extremes[node]

    def _find_replica(self, old: int, new: int) -> TopicPartition | None:
        """A replica that may move.

        Prefers topics that `new` has little of, and a size that also makes the amounts of data more
        even.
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
        """The partitions that could move and would still be in as many racks, and on as many
        machines.
        """
        for racks, keys in self._hosted[old].items():
            if self._may_take(racks, old, new):
                yield from (key for key in keys if self._has_room(key, old, new))

    def _may_move(self, key: TopicPartition, old: int, new: int) -> bool:
        return self._has_room(key, old, new) and self._may_take(
            self._racks_of(self.replicas[key]), old, new
        )

    def _has_room(self, key: TopicPartition, old: int, new: int) -> bool:
        """True if the machine of `new` has no replica of the partition, except the one on `old`."""
        replicas = self.replicas[key]
        return new not in replicas and (
            self._machines[old] == self._machines[new] or not self._shares_machine(new, replicas)
        )

    def _shares_machine(self, node: int, others: Iterable[int]) -> bool:
        return self._machines[node] in map(self._machines.__getitem__, others)

    def _may_take(self, racks: Sequence[str], old: int, new: int) -> bool:
        """True if `new` gets replicas, and a partition in these racks would still be in as many
        after its move from `old`.
        """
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
    """Move partitions from the brokers with the highest load to those with the lowest, until they
    differ by 1 at most.

    `find` returns a partition that may move between two brokers. If there is none, it may go a way
    over others: each gives one and gets one. Returns False if nothing was moved.
    """
    has_moved = False
    stuck: set[int] = set()  # No way led from these brokers to one with a lower load.
    is_complete = True  # No broker was left out because it was stuck before the last move.
    while True:  # This ends, because each turn decreases the sum of the squared loads.
        by_load = sorted(load, key=lambda node: (load[node], node))
        way = next(
            (
                way
                for full in reversed(by_load)
                if (way := _find_way(full, by_load, load, find, stuck))
            ),
            None,
        )
        if way is not None:
            for key, old, new in way:
                move(key, old, new)
            has_moved = True
            is_complete = False
        elif is_complete:
            return has_moved
        else:
            stuck.clear()
            is_complete = True


def _find_way(
    full: int,
    by_load: Sequence[int],
    load: Mapping[int, int],
    find: Callable[[int, int], TopicPartition | None],
    stuck: set[int],
) -> list[Step]:
    """The shortest way from a broker to one with a load that is lower by at least 2.

    If there is none, all brokers on the way are stuck.
    """
    if full in stuck or load[full] - load[by_load[0]] < 2:
        return []
    ways: dict[int, list[Step]] = {full: []}
    waiting = deque([full])
    while waiting:
        node = waiting.popleft()
        for other in by_load:
            if other in ways or other in stuck:
                continue
            key = find(node, other)
            if key is not None and all(key != moved for moved, _, _ in ways[node]):
                ways[other] = [*ways[node], (key, node, other)]
                if load[full] - load[other] >= 2:
                    return ways[other]
                waiting.append(other)
    stuck.update(ways)
    return []
