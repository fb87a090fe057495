"""Compare the test kit with Apache Kafka and with the mock cluster of librdkafka.

Each of them runs the 50 small tests in tests/kit/fifty.

Each run of a system is one pytest process. Apache Kafka is one process for all tests, and has the
settings of the test kit. Without java or mvn it is skipped.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final
from xml.etree import ElementTree

from clusters.kafka_cluster import KAFKA, KafkaCluster, Skipped
from clusters.local_cluster import memory_bytes
from raftlog_cli.terminal.output import print_table

from benchmarks.measures import MEBIBYTE, number
from raftlog.testing.nodes import TEST_SETTINGS

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests" / "kit" / "fifty"))

import kafka_clients

SUITE: Final = Path(kafka_clients.__file__).parent
PYTEST: Final = (
    sys.executable,
    "-m",
    "pytest",
    "-q",
    "-p",
    "no:cacheprovider",
    "-c",
    os.devnull,
    f"--rootdir={SUITE}",
    f"--confcutdir={SUITE}",
)
KAFKA_SETTINGS: Final = {
    **TEST_SETTINGS,
    **kafka_clients.SETTINGS,
    "group.initial.rebalance.delay.ms": "0",  # As in raftlog.
    "transaction.state.log.replication.factor": "1",
    "transaction.state.log.min.isr": "1",
}
WAIT_S: Final = 60
# What the mock cluster can't do often ends with a timeout. A cooperative rebalance takes 10 s
# there.
MOCK_WAIT_S: Final = 12
MEMORY_PERIOD_S: Final = 0.1


@dataclass(slots=True)
class Run:
    """One run of the tests.

    It has the duration of each test, the tests that failed, and the memory, time and CPU time of
    all processes together.
    """

    durations_s: dict[str, float]
    failed: set[str]
    memory_bytes: int
    total_s: float = 0.0
    cpu_s: float = 0.0

    @property
    def seconds(self) -> float:
        """`total_s` without the failed tests."""
        return self.total_s - sum(self.durations_s[name] for name in self.failed)


def run_tests(
    skipped: Collection[str], servers: str = "", *, wait_s: int = WAIT_S, others: Sequence[int] = ()
) -> Run:
    """Run the suite. `others` are processes that it needs."""
    environment = {
        **os.environ,
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
        "KAFKA_SERVERS": servers,
        "KAFKA_WAIT_S": str(wait_s),
    }
    memory = 0
    with tempfile.TemporaryDirectory(prefix="raftlog-tests-") as directory:
        report = Path(directory) / "report.xml"
        command = [
            *PYTEST,
            f"--junitxml={report}",
            "-k",
            " and ".join(f"not {name}" for name in skipped),
            str(SUITE),
        ]
        with subprocess.Popen(
            command, env=environment, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
        ) as process:
            while process.poll() is None:
                memory = max(memory, sum(map(memory_bytes, (process.pid, *others))))
                time.sleep(MEMORY_PERIOD_S)
        cases = list(ElementTree.parse(report).iter("testcase"))
    failed = {case.attrib["name"] for case in cases if len(case)}
    return Run({case.attrib["name"]: float(case.attrib["time"]) for case in cases}, failed, memory)


def on_kafka(skipped: Collection[str]) -> Run:
    with KafkaCluster(1, settings=KAFKA_SETTINGS) as cluster:
        cluster.start()
        cluster.wait_ready()
        process = cluster.nodes[1].process
        assert process is not None
        run = run_tests(skipped, cluster.bootstrap_servers, others=[process.pid])
        cluster.kill(1)  # A clean stop takes seconds, and the data is deleted.
        return run


SYSTEMS: Final[dict[str, Callable[[Collection[str]], Run]]] = {
    "raftlog": run_tests,
    f"Apache Kafka {KAFKA}": on_kafka,
    "mock of librdkafka": lambda skipped: run_tests(skipped, "mock", wait_s=MOCK_WAIT_S),
}


def measured(system: str, skipped: Collection[str]) -> Run:
    """Run the tests on a system, with the time that they take."""
    before = os.times()
    run = SYSTEMS[system](skipped)
    after = os.times()
    run.total_s = after.elapsed - before.elapsed
    run.cpu_s = (
        after.children_user + after.children_system - before.children_user - before.children_system
    )
    return run


def rows(runs: dict[str, list[Run]], failed: dict[str, list[str]]) -> list[list[str]]:
    """Return the lines of the table, with the best run of each system.

    Other programs on the machine can only make a run worse.
    """
    every = set(next(iter(runs.values()))[0].durations_s)
    everywhere = every.difference(*failed.values())

    def line(what: str, unit: str, figure: Callable[[Run], float]) -> list[str]:
        return [what, *(f"{number(min(map(figure, found)))} {unit}" for found in runs.values())]

    return [
        [
            "correct tests",
            *(f"{len(every) - len(failed[system])} of {len(every)}" for system in runs),
        ],
        line("start of the cluster and all correct tests", "s", lambda run: run.seconds),
        line(
            f"  only the {len(everywhere)} tests that are correct everywhere",
            "s",
            lambda run: sum(run.durations_s[name] for name in everywhere),
        ),
        line("CPU time of all processes, with the tests", "s", lambda run: run.cpu_s),
        line(
            "memory (RSS) of all processes, with the tests",
            "MiB",
            lambda run: run.memory_bytes / MEBIBYTE,
        ),
    ]


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="scripts/bench tests",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        "--runs",
        type=int,
        default=3,
        help=(
            "runs on each system, in turns (default 3); the best counts, "
            "and failed tests are not repeated"
        ),
    )
    options = parser.parse_args()
    runs: dict[str, list[Run]] = {system: [] for system in SYSTEMS}
    failed: dict[str, list[str]] = {system: [] for system in SYSTEMS}
    with tempfile.TemporaryDirectory(prefix="raftlog-kafka-") as directory:
        try:
            KafkaCluster.fetch(Path(directory))
        except Skipped as reason:
            print(f"Apache Kafka is skipped: {reason}", file=sys.stderr)
            del runs[f"Apache Kafka {KAFKA}"]
        for turn in range(max(1, options.runs)):
            for system, found in runs.items():
                print(f"run {turn + 1} on {system} …", file=sys.stderr, flush=True)
                run = measured(system, failed[system])
                found.append(run)
                failed[system] += [name for name in run.durations_s if name in run.failed]
    print_table(["what", *runs], rows(runs, failed))
    for system, names in failed.items():
        if names:
            print(f"\nfailed on {system}:", *names, sep="\n  ")
    return 0


if __name__ == "__main__":
    sys.exit(main())
