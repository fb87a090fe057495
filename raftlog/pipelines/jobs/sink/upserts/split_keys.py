"""Finds a key that has several rows, because its records are in several partitions.

The search reads all keys. So it runs only at a start, after a commit has met such a key, and
after later commits until none is left.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from typing import Final

PAUSE_FACTOR: Final = 20  # The pause after a search is this many times as long as the search.


class SplitKeySearch:
    def __init__(self, count: Callable[[], int]) -> None:
        self.surplus_count = 0  # The number of rows minus the number of keys.
        self.may_exist = True
        self._count = count
        self._offsets: Mapping[int, int] = {}
        self._due_s = 0.0

    def update(self, offsets: Mapping[int, int], *, may_wait: bool) -> None:
        """`offsets` are those of the last commit. Raises ClientError."""
        started_s = time.monotonic()
        if not self.may_exist or offsets == self._offsets or (may_wait and started_s < self._due_s):
            return
        self.surplus_count = self._count() if len(offsets) > 1 else 0
        self.may_exist = self.surplus_count > 0
        self._offsets = dict(offsets)
        self._due_s = started_s + PAUSE_FACTOR * (time.monotonic() - started_s)
