"""A payment service for trying the shop: `uvicorn shop.demo_payments:app --port 8001`."""

from typing import Annotated

from fastapi import FastAPI, Header

from .events import Order

app = FastAPI()
cents_by_key: dict[str, int] = {}


@app.post("/bills")
async def take_bill(order: Order, idempotency_key: Annotated[str, Header()]) -> None:
    cents_by_key.setdefault(idempotency_key, order.cents)


@app.get("/bills")
async def list_bills() -> dict[str, int]:
    return cents_by_key
