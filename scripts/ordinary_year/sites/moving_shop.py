"""The shop's queue and invoices, two chained queries and two sinks, on changing sites.

After each change, the lost orders are sent again. So all totals must equal a recount of the orders.
"""

from __future__ import annotations

import itertools
import json
import time
from collections import Counter
from collections.abc import Callable
from typing import Final

from shop.events import INVALID_ORDERS, ORDERS

import raftlog
from tests.pipelines.tables.lakes import Lake
from tests.waiting import WAIT_S, GaveUp, eventually

from ..answers import Json
from ..payments import DECLINED, Payments
from ..programs import BILLING, INVOICES, Programs
from .world import SitesWorld

JOBS: Final = "jobs"
LARGE: Final = "large-orders"
REVENUE: Final = "revenue"
LARGE_CENTS_MIN: Final = 2000
PATTERNS: Final = (ORDERS, INVOICES, INVALID_ORDERS, LARGE, REVENUE, f"dlq.{BILLING}")
ORDER_PAUSE_S: Final = 0.03


class MovingShop:
    def __init__(self, world: SitesWorld) -> None:
        self.servers = world.main.servers
        self.directory = world.directory / "shop"
        self._world = world
        self._payments = Payments(world.spare_ports[-1])
        self._orders: list[Json] = []  # The payment of the first one is declined.
        self._settled: dict[str, Counter[str]] = {}
        self._start_numbers = itertools.count(1)
        self._order_table = Lake("iceberg", self.directory / "lake" / "orders")
        self._revenue_table = Lake("delta", self.directory / "lake" / "revenue")
        large = f"select id, customer, cents from {ORDERS} where cents >= {LARGE_CENTS_MIN}"
        revenue = f'select customer, sum(cents)::bigint cents from "{LARGE}" group by customer'
        self._jobs: dict[str, dict[str, str | bool]] = {
            LARGE: {"sql": large, "into": LARGE},
            REVENUE: {"sql": revenue, "window": "1m", "key": "customer", "into": REVENUE},
            "order-table": {
                "sink": ORDERS,
                "iceberg": str(self._order_table.path),
                "interval": "2",
            },
            "revenue-table": {
                "sink": REVENUE,
                "delta": str(self._revenue_table.path),
                "upsert": True,
                "interval": "2",
            },
        }
        self._connect()

    def open(self) -> None:
        for topic in (ORDERS, INVOICES, INVALID_ORDERS):
            self._admin.create_topic(topic, partitions=2)
        self.take_orders(50)
        with self._payments.answering(DECLINED, self._orders[:1]):
            self._start()
            for table in (self._order_table, self._revenue_table):
                eventually(table.read, "the first rows of a sink", ignoring=Exception)
            self._wait_for_recount()
        eventually(lambda: self._values(f"dlq.{BILLING}"), "the dead letter")
        self._run("groups", "dismiss-dead-letters", BILLING, "--yes")

    def close(self) -> None:
        self._programs.close()
        self._admin.close()
        self._payments.close()

    def take_orders(self, count: int) -> None:
        random = self._world.random
        for _ in range(count):
            order = {
                "id": f"order-{len(self._orders)}",
                "customer": random.choice(["anna", "bo", "chen"]),
                "cents": random.randrange(1, 10_000),
            }
            self._orders.append(order)
            self._send([order])
            time.sleep(ORDER_PAUSE_S)

    def note_restore_point(self) -> None:
        """No order that has its bill and its invoice now may ever get another one."""
        self._settled = self._handled()

    def stop(self) -> None:
        self._programs.stop(self._programs.running())

    def give_up_site(self) -> None:
        """Stop, and remove the topics and jobs, as the way back to this site needs it."""
        self._wait_for_recount()  # So the sinks have rows that the next site lacks.
        self.stop()
        for name in self._jobs:
            self._run("jobs", "remove", name)
        self._admin.delete_topics(PATTERNS)
        self._admin.close()

    def continue_at(self, servers: str) -> None:
        self.servers = servers
        self._connect()
        kept = {order["id"] for order in self._values(ORDERS)}
        self._send([order for order in self._orders if order["id"] not in kept])
        if any(row["id"] not in kept for row in self._values(LARGE)):
            # A filter can't take back the rows of orders that the site lacks. Compute all again.
            self._admin.delete_topics([LARGE, REVENUE])
        self._start()
        self.take_orders(30)
        self._accept_losses()
        self._wait_for_recount()
        self._wait_until_none(lambda: list(map(str, self._admin.diagnose())), "a quiet doctor")

    def _connect(self) -> None:
        self._admin = raftlog.Admin(self.servers, timeout_s=WAIT_S)
        logs = self.directory / f"start-{next(self._start_numbers)}"
        logs.mkdir(parents=True)
        variables = {
            "KAFKA_BOOTSTRAP_SERVERS": self.servers,
            "RAFTLOG_CLIENT_CONFIG": "",
            "PAYMENTS_URL": self._payments.url,
            "no_proxy": "*",
        }
        self._programs = Programs(logs, variables, web_port=0)

    def _start(self) -> None:
        lines = []
        for name, keys in self._jobs.items():
            lines += [f"[{name}]", *(f"{key} = {json.dumps(value)}" for key, value in keys.items())]
        file = self.directory / "jobs.toml"
        file.write_text("\n".join(lines))
        self._programs.commands[JOBS] = ["-m", "raftlog_cli", "jobs", "run", str(file)]
        for role in (BILLING, INVOICES, JOBS):
            self._programs.start(role)

    def _accept_losses(self) -> None:
        """Continue each job that stops, until the totals are right. None may ask twice."""
        accepted: set[str] = set()

        def accept_and_compare() -> list[str]:
            for job in self._admin.list_jobs():
                if job.name in self._jobs and job.state == "stopped":
                    assert job.name not in accepted, f"{job.name} stops again: {job.last_error}"
                    accepted.add(job.name)
                    self._run("jobs", "resume", job.name, "--accept-loss", "--yes")
            return self._differences()

        self._wait_until_none(accept_and_compare, "the jobs to continue")

    def _run(self, *arguments: object) -> None:
        self._world.operate("-b", self.servers, *arguments)

    def _send(self, orders: list[Json]) -> None:
        self._admin.produce(ORDERS, [raftlog.Record(order, key=order["id"]) for order in orders])

    def _values(self, topic: str) -> list[Json]:
        return [json.loads(each.value) for each in self._admin.consume(topic, read_committed=True)]

    def _handled(self) -> dict[str, Counter[str]]:
        return {
            "bills": Counter(json.loads(bill)["id"] for bill in self._payments.bills().elements()),
            "invoices": Counter(invoice["order"] for invoice in self._values(INVOICES)),
        }

    def _wait_for_recount(self) -> None:
        self._wait_until_none(self._differences, "the totals to equal the recount")
        eventually(lambda: self._admin.describe_group(BILLING).lag == 0, "the queue to be empty")
        for what, counts in self._handled().items():
            again = [
                one for one, count in self._settled.get(what, {}).items() if counts[one] != count
            ]
            assert not again, f"{len(again)} {what} from before the restore point are repeated"

    def _wait_until_none(self, find: Callable[[], list[str]], what: str) -> None:
        def has_none() -> bool:
            self._programs.check_alive()
            time.sleep(1)
            return not find()

        try:
            eventually(has_none, what)
        except GaveUp as error:
            raise GaveUp("; ".join([str(error), *find()])) from None

    def _differences(self) -> list[str]:
        ids = [order["id"] for order in self._orders]
        large = [order for order in self._orders if order["cents"] >= LARGE_CENTS_MIN]
        handled = self._handled()
        pairs = {
            "billed orders": (Counter(set(handled["bills"])), Counter(ids[1:])),
            "orders with an invoice": (Counter(set(handled["invoices"])), Counter(ids)),
            "rows of orders": (Counter(self._order_table.column("id")), Counter(ids)),
            "cents of revenue": (_cents(self._revenue_table.read().to_pylist()), _cents(large)),
        }
        return [
            f"{found.total()} {what} instead of {right.total()}"
            for what, (found, right) in pairs.items()
            if found != right
        ]


def _cents(rows: list[Json]) -> Counter[str]:
    """Add up the cents of each customer."""
    totals: Counter[str] = Counter()
    for row in rows:
        totals[row["customer"]] += row["cents"]
    return totals
