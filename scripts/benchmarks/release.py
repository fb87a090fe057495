"""Compare raftlog with Apache Kafka, and write the figures into the manual and README.

raftlog has the settings of `raftlog up`. Apache Kafka is measured with and without flushes.
It takes about ten minutes and 30 GB of disk. Needs Linux, java, mvn and a C compiler.
"""

from __future__ import annotations

import argparse
import itertools
import os
import signal
import sys
import tempfile
import time
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Final

from clusters.compiled_cluster import CompiledCluster, SourceCluster
from clusters.kafka_cluster import KafkaCluster, Skipped
from clusters.local_cluster import LocalCluster, flushing, running_cluster
from raftlog_cli.terminal.output import print_table

from benchmarks.cluster import failover_and_return, three_nodes
from benchmarks.comparing import ROUND_S, Comparison, in_turns
from benchmarks.measures import Measure
from benchmarks.release_loads import ROWS, VARIANT_ROWS, Loads, System, set_flushing
from benchmarks.release_page import FAILOVER, KAFKA_FLUSHING, NAMES, NODES, write_page
from benchmarks.results import Result, load, save, this_machine
from benchmarks.shared import delete_topics
from benchmarks.warming import LIMIT_VARIABLE
from raftlog.base import compiled
from raftlog.base.version import find_commit, release_text
from raftlog.clients.children.processes import kill_processes
from raftlog.clients.connection.errors import ClientError
from raftlog.compile import CompileError

SAVED: Final = Path("build/benchmarks.json")
JVM_WARM_UP_S: Final = 180.0
WARM_UP_ROUND_S: Final = 0.3
# Most rounds of the warm-up do not flush, because the JVMs then handle more requests.
WARM_UP_FLUSHES: Final = (True, False, False, False)


class Run:
    """One run of the comparison. It saves each result as soon as it has it."""

    def __init__(self, options: argparse.Namespace) -> None:
        self.names: Sequence[str] = options.only or NAMES
        self.runs = max(1, options.runs)
        self.path: Path = options.save
        self.warm_up_s = float(os.environ.get(LIMIT_VARIABLE) or JVM_WARM_UP_S)
        self.kind = SourceCluster if options.no_compiled else CompiledCluster
        self.failed: list[str] = []
        self.description = (
            f"{release_text(find_commit(compiled.PACKAGE))}, "
            f"{'not compiled' if options.no_compiled else 'compiled'}, "
            f"and {KafkaCluster.name} after a warm-up of {self.warm_up_s:.0f} s. "
            f"Samples of each figure: {self.runs}. Machine: {this_machine()}"
        )
        self._began_s = time.monotonic()

    def check_file(self) -> None:
        """Raise ClientError if the file can't be written, or has results of another kind of run."""
        self.path.parent.mkdir(parents=True, exist_ok=True)
        save(self.path, {})
        if any(result.machine != self.description for result in load(self.path).values()):
            raise ClientError(f"{self.path} is from another run; name a new file with --save")

    def measure(self) -> None:
        kinds = [flushing(self.kind, shares=True), KafkaCluster]
        names = [kind.name for kind in kinds]
        self._record(NODES, names, lambda: three_nodes(self.runs, kinds))
        if set(self.names) == {NODES}:
            return
        with ExitStack() as stack:
            clusters = [stack.enter_context(_killed_afterwards(kind)) for kind in kinds]
            with closing(Loads(clusters[0])) as ours, closing(Loads(clusters[1])) as theirs:
                self._warm(ours, theirs)
                self._measure_speeds(ours, theirs)
            self._record(FAILOVER, names, lambda: self._failovers(clusters))

    def _warm(self, ours: Loads, theirs: Loads) -> None:
        """Give the JVMs all loads in turn. raftlog needs each load only once."""
        self._say("warming up")
        with self._surviving("warm-up"):
            ours.run_each(WARM_UP_ROUND_S)
        end_s = time.monotonic() + self.warm_up_s
        for flushes in itertools.cycle(WARM_UP_FLUSHES):
            with self._surviving("warm-up"):
                set_flushing(theirs.cluster, flushes)
                theirs.run_each(WARM_UP_ROUND_S)
            if time.monotonic() >= end_s:
                return

    def _measure_speeds(self, ours: Loads, theirs: Loads) -> None:
        kafka = {KAFKA_FLUSHING: System(theirs, True), KafkaCluster.name: System(theirs, False)}
        names = [LocalCluster.name, *kafka]

        def with_own_cluster(name: str) -> Comparison:
            variant = VARIANT_ROWS[name]
            kind = self.kind if variant.is_compiled else SourceCluster
            with (
                _killed_afterwards(flushing(kind, shares=variant.shares_flushes)) as cluster,
                closing(Loads(cluster)) as loads,
            ):
                return self._alternate(variant.like, [System(loads), *kafka.values()])

        for name in VARIANT_ROWS:
            self._record(name, names, lambda name=name: with_own_cluster(name))
        systems = [System(ours), *kafka.values()]
        for name in ROWS:
            self._record(name, names, lambda name=name: self._alternate(name, systems))

    def _alternate(self, name: str, systems: Sequence[System]) -> Comparison:
        row = ROWS[name]
        if self.warm_up_s:
            for system in systems:
                system.sample(row, WARM_UP_ROUND_S)
        return in_turns(
            self.runs,
            systems,
            lambda system: [system.sample(row, ROUND_S)],
            Measure(row.label, row.unit),
        )

    def _failovers(self, clusters: Sequence[LocalCluster]) -> Comparison:
        set_flushing(clusters[1], False)
        for cluster in clusters:
            delete_topics(cluster)  # Otherwise, a killed node would need long to check its logs.
        topics = (f"failover-{number}" for number in itertools.count())
        return in_turns(
            self.runs,
            clusters,
            lambda cluster: failover_and_return(cluster, next(topics), is_controller=False)[:1],
            Measure("kill -9 of a leader to its next acked write", "s"),
        )

    def _record(self, name: str, systems: Sequence[str], take: Callable[..., Comparison]) -> None:
        if name not in self.names:
            return
        self._say(f"measuring {name}")
        with self._surviving(name):
            measures = dict(zip(systems, take(), strict=True))
            save(self.path, {name: Result(self.description, measures)})
            _print(measures)

    @contextmanager
    def _surviving(self, name: str) -> Iterator[None]:
        """Report an error and continue, so that the other rows are still measured."""
        try:
            yield
        except Exception as error:
            text = error if isinstance(error, ClientError) else traceback.format_exc()
            print(f"bench: {name}: {text}", file=sys.stderr)
            self.failed.append(name)

    def _say(self, step: str) -> None:
        print(f"{time.monotonic() - self._began_s:.0f} s: {step} …", file=sys.stderr, flush=True)


@contextmanager
def _killed_afterwards(kind: type[LocalCluster]) -> Iterator[LocalCluster]:
    """Run three nodes. Their data is deleted, so a clean stop would only take time."""
    with running_cluster(3, kind) as cluster:
        try:
            yield cluster
        finally:
            kill_processes(node.process for node in cluster.nodes.values())


def _print(measures: Mapping[str, Sequence[Measure]]) -> None:
    rows = [[system, *row.row()[:4]] for system, own in measures.items() for row in own]
    print_table(["system", "what", "median", "min", "max"], rows)
    sys.stdout.flush()


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="scripts/bench release", description=__doc__)
    add = parser.add_argument
    add(
        "--only",
        action="append",
        choices=NAMES,
        metavar="ROW",
        help=f"measure only this row, and keep the others in the file: {', '.join(NAMES)}",
    )
    add("--runs", type=int, default=3, help="samples of each figure (default 3)")
    add("--save", type=Path, default=SAVED, metavar="FILE", help=f"all samples (default {SAVED})")
    add("--no-compiled", action="store_true", help="run raftlog's source, to try the command")
    return parser


def main() -> int:
    options = _parser().parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # As Ctrl-C: the nodes are stopped.
    try:
        if not options.no_compiled:
            CompiledCluster.compile()
            print(f"the compiled modules are in {CompiledCluster.home}", file=sys.stderr)
        run = Run(options)
        run.check_file()
        with tempfile.TemporaryDirectory(prefix="raftlog-kafka-") as directory:
            KafkaCluster.fetch(Path(directory))
            run.measure()
        write_page(run.path)
    except (ClientError, CompileError, Skipped, OSError) as error:
        print(f"bench: {error}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        print(f"bench: interrupted; the finished rows are in {options.save}", file=sys.stderr)
        return 130
    if run.failed:
        print(f"bench: these have failed: {', '.join(dict.fromkeys(run.failed))}", file=sys.stderr)
    return 1 if run.failed else 0


if __name__ == "__main__":
    sys.exit(main())
