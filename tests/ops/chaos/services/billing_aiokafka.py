"""Makes an invoice of each order, with aiokafka."""

import asyncio
import sys

from aiokafka import AIOKafkaConsumer, AIOKafkaProducer

VARIANT, SERVERS = sys.argv[1:]


async def main():
    is_right = VARIANT == "right"
    consumer = AIOKafkaConsumer(
        "orders",
        bootstrap_servers=SERVERS,
        group_id="billing",
        auto_offset_reset="earliest",
        enable_auto_commit=not is_right,
    )
    producer = AIOKafkaProducer(bootstrap_servers=SERVERS, enable_idempotence=is_right)
    async with consumer, producer:
        while True:
            by_partition = await consumer.getmany(timeout_ms=200)
            orders = [each for some in by_partition.values() for each in some]
            sent = [await producer.send("invoices", each.value, each.key) for each in orders]
            if is_right and orders:
                await asyncio.gather(*sent)
                await consumer.commit()


asyncio.run(main())
