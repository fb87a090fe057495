"""The alert rules for Prometheus.

The doctor defines health, and four rules pass on its findings. The rules on the metrics of nodes
need no second process, and report urgent faults sooner. Every rule keeps the label `cluster`.
"""

from __future__ import annotations

import json
from typing import Final, Literal, NamedTuple

from raftlog.base.protocol.health_limits import (
    EXPIRY_WARNING_S,
    FULL_BYTES,
    FULL_SHARE,
    LOW_BYTES,
    LOW_SHARE,
)

HEADING: Final = """\
# The alerts that every cluster needs. Prometheus passes them to an Alertmanager, if it has one.
groups:
  - name: raftlog
    rules:
"""
EXPIRY_CRITICAL_S: Final = 3 * 24 * 3600
# Clusters with different logins need scrape jobs of their own, such as `raftlog-standby`.
NODES: Final = 'up{job=~"raftlog(-.+)?",job!~"raftlog-(jobs|doctor).*"}'
DOCTOR: Final = 'up{job=~"raftlog-doctor.*"}'
OF_PIPELINES: Final = '"(job|group|topic) .*"'
FREE: Final = "kafka_log_directory_free_bytes"
SIZE: Final = "kafka_log_directory_size_bytes"
MARGIN: Final = "kafka_log_directory_min_free_bytes"
EXPIRES_IN: Final = "kafka_server_certificate_expiry_timestamp_seconds - time()"
# A node has just restarted, for the first time in an hour. So a crash loop does not count.
ROLLING_RESTART: Final = (
    "(changes(process_start_time_seconds[5m]) > 0 and changes(process_start_time_seconds[1h]) == 1 "
    "and kafka_server_broker_state)"
)
THE_NODE: Final = "The node at {{ $labels.instance }}"
THE_DISK: Final = "The disk of {{ $labels.directory }} at {{ $labels.instance }}"
THE_FINDING: Final = "{{ $labels.code }} ({{ $labels.subject }})"
THE_CERTIFICATE: Final = (
    "The certificate of the listener {{ $labels.listener }} at {{ $labels.instance }}, "
    "or its authority,"
)


class Alert(NamedTuple):
    """A rule. It fires when its `condition` has held for `duration`."""

    name: str
    severity: Literal["critical", "warning"]
    duration: str
    condition: str
    summary: str


def _little_space(*, share: float, size_bytes: int, margins: int) -> str:
    """Return the doctor's condition. A small disk reaches its margin first, so that counts too."""
    return f"{FREE} < {share} * {SIZE} and {FREE} < {size_bytes} or {FREE} < {margins} * {MARGIN}"


OF_NODES: Final = (
    Alert("NodeDown", "critical", "1m", f"{NODES} == 0", f"{THE_NODE} does not answer."),
    Alert(
        "NoActiveController",
        "critical",
        "1m",
        "sum by (cluster) (kafka_controller_active_controller_count) < 1",
        "No controller is active, so topics and leaders can't change. "
        "A majority of the controllers must run.",
    ),
    Alert(
        "PartitionsWithoutLeader",
        "critical",
        "1m",
        "max by (cluster) (kafka_controller_offline_partitions_count) > 0",
        "{{ $value }} partitions can't be written or read, because all their in-sync replicas "
        "are down.",
    ),
    Alert(
        "PartitionsBelowMinIsr",
        "critical",
        "1m",
        "sum by (cluster) (kafka_server_replica_manager_under_min_isr_partition_count) > 0",
        "{{ $value }} partitions refuse writes with acks=all, because too few replicas are in "
        "sync. Run raftlog doctor.",
    ),
    Alert(
        "PartitionsUnderReplicated",
        "warning",
        "5m",
        "sum by (cluster) (kafka_server_replica_manager_under_replicated_partitions) > 0 "
        f"unless on (cluster) {ROLLING_RESTART}",
        "{{ $value }} partitions have fewer in-sync replicas than they should.",
    ),
    Alert(
        "WritesRefused",
        "critical",
        "1m",
        'increase(kafka_server_refused_writes_total{reason="disk"}[2m]) > 0',
        f"{THE_NODE} refuses writes, because a disk is full or has failed. Run raftlog doctor.",
    ),
    Alert(
        "DiskFillsSoon",
        "warning",
        "10m",
        f"predict_linear({FREE}[1h], 4 * 3600) < 0 and {FREE} < {SIZE} / 2",
        f"{THE_DISK} will be full within four hours at the present pace. Run raftlog doctor.",
    ),
    Alert(
        "DiskSpaceLow",
        "warning",
        "1m",
        _little_space(share=LOW_SHARE, size_bytes=LOW_BYTES, margins=2),
        THE_DISK + " has only {{ $value | humanize1024 }}B free. Run raftlog doctor.",
    ),
    Alert(
        "DiskFull",
        "critical",
        "1m",
        _little_space(share=FULL_SHARE, size_bytes=FULL_BYTES, margins=1),
        f"{THE_DISK} is full, or nearly so. Run raftlog doctor.",
    ),
    Alert(
        "DiskHangs",
        "critical",
        "1m",
        "kafka_log_disk_hung > 0",
        "A disk of the node at {{ $labels.instance }} hangs. Run raftlog doctor.",
    ),
    Alert(
        "BrokerFaulty",
        "warning",
        "1m",
        "max by (cluster, kind) (kafka_controller_faulty_broker_count) > 0",
        "{{ $value }} brokers hand over their partitions because of the fault {{ $labels.kind }}. "
        "Run raftlog doctor.",
    ),
    Alert(
        "CertificateExpiresSoon",
        "warning",
        "5m",
        f"{EXPIRES_IN} < {EXPIRY_WARNING_S}",
        f"{THE_CERTIFICATE} expires within 30 days. Run raftlog doctor DIR on that machine.",
    ),
    Alert(
        "CertificateExpires",
        "critical",
        "5m",
        f"{EXPIRES_IN} < {EXPIRY_CRITICAL_S}",
        f"{THE_CERTIFICATE} expires within three days, or has expired. "
        "Run raftlog doctor DIR on that machine.",
    ),
    Alert(
        "PartitionsDamaged",
        "critical",
        "5m",
        "kafka_log_damaged_partitions > 0",
        f"{THE_NODE} has damaged records that it could not repair. Run raftlog doctor.",
    ),
    Alert(
        "CompactionStopped",
        "warning",
        "5m",
        "kafka_log_cleaner_uncleanable_partitions_count > 0",
        THE_NODE + " no longer compacts {{ $value }} partitions. Run raftlog doctor.",
    ),
    Alert(
        "RecordsSetAside",
        "critical",
        "1m",
        "kafka_log_set_aside_bytes > 0 or kafka_log_set_aside_waiting_replicas > 0",
        f"{THE_NODE} has records that may be committed and that a topic lacks. Run raftlog doctor.",
    ),
    Alert(
        "ArchiveBehind",
        "warning",
        "5m",
        "kafka_server_archive_unarchived_age_seconds > kafka_server_archive_interval_seconds",
        "The archive may lack the last {{ $value }} seconds of the node at {{ $labels.instance }}. "
        "Run raftlog doctor.",
    ),
    Alert(
        "ArchiveFails",
        "critical",
        "5m",
        "kafka_server_archive_problems > 0",
        f"{THE_NODE} can't use the archive, or a part of it. Run raftlog doctor.",
    ),
    Alert(
        "DeadLettersFail",
        "critical",
        "1m",
        "increase(kafka_share_dead_letters_failed_total[1h]) > 0",
        f"{THE_NODE} could not write the dead letters of given-up jobs. Run raftlog doctor.",
    ),
)

# These need `raftlog metrics jobs`.
OF_THE_DOCTOR: Final = (
    Alert(
        "JobStatusUnknown",
        "warning",
        "5m",
        # Every prometheus.yml has the target `raftlog-doctor`, also if nobody runs that command.
        f'up{{job="raftlog-jobs"}} == 0 or {DOCTOR} == 0 and max_over_time({DOCTOR}[7d]) == 1',
        "raftlog metrics jobs at {{ $labels.instance }} is down, or can't check the cluster.",
    ),
    Alert(
        "ClusterProblem",
        "critical",
        "5m",
        "max by (cluster, code, subject) "
        f'(raftlog_problem{{level="problem",subject!~{OF_PIPELINES}}}) > 0',
        f"The cluster has the problem {THE_FINDING}. Run raftlog doctor.",
    ),
    Alert(
        "ClusterWarning",
        "warning",
        "1h",
        "max by (cluster, code, subject) "
        f'(raftlog_problem{{level="warning",subject!~{OF_PIPELINES}}}) > 0',
        f"The cluster has the warning {THE_FINDING}. Run raftlog doctor.",
    ),
    Alert(
        "PipelineProblem",
        "critical",
        "5m",
        f'max by (cluster, subject) (raftlog_problem{{level="problem",subject=~{OF_PIPELINES}}})'
        " > 0",
        "The {{ $labels.subject }} has a problem. Run raftlog doctor.",
    ),
    Alert(
        "PipelineWarning",
        "warning",
        "1h",
        f'max by (cluster, subject) (raftlog_problem{{level="warning",subject=~{OF_PIPELINES}}})'
        " > 0",
        "The {{ $labels.subject }} needs attention. Run raftlog doctor.",
    ),
    Alert(
        "RecordsLate",
        "warning",
        "1m",
        "raftlog_oldest_due_age_seconds and on (cluster, subject) raftlog_problem"
        '{code=~"falls-behind|job-terminated|no-worker|workers-stand-still|slot-unread"}',
        "A record has waited for the {{ $labels.subject }} for {{ $value | humanizeDuration }}. "
        "Run raftlog doctor.",
    ),
    Alert(
        "ChecksIncomplete",
        "warning",
        "1h",
        'raftlog_unknown{subject=~"check .*"} > 0',
        "raftlog metrics jobs can't complete the {{ $labels.subject }}. "
        "Run raftlog doctor with its login.",
    ),
    Alert(
        "JobStopped",
        "critical",
        "1m",
        'max by (cluster, name) (raftlog_job_state{state="stopped"}) > 0',
        "The job {{ $labels.name }} has stopped at a possible loss. Run raftlog doctor.",
    ),
    Alert(
        "JobFails",
        "critical",
        "5m",
        "max by (cluster, name) "
        '(raftlog_job_state{state!="running",state!="ended",state!="stopped"}) > 0',
        "The job {{ $labels.name }} is dead, stuck or retrying, or has a table that differs. "
        "Run raftlog doctor.",
    ),
    Alert(
        "JobLosesRecordsSoon",
        "critical",
        "5m",
        "raftlog_job_retention_left_seconds <= raftlog_job_lag_seconds / 3 or "
        "(raftlog_job_retention_left_seconds < 86400 unless raftlog_job_lag_seconds)",
        "Retention may overtake the job {{ $labels.name }} in {{ $value | humanizeDuration }}. "
        "Run raftlog doctor.",
    ),
    Alert(
        "CaptureRetainsWal",
        "warning",
        "1h",
        "raftlog_job_retained_wal_bytes >= 1073741824 or "
        'raftlog_job_state{kind="capture",state="ended"} > 0',
        "The slot of the capture {{ $labels.name }} retains WAL, which can fill the disk of "
        "PostgreSQL. Run raftlog doctor.",
    ),
)
RULES: Final = (*OF_NODES, *OF_THE_DOCTOR)


def rules_file() -> str:
    """Return the text of `alerts.yml`."""
    return HEADING + "".join(
        f"      - alert: {rule.name}\n"
        f"        expr: {rule.condition}\n"
        f"        for: {rule.duration}\n"
        f"        labels: {{severity: {rule.severity}}}\n"
        f"        annotations: {{summary: {json.dumps(rule.summary)}}}\n"
        for rule in RULES
    )
