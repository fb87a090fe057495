"""Measure what a broken link or one bad machine costs clients, on raftlog and on Apache Kafka.

Each row is a chaos scenario, and gets a new cluster of three nodes in network namespaces. The page
of benchmarks has the method. Needs Linux, root, a JDK and Maven, and for the rows about disks FUSE,
loop devices and a C compiler.
"""

from __future__ import annotations

import argparse
import itertools
import math
import multiprocessing
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Final

from clusters.kafka_cluster import KafkaCluster, Skipped
from manual.markdown import between, inside

from benchmarks.faults.trial import AIOKAFKA_CLIENTS, CLIENTS, Batch, Figures, Task, Trial, say
from raftlog.clients.connection.errors import ClientError
from raftlog.ops.chaos.scenario import Scenario
from raftlog.ops.chaos.scenario_files import load

HERE: Final = Path(__file__).resolve().parent
PAGE: Final = HERE.parents[2] / "raftlog/docs/reference/benchmarks.md"
# The rows of each table, by its marker in the page.
TABLES: Final = {
    "links": ("controller", "isolated", "brokers", "port", "return"),
    "machines": ("power", "full", "hung", "hung-durable", "slow", "starved", "slow-link", "mtu"),
}
ROWS: Final = (*TABLES["links"], *TABLES["machines"])
SYSTEMS: Final = {"raftlog": "raftlog", "kafka": KafkaCluster.name}
WRITERS: Final = {"rd-plain": "confluent-kafka", "java-producer": "java"}
READERS: Final = ("rd-member", "java-member", "aio-poller")
WHOLE_MARGIN_S: Final = 1.0  # Answers that were under way may still arrive during a fault.
HEADER_LINES: Final = 2
STARTS_AT_ONCE: Final = 2
SECONDS_MIN: Final = 5

# By row and system. A trial that has failed is missing.
type Results = Mapping[tuple[str, str], Figures]

_batch: Batch  # The batch to which this worker process belongs.


def path_of(row: str) -> Path:
    return HERE / "rows" / f"{row}.toml"


def link_cell(_: Scenario, figures: Figures) -> str:
    """Return the slowest client's pause in writes, in reads, and after the repair."""
    writes_s = max(figures.pauses_s[name] for name in (*WRITERS, "aio-idempotent"))
    reads_s = max(figures.pauses_s[name] for name in READERS)
    after_s = max(figures.after_repair_s[name] for name in (*WRITERS, "aio-idempotent", *READERS))
    return f"{_pause(writes_s, figures)} / {_pause(reads_s, figures)} / {_recovery(after_s)}"


def machine_cell(scenario: Scenario, figures: Figures) -> str:
    """Return the pause of each producer, or their pace if the fault only slows them down."""
    if not scenario.slow_write_s:
        pauses = ((library, figures.pauses_s[name]) for name, library in WRITERS.items())
        return "; ".join(f"{library}: {_pause(pause_s, figures)}" for library, pause_s in pauses)
    write_s = figures.median_write_s
    write = f"{1000 * write_s:.0f} ms" if write_s < 1 else f"{write_s:.1f} s"
    if figures.slow_for_s is None:
        return f"{'-' if math.isinf(write_s) else write} a write, throughout"
    return f"{write} a write after {figures.slow_for_s} s"


CELLS: Final[Mapping[str, Callable[[Scenario, Figures], str]]] = {
    "links": link_cell,
    "machines": machine_cell,
}


def _pause(pause_s: float, figures: Figures) -> str:
    return "throughout" if pause_s >= figures.length_s - WHOLE_MARGIN_S else f"{pause_s:.1f} s"


def _recovery(pause_s: float) -> str:
    return "stuck" if math.isinf(pause_s) else f"{pause_s:.1f} s"


def table(marker: str, rows: Iterable[str], systems: Sequence[str], results: Results) -> str:
    lines = []
    for row in rows:
        scenario = load(str(path_of(row)))
        found = (results.get((row, system)) for system in systems)
        cells = [CELLS[marker](scenario, each) if each else "failed" for each in found]
        lines.append([scenario.title, *cells])
    return _markdown(["fault", *(SYSTEMS[system] for system in systems)], lines)


def with_results(page: str, results: Results) -> str:
    """Replace the cells that were measured. So a failed trial can be repeated alone."""
    for marker, rows in TABLES.items():
        lines = inside(page, marker).strip().splitlines()
        for place, row in enumerate(rows, HEADER_LINES):
            scenario = load(str(path_of(row)))
            _, *cells = lines[place].strip("| ").split(" | ")
            for column, system in enumerate(SYSTEMS):
                if figures := results.get((row, system)):
                    cells[column] = CELLS[marker](scenario, figures)
            lines[place] = f"| {' | '.join([scenario.title, *cells])} |"
        page = between(page, marker, "\n".join(lines) + "\n")
    return page


def details(results: Results) -> str:
    lines = []
    for (row, system), figures in results.items():
        pauses = (
            f"{name} {_pause(pause_s, figures)} / {_recovery(figures.after_repair_s[name])}"
            for name, pause_s in figures.pauses_s.items()
        )
        lines.append([row, system, "; ".join(pauses), *figures.lost, "; ".join(figures.findings)])
    header = ["row", "system", "pause / after the repair", "lost with acks=all", "with acks=1"]
    return _markdown([*header, "findings"], lines)


def _markdown(header: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    lines = [header, ["---"] * len(header), *rows]
    return "".join(f"| {' | '.join(map(str, line))} |\n" for line in lines)


def _join(batch: Batch) -> None:
    global _batch
    _batch = batch


def _measure(task: Task) -> Figures | None:
    try:
        return Trial(task, _batch).measure()
    except ClientError as error:
        say(f"{task.directory.name}: {error}")
        return None
    finally:
        _batch.all_started.abort()


def _measure_at_once(tasks: Sequence[Task]) -> list[Figures | None]:
    """Give each trial a process, because a run enters its own namespaces."""
    context = multiprocessing.get_context("spawn")
    batch = Batch(context.Semaphore(STARTS_AT_ONCE), context.Barrier(len(tasks)))
    with ProcessPoolExecutor(len(tasks), context, _join, (batch,)) as pool:
        return list(pool.map(_measure, tasks))


def _measure_all(options: argparse.Namespace, directory: Path) -> Results:
    if not (jars := os.environ.get("KAFKA_CLASSPATH")):
        KafkaCluster.fetch(directory)
        jars = KafkaCluster.jars
    source = HERE / "JavaClient.java"
    subprocess.run(["javac", "-cp", jars, "-d", directory, source], check=True)
    results = {}
    for system in options.systems:
        for rows in itertools.batched(options.rows, options.at_once, strict=False):
            say(f"{system}: {' '.join(rows)}")
            tasks = [
                Task(
                    path_of(row),
                    is_kafka=system == "kafka",
                    clients=(*CLIENTS, *(AIOKAFKA_CLIENTS if row in TABLES["links"] else ())),
                    seconds_max=options.seconds,
                    class_path=f"{jars}:{directory}",
                    directory=directory / f"{row}-{system}",
                )
                for row in rows
            ]
            measured = zip(rows, _measure_at_once(tasks), strict=True)
            results |= {(row, system): figures for row, figures in measured if figures}
    return results


def _parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="scripts/bench faults", description=__doc__)
    add = parser.add_argument
    add("--rows", nargs="+", choices=[*TABLES, *ROWS], default=ROWS, help="default: all")
    add("--systems", nargs="+", choices=SYSTEMS, default=SYSTEMS, help="default: both")
    add("--seconds", type=float, default=math.inf, help="end each fault after this time")
    add("--at-once", type=int, default=1, metavar="N", help="run N trials at once (default 1)")
    add("--write", action="store_true", help="write the measured cells into the manual")
    add("--keep", action="store_true", help="keep the logs and histories")
    options = parser.parse_args()
    if not options.seconds >= SECONDS_MIN or options.at_once < 1:
        parser.error(f"--seconds must be at least {SECONDS_MIN}, and --at-once at least 1")
    if options.write and math.isfinite(options.seconds):
        parser.error("--write excludes --seconds, because the manual states the faults' lengths")
    named = {row for name in options.rows for row in TABLES.get(name, [name])}
    options.rows = [row for row in ROWS if row in named]
    options.systems = [system for system in SYSTEMS if system in options.systems]
    return options


def _stop(*_: object) -> None:
    """End the trials' processes, whose nodes and clients end with them."""
    for child in multiprocessing.active_children():
        child.terminate()
    sys.exit("bench: interrupted")


def main() -> int:
    options = _parse_options()
    signal.signal(signal.SIGTERM, _stop)
    directory = Path(tempfile.mkdtemp(prefix="raftlog-faults-"))
    say(f"the logs are in {directory}")
    try:
        results = _measure_all(options, directory)
    except Skipped as reason:
        say(str(reason))
        return 1
    print(details(results))
    for marker, all_rows in TABLES.items():
        if rows := [row for row in options.rows if row in all_rows]:
            print(table(marker, rows, options.systems, results))
    if options.write:
        PAGE.write_text(with_results(PAGE.read_text(encoding="utf-8"), results), encoding="utf-8")
        say(f"wrote the measured cells into {PAGE}; now run scripts/pages")
    has_passed = len(results) == len(options.rows) * len(options.systems) and not any(
        figures.findings for (_, system), figures in results.items() if system == "raftlog"
    )
    if has_passed and not options.keep:
        shutil.rmtree(directory)
    return int(not has_passed)


if __name__ == "__main__":
    sys.exit(main())
