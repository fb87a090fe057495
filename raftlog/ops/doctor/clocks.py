"""Asks the brokers which machines have a clock that differs from the cluster's time."""

from __future__ import annotations

from collections.abc import Callable

from raftlog.base.protocol.clocks import CONFIG_NAME, ClockReport
from raftlog.clients.admin.queries.configs import broker_reports
from raftlog.clients.connection.brokers import Brokers

from .facts import Clock, Facts


def clock_reports(
    brokers: Brokers, facts: Facts, *, now_ms: Callable[[], int]
) -> dict[int, ClockReport]:
    """Return the reports by broker. Kafka and earlier releases have none. Raises ClientError.

    If no majority has confirmed a broker's time, its clock is added to `facts.clocks`.
    """
    found = {}
    asked_ms = now_ms()
    reports = broker_reports(brokers, CONFIG_NAME, ClockReport.parse, about="the clocks")
    for node, report in reports.items():
        if report is None:
            continue
        found[node] = report
        if not report.is_confirmed and report.now_ms is not None:
            # The broker read its clock during the request. Assume the smallest possible difference.
            nearest_ms = min(max(report.now_ms, asked_ms), now_ms())
            clock = Clock(f"broker {node}", report.now_ms - nearest_ms)
            facts.clocks = [*(facts.clocks or ()), clock]
    return found
