"""Tagged fields for raftlog's workers. Apache Kafka and earlier releases ignore them.

A worker says why a job has failed, so that it needs no right to write to a topic. It also says that
it ends on purpose, and claims the locks of its running jobs.
"""

# Do not add `from __future__ import annotations`: the field types are read at run time.

from dataclasses import dataclass, field
from typing import ClassVar, Final

from kio.schema.share_acknowledge.v2.request import ShareAcknowledgeRequest
from kio.schema.share_acknowledge.v2.response import ShareAcknowledgeResponse
from kio.schema.share_fetch.v2.request import (
    AcknowledgementBatch,
    FetchPartition,
    FetchTopic,
    ShareFetchRequest,
)
from kio.schema.share_fetch.v2.response import (
    PartitionData,
    ShareFetchableTopicResponse,
    ShareFetchResponse,
)
from kio.static.primitive import i16, i32, i64


@dataclass(frozen=True, kw_only=True)
class Batch(AcknowledgementBatch):
    exception: str = field(metadata={"kafka_type": "string", "tag": 32000}, default="")
    host: str = field(metadata={"kafka_type": "string", "tag": 32001}, default="")
    # True for released jobs that have not run, so their delivery does not count.
    is_unstarted: bool = field(metadata={"kafka_type": "bool", "tag": 32002}, default=False)


@dataclass(frozen=True, kw_only=True)
class Claim:
    __flexible__: ClassVar[bool] = True
    offset: i64 = field(metadata={"kafka_type": "int64"})
    delivery_count: i16 = field(metadata={"kafka_type": "int16"})
    log_epoch: i32 = field(metadata={"kafka_type": "int32"})


@dataclass(frozen=True, kw_only=True)
class Partition(FetchPartition):
    acknowledgement_batches: tuple[Batch, ...]
    # A ShareFetch with claims delivers nothing. Its `acquired_records` are the granted claims.
    claims: tuple[Claim, ...] = field(metadata={"tag": 32000}, default=())


@dataclass(frozen=True, kw_only=True)
class Topic(FetchTopic):
    partitions: tuple[Partition, ...]


@dataclass(frozen=True, kw_only=True)
class FetchRequest(ShareFetchRequest):
    topics: tuple[Topic, ...]
    # True if the member reclaims its locks from a new leader.
    may_reclaim: bool = field(metadata={"kafka_type": "bool", "tag": 32000}, default=False)


@dataclass(frozen=True, kw_only=True)
class FetchedPartition(PartitionData):
    # The leader epoch of the last batch, for a later claim. -1 if the records can't be claimed.
    log_epoch: i32 = field(metadata={"kafka_type": "int32", "tag": 32000}, default=i32(-1))


@dataclass(frozen=True, kw_only=True)
class FetchedTopic(ShareFetchableTopicResponse):
    partitions: tuple[FetchedPartition, ...]


@dataclass(frozen=True, kw_only=True)
class FetchResponse(ShareFetchResponse):
    responses: tuple[FetchedTopic, ...]


@dataclass(frozen=True, kw_only=True)
class AcknowledgeRequest(ShareAcknowledgeRequest):
    topics: tuple[Topic, ...]  # type: ignore[assignment]  # Both requests have the same layout.
    # True in the last request of a worker that ends on purpose.
    is_planned_end: bool = field(metadata={"kafka_type": "bool", "tag": 32000}, default=False)
    # True in a request outside of the session, which only ends the member's open fetch.
    is_stopping: bool = field(metadata={"kafka_type": "bool", "tag": 32001}, default=False)


SCHEMAS: Final[dict[str, tuple[type, type]]] = {
    "share_acknowledge": (AcknowledgeRequest, ShareAcknowledgeResponse),
    "share_fetch": (FetchRequest, FetchResponse),
}
