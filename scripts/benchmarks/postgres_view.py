"""Measures a view of a captured table beside PostgreSQL's REFRESH MATERIALIZED VIEW."""

from __future__ import annotations

import json
import statistics
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from decimal import Decimal
from random import Random
from typing import Final

from clusters.local_cluster import cpu_s
from confluent_kafka import Consumer

from benchmarks.measures import Measure
from benchmarks.postgres_setup import DATABASE, Program, Shop
from raftlog.clients.children.processes import raftlog_command
from raftlog.clients.connection.errors import ClientError

TOPIC: Final = f"{DATABASE}.public.orders"
QUERY: Final = "select customer, sum(total) revenue from {} group by customer"
TRANSACTIONS_PER_S: Final = 50
TRANSACTION_ROWS: Final = 20
SAMPLE_S: Final = 8
IDLE_S: Final = 3
# Each transaction also adds 1 to the only order of this customer. So its revenue tells how many
# transactions the view has.
COUNTER: Final = -1


class Revenue:
    """The latest rows of the view, and the time at which each transaction became part of them."""

    def __init__(self, reader: Consumer) -> None:
        self._reader = reader
        self.rows: dict[int, Decimal] = {}
        self.arrivals_s: list[float] = []

    def poll(self) -> Revenue:
        for message in self._reader.consume(100_000, 0):
            if not message.error():
                row = json.loads(message.value() or "", parse_float=Decimal)
                self.rows[row["customer"]] = Decimal(row["revenue"])
        new_count = int(self.rows.get(COUNTER, 0)) - len(self.arrivals_s)
        self.arrivals_s += [time.monotonic()] * new_count
        return self


def update_steadily(shop: Shop, *, seed: int) -> list[float]:
    """Update random orders. Return when each transaction was due, so that a delay counts as lag."""
    random = Random(seed)
    began_s = time.monotonic()
    times_s = [began_s + n / TRANSACTIONS_PER_S for n in range(SAMPLE_S * TRANSACTIONS_PER_S)]
    with shop.connect() as connection:
        for due_s in times_s:
            time.sleep(max(due_s - time.monotonic(), 0))
            ids = [0, *random.choices(range(1, shop.row_count + 1), k=TRANSACTION_ROWS - 1)]
            connection.execute("UPDATE orders SET total = total + 1 WHERE id = ANY(%s)", [ids])
    return times_s


def lags_s(shop: Shop, view: Program, revenue: Revenue) -> list[float]:
    first = len(revenue.arrivals_s)
    end = first + SAMPLE_S * TRANSACTIONS_PER_S
    with ThreadPoolExecutor() as pool:
        writing = pool.submit(update_steadily, shop, seed=first)
        view.run_until(lambda: revenue.poll() and writing.done())
    times_s = writing.result()
    view.run_until(lambda: len(revenue.poll().arrivals_s) == end)
    return [at_s - due_s for at_s, due_s in zip(revenue.arrivals_s[first:], times_s, strict=True)]


def beside_refresh(shop: Shop, *, runs: int, row_count: int) -> Iterator[Measure]:
    lag = Measure(f"a view of {row_count:,} rows at 1,000 changes/s: lag, p99", "ms", "< 2,000")
    busy = Measure("  share of a core", "%")
    idle = Measure("  share of a core without changes", "%")
    memory = Measure("  peak memory", "MiB", "< 600")
    start = Measure("  CPU time of the start", "s")
    refresh = Measure("  one REFRESH MATERIALIZED VIEW in PostgreSQL", "ms")
    yield from (lag, busy, idle, memory, start, refresh)

    shop.add_rows(row_count, transaction_rows=row_count)
    with shop.connect() as connection:
        connection.execute("INSERT INTO orders (id, customer, total) VALUES (0, %s, 0)", [COUNTER])
        connection.execute("VACUUM ANALYZE orders")
        connection.execute(f"CREATE MATERIALIZED VIEW revenue AS {QUERY.format('orders')}")
    options = ("--latest-rows", TOPIC, "--key", "customer", "--into", "revenue", "-b", shop.servers)
    command = raftlog_command("sql", QUERY.format(f'"{TOPIC}"'), *options)
    with shop.capture(), shop.running("view", command) as view:
        pid = view.process.pid
        view.run_until(lambda: "created the topic" in view.output())
        with shop.reader("revenue") as reader:
            revenue = Revenue(reader)
            view.run_until(lambda: COUNTER in revenue.poll().rows)
            start.samples.append(cpu_s(pid))
            for _ in range(runs):
                used_s = cpu_s(pid)
                found = lags_s(shop, view, revenue)
                lag.samples.append(
                    1000 * statistics.quantiles(found, n=100, method="inclusive")[-1]
                )
                busy.samples.append(100 * (cpu_s(pid) - used_s) / (SAMPLE_S + found[-1]))
            used_s = cpu_s(pid)
            time.sleep(IDLE_S)
            idle.samples.append(100 * (cpu_s(pid) - used_s) / IDLE_S)
            memory.samples.append(view.peak_mebibytes())
            revenue.poll()

    with shop.connect() as connection:
        for _ in range(runs):
            began_s = time.monotonic()
            connection.execute("REFRESH MATERIALIZED VIEW revenue")
            refresh.samples.append(1000 * (time.monotonic() - began_s))
        if dict(connection.execute("TABLE revenue").fetchall()) != revenue.rows:
            raise ClientError("the view differs from PostgreSQL's")
