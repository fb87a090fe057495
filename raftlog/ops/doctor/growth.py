"""Estimates how fast partitions grow.

The estimate comes from the timestamps of their records, so their size is measured only once.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final

from raftlog.base.config.topic import keeps_every_key
from raftlog.base.ids import TopicPartition
from raftlog.clients.admin.queries.log_dirs import LogDirectory
from raftlog.clients.admin.queries.offsets import (
    EARLIEST,
    LATEST,
    OffsetAt,
    known_offsets,
    local_starts,
    offsets_at,
)
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError

from .checks.disk_limits import HORIZONS_S
from .facts import Facts, Growth, Setting, Unlimited, kept_on_disk

SIZE_BYTES_MIN: Final = 1 << 20  # Smaller partitions do not fill a disk.
NAMED_SHARE_MIN: Final = 0.001  # Topics with less of a directory's data are not worth naming.
PARTITIONS_MAX: Final = 200  # Only this many of the largest partitions of a directory are measured.
OLDEST: Final = 0  # Finds the first record with its timestamp. EARLIEST returns no timestamp.


def growth_of_replicas(
    brokers: Brokers, directories: Sequence[LogDirectory], facts: Facts, *, now_ms: int
) -> dict[tuple[int, str, int], tuple[Growth, ...]]:
    """Return the growth of the largest replicas in each window, by (broker, topic, partition).

    Raises ClientError.
    """
    sizes: dict[tuple[int, str, int], int] = {}
    for row in directories:
        largest = sorted(row.replicas, key=lambda item: -item.size_bytes)[:PARTITIONS_MAX]
        sizes |= {
            (row.broker, item.topic, item.partition): item.size_bytes
            for item in largest
            if item.size_bytes >= SIZE_BYTES_MIN
        }

    tiered = {TopicPartition(topic, number) for _, topic, number in sizes if facts.is_tiered(topic)}
    trimmed = _trimmed(brokers, sorted(tiered))
    sizes = {
        (node, topic, number): size_bytes
        for (node, topic, number), size_bytes in sizes.items()
        if TopicPartition(topic, number) not in trimmed
    }

    partitions = sorted({TopicPartition(topic, number) for _, topic, number in sizes})
    if not partitions:
        return {}
    times = (
        EARLIEST,
        LATEST,
        OLDEST,
        *(now_ms - int(window_s * 1000) for window_s, _ in HORIZONS_S),
    )
    found = offsets_at(brokers, partitions, times, retry_s=0)
    growth = {}
    for (node, topic, number), size_bytes in sizes.items():
        known = found[TopicPartition(topic, number)]
        if not isinstance(known, ClientError):
            growth[node, topic, number] = growth_of(known, size_bytes, facts, topic, now_ms=now_ms)
    return growth


def _trimmed(brokers: Brokers, tiered: Sequence[TopicPartition]) -> set[TopicPartition]:
    """Return the partitions whose local retention deletes already.

    They grow only while uploads are behind, which the check `archive` covers.
    """
    if not tiered:
        return set()
    starts = known_offsets(brokers, tiered, EARLIEST)
    local = local_starts(brokers, tiered)
    return {
        partition
        for partition in starts.keys() & local.keys()
        if starts[partition] < local[partition]
    }


def growth_of(
    offsets: Sequence[OffsetAt], size_bytes: int, facts: Facts, topic: str, *, now_ms: int
) -> tuple[Growth, ...]:
    """PURE. Return the growth of one partition in each window.

    `offsets` are its offsets at EARLIEST, LATEST, OLDEST and the start of each window.

    Nothing grows beyond its retention. A topic that is only compacted is assumed not to grow.
    """
    start, end, oldest, *begins = offsets
    record_bytes = size_bytes / max(end.offset - start.offset, 1)
    kept_ms, kept_bytes = kept_on_disk((facts.topic_settings or {}).get(topic, {}))
    if keeps_every_key(lambda name: facts.topic_setting(topic, name)):
        return ()
    found = []
    for (window_s, _), begin in zip(HORIZONS_S, begins, strict=True):
        written = end.offset - max(begin.offset, start.offset) if begin.offset >= 0 else 0
        pace = written * record_bytes / window_s
        by_time = (
            max(0.0, (oldest.timestamp_ms + kept_ms - now_ms) / 1000)
            if kept_ms >= 0 and oldest.offset >= 0
            else float("inf")
        )
        by_size = (
            max(0.0, (kept_bytes - size_bytes) / pace)
            if kept_bytes >= 0 and pace > 0
            else float("inf")
        )
        found.append(Growth(window_s, pace, min(by_time, by_size)))
    return tuple(found)


def unlimited_topics(
    sizes: Iterable[tuple[str, int]], configs_of: Callable[[str], Mapping[str, Setting]]
) -> tuple[Unlimited, ...]:
    """PURE. Return the large topics that have neither compaction nor a retention on the disk."""
    sums: Counter[str] = Counter()
    for topic, size_bytes in sizes:
        sums[topic] += size_bytes
    size_bytes_min = max(SIZE_BYTES_MIN, NAMED_SHARE_MIN * sums.total())
    found = []
    for topic, size_bytes in sums.items():
        configs = configs_of(topic) if size_bytes >= size_bytes_min else {}
        policy = configs.get("cleanup.policy")
        if policy and "compact" not in policy.value and max(kept_on_disk(configs)) < 0:
            found.append(Unlimited(topic, size_bytes))
    return tuple(found)
