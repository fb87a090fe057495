"""What the nodes of a cluster have done. Apart from the CPU time, these are counts. Needs Linux."""

from __future__ import annotations

import os
import re
from collections import Counter
from contextlib import suppress
from pathlib import Path
from typing import Final

from clusters.kafka_cluster import KafkaCluster
from clusters.local_cluster import LocalCluster, cpu_s

from benchmarks.shared import pids_of

CPU_MS: Final = "CPU time"
WAKE_UPS: Final = "wake-ups"  # All threads count.
CALLS: Final = "reads and writes"  # The system calls that Linux counts for each process.
FLUSHES: Final = "flushes"  # The device counts the flushes of its cache.
FETCHES: Final = "fetches"  # Consumers and followers both count.
PRODUCES: Final = "produce requests"
GENERAL_FETCHES: Final = "fetches on the general path"
GENERAL_PRODUCES: Final = "produce requests on the general path"

_METRICS: Final = {
    'kafka_network_request_seconds_count{api="Fetch"}': FETCHES,
    'kafka_network_request_seconds_count{api="Produce"}': PRODUCES,
    'kafka_network_general_path_requests_total{api="Fetch"}': GENERAL_FETCHES,
    'kafka_network_general_path_requests_total{api="Produce"}': GENERAL_PRODUCES,
}
_FLUSHES_AT: Final = 15  # In the statistics of a block device.


def system_counts(cluster: LocalCluster) -> Counter[str]:
    """Return what Linux has counted since the nodes started."""
    counts: Counter[str] = Counter()
    for pid in pids_of(cluster):
        counts[CPU_MS] += round(1000 * cpu_s(pid))
        counts[CALLS] += _sum_of(Path(f"/proc/{pid}/io"), "sysc[rw]")
        for status in Path(f"/proc/{pid}/task").glob("*/status"):
            with suppress(OSError):  # The thread has ended.
                counts[WAKE_UPS] += _sum_of(status, "voluntary_ctxt_switches")
    device = cluster.directory.stat().st_dev
    with suppress(OSError, IndexError):  # The directory is not on a block device.
        statistics = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat").read_text()
        counts[FLUSHES] = int(statistics.split()[_FLUSHES_AT])
    return counts


def request_counts(cluster: LocalCluster) -> Counter[str]:
    """Return the requests in the metrics of raftlog's nodes."""
    counts: Counter[str] = Counter()
    for node_id in () if isinstance(cluster, KafkaCluster) else cluster.nodes:
        for line in cluster.metrics_page(node_id).splitlines():
            name, _, value = line.rpartition(" ")
            if name in _METRICS:
                counts[_METRICS[name]] += round(float(value))
    return counts


def _sum_of(path: Path, name: str) -> int:
    return sum(map(int, re.findall(rf"^{name}:\s*(\d+)", path.read_text(), re.MULTILINE)))
