"""Checks that the nodes and the shop's programs cost no more in December than in January."""

from __future__ import annotations

import contextlib
import os
import re
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Final

import psutil
from clusters.local_cluster import Node

from raftlog.node.storage.journal.layout import TICKET_NAME

from .machines import ShopCluster
from .programs import Programs

KIB: Final = 1024
MIB: Final = 1024 * KIB
# What a process may gain in the whole year: buffers and pools fill, and a few topics are added.
GROWTH_MAX: Final = {"MiB": 32, "descriptors": 48, "threads": 40, "segments": 24, "other files": 32}
SEGMENT_SUFFIXES: Final = (
    ".log",
    ".index",
    ".timeindex",
    ".txnindex",
    ".snapshot",
    ".raftlog-checksums",
)
READ_PER_SERVED_MAX: Final = 2
# A request may cost one search between two index entries, however little it returns.
READ_BYTES_PER_REQUEST: Final = 16 * KIB
READ_BYTES_PER_START: Final = 16 * MIB  # Mostly Python's modules.
SERVED_PER_WRITTEN_MAX: Final = 10
METRICS: Final = {
    "served_bytes": "kafka_server_bytes_out_total",
    "written_bytes": "kafka_server_bytes_in_total",
    "requests": "kafka_network_request_seconds_count",
}


@dataclass(frozen=True)
class Costs:
    """The costs at one moment. The bytes are those of all nodes since the start of the year."""

    held: dict[tuple[str, str], int]  # By role and unit: the most that one process holds.
    read_bytes: int
    served_bytes: int
    written_bytes: int
    requests: int
    restarts: int = 0


class Meter:
    """Measures the costs, also across restarts of nodes."""

    def __init__(self, cluster: ShopCluster, programs: Programs) -> None:
        self._cluster = cluster
        self._programs = programs
        self._earlier: Counter[str] = Counter()  # The counters of processes that have ended.

    def note_restart(self, node: Node) -> None:
        """Keep the counters of a node that is about to stop."""
        self._earlier.update(self._counters(node), restarts=1)

    def measure(self) -> Costs:
        totals = self._earlier.copy()
        for node in self._cluster.nodes.values():
            totals.update(self._counters(node))
        return Costs(self._held(), **totals)

    def _counters(self, node: Node) -> dict[str, int]:
        counters = dict.fromkeys(("read_bytes", *METRICS), 0)
        process = psutil.Process(self._cluster.pid_of(node))
        if hasattr(process, "io_counters"):  # macOS does not count the bytes that a process reads.
            counters["read_bytes"] = process.io_counters().read_chars
        for name, metric in METRICS.items():
            with contextlib.suppress(KeyError):  # The node leads no topic.
                counters[name] = round(self._cluster.figure(node.node_id, metric))
        return counters

    def _held(self) -> dict[tuple[str, str], int]:
        nodes = self._cluster.nodes.values()
        pids = [("node", self._cluster.pid_of(node)) for node in nodes]
        pids += [(one.role, one.process.pid) for one in self._programs.running()]
        segments, others = zip(*map(_count_files, nodes), strict=True)
        held = {("node", "segments"): max(segments), ("node", "other files"): max(others)}
        for role, pid in pids:
            for unit, amount in amounts_of(psutil.Process(pid)).items():
                held[role, unit] = max(amount, held.get((role, unit), 0))
        return held


def amounts_of(process: psutil.Process) -> dict[str, int]:
    return {
        "MiB": process.memory_info().rss // MIB,
        "descriptors": process.num_fds(),
        "threads": process.num_threads(),
    }


def jobs_of(runner: psutil.Process) -> dict[str, psutil.Process]:
    """Return the process of each job of a `raftlog jobs run`."""
    return {
        word.removeprefix("--job="): child
        for child in runner.children()
        for word in child.cmdline()
        if word.startswith("--job=")
    }


def held_by(jobs: Mapping[str, psutil.Process], held_max: Mapping[str, int]) -> dict[str, bool]:
    """Describe what each job holds, with True if that is too much."""
    held = {}
    for job, process in jobs.items():
        amounts = amounts_of(process)
        text = ", ".join(f"{amount} {unit}" for unit, amount in amounts.items())
        held[f"job {job}: {text}"] = any(amounts[unit] > held_max[unit] for unit in amounts)
    return held


def _count_files(node: Node) -> tuple[int, int]:
    """Return the number of segments, and that of the files and folders that belong to none."""
    segments = others = 0
    for _, folders, files in os.walk(node.directory):
        bases = [name.removesuffix(".log") for name in files if re.fullmatch(r"\d+\.log", name)]
        owned = {base + suffix for base in bases for suffix in SEGMENT_SUFFIXES}
        # With its first records, a partition gets a snapshot at its end, a file of epochs and a
        # ticket of the journal. Random ids decide how many internal partitions get records.
        last_snapshot = max((name for name in files if name.endswith(".snapshot")), default="")
        ticket = max(filter(TICKET_NAME.fullmatch, files), default="")
        owned |= {last_snapshot, ticket, "leader-epoch-checkpoint"}
        segments += len(bases)
        others += len(folders) + len(set(files) - owned)
    return segments, others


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
    restarts = now.restarts - before.restarts
    overhead = READ_BYTES_PER_REQUEST * requests + READ_BYTES_PER_START * restarts
    if read > READ_PER_SERVED_MAX * served + overhead:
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
