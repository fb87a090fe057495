"""Chooses brokers for the replicas of new partitions: spread over racks first, then over brokers.

Replicas go to the racks in turn, and within a rack to its brokers in turn. Each partition starts
one rack and one broker later. A fenced broker only gets a replica if there are not enough others,
and never the preferred leader.
Source: Kafka's StripedReplicaPlacer. Unlike Kafka, it starts with the least loaded brokers instead
of random ones.

A machine never gets two replicas of a partition. Taking turns would then favour some brokers, so
where brokers share machines, each replica goes to the allowed broker that has the fewest.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from operator import itemgetter
from typing import Any, Protocol

from msgspec import Struct

from raftlog.base.errors import InvalidReplicationFactor
from raftlog.base.ids import NodeId
from raftlog.base.protocol.error_phrases import CORDONED, TOO_FEW_MACHINES
from raftlog.node.core.decision import ITEMS_PER_STEP
from raftlog.node.core.metadata.entities import machine_count
from raftlog.node.core.metadata.image import Broker, MetadataImage


class Rng(Protocol):
    """A source of random numbers, such as `random.Random`."""

    def random(self) -> float: ...

    def getrandbits(self, k: int, /) -> int: ...


class _Rack(Struct):
    """The brokers of one rack in their order. `start` is the position of the next turn."""

    unfenced: list[NodeId]
    fenced: list[NodeId]
    start: int = 0

    def turns(self) -> list[NodeId]:
        return _rotated(self.unfenced, self.start) + _rotated(self.fenced, self.start)


def place(
    image: MetadataImage, *, partitions: int, replication_factor: int, rng: Rng
) -> Generator[None, None, list[tuple[NodeId, ...]]]:
    """Return the replicas of each new partition, the preferred leader first, in small steps.

    Raises InvalidReplicationFactor if the factor is not positive, if there are too few brokers or
    machines, or if all are fenced or cordoned.
    """
    usable = [
        broker
        for broker in image.brokers.values()
        if not broker.is_stopping and broker.takes_replicas
    ]
    _check_replication_factor(image, usable, replication_factor)

    has_shared_machines = machine_count(usable) < len(usable)
    placer = _place_on_machines if has_shared_machines else _place_striped
    placements = yield from placer(
        image, usable, partitions=partitions, replication_factor=replication_factor, rng=rng
    )
    return placements


def _check_replication_factor(
    image: MetadataImage, usable: Sequence[Broker], replication_factor: int
) -> None:
    """Raise InvalidReplicationFactor if the usable brokers can't hold this many replicas."""
    if replication_factor <= 0:
        raise InvalidReplicationFactor(
            f"Invalid replication factor {replication_factor}: "
            "the replication factor must be positive."
        )
    if all(broker.fenced for broker in usable):
        raise InvalidReplicationFactor(
            f"All brokers are currently fenced, or have all their log directories {CORDONED}."
        )
    if replication_factor > len(usable):
        raise InvalidReplicationFactor(
            f"The target replication factor of {replication_factor} cannot be reached because "
            f"only {len(usable)} broker(s) are registered."
        )
    machines = machine_count(usable)
    if replication_factor > machines:
        present = machine_count(
            broker for broker in image.brokers.values() if not broker.is_stopping
        )
        cause = f"the brokers are on only {present} {TOO_FEW_MACHINES}"
        if replication_factor <= present:
            cause = (
                f"all log directories on {present - machines} of the {present} "
                f"machines are {CORDONED}"
            )
        raise InvalidReplicationFactor(
            f"The target replication factor of {replication_factor} cannot be reached "
            f"because {cause}."
        )


def _place_striped(
    image: MetadataImage,
    usable: Sequence[Broker],
    *,
    partitions: int,
    replication_factor: int,
    rng: Rng,
) -> Generator[None, None, list[tuple[NodeId, ...]]]:
    """Return the replicas of each partition, round-robin over racks and their brokers."""
    unfenced_count = sum(not broker.fenced for broker in usable)
    preferred = {broker.node_id: image.load(broker.node_id).preferred for broker in usable}
    hosted = {broker.node_id: image.load(broker.node_id).replicas for broker in usable}
    placements: list[tuple[NodeId, ...]] = []
    racks: list[_Rack] = []
    rank: dict[NodeId, float] = {}  # Breaks ties between equally loaded brokers.
    for index in range(partitions):
        # After a full round every unfenced broker leads one more partition. The order changes after
        # each round, so that a leader's partitions have different followers and spread over many
        # brokers if it fails.
        round_number, turn = divmod(index, unfenced_count)
        if turn == 0:
            rank = {
                broker.node_id: -rank[broker.node_id] if round_number % 2 else rng.random()
                for broker in usable
            }
            weights = {
                node_id: (preferred[node_id], hosted[node_id], rank[node_id]) for node_id in rank
            }
            racks = _racks(usable, weights)

        replicas = _place_one(racks, turn, replication_factor)
        placements.append(replicas)
        preferred[replicas[0]] += 1
        for node_id in replicas:
            hosted[node_id] += 1
        if index % ITEMS_PER_STEP == 0:
            yield
    return placements


def _place_on_machines(
    image: MetadataImage,
    usable: Sequence[Broker],
    *,
    partitions: int,
    replication_factor: int,
    rng: Rng,
) -> Generator[None, None, list[tuple[NodeId, ...]]]:
    """Return the replicas of each partition, each on another machine.

    Brokers are ranked by the new partitions first, and only then by their existing load. Otherwise
    an empty broker would get a replica of every partition of a topic.
    """
    machines = {broker.node_id: broker.machine for broker in usable}
    racks = {broker.node_id: broker.rack for broker in usable}
    rack_count = len(set(racks.values()))
    earlier = {broker.node_id: image.load(broker.node_id) for broker in usable}
    fenced = {broker.node_id for broker in usable if broker.fenced}
    preferred = dict.fromkeys(machines, 0)
    hosted = dict.fromkeys(machines, 0)
    leaders = _Ranking(
        [node_id for node_id in machines if node_id not in fenced],
        lambda node_id: (
            preferred[node_id],
            earlier[node_id].preferred,
            hosted[node_id],
            earlier[node_id].replicas,
            rng.random(),
        ),
    )
    followers = _Ranking(
        machines,
        lambda node_id: (
            node_id in fenced,
            hosted[node_id],
            earlier[node_id].replicas,
            rng.random(),
        ),
    )

    def next_follower(replicas: Sequence[NodeId]) -> NodeId:
        """Return the best broker on an unused machine, in a rack with the fewest `replicas`."""
        used_machines = [machines[node_id] for node_id in replicas]
        used_racks = [racks[node_id] for node_id in replicas]
        for count_max in range(len(replicas) // rack_count, len(replicas) + 1):
            for node_id in followers:
                if (
                    machines[node_id] not in used_machines
                    and used_racks.count(racks[node_id]) <= count_max
                ):
                    return node_id
        raise AssertionError("there are at least as many machines as replicas")

    placements: list[tuple[NodeId, ...]] = []
    for index in range(partitions):
        replicas = [next(iter(leaders))]
        while len(replicas) < replication_factor:
            replicas.append(next_follower(replicas))
        preferred[replicas[0]] += 1
        for node_id in replicas:
            hosted[node_id] += 1
            leaders.update(node_id)
            followers.update(node_id)
        placements.append(tuple(replicas))
        if index % ITEMS_PER_STEP == 0:
            yield
    return placements


class _Ranking:
    """Brokers in the order of their weights, the lightest first.

    It stays sorted, so that a choice need not weigh all brokers.
    """

    def __init__(
        self, node_ids: Iterable[NodeId], weigh: Callable[[NodeId], tuple[float, ...]]
    ) -> None:
        self._weigh = weigh
        self._entries = {node_id: (weigh(node_id), node_id) for node_id in node_ids}
        self._order = sorted(self._entries.values())

    def __iter__(self) -> Iterator[NodeId]:
        return map(itemgetter(1), self._order)

    def update(self, node_id: NodeId) -> None:
        """Weigh a broker again, if it is one of these."""
        if node_id in self._entries:
            del self._order[bisect_left(self._order, self._entries[node_id])]
            self._entries[node_id] = (self._weigh(node_id), node_id)
            insort(self._order, self._entries[node_id])


def _racks(
    brokers: Iterable[Broker], weight: Mapping[NodeId, tuple[int, int, float]]
) -> list[_Rack]:
    """Return the racks and their brokers, the least loaded first."""
    by_rack: dict[str | None, list[Broker]] = {}
    for broker in sorted(brokers, key=lambda broker: weight[broker.node_id]):
        by_rack.setdefault(broker.rack, []).append(broker)
    racks = [
        _Rack(
            [broker.node_id for broker in members if not broker.fenced],
            [broker.node_id for broker in members if broker.fenced],
        )
        for members in by_rack.values()
    ]
    # Racks without an unfenced broker come last.
    return sorted(racks, key=lambda rack: not rack.unfenced)


def _place_one(racks: Sequence[_Rack], turn: int, replication_factor: int) -> tuple[NodeId, ...]:
    """Return the replicas of one partition.

    The leader is from the first rack, starting at `turn`, that has an unfenced broker.
    """
    order = _rotated(racks, turn % len(racks))
    order.sort(key=lambda rack: not rack.unfenced)
    waiting = [rack.turns() for rack in order]
    replicas: list[NodeId] = []
    while len(replicas) < replication_factor:
        for brokers in waiting:
            if brokers and len(replicas) < replication_factor:
                replicas.append(brokers.pop(0))
    # Only the leader's rack advances, so that its next leader is another broker.
    order[0].start += 1
    return tuple(replicas)


def _rotated(items: Sequence[Any], start: int) -> list[Any]:
    if not items:
        return []
    start %= len(items)
    return [*items[start:], *items[:start]]
