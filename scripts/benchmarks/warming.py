"""Warm a system up until its CPU time per request stops falling, and its rate stops rising.

A JVM needs that to show its real speed.
"""

from __future__ import annotations

import os
import statistics
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from clusters.local_cluster import cpu_s

# Replaces SECONDS_MAX. With 0, the load runs once, which is enough to try a benchmark.
LIMIT_VARIABLE: Final = "BENCH_WARM_UP_S"
SECONDS_MAX: Final = 90.0
ROUNDS_MIN: Final = 3
# Rounds. The median of the last window is compared with the median of the window before it.
WINDOW: Final = 4
FALL_MAX: Final = 0.05  # A smaller fall of the cost, or rise of the rate, is noise.
# After a larger fall since the first round, only two whole windows can end the warm-up.
FIRST_FALL_MAX: Final = 0.2
# The share of the CPU time. The cost can stay level for many seconds while a JVM's compiler is
# still busy.
COMPILING_MAX: Final = 0.1


class Round(NamedTuple):
    """The result of one call of the load."""

    cost_s: float  # The CPU time for each request or record.
    compiling: float = 0.0  # The share of that time that went to the compiler threads of a JVM.
    rate_per_s: float = 0.0


def warm_up(load: Callable[[], int], pids: Sequence[int], *, seconds_min: float = 0.0) -> float:
    """Call `load` until these processes are warm: see `is_warm`.

    Print and return the seconds that this took.

    `load` runs the workload for about two seconds, and returns the number of its requests or
    records.
    """
    seconds_max = float(os.environ.get(LIMIT_VARIABLE) or max(SECONDS_MAX, 2 * seconds_min))
    rounds: list[Round] = []
    began_s = time.monotonic()
    while True:
        before_s = sum(map(cpu_s, pids))
        compiled_s = sum(map(compiler_cpu_s, pids))
        round_began_s = time.monotonic()
        units = load()
        rate_per_s = units / max(time.monotonic() - round_began_s, 1e-9)
        used_s = max(sum(map(cpu_s, pids)) - before_s, 1e-9)
        compiling = (sum(map(compiler_cpu_s, pids)) - compiled_s) / used_s
        rounds.append(Round(used_s / max(units, 1), compiling, rate_per_s))
        seconds = time.monotonic() - began_s
        is_done = seconds >= seconds_min and is_warm(rounds)
        if is_done or seconds >= seconds_max:
            break
    outcome = "warm after" if is_done else "NOT WARM at the limit, after"
    costs = (
        f"CPU time per unit from {1e6 * rounds[0].cost_s:,.2f} to {1e6 * rounds[-1].cost_s:,.2f} µs"
    )
    print(
        f"  {outcome} {seconds:.0f} s: {costs}, {rounds[-1].compiling:.0%} of it for compiling",
        file=sys.stderr,
        flush=True,
    )
    return seconds


def is_warm(rounds: Sequence[Round]) -> bool:
    """Return True if the cost no longer falls, the rate no longer rises, and no compiler works."""
    if len(rounds) < ROUNDS_MIN:
        return False
    size = min(WINDOW, (len(rounds) + 1) // 2)
    older = rounds[:-size][-size:]
    newer = rounds[-size:]
    before_s, now_s = (
        statistics.median(each.cost_s for each in window) for window in (older, newer)
    )
    if len(rounds) < 2 * WINDOW and now_s < (1 - FIRST_FALL_MAX) * rounds[0].cost_s:
        return False
    rate_before, rate_now = (
        statistics.median(each.rate_per_s for each in window) for window in (older, newer)
    )
    return (
        now_s >= (1 - FALL_MAX) * before_s
        and rate_now <= (1 + FALL_MAX) * rate_before
        and statistics.mean(each.compiling for each in newer) <= COMPILING_MAX
    )


def compiler_cpu_s(pid: int) -> float:
    """Return the CPU time of a JVM's compiler threads.

    It is 0 for other programs, and on systems other than Linux.
    """
    ticks = 0
    for path in Path(f"/proc/{pid}/task").glob("*/stat"):
        with suppress(OSError):  # The thread has ended.
            name, _, fields = path.read_text().rpartition(")")
            if "CompilerThre" in name:
                ticks += sum(map(int, fields.split()[11:13]))
    return ticks / os.sysconf("SC_CLK_TCK") if ticks else 0.0
