"""What tiered storage adds to the plan of a run: settings, and faults of the store."""

from __future__ import annotations

import dataclasses
import random
from typing import Final

from raftlog.testing.simulation.schedule import draw_faults, every
from tests.simulation.cluster.nemesis import STORE_FAULTS
from tests.simulation.cluster.plans import Plan

SETTINGS: Final = {
    "archive.url": "/archive",
    "archive.interval.ms": "3000",
    "archive.history.ms": "0",
    "log.retention.check.interval.ms": "1000",
    "remote.fetch.max.wait.ms": "300",
}


def tiered[AnyPlan: Plan](drawn: AnyPlan) -> AnyPlan:
    """Return the plan with tiered topics.

    The store works for at least half of the time, so that segments leave the disks.
    """
    rng = random.Random(f"{drawn.seed} tiering")
    of_store = draw_faults(
        rng, [(kind, 1, every) for kind in STORE_FAULTS], [], until_s=drawn.until_s
    )
    faults = [
        *drawn.faults,
        *(dataclasses.replace(fault, for_s=round(fault.for_s / 3, 3)) for fault in of_store),
    ]
    return dataclasses.replace(
        drawn,
        faults=tuple(sorted(faults, key=lambda fault: fault.at_s)),
        local_bytes=rng.choice((0, 0, 400, 1000)),
    )


def configs_of(drawn: Plan) -> dict[str, str]:
    """Return the configs that tier a topic, if the plan says so."""
    if drawn.local_bytes is None:
        return {}
    return {
        "remote.storage.enable": "true",
        "segment.bytes": "1024",
        "local.retention.bytes": str(drawn.local_bytes),
    }
