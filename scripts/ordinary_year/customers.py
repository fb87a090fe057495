"""Sends orders and clicks to the shop, and notes in the ledger what the shop owes for them."""

from __future__ import annotations

import contextlib
import http.client
import itertools
import json
import threading
import time
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from http import HTTPStatus
from random import Random
from typing import Any, Final

from clusters.local_cluster import HOST
from confluent_kafka import Producer

from tests.waiting import WAIT_S, eventually

from .answers import Json, Ledger

NAMES: Final = ("anna", "ben", "Zoë", "O'Neill", "李明")
PAGES: Final = ("/", "/tea", "/cups", "/cart")
REQUESTS_AT_ONCE: Final = 16
ORDERS_PER_BATCH: Final = 5
CLICKS_PER_REQUEST: Final = 50
RUSHING_CUSTOMERS: Final = 4
RUSH_PAUSE_S: Final = 0.02
ANY_PARTITION: Final = -1


class Customers:
    def __init__(
        self, ledger: Ledger, random: Random, *, web_port: int, settings: Mapping[str, str]
    ) -> None:
        self._ledger = ledger
        self._random = random
        self._web_port = web_port
        self._settings = settings
        self._numbers = itertools.count(1)
        self.acknowledged: set[str] = set()  # The ids of the orders and clicks of all rushes.

    def new_orders(self, count: int, **fields: Any) -> list[Json]:
        """Return orders that are not sent yet."""
        return [
            {
                "id": f"order-{next(self._numbers)}",
                "customer": self._random.choice(NAMES),
                "cents": self._random.randint(1, 50_000),
                **fields,
            }
            for _ in range(count)
        ]

    def send(self, orders: list[Json]) -> None:
        self._ledger.expect_orders(orders)
        self._post_all("/orders", orders)

    def order(self, count: int, **fields: Any) -> list[Json]:
        """Send new orders to the web service, and return them."""
        orders = self.new_orders(count, **fields)
        self.send(orders)
        return orders

    def order_in_vain(self) -> list[float]:
        """Send orders at once that the shop must refuse. Return how long each one has waited."""

        def wait_s(order: Json) -> float:
            started_s = time.monotonic()
            status = self.post("/orders", order)
            assert status == HTTPStatus.SERVICE_UNAVAILABLE, f"an order was answered with {status}"
            return time.monotonic() - started_s

        with ThreadPoolExecutor(REQUESTS_AT_ONCE) as threads:
            return list(threads.map(wait_s, self.new_orders(REQUESTS_AT_ONCE)))

    def new_clicks(self, count: int) -> list[Json]:
        now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
        return [
            {"id": f"click-{next(self._numbers)}", "page": self._random.choice(PAGES), "at": now}
            for _ in range(count)
        ]

    def click(self, count: int) -> None:
        clicks = self.new_clicks(count)
        self._ledger.expect("clicks", clicks)
        starts = range(0, count, CLICKS_PER_REQUEST)
        self._post_all("/clicks", [clicks[start : start + CLICKS_PER_REQUEST] for start in starts])

    @contextlib.contextmanager
    def rushing(self, *, at_least: int) -> Iterator[None]:
        """Keep ordering and clicking during the block, in which the shop may fail.

        The block begins when that many orders were accepted. The ledger is right only after it.
        """
        orders: list[Json] = []
        clicks: list[Json] = []
        closing = threading.Event()

        def shop_around() -> None:
            while not closing.wait(RUSH_PAUSE_S):
                [order] = self.new_orders(1)
                orders.append(order)
                self._try_post("/orders", order, [order])
                visit = self.new_clicks(2)
                clicks.extend(visit)
                self._try_post("/clicks", visit, visit)

        def accepted(records: list[Json]) -> list[Json]:
            return [one for one in records if one["id"] in self.acknowledged]

        with ThreadPoolExecutor(RUSHING_CUSTOMERS) as threads:
            customers = [threads.submit(shop_around) for _ in range(RUSHING_CUSTOMERS)]
            try:
                eventually(lambda: len(accepted(orders)) >= at_least, f"{at_least} orders")
                yield
            finally:
                closing.set()
        for customer in customers:
            customer.result()

        self._ledger.expect_orders(accepted(orders))
        self._ledger.expect("clicks", accepted(clicks))
        interrupted = Ledger()
        interrupted.expect_orders([one for one in orders if one["id"] not in self.acknowledged])
        interrupted.expect("clicks", [one for one in clicks if one["id"] not in self.acknowledged])
        self._ledger.allow(interrupted)

    def import_orders(
        self,
        count: int,
        *,
        age_s: float = 0,
        in_bulk: bool = False,
        partition: int = ANY_PARTITION,
        **fields: Any,
    ) -> list[Json]:
        """Write new orders straight to the topic, as if that was `age_s` ago. Return them.

        Their batches are small, as if they had come over hours. With `in_bulk`, they are as large
        as a producer makes them by default.
        """
        orders = self.new_orders(count, **fields)
        self._ledger.expect_orders(orders)
        values = [json.dumps(order).encode() for order in orders]
        self._produce(values, age_s, in_bulk=in_bulk, partition=partition)
        return orders

    def import_malformed(self, values: list[bytes | None]) -> None:
        self._ledger.expect_malformed(values)
        self._produce(values, age_s=0, in_bulk=False, partition=ANY_PARTITION)

    def post(self, path: str, body: object) -> int:
        """Send one request to the web service, and return the status of its answer."""
        connection = http.client.HTTPConnection(HOST, self._web_port, timeout=WAIT_S)
        with contextlib.closing(connection):
            connection.request("POST", path, json.dumps(body), {"Content-Type": "application/json"})
            answer = connection.getresponse()
            answer.read()
            return answer.status

    def _try_post(self, path: str, body: object, records: list[Json]) -> None:
        with contextlib.suppress(OSError, http.client.HTTPException):
            if self.post(path, body) == HTTPStatus.ACCEPTED:
                self.acknowledged.update(record["id"] for record in records)

    def _post_all(self, path: str, bodies: list[Any]) -> None:
        with ThreadPoolExecutor(REQUESTS_AT_ONCE) as threads:
            for status in threads.map(lambda body: self.post(path, body), bodies):
                assert status == HTTPStatus.ACCEPTED, f"POST {path} was answered with {status}"

    def _produce(
        self, values: list[bytes | None], age_s: float, *, in_bulk: bool, partition: int
    ) -> None:
        settings = {**self._settings, "enable.idempotence": True}
        if not in_bulk:
            settings["batch.num.messages"] = ORDERS_PER_BATCH
        producer = Producer(settings)
        timestamp_ms = round(1000 * (time.time() - age_s))
        errors = []
        for value in values:
            producer.produce(
                "orders",
                value,
                partition=partition,
                timestamp=timestamp_ms,
                on_delivery=lambda error, _: errors.append(error),
            )
        assert producer.flush(WAIT_S) == 0, "an import was not acknowledged"
        assert not any(errors), f"an import has failed: {next(filter(None, errors))}"
