"""Waits for moves, and reports how many partitions and bytes have been moved."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import Final

from raftlog.base.ids import TopicPartition
from raftlog.base.system.clocks import monotonic_s
from raftlog.base.text.display import size_text
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.outages import outlast
from raftlog.clients.connection.progress import OnProgress, Progress
from raftlog.clients.connection.session import RETRY_PAUSE_S

from ..queries.log_dirs import replica_sizes
from ..queries.offsets import LATEST, known_offsets, local_starts
from ..queries.partitions import grouped
from ..queries.reassignments import Ongoing, assignment_of, list_ongoing
from .placement import Assignment

WATCH_PAUSE_S: Final = 0.5
SIZES_EVERY_S: Final = 2.0  # A broker reads its directories to answer.


def watch_moves(brokers: Brokers, plan: Assignment, progress: OnProgress | None) -> None:
    """Wait until no partition of the plan is being moved, also through an outage.

    Raises ClientError.
    """
    meter = CopyMeter(brokers)
    report = Reporter(progress)
    total = len(plan)

    def moving() -> dict[TopicPartition, Ongoing]:
        return {key: found for key, found in list_ongoing(brokers).items() if key in plan}

    while ongoing := outlast(moving, progress):
        done = total - len(ongoing)
        report(
            (done + meter.fraction(ongoing) * len(ongoing)) / total,
            f"{done:,} of {total:,} partitions{meter.text}",
        )
        time.sleep(WATCH_PAUSE_S)
    if total:
        report(1.0, f"{total:,} of {total:,} partitions")
    outlast(lambda: wait_for_metadata(brokers, plan), progress)


class Reporter:
    """Passes a measurement from 0 to 1 to a callback, unless it is the same as the last one."""

    def __init__(self, progress: OnProgress | None) -> None:
        self._progress = progress
        self._last: Progress | None = None

    def __call__(self, completed: float, text: str) -> None:
        measured = Progress(text, completed=completed, total=1.0)
        if self._progress is not None and measured != self._last:
            self._last = measured
            self._progress(measured)


def wait_for_metadata(brokers: Brokers, plan: Assignment) -> None:
    """Wait until the brokers' metadata shows what the controller has just completed."""
    deadline_s = monotonic_s() + brokers.timeout_s
    while monotonic_s() < deadline_s:
        current = assignment_of(brokers.retry(brokers.metadata))
        if all(current.get(key) == replicas for key, replicas in plan.items()):
            return
        time.sleep(RETRY_PAUSE_S)


class CopyMeter:
    """Measures the copied part of the moves by the sizes of the replicas.

    It stays 0 if the brokers do not report them.
    """

    def __init__(self, brokers: Brokers) -> None:
        self.text = ""
        # What clients write to the moving partitions of the busiest broker.
        self.written_bytes_s = 0.0
        self._brokers = brokers
        self._fraction = 0.0
        self._asked_s = float("-inf")
        self._ends: Mapping[TopicPartition, int] = {}

    def fraction(self, ongoing: Mapping[TopicPartition, Ongoing]) -> float:
        """Return the copied part, from 0 to 1."""
        now_s = monotonic_s()
        elapsed_s = now_s - self._asked_s
        if elapsed_s < SIZES_EVERY_S:
            return self._fraction
        self._asked_s = now_s
        nodes = sorted({node for move in ongoing.values() for node in move.replicas})
        partitions = sorted(ongoing)
        try:
            sizes = replica_sizes(self._brokers, nodes, grouped(partitions))
            starts = local_starts(self._brokers, partitions)
            ends = known_offsets(self._brokers, partitions, LATEST)
        except ClientError:
            return self._fraction
        written = written_bytes(ongoing, sizes, starts, self._ends, ends)
        replicas = {key: move.replicas for key, move in ongoing.items()}
        self.written_bytes_s = busiest_broker(written, replicas) / elapsed_s
        self._ends = ends
        copied, total = copied_bytes(ongoing, sizes)
        self._fraction = copied / total if total else 0.0
        self.text = f", {size_text(copied)} of {size_text(total)}" if total else ""
        return self._fraction


def copied_bytes(
    ongoing: Mapping[TopicPartition, Ongoing], sizes: Mapping[tuple[int, str, int], int]
) -> tuple[int, int]:
    """Return the bytes that the new replicas have, and the bytes that they will have in the end.

    Each new replica is expected to become as large as the largest existing one.
    """
    copied = total = 0
    for key, move in ongoing.items():
        whole = max((sizes.get((node, *key), 0) for node in move.origin), default=0)
        for node in move.adding:
            copied += min(whole, sizes.get((node, *key), 0))
            total += whole
    return copied, total


def written_bytes(
    ongoing: Mapping[TopicPartition, Ongoing],
    sizes: Mapping[tuple[int, str, int], int],
    starts: Mapping[TopicPartition, int],
    before: Mapping[TopicPartition, int],
    ends: Mapping[TopicPartition, int],
) -> dict[TopicPartition, float]:
    """Estimate the bytes written to each moving partition since its end offset was `before`.

    The estimate uses the average record size. The growth of the files would be misleading, because
    retention may delete as much as clients write.
    """
    written: dict[TopicPartition, float] = {}
    for key in ongoing.keys() & starts.keys() & before.keys() & ends.keys():
        size = max((sizes.get((node, *key), 0) for node in ongoing[key].origin), default=0)
        written[key] = max(0, ends[key] - before[key]) * size / max(1, ends[key] - starts[key])
    return written


def busiest_broker(
    written: Mapping[TopicPartition, float], replicas: Mapping[TopicPartition, Iterable[int]]
) -> float:
    """Return the largest sum of bytes that are written to the replicas of one broker."""
    sums: dict[int, float] = defaultdict(float)
    for key, amount in written.items():
        for node in set(replicas[key]):
            sums[node] += amount
    return max(sums.values(), default=0.0)
