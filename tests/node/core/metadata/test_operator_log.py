"""What the active controller logs about changes of the metadata."""

from __future__ import annotations

import uuid
from collections.abc import Sequence

from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.core.metadata.operator_log import log_lines
from raftlog.node.core.metadata.replay import apply_batch

TOPIC = uuid.UUID(int=5)


def told(
    image: MetadataImage, records: Sequence[r.MetadataRecord]
) -> tuple[MetadataImage, list[str]]:
    after, delta = apply_batch(image, records, offset=image.offset + len(records), epoch=1)
    return after, list(log_lines(image, after, delta))


def created(count: int) -> list[r.MetadataRecord]:
    nodes = {
        "replicas": (1, 2, 3),
        "isr": (1, 2, 3),
        "leader": 1,
        "leader_epoch": 0,
        "partition_epoch": 0,
    }
    return [
        r.TopicRecord(name="orders", topic_id=TOPIC),
        *(
            r.PartitionRecord(partition_id=number, topic_id=TOPIC, **nodes)
            for number in range(count)
        ),
    ]


def changed(number: int, **fields: object) -> r.MetadataRecord:
    return r.PartitionChangeRecord(partition_id=number, topic_id=TOPIC, **fields)  # type: ignore[arg-type]


def test_topics_and_partitions() -> None:
    image, lines = told(MetadataImage(), created(8))
    assert lines == ["created topic orders (8 partitions)"]
    image, lines = told(
        image, [changed(0, isr=(2, 3), leader=2), changed(1, isr=(1, 3)), changed(2, leader=-1)]
    )
    assert lines == [
        "orders-0: leader 1 -> 2, ISR 1,2,3 -> 2,3",
        "orders-1: ISR 1,2,3 -> 1,3",
        "orders-2: leader 1 -> none",
    ]
    image, lines = told(
        image, [changed(number, isr=(3,), leader=3 if number < 6 else -2) for number in range(8)]
    )
    assert lines == ["8 partitions have changed: 6 have another leader, 2 only another ISR"]
    image, lines = told(image, [r.RemoveTopicRecord(topic_id=TOPIC)])
    assert lines == ["deleted topic orders"]
