"""Tagged fields with which a worker says why a job has failed, and that it ends on purpose.

So a worker needs no right to write to a topic. Apache Kafka and earlier releases ignore the fields.
"""

# Do not add `from __future__ import annotations`: the field types are read at run time.

from dataclasses import dataclass, field
from typing import Final

from kio.schema.share_acknowledge.v2.request import ShareAcknowledgeRequest
from kio.schema.share_acknowledge.v2.response import ShareAcknowledgeResponse
from kio.schema.share_fetch.v2.request import (
    AcknowledgementBatch,
    FetchPartition,
    FetchTopic,
    ShareFetchRequest,
)
from kio.schema.share_fetch.v2.response import ShareFetchResponse


@dataclass(frozen=True, kw_only=True)
class Batch(AcknowledgementBatch):
    exception: str = field(metadata={"kafka_type": "string", "tag": 32000}, default="")
    host: str = field(metadata={"kafka_type": "string", "tag": 32001}, default="")


@dataclass(frozen=True, kw_only=True)
class Partition(FetchPartition):
    acknowledgement_batches: tuple[Batch, ...]


@dataclass(frozen=True, kw_only=True)
class Topic(FetchTopic):
    partitions: tuple[Partition, ...]


@dataclass(frozen=True, kw_only=True)
class FetchRequest(ShareFetchRequest):
    topics: tuple[Topic, ...]


@dataclass(frozen=True, kw_only=True)
class AcknowledgeRequest(ShareAcknowledgeRequest):
    topics: tuple[Topic, ...]  # type: ignore[assignment]  # Both requests have the same layout.
    # True in the last request of a worker that ends on purpose.
    is_planned_end: bool = field(metadata={"kafka_type": "bool", "tag": 32000}, default=False)


SCHEMAS: Final[dict[str, tuple[type, type]]] = {
    "share_acknowledge": (AcknowledgeRequest, ShareAcknowledgeResponse),
    "share_fetch": (FetchRequest, ShareFetchResponse),
}
