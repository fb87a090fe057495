"""Ready-made checks of what a program has done. A check gets the run and returns its problems.

A check of your own is a function like these. It can also use `assert`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Final

from raftlog.testing.simulation.run import Event, Run, comparable

SHOWN_MAX: Final = 5

Check = Callable[[Run], "list[str] | None"]


def at_least_once(run: Run) -> list[str]:
    """Check that each event was handled: there is an effect for it."""
    effects = Counter(map(comparable, run.effects))
    missing = []
    for event in run.events:
        effect = _effect_of(run, event)
        if effects[effect] == 0:
            missing.append(f"{event} was never handled")
        effects[effect] -= 1
    return missing[:SHOWN_MAX]


def exactly_once(run: Run) -> list[str]:
    """Check that each event has exactly one effect, and that there are no others."""
    found = Counter(map(comparable, run.effects))
    expected = Counter(_effect_of(run, event) for event in run.events)
    repeated = found - expected
    return at_least_once(run) + [
        f"{effect} has {count} effects too many"
        for effect, count in repeated.most_common(SHOWN_MAX)
    ]


def in_order(run: Run) -> list[str]:
    """Check that events with the same key are handled in their order.

    When an event is handled again, only the first time counts.
    """
    first: dict[str, int] = {}  # The position at which each effect first happened.
    for number, effect in enumerate(map(comparable, run.effects)):
        first.setdefault(effect, number)
    # For each key, the last event that was handled in order, with the position of its effect.
    newest: dict[str, tuple[int, Event]] = {}
    problems = []
    for event in run.events:
        place = first.get(_effect_of(run, event))
        if event.key is None or place is None:
            continue
        older_place, older = newest.get(event.key, (place, event))
        if place < older_place:
            problems.append(
                f"{event} was handled before {older}, which is older and has the same key"
            )
        else:
            newest[event.key] = (place, event)
    return problems[:SHOWN_MAX]


def _effect_of(run: Run, event: Event) -> str:
    return comparable(run.effect_of(event.value))
