"""The shop, its cluster and its surroundings: all that an event can use."""

from __future__ import annotations

import contextlib
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from random import Random
from typing import Final

from clusters.local_cluster import HOST

import raftlog
from tests.waiting import PATIENCE, WAIT_S, GaveUp, eventually

from .answers import BILLS, Differences, Json, Ledger, TopicReader
from .costs import Meter
from .customers import Customers
from .health import Cause, Health
from .keyed_topics import KeyedTopics
from .machines import NODES, Machines
from .payments import Payments
from .programs import BILLING, Programs
from .warehouse import Warehouse

PORT_COUNT: Final = 3 * NODES + 2
REPEATED_DIAGNOSES: Final = 2
QUIET_AGAIN_S: Final = 15 * PATIENCE  # How long a finding may outlast its cause.


class World:
    """Starts the cluster and the payment service, but not the shop. `stack` ends all of them.

    `python` has the release that the nodes begin with.

    Each wait raises AssertionError as soon as an answer is wrong or a program has crashed.
    """

    def __init__(
        self,
        stack: contextlib.ExitStack,
        directory: Path,
        *,
        ports: Sequence[int],
        seed: int,
        python: str,
    ) -> None:
        *node_ports, web_port, payments_port = ports
        self.cluster = stack.enter_context(Machines(directory, ports=node_ports, python=python))
        self.cluster.start()
        self.cluster.wait_ready()
        servers = self.cluster.bootstrap_servers
        self.admin = stack.enter_context(
            raftlog.Admin(servers, client_config=self.cluster.admin_config, timeout_s=WAIT_S)
        )
        if python != sys.executable:
            # The workers are of this release, and reference/upgrade-notes.md asks for this.
            self.cluster.run("raftlog acls allow app describe-configs alter-configs -g", BILLING)

        self.payments = stack.enter_context(contextlib.closing(Payments(payments_port)))
        variables = {
            "KAFKA_BOOTSTRAP_SERVERS": servers,
            "RAFTLOG_CLIENT_CONFIG": str(self.cluster.app_config),
            "PAYMENTS_URL": self.payments.url,
            "no_proxy": HOST,
        }
        self.programs = Programs(directory, variables, web_port=web_port)
        stack.callback(self.programs.close)

        self.random = Random(seed)
        self.ledger = Ledger()
        # Without the log level, librdkafka prints each attempt to reach a stopped node.
        self._settings = settings = self.cluster.client_settings | {"log_level": "2"}
        # The number of orders depends on timing, so they have their own random numbers.
        self.customers = Customers(self.ledger, Random(seed), web_port=web_port, settings=settings)
        self.topics = TopicReader(settings, timeout_s=WAIT_S)
        stack.callback(lambda: self.topics.close())
        self.keyed_topics = KeyedTopics(settings, timeout_s=WAIT_S)
        self.warehouse = Warehouse(self.admin, self.keyed_topics, self.random)
        self.meter = Meter(self.cluster, self.programs)
        self.health = stack.enter_context(Health(self.admin, self.cluster, directory))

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

    @contextlib.contextmanager
    def trouble(self, *causes: Cause) -> Iterator[None]:
        """Let the doctor name these causes, from now until the answers are right again."""
        self.health.set_causes(*causes)
        yield
        self.settle()
        self.wait(
            lambda: not any(map(self.health.names, causes)), "doctor to be quiet", QUIET_AGAIN_S
        )
        self.health.set_causes()

    def expect_finding(self, cause: Cause, *, saying: str = "") -> None:
        """Wait until the doctor names the cause, and check that it keeps doing so."""
        what = f"doctor to say {saying or cause.pattern!r}"
        self.wait(lambda: self.health.names(cause, saying=saying), what)
        for _ in range(REPEATED_DIAGNOSES):
            assert self.health.names(cause), f"doctor has stopped saying {cause.pattern!r}"

    def settle(self) -> None:
        """Wait until the shop owes nothing, and no job is left that could run again."""
        self.wait(lambda: not self._compare().missing, "the answers")
        self.wait(lambda: self.admin.describe_group(BILLING).lag == 0, "the queue to be empty")

    def recount(self) -> None:
        """Read the topics again from their start: all answers of the year must still be right."""
        self.topics.close()
        self.topics = TopicReader(self._settings, timeout_s=WAIT_S)
        eventually(self.topics.read, "the ends of the topics")
        wrong, missing = self._compare()
        assert not wrong + missing, "; ".join(wrong + missing)
        self.keyed_topics.check()

    def _compare(self) -> Differences:
        self.topics.read()
        return self.ledger.compare({BILLS: self.payments.bills(), **self.topics.values})
