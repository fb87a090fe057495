"""Requests about scrubs and repairs. Only raftlog's brokers answer them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from raftlog.base.codes import ApiKey
from raftlog.base.protocol.repair_requests import VERSION, ScrubAction
from raftlog.base.protocol.scrub_report import CONFIG_NAME, ScrubReport
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.parallel import in_parallel
from raftlog.clients.connection.wire import check

from .cluster import registered_brokers
from .configs import broker_report

IS_DOWN: Final = "it is down"
HAS_NO_SCRUB: Final = "it runs Apache Kafka or an earlier release of raftlog"


def running_brokers(brokers: Brokers) -> set[int]:
    """Return the brokers that are not fenced. Metadata may list a broker that has just stopped."""
    return {broker.broker_id for broker in registered_brokers(brokers) if not broker.is_fenced}


def scrub_report(brokers: Brokers, node_id: int) -> ScrubReport | None:
    """Return what a broker has checked and repaired, or None if it can't do that.

    Raises ClientError.
    """
    return broker_report(brokers, node_id, CONFIG_NAME, ScrubReport.parse, about="its scrubs")


def required_report(brokers: Brokers, node_id: int) -> ScrubReport:
    """As `scrub_report`, but raises ClientError for a broker without one."""
    report = scrub_report(brokers, node_id)
    if report is None:
        raise ClientError(HAS_NO_SCRUB)
    return report


def scrub_reports(brokers: Brokers) -> dict[int, ScrubReport]:
    """Return the reports of the live brokers that have one. Raises ClientError."""
    reports = in_parallel(lambda node_id: scrub_report(brokers, node_id), brokers.node_ids())
    return {node_id: report for node_id, report in reports.items() if report is not None}


def send_scrub(
    brokers: Brokers,
    node_id: int,
    action: ScrubAction,
    *,
    topic: str = "",
    partition: int = -1,
    shown: Sequence[range] = (),
) -> int:
    """Send RaftlogScrub, and return the number of the scrub. Raises ClientError.

    Get the broker's report first: a broker without one closes the connection at this request.
    """
    ranges = [{"start_offset": offsets.start, "end_offset": offsets.stop} for offsets in shown]
    request = {
        "action": int(action),
        "topic": topic,
        "partition_index": partition,
        "shown_ranges": ranges,
    }
    response = brokers.client(node_id).request_unadvertised(ApiKey.RAFTLOG_SCRUB, VERSION, request)
    check(response.error_code)
    return int(response.number)
