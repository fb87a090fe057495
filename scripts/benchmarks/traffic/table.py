"""Measure keyed traffic that groups read, on raftlog and on an Apache Kafka that does not flush.

raftlog is fully compiled, and flushes as in `raftlog up`. Needs Linux, java, mvn and a C compiler.
"""

from __future__ import annotations

import argparse
import itertools
import os
import signal
import statistics
import sys
import tempfile
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Final, NamedTuple

from clusters.commit_cluster import CommitCluster
from clusters.compiled_cluster import CompiledCluster, SourceCluster
from clusters.kafka_cluster import KafkaCluster, Skipped
from clusters.local_cluster import LocalCluster, flushing
from manual.comparison_summary import TRAFFIC_MARKER
from manual.figures import markdown_table, two_digits
from manual.markdown import joined

from benchmarks.release_page import publish
from benchmarks.results import this_machine
from benchmarks.shared import pids_of, three_busy_nodes
from benchmarks.traffic import counts
from benchmarks.traffic.loads import CLIENTS, JAVA, Clients, Delivered, Load, connected
from benchmarks.traffic.shapes import SHAPES, Shape
from benchmarks.warming import JVM_LONG_S_MIN, warm_up
from raftlog.base import compiled
from raftlog.base.version import find_commit, release_text
from raftlog.clients.connection.errors import ClientError
from raftlog.compile import CompileError

LEAD_IN_S: Final = 1.0
UNPACED_SHARE: Final = 0.5  # An unpaced sample is shorter, because its writes fill the disk.
WARM_UP_SHAPES: Final = (
    Shape(2000, 24, producers=4, groups=2, consumers=2),
    SHAPES["tls"],
    SHAPES["exactly-once"],
)
WARM_UP_ROUNDS: Final = 2  # For raftlog. A node creates its journal only after some flushes.

MEDIAN: Final = "median delay, ms"
P99: Final = "p99, ms"
CPU: Final = "CPU for a record, µs"
RATE: Final = "highest rate, records/s"
TIMES: Final = (MEDIAN, P99, CPU, RATE)
PER_RECORD: Final = (counts.WAKE_UPS, counts.CALLS, counts.FLUSHES, counts.FETCHES)
# The requests of each kind, and those of them that no fast path has taken.
SHARES: Final = {
    "general fetches, %": (counts.FETCHES, counts.GENERAL_FETCHES),
    "general writes, %": (counts.PRODUCES, counts.GENERAL_PRODUCES),
}

type Figures = dict[str, float]


class Row(NamedTuple):
    """The medians of one load, for each system."""

    label: str
    systems: Sequence[Figures]

    def cells(self, columns: Iterable[str]) -> list[str]:
        return [self.label, *map(self._cell, columns)]

    def _cell(self, column: str) -> str:
        """Return the figure of each system. It is bold if the last one is better than the first."""
        figures = [each.get(column) for each in self.systems]
        text = " / ".join(map(_text, figures))
        if column not in TIMES:
            return text
        ours, theirs = (self.systems[place][column] for place in (0, -1))
        return f"**{text}**" if (ours < theirs if column == RATE else ours > theirs) else text


def _text(figure: float | None) -> str:
    return "-" if figure is None else two_digits(figure) if figure else "0"


def paced_figures(delivered: Delivered, counted: Counter[str]) -> Figures:
    """Return the figures of a sample at a fixed rate, without those that the system can't count."""
    records = delivered.records + delivered.backlog_records
    figures = {
        MEDIAN: delivered.median_ms,
        P99: delivered.p99_ms,
        CPU: 1000 * counted[counts.CPU_MS] / records,
    }
    figures |= {name: counted[name] / records for name in PER_RECORD if name in counted}
    for column, (requests, general) in SHARES.items():
        if counted[requests] and general in counted:
            figures[column] = 100 * counted[general] / counted[requests]
    if delivered.backlog_records:
        figures[RATE] = delivered.backlog_records / delivered.seconds
    return figures


def _unpaced_figures(load: Load, seconds: float) -> Figures:
    delivered, _ = load.run(seconds * UNPACED_SHARE, is_paced=False)
    os.sync()  # A system must not have to flush what the one before it has written.
    return {} if load.shape.has_backlog else {RATE: delivered.records / delivered.seconds}


def _medians(samples: Sequence[Figures]) -> Figures:
    names = {name for sample in samples for name in sample}
    return {
        name: statistics.median(each[name] for each in samples if name in each) for name in names
    }


def measure(loads: Sequence[Load], *, runs: int, seconds: float) -> list[Figures]:
    """Take samples of the same shape on each cluster, alternately. Raises ClientError."""
    samples: list[list[Figures]] = [[] for _ in loads]
    steps: list[Callable[[Load], Figures]] = [
        lambda load: paced_figures(*load.run(seconds)),
        lambda load: _unpaced_figures(load, seconds),
    ]
    for load in loads:
        load.run(LEAD_IN_S)
    # The disk is busy after unpaced writes, so they are last, unless they make the backlog.
    for step in reversed(steps) if loads[0].shape.has_backlog else steps:
        for _ in range(runs):
            for load, own in zip(loads, samples, strict=True):
                own.append(step(load))
    return [_medians(own) for own in samples]


def warm(clients: Clients, cluster: LocalCluster) -> str:
    """Run the paths of all shapes until the delay is steady. Return the verdict of the warm-up."""
    with ExitStack() as stack:
        loads = [stack.enter_context(connected(clients, cluster, each)) for each in WARM_UP_SHAPES]

        def one_round() -> list[float]:
            loads[0].run(LEAD_IN_S / 10, is_paced=False)
            return [load.run(LEAD_IN_S)[0].median_ms for load in (loads[0], *loads)]

        print(f"warming {cluster.name} up:", end="", file=sys.stderr, flush=True)
        if isinstance(cluster, KafkaCluster):
            return warm_up(one_round, pids_of(cluster), jvm_s_min=JVM_LONG_S_MIN)
        for _ in range(WARM_UP_ROUNDS):
            one_round()
        print(" done", file=sys.stderr, flush=True)
        return ""


class Run:
    """The clusters and the clients of one run."""

    def __init__(self, options: argparse.Namespace, stack: ExitStack) -> None:
        self.rows: list[Row] = []
        self.failed: list[str] = []
        self._options = options
        self._stack = stack
        self._clients: dict[str, Clients] = {}
        self._warmth = ""
        kinds = _kinds(options, Path(stack.enter_context(tempfile.TemporaryDirectory())))
        self._clusters = [stack.enter_context(three_busy_nodes(kind)) for kind in kinds]

    def _clients_of(self, library: str) -> Clients:
        if library not in self._clients or self._clients[library].has_ended:
            self._clients[library] = self._stack.enter_context(closing(Clients(library)))
        return self._clients[library]

    def measure(self) -> None:
        options = self._options
        for cluster in self._clusters:
            self._warmth = warm(self._clients_of(JAVA), cluster)
        for library, name in itertools.product(options.client, options.only or SHAPES):
            shape = SHAPES[name].varied(options.seed)
            label = f"{library}: {shape.label}"
            try:
                self.rows.append(Row(label, self._measure(self._clients_of(library), shape)))
            except ClientError as error:  # The other rows must still be measured.
                print(f"bench: {label}: {error}", file=sys.stderr)
                self.failed.append(label)
            else:
                print(" | ".join(self.rows[-1].cells(TIMES)), file=sys.stderr, flush=True)

    def _measure(self, clients: Clients, shape: Shape) -> list[Figures]:
        options = self._options
        with ExitStack() as stack:
            loads = [
                stack.enter_context(connected(clients, cluster, shape, seed=options.seed))
                for cluster in self._clusters
            ]
            return measure(loads, runs=max(1, options.runs), seconds=options.seconds)

    def report(self, *, has_commit: bool = True) -> str:
        """Return the table of times, the table of counts for one record, and their legend."""
        places = [
            place
            for place, cluster in enumerate(self._clusters)
            if has_commit or not isinstance(cluster, CommitCluster)
        ]
        rows = [Row(label, [systems[place] for place in places]) for label, systems in self.rows]
        tables = [
            markdown_table(["load", *columns], [row.cells(columns) for row in rows])
            for columns in (TIMES, (*PER_RECORD, *SHARES))
        ]
        names = [release_text(find_commit(compiled.PACKAGE))]
        names += [self._clusters[place].name for place in places[1:]]
        legend = (
            f"Each cell has: {' / '.join(names)}. Samples of each figure: {self._options.runs}. "
            f"{self._warmth and f'The JVMs were {self._warmth}. '}Machine: {this_machine()}."
        )
        return joined([*tables, legend])


def _kinds(options: argparse.Namespace, directory: Path) -> list[type[LocalCluster]]:
    """Build or download each system. Raises ClientError, CompileError, Skipped."""
    kinds: list[type[LocalCluster]] = [SourceCluster if options.no_compiled else CompiledCluster]
    if not options.no_compiled:
        CompiledCluster.compile()
    if options.commit:
        CommitCluster.check_out(options.commit, directory / "commit")
        if not options.no_compiled:
            CommitCluster.compile()
        kinds.append(CommitCluster)
    KafkaCluster.fetch(directory)
    kinds = [flushing(kind, shares=not options.each_replica) for kind in kinds]
    return kinds if options.no_kafka else [*kinds, KafkaCluster]


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="scripts/bench traffic", description=__doc__)
    add = parser.add_argument
    add("--only", nargs="+", choices=SHAPES, metavar="LOAD", help=", ".join(SHAPES))
    add("--client", nargs="+", choices=CLIENTS, default=CLIENTS, help="default: both")
    add("--seed", type=int, default=0, help="vary the partitions, the sizes and the rates")
    add("--runs", type=int, default=3, help="samples of each figure (default 3)")
    add("--seconds", type=float, default=4.0, help="the length of a sample (default 4)")
    add("--commit", help="also measure this commit of raftlog")
    add("--each-replica", action="store_true", help="each replica flushes, as on three machines")
    add("--no-kafka", action="store_true", help="leave out Apache Kafka's nodes")
    add("--no-compiled", action="store_true", help="run raftlog's source")
    add("--write", action="store_true", help="write the figures into the manual and README")
    return parser


def main() -> int:
    parser = _parser()
    options = parser.parse_args()
    others = ("only", "seed", "each_replica", "no_kafka", "no_compiled")
    is_usual = options.client[0] == JAVA and not any(getattr(options, name) for name in others)
    if options.write and not is_usual:
        parser.error("--write needs all loads, the default systems, and Java's clients first")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # As Ctrl-C: the nodes are stopped.
    try:
        with ExitStack() as stack:
            run = Run(options, stack)
            run.measure()
            print(run.report(), end="", flush=True)
            if options.write and not run.failed:
                publish(TRAFFIC_MARKER, run.report(has_commit=False))
    except (ClientError, CompileError, Skipped, OSError) as error:
        print(f"bench: {error}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        print("bench: interrupted", file=sys.stderr)
        return 130
    if run.failed:
        print(f"bench: these have failed: {'; '.join(run.failed)}", file=sys.stderr)
    return 1 if run.failed else 0


if __name__ == "__main__":
    sys.exit(main())
