"""Asks the brokers for disks that hang, leaders that they can't reach, and workers' progress."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from raftlog.base.codes import ApiKey
from raftlog.base.protocol import work_report
from raftlog.base.protocol.health_report import CONFIG_NAME, HealthReport
from raftlog.base.protocol.work_report import GroupWork
from raftlog.clients.admin.queries.configs import RESOURCE_TYPES, broker_report
from raftlog.clients.connection.parallel import in_parallel

if TYPE_CHECKING:
    from raftlog.clients.connection.brokers import Brokers


def health_reports(brokers: Brokers) -> dict[int, HealthReport]:
    """Return a report for each broker that answers. Raises ClientError.

    The report is empty if the broker is Apache Kafka, or of a release that has no reports.
    """
    return in_parallel(lambda node: health_report(brokers, node), brokers.node_ids())


def health_report(brokers: Brokers, node: int) -> HealthReport:
    report = broker_report(brokers, node, CONFIG_NAME, HealthReport.parse, about="its health")
    return report or HealthReport()


def work_reports(brokers: Brokers, groups: Sequence[str]) -> dict[str, list[GroupWork]]:
    """Return what the brokers know about the workers of each group. Raises ClientError.

    Apache Kafka and earlier releases report nothing. Nor does any broker if the user may not
    describe the group's configs.
    """
    resources = [
        {
            "resource_type": RESOURCE_TYPES["group"],
            "resource_name": group,
            "configuration_keys": [work_report.CONFIG_NAME],
        }
        for group in groups
    ]
    reports: dict[str, list[GroupWork]] = {group: [] for group in groups}
    answers = in_parallel(
        lambda node: brokers.ask(ApiKey.DESCRIBE_CONFIGS, {"resources": resources}, node_id=node),
        brokers.node_ids() if groups else (),
    )
    for answer in answers.values():
        for result in answer.results:
            for config in result.configs:
                with suppress(ValueError):
                    reports[result.resource_name].append(GroupWork.parse(config.value or ""))
    return reports
