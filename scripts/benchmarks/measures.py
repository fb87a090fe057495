"""One line in a table of results."""

from __future__ import annotations

import statistics
from dataclasses import dataclass, field
from typing import Final

MEBIBYTE: Final = 1024 * 1024
INDENT: Final = "  "  # A row that begins with it says more about the row above.


@dataclass(slots=True)
class Measure:
    """One line of the table: what was measured, its unit, its target and all samples."""

    what: str
    unit: str
    target: str = ""
    samples: list[float] = field(default_factory=list)

    def row(self) -> list[str]:
        if not self.samples:
            return [self.what, "-", "-", "-", "0", self.target]
        shown = [
            number(value)
            for value in (statistics.median(self.samples), min(self.samples), max(self.samples))
        ]
        return [
            self.what,
            f"{shown[0]} {self.unit}",
            *shown[1:],
            str(len(self.samples)),
            self.target,
        ]


def number(value: float) -> str:
    if abs(value) >= 100:
        return f"{value:,.0f}"
    if abs(value) >= 10:
        return f"{value:.1f}"
    return f"{value:.2f}"
