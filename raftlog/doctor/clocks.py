"""Asks the brokers which machines have a clock that differs from the cluster's time."""

from __future__ import annotations

from raftlog.admin.queries.configs import BROKER, Resource, describe_configs
from raftlog.client.brokers import Brokers
from raftlog.client.errors import ClientError
from raftlog.protocol.clocks import CONFIG_NAME, ClockReport


def clock_reports(brokers: Brokers) -> dict[int, ClockReport]:
    """Return the reports by broker. Kafka and earlier releases have none. Raises ClientError."""
    found = {}
    for node in brokers.node_ids():
        for config in describe_configs(brokers, Resource(BROKER, str(node)), [CONFIG_NAME]):
            if config.name != CONFIG_NAME:
                continue
            try:
                found[node] = ClockReport.parse(config.value or "")
            except ValueError as error:
                raise ClientError(f"the report of broker {node} on the clocks can't be read: {error}") from None
    return found
