"""Kafka's defaults for the response of StreamsGroupHeartbeat v1, which kio's schema lacks.

These arrays are null in a response with an error. An empty array would be an empty assignment.
"""

# Do not add `from __future__ import annotations`: the field types are read at run time.

from dataclasses import dataclass
from typing import Final

from kio.schema.streams_group_heartbeat.v1.request import StreamsGroupHeartbeatRequest
from kio.schema.streams_group_heartbeat.v1.response import (
    EndpointToPartitions,
    StreamsGroupHeartbeatResponse,
    TaskIds,
)


@dataclass(frozen=True, kw_only=True)
class HeartbeatResponse(StreamsGroupHeartbeatResponse):
    active_tasks: tuple[TaskIds, ...] | None = None
    standby_tasks: tuple[TaskIds, ...] | None = None
    warmup_tasks: tuple[TaskIds, ...] | None = None
    partitions_by_user_endpoint: tuple[EndpointToPartitions, ...] | None = None


SCHEMAS: Final[dict[str, tuple[type, type]]] = {
    "streams_group_heartbeat": (StreamsGroupHeartbeatRequest, HeartbeatResponse),
}
