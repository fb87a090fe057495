"""Tagged fields with which a mirror copies the whole state of a share partition.

Kafka's requests have only the first unfinished offset. `state_batches` adds the later records that
are finished or have failed. Apache Kafka and earlier releases ignore these fields.
"""

# Do not add `from __future__ import annotations`: the field types are read at run time.

from dataclasses import dataclass, field
from typing import Final

from kio.schema.alter_share_group_offsets.v0.request import (
    AlterShareGroupOffsetsRequest,
    AlterShareGroupOffsetsRequestPartition,
    AlterShareGroupOffsetsRequestTopic,
)
from kio.schema.alter_share_group_offsets.v0.response import AlterShareGroupOffsetsResponse
from kio.schema.describe_share_group_offsets.v1.request import DescribeShareGroupOffsetsRequest
from kio.schema.describe_share_group_offsets.v1.response import (
    DescribeShareGroupOffsetsResponse,
    DescribeShareGroupOffsetsResponseGroup,
    DescribeShareGroupOffsetsResponsePartition,
    DescribeShareGroupOffsetsResponseTopic,
)
from kio.schema.read_share_group_state.v0.response import StateBatch

# Kafka numbers its own tags from 0.
_FLAG: Final = {"kafka_type": "bool", "tag": 32000}
_BATCHES: Final = {"tag": 32001}


@dataclass(frozen=True, kw_only=True)
class DescribeRequest(DescribeShareGroupOffsetsRequest):
    with_batches: bool = field(metadata=_FLAG, default=False)


@dataclass(frozen=True, kw_only=True)
class DescribedPartition(DescribeShareGroupOffsetsResponsePartition):
    has_batches: bool = field(metadata=_FLAG, default=False)  # True even if there are none.
    state_batches: tuple[StateBatch, ...] = field(metadata=_BATCHES, default=())


@dataclass(frozen=True, kw_only=True)
class DescribedTopic(DescribeShareGroupOffsetsResponseTopic):
    partitions: tuple[DescribedPartition, ...]


@dataclass(frozen=True, kw_only=True)
class DescribedGroup(DescribeShareGroupOffsetsResponseGroup):
    topics: tuple[DescribedTopic, ...]


@dataclass(frozen=True, kw_only=True)
class DescribeResponse(DescribeShareGroupOffsetsResponse):
    groups: tuple[DescribedGroup, ...]


@dataclass(frozen=True, kw_only=True)
class AlteredPartition(AlterShareGroupOffsetsRequestPartition):
    state_batches: tuple[StateBatch, ...] = field(metadata=_BATCHES, default=())


@dataclass(frozen=True, kw_only=True)
class AlteredTopic(AlterShareGroupOffsetsRequestTopic):
    partitions: tuple[AlteredPartition, ...]


@dataclass(frozen=True, kw_only=True)
class AlterRequest(AlterShareGroupOffsetsRequest):
    topics: tuple[AlteredTopic, ...]


SCHEMAS: Final[dict[str, tuple[type, type]]] = {
    "alter_share_group_offsets": (AlterRequest, AlterShareGroupOffsetsResponse),
    "describe_share_group_offsets": (DescribeRequest, DescribeResponse),
}
