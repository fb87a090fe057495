"""What goes wrong in a simulated run, and how often."""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from raftlog.base.errors import StorageError
from raftlog.node.quorum.membership import identity
from raftlog.node.quorum.messages import Sizes

LARGE_BYTES: Final = 40_000  # Of a large entry.


class PowerLoss(Exception):
    """The node loses power during a disk operation."""


class DiskError(StorageError):
    """An error that the simulation has injected."""


@dataclass(frozen=True)
class Conditions:
    """The fault rates of one run, per second of virtual time, and the probabilities per event."""

    voters: int
    crashes_per_s: float
    partitions_per_s: float
    disconnects_per_s: float
    # A voter loses its disk: at most a minority at the same time, or one of two.
    wipes_per_s: float
    loss: float
    duplication: float
    reordering: float
    disk_crash: float  # Probability that a sync, rename or removal is interrupted by a power loss.
    disk_error: float
    disk_full_per_s: float  # For a while, every write fails on one node.
    # Probability that a voter can't write down what it learns about lost disks.
    identity_error: float
    dial_error: float  # Probability that an attempt to connect fails with an unexpected error.
    latency_ms_max: float
    slow_bytes_per_s: float | None  # The bandwidth of the links to the first voter.
    proposals_per_s: float
    large_entry: float  # Probability that a proposal is large.
    sizes: Sizes


def draw_conditions(rng: random.Random, voters: int | None) -> Conditions:
    voters = voters or rng.choice((1, 2, 3, 3, 3, 4, 5, 5))
    sizes = Sizes(
        snapshot_bytes=rng.choice((600, 1500, 4000, 100_000)),
        segment_bytes=rng.choice((200, 700, 2000)),
        append_bytes=rng.choice((1, 400, 100_000)),
        chunk_bytes=rng.choice((1500, 100_000)),
        records_per_turn=rng.choice((1, 3, 1000)),
    )
    calm = rng.random() < 0.15
    # So that new conditions do not change the others of a seed.
    later = random.Random(rng.random())
    return Conditions(
        voters=voters,
        crashes_per_s=0 if calm else rng.choice((0.3, 1, 2)),
        partitions_per_s=0 if calm else rng.choice((0.3, 1, 3)),
        disconnects_per_s=rng.choice((0.0, 1, 5)),
        loss=rng.choice((0.0, 0.002, 0.02)),
        duplication=rng.choice((0.0, 0.02, 0.3)),
        reordering=rng.choice((0.0, 0.01, 0.05)),
        disk_crash=rng.choice((0.0, 0.002, 0.01)),
        disk_error=rng.choice((0.0, 0.0, 0.001)),
        latency_ms_max=rng.choice((2, 10, 40)),
        proposals_per_s=rng.choice((20, 60, 150)),
        sizes=sizes,
        wipes_per_s=0 if calm or voters == 1 else rng.choice((0.0, 0.5, 2)),
        disk_full_per_s=0 if calm else later.choice((0.0, 0.5, 2)),
        dial_error=later.choice((0.0, 0.1)),
        identity_error=0 if calm else later.choice((0.0, 0.3)),
        large_entry=later.choice((0.0, 0.0, 0.02)) if sizes.chunk_bytes > LARGE_BYTES else 0.0,
        slow_bytes_per_s=later.choice((None, None, 10_000, 50_000, 200_000)),
    )


def slow_link(rng: random.Random) -> Conditions:
    """Return the conditions of `histories.run_slow_link`.

    There are no faults, and an entry takes up to a second on the slow link.
    """
    voters = rng.choice((3, 3, 5))
    calm = dict.fromkeys(
        (name for name in Conditions.__annotations__ if name.endswith("_per_s")), 0.0
    )
    none = dict.fromkeys(
        (
            "loss",
            "duplication",
            "reordering",
            "disk_crash",
            "disk_error",
            "identity_error",
            "dial_error",
        ),
        0.0,
    )
    return Conditions(
        **{
            **calm,
            **none,
            "slow_bytes_per_s": rng.choice((40_000, 80_000, 200_000)),
            "proposals_per_s": 20 * voters,
        },
        voters=voters,
        sizes=Sizes(snapshot_bytes=15_000, segment_bytes=5000),
        latency_ms_max=rng.choice((2, 10)),
        large_entry=0.01,
    )


class Faults:
    """Disturbs a world under its conditions, until it is healing."""

    def __init__(self, world: Any) -> None:
        self._world = world
        self._rng: random.Random = world.rng

    def begin(self) -> None:
        conditions: Conditions = self._world.conditions
        self._every(conditions.crashes_per_s, self._crash)
        self._every(conditions.wipes_per_s, self._wipe)
        self._every(conditions.disk_full_per_s, self._fill_disk)
        self._every(conditions.partitions_per_s, self._partition)
        self._every(
            conditions.disconnects_per_s if len(self._world.nodes) > 1 else 0, self._disconnect
        )

    def _every(self, rate_per_s: float, fault: Callable[[], None]) -> None:
        self._world.every(rate_per_s, lambda: None if self._world.is_healing else fault())

    def _crash(self) -> None:
        node = self._world.any_node()
        if node.voter is not None:
            self._world.crash(node)

    def _wipe(self) -> None:
        node = self._world.any_node()
        if node.voter is not None and self._world.may_lose(node):
            self._world.wipe(node)

    def _fill_disk(self) -> None:
        node = self._world.any_node()
        node.is_full = True
        self._world.later(self._rng.uniform(0.05, 0.8), lambda: setattr(node, "is_full", False))

    def _disconnect(self) -> None:
        self._world.network.lose(*self._rng.sample(sorted(self._world.nodes), 2))

    def _partition(self) -> None:
        """Block some links for a while, in one direction or both."""
        nodes = self._world.nodes
        blocked = self._world.network.blocked
        group = {node_id for node_id in nodes if self._rng.random() < 0.5}
        one_way = self._rng.random() < 0.4
        cut = {(a, b) for a in nodes for b in nodes if a in group and b not in group}
        if not one_way:
            cut |= {(b, a) for a, b in cut}
        blocked |= cut
        self._world.later(self._rng.uniform(0.1, 1.5), lambda: blocked.difference_update(cut))

    def disk(self, node: Any, operation: str, path: str) -> None:
        """Called before each disk operation of a node."""
        conditions = self._world.conditions
        if self._world.is_healing or operation in ("read", "open"):
            return
        if operation == "write" and (
            node.is_full
            or (path.endswith(identity.FILE) and self._rng.random() < conditions.identity_error)
        ):
            raise DiskError(f"can't write {path}: no space left")
        if self._rng.random() < conditions.disk_crash:
            raise PowerLoss
        if operation in ("sync", "write") and self._rng.random() < conditions.disk_error:
            raise DiskError(f"can't {operation} {path}")
