"""PURE: the losses and changes at which a job waits for a person's decision."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Literal

from .problems import Cause, Problem

# These are also the keys in the figures of a problem. The value has ids, separated by spaces.
type Question = Literal["loss", "change"]


def ids_in(problems: Iterable[Problem], question: Question) -> frozenset[str]:
    """Return the ids of the losses, or of the changes, that these problems show."""
    return frozenset(
        each for problem in problems for each in str(problem.figures.get(question, "")).split()
    )


def details_of(problems: Iterable[Problem], ids: frozenset[str]) -> list[str]:
    """Return the texts of the losses and changes that have these ids."""
    found = (each for each in problems if ids & (ids_in([each], "loss") | ids_in([each], "change")))
    return list(dict.fromkeys(each.detail for each in found))


def is_only_change(problems: Iterable[Problem]) -> bool:
    """True if a job has stopped, but only to have a change accepted. Nothing is lost."""
    stops = [each for each in problems if each.code is Cause.POSSIBLE_LOSS]
    return bool(stops) and all(
        ids_in([each], "change") and not ids_in([each], "loss") for each in stops
    )
