"""Reads topics as a group until it is killed, and prints topic, offset and value of each record.

Arguments: CLIENT SERVERS GROUP TOPIC...
"""

from __future__ import annotations

import asyncio
import sys

CLIENT, SERVERS, GROUP, *TOPICS = sys.argv[1:]
SETTINGS = {
    "bootstrap_servers": SERVERS,
    "group_id": GROUP,
    "auto_offset_reset": "earliest",
    "isolation_level": "read_committed",
}


def show(topic: str, offset: int, value: bytes | None) -> None:
    print(topic, offset, (value or b"").decode(), flush=True)


def librdkafka() -> None:
    from confluent_kafka import Consumer

    consumer = Consumer({name.replace("_", "."): value for name, value in SETTINGS.items()})
    consumer.subscribe(TOPICS)
    while True:
        message = consumer.poll()
        assert message.error() is None, message.error()
        show(message.topic(), message.offset(), message.value())


def kafka_python() -> None:
    from kafka import KafkaConsumer

    for record in KafkaConsumer(*TOPICS, **SETTINGS):
        show(record.topic, record.offset, record.value)


async def aiokafka() -> None:
    from aiokafka import AIOKafkaConsumer

    async with AIOKafkaConsumer(*TOPICS, **SETTINGS) as consumer:
        async for record in consumer:
            show(record.topic, record.offset, record.value)


if CLIENT == "aiokafka":
    asyncio.run(aiokafka())
else:
    {"librdkafka": librdkafka, "kafka-python": kafka_python}[CLIENT]()
