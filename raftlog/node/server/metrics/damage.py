"""The metrics of scrubs and repairs. They are computed only when Prometheus asks."""

from __future__ import annotations

from typing import Any, get_args

from raftlog.base.protocol.scrub_report import Outcome
from raftlog.node.broker.repair.service import RepairService
from raftlog.node.storage.manager import LogManager


def damage_families(repairs: RepairService, logs: LogManager) -> list[Any]:
    """Return the metrics of scrubs and repairs as prometheus_client's families."""
    from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily

    text = "When the last complete scrub of this log directory ended, 0 if there was none."
    scrubbed = GaugeMetricFamily(
        "kafka_log_scrub_completed_timestamp_seconds", text, labels=["directory"]
    )
    for directory in logs.online:
        checked_ms = repairs.history.of(directory).checked_ms
        scrubbed.add_metric([directory.path], max(checked_ms, 0) / 1000)

    text = (
        "Damage that is over. Records were repaired, a derived file was rebuilt, "
        "or records were accepted as lost."
    )
    outcomes = CounterMetricFamily("kafka_log_repairs_total", text, labels=["outcome"])
    for outcome in get_args(Outcome):
        outcomes.add_metric([outcome], repairs.history.outcome_counts[outcome])

    read_bytes = repairs.scrubber.read_bytes
    read = CounterMetricFamily(
        "kafka_log_scrub_bytes_total", "Bytes of segments that scrubs have read.", value=read_bytes
    )
    text = "Replicas on this broker with damaged offsets that they do not serve."
    damaged_count = sum(
        bool(partition.log.damage.ranges) for partition in repairs.scheduler.pending
    )
    damaged = GaugeMetricFamily("kafka_log_damaged_partitions", text, value=damaged_count)
    return [scrubbed, read, outcomes, damaged]
