"""Checks that the nodes and the shop's programs cost no more in December than in January."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

import psutil
from clusters.local_cluster import LocalCluster

from .programs import Programs

KIB: Final = 1024
MIB: Final = 1024 * KIB
# What a process may gain in the whole year: buffers and pools fill, and a few topics are added.
GROWTH_MAX: Final = {"MiB": 32, "descriptors": 48, "threads": 40, "files": 48}
READ_PER_SERVED_MAX: Final = 2
# A request may cost one search between two index entries, however little it returns.
READ_BYTES_PER_REQUEST: Final = 16 * KIB
SERVED_PER_WRITTEN_MAX: Final = 10


@dataclass(frozen=True)
class Costs:
    """The costs at one moment. The bytes are those of all nodes since their start."""

    held: dict[tuple[str, str], int]  # By role and unit: the most that one process holds.
    read_bytes: int
    served_bytes: int
    written_bytes: int
    requests: int


def measure(cluster: LocalCluster, programs: Programs) -> Costs:
    nodes = [node for node in cluster.nodes.values() if node.running]
    processes = [("node", psutil.Process(node.process.pid)) for node in nodes]
    # macOS does not count the bytes that a process reads.
    counting = [process for _, process in processes if hasattr(process, "io_counters")]
    processes += [(one.role, psutil.Process(one.process.pid)) for one in programs.running()]

    held = {("node", "files"): max(len(list(node.directory.rglob("*"))) for node in nodes)}
    for role, process in processes:
        amounts = {
            "MiB": process.memory_info().rss // MIB,
            "descriptors": process.num_fds(),
            "threads": process.num_threads(),
        }
        for unit, amount in amounts.items():
            held[role, unit] = max(amount, held.get((role, unit), 0))

    def total(metric: str) -> int:
        found = 0
        for node in nodes:
            with contextlib.suppress(KeyError):  # The node leads no topic.
                found += round(cluster.figure(node.node_id, metric))
        return found

    return Costs(
        held,
        read_bytes=sum(process.io_counters().read_chars for process in counting),
        served_bytes=total("kafka_server_bytes_out_total"),
        written_bytes=total("kafka_server_bytes_in_total"),
        requests=total("kafka_network_request_seconds_count"),
    )


def growth(first: Costs, now: Costs) -> Iterator[str]:
    """Describe what has grown too much since the start of the year."""
    for (role, unit), amount in now.held.items():
        initial = first.held.get((role, unit), amount)
        if amount > initial + GROWTH_MAX[unit]:
            yield f"{role} has grown from {initial} to {amount} {unit}"


def waste(before: Costs, now: Costs) -> Iterator[str]:
    """Describe what the nodes have read or served needlessly during one event."""
    read, served, written = _traffic(before, now)
    requests = now.requests - before.requests
    if read > READ_PER_SERVED_MAX * served + READ_BYTES_PER_REQUEST * requests:
        yield f"the nodes have read {read:,} bytes to serve {served:,} in {requests:,} requests"
    if served > SERVED_PER_WRITTEN_MAX * written + MIB:
        yield f"the nodes have served {served:,} bytes for {written:,} that were written"


def summary(before: Costs, now: Costs) -> Iterator[str]:
    for role in dict.fromkeys(role for role, _ in now.held):
        amounts = (f"{amount} {unit}" for (one, unit), amount in now.held.items() if one == role)
        yield f"{role}: {', '.join(amounts)}"
    read, served, written = _traffic(before, now)
    yield f"bytes: {written:,} written, {read:,} read, {served:,} served"
    yield f"requests: {now.requests - before.requests:,}"


def _traffic(before: Costs, now: Costs) -> tuple[int, int, int]:
    return (
        now.read_bytes - before.read_bytes,
        now.served_bytes - before.served_bytes,
        now.written_bytes - before.written_bytes,
    )
