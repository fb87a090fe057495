"""An event of the year."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from .world import World


@dataclass(frozen=True)
class Event:
    """Something that happens, and what the operator does about it.

    `happen` finds the shop running and healthy, and leaves it so. Therefore events can come in any
    order. The year checks answers, health and costs after it has returned.
    """

    happen: Callable[[World], None]
    is_short: bool = False  # It belongs to `--short`.
    is_on_one_box: bool = False  # Its cluster is a Box, and not Machines.

    @property
    def name(self) -> str:
        return name_of(self.happen)


def name_of(happen: Callable[..., None]) -> str:
    return happen.__name__.replace("_", "-")
