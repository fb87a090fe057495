"""Measure the CPU time, memory and lag of `raftlog sql --into`, also beside Quix Streams.

The rows of each sample are compared with DuckDB's answer.
"""

from __future__ import annotations

import argparse
import statistics
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing
from functools import cache, partial
from itertools import chain
from typing import Final, NamedTuple

import psutil
from clusters.local_cluster import LocalCluster, cpu_s, peak_memory_bytes, running_cluster
from confluent_kafka import KafkaException

from benchmarks.archive import positive
from benchmarks.client import SAMPLE_TIMEOUT_S
from benchmarks.cluster import measure_and_print
from benchmarks.continuous_setup import (
    PROGRAMS,
    QUERIES,
    QUIX,
    RAFTLOG,
    Clicks,
    Cost,
    Job,
    running_job,
)
from benchmarks.measures import MEBIBYTE, Measure
from benchmarks.shared import ONE_NODE
from raftlog.clients.connection.errors import ClientError

FEW_RECORDS: Final = 1000  # The cost of this backlog counts as that of the start.
BACKLOG_RECORDS_PER_S: Final = 1000  # By their timestamps.
LIVE_RECORDS_PER_S: Final = 5000
LIVE_POLL_S: Final = 0.01
LEADS: Final = {"filter": "≥ 5", "window": "≥ 10"}


class Plan(NamedTuple):
    cluster: LocalCluster
    runs: int
    record_count: int
    live_s: int

    def record_us(self, used_s: float) -> float:
        return 1e6 * max(used_s, 0.01) / self.record_count


@cache
def backlog_of(cluster: LocalCluster, count: int) -> Clicks:
    clicks = Clicks(cluster, count=count, per_s=BACKLOG_RECORDS_PER_S)
    clicks.send_until(count)
    clicks.flush()
    return clicks


def first_cost(query: str, clicks: Clicks, program: str = RAFTLOG) -> Cost:
    with running_job(program, query, clicks) as job:
        return job.catch_up()


def paused_costs(query: str, clicks: Clicks) -> dict[str, tuple[Cost, Cost]]:
    """Return each program's cost of its start, and then of a backlog that came during a pause."""
    clicks.send_until(FEW_RECORDS)
    clicks.flush()
    with ExitStack() as stack:
        starts = {}
        for program in PROGRAMS:
            job = stack.enter_context(running_job(program, query, clicks))
            starts[job] = job.catch_up()
            job.pause()
        clicks.send_until(clicks.count)
        clicks.flush()
        return {job.program: (start, job.catch_up()) for job, start in starts.items()}


def catching_up(plan: Plan, *, query: str) -> Iterator[Measure]:
    rows = {
        program: (
            Measure(f"{query}, {program}: CPU time for a record", "µs"),
            Measure("  CPU time of the start", "s"),
            Measure("  peak memory", "MiB"),
        )
        for program in PROGRAMS
    }
    # A first start reads the backlog twice, because it checks the types that it has guessed.
    first = Measure(f"{query}, {RAFTLOG}: the same at a first start", "µs")
    lead = Measure(f"{query}: raftlog's lead for a record", "times", LEADS.get(query, ""))
    first_lead = Measure("  at a first start", "times", LEADS.get(query, ""))
    yield from chain(*rows.values(), (first, lead, first_lead))
    for _ in range(plan.runs):
        count = FEW_RECORDS + plan.record_count
        clicks = Clicks(plan.cluster, count=count, per_s=BACKLOG_RECORDS_PER_S)
        for program, (started, caught_up) in paused_costs(query, clicks).items():
            record, start, memory = rows[program]
            record.samples.append(plan.record_us(caught_up.cpu_s))
            start.samples.append(started.cpu_s)
            memory.samples.append(caught_up.memory_mib)
        record_us, start_s, _ = (each.samples[-1] for each in rows[RAFTLOG])
        first.samples.append(plan.record_us(first_cost(query, clicks).cpu_s - start_s))
        if QUIX in rows:
            their_us = rows[QUIX][0].samples[-1]
            lead.samples.append(their_us / record_us)
            first_lead.samples.append(their_us / first.samples[-1])


def growth(plan: Plan, *, query: str) -> Iterator[Measure]:
    elapsed = Measure(f"{query}, ten times the backlog: time", "times", "≤ 12")
    record = Measure("  CPU time for each further record", "µs")
    memory = Measure("  peak memory", "MiB")
    memory_before = Measure("  peak memory with a tenth of it", "MiB")
    yield from (elapsed, record, memory, memory_before)
    count = FEW_RECORDS + plan.record_count
    for _ in range(plan.runs):
        small = first_cost(query, backlog_of(plan.cluster, count))
        large = first_cost(query, backlog_of(plan.cluster, 10 * count))
        elapsed.samples.append(large.elapsed_s / small.elapsed_s)
        record.samples.append(1e6 * (large.cpu_s - small.cpu_s) / (9 * count))
        memory.samples.append(large.memory_mib)
        memory_before.samples.append(small.memory_mib)


class Arrivals:
    """Notes when each click has become part of a committed row. Call `close` at the end."""

    def __init__(self, job: Job) -> None:
        self.times_s: dict[int, float] = {}  # By id.
        self._job = job
        self._ids = job.clicks.ids_by_window()
        self._counts = dict.fromkeys(self._ids, 0)
        is_window = job.query == "window"
        self._expected_count = job.clicks.count if is_window else len(job.clicks.answer(job.query))
        self._reader = job.reader()
        self.close = self._reader.close

    @property
    def is_complete(self) -> bool:
        return len(self.times_s) >= self._expected_count

    def poll(self) -> None:
        while (message := self._reader.poll(0)) is not None:
            if message.error():
                continue
            row = self._job.row_of(message)
            ids = row[:1]
            if self._job.query == "window":
                # A page is in one partition, so a count of n means its first n clicks.
                key = row[:2]
                ids = self._ids[key][self._counts[key] : row[2]]
                self._counts[key] = row[2]
            self.times_s.update(dict.fromkeys(ids, time.monotonic()))


def lags_s(clicks: Clicks, jobs: Sequence[Job]) -> list[list[float]]:
    """Send the other clicks steadily. Return how long after its turn each job has shown each."""
    first = clicks.sent_count
    with ExitStack() as stack:
        arrivals = [stack.enter_context(closing(Arrivals(job))) for job in jobs]
        zero_s = time.monotonic() - first / LIVE_RECORDS_PER_S
        while not all(each.is_complete for each in arrivals):
            passed_s = time.monotonic() - zero_s
            if passed_s > clicks.count / LIVE_RECORDS_PER_S + SAMPLE_TIMEOUT_S:
                raise ClientError("not all rows have arrived")
            clicks.send_until(min(clicks.count, int(passed_s * LIVE_RECORDS_PER_S)))
            time.sleep(LIVE_POLL_S)
            for each in arrivals:
                each.poll()
    return [
        [
            time_s - zero_s - number / LIVE_RECORDS_PER_S
            for number, time_s in each.times_s.items()
            if number >= first
        ]
        for each in arrivals
    ]


def live(plan: Plan) -> Iterator[Measure]:
    """Run the filter and the window at the same time, once."""
    count = FEW_RECORDS + plan.live_s * LIVE_RECORDS_PER_S
    clicks = Clicks(plan.cluster, count=count, per_s=LIVE_RECORDS_PER_S)
    clicks.send_until(FEW_RECORDS)
    clicks.flush()
    with ExitStack() as stack:
        jobs = [stack.enter_context(running_job(RAFTLOG, query, clicks)) for query in LEADS]
        for job in jobs:
            job.catch_up()
        before_s = [cpu_s(job.process.pid) for job in jobs]
        for job, used_s, found in zip(jobs, before_s, lags_s(clicks, jobs), strict=True):
            pid = job.process.pid
            p99_ms = 1000 * statistics.quantiles(found, n=100, method="inclusive")[-1]
            share = 100 * (cpu_s(pid) - used_s) / plan.live_s
            yield Measure(f"{job.query} at 5,000 records/s: lag, p99", "ms", "< 2,000", [p99_ms])
            yield Measure("  share of a core", "%", "", [share])
            yield Measure("  peak memory", "MiB", "< 300", [peak_memory_bytes(pid) / MEBIBYTE])


PARTS: Final = {
    **{query: [partial(catching_up, query=query)] for query in QUERIES},
    "growth": [partial(growth, query=query) for query in LEADS],
    "live": [live],
}


def measure(options: argparse.Namespace, measures: list[Measure]) -> None:
    if QUIX not in PROGRAMS:
        print(f"{QUIX} is not measured: it is not installed", file=sys.stderr)
    with running_cluster(1, settings=ONE_NODE) as cluster:
        plan = Plan(cluster, options.runs, options.records, options.seconds)
        # The first query creates the internal topics, and Python compiles the modules.
        for program in PROGRAMS:
            first_cost("window", backlog_of(cluster, FEW_RECORDS), program)
        for name in dict.fromkeys(options.only or PARTS):
            began_s = time.monotonic()
            for workload in PARTS[name]:
                measures.extend(workload(plan))
            print(f"measured {name} in {time.monotonic() - began_s:.0f} s", file=sys.stderr)


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/bench sql", description=__doc__)
    parser.add_argument(
        "--only", action="append", choices=PARTS, help="run only this part (can be repeated)"
    )
    parser.add_argument(
        "--runs", type=positive(int), default=3, help="samples of each row but live (default 3)"
    )
    parser.add_argument(
        "--records", type=positive(int), default=300_000, help="the backlog (default 300,000)"
    )
    parser.add_argument(
        "--seconds",
        type=positive(int),
        default=65,
        help="how long live runs (default 65, which fills a window)",
    )
    parser.add_argument("--json", action="store_true", help="print the samples as JSON")
    options = parser.parse_args()
    return measure_and_print(
        "sql", partial(measure, options), KafkaException, psutil.Error, as_json=options.json
    )


if __name__ == "__main__":
    sys.exit(main())
