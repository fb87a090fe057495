"""PURE: finds a record that kills its worker, and costs nothing until a worker was killed.

A turn is a series of records that one partition runs before it gives up its thread. After a crash,
the next worker commits the size of each turn before it begins. If that worker dies too, its
successor runs that many records one by one. A crash in a turn of one record identifies the record.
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
