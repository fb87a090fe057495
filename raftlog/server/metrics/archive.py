"""The metrics of the archive. The names follow Kafka's for tiered storage (KIP-405, KIP-963)."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Generator
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from raftlog.broker.archive.manager import ArchiveManager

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
AGE: Final = (
    "For how long the oldest record led here, or change of the metadata, "
    "has waited for the archive: what a restore would lack. +Inf: unknown."
)
OF_TOPICS: Final = {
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
    """Return the metrics.

    Topics after the first `topics_max` are added up as `other_topics`. Works in slices.
    """
    from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily

    from raftlog.broker.archive.report import unarchived_ms

    found: list[Any] = [
        (CounterMetricFamily if name.endswith("_total") else GaugeMetricFamily)(
            name, text, value=float(read(archive_manager))
        )
        for name, text, read in FIGURES
    ]
    found.append(
        GaugeMetricFamily(
            "kafka_server_archive_unarchived_age_seconds",
            AGE,
            value=(yield from unarchived_ms(archive_manager)) / 1000,
        )
    )
    sums: dict[str, Counter[str]] = defaultdict(Counter)
    lag_bytes, lag_segments, size_bytes, segment_count = OF_TOPICS
    for tiered_state in list(archive_manager.tiered_states):
        if tiered_state.partition.leading is None:
            continue
        log = tiered_state.partition.log
        topic = tiered_state.partition.name.topic
        total = sums[topic if topic in sums or len(sums) < topics_max else other_topics]
        if log.config.remote_storage_enable:
            closed = log.segments.from_offset(max(tiered_state.copied_end, log.log_start_offset))[
                :-1
            ]
            total.update(
                {
                    lag_bytes: sum(segment.size_bytes for segment in closed),
                    lag_segments: len(closed),
                }
            )
        remote = list(archive_manager.archive.topic.catalog.of(tiered_state.name).finished)
        total[segment_count] += len(remote)
        for start in range(0, len(remote) + 1, SEGMENTS_PER_SLICE):
            total[size_bytes] += sum(
                segment.size_bytes for segment in remote[start : start + SEGMENTS_PER_SLICE]
            )
            yield
    for name, text in OF_TOPICS.items():
        found.append(family := GaugeMetricFamily(name, text, labels=["topic"]))
        for topic, total in sums.items():
            family.add_metric([topic], total[name])
        yield
    return found
