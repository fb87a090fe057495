"""Runs the part "live-figures", which has a cluster of its own, and no shop."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from random import Random
from typing import Final

from .costs import held_by, jobs_of
from .event import name_of
from .live.world import PAGES, SLOW, LiveWorld
from .parts.live_figures import EVENTS, OPENING, LiveEvent
from .verdicts import Verdicts

PART: Final = "live-figures"
NAMES: Final = frozenset((PART, *map(name_of, [OPENING, *EVENTS])))
HELD_MAX: Final = {"MiB": 300, "descriptors": 60, "threads": 50}  # By the process of a query.


def calendar(names: Sequence[str], *, seed: int, is_short: bool) -> list[LiveEvent]:
    """Return the events with these names, or all, in the order of the seed."""
    if names and NAMES.isdisjoint(names):
        return []
    if is_short:
        return [OPENING]
    events = Random(seed).sample(EVENTS, len(EVENTS))
    chosen = [event for event in events if not names or {PART, name_of(event)} & set(names)]
    return [OPENING, *chosen]


def run(
    events: list[LiveEvent], directory: Path, *, ports: Sequence[int], seed: int, shows_costs: bool
) -> int:
    """Return the number of events that have passed."""

    def live_through(event: LiveEvent) -> tuple[list[str], list[str]]:
        event(world)
        world.settle()
        active, _ = world.programs.processes()
        jobs = jobs_of(active)
        held = held_by({name: jobs[name] for name in (SLOW, PAGES)}, HELD_MAX)
        too_high = [text for text, is_too_high in held.items() if is_too_high]
        return too_high, list(held) if shows_costs else []

    with contextlib.ExitStack() as stack:
        world = LiveWorld(stack, directory / PART, ports=ports, seed=seed)
        verdicts = Verdicts(world.health)
        return sum(verdicts.judge(name_of(event), partial(live_through, event)) for event in events)
