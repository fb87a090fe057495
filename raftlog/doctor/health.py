"""Asks the brokers for disks that hang, and for leaders that they can't reach."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftlog.admin.queries.configs import BROKER, Resource, describe_configs
from raftlog.client.errors import ClientError
from raftlog.protocol.health_report import CONFIG_NAME, HealthReport

if TYPE_CHECKING:
    from raftlog.client.brokers import Brokers


def health_reports(brokers: Brokers) -> dict[int, HealthReport]:
    """Return a report for each broker that answers. Raises ClientError.

    The report is empty if the broker is Apache Kafka, or of a release that has no reports.
    """
    reports = {}
    for node in brokers.node_ids():
        configs = describe_configs(brokers, Resource(BROKER, str(node)), [CONFIG_NAME])
        text = next((config.value for config in configs if config.name == CONFIG_NAME), None)
        if text is None:
            reports[node] = HealthReport()
            continue
        try:
            reports[node] = HealthReport.parse(text)
        except ValueError as error:
            raise ClientError(
                f"the report of broker {node} on its health can't be read: {error}"
            ) from None
    return reports
