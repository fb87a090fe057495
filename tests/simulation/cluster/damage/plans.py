"""What damage adds to the plan of a run."""

from __future__ import annotations

import dataclasses
import random
from typing import Final

from raftlog.testing.simulation.schedule import Fault
from tests.simulation.cluster.plans import Plan

WHILE_RUNNING: Final = "damage"
OF_TWO: Final = "damage of two replicas"
AFTER_A_STOP: Final = "damage after a stop"
AFTER_A_KILL: Final = "damage after a kill"
KINDS: Final = (WHILE_RUNNING, OF_TWO, AFTER_A_STOP, AFTER_A_KILL)
WEIGHTS: Final = (4, 2, 2, 1)

DAMAGE_SHARE: Final = 0.5  # Share of seeds with damage.
SCRUB_INTERVALS_MS: Final = (0, 0, 500, 3000)
CALM_S_MAX: Final = 4.0
STOPPED_S_MAX: Final = 2.0
# Many segments, and indexes that have entries. The rate lets a scrub pass all logs in a second.
SETTINGS: Final = {
    "log.segment.bytes": "2048",
    "log.index.interval.bytes": "256",
}
SCRUB_SETTINGS: Final = {"log.scrub.bytes.per.second": "10000000"}


def with_scrubs[AnyPlan: Plan](drawn: AnyPlan, *, damage: bool | None = None) -> AnyPlan:
    """Return the plan with frequent scrubs or none, and with damage.

    If `damage` is None, the seed decides.
    """
    rng = random.Random(f"{drawn.seed} damage")
    drawn = dataclasses.replace(drawn, scrub_ms=rng.choice(SCRUB_INTERVALS_MS))
    is_drawn = rng.random() < DAMAGE_SHARE
    if damage is False or (damage is None and not is_drawn):
        return drawn

    faults = list(drawn.faults)
    at_s = 1.0
    while (at_s := at_s + rng.uniform(0, CALM_S_MAX)) < drawn.until_s:
        [kind] = rng.choices(KINDS, WEIGHTS)
        nodes = rng.sample(range(1, drawn.nodes + 1), 2 if kind == OF_TWO else 1)
        for_s = rng.uniform(0, STOPPED_S_MAX)
        faults.append(
            Fault(round(at_s, 3), kind, round(for_s, 3), tuple(nodes), round(rng.random(), 6))
        )
    faults.sort(key=lambda fault: fault.at_s)
    # A node can't tell damage among its newest records from a torn write. So two replicas must have
    # each record.
    return dataclasses.replace(drawn, faults=tuple(faults), damage=True, min_isr=2)


def settings_of(drawn: Plan) -> dict[str, str]:
    settings = dict(SETTINGS) if drawn.damage else {}
    if drawn.scrub_ms is not None:
        settings |= SCRUB_SETTINGS | {"log.scrub.interval.ms": str(drawn.scrub_ms)}
    return settings
