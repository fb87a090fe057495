"""The steps of a fair comparison.

Warm each system with the same load, and then measure the systems alternately.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from itertools import chain
from typing import Final, NamedTuple

from clusters.local_cluster import LocalCluster, cpu_s

from benchmarks.measures import Measure
from benchmarks.shared import pids_of
from benchmarks.warming import JVM_S_MIN, Outcome, warm_up

ROUND_S: Final = 1.0  # One sample, or one round of a warm-up.

type Kinds = Sequence[type[LocalCluster]]
type Comparison = list[list[Measure]]  # The same rows for each kind of cluster.
type Workload = Callable[[int, Kinds], Comparison]  # It takes the number of samples.


class Work(NamedTuple):
    """The work that a cluster has done.

    It has the number of requests or records, the elapsed time, and the CPU time of all nodes.
    """

    units: int
    seconds: float
    cpu_s: float

    @property
    def rate_per_s(self) -> float:
        return self.units / self.seconds

    @property
    def cost_us(self) -> float:
        return 1e6 * self.cpu_s / self.units


def timed(cluster: LocalCluster, load: Callable[[LocalCluster], int]) -> Work:
    """Run a load, which returns the number of its requests or records."""
    pids = pids_of(cluster)
    before_s = sum(map(cpu_s, pids))
    began_s = time.monotonic()
    units = load(cluster)
    return Work(units, time.monotonic() - began_s, sum(map(cpu_s, pids)) - before_s)


def repeated[T](step: Callable[[], T]) -> list[T]:
    """Call `step` again and again for one round, and return its results."""
    results = []
    end_s = time.monotonic() + ROUND_S
    while time.monotonic() < end_s:
        results.append(step())
    return results


def warm(
    clusters: Sequence[LocalCluster],
    load: Callable[[LocalCluster], Outcome],
    *,
    jvm_s_min: float = JVM_S_MIN,
) -> None:
    """Warm one cluster after the other with the load that will be measured."""
    for cluster in clusters:
        print(f"  {cluster.name}:", end="", file=sys.stderr, flush=True)
        warm_up(partial(load, cluster), pids_of(cluster), jvm_s_min=jvm_s_min)


def in_turns[T](
    runs: int, systems: Sequence[T], sample: Callable[[T], Sequence[float]], *rows: Measure
) -> Comparison:
    """Take `runs` samples of each system, alternately. `sample` returns one value for each row."""
    measures = [[replace(row, samples=[]) for row in rows] for _ in systems]
    for _ in range(runs):
        for system, own in zip(systems, measures, strict=True):
            for measure, value in zip(own, sample(system), strict=True):
                measure.samples.append(value)
    return measures


def joined(*parts: Comparison) -> Comparison:
    """Return one comparison with the rows of all parts."""
    return [list(chain(*rows)) for rows in zip(*parts, strict=True)]
