"""Compare the working tree with a commit by the CPU time of a start with many closed segments.

The segments begin without seals, as Apache Kafka leaves them. A scrub then seals them. After
the next start, a lookup by time passes all segments of one partition.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Final

from clusters.commit_cluster import CommitCluster
from clusters.local_cluster import LocalCluster, cpu_s, wait_until

from benchmarks.aged_data import TOPIC, Amounts, fill
from benchmarks.aged_probes import TIMEOUT_S, Probe
from benchmarks.cluster import measure_and_print
from benchmarks.measures import Measure
from raftlog import Admin
from raftlog.base.protocol.apis import ApiKey
from raftlog.clients.connection.errors import ClientError

LATEST: Final = -1  # In place of a timestamp.


def start_s(cluster: LocalCluster) -> float:
    """Start the only node, and return its CPU time until it is ready."""
    cluster.start()
    Probe(cluster).wait(Probe.is_ready, "the node to be ready")
    return cpu_s(cluster.nodes[1].process.pid)


def lookup_s(cluster: LocalCluster) -> float:
    """Return the node's CPU time for a lookup of a time after all records of a partition."""
    with cluster.client() as client:
        client.timeout_s = TIMEOUT_S

        def is_answered(timestamp_ms: int) -> bool:
            partitions = [{"partition_index": 0, "timestamp": timestamp_ms}]
            request = {"replica_id": -1, "topics": [{"name": TOPIC, "partitions": partitions}]}
            answer = client.request(ApiKey.LIST_OFFSETS, request, version_max=7)
            return not answer.topics[0].partitions[0].error_code

        wait_until(lambda: is_answered(LATEST), what="a leader", timeout_s=TIMEOUT_S)
        pid = cluster.nodes[1].process.pid
        used_s = cpu_s(pid)
        if not is_answered(time.time_ns() // 1_000_000):
            raise ClientError("the lookup by time has failed")
        return cpu_s(pid) - used_s


def one_run(kind: type[LocalCluster], amounts: Amounts) -> Iterator[tuple[str, float]]:
    with kind(1) as cluster:
        fill(cluster, amounts)
        used_s = start_s(cluster)
        yield "first start", used_s
        with Admin(cluster.bootstrap_servers, timeout_s=TIMEOUT_S) as admin:
            result = admin.scrub()
        # The metadata log lacks our side files at first, so only damage of topics counts.
        if not result.is_intact or any(each.topic for each in result.damage):
            raise ClientError(f"the scrub has failed: {result}")
        yield "first scrub", cpu_s(cluster.nodes[1].process.pid) - used_s
        cluster.stop()
        yield "start after the scrub", start_s(cluster)
        yield "then the first lookup by time", lookup_s(cluster)


def compare(commit: str, amounts: Amounts, *, runs: int) -> Iterator[Measure]:
    samples: defaultdict[str, list[float]] = defaultdict(list)
    with tempfile.TemporaryDirectory(prefix="raftlog-commit-") as directory:
        CommitCluster.check_out(commit, Path(directory, "tree"))
        for _ in range(runs):
            for name, kind in ((commit, CommitCluster), ("working tree", LocalCluster)):
                for what, used_s in one_run(kind, amounts):
                    samples[f"{what}: {name}"].append(used_s)
    for what in sorted(samples):
        yield Measure(what, "CPU s", samples=samples[what])


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/bench starts", description=__doc__)
    parser.add_argument("commit", nargs="?", default="HEAD", help="default: HEAD")
    parser.add_argument("--runs", type=int, default=3, help="samples of each figure (default 3)")
    parser.add_argument("--partitions", type=int, default=100, help="default 100")
    parser.add_argument(
        "--segments", type=int, default=52, help="of each partition (default 52, one for each week)"
    )
    parser.add_argument("--json", action="store_true", help="print the samples as JSON")
    options = parser.parse_args()
    # Groups and transactions are few, so that they do not hide the cost of segments.
    amounts = replace(
        Amounts().scaled(0.0005),
        partitions=max(1, options.partitions),
        segments=max(1, options.segments),
        producer_ids=max(1, options.segments),  # The first partition has a record of each.
        metadata_records=Amounts().metadata_records,
    )

    def measure(measures: list[Measure]) -> None:
        measures.extend(compare(options.commit, amounts, runs=max(1, options.runs)))

    return measure_and_print("starts", measure, OSError, as_json=options.json)


if __name__ == "__main__":
    sys.exit(main())
