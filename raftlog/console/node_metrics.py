"""Reads figures that Kafka's protocol lacks from the Prometheus metrics of raftlog's nodes."""

from __future__ import annotations

import re
from http.client import HTTPConnection, HTTPException
from typing import Final, NamedTuple

from raftlog.admin.queries.configs import BROKER, Resource, describe_configs
from raftlog.client.brokers import Brokers
from raftlog.client.errors import ClientError
from raftlog.text.addresses import parse_servers

LISTENER: Final = "metrics.listener"
TIMEOUT_S: Final = 1.0
HEAD_BYTES: Final = 16_384  # The memory is among the first values.
METRICS_BYTES_MAX: Final = 16_000_000
RESIDENT: Final = re.compile(rb"^process_resident_memory_bytes ([0-9.e+]+)$", re.MULTILINE)
LABEL_ESCAPES: Final = str.maketrans({"\\": r"\\", '"': r"\"", "\n": r"\n"})


class Deliveries(NamedTuple):
    delivered: int
    in_flight: int


def memory_by_node(brokers: Brokers) -> dict[int, int]:
    """The resident memory in bytes, without nodes that do not tell it to everybody.

    Raises ClientError.
    """
    found = {
        node_id: RESIDENT.search(text or b"")
        for node_id, text in metrics_by_node(brokers, HEAD_BYTES).items()
    }
    return {node_id: int(float(value[1])) for node_id, value in found.items() if value is not None}


def deliveries_of(brokers: Brokers, group: str) -> Deliveries | None:
    """Return the sums of a share group over the live brokers, or None unless all of them tell their
    part.

    Raises ClientError.
    """
    found = metrics_by_node(brokers, METRICS_BYTES_MAX)
    texts = [text for text in found.values() if text and len(text) < METRICS_BYTES_MAX]
    label = re.escape(group.translate(LABEL_ESCAPES))

    def total(name: str) -> int:
        pattern = rf'\n{name}{{group="{label}"[^\n]*}} ([0-9.e+]+)(?=\n)'.encode()
        return sum(int(float(value)) for text in texts for value in re.findall(pattern, text))

    return (
        Deliveries(total("kafka_share_deliveries_total"), total("kafka_share_records_in_flight"))
        if len(texts) == len(found)
        else None
    )


def metrics_by_node(brokers: Brokers, size_bytes_max: int) -> dict[int, bytes | None]:
    """Return the beginning of each live broker's metrics, or None if it does not serve them to
    everybody.

    Raises ClientError.
    """
    found: dict[int, bytes | None] = {}
    for broker in brokers.retry(lambda: brokers.metadata(())).brokers:
        try:
            listeners = [
                config.value
                for config in describe_configs(
                    brokers, Resource(BROKER, str(broker.node_id)), [LISTENER]
                )
                if config.value
            ]
            found[broker.node_id] = (
                metrics_at(broker.host, parse_servers(listeners[0])[0].port, size_bytes_max)
                if listeners
                else None
            )
        except (ClientError, ValueError):
            found[broker.node_id] = None
    return found


def metrics_at(host: str, port: int, size_bytes_max: int) -> bytes | None:
    """Ask the node itself, at the address that its clients use."""
    connection = HTTPConnection(host, port, timeout=TIMEOUT_S)
    try:
        connection.request("GET", "/metrics")
        response = connection.getresponse()
        return response.read(size_bytes_max) if response.status == 200 else None
    except (OSError, HTTPException):
        return None
    finally:
        connection.close()
