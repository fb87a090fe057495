"""Reduces a failing run to fewer faults and less time, by Zeller's delta debugging.

It tries each fault alone first, because often one is enough. Removing faults step by step may not
find that one: each removal also changes the timing of everything after it.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

from raftlog.testing.simulation.schedule import Fault, Plan

if TYPE_CHECKING:
    from raftlog.testing.simulation.program_run import Outcome

TRIES_MAX: Final = 60


class Shrunk(NamedTuple):
    """The smallest failing run that was found, and the number of runs it took."""

    outcome: Outcome
    tries: int


def shrink(
    failing: Outcome, rerun: Callable[[Plan], Outcome], *, tries_max: int = TRIES_MAX
) -> Shrunk:
    """Return a smaller run with the same seed that still fails one of the same checks."""
    wanted = checkers_of(failing)
    best = failing
    tries = 0

    def fails(plan: Plan) -> bool:
        nonlocal best, tries
        tries += 1
        outcome = rerun(plan)
        if wanted & checkers_of(outcome):
            best = outcome
            return True
        return False

    faults = failing.plan.faults
    if 1 < len(faults) <= tries_max // 2:
        for fault in faults:
            if fails(dataclasses.replace(failing.plan, faults=(fault,))):
                break

    # Remove parts of the faults. If no part can be removed, halve the size of the parts.
    parts = 2
    while len(best.plan.faults) >= 1 and tries < tries_max:
        size = max(1, -(-len(best.plan.faults) // parts))
        if _drop_a_part(best.plan, size, fails, tries_left=lambda: tries_max - tries):
            parts = max(parts - 1, 2)
        elif size == 1:
            break
        else:
            parts = min(2 * parts, len(best.plan.faults))

    # Last, try to end the run soon after its last fault.
    end_s = max((fault.at_s + fault.for_s for fault in best.plan.faults), default=1.0) + 1.0
    if end_s < best.plan.until_s and tries < tries_max:
        fails(dataclasses.replace(best.plan, until_s=end_s))
    return Shrunk(best, tries)


def checkers_of(outcome: Outcome) -> frozenset[str]:
    """Return the names of the checks that failed."""
    return frozenset(problem.partition(":")[0] for problem in outcome.problems)


def _drop_a_part(
    plan: Plan, size: int, fails: Callable[[Plan], bool], *, tries_left: Callable[[], int]
) -> bool:
    """Rerun without each slice of `size` faults. Return True at the first run that still fails."""
    faults: Sequence[Fault] = plan.faults
    for begin in range(0, len(faults), size):
        if tries_left() <= 0:
            return False
        rest = (*faults[:begin], *faults[begin + size :])
        if fails(dataclasses.replace(plan, faults=rest)):
            return True
    return False
