"""Runs the part "sites", which has clusters of its own."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from random import Random
from typing import Final

from tests.kafka_node import why_no_old_kafka

from .event import name_of
from .parts import sites
from .parts.sites import SitesEvent
from .sites.world import SitesWorld
from .verdicts import Verdicts

PART: Final = "sites"
NAMES: Final = frozenset((PART, *map(name_of, sites.EVENTS)))


def calendar(names: Sequence[str], *, seed: int, is_short: bool) -> list[SitesEvent]:
    """Return the events with these names, or all, in the order of the seed."""
    events = Random(seed).sample(sites.EVENTS, len(sites.EVENTS))
    if is_short:
        events = [sites.link_is_down]
    return [event for event in events if not names or {PART, name_of(event)} & set(names)]


def runnable(events: list[SitesEvent]) -> list[SitesEvent]:
    """Return the events whose programs are installed, and print a line about the others."""
    move = sites.move_from_old_kafka
    if move in events and (reason := why_no_old_kafka(sites.OLD_RELEASE)):
        print(f"{'skipped':8}{name_of(move)}: {reason}")
        return [event for event in events if event is not move]
    return events


def run(events: list[SitesEvent], directory: Path, *, ports: Sequence[int], seed: int) -> int:
    """Return the number of events that have passed."""

    def live_through(event: SitesEvent) -> tuple[list[str], list[str]]:
        event(world)
        world.settle()
        return world.main.health.take_complaints(), []

    with contextlib.ExitStack() as stack:
        world = SitesWorld(stack, directory / PART, ports=ports, seed=seed)
        verdicts = Verdicts(world.standby.health)
        return sum(verdicts.judge(name_of(event), partial(live_through, event)) for event in events)
