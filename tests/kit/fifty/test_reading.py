"""Programs that choose their own partitions and offsets to read."""

from __future__ import annotations

import time

import pytest
from confluent_kafka import OFFSET_BEGINNING, KafkaError, KafkaException, TopicPartition
from kafka_clients import HOUR_MS, WAIT_S, Kafka, read, values


def test_an_assigned_partition_is_read_from_the_chosen_offset(kafka: Kafka, topic: str) -> None:
    kafka.send(topic, b"0", b"1", b"2", b"3", partition=1)
    consumer = kafka.consumer()
    consumer.assign([TopicPartition(topic, 1, 2)])
    assert values(read(consumer, 2)) == [b"2", b"3"]


def test_seek_repeats_records(kafka: Kafka, topic: str) -> None:
    kafka.send(topic, b"0", b"1", b"2", partition=0)
    consumer = kafka.consumer(topic)
    read(consumer, 3)
    consumer.seek(TopicPartition(topic, 0, 1))
    assert values(read(consumer, 2)) == [b"1", b"2"]


def test_reading_can_begin_at_a_time(kafka: Kafka, topic: str) -> None:
    first_ms = int(1000 * time.time()) - 5 * HOUR_MS
    for hour in range(5):
        kafka.send(topic, str(hour).encode(), partition=0, timestamp=first_ms + hour * HOUR_MS)
    consumer = kafka.consumer()
    found = consumer.offsets_for_times(
        [TopicPartition(topic, 0, first_ms + 2 * HOUR_MS - 1)], timeout=WAIT_S
    )
    assert found[0].offset == 2
    consumer.assign(found)
    assert values(read(consumer, 3)) == [b"2", b"3", b"4"]


def test_the_watermarks_show_how_much_there_is(kafka: Kafka, topic: str) -> None:
    kafka.send(topic, b"tea", b"milk", b"bread", partition=3)
    assert kafka.consumer().get_watermark_offsets(TopicPartition(topic, 3), timeout=WAIT_S) == (
        0,
        3,
    )


def test_a_program_can_begin_with_new_records(kafka: Kafka, topic: str) -> None:
    kafka.send(topic, b"old", partition=0)
    consumer = kafka.consumer(
        topic, settings={"auto.offset.reset": "latest", "enable.partition.eof": True}
    )
    ends: set[int] = set()
    while len(ends) < 4:  # The end of each partition.
        event = consumer.poll(WAIT_S)
        assert event is not None
        assert event.error().code() == KafkaError._PARTITION_EOF
        ends.add(event.partition())
    kafka.send(topic, b"new", partition=0)
    assert values(read(consumer, 1)) == [b"new"]


def test_an_offset_that_does_not_exist_is_an_error_if_the_program_wants_that(
    kafka: Kafka, topic: str
) -> None:
    kafka.send(topic, b"tea", partition=0)
    consumer = kafka.consumer(settings={"auto.offset.reset": "error"})
    consumer.assign([TopicPartition(topic, 0, 100)])
    with pytest.raises(KafkaException) as error:
        read(consumer, 1)
    assert error.value.args[0].code() == KafkaError._AUTO_OFFSET_RESET


def test_a_program_reads_a_table_to_its_end(kafka: Kafka, topic: str) -> None:
    for name, price in ((b"tea", b"3"), (b"milk", b"1"), (b"tea", b"4")):
        kafka.send(topic, price, key=name, partition=0)
    consumer = kafka.consumer(settings={"enable.partition.eof": True})
    consumer.assign([TopicPartition(topic, 0, OFFSET_BEGINNING)])
    prices = {}
    while (event := consumer.poll(WAIT_S)) is not None and event.error() is None:
        prices[event.key()] = event.value()
    assert event is not None
    assert event.error().code() == KafkaError._PARTITION_EOF
    assert prices == {b"tea": b"4", b"milk": b"1"}


def test_a_paused_partition_waits(kafka: Kafka, topic: str) -> None:
    consumer = kafka.consumer()
    kafka.send(topic, b"0", partition=0)
    consumer.assign([TopicPartition(topic, partition, 0) for partition in (0, 1)])
    read(consumer, 1)
    consumer.pause([TopicPartition(topic, 0)])
    kafka.send(topic, b"later", partition=0)
    kafka.send(topic, b"1", partition=1)
    assert values(read(consumer, 1)) == [b"1"]
    consumer.resume([TopicPartition(topic, 0)])
    assert values(read(consumer, 1)) == [b"later"]


def test_a_pattern_finds_all_topics(kafka: Kafka, topic: str) -> None:
    kafka.send(f"{topic}-berlin", b"tea")
    kafka.send(f"{topic}-paris", b"coffee")
    consumer = kafka.consumer(f"^{topic}-.*")
    assert sorted(message.topic() for message in read(consumer, 2)) == [
        f"{topic}-berlin",
        f"{topic}-paris",
    ]


def test_an_unknown_topic_is_reported(kafka: Kafka, topic: str) -> None:
    with pytest.raises(KafkaException) as error:
        read(kafka.consumer(topic), 1)
    assert error.value.args[0].code() == KafkaError.UNKNOWN_TOPIC_OR_PART


def test_a_consumer_that_starts_first_gets_the_first_record(kafka: Kafka, topic: str) -> None:
    consumer = kafka.consumer(topic, settings={"topic.metadata.refresh.interval.ms": 100})
    event = consumer.poll(WAIT_S)
    assert event is not None
    assert event.error().code() == KafkaError.UNKNOWN_TOPIC_OR_PART
    kafka.send(topic, b"tea")
    assert values(read(consumer, 1)) == [b"tea"]
