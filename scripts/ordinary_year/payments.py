"""The payment service that the shop's workers call.

It ignores idempotency keys, so a job that runs twice shows as two bills. The exception is
`accepting_repeats`.
"""

from __future__ import annotations

import contextlib
import json
import threading
import time
from collections import Counter
from collections.abc import Iterator
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Final

from clusters.local_cluster import HOST

from .answers import Json, normalized

DECLINED: Final = HTTPStatus.PAYMENT_REQUIRED
FAILED: Final = HTTPStatus.INTERNAL_SERVER_ERROR


class Payments(ThreadingHTTPServer):
    """Serves in threads of its own until `close`. Each fault lasts for one `with` block."""

    request_queue_size = 128

    def __init__(self, port: int) -> None:
        super().__init__((HOST, port), _Handler)
        self.url = f"http://{HOST}:{port}"
        # These three have the ids of orders.
        self.billed: set[str] = set()
        self.held: set[str] = set()
        self.refusals: Counter[str] = Counter()
        self._bills: Counter[str] = Counter()
        self._lock = threading.Lock()
        self._statuses: dict[str, HTTPStatus] = {}
        self._releases: dict[str, threading.Event] = {}
        self._delay_s = 0.0
        self._is_down = False
        self._repeats_left = 0
        self._settled: set[str] = set()  # Orders that must never be repeated.
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def close(self) -> None:
        self.shutdown()
        self.server_close()

    def bills(self) -> Counter[str]:
        with self._lock:
            return self._bills.copy()

    @contextlib.contextmanager
    def down(self) -> Iterator[None]:
        """Close each connection without an answer."""
        self._is_down = True
        yield
        self._is_down = False

    @contextlib.contextmanager
    def taking(self, seconds: float) -> Iterator[None]:
        """Need this long for each bill."""
        self._delay_s = seconds
        yield
        self._delay_s = 0.0

    @contextlib.contextmanager
    def answering(self, status: HTTPStatus, orders: list[Json]) -> Iterator[None]:
        """Refuse the bills of these orders."""
        self._statuses = {order["id"]: status for order in orders}
        yield
        self._statuses = {}

    @contextlib.contextmanager
    def holding(self, orders: list[Json]) -> Iterator[None]:
        """Take the bills of these orders, but answer only at the end of the block."""
        release = threading.Event()
        self.held = set()
        self._releases = {order["id"]: release for order in orders}
        try:
            yield
        finally:
            release.set()

    @contextlib.contextmanager
    def accepting_repeats(self, count: int) -> Iterator[None]:
        """Ignore up to `count` exact repeats of bills that are first sent during the block."""
        with self._lock:
            self._settled = set(self.billed)
            self._repeats_left = count
        yield
        self._repeats_left = 0

    def take(self, bill: Json) -> HTTPStatus | None:
        """Handle one request. Return the status of its answer, or None if it gets none."""
        order = bill["id"]
        status = None if self._is_down else self._statuses.get(order, HTTPStatus.OK)
        with self._lock:
            if status != HTTPStatus.OK:
                self.refusals[order] += 1
                return status
            text = normalized(bill)
            if text in self._bills and self._repeats_left and order not in self._settled:
                self._repeats_left -= 1
            else:
                self._bills[text] += 1
            self.billed.add(order)
        if release := self._releases.get(order):
            self.held.add(order)
            release.wait()
        time.sleep(self._delay_s)
        return status


class _Handler(BaseHTTPRequestHandler):
    server: Payments

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        if status := self.server.take(json.loads(body)):
            self.send_response_only(status)
            self.end_headers()
