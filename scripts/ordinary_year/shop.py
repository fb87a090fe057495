"""The shop with its customers and its payment service, on any cluster."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from random import Random
from typing import Final

import psutil
from clusters.local_cluster import HOST

import raftlog
from tests.waiting import WAIT_S, GaveUp, eventually

from .answers import BILLS, Differences, Json, Ledger, TopicReader
from .customers import Customers
from .payments import Payments
from .programs import BILLING, Programs

# Jobs that run while their partition gets a new leader may run again: see reference/workers.md.
# Leadership leaves a node and returns, and the workers have 16 threads.
REPEATED_JOBS_MAX: Final = 2 * 16


class Shop:
    """Starts the payment service, but not the shop's programs. `stack` ends all of them.

    `settings` are for librdkafka. `ports` are those of the web service and the payment service.

    Each wait raises AssertionError as soon as an answer is wrong or a program has crashed.
    """

    def __init__(
        self,
        stack: contextlib.ExitStack,
        directory: Path,
        *,
        settings: Mapping[str, str],
        admin_config: Path | None = None,
        app_config: Path | None = None,
        ports: Sequence[int],
        seed: int,
    ) -> None:
        web_port, payments_port = ports
        servers = settings["bootstrap.servers"]
        self.admin = stack.enter_context(
            raftlog.Admin(servers, client_config=admin_config, timeout_s=WAIT_S)
        )
        self.payments = stack.enter_context(contextlib.closing(Payments(payments_port)))
        variables = {
            "KAFKA_BOOTSTRAP_SERVERS": servers,
            "RAFTLOG_CLIENT_CONFIG": str(app_config or ""),
            "PAYMENTS_URL": self.payments.url,
            "no_proxy": HOST,
        }
        self.programs = Programs(directory, variables, web_port=web_port)
        stack.callback(self.programs.close)

        self.ledger = Ledger()
        # Without the log level, librdkafka prints each attempt to reach a stopped node.
        self.settings = settings = {**settings, "log_level": "2"}
        # The number of orders depends on timing, so they have their own random numbers.
        self.customers = Customers(self.ledger, Random(seed), web_port=web_port, settings=settings)
        self.topics = TopicReader(settings, timeout_s=WAIT_S)
        stack.callback(lambda: self.topics.close())

    def wait(self, condition: Callable[[], object], what: str, timeout_s: float = WAIT_S) -> None:
        def is_reached() -> object:
            self.programs.check_alive()
            wrong = self._compare().wrong
            assert not wrong, "; ".join(wrong)
            return condition()

        try:
            eventually(is_reached, what, timeout_s=timeout_s)
        except GaveUp as error:
            raise GaveUp("; ".join([str(error), *self._compare().missing])) from None

    def wait_for_bills(self, orders: list[Json]) -> None:
        ids = {order["id"] for order in orders}
        self.wait(lambda: ids <= self.payments.billed, f"the bills of {len(ids)} orders")

    @contextlib.contextmanager
    def lasting(self, seconds: float) -> Iterator[None]:
        """Let the block take at least this long."""
        end_s = time.monotonic() + seconds
        yield
        self.wait(lambda: time.monotonic() >= end_s, "time to pass", seconds + WAIT_S)

    def settle(self, timeout_s: float = WAIT_S) -> None:
        """Wait until the shop owes nothing, and no job is left that could run again."""
        self.wait(lambda: not self._compare().missing, "the answers", timeout_s)
        self.wait(
            lambda: self.admin.describe_group(BILLING).lag == 0, "the queue to be empty", timeout_s
        )

    def recount(self) -> None:
        """Read the topics again from their start: all answers of the year must still be right."""
        self.topics.close()
        self.topics = TopicReader(self.settings, timeout_s=WAIT_S)
        eventually(self.topics.read, "the ends of the topics")
        wrong, missing = self._compare()
        assert not wrong + missing, "; ".join(wrong + missing)

    def _compare(self) -> Differences:
        self.topics.read()
        return self.ledger.compare({BILLS: self.payments.bills(), **self.topics.values})


@contextlib.contextmanager
def frozen(processes: Sequence[psutil.Process]) -> Iterator[None]:
    """Give the processes no processor during the block."""
    for process in processes:
        process.suspend()
    try:
        yield
    finally:
        for process in processes:
            process.resume()
