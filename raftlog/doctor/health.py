"""Asks the brokers for disks that hang, and for leaders that they can't reach."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftlog.admin.queries.configs import broker_report
from raftlog.protocol.health_report import CONFIG_NAME, HealthReport

if TYPE_CHECKING:
    from raftlog.client.brokers import Brokers


def health_reports(brokers: Brokers) -> dict[int, HealthReport]:
    """Return a report for each broker that answers. Raises ClientError.

    The report is empty if the broker is Apache Kafka, or of a release that has no reports.
    """
    reports = {}
    for node in brokers.node_ids():
        report = broker_report(brokers, node, CONFIG_NAME, HealthReport.parse, about="its health")
        reports[node] = report or HealthReport()
    return reports
