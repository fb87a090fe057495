"""Programs that prepare or inspect a cluster."""

from __future__ import annotations

import pytest
from confluent_kafka import ConsumerGroupTopicPartitions, KafkaError, KafkaException, TopicPartition
from confluent_kafka.admin import (
    AclBinding,
    AclOperation,
    AclPermissionType,
    AlterConfigOpType,
    ConfigEntry,
    ConfigResource,
    NewPartitions,
    OffsetSpec,
    ResourcePatternType,
    ResourceType,
)
from kafka_clients import WAIT_S, Kafka, done, read, values, wait_until


def test_a_topic_is_created_with_its_config(kafka: Kafka, topic: str) -> None:
    kafka.create_topic(topic, partitions=6, config={"retention.ms": "3600000"})
    wait_until(lambda: topic in kafka.admin.list_topics(timeout=WAIT_S).topics)
    assert len(kafka.admin.list_topics(topic, timeout=WAIT_S).topics[topic].partitions) == 6
    config = done(
        kafka.admin.describe_configs([ConfigResource("topic", topic)], request_timeout=WAIT_S)
    )
    assert (config["retention.ms"].value, config["cleanup.policy"].value) == ("3600000", "delete")


def test_a_topic_can_not_be_created_twice(kafka: Kafka, topic: str) -> None:
    kafka.create_topic(topic)
    with pytest.raises(KafkaException) as refusal:
        kafka.create_topic(topic)
    assert refusal.value.args[0].code() == KafkaError.TOPIC_ALREADY_EXISTS


def test_a_deleted_topic_is_gone(kafka: Kafka, topic: str) -> None:
    kafka.create_topic(topic)
    done(kafka.admin.delete_topics([topic], request_timeout=WAIT_S))
    wait_until(lambda: topic not in kafka.admin.list_topics(timeout=WAIT_S).topics)


def test_a_topic_gets_more_partitions(kafka: Kafka, topic: str) -> None:
    kafka.create_topic(topic, partitions=1)
    done(kafka.admin.create_partitions([NewPartitions(topic, 3)], request_timeout=WAIT_S))
    wait_until(
        lambda: len(kafka.admin.list_topics(topic, timeout=WAIT_S).topics[topic].partitions) == 3
    )


def test_a_changed_config_has_an_effect(kafka: Kafka, topic: str) -> None:
    kafka.create_topic(topic)
    limit = ConfigEntry("max.message.bytes", "1000", incremental_operation=AlterConfigOpType.SET)
    resource = ConfigResource("topic", topic, incremental_configs=[limit])
    done(kafka.admin.incremental_alter_configs([resource], request_timeout=WAIT_S))

    def refused() -> bool:
        try:
            kafka.send(topic, bytes(2_000))
        except KafkaException as error:
            return error.args[0].code() == KafkaError.MSG_SIZE_TOO_LARGE
        return False

    wait_until(refused)


def test_a_compacted_topic_keeps_the_newest_value_of_each_key(kafka: Kafka, topic: str) -> None:
    kafka.create_topic(
        topic,
        config={
            "cleanup.policy": "compact",
            "segment.ms": "100",
            "min.cleanable.dirty.ratio": "0.01",
        },
    )
    kafka.send(topic, b"1", key=b"milk")
    kafka.send(topic, b"2", key=b"tea")

    def compacted() -> bool:
        # Only older segments than the current one are compacted.
        kafka.send(topic, b"3", key=b"tea")
        return values(kafka.read(topic, 2)) == [b"1", b"3"]

    wait_until(compacted)


def test_a_group_and_its_members_are_listed(kafka: Kafka, topic: str, group: str) -> None:
    kafka.send(topic, b"tea")
    read(kafka.consumer(topic, group=group, settings={"client.id": "worker"}), 1)
    found = done(kafka.admin.describe_consumer_groups([group], request_timeout=WAIT_S))
    [member] = found.members
    assert (found.state.name, member.client_id, len(member.assignment.topic_partitions)) == (
        "STABLE",
        "worker",
        4,
    )


def test_a_group_can_be_set_back(kafka: Kafka, topic: str, group: str) -> None:
    kafka.send(topic, b"0", b"1", b"2", partition=0)
    consumer = kafka.consumer(topic, group=group)
    read(consumer, 3)
    consumer.close()
    wanted = ConsumerGroupTopicPartitions(group, [TopicPartition(topic, 0, 1)])
    done(kafka.admin.alter_consumer_group_offsets([wanted], request_timeout=WAIT_S))
    assert values(read(kafka.consumer(topic, group=group), 2)) == [b"1", b"2"]


def test_deleted_records_are_gone(kafka: Kafka, topic: str) -> None:
    kafka.send(topic, b"0", b"1", b"2", partition=0)
    done(kafka.admin.delete_records([TopicPartition(topic, 0, 2)], request_timeout=WAIT_S))
    assert values(kafka.read(topic, 1)) == [b"2"]
    found = done(
        kafka.admin.list_offsets(
            {TopicPartition(topic, 0): OffsetSpec.earliest()}, request_timeout=WAIT_S
        )
    )
    assert found.offset == 2


def test_a_cluster_without_an_authorizer_refuses_acls(kafka: Kafka) -> None:
    anna = AclBinding(
        ResourceType.TOPIC,
        "orders",
        ResourcePatternType.LITERAL,
        "User:anna",
        "*",
        AclOperation.READ,
        AclPermissionType.ALLOW,
    )
    with pytest.raises(KafkaException) as refusal:
        done(kafka.admin.create_acls([anna], request_timeout=WAIT_S))
    assert refusal.value.args[0].code() == KafkaError.SECURITY_DISABLED
