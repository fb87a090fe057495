"""Measure three nodes on data that looks like a year of use.

The phases are the start, a kill -9, a leader election and the stop.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Final

from clusters.kafka_cluster import KAFKA, KafkaCluster, Skipped
from clusters.local_cluster import LocalCluster, cpu_s, memory_bytes
from raftlog_cli.terminal.output import print_table

from benchmarks.aged_data import (
    TOPIC,
    Amounts,
    copy_data,
    fill,
    groups_by_partition,
    transactional_ids_by_partition,
)
from benchmarks.aged_probes import TIMEOUT_S, Probe
from benchmarks.cluster import MEBIBYTE, Measure, print_measures
from benchmarks.holds import Holds, WatchedCluster
from raftlog.base.ids import GROUP_METADATA_TOPIC, TRANSACTION_STATE_TOPIC
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.system import descriptors
from raftlog.clients.children.processes import stop_processes
from raftlog.clients.connection.errors import ClientError
from raftlog.node.controller.leadership import STABLE_MS

PREFERRED: Final = 0
TOPICS: Final = (GROUP_METADATA_TOPIC, TRANSACTION_STATE_TOPIC, TOPIC)
UNLOADED: Final = "kafka_server_coordinator_unloaded_partitions"
LONGEST_HOLD: Final = "  longest hold of an event loop"
# Apache Kafka needs these besides the segments of the topic `events`.
OTHER_FILES_MAX: Final = 3000

type Stages = Mapping[str, Callable[[Probe], bool]]
type Measures = dict[tuple[str, str], Measure]  # By phase and name.


class AgedCluster:
    """Three nodes with a year's data, and the measurements of each phase.

    Only a WatchedCluster has holds, and needs metrics.
    """

    def __init__(self, cluster: LocalCluster, amounts: Amounts) -> None:
        self.cluster = cluster
        self.measures: Measures = {}
        self._is_watched = isinstance(cluster, WatchedCluster)
        self._keys = {
            topic: {number: keys[0] for number, keys in enumerate(by_partition) if keys}
            for topic, by_partition in (
                (GROUP_METADATA_TOPIC, groups_by_partition(amounts.groups)),
                (
                    TRANSACTION_STATE_TOPIC,
                    transactional_ids_by_partition(amounts.transactional_ids),
                ),
            )
        }

    def _pids(self) -> list[int]:
        return [
            node.process.pid
            for node in self.cluster.nodes.values()
            if node.running and node.process is not None
        ]

    @contextmanager
    def phase(self, name: str) -> Iterator[Callable[[Stages], None]]:
        """Measure the commands in the context.

        The yielded function waits for stages, each in a thread, and notes when they are reached.
        """
        print(f"{name} …", file=sys.stderr, flush=True)
        holds = Holds(self.cluster)
        used_s = {pid: cpu_s(pid) for pid in self._pids()}
        started_s = time.monotonic()

        def add(what: str, unit: str, samples: Sequence[float] = ()) -> Measure:
            return self.measures.setdefault(
                (name, what), Measure(what, unit, samples=list(samples))
            )

        def wait(measure: Measure, condition: Callable[[Probe], bool]) -> None:
            Probe(self.cluster).wait(condition, measure.what)
            measure.samples.append(time.monotonic() - started_s)

        def reach(stages: Stages) -> None:
            threads = ThreadPoolExecutor(len(stages))
            try:
                list(
                    threads.map(
                        wait,
                        [add(f"aged, {name}: {stage}", "s") for stage in stages],
                        stages.values(),
                    )
                )
            finally:
                # After an error, the others end when the nodes are stopped.
                threads.shutdown(wait=False)

        yield reach
        if pids := self._pids():
            add(
                "  CPU time of all nodes",
                "s",
                [sum(cpu_s(pid) - used_s.get(pid, 0.0) for pid in pids)],
            )
            add(
                "  memory (RSS) of the largest node",
                "MiB",
                [max(map(memory_bytes, pids)) / MEBIBYTE],
            )
        else:
            add(f"aged, {name}: all nodes stopped", "s", [time.monotonic() - started_s])
        if self._is_watched:
            add(LONGEST_HOLD, "ms", [holds.longest_ms()])

    def _available(self, *, is_preferred: bool = False) -> Stages:
        return {
            f"all {what} available": partial(
                Probe.is_available, topic=topic, keys=self._keys[topic], is_preferred=is_preferred
            )
            for what, topic in (
                ("groups", GROUP_METADATA_TOPIC),
                ("transactions", TRANSACTION_STATE_TOPIC),
            )
        }

    def _is_warm(self, _: Probe) -> bool:
        time.sleep(0.2)  # Collecting all metrics takes a node much longer than another request.
        return all(self.cluster.figure(node_id, UNLOADED) == 0 for node_id in self.cluster.nodes)

    def _elect_preferred_leaders(self) -> None:
        with self.cluster.client() as client:
            client.timeout_s = TIMEOUT_S
            client.request(
                ApiKey.ELECT_LEADERS,
                {"election_type": PREFERRED, "topic_partitions": None, "timeout": 60_000},
            )

    def _settle(self) -> None:
        """Wait, without measuring, until the coordinators are balanced.

        Each node is then the coordinator of a third of all keys, and has loaded the others.
        """
        Probe(self.cluster).wait(_is_in_sync, "all replicas in sync")
        self._elect_preferred_leaders()
        for what, condition in {
            **self._available(is_preferred=True),
            **({"loaded": self._is_warm} if self._is_watched else {}),
        }.items():
            Probe(self.cluster).wait(condition, what)

    def _fail_over(self, victim: int, *, again: str = "") -> None:
        cluster = self.cluster

        def is_led(probe: Probe) -> bool:
            return probe.all_partitions(TOPICS, lambda one: one.leader_id not in (victim, -1))

        with self.phase(f"{again}kill -9") as reach:
            cluster.kill(victim)
            reach({"new leaders for all partitions": is_led, **self._available()})
        with self.phase(f"{again}restart of that node") as reach:
            cluster.start(victim)
            reach({"all replicas in sync": _is_in_sync})

    def _return_leadership(self, name: str) -> None:
        with self.phase(name) as reach:
            self._elect_preferred_leaders()
            reach(self._available(is_preferred=True))

    def run(self, *, repeats_failover: bool) -> None:
        """Measure all phases.

        With `repeats_failover`, a second failover shows how leadership returns after the time that
        raftlog's controller waits.
        """
        cluster = self.cluster
        with self.phase("start") as reach:
            cluster.start()
            reach({"all brokers ready": Probe.is_ready, **self._available()})
            if self._is_watched:
                reach({"all followers have loaded their state": self._is_warm})
        self._settle()
        victim = cluster.controller()
        self._fail_over(victim)
        self._return_leadership("preferred leaders at once")
        if repeats_failover:
            self._settle()
            self._fail_over(victim, again="second ")
            time.sleep(STABLE_MS / 1000)
            self._return_leadership(f"preferred leaders after {STABLE_MS // 1000} s")
            self._settle()
        with self.phase("clean stop"):
            stop_processes((node.process for node in cluster.nodes.values()), timeout_s=TIMEOUT_S)
        if self._is_watched:
            fencings = sum(
                node.log.read_text(encoding="utf-8").count("fencing broker")
                for node in cluster.nodes.values()
            )
            self.measures["", "fenced"] = Measure(
                "  running brokers that were fenced", "", "0", [fencings - 1.0 - repeats_failover]
            )  # Less the kills.


def _is_in_sync(probe: Probe) -> bool:
    return probe.all_partitions(TOPICS, lambda one: len(one.isr_nodes) == len(one.replica_nodes))


def _segments_of_kafka(amounts: Amounts) -> int:
    """Return how many segments each partition may have. Apache Kafka keeps all of them open."""
    descriptors.raise_limit()
    segments = max(
        1, min(amounts.segments, (descriptors.limit() - OTHER_FILES_MAX) // amounts.partitions)
    )
    if segments < amounts.segments:
        print(
            f"Apache Kafka gets {segments} of {amounts.segments} segments per partition: "
            f"it may open {descriptors.limit()} files",
            file=sys.stderr,
        )
    return segments


def measure_all(
    kinds: Sequence[type[LocalCluster]], amounts: Amounts
) -> tuple[list[list[Measure]], list[str]]:
    """Run each kind on its own copy of the same data.

    Return the same rows for each, and the errors that have ended a run early.
    """
    results = []
    problems = []
    with ExitStack() as stack:
        clusters = [
            stack.enter_context(
                WatchedCluster(3, metrics=True) if kind is LocalCluster else kind(3)
            )
            for kind in kinds
        ]
        print("writing the data …", file=sys.stderr, flush=True)
        fill(clusters[0], amounts)
        for other in clusters[1:]:
            copy_data(
                clusters[0],
                other,
                segments_max=_segments_of_kafka(amounts)
                if isinstance(other, KafkaCluster)
                else amounts.segments,
            )
        for cluster in clusters:
            measured = AgedCluster(cluster, amounts)
            results.append(measured.measures)
            try:
                measured.run(repeats_failover=isinstance(cluster, WatchedCluster))
            except (ClientError, OSError) as error:
                problems.append(f"{error}; the logs are in {cluster.directory}")
                cluster.temporary = False
            cluster.stop()
    rows = {key: measure for measures in results for key, measure in measures.items()}
    return [
        [measures.get(key, Measure(row.what, row.unit)) for key, row in rows.items()]
        for measures in results
    ], problems


def aged(runs: int, kinds: Sequence[type[LocalCluster]]) -> list[list[Measure]]:
    """The comparison. It takes minutes, so it runs once."""
    results, problems = measure_all(kinds, Amounts())
    for problem in problems:
        print(f"bench: aged: {problem}", file=sys.stderr)
    return results


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/bench aged", description=__doc__)
    parser.add_argument(
        "--scale",
        type=float,
        default=1.0,
        help="size of the data: 1 is a year of use, 0.01 takes seconds (default 1)",
    )
    parser.add_argument(
        "--kafka",
        action="store_true",
        help="also measure Apache Kafka on a copy of the data; needs java and mvn",
    )
    parser.add_argument(
        "--json", action="store_true", help="print the samples as JSON, one line for each system"
    )
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="raftlog-kafka-") as directory:
        try:
            if options.kafka:
                KafkaCluster.fetch(Path(directory))
        except Skipped as reason:
            print(f"skipped: {reason}")
            return 0
        results, problems = measure_all(
            [LocalCluster, KafkaCluster] if options.kafka else [LocalCluster],
            Amounts().scaled(options.scale),
        )
    if options.kafka and not options.json:
        print_table(
            ["what", "raftlog", f"Apache Kafka {KAFKA}"],
            [[*ours.row()[:2], theirs.row()[1]] for ours, theirs in zip(*results, strict=True)],
        )
    else:
        for measures in results:
            print_measures(measures, as_json=options.json)
    for problem in problems:
        print(f"bench: aged: {problem}", file=sys.stderr)
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
