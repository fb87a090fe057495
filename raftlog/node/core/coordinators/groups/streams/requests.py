"""The request of Kafka Streams and its reply."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from msgspec import Struct

from raftlog.node.core.coordinators.groups.streams.records import (
    ClientTag,
    Endpoint,
    Task,
    TaskSets,
)
from raftlog.node.core.coordinators.groups.streams.topics import Status
from raftlog.node.core.coordinators.groups.streams.topology import TopicInfo, Topology


class HeartbeatRequest(Struct, frozen=True, kw_only=True):
    """A StreamsGroupHeartbeat request.

    A field that is None, or -1 for the timeout, has not changed since the last heartbeat.
    """

    member_id: str
    member_epoch: int
    endpoint_epoch: int = -1
    instance_id: str | None = None
    rack_id: str | None = None
    rebalance_timeout_ms: int = -1
    topology: Topology | None = None
    owned: TaskSets | None = None
    process_id: str | None = None
    endpoint: Endpoint | None = None
    client_tags: tuple[ClientTag, ...] | None = None
    task_offsets: Mapping[Task, int] | None = None
    task_end_offsets: Mapping[Task, int] | None = None
    shutdown: bool = False
    client_id: str = ""
    client_host: str = ""
    version: int = 1


class HeartbeatReply(NamedTuple):
    """The reply to a heartbeat.

    `endpoints` has the partitions of each member that answers interactive queries. `tasks` and
    `endpoints` are None if they have not changed.
    """

    member_id: str
    member_epoch: int
    heartbeat_interval_ms: int = 0
    task_offset_interval_ms: int = 0
    acceptable_recovery_lag: int = -1
    statuses: Sequence[Status] = ()
    tasks: TaskSets | None = None
    endpoint_epoch: int = 0
    endpoints: Sequence[Mapping[str, Any]] | None = None
    missing_topics: Sequence[TopicInfo] = ()  # The broker creates them.
    needs_description: bool = False
