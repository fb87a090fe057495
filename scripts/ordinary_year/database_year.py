"""Runs the part "database", which has a cluster of its own, and no shop."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from random import Random
from typing import Final

from clusters.pooler import Pooler
from clusters.postgres_server import installations

from tests.waiting import GaveUp, eventually

from .costs import held_by
from .database.world import DatabaseWorld
from .event import name_of
from .parts import database
from .parts.database import DatabaseEvent
from .verdicts import Verdicts

PART: Final = "database"
# What the process of a job may hold, for about 20 tables.
HELD_MAX: Final = {"MiB": 500, "descriptors": 150, "threads": 100}


NAMES: Final = frozenset((PART, *map(name_of, [database.OPENING, *database.EVENTS])))


def calendar(names: Sequence[str], *, seed: int, is_short: bool) -> list[DatabaseEvent]:
    """Return the events with these names, or all, in the order of the seed."""
    if names and NAMES.isdisjoint(names):
        return []
    if is_short:
        return [database.SHORT_OPENING]
    events = Random(seed).sample(database.EVENTS, len(database.EVENTS))
    chosen = [event for event in events if not names or {PART, name_of(event)} & set(names)]
    return [database.OPENING, *chosen]


def runnable(events: list[DatabaseEvent]) -> list[DatabaseEvent]:
    """Return the events whose programs are installed, and print a line about the others."""
    if events and not installations():
        print(
            f"{'skipped':8}{PART}: PostgreSQL is not installed; POSTGRES_PATH can name its programs"
        )
        return []
    if database.pooler in events and not Pooler.is_installed():
        print(f"{'skipped':8}pooler: PgBouncer is not installed")
        return [event for event in events if event is not database.pooler]
    return events


def run(
    events: list[DatabaseEvent],
    directory: Path,
    *,
    ports: Sequence[int],
    seed: int,
    shows_costs: bool,
) -> int:
    """Return the number of events that have passed."""

    def live_through(event: DatabaseEvent) -> tuple[list[str], list[str]]:
        event(world)
        world.settle()
        # Delta's library starts dozens of threads for a burst, and ends them 10 s after it.
        with contextlib.suppress(GaveUp):
            eventually(lambda: not any(_held_by_jobs(world).values()), "idle threads to end")
        held = _held_by_jobs(world)
        too_high = [text for text, is_too_high in held.items() if is_too_high]
        return too_high, list(held) if shows_costs else []

    with contextlib.ExitStack() as stack:
        world = DatabaseWorld(stack, directory / PART, ports=ports, seed=seed)
        verdicts = Verdicts(world.health)
        return sum(verdicts.judge(name_of(event), partial(live_through, event)) for event in events)


def _held_by_jobs(world: DatabaseWorld) -> dict[str, bool]:
    return held_by(world.job_processes(), HELD_MAX)
