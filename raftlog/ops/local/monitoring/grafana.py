"""The Grafana dashboard for the metrics that the nodes and `raftlog metrics jobs` serve."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

RATE: Final = "[$__rate_interval]"
# The name of a metric in a query, and the matchers that it has.
SELECTOR: Final = re.compile(r"\b((?:kafka|raftlog|process)_\w+)(?:\{([^}]*)\})?")
SOURCE: Final = {"type": "prometheus", "uid": "${source}"}
COLUMNS: Final = 2
WIDTH: Final = 12  # Grafana divides a row into 24 units.
HEIGHT: Final = 8


class Panel(NamedTuple):
    """A graph: its title, the Grafana unit of its values, and its queries by their legend."""

    title: str
    unit: str
    queries: Mapping[str, str]


PANELS: Final = (
    Panel(
        "Records written",
        "cps",
        {"{{topic}}": f"sum by (cluster, topic) (rate(kafka_server_messages_in_total{RATE}))"},
    ),
    Panel(
        "Lag of consumer groups",
        "short",
        {
            "{{group}} {{topic}}": (
                "sum by (cluster, group, topic) "
                "(max by (cluster, topic, partition) (kafka_log_end_offset)"
                " - on (cluster, topic, partition) group_right ()"
                " max by (cluster, group, topic, partition) (kafka_group_committed_offset))"
            )
        },
    ),
    Panel(
        "Bytes written and read",
        "Bps",
        {
            "written": f"sum by (cluster) (rate(kafka_server_bytes_in_total{RATE}))",
            "read": f"sum by (cluster) (rate(kafka_server_bytes_out_total{RATE}))",
        },
    ),
    Panel(
        "Size of the logs", "bytes", {"{{topic}}": "sum by (cluster, topic) (kafka_log_size_bytes)"}
    ),
    Panel(
        "Requests",
        "reqps",
        {"{{api}}": f"sum by (cluster, api) (rate(kafka_network_request_seconds_count{RATE}))"},
    ),
    Panel(
        "99 of 100 requests are answered within",
        "s",
        {
            "{{api}}": (
                "histogram_quantile(0.99, "
                f"sum by (cluster, api, le) (rate(kafka_network_request_seconds_bucket{RATE})))"
            )
        },
    ),
    Panel(
        "Partitions in trouble",
        "short",
        {
            "under-replicated": (
                "sum by (cluster) (kafka_server_replica_manager_under_replicated_partitions)"
            ),
            "below their minimum ISR": (
                "sum by (cluster) (kafka_server_replica_manager_under_min_isr_partition_count)"
            ),
            "without a leader": "max by (cluster) (kafka_controller_offline_partitions_count)",
        },
    ),
    Panel(
        "Findings of the doctor",
        "short",
        {"{{level}} {{code}}": "count by (cluster, level, code) (raftlog_problem)"},
    ),
    Panel(
        "Free space",
        "bytes",
        {"{{instance}} {{directory}}": "kafka_log_directory_free_bytes"},
    ),
    Panel(
        "Refused writes",
        "cps",
        {"{{reason}}": f"sum by (cluster, reason) (rate(kafka_server_refused_writes_total{RATE}))"},
    ),
    Panel(
        "Brokers",
        "short",
        {
            "active": "max by (cluster) (kafka_controller_active_broker_count)",
            "fenced": "max by (cluster) (kafka_controller_fenced_broker_count)",
        },
    ),
    Panel(
        "Transactions",
        "cps",
        {
            "committed": (
                f"sum by (cluster) (rate(kafka_server_transactions_committed_total{RATE}))"
            ),
            "aborted": f"sum by (cluster) (rate(kafka_server_transactions_aborted_total{RATE}))",
        },
    ),
    Panel(
        "What the archive lacks",
        "s",
        {"{{instance}}": "kafka_server_archive_unarchived_age_seconds"},
    ),
    Panel(
        "Bytes to and from the archive",
        "Bps",
        {
            "uploaded": f"sum by (cluster) (rate(kafka_server_remote_copy_bytes_total{RATE}))",
            "read": f"sum by (cluster) (rate(kafka_server_remote_fetch_bytes_total{RATE}))",
        },
    ),
    Panel("Lag of jobs", "s", {"{{name}}": "max by (cluster, name) (raftlog_job_lag_seconds)"}),
    Panel(
        "Oldest due record",
        "s",
        {"{{subject}}": "max by (cluster, subject) (raftlog_oldest_due_age_seconds)"},
    ),
    Panel(
        "WAL that captures retain",
        "bytes",
        {"{{name}}": "max by (cluster, name) (raftlog_job_retained_wal_bytes)"},
    ),
    Panel(
        "Jobs that are not running",
        "short",
        {
            "{{name}} {{state}}": (
                'max by (cluster, name, state) (raftlog_job_state{state!="running"}) > 0'
            ),
            "{{name}} paused": "max by (cluster, name) (raftlog_job_paused) > 0",
        },
    ),
    Panel("Connections", "short", {"{{instance}}": "kafka_server_socket_connections"}),
    Panel("Memory", "bytes", {"{{instance}}": "process_resident_memory_bytes"}),
    Panel("Processor", "percentunit", {"{{instance}}": f"rate(process_cpu_seconds_total{RATE})"}),
)


def dashboard_json() -> dict[str, Any]:
    """Return the dashboard in the form that Grafana imports."""
    source_variable = {
        "name": "source",
        "label": "Data source",
        "type": "datasource",
        "query": "prometheus",
    }
    cluster_variable = {
        "name": "cluster",
        "label": "Cluster",
        "type": "query",
        "datasource": SOURCE,
        "query": "label_values(kafka_server_broker_state, cluster)",
        "refresh": 1,  # Whenever the dashboard is opened.
    }
    return {
        "title": "raftlog",
        "uid": "raftlog",
        "schemaVersion": 39,
        "refresh": "10s",
        "time": {"from": "now-30m", "to": "now"},
        "templating": {"list": [source_variable, cluster_variable]},
        "panels": [_panel_json(panel, position) for position, panel in enumerate(PANELS)],
    }


def _of_chosen_cluster(query: str) -> str:
    """Restrict each metric in a query to the cluster that the user has chosen."""

    def restricted(selector: re.Match[str]) -> str:
        name, matchers = selector.groups()
        return name + "{" + ",".join(filter(None, (matchers, 'cluster=~"$cluster"'))) + "}"

    return SELECTOR.sub(restricted, query)


def _panel_json(panel: Panel, position: int) -> dict[str, Any]:
    row, column = divmod(position, COLUMNS)
    return {
        "id": position + 1,
        "title": panel.title,
        "type": "timeseries",
        "datasource": SOURCE,
        "gridPos": {"x": column * WIDTH, "y": row * HEIGHT, "w": WIDTH, "h": HEIGHT},
        "fieldConfig": {"defaults": {"unit": panel.unit, "min": 0}, "overrides": []},
        "targets": [
            {
                "refId": chr(ord("A") + number),
                "datasource": SOURCE,
                "expr": _of_chosen_cluster(query),
                "legendFormat": legend,
            }
            for number, (legend, query) in enumerate(panel.queries.items())
        ],
    }
