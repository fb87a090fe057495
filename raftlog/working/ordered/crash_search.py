"""PURE: finds a record that kills its worker, and costs nothing until a worker was killed.

The next worker commits before each of its first turns how many records that turn has. If it dies
too, its successor runs as many records one by one. A death in a turn of one record names it.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

SINGLES_MIN: Final = 20
SEARCH_S: Final = 2.0  # Well above the time between two commits, in which the killer began.


@dataclass
class CrashSearch:
    """The records that must still run one by one, and the time for the turns after them."""

    singles: int
    left_s: float = SEARCH_S

    def count(self, took_s: float) -> bool:
        """Count a turn that has succeeded, and return False if the search is over."""
        if self.singles:
            self.singles -= 1
        else:
            self.left_s -= took_s
        return self.left_s > 0
