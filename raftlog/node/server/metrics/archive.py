"""The metrics of the archive. The names follow Kafka's for tiered storage (KIP-405, KIP-963)."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Generator
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from raftlog.node.broker.archive.manager import ArchiveManager

SEGMENTS_PER_SLICE: Final = 5000

# Name, description, and the function that reads the value.
FIGURES: Final[tuple[tuple[str, str, Callable[[ArchiveManager], float]], ...]] = (
    (
        "kafka_server_remote_copy_requests_total",
        "Uploads of segments to the archive.",
        lambda archive_manager: archive_manager.archive.copies.count,
    ),
    (
        "kafka_server_remote_copy_bytes_total",
        "Bytes of the uploaded segments.",
        lambda archive_manager: archive_manager.archive.copies.size_bytes,
    ),
    (
        "kafka_server_remote_copy_errors_total",
        "Uploads that failed.",
        lambda archive_manager: archive_manager.archive.copies.error_count,
    ),
    (
        "kafka_server_remote_fetch_requests_total",
        "Reads from the archive, without those from the cache.",
        lambda archive_manager: archive_manager.archive.fetches.count,
    ),
    (
        "kafka_server_remote_fetch_bytes_total",
        "Bytes that were read from the archive.",
        lambda archive_manager: archive_manager.archive.fetches.size_bytes,
    ),
    (
        "kafka_server_remote_fetch_errors_total",
        "Reads from the archive that failed.",
        lambda archive_manager: archive_manager.archive.fetches.error_count,
    ),
    (
        "kafka_server_remote_delete_requests_total",
        "Deletions of segments from the archive.",
        lambda archive_manager: archive_manager.archive.deletes.count,
    ),
    (
        "kafka_server_remote_delete_errors_total",
        "Deletions from the archive that failed.",
        lambda archive_manager: archive_manager.archive.deletes.error_count,
    ),
    (
        "kafka_server_archive_cache_bytes",
        "Memory for what was read from the archive.",
        lambda archive_manager: archive_manager.files.cache.size_bytes,
    ),
    (
        "kafka_server_archive_problems",
        "Kinds of work with the archive that fail at present.",
        lambda archive_manager: len(archive_manager.archive.problems),
    ),
    (
        "kafka_server_archive_interval_seconds",
        "The setting archive.interval.ms.",
        lambda archive_manager: archive_manager.archive.settings.archive_interval_ms / 1000,
    ),
)
UNARCHIVED_AGE_DESCRIPTION: Final = (
    "For how long the oldest record led here, or change of the metadata, "
    "has waited for the archive: what a restore would lack. +Inf: unknown."
)
TOPIC_METRICS: Final = {
    "kafka_server_remote_copy_lag_bytes": (
        "Bytes of the closed segments that wait for their upload, "
        "in the tiered partitions led here."
    ),
    "kafka_server_remote_copy_lag_segments": "The number of these segments.",
    "kafka_server_remote_log_size_bytes": "Bytes in the archive of the tiered partitions led here.",
    "kafka_server_remote_log_metadata_count": (
        "Segments in the archive of the tiered partitions led here."
    ),
}


def archive_families(
    archive_manager: ArchiveManager, *, topics_max: int, other_topics: str
) -> Generator[None, None, list[Any]]:
    """Return the archive's metrics as prometheus_client's families, yielding between slices.

    Topics after the first `topics_max` are added up under the name `other_topics`.
    """
    from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily

    from raftlog.node.broker.archive.report import unarchived_ms

    found: list[Any] = []
    for name, text, read in FIGURES:
        kind = CounterMetricFamily if name.endswith("_total") else GaugeMetricFamily
        found.append(kind(name, text, value=float(read(archive_manager))))

    age_ms = yield from unarchived_ms(archive_manager)
    found.append(
        GaugeMetricFamily(
            "kafka_server_archive_unarchived_age_seconds",
            UNARCHIVED_AGE_DESCRIPTION,
            value=age_ms / 1000,
        )
    )

    sums = yield from _sums_by_topic(
        archive_manager, topics_max=topics_max, other_topics=other_topics
    )
    for name, text in TOPIC_METRICS.items():
        family = GaugeMetricFamily(name, text, labels=["topic"])
        for topic, total in sums.items():
            family.add_metric([topic], total[name])
        found.append(family)
        yield
    return found


def _sums_by_topic(
    archive_manager: ArchiveManager, *, topics_max: int, other_topics: str
) -> Generator[None, None, dict[str, Counter[str]]]:
    """Add up the metrics of TOPIC_METRICS over the tiered partitions that this broker leads."""
    sums: dict[str, Counter[str]] = defaultdict(Counter)
    lag_bytes, lag_segments, size_bytes, segment_count = TOPIC_METRICS
    for tiered_state in list(archive_manager.tiered_states):
        if tiered_state.partition.leading is None:
            continue
        log = tiered_state.partition.log
        topic = tiered_state.partition.name.topic
        total = sums[topic if topic in sums or len(sums) < topics_max else other_topics]
        if log.config.remote_storage_enable:
            upload_start = max(tiered_state.copied_end, log.local_start_offset)
            closed = log.segments.from_offset(upload_start)[:-1]  # Without the active segment.
            total[lag_bytes] += sum(segment.size_bytes for segment in closed)
            total[lag_segments] += len(closed)
        remote = list(archive_manager.archive.topic.catalog.of(tiered_state.name).finished)
        total[segment_count] += len(remote)
        for start in range(0, len(remote) + 1, SEGMENTS_PER_SLICE):
            total[size_bytes] += sum(
                segment.size_bytes for segment in remote[start : start + SEGMENTS_PER_SLICE]
            )
            yield
    return sums
