"""Programs that share their work in consumer groups."""

from __future__ import annotations

from confluent_kafka import Consumer, TopicPartition
from kafka_clients import WAIT_S, Kafka, read, values, wait_until


def partitions(consumer: Consumer) -> set[int]:
    return {assigned.partition for assigned in consumer.assignment()}


def test_a_program_continues_where_it_has_committed(kafka: Kafka, topic: str, group: str) -> None:
    kafka.send(topic, b"0", b"1", b"2", partition=0)
    first = kafka.consumer(topic, group=group, settings={"enable.auto.commit": False})
    first.commit(read(first, 2)[1], asynchronous=False)
    first.close()
    assert values(read(kafka.consumer(topic, group=group), 1)) == [b"2"]


def test_a_record_without_a_commit_comes_again(kafka: Kafka, topic: str, group: str) -> None:
    kafka.send(topic, b"0")
    first = kafka.consumer(topic, group=group, settings={"enable.auto.commit": False})
    read(first, 1)
    first.close()
    assert values(read(kafka.consumer(topic, group=group), 1)) == [b"0"]


def test_close_commits_what_was_read(kafka: Kafka, topic: str, group: str) -> None:
    kafka.send(topic, b"0", b"1", partition=0)
    first = kafka.consumer(topic, group=group)
    read(first, 1)
    first.close()
    assert values(read(kafka.consumer(topic, group=group), 1)) == [b"1"]


def test_each_group_gets_all_records(kafka: Kafka, topic: str, group: str) -> None:
    kafka.send(topic, b"0", b"1", partition=0)
    for name in (f"{group}-a", f"{group}-b"):
        assert values(read(kafka.consumer(topic, group=name), 2)) == [b"0", b"1"]


def test_two_members_share_the_partitions(kafka: Kafka, topic: str, group: str) -> None:
    kafka.send(topic, b"tea")
    first, second = (kafka.consumer(topic, group=group) for _ in range(2))
    wait_until(lambda: len(partitions(first)) == len(partitions(second)) == 2, first, second)
    assert partitions(first) | partitions(second) == {0, 1, 2, 3}


def test_the_others_take_over_when_a_member_leaves(kafka: Kafka, topic: str, group: str) -> None:
    kafka.send(topic, b"tea")
    first, second = (kafka.consumer(topic, group=group) for _ in range(2))
    wait_until(lambda: len(partitions(first)) == len(partitions(second)) == 2, first, second)
    first.close()
    wait_until(lambda: partitions(second) == {0, 1, 2, 3}, second)


def test_a_cooperative_member_keeps_half_of_its_partitions(
    kafka: Kafka, topic: str, group: str
) -> None:
    kafka.send(topic, b"tea")
    settings = {"partition.assignment.strategy": "cooperative-sticky"}
    revoked: list[TopicPartition] = []
    first = kafka.consumer(
        topic, group=group, settings=settings, on_revoke=lambda _, lost: revoked.extend(lost)
    )
    wait_until(lambda: len(partitions(first)) == 4, first)
    second = kafka.consumer(topic, group=group, settings=settings)
    wait_until(lambda: len(partitions(first)) == len(partitions(second)) == 2, first, second)
    assert {lost.partition for lost in revoked} == partitions(second)


def test_a_static_member_gets_its_partitions_back(kafka: Kafka, topic: str, group: str) -> None:
    kafka.send(topic, b"tea")
    revoked: list[TopicPartition] = []
    first = kafka.consumer(topic, group=group, settings={"group.instance.id": "one"})
    second = kafka.consumer(
        topic,
        group=group,
        settings={"group.instance.id": "two"},
        on_revoke=lambda _, lost: revoked.extend(lost),
    )
    wait_until(lambda: len(partitions(first)) == len(partitions(second)) == 2, first, second)
    revoked.clear()
    before = partitions(first)
    first.close()
    again = kafka.consumer(topic, group=group, settings={"group.instance.id": "one"})
    wait_until(lambda: partitions(again) == before, again, second)
    assert revoked == []


def test_the_new_group_protocol_shares_the_partitions(kafka: Kafka, topic: str, group: str) -> None:
    kafka.send(topic, b"tea")
    plain = {**kafka.common, "group.id": group, "group.protocol": "consumer"}
    first = Consumer(plain)
    second = Consumer(plain)
    for consumer in (first, second):
        consumer.subscribe([topic])
    wait_until(lambda: len(partitions(first)) == len(partitions(second)) == 2, first, second)
    assert partitions(first) | partitions(second) == {0, 1, 2, 3}
    first.close()
    second.close()


def test_the_lag_is_what_is_left_to_do(kafka: Kafka, topic: str, group: str) -> None:
    kafka.send(topic, *[b"order"] * 10, partition=0)
    consumer = kafka.consumer(group=group)
    done = TopicPartition(topic, 0, 4, metadata="by worker 7")
    consumer.commit(offsets=[done], asynchronous=False)
    [committed] = consumer.committed([TopicPartition(topic, 0)], timeout=WAIT_S)
    _, end = consumer.get_watermark_offsets(TopicPartition(topic, 0), timeout=WAIT_S)
    assert (end - committed.offset, committed.metadata) == (6, "by worker 7")
