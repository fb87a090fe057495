"""Warm a system up with a workload until the figure of that workload is steady.

A JVM needs that to show its real speed. Another figure can't stand in: under a paced load, the rate
and the CPU time are level long before the latency is.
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
SECONDS_MAX: Final = 600.0
ROUNDS_MIN: Final = 6
# A JVM's figure can stay level for a while and then improve, so its warm-up has a minimum. That
# counts for each JVM, because they share the cores while they compile.
JVM_S_MIN: Final = 15.0
# For a load that is paced or has several shapes: each path needs longer to get hot.
JVM_LONG_S_MIN: Final = 60.0
FALL_MAX: Final = 0.05  # A smaller improvement is noise.
COMPILING_MAX: Final = 0.05  # The share of the CPU time that a JVM's compiler may still take.

# What one round of a load returns: the number of its requests or records if the workload measures
# a rate, or the milliseconds of each if it measures a latency.
type Outcome = int | Sequence[float]


class Round(NamedTuple):
    """The result of one call of the load."""

    figure_s: float  # The median latency, or the inverse of the rate.
    cost_s: float  # The CPU time for each request or record.
    compiling: float = 0.0  # The share of that time that went to the compiler threads of a JVM.


def warm_up(
    load: Callable[[], Outcome], pids: Sequence[int], *, jvm_s_min: float = JVM_S_MIN
) -> str:
    """Call `load`, which runs for a second or two, until these processes are warm.

    Print how long that took, and how the figure changed. Return the first part of that line.
    """
    seconds_max = float(os.environ.get(LIMIT_VARIABLE) or SECONDS_MAX)
    seconds_min = jvm_s_min * sum(compiler_cpu_s(pid) > 0 for pid in pids)
    rounds: list[Round] = []
    began_s = time.monotonic()
    while True:
        rounds.append(_run_round(load, pids))
        seconds = time.monotonic() - began_s
        is_done = seconds >= seconds_min and is_warm(rounds)
        if is_done or seconds >= seconds_max:
            break
    verdict = "warm after" if is_done else "NOT WARM at the limit, after"
    thirds = _thirds(rounds)
    figures = " → ".join(f"{1e6 * third.figure_s:,.2f}" for third in thirds)
    print(
        f"  {verdict} {seconds:.0f} s: {figures} µs a request or record, "
        f"{thirds[-1].compiling:.0%} of the CPU time for compiling",
        file=sys.stderr,
        flush=True,
    )
    return f"{verdict} {seconds:.0f} s"


def is_warm(rounds: Sequence[Round]) -> bool:
    """Return True if the last third of the rounds is no better than the third before it.

    The thirds grow with the warm-up, so a slow improvement does not pass for noise.
    """
    if len(rounds) < ROUNDS_MIN:
        return False
    _, before, now = _thirds(rounds)
    return (
        now.figure_s >= (1 - FALL_MAX) * before.figure_s
        and now.cost_s >= (1 - FALL_MAX) * before.cost_s
        and now.compiling <= COMPILING_MAX
    )


def _thirds(rounds: Sequence[Round]) -> list[Round]:
    """Return the medians of each third of the rounds. A third without rounds is left out."""
    count = len(rounds)
    parts = [rounds[count * index // 3 : count * (index + 1) // 3] for index in range(3)]
    return [Round(*map(statistics.median, zip(*part, strict=True))) for part in parts if part]


def _run_round(load: Callable[[], Outcome], pids: Sequence[int]) -> Round:
    before_s = sum(map(cpu_s, pids))
    compiled_s = sum(map(compiler_cpu_s, pids))
    began_s = time.monotonic()
    outcome = load()
    if isinstance(outcome, int):
        units = max(outcome, 1)
        figure_s = (time.monotonic() - began_s) / units
    else:
        units = len(outcome)
        figure_s = statistics.median(outcome) / 1000
    used_s = max(sum(map(cpu_s, pids)) - before_s, 1e-9)
    compiling = (sum(map(compiler_cpu_s, pids)) - compiled_s) / used_s
    return Round(figure_s, used_s / units, compiling)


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
