"""A tagged field with which an ordered worker says why its next record has failed.

The commit's metadata can't have this text, because it can quote the record, and users who may only
describe the group see the metadata. Apache Kafka and earlier releases ignore the field.
"""

# Do not add `from __future__ import annotations`: the field types are read at run time.

from dataclasses import dataclass, field
from typing import Final

from kio.schema.offset_commit.v10.request import (
    OffsetCommitRequest,
    OffsetCommitRequestPartition,
    OffsetCommitRequestTopic,
)
from kio.schema.offset_commit.v10.response import OffsetCommitResponse


@dataclass(frozen=True, kw_only=True)
class Partition(OffsetCommitRequestPartition):
    exception: str = field(metadata={"kafka_type": "string", "tag": 32000}, default="")


@dataclass(frozen=True, kw_only=True)
class Topic(OffsetCommitRequestTopic):
    partitions: tuple[Partition, ...]


@dataclass(frozen=True, kw_only=True)
class CommitRequest(OffsetCommitRequest):
    topics: tuple[Topic, ...]


SCHEMAS: Final[dict[str, tuple[type, type]]] = {
    "offset_commit": (CommitRequest, OffsetCommitResponse),
}
