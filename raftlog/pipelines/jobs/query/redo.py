"""Computes the windows of a changed query again, in steps.

The offsets stay where they are. Each step commits the next window as `Facts.redo_ms`, so a
restart continues there.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from typing import Final

from raftlog.base.text.display import counted, iso_time
from raftlog.pipelines.tables.scan import Offsets, Scanner
from raftlog.pipelines.tables.table import TIMES_MS

from .grid import Grid
from .window_index import by_window
from .windows import Windows

# The rows of a step are in memory until its commit. A step takes no further window after these.
WINDOWS_MAX: Final = 200
RECORDS_MAX: Final = 100_000


def redo(
    windows: Windows,
    scanner: Scanner,
    read: Offsets,
    since_ms: int,
    *,
    commit: Callable[[int | None], None],
    warn: Callable[[str], None],
) -> None:
    """Compute the windows of the `read` records, and say which ones change. Raises ClientError.

    `commit` takes a step, and stores the start of the next window.
    """
    has_begun = False
    for starts_ms, next_ms in _steps(scanner, read, windows.grid, since_ms):
        windows.redo(starts_ms)
        commit(next_ms)
        if kept := set(starts_ms) - set(windows.redone):
            warn(
                f"retention has cut {counted(len(kept), 'window')} up to "
                f"{iso_time(max(kept))}, whose rows stay those of the earlier query"
            )
        if windows.redone and not has_begun:
            has_begun = True
            verb = "continues" if since_ms else "begins"
            warn(f"the change {verb} with the window {iso_time(windows.redone[0])}")
    windows.redo(())
    if not has_begun:
        warn("no whole window is left, so the change begins with the next one")


def _steps(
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
