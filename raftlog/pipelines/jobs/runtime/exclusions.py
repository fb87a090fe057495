"""PURE: finds an `--exclude` that is probably misspelt, so that a job would copy too much.

An exclusion that matches nothing may be meant for a later topic or table. So it is refused only if
it resembles a name that the job would copy.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from fnmatch import fnmatchcase
from typing import Final

NAMED_MAX: Final = 5


def matching_nothing(exclusions: Iterable[str], names: Collection[str]) -> list[str]:
    return [
        pattern
        for pattern in exclusions
        if pattern not in names and not any(fnmatchcase(name, pattern) for name in names)
    ]


def refusal_of(pattern: str, similar: list[str], *, noun: str, verb: str = "copied") -> str:
    """Return the error for an exclusion that matches no `noun`, but resembles these names."""
    names = ", ".join(similar[:NAMED_MAX])
    if len(similar) > NAMED_MAX:
        names += f" and {len(similar) - NAMED_MAX} more"
    return (
        f"--exclude {pattern} matches no {noun}, but is close to {names}, which would be {verb}. "
        f"Correct it. If it is meant for a later {noun}, add {names} to the {noun}s by name"
    )
