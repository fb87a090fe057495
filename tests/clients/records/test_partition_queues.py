"""The queues of the shared producer, against a model of a leader and of a bad network."""

from __future__ import annotations

import math
import random
from uuid import UUID

import pytest

from raftlog.base.codes import Code
from raftlog.clients.connection.session import Session
from raftlog.clients.records.librdkafka_producer.file_check import Limits
from raftlog.clients.records.librdkafka_producer.topics import Layout, Topic
from raftlog.clients.records.shared_producer.delivery import Delivery, Format
from raftlog.clients.records.shared_producer.queues import NO_ANSWER, Batch, TopicQueue
from raftlog.clients.records.shared_producer.waiting import Blocking
from raftlog.clients.records.text.record_types import Record
from tests.seeds import seeds

LEADER = ("127.0.0.1", 1)
LIMITS = Limits(topic="t", exists=True, is_compacted=False, size_bytes_max=0, partition_count=1)
TOPIC = Topic("t", Session(""), Layout(UUID(int=1), {}), LIMITS, 0, {0: LEADER}, (0,), 400)
RECORDS_MAX = 8  # The leader's limit is lower than the producer knows.


class Leader:
    """Kafka's rules for one idempotent producer."""

    def __init__(self) -> None:
        self.log: list[int] = []
        self.epoch = 0
        self.sequence = 0
        self.offsets: dict[tuple[int, int, int], int] = {}

    def append(self, batch: Batch) -> tuple[int, int | None]:
        records = [each.delivery.records[index] for each in batch.pieces for index in each.indexes]
        identity = (batch.epoch, batch.sequence, len(records))
        if len(records) > RECORDS_MAX:
            return Code.MESSAGE_TOO_LARGE, None
        if any(each.key == b"bad" for each in records):
            return Code.INVALID_RECORD, None
        if batch.epoch < self.epoch:
            return 47, None  # INVALID_PRODUCER_EPOCH
        if identity not in self.offsets:
            if batch.sequence != (self.sequence if batch.epoch == self.epoch else 0):
                return Code.OUT_OF_ORDER_SEQUENCE_NUMBER, None
            self.epoch = batch.epoch
            self.sequence = batch.sequence + len(records)
            self.offsets[identity] = len(self.log)
            self.log += [int(each.value or b"") for each in records]
        return 0, self.offsets[identity]


def new_delivery(number: int, now_s: float, rng: random.Random) -> Delivery:
    key = b"bad" if rng.random() < 0.05 else None
    count = rng.choice([1, 1, 1, 2, 2, 20])
    delivery = Delivery(
        TOPIC,
        [Record(key, b"%d" % (100 * number + each), []) for each in range(count)],
        Blocking(),
        format=Format("all", "none"),
        partitioner="consistent",
        timestamp_ms=1,
        deadline_s=now_s + rng.choice([1, 2, 3, 5, math.inf]),
    )
    delivery.place(range(count))
    return delivery


@pytest.mark.parametrize("seed", seeds(1000, short=5, long=20))
def test_late_and_lost_requests_neither_reorder_nor_duplicate(seed: int) -> None:
    rng = random.Random(seed)
    leader = Leader()
    queue = TopicQueue(TOPIC)
    deliveries: list[Delivery] = []
    delayed: list[Batch] = []
    now_s = 0
    while now_s < 2000 or queue.busy:
        now_s += 1
        for _ in range(4 if now_s < 2000 and rng.random() < 0.1 else 0):
            deliveries.append(new_delivery(len(deliveries), now_s, rng))
            queue.add(deliveries[-1])
        if delayed and rng.random() < 0.3:
            leader.append(delayed.pop(rng.randrange(len(delayed))))
        for partition, _ in queue.ready(LEADER, now_s):
            batch = partition.take(TOPIC, now_s)
            if rng.random() < 0.5:
                delayed.append(batch)
                queue.settle(batch, NO_ANSWER, None, now_s)
                continue
            length = len(leader.log)
            is_wanted = all(each.delivery.is_wanted(now_s) for each in batch.pieces)
            queue.settle(batch, *leader.append(batch), now_s)
            assert is_wanted or len(leader.log) == length
        queue.drop_ended(now_s)

    assert leader.log == sorted(set(leader.log))
    for delivery in deliveries:
        if delivery.deadline_s == math.inf:
            assert delivery.is_done
            assert bool(delivery.errors) == (delivery.records[0].key == b"bad")
        for record, offset in zip(delivery.records, delivery.offsets, strict=True):
            assert offset is None or leader.log[offset] == int(record.value or b"")


def test_a_cancellation_just_before_a_retry_blocks_no_partition() -> None:
    queue = TopicQueue(TOPIC)
    delivery = Delivery(
        TOPIC,
        [Record(None, b"1", [])],
        Blocking(),
        format=Format("all", "none"),
        partitioner="java",
        timestamp_ms=0,
        deadline_s=math.inf,
    )
    delivery.place([0])
    queue.add(delivery)
    queue.settle(queue.busy[0].take(TOPIC, 0), NO_ANSWER, None, 0)
    ((partition, _),) = queue.ready(LEADER, 10)
    delivery.deadline_s = -math.inf
    queue.settle(partition.take(TOPIC, 10), 0, 0, 10)
    assert not queue.busy
