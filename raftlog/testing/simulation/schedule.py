"""The faults of one simulated run, as data.

They are drawn from the seed. `shrink.py` removes some of them to reduce a failing run.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

FAULT_S_MIN: Final = 0.3
FAULT_S_MAX: Final = 8.0
PAUSE_S_MAX: Final = 3.5
STORM_SHARE: Final = 0.7  # Share of seeds with overlapping faults.


@dataclass(frozen=True, slots=True)
class Fault:
    """One planned fault.

    It starts at `at_s` and lasts `for_s`, in virtual seconds. `measure` is a random number from
    0 to 1, which sets the fault's strength or chooses its variant.
    """

    at_s: float
    kind: str
    for_s: float
    nodes: tuple[int, ...] = ()
    measure: float = 0.0


@dataclass(frozen=True, slots=True)
class Plan:
    """One run: the seed for all random choices, and the faults in order of their start."""

    seed: int
    until_s: float
    faults: tuple[Fault, ...]


# Chooses the nodes that a fault affects, and its strength.
Draw = Callable[[random.Random, list[int]], tuple[tuple[int, ...], float]]
Kind = tuple[str, int, Draw]  # Its name in `nemesis.py`, and how often it is drawn.


def one(rng: random.Random, nodes: list[int]) -> tuple[tuple[int, ...], float]:
    return (rng.choice(nodes),), rng.random()


def two(rng: random.Random, nodes: list[int]) -> tuple[tuple[int, ...], float]:
    return tuple(rng.sample(nodes, 2)), rng.random()


def every(rng: random.Random, nodes: list[int]) -> tuple[tuple[int, ...], float]:
    return tuple(rng.sample(nodes, len(nodes))), rng.random()


def draw_faults(
    rng: random.Random, kinds: Sequence[Kind], nodes: list[int], *, until_s: float
) -> tuple[Fault, ...]:
    """Return random faults in order of their start. In most runs they overlap."""
    calm_s_max = 1.5 if rng.random() < STORM_SHARE else 3.0
    overlapping = calm_s_max < 2
    faults: list[Fault] = []
    at_s = 0.0
    while True:
        at_s += rng.uniform(0.1, calm_s_max)
        if at_s >= until_s:
            return tuple(faults)
        kind, _, draw = rng.choices(kinds, [weight for _, weight, _ in kinds])[0]
        targets, measure = draw(rng, nodes)
        for_s = rng.uniform(FAULT_S_MIN, PAUSE_S_MAX if kind.startswith("pause") else FAULT_S_MAX)
        faults.append(Fault(round(at_s, 3), kind, round(for_s, 3), targets, round(measure, 6)))
        at_s += for_s * (rng.random() * 0.5 if overlapping else 1.0)
