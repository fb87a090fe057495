"""Compares the log ends of replicas, and declares the private request that reports them.

The request takes the place of KIP-966's GetReplicaLogInfo, which Kafka 4.4 lacks. It goes from the
broker to the controller, because a controller may have no login for the listeners of brokers. Only
controllers advertise it.
"""

# Do not add `from __future__ import annotations`: the field types are read at run time.

from collections.abc import Mapping
from dataclasses import field
from typing import ClassVar, Final, NamedTuple
from uuid import UUID

from raftlog.base.ids import NO_LEADER_EPOCH, NO_NODE, LeaderEpoch, NodeId, Offset
from raftlog.base.protocol.schema_modules import fields_only

REPORT_LOG_ENDS: Final = 32002
NOT_REPORTED: Final = -1  # The high watermark in the report of an earlier release.
DEBUGGING_REPLICA: Final = -2  # As the replica id of ListOffsets: followers answer, too.


class LogEnd(NamedTuple):
    """The leader epoch of a log's last record, -1 if it has none, and the offset after it."""

    last_epoch: LeaderEpoch
    end_offset: Offset


def most_complete(ends: Mapping[NodeId, LogEnd]) -> NodeId:
    """Return the replica with the most complete log, or NO_NODE if there are no replicas.

    The newest last epoch wins, then the highest end offset. In a tie, the first replica wins.

    A log whose records were all deleted has no epoch. Only committed records are deleted, so it
    wins over every log that ends earlier.
    """
    best = max(ends, key=ends.__getitem__, default=NO_NODE)
    for node_id, end in ends.items():
        if end.last_epoch == NO_LEADER_EPOCH and end.end_offset > ends[best].end_offset:
            best = node_id
    return best


@fields_only
class ReportedEpoch:
    __flexible__: ClassVar[bool] = True
    epoch: int = field(metadata={"kafka_type": "int32"})
    start_offset: int = field(metadata={"kafka_type": "int64"})


@fields_only
class ReportedLog:
    __flexible__: ClassVar[bool] = True
    topic_id: UUID = field(metadata={"kafka_type": "uuid"})
    partition_index: int = field(metadata={"kafka_type": "int32"})
    # The epoch in which the partition has no leader.
    leader_epoch: int = field(metadata={"kafka_type": "int32"})
    last_epoch: int = field(metadata={"kafka_type": "int32"})
    end_offset: int = field(metadata={"kafka_type": "int64"})
    was_durable: bool = field(metadata={"kafka_type": "bool"})
    # True if the log is untrusted: it may lack records.
    is_doubtful: bool = field(metadata={"kafka_type": "bool"})
    # The log's newest epochs. Earlier releases send only those above the high watermark, or none.
    last_epochs: tuple[ReportedEpoch, ...] = field(metadata={"tag": 0}, default=())
    high_watermark: int = field(metadata={"kafka_type": "int64", "tag": 1}, default=NOT_REPORTED)


@fields_only
class ReportLogEndsRequest:
    __flexible__: ClassVar[bool] = True
    broker_id: int = field(metadata={"kafka_type": "int32"})
    broker_epoch: int = field(metadata={"kafka_type": "int64"})
    logs: tuple[ReportedLog, ...]


@fields_only
class ReportLogEndsResponse:
    __flexible__: ClassVar[bool] = True
    error_code: int = field(metadata={"kafka_type": "error_code"})
