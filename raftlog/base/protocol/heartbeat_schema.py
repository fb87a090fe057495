"""A tagged field with which the controller asks a broker for reports: see base/protocol/links.py.

Apache Kafka and earlier releases neither set the field nor get it.
"""

# Do not add `from __future__ import annotations`: the field types are read at run time.

from dataclasses import dataclass, field
from typing import Final

from kio.schema.broker_heartbeat.v2.request import BrokerHeartbeatRequest
from kio.schema.broker_heartbeat.v2.response import BrokerHeartbeatResponse


@dataclass(frozen=True, kw_only=True)
class HeartbeatResponse(BrokerHeartbeatResponse):
    wants_reports: bool = field(metadata={"kafka_type": "bool", "tag": 32000}, default=False)


SCHEMAS: Final[dict[str, tuple[type, type]]] = {
    "broker_heartbeat": (BrokerHeartbeatRequest, HeartbeatResponse),
}
