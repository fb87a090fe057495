"""A service as FastStream's users write it, with a broker and an app in global variables."""

from __future__ import annotations

from typing import Any

from faststream import AckPolicy, FastStream
from faststream.kafka import KafkaBroker

broker = KafkaBroker("localhost:9092")
app = FastStream(broker)
database: Any = None
counted: list[int] = []


@broker.subscriber(
    "orders", group_id="billing", auto_offset_reset="earliest", ack_policy=AckPolicy.ACK
)
@broker.publisher("invoices")
async def bill(order: dict[str, int]) -> dict[str, int]:
    await database.add(order["id"])
    return {"order": order["id"]}


@broker.subscriber(
    "orders", group_id="statistics", auto_offset_reset="earliest", ack_policy=AckPolicy.ACK
)
def count(order: dict[str, int]) -> None:
    """Count an order. FastStream runs functions that are not async in a thread."""
    counted.append(order["id"])
