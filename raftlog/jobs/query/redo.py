"""Divides the windows of a changed query into steps.

The offsets stay where they are. Each step commits the next window as `Facts.redo_ms`, so a
restart continues there.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Final

from raftlog.tables.scan import Offsets, Scanner
from raftlog.tables.table import TIMES_MS

from .grid import Grid
from .window_index import by_window

# The rows of a step are in memory until its commit. A step takes no further window after these.
WINDOWS_MAX: Final = 200
RECORDS_MAX: Final = 100_000


def redo_steps(
    scanner: Scanner, offsets: Offsets, grid: Grid, since_ms: int
) -> Iterator[tuple[list[int], int | None]]:
    """Yield the starts of each step's windows, and that of the next window. Raises ClientError.

    The source tells the windows, because the earlier query may have given no rows for some.
    """
    counts: Counter[int] = Counter()
    for raw, _ in scanner.chunks(offsets):
        for start_ms, rows in by_window(raw["timestamp_ms"].to_numpy(), grid):
            counts[start_ms] += len(rows)
    step: list[int] = []
    for start_ms in sorted(each for each in counts if since_ms <= each < TIMES_MS.stop):
        if len(step) >= WINDOWS_MAX or sum(counts[each] for each in step) >= RECORDS_MAX:
            yield step, start_ms
            step = []
        step.append(start_ms)
    yield step, None
