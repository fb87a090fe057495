"""Asks brokers for the segments of their replicas, and for when the records have arrived."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from itertools import batched
from typing import Final

from raftlog.base import grouping
from raftlog.base.codes import ApiKey
from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.log_report import CONFIG_PREFIX, LogReport
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.parallel import in_parallel

from .configs import RESOURCE_TYPES, TOPIC
from .partitions import grouped

PARTITIONS_PER_REQUEST_MAX: Final = 500
FRESH_MS: Final = 60_000  # A record with a later timestamp is not worth a request.


def log_reports(
    brokers: Brokers, node_id: int, partitions: Iterable[TopicPartition]
) -> dict[TopicPartition, LogReport]:
    """Return a broker's reports on its replicas.

    Apache Kafka and earlier releases report nothing. Nor does a broker that does not answer, or any
    broker if the user may not describe the topic's configs.
    """
    reports = {}
    with suppress(ClientError, ValueError):
        for some in batched(partitions, PARTITIONS_PER_REQUEST_MAX, strict=False):
            resources = [
                {
                    "resource_type": RESOURCE_TYPES[TOPIC],
                    "resource_name": topic,
                    "configuration_keys": [f"{CONFIG_PREFIX}{number}" for number in numbers],
                }
                for topic, numbers in grouped(some).items()
            ]
            answer = brokers.ask(ApiKey.DESCRIBE_CONFIGS, {"resources": resources}, node_id=node_id)
            for result in answer.results:
                for config in result.configs:
                    number = int(config.name.removeprefix(CONFIG_PREFIX))
                    name = TopicPartition(result.resource_name, number)
                    reports[name] = LogReport.parse(config.value or "")
    return reports


def leader_reports(
    brokers: Brokers, partitions: Collection[TopicPartition]
) -> dict[TopicPartition, LogReport]:
    """Return the `log_reports` of the partitions' leaders. Raises ClientError."""
    if not partitions:
        return {}
    leaders = brokers.leaders({name.topic for name in partitions})
    led = grouping.grouped((leaders.get(name), name) for name in partitions)
    nodes = [node for node in brokers.node_ids() if node in led]
    found = in_parallel(lambda node: log_reports(brokers, node, led[node]), nodes)
    return {name: report for reports in found.values() for name, report in reports.items()}


def waiting_since_ms(
    brokers: Brokers, timestamps_ms: Mapping[tuple[TopicPartition, int], int], *, now_ms: int
) -> dict[tuple[TopicPartition, int], int]:
    """Return since when the record at each partition and offset has waited. Raises ClientError.

    That is its timestamp, unless it is known to have arrived later, as in a back-fill.
    """
    old = {name for (name, _), time_ms in timestamps_ms.items() if time_ms < now_ms - FRESH_MS}
    reports = leader_reports(brokers, old)
    found = dict(timestamps_ms)
    for (name, offset), time_ms in timestamps_ms.items():
        if name in reports and (age_ms := reports[name].age_ms_max(offset)) is not None:
            found[name, offset] = max(time_ms, now_ms - age_ms)
    return found
