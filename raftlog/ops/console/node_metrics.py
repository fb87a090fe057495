"""Reads figures that Kafka's protocol lacks from the Prometheus metrics of raftlog's nodes."""

from __future__ import annotations

import re
from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPException
from typing import Final, NamedTuple

from raftlog.base.text.addresses import parse_servers
from raftlog.clients.admin.queries.configs import BROKER, Resource, config_values
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError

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
    """Return the resident memory in bytes of each node whose metrics are public.

    Raises ClientError.
    """
    found = {
        node_id: RESIDENT.search(text or b"")
        for node_id, text in metrics_by_node(brokers, HEAD_BYTES).items()
    }
    return {node_id: int(float(value[1])) for node_id, value in found.items() if value is not None}


def deliveries_of(brokers: Brokers, group: str) -> Deliveries | None:
    """Return the delivery counts of a share group, summed over the live brokers.

    Returns None unless the complete metrics of all of them could be read. Raises ClientError.
    """
    found = metrics_by_node(brokers, METRICS_BYTES_MAX)
    texts = [text for text in found.values() if text and len(text) < METRICS_BYTES_MAX]
    label = re.escape(group.translate(LABEL_ESCAPES))

    def total(name: str) -> int:
        pattern = rf'\n{name}{{group="{label}"[^\n]*}} ([0-9.e+]+)(?=\n)'.encode()
        return sum(int(float(value)) for text in texts for value in re.findall(pattern, text))

    if len(texts) != len(found):
        return None
    return Deliveries(total("kafka_share_deliveries_total"), total("kafka_share_records_in_flight"))


def metrics_by_node(brokers: Brokers, size_bytes_max: int) -> dict[int, bytes | None]:
    """Return the beginning of each live broker's metrics.

    The value is None for a broker that does not serve them without a login. Raises ClientError.
    """
    found: dict[int, bytes | None] = {}
    for broker in brokers.retry(lambda: brokers.metadata(())).brokers:
        found[broker.node_id] = None
        with suppress(ClientError, ValueError):
            configs = config_values(brokers, Resource(BROKER, str(broker.node_id)), [LISTENER])
            if listener := configs.get(LISTENER):
                port = parse_servers(listener)[0].port
                found[broker.node_id] = metrics_at(broker.host, port, size_bytes_max)
    return found


def metrics_at(host: str, port: int, size_bytes_max: int) -> bytes | None:
    """Fetch the beginning of a node's metrics over HTTP. Returns None if that fails."""
    connection = HTTPConnection(host, port, timeout=TIMEOUT_S)
    with closing(connection), suppress(OSError, HTTPException):
        connection.request("GET", "/metrics")
        response = connection.getresponse()
        return response.read(size_bytes_max) if response.status == 200 else None
    return None
