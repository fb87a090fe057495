"""Write rates, computed from the growth of all partitions between two samples.

A sample is taken only while a browser shows the rates.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Mapping
from contextlib import suppress
from typing import Final, NamedTuple

from raftlog.base.ids import TopicPartition
from raftlog.clients.admin.queries.log_dirs import replica_sizes
from raftlog.clients.admin.queries.offsets import LATEST, known_offsets, local_starts
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError

from .cluster import PAUSE_FACTOR

PAUSE_S: Final = 2.0
SAMPLES_MAX: Final = 300
GAP_S: Final = 10.0  # After a longer time without a sample, a plot has a gap.
PAST_S: Final = 600
PAST_STEPS: Final = 30
PAST_PARTITIONS_MAX: Final = 300  # With more partitions, the plot starts empty.


class Sample(NamedTuple):
    """The average rates since the previous sample. A rate is None if it is unknown."""

    time_s: float
    records_per_s: float | None
    bytes_per_s: float | None


class Rates:
    """The history of one cluster's write rates. `look` may be called in any thread."""

    def __init__(self) -> None:
        self.pause_s = PAUSE_S
        self._lock = threading.Lock()
        self._samples: deque[Sample] = deque(maxlen=SAMPLES_MAX)
        self._sampled_s = 0.0
        self._ends: Mapping[TopicPartition, int] = {}
        self._sizes: Mapping[TopicPartition, int] = {}

    def look(self, brokers: Brokers) -> None:
        """Add a sample. Raises ClientError."""
        with self._lock:
            started_s = time.time()
            leaders = brokers.leaders()
            # Internal topics, such as the offset commits of groups, do not count.
            partitions = [key for key in leaders if not key.topic.startswith("__")]
            ends = known_offsets(brokers, partitions, LATEST, leaders=leaders)
            sizes = sizes_of(brokers)
            if not self._samples and len(partitions) <= PAST_PARTITIONS_MAX:
                self._samples.extend(past_samples(brokers, ends, sizes, now_s=started_s))

            now_s = time.time()
            seconds = now_s - self._sampled_s
            if 0 < seconds < max(GAP_S, 2 * self.pause_s):
                records_per_s = growth(self._ends, ends) / seconds
                bytes_per_s = growth(self._sizes, sizes) / seconds if sizes else None
                self._samples.append(Sample(now_s, records_per_s, bytes_per_s))
            elif self._sampled_s:
                # An empty sample leaves a gap in the plot.
                self._samples.append(Sample(now_s, None, None))
            self._sampled_s = now_s
            self._ends = ends
            self._sizes = sizes
            self.pause_s = max(PAUSE_S, PAUSE_FACTOR * (now_s - started_s))

    def columns(self) -> dict[str, list[float | None]]:
        """The samples, as the plots need them."""
        samples = list(self._samples)
        return {
            "time": [round(sample.time_s, 1) for sample in samples],
            "records": [
                None if sample.records_per_s is None else round(sample.records_per_s, 1)
                for sample in samples
            ],
            "bytes": [
                None if sample.bytes_per_s is None else round(sample.bytes_per_s)
                for sample in samples
            ],
        }


def growth(
    before: Mapping[TopicPartition, int],
    after: Mapping[TopicPartition, int],
    weights: Mapping[TopicPartition, float] | None = None,
) -> float:
    """Return the weighted sum of the growth of the partitions that are in both mappings.

    A partition that has shrunk counts as zero.
    """
    return sum(
        max(0, value - before[key]) * (1 if weights is None else weights.get(key, 0))
        for key, value in after.items()
        if key in before
    )


def sizes_of(brokers: Brokers) -> dict[TopicPartition, int]:
    """The size of the largest replica of each partition. Empty if this user may not know it."""
    found: dict[TopicPartition, int] = {}
    with suppress(ClientError):
        sizes = replica_sizes(brokers, brokers.node_ids(), None)
        for (_, topic, partition), size_bytes in sizes.items():
            key = TopicPartition(topic, partition)
            found[key] = max(found.get(key, 0), size_bytes)
    return found


def past_samples(
    brokers: Brokers,
    ends: Mapping[TopicPartition, int],
    sizes: Mapping[TopicPartition, int],
    *,
    now_s: float,
) -> list[Sample]:
    """Estimate the samples of the last minutes from the timestamps of the records.

    The byte rate assumes that all records of a partition have the same size.
    """
    step_s = PAST_S / PAST_STEPS
    times_s = [now_s - PAST_S + step_s * number for number in range(PAST_STEPS + 1)]
    starts = local_starts(brokers, list(ends))
    weights = {key: sizes.get(key, 0) / max(1, ends[key] - start) for key, start in starts.items()}
    found = [known_offsets(brokers, list(ends), int(time_s * 1000)) for time_s in times_s]
    # The offset is negative if no record has that timestamp or a later one.
    offsets = [
        {key: offset if offset >= 0 else ends[key] for key, offset in each.items()}
        for each in found
    ]
    return [
        Sample(
            time_s,
            growth(before, after) / step_s,
            growth(before, after, weights) / step_s if sizes else None,
        )
        for time_s, before, after in zip(times_s[1:], offsets, offsets[1:], strict=False)
    ]
