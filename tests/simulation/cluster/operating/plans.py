"""The plan of a run with an operator: the operator's events, mixed with the usual faults."""

from __future__ import annotations

import random
from dataclasses import dataclass, replace
from typing import Final

from raftlog.testing.simulation.schedule import Fault, Kind, draw_faults, every, one, two
from tests.simulation.cluster import plans

SHAPES: Final = ((3, 3), (3, 3), (4, 3), (5, 3), (4, 1))  # (nodes, voters among them)
DURABLE_SHARE: Final = 0.4
CONSENTS_SHARE: Final = 0.4
IGNORES_CASE_SHARE: Final = 0.25
FAULTS_SHARE: Final = 0.75  # Share of seeds that also have the faults of the other runs.

# `events.py` implements these.
EVENTS: Final[tuple[Kind, ...]] = (
    ("disk missing", 5, one),
    ("disk swapped for an empty one", 5, one),
    ("disks exchanged", 3, two),
    ("disk restored", 5, one),
    ("old disk comes back", 3, one),
    ("directory dropped", 4, one),
    ("replaced process wakes up", 5, one),
    ("two processes with one id", 4, one),
    ("machine stays dead", 2, one),
    ("power loss, one stays dead", 3, one),
    ("only a stale replica is left", 5, one),
    ("address changes", 2, one),
    ("all addresses change", 1, every),
    ("disks accepted again", 2, one),
    ("power loss of all", 2, every),
)
# `commands.py` implements these.
COMMANDS: Final[tuple[Kind, ...]] = (
    ("reassign", 6, one),
    ("move between disks", 6, one),
    ("elect preferred leaders", 2, one),
    ("elect uncleanly", 3, one),
    ("create a topic", 3, one),
    ("delete a topic", 2, one),
    ("delete records", 1, one),
    ("unregister", 2, one),
)
# Nothing is compacted in these runs.
FAULTS: Final[tuple[Kind, ...]] = (
    *(kind for kind in plans.KINDS if not kind[0].endswith("at a swap")),
    ("one disk fails", 3, one),
)


@dataclass(frozen=True, slots=True)
class OperatorPlan(plans.Plan):
    # True if the operator asks for unclean elections without waiting for all replicas.
    consents: bool = False
    # True if the disks ignore case, and the operator creates `Orders` beside `orders`.
    ignores_case: bool = False


def plan(
    seed: int, *, until_s: float = plans.FAULTS_UNTIL_S, windows: bool = False
) -> OperatorPlan:
    """Return the plan for a seed."""
    rng = random.Random(f"{seed} operator")
    nodes, voters = rng.choice(SHAPES)
    durable, consents, ignores_case, has_faults = (
        rng.random() < share
        for share in (DURABLE_SHARE, CONSENTS_SHARE, IGNORES_CASE_SHARE, FAULTS_SHARE)
    )
    drawn = OperatorPlan(
        seed,
        until_s,
        (),
        nodes,
        voters,
        (),
        disks=True,
        durable=durable,
        min_isr=rng.choice((1, 2)),
        consents=consents,
        ignores_case=ignores_case,
    )
    names = list(range(1, nodes + 1))
    faults = [
        fault
        for kinds in (EVENTS, COMMANDS, FAULTS)[: 2 + has_faults]
        for fault in draw_faults(rng, kinds, names, until_s=until_s)
    ]
    drawn = replace(drawn, windows=windows, ignores_case=ignores_case or windows)
    return replace(drawn, faults=tuple(sorted(faults, key=lambda fault: fault.at_s)))


def only(kind: str, seed: int, **fields: object) -> OperatorPlan:
    """Return a short plan with one kind of event, and no other faults.

    `fields` override those of the seed's plan.
    """
    drawn = replace(plan(seed), **fields)
    rng = random.Random(f"{seed} {kind}")
    names = list(range(1, drawn.nodes + 1))
    faults = tuple(
        Fault(at_s, kind, 7.0, tuple(rng.sample(names, 2)), round(rng.random(), 6))
        for at_s in (1.0, 13.0)
    )
    return replace(drawn, until_s=15.0, faults=faults)
