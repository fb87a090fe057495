"""When the alert rules fire, with their real durations. promtool runs them over given series."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Final

import pytest
from operating.prometheus_programs import check_query

from raftlog.ops.local.monitoring.alerts import RULES
from raftlog.ops.local.monitoring.grafana import dashboard_json

MIB: Final = 1 << 20
GIB: Final = 1 << 30
DAY_S: Final = 24 * 3600
UNDER_REPLICATED: Final = "kafka_server_replica_manager_under_replicated_partitions"
RELEASED: Final = """
    NodeDown PartitionsWithoutLeader PartitionsUnderReplicated DiskHangs PartitionsDamaged
    CompactionStopped RecordsSetAside ArchiveBehind ArchiveFails DeadLettersFail NoActiveController
    JobStatusUnknown PipelineProblem PipelineWarning RecordsLate ChecksIncomplete JobStopped
    JobFails JobLosesRecordsSoon CaptureRetainsWal
"""


def check_fired(folder: Path, series: Mapping[str, str], *names: str, at: str = "15m") -> None:
    """Check that exactly these alerts have fired by then, all for the cluster `a`."""
    query = 'group by (alertname, cluster) (max_over_time(ALERTS{alertstate="firing"}[2h]))'
    expected = {f'{{alertname="{name}",cluster="a"}}': 1 for name in names}
    check_query(folder, series, query, expected, at=at)


def test_released_alerts_keep_their_names() -> None:
    assert set(RELEASED.split()) <= {rule.name for rule in RULES}


def test_a_healthy_cluster_does_not_hide_the_faults_of_another(tmp_path: Path) -> None:
    # The value of each series in the broken cluster, and in the healthy one.
    values = {
        'up{job="raftlog-second",': (0, 1),
        "kafka_controller_active_controller_count{": (0, 1),
        "kafka_controller_offline_partitions_count{": (1, 0),
        'kafka_controller_faulty_broker_count{kind="slow-disk",': (1, 0),
        "kafka_server_replica_manager_under_min_isr_partition_count{": (1, 0),
        UNDER_REPLICATED + "{": (1, 0),
        'raftlog_job_state{name="lake",state="stopped",': (1, 0),
        'raftlog_job_state{name="edge",state="dead",': (1, 0),
        'raftlog_oldest_due_age_seconds{subject="group mail",': (400, 400),
    }
    series = {
        f'{start}cluster="{cluster}"}}': f"{value}x70"
        for start, pair in values.items()
        for cluster, value in zip("ab", pair, strict=True)
    }
    for level in ("problem", "warning"):
        for code, subject in (("no-worker", "group mail"), ("slow-disks", "broker 1")):
            labels = f'cluster="a",code="{code}",level="{level}",subject="{subject}"'
            series[f"raftlog_problem{{{labels}}}"] = "1x70"
    names = """
        NodeDown NoActiveController PartitionsWithoutLeader BrokerFaulty PartitionsBelowMinIsr
        PartitionsUnderReplicated JobStopped JobFails RecordsLate PipelineProblem PipelineWarning
        ClusterProblem ClusterWarning
    """
    check_fired(tmp_path, series, *names.split(), at="65m")


def test_the_lag_panel_shows_only_the_chosen_cluster(tmp_path: Path) -> None:
    series = {
        'kafka_log_end_offset{cluster="a",topic="t",partition="0"}': "10",
        'kafka_log_end_offset{cluster="b",topic="t",partition="0"}': "1000000",
        'kafka_group_committed_offset{cluster="a",group="g",topic="t",partition="0"}': "7",
        'kafka_group_committed_offset{cluster="b",group="g",topic="t",partition="0"}': "9",
    }
    panels = {panel["title"]: panel for panel in dashboard_json()["panels"]}
    (target,) = panels["Lag of consumer groups"]["targets"]
    query = target["expr"].replace("$cluster", "a")
    check_query(tmp_path, series, query, {'{cluster="a",group="g",topic="t"}': 3}, at="0m")


@pytest.mark.parametrize(
    ("size", "free", "names"),
    [
        (100 * GIB, f"{20 * GIB}x15", ()),
        (4000 * GIB, f"{60 * GIB}x15", ()),
        (100 * GIB, f"{40 * GIB}-{GIB}x15", ("DiskFillsSoon",)),
        (100 * GIB, f"{9 * GIB}x15", ("DiskSpaceLow",)),
        (100 * GIB, f"{GIB}x15", ("DiskSpaceLow", "DiskFull")),
        # This disk refuses writes as soon as a tenth is left.
        (200 * MIB, f"{30 * MIB}x15", ("DiskSpaceLow",)),
        (200 * MIB, f"{19 * MIB}x15", ("DiskSpaceLow", "DiskFull")),
    ],
)
def test_alerts_come_before_a_disk_is_full(
    tmp_path: Path, size: int, free: str, names: tuple[str, ...]
) -> None:
    series = {
        'kafka_log_directory_size_bytes{cluster="a"}': f"{size}x15",
        'kafka_log_directory_free_bytes{cluster="a"}': free,
        'kafka_log_directory_min_free_bytes{cluster="a"}': f"{min(64 * MIB, size // 10)}x15",
    }
    check_fired(tmp_path, series, *names)


@pytest.mark.parametrize(
    ("days", "names"),
    [
        (31, ()),
        (29, ("CertificateExpiresSoon",)),
        (2, ("CertificateExpiresSoon", "CertificateExpires")),
    ],
)
def test_a_certificate_that_expires(tmp_path: Path, days: int, names: tuple[str, ...]) -> None:
    name = 'kafka_server_certificate_expiry_timestamp_seconds{cluster="a"}'
    check_fired(tmp_path, {name: f"{days * DAY_S}x15"}, *names)


@pytest.mark.parametrize(("values", "names"), [("0x15", ()), ("1 0x14", ("JobStatusUnknown",))])
def test_the_exporter_is_missed_once_it_has_run(
    tmp_path: Path, values: str, names: tuple[str, ...]
) -> None:
    check_fired(tmp_path, {'up{job="raftlog-doctor",cluster="a"}': values}, *names)


def test_a_long_rolling_restart_fires_nothing(tmp_path: Path) -> None:
    """Ten nodes restart, one every two minutes. Some replica is always catching up."""
    series = {UNDER_REPLICATED + '{cluster="a"}': "0 5x20 0x10"}
    for node in range(10):
        labels = f'{{cluster="a",instance="{node}",job="raftlog"}}'
        series[f"up{labels}"] = f"1x{2 * node} 0 1x30"
        series[f"kafka_server_broker_state{labels}"] = "1x40"
        series[f"process_start_time_seconds{labels}"] = f"1x{2 * node + 1} 2x30"
        finding = f'cluster="a",code="under-replicated",level="problem",subject="broker {node}"'
        series[f"raftlog_problem{{{finding}}}"] = f"_x{2 * node + 1} 1 1 stale"
    check_fired(tmp_path, series, at="30m")


def test_a_crash_loop_is_no_rolling_restart(tmp_path: Path) -> None:
    series = {
        UNDER_REPLICATED + '{cluster="a"}': "5x15",
        'kafka_server_broker_state{cluster="a"}': "1x15",
        'process_start_time_seconds{cluster="a"}': "1+60x15",
    }
    check_fired(tmp_path, series, "PartitionsUnderReplicated")
