"""What `raftlog doctor` reads from the records of `__consumer_offsets`."""

from __future__ import annotations

from raftlog.base.protocol.batches import Record, encode_batch
from raftlog.node.core.coordinators.groups import codec
from raftlog.node.core.coordinators.groups.classic.records import GroupKey, GroupValue
from raftlog.node.core.coordinators.groups.consumer.records import (
    ConsumerGroupKey,
    ConsumerGroupValue,
)
from raftlog.node.core.coordinators.groups.records import CoordinatorRecord, OffsetKey, OffsetValue
from raftlog.node.core.coordinators.groups.streams.records import TargetEpochKey, TargetEpochValue
from raftlog.ops.datadir.stored import generations_in


def test_the_generations_of_groups() -> None:
    stored = (
        CoordinatorRecord(GroupKey("old"), GroupValue("consumer", 7, "range", "m", 1000, ())),
        CoordinatorRecord(OffsetKey("old", "orders", 0), OffsetValue(5, 0, "", 1000)),
        CoordinatorRecord(ConsumerGroupKey("new"), ConsumerGroupValue(9)),
        CoordinatorRecord(GroupKey("gone"), None),
        CoordinatorRecord(TargetEpochKey("app"), TargetEpochValue(3, 900)),
        CoordinatorRecord(TargetEpochKey("app"), TargetEpochValue(4, 900)),
        CoordinatorRecord(TargetEpochKey("app"), TargetEpochValue(5)),
    )
    batch = encode_batch(
        [
            Record(offset, 1000 + offset, *codec.encode(record))
            for offset, record in enumerate(stored)
        ]
    )
    assert list(generations_in(batch)) == [
        ("old", 7, 1000),
        ("new", 9, 1002),
        ("app", 900, 1004),
        ("app", 900, 1005),
    ]
