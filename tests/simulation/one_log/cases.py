"""Combines a history with damages and crash points.

A history or an operation runs once, and its disk is copied before each change.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterator
from dataclasses import replace
from functools import cache
from typing import Final

from raftlog.testing.simulation import virtual_time
from tests.simulation.cluster.damage import stored
from tests.simulation.cluster.damage.harms import CUT, FLIP, GONE, MISSING
from tests.simulation.one_log import checks
from tests.simulation.one_log.checks import CLEANER, READER, SCRUB, UNCHECKED_READER, Case
from tests.simulation.one_log.damages import Damage, Leftovers, damages_of
from tests.simulation.one_log.histories import OPERATIONS, Steps, compact, expire, reset, roll
from tests.simulation.one_log.replica import Replica, Stopped

POWER_CUTS: Final = 2  # At each crash point. Each keeps other unsynced writes.


async def _run(replica: Replica, *steps: Steps) -> Stopped:
    async with asyncio.timeout(checks.CASE_S_MAX):
        await replica.start()
        for step in steps:
            await step(replica)
    replica.disk.on_operation = None
    return replica.snapshot()


@cache
def _built(history: Steps) -> Stopped:
    return virtual_time.run(_run(Replica(Stopped()), history))


def _kills(stopped: Stopped, operation: Steps) -> list[Case]:
    """Return a case for each change that a start and an operation make to the disk."""
    replica = Replica(stopped)
    cases: list[Case] = []

    def note(action: str, path: str) -> None:
        if action != "read" and (action != "open" or path not in replica.disk._names):
            moment = f"{operation.__name__} {len(cases)}, before {action} {stored.name_of(path)}"
            cases.append(Case(moment=moment, stopped=replica.snapshot()))

    replica.disk.on_operation = note
    end = virtual_time.run(_run(replica, operation))
    return [*cases, Case(moment=f"after {operation.__name__}", stopped=end)]


def _with_power_cuts(kills: list[Case], rng: random.Random) -> list[Case]:
    """Add power cuts. Of the crashes that leave the same files, keep the last."""
    distinct = {}
    for kill in kills:
        cuts = [
            Case(moment=f"{kill.moment}, power cut", stopped=kill.stopped.copy())
            for _ in range(POWER_CUTS)
        ]
        for cut in cuts:
            cut.stopped.disk.crash(rng)
        for case in (*cuts, kill):
            distinct[case.stopped.ledger, *case.stopped.files().items()] = case
    return list(distinct.values())


def _damaged(case: Case, damage: Damage, rng: random.Random) -> Case:
    users = [READER, READER, SCRUB, CLEANER]
    if damage.harm.kind != FLIP or not damage.strikes_records:
        users.append(UNCHECKED_READER)  # It gets the stored bytes, also with flipped bits.
    return replace(case, damage=damage, first=rng.choice(users))


def lost_segments(history: Steps, rng: random.Random) -> Iterator[Case]:
    """No damage, and the loss of each segment with all its files."""
    intact = Case(moment="clean stop", stopped=_built(history))
    yield intact
    for damage in damages_of(intact.stopped.files()):
        if damage.harm.kind == GONE:
            yield replace(intact, damage=damage)


def damages(history: Steps, rng: random.Random) -> Iterator[Case]:
    """Each damage: after a clean stop, after a kill, and while the node runs."""
    stopped = _built(history)
    killed = virtual_time.run(_run(Replica(stopped)))
    for case, struck in (
        (Case(moment="clean stop", stopped=stopped), stopped),
        (Case(moment="kill", stopped=killed), killed),
        (Case(moment="running", stopped=stopped, is_running=True), killed),
    ):
        for damage in damages_of(struck.files()):
            yield _damaged(case, damage, rng)


def crashes(history: Steps, rng: random.Random) -> Iterator[Case]:
    """Each crash point of each operation: without damage, and with one that is drawn."""
    kills = [case for operation in OPERATIONS for case in _kills(_built(history), operation)]
    for case in _with_power_cuts(kills, rng):
        yield case
        possible = list(damages_of(case.stopped.files()))
        kind = rng.choice(sorted({damage.harm.kind for damage in possible}))
        yield _damaged(case, rng.choice([each for each in possible if each.harm.kind == kind]), rng)


def lost_starts(history: Steps, rng: random.Random) -> Iterator[Case]:
    """The loss of the first segment, at each crash point while others are deleted or replaced."""
    kills = [case for each in (expire, reset, compact) for case in _kills(_built(history), each)]
    for case in _with_power_cuts(kills, rng):
        files = case.stopped.files()
        kind = rng.choice((GONE, MISSING))
        losses = (
            each for each in damages_of(files) if each.strikes_records and each.harm.kind == kind
        )
        if any(path.endswith(".deleted") for path in files):
            yield replace(case, damage=next(losses, None))


def interrupted_repairs(history: Steps, rng: random.Random) -> Iterator[Case]:
    """Each crash point of the repair of a lost, a cut and a changed segment, which are drawn."""
    struck = _built(history)
    possible = [damage for damage in damages_of(struck.files()) if damage.strikes_records]
    for kind in (GONE, CUT, FLIP):
        damage = rng.choice([each for each in possible if each.harm.kind == kind])
        damaged = struck.copy()
        damage.do(damaged.disk)
        for case in _with_power_cuts(_kills(damaged, checks.repair), rng):
            yield replace(case, damage=damage, struck=struck)


def copies_in_two_passes(history: Steps, rng: random.Random) -> Iterator[Case]:
    """A first copy at each point of each operation, and a second one after a clean stop."""
    for operation in OPERATIONS:
        later = (roll, compact) if operation is compact else ()
        second = virtual_time.run(_run(Replica(_built(history)), operation, *later, Replica.stop))
        current = second.files()
        distinct = {}
        for first in _kills(_built(history), operation):
            files = first.stopped.files()
            left = {path: content for path, content in files.items() if path not in current}
            distinct[tuple(left)] = replace(first, stopped=second, damage=Leftovers(left))
        yield from distinct.values()
