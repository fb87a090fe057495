"""Programs that write several records, or none."""

from __future__ import annotations

import pytest
from confluent_kafka import Consumer, KafkaError, KafkaException, Producer, TopicPartition
from kafka_clients import WAIT_S, Kafka, read, send, values

COMMITTED = {"isolation.level": "read_committed"}  # librdkafka's default.
UNCOMMITTED = {"isolation.level": "read_uncommitted"}


def transactional(kafka: Kafka, name: str) -> Producer:
    producer = kafka.producer({"transactional.id": name})
    producer.init_transactions(WAIT_S)
    return producer


def test_a_transaction_writes_to_several_topics(kafka: Kafka, topic: str) -> None:
    producer = transactional(kafka, topic)
    producer.begin_transaction()
    producer.produce(f"{topic}-paid", b"anna")
    producer.produce(f"{topic}-sent", b"tea")
    producer.commit_transaction(WAIT_S)
    assert values(kafka.read(f"{topic}-paid", 1)) == [b"anna"]
    assert values(kafka.read(f"{topic}-sent", 1)) == [b"tea"]


def test_nobody_sees_an_aborted_transaction(kafka: Kafka, topic: str) -> None:
    producer = transactional(kafka, topic)
    producer.begin_transaction()
    send(producer, topic, b"wrong", partition=0)
    producer.abort_transaction(WAIT_S)
    kafka.send(topic, b"right", partition=0)
    assert values(read(kafka.consumer(topic, settings=COMMITTED), 1)) == [b"right"]


def test_a_reader_of_uncommitted_records_sees_an_aborted_transaction(
    kafka: Kafka, topic: str
) -> None:
    producer = transactional(kafka, topic)
    producer.begin_transaction()
    send(producer, topic, b"wrong", partition=0)
    producer.abort_transaction(WAIT_S)
    kafka.send(topic, b"right", partition=0)
    assert values(read(kafka.consumer(topic, settings=UNCOMMITTED), 2)) == [b"wrong", b"right"]


def test_an_open_transaction_is_not_visible_until_its_commit(kafka: Kafka, topic: str) -> None:
    producer = transactional(kafka, topic)
    producer.begin_transaction()
    send(producer, topic, b"tea", partition=0)
    consumer = kafka.consumer(settings={**COMMITTED, "enable.partition.eof": True})
    consumer.assign([TopicPartition(topic, 0, 0)])
    event = consumer.poll(WAIT_S)
    assert event is not None
    assert event.error() is not None
    assert event.error().code() == KafkaError._PARTITION_EOF
    producer.commit_transaction(WAIT_S)
    assert values(read(consumer, 1)) == [b"tea"]


def bill(kafka: Kafka, topic: str, group: str, producer: Producer) -> Consumer:
    """Read an order, and write its bill and the offset in one transaction, which is still open."""
    consumer = kafka.consumer(topic, group=group, settings={"enable.auto.commit": False})
    [order] = read(consumer, 1)
    producer.begin_transaction()
    producer.produce(f"{topic}-bills", b"bill for " + order.value())
    producer.send_offsets_to_transaction(
        consumer.position(consumer.assignment()), consumer.consumer_group_metadata(), WAIT_S
    )
    return consumer


def test_a_commit_includes_the_offsets(kafka: Kafka, topic: str, group: str) -> None:
    kafka.send(topic, b"tea", b"milk", partition=0)
    producer = transactional(kafka, topic)
    consumer = bill(kafka, topic, group, producer)
    producer.commit_transaction(WAIT_S)
    consumer.close()
    assert values(kafka.read(f"{topic}-bills", 1)) == [b"bill for tea"]
    assert values(read(kafka.consumer(topic, group=group), 1)) == [b"milk"]


def test_an_abort_includes_the_offsets(kafka: Kafka, topic: str, group: str) -> None:
    kafka.send(topic, b"tea", b"milk", partition=0)
    producer = transactional(kafka, topic)
    consumer = bill(kafka, topic, group, producer)
    producer.abort_transaction(WAIT_S)
    consumer.close()
    assert values(read(kafka.consumer(topic, group=group), 1)) == [b"tea"]


def test_a_restarted_program_fences_the_old_one(kafka: Kafka, topic: str) -> None:
    old = transactional(kafka, topic)
    old.begin_transaction()
    send(old, topic, b"old", partition=0)
    transactional(kafka, topic)
    with pytest.raises(KafkaException) as error:
        old.commit_transaction(WAIT_S)
    assert error.value.args[0].code() == KafkaError._FENCED
