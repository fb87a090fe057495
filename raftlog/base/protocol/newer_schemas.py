"""Messages of Kafka 4.4 that kio has no schemas for yet, in the form of its schemas.

newer.py lists them. A version that only adds fields is a subclass of kio's newest version. Delete a
schema from this file when kio has it.
"""

# Do not add `from __future__ import annotations`: the field types are read at run time.

from dataclasses import dataclass, field
from typing import ClassVar, Final
from uuid import UUID

from kio.schema.delete_groups.v2.request import DeleteGroupsRequest
from kio.schema.delete_groups.v2.response import DeletableGroupResult, DeleteGroupsResponse
from kio.schema.streams_group_describe.v0.request import StreamsGroupDescribeRequest
from kio.schema.streams_group_describe.v0.response import (
    DescribedGroup,
    StreamsGroupDescribeResponse,
)
from kio.schema.streams_group_heartbeat.v0.request import StreamsGroupHeartbeatRequest
from kio.schema.streams_group_heartbeat.v0.response import EndpointToPartitions, Status, TaskIds
from kio.schema.txn_offset_commit.v5.request import (
    TxnOffsetCommitRequest,
    TxnOffsetCommitRequestPartition,
)
from kio.schema.txn_offset_commit.v5.response import (
    TxnOffsetCommitResponse,
    TxnOffsetCommitResponsePartition,
)

_BOOL: Final = {"kafka_type": "bool"}
_INT8: Final = {"kafka_type": "int8"}
_INT16: Final = {"kafka_type": "int16"}
_INT32: Final = {"kafka_type": "int32"}
_INT64: Final = {"kafka_type": "int64"}
_STRING: Final = {"kafka_type": "string"}
_UUID: Final = {"kafka_type": "uuid"}


@dataclass(frozen=True, kw_only=True)
class DeletableGroupResult3(DeletableGroupResult):
    error_message: str | None = field(metadata=_STRING, default=None)


@dataclass(frozen=True, kw_only=True)
class DeleteGroupsResponse3(DeleteGroupsResponse):
    results: tuple[DeletableGroupResult3, ...]


@dataclass(frozen=True, kw_only=True)
class StreamsGroupHeartbeatResponse1:
    """The acceptable lag has 64 bits (KIP-1071)."""

    __flexible__: ClassVar[bool] = True
    throttle_time: int = field(metadata=_INT32)
    error_code: int = field(metadata=_INT16)
    error_message: str | None = field(metadata=_STRING, default=None)
    member_id: str = field(metadata=_STRING)
    member_epoch: int = field(metadata=_INT32)
    heartbeat_interval: int = field(metadata=_INT32)
    task_offset_interval: int = field(metadata=_INT32)
    acceptable_recovery_lag: int = field(metadata=_INT64, default=-1)
    status: tuple[Status, ...] | None
    active_tasks: tuple[TaskIds, ...] | None = None
    standby_tasks: tuple[TaskIds, ...] | None = None
    warmup_tasks: tuple[TaskIds, ...] | None = None
    topology_description_required: bool = field(metadata=_BOOL, default=False)
    endpoint_information_epoch: int = field(metadata=_INT32)
    partitions_by_user_endpoint: tuple[EndpointToPartitions, ...] | None = None


@dataclass(frozen=True, kw_only=True)
class TopologyDescriptionNode:
    """One node of an application's topology, as `Topology.describe()` of Kafka Streams shows it."""

    __flexible__: ClassVar[bool] = True
    name: str = field(metadata=_STRING)
    node_type: int = field(metadata=_INT8)
    source_topics: tuple[str, ...] = field(metadata=_STRING)
    sink_topic: str | None = field(metadata=_STRING, default=None)
    stores: tuple[str, ...] = field(metadata=_STRING)
    successors: tuple[str, ...] = field(metadata=_STRING)


@dataclass(frozen=True, kw_only=True)
class TopologyDescriptionSubtopology:
    __flexible__: ClassVar[bool] = True
    subtopology_id: str = field(metadata=_STRING)
    nodes: tuple[TopologyDescriptionNode, ...]


@dataclass(frozen=True, kw_only=True)
class TopologyDescriptionGlobalStore:
    __flexible__: ClassVar[bool] = True
    source: TopologyDescriptionNode
    processor: TopologyDescriptionNode


@dataclass(frozen=True, kw_only=True)
class TopologyDescription:
    __flexible__: ClassVar[bool] = True
    subtopologies: tuple[TopologyDescriptionSubtopology, ...]
    global_stores: tuple[TopologyDescriptionGlobalStore, ...]


@dataclass(frozen=True, kw_only=True)
class StreamsGroupTopologyDescriptionUpdateRequest:
    __flexible__: ClassVar[bool] = True
    group_id: str = field(metadata=_STRING)
    member_id: str = field(metadata=_STRING)
    topology_epoch: int = field(metadata=_INT32)
    topology_description: TopologyDescription


@dataclass(frozen=True, kw_only=True)
class StreamsGroupTopologyDescriptionUpdateResponse:
    __flexible__: ClassVar[bool] = True
    throttle_time: int = field(metadata=_INT32)
    # kio's ErrorCode lacks STREAMS_TOPOLOGY_DESCRIPTION_UPDATE_FAILED.
    error_code: int = field(metadata=_INT16)
    error_message: str | None = field(metadata=_STRING, default=None)


@dataclass(frozen=True, kw_only=True)
class StreamsGroupDescribeRequest1(StreamsGroupDescribeRequest):
    include_topology_description: bool = field(metadata=_BOOL, default=False)


@dataclass(frozen=True, kw_only=True)
class DescribedGroup1(DescribedGroup):
    topology_description: TopologyDescription | None = field(default=None)
    topology_description_status: int = field(metadata=_INT8, default=0)
    assignor_name: str | None = field(metadata=_STRING, default=None)


@dataclass(frozen=True, kw_only=True)
class StreamsGroupDescribeResponse1(StreamsGroupDescribeResponse):
    groups: tuple[DescribedGroup1, ...]


@dataclass(frozen=True, kw_only=True)
class TxnOffsetCommitRequestTopic6:
    """With the id of the topic instead of its name (KIP-1319)."""

    __flexible__: ClassVar[bool] = True
    topic_id: UUID = field(metadata=_UUID)
    partitions: tuple[TxnOffsetCommitRequestPartition, ...]


@dataclass(frozen=True, kw_only=True)
class TxnOffsetCommitRequest6(TxnOffsetCommitRequest):
    topics: tuple[TxnOffsetCommitRequestTopic6, ...]  # type: ignore[assignment]


@dataclass(frozen=True, kw_only=True)
class TxnOffsetCommitResponseTopic6:
    __flexible__: ClassVar[bool] = True
    topic_id: UUID = field(metadata=_UUID)
    partitions: tuple[TxnOffsetCommitResponsePartition, ...]


@dataclass(frozen=True, kw_only=True)
class TxnOffsetCommitResponse6(TxnOffsetCommitResponse):
    topics: tuple[TxnOffsetCommitResponseTopic6, ...]  # type: ignore[assignment]


@dataclass(frozen=True, kw_only=True)
class UnregisterControllerRequest:
    __flexible__: ClassVar[bool] = True
    controller_id: int = field(metadata=_INT32)


@dataclass(frozen=True, kw_only=True)
class UnregisterControllerResponse:
    __flexible__: ClassVar[bool] = True
    throttle_time: int = field(metadata=_INT32)
    error_code: int = field(metadata=_INT16)  # kio's ErrorCode lacks CONTROLLER_ID_NOT_REGISTERED.
    error_message: str | None = field(metadata=_STRING)


SCHEMAS: Final[dict[str, tuple[type, type]]] = {  # The request and the response of each API.
    "delete_groups": (DeleteGroupsRequest, DeleteGroupsResponse3),
    "streams_group_describe": (StreamsGroupDescribeRequest1, StreamsGroupDescribeResponse1),
    "streams_group_heartbeat": (StreamsGroupHeartbeatRequest, StreamsGroupHeartbeatResponse1),
    "streams_group_topology_description_update": (
        StreamsGroupTopologyDescriptionUpdateRequest,
        StreamsGroupTopologyDescriptionUpdateResponse,
    ),
    "txn_offset_commit": (TxnOffsetCommitRequest6, TxnOffsetCommitResponse6),
    "unregister_controller": (UnregisterControllerRequest, UnregisterControllerResponse),
}
