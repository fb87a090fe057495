"""Measure three nodes with thousands of partitions.

The phases are creation, stop, start, kill -9 and the return of a node. `returning_node` measures
only that return, by CPU time, on nodes that flush.

The benchmark shares the processors with the nodes. Metadata of 10,000 partitions costs both sides
0.2 s, so it asks for pages instead.
"""

from __future__ import annotations

import re
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any, Final

from clusters.local_cluster import LocalCluster, cpu_s, flushing, memory_bytes, wait_until

from benchmarks.client import PRODUCE, PRODUCE_VERSION, TIMEOUT_MS, admin_of, one_record
from benchmarks.measures import MEBIBYTE, Measure
from raftlog.clients.children.processes import stop_processes
from raftlog.clients.connection.errors import ClientError

DESCRIBE_TOPIC_PARTITIONS: Final = 75
TOPIC: Final = "many"
MANY_PARTITIONS: Final = 1000
CREATED_MAX: Final = 5000  # In one request.
PAGE_MIN: Final = 4  # Partitions that are asked for while the first of them is not as expected.
PAGE_MAX: Final = 500  # Partitions in one request, to describe them or to write to them.
MANY_TIMEOUT_S: Final = 300.0
STOP_HOLD: Final = re.compile(r"the longest hold of the event loop during the stop was ([\d.]+) ms")

ROWS: Final = (
    ("create", "created, each with an acked write", "s", ""),
    ("memory", "memory (RSS) per node", "MiB", ""),
    ("stop", "clean stop of all three nodes", "s", ""),
    ("hold", "longest hold of the event loop during that stop, per node", "ms", "< 20 ms"),
    ("start", "start of three nodes to all in sync", "s", ""),
    ("write", "kill -9 to the next acked write", "s", ""),
    ("failover", "kill -9 to new leaders for all partitions", "s", ""),
    ("rejoin", "restart of that node to all in sync again", "s", ""),
    ("rewrite", "the same, and each has acknowledged a write", "s", "< 8 s"),
)
RETURN_ROWS: Final = (
    ("stop", "CPU time of a node from its start after a clean stop to all in sync"),
    ("stop, others", "CPU time of the two others during that return after a clean stop"),
    ("kill", "CPU time of a node from its start after kill -9 to all in sync"),
    ("kill, others", "CPU time of the two others during that return after kill -9"),
)
# Each question costs a node CPU time, so the measurement of CPU time asks less often.
RETURN_POLL_S: Final = 0.25


def many_partitions(runs: int, *, count: int = MANY_PARTITIONS) -> Iterator[Measure]:
    """Create a topic with 1,000 partitions on three nodes, restart the cluster, and kill a node."""
    measures = {
        key: Measure(f"{count:,} partitions of 3 replicas: {text}", unit, target)
        for key, text, unit, target in ROWS
    }
    try:
        for _ in range(max(1, runs // 3)):
            with LocalCluster(3) as cluster:
                cluster.start()
                cluster.wait_ready()
                ManyPartitions(cluster, count, measures).run()
    except ClientError:
        yield from measures.values()
        raise
    yield from measures.values()


def more_partitions(runs: int) -> Iterator[Measure]:
    """The same with 10,000 partitions."""
    yield from many_partitions(runs, count=10 * MANY_PARTITIONS)


def returning_node(runs: int) -> Iterator[Measure]:
    """Bring back a node that has missed a write to each of 1,000 and of 10,000 partitions."""
    for count in (MANY_PARTITIONS, 10 * MANY_PARTITIONS):
        measures = {
            key: Measure(f"{count:,} partitions of 3 replicas: {text}", "s")
            for key, text in RETURN_ROWS
        }
        for _ in range(max(1, runs // 3)):
            with flushing(LocalCluster)(3) as cluster:
                cluster.start()
                cluster.wait_ready()
                ManyPartitions(cluster, count, measures).run_returns()
        yield from measures.values()


def stop_holds_ms(cluster: LocalCluster) -> list[float]:
    """Return the longest hold of the event loop during the last clean stop.

    The result has a value for each node that has logged a hold.
    """
    found = (
        STOP_HOLD.findall(node.log.read_text(encoding="utf-8")) for node in cluster.nodes.values()
    )
    return [float(holds[-1]) for holds in found if holds]


def is_in_sync(partition: Any) -> bool:
    return (
        partition.leader_id >= 0
        and len(partition.isr_nodes) == len(partition.replica_nodes)
        and not partition.offline_replicas
    )


class ManyPartitions:
    """One run on a running cluster."""

    def __init__(self, cluster: LocalCluster, count: int, measures: dict[str, Measure]) -> None:
        self.cluster = cluster
        self._count = count
        self._measures = measures
        self._leaders: dict[int, int] = {}  # As they were described last.

    @contextmanager
    def phase(self, name: str) -> Iterator[Callable[[str], None]]:
        """Measure the commands in the context.

        Call the yielded function with the key of a row each time a stage is reached.
        """
        print(f"  {name} …", file=sys.stderr, flush=True)
        started_s = time.monotonic()
        yield lambda key: self._measures[key].samples.append(time.monotonic() - started_s)

    def run(self) -> None:
        cluster = self.cluster
        everything = range(self._count)
        with self.phase("creation") as reached:
            self._create()
            self.wait_for_all(is_in_sync, "all replicas to be in sync")
            # The metadata exists at once, but the brokers create the logs later.
            self.write(everything)
            reached("create")
        self._measures["memory"].samples += [
            memory_bytes(node.process.pid) / MEBIBYTE
            for node in cluster.nodes.values()
            if node.process
        ]
        with self.phase("clean stop") as reached:
            cluster.stop()
            reached("stop")
        self._measures["hold"].samples += stop_holds_ms(cluster)
        with self.phase("start") as reached:
            cluster.start()
            self.wait_for_all(is_in_sync, "all replicas to be in sync")
            reached("start")
        self.write(everything)  # Then the killed node has to check every log.
        controller = cluster.controller()
        counts = Counter(self._leaders.values())
        victim = max(counts, key=lambda node_id: (node_id != controller, counts[node_id]))
        first = min(number for number, leader in self._leaders.items() if leader == victim)
        with self.phase("kill -9") as reached:
            cluster.kill(victim)
            self.write([first])
            reached("write")
            self._wait_until_out(victim)
            reached("failover")
        with self.phase("restart") as reached:
            cluster.start(victim)
            self.wait_for_all(is_in_sync, "all replicas to be in sync")
            reached("rejoin")
            self.write(everything)
            reached("rewrite")

    def run_returns(self) -> None:
        cluster = self.cluster
        everything = range(self._count)
        self._create()
        self.wait_for_all(is_in_sync, "all replicas to be in sync")
        controller = cluster.controller()
        victim = next(node for node in cluster.nodes.values() if node.node_id != controller)
        for key in ("stop", "kill"):
            print(f"  return after {key} …", file=sys.stderr, flush=True)
            self.write(everything)
            if key == "kill":
                cluster.kill(victim.node_id)
            else:
                stop_processes([victim.process], timeout_s=MANY_TIMEOUT_S)
            self._wait_until_out(victim.node_id)
            self.write(everything)

            others = [node.process.pid for node in cluster.nodes.values() if node.running]
            others_s = sum(map(cpu_s, others))
            cluster.start(victim.node_id)
            self.wait_for_all(is_in_sync, "all replicas to be in sync", pause_s=RETURN_POLL_S)
            self._measures[key].samples.append(cpu_s(victim.process.pid))
            self._measures[f"{key}, others"].samples.append(sum(map(cpu_s, others)) - others_s)

    def _wait_until_out(self, node_id: int) -> None:
        self.wait_for_all(
            lambda partition: partition.leader_id >= 0 and node_id not in partition.isr_nodes,
            "other leaders",
        )

    def _create(self) -> None:
        with admin_of(self.cluster, timeout_s=MANY_TIMEOUT_S) as admin:
            admin.create_topic(
                TOPIC, partitions=min(self._count, CREATED_MAX), replication_factor=3
            )
            for total in range(2 * CREATED_MAX, self._count + 1, CREATED_MAX):
                admin.add_partitions(TOPIC, total=total)

    def _describe(self, first: int, count: int) -> Sequence[Any]:
        """Return `count` partitions from `first` on, and note their leaders. Raises ClientError."""
        request = {
            "topics": [{"name": TOPIC}],
            "response_partition_limit": count,
            "cursor": {"topic_name": TOPIC, "partition_index": first},
        }
        with self.cluster.client() as client:
            partitions: Sequence[Any] = (
                client.request(DESCRIBE_TOPIC_PARTITIONS, request).topics[0].partitions
            )
        self._leaders.update(
            (partition.partition_index, partition.leader_id) for partition in partitions
        )
        return partitions

    def wait_for_all(
        self, condition: Callable[[Any], bool], what: str, *, pause_s: float = 0.0
    ) -> None:
        """Wait until each partition has met the condition. Raises ClientError."""
        met = 0

        def have_all_met() -> bool:
            nonlocal met
            count = PAGE_MIN
            while met < self._count:
                page = self._describe(met, count)
                good = next(
                    (place for place, partition in enumerate(page) if not condition(partition)),
                    len(page),
                )
                met += good
                if not page or good < len(page):
                    time.sleep(pause_s)
                    return False
                count = min(2 * count, PAGE_MAX)
            return True

        wait_until(have_all_met, what=what, timeout_s=MANY_TIMEOUT_S)

    def write(self, partitions: Sequence[int]) -> None:
        """Write a record to each of these partitions with acks=all, and repeat it where that fails.

        Raises ClientError.
        """
        left = set(partitions)

        def are_all_acknowledged() -> bool:
            by_leader: dict[int, list[int]] = defaultdict(list)
            for number in sorted(left):
                by_leader[self._leaders[number]].append(number)
            with ThreadPoolExecutor(len(self.cluster.nodes)) as threads:
                for acknowledged in threads.map(self._write_to, by_leader, by_leader.values()):
                    left.difference_update(acknowledged)
            for page in {number // PAGE_MAX for number in left}:
                self._describe(page * PAGE_MAX, PAGE_MAX)
            return not left

        wait_until(
            are_all_acknowledged,
            what="each partition to acknowledge a write",
            timeout_s=MANY_TIMEOUT_S,
        )

    def _write_to(self, leader: int, partitions: Sequence[int]) -> list[int]:
        """Return the partitions that have acknowledged their record.

        As with the Java client, one request names many partitions.
        """
        acknowledged: list[int] = []
        if leader not in self.cluster.nodes or not self.cluster.nodes[leader].running:
            return acknowledged
        records = one_record()
        with self.cluster.client(self.cluster.nodes[leader]) as client:
            client.timeout_s = MANY_TIMEOUT_S
            for start in range(0, len(partitions), PAGE_MAX):
                data = [
                    {
                        "name": TOPIC,
                        "partition_data": [
                            {"index": number, "records": records}
                            for number in partitions[start : start + PAGE_MAX]
                        ],
                    }
                ]
                request = {
                    "transactional_id": None,
                    "acks": -1,
                    "timeout": TIMEOUT_MS,
                    "topic_data": data,
                }
                answer = client.request(PRODUCE, request, version_max=PRODUCE_VERSION)
                acknowledged += [
                    item.index
                    for item in answer.responses[0].partition_responses
                    if not item.error_code
                ]
        return acknowledged
