"""What a program sends arrives as it was sent, or the program learns why not."""

from __future__ import annotations

import time

import pytest
from confluent_kafka import TIMESTAMP_CREATE_TIME, KafkaError, KafkaException
from kafka_clients import HOUR_MS, WAIT_S, Kafka, send, values


def test_a_record_arrives_with_its_key_and_headers(kafka: Kafka, topic: str) -> None:
    kafka.send(
        topic, b"tea", key=b"anna", headers=[("source", b"web"), ("trace", b"1"), ("trace", b"2")]
    )
    [message] = kafka.read(topic, 1)
    assert (message.key(), message.value()) == (b"anna", b"tea")
    assert message.headers() == [("source", b"web"), ("trace", b"1"), ("trace", b"2")]


def test_the_delivery_reports_have_the_offsets(kafka: Kafka, topic: str) -> None:
    messages = kafka.send(topic, b"tea", b"milk", b"bread", partition=2)
    assert [(message.partition(), message.offset()) for message in messages] == [
        (2, 0),
        (2, 1),
        (2, 2),
    ]


def test_records_with_the_same_key_stay_in_order(kafka: Kafka, topic: str) -> None:
    producer = kafka.producer()
    for number in range(100):
        producer.produce(topic, str(number).encode(), key=f"customer-{number % 5}")
    assert producer.flush(WAIT_S) == 0
    by_key: dict[bytes, list[int]] = {}
    for message in kafka.read(topic, 100):
        by_key.setdefault(message.key(), []).append(int(message.value()))
    assert by_key == {
        f"customer-{number}".encode(): list(range(number, 100, 5)) for number in range(5)
    }


def test_java_programs_choose_the_same_partition_for_a_key(kafka: Kafka, topic: str) -> None:
    producer = kafka.producer({"partitioner": "murmur2_random"})
    partitions = [
        send(producer, topic, b"tea", key=key)[0].partition()
        for key in (b"anna", b"ben", b"carla", b"dan")
    ]
    assert partitions == [3, 1, 0, 1]


def test_compressed_records_arrive(kafka: Kafka, topic: str) -> None:
    sent = [f"order {number}".encode() * 10 for number in range(50)]
    for codec in ("gzip", "snappy", "lz4", "zstd"):
        send(kafka.producer({"compression.type": codec}), topic, *sent, partition=0)
    assert values(kafka.read(topic, 200)) == 4 * sent


def test_a_record_keeps_the_time_that_the_program_gave_it(kafka: Kafka, topic: str) -> None:
    ordered_ms = int(1000 * time.time()) - HOUR_MS
    kafka.send(topic, b"tea", timestamp=ordered_ms)
    [message] = kafka.read(topic, 1)
    assert message.timestamp() == (TIMESTAMP_CREATE_TIME, ordered_ms)


def test_a_tombstone_is_not_an_empty_value(kafka: Kafka, topic: str) -> None:
    kafka.send(topic, None, b"", key=b"anna")
    assert values(kafka.read(topic, 2)) == [None, b""]


def test_a_large_record_arrives(kafka: Kafka, topic: str) -> None:
    invoice = bytes(range(256)) * 3_900
    kafka.send(topic, invoice)
    assert values(kafka.read(topic, 1)) == [invoice]


def test_a_too_large_record_is_refused(kafka: Kafka, topic: str) -> None:
    producer = kafka.producer({"message.max.bytes": 3_000_000})  # The broker's limit is about 1 MB.
    with pytest.raises(KafkaException) as refusal:
        send(producer, topic, bytes(2_000_000))
    assert refusal.value.args[0].code() == KafkaError.MSG_SIZE_TOO_LARGE


def test_a_partition_that_does_not_exist_is_refused(kafka: Kafka, topic: str) -> None:
    kafka.send(topic, b"tea")
    with pytest.raises(KafkaException) as refusal:
        kafka.send(topic, b"tea", partition=17)
    assert refusal.value.args[0].code() == KafkaError._UNKNOWN_PARTITION


def test_an_invalid_topic_name_is_refused(kafka: Kafka) -> None:
    with pytest.raises(KafkaException) as refusal:
        kafka.send("orders of today", b"tea")
    assert refusal.value.args[0].code() == KafkaError.TOPIC_EXCEPTION


def test_an_idempotent_producer_writes_each_record_once_and_in_order(
    kafka: Kafka, topic: str
) -> None:
    sent = [str(number).encode() for number in range(5_000)]
    send(
        kafka.producer({"enable.idempotence": True, "batch.num.messages": 100}),
        topic,
        *sent,
        partition=0,
    )
    messages = kafka.read(topic, 5_000)
    assert values(messages) == sent
    assert [message.offset() for message in messages] == list(range(5_000))
