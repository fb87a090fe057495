"""The private requests with which replicas check and repair each other.

A broker answers RaftlogReadReplica and RaftlogScrub, but does not advertise them: some clients
fail at an unknown API. It names REPAIR_FEATURE in its registration instead. Only controllers
advertise RaftlogHandOver.
"""

# Do not add `from __future__ import annotations`: the field types are read at run time.

from collections.abc import Iterable
from dataclasses import field
from enum import IntEnum
from typing import ClassVar, Final
from uuid import UUID

from raftlog.base.protocol.schema_modules import fields_only

VERSION: Final = 0


@fields_only
class ReadReplicaRequest:
    """Asks any replica for checked batches from `start_offset` on."""

    __flexible__: ClassVar[bool] = True
    topic_id: UUID = field(metadata={"kafka_type": "uuid"})
    partition_index: int = field(metadata={"kafka_type": "int32"})
    start_offset: int = field(metadata={"kafka_type": "int64"})
    end_offset: int = field(metadata={"kafka_type": "int64"})
    # The sender's high watermark. The receiver's may be old if it can't fetch past the damage.
    high_watermark: int = field(metadata={"kafka_type": "int64"})
    # If True, the replica checks its log up to the end, and sends no records.
    is_check_only: bool = field(metadata={"kafka_type": "bool"})


@fields_only
class ReadReplicaResponse:
    """The result for the offsets up to `next_offset`.

    Without an error code, these offsets are intact. With one, the replica lacks them.
    """

    __flexible__: ClassVar[bool] = True
    error_code: int = field(metadata={"kafka_type": "error_code"})
    next_offset: int = field(metadata={"kafka_type": "int64"})
    # The leader epoch of the offset before `next_offset`.
    last_epoch: int = field(metadata={"kafka_type": "int32"})
    # This count changes when compaction removes tombstones.
    purge_count: int = field(metadata={"kafka_type": "int64"})
    is_whole: bool = field(metadata={"kafka_type": "bool"})  # The replica knows of no damage.
    records: bytes = field(metadata={"kafka_type": "bytes"})


@fields_only
class HandOverRequest:
    """A leader asks the controller to elect another member of the ISR."""

    __flexible__: ClassVar[bool] = True
    broker_id: int = field(metadata={"kafka_type": "int32"})
    broker_epoch: int = field(metadata={"kafka_type": "int64"})
    topic_id: UUID = field(metadata={"kafka_type": "uuid"})
    partition_index: int = field(metadata={"kafka_type": "int32"})
    leader_epoch: int = field(metadata={"kafka_type": "int32"})
    successor_id: int = field(metadata={"kafka_type": "int32"})


@fields_only
class HandOverResponse:
    __flexible__: ClassVar[bool] = True
    error_code: int = field(metadata={"kafka_type": "error_code"})


class ScrubAction(IntEnum):
    START = 0  # Check now, without a rate limit.
    ACCEPT_LOSS = 1  # Let readers skip the damaged offsets that can't be repaired.


@fields_only
class ShownRange:
    """A range of damaged offsets that the operator has seen."""

    __flexible__: ClassVar[bool] = True
    start_offset: int = field(metadata={"kafka_type": "int64"})
    end_offset: int = field(metadata={"kafka_type": "int64"})  # Exclusive.


@fields_only
class ScrubRequest:
    """An operator's request to one broker. scrub_report.py has the progress and the result."""

    __flexible__: ClassVar[bool] = True
    action: int = field(metadata={"kafka_type": "int8"})
    # Empty: all topics, and the files of the node.
    topic: str = field(metadata={"kafka_type": "string"})
    partition_index: int = field(metadata={"kafka_type": "int32"})  # -1: all partitions.
    # ACCEPT_LOSS applies only to these offsets. Earlier releases neither send nor read them, and
    # give up all that is damaged when the request arrives.
    shown_ranges: tuple[ShownRange, ...] = field(metadata={"tag": 0}, default=())


@fields_only
class ScrubResponse:
    __flexible__: ClassVar[bool] = True
    error_code: int = field(metadata={"kafka_type": "error_code"})
    # The scrub that was started is over when the report's `finished_number` has reached this.
    number: int = field(metadata={"kafka_type": "int64"})


def is_covered(offsets: range, shown: Iterable[range]) -> bool:
    """True if one of the ranges that the operator has seen contains all these offsets."""
    return any(each.start <= offsets.start and offsets.stop <= each.stop for each in shown)
