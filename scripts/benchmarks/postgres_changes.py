"""Measures what one change costs a view, at two sizes and beside PostgreSQL's REFRESH."""

from __future__ import annotations

import json
import statistics
from collections.abc import Iterator
from typing import Final, NamedTuple

from clusters.local_cluster import cpu_s
from confluent_kafka import Consumer, TopicPartition

from benchmarks.measures import Measure
from benchmarks.postgres_setup import Program, Shop
from raftlog.clients.children.processes import raftlog_command

CUSTOMERS: Final = """
CREATE TABLE customers (id int PRIMARY KEY, name text);
INSERT INTO customers SELECT n, 'customer ' || n FROM generate_series(0, 9972) AS n
"""
CHANGES: Final = {
    "orders": "UPDATE orders SET total = total + 1 WHERE id = 1",
    "customers": "UPDATE customers SET name = name || '.' WHERE id = 1",
}
SAMPLE_CHANGES: Final = 5


class View(NamedTuple):
    name: str
    query: str
    key: str  # Each of the CHANGES changes the row in which this column is 1.
    tables: tuple[str, ...]


VIEWS: Final = (
    View(
        "totals", "select customer, sum(total) revenue from {} group by 1", "customer", ("orders",)
    ),
    View(
        "join",
        "select o.id, total, name from {} o join {} c on c.id = customer",
        "id",
        ("orders", "customers"),
    ),
)


def one_change(shop: Shop, *, runs: int, row_count: int) -> Iterator[Measure]:
    with shop.connect() as connection:
        connection.execute(CUSTOMERS)
    small_ms: dict[View, list[float]] = {}
    for count in (row_count, 10 * row_count):
        shop.add_rows(count - shop.row_count, transaction_rows=count)
        prefix = f"rows{count}"
        with shop.capture(prefix, more_tables=["customers"]):
            for view in VIEWS:
                measures = list(_costs(shop, view, prefix, runs))
                yield from measures
                changes = measures[: len(view.tables)]
                costs_ms = [statistics.median(each.samples) for each in changes]
                if count == row_count:
                    small_ms[view] = costs_ms
                    continue
                refresh = _refresh(shop, view, runs)
                yield refresh
                for table, large, small in zip(view.tables, costs_ms, small_ms[view], strict=True):
                    what = f"  a change in {table}, against"
                    share = 100 * large / statistics.median(refresh.samples)
                    yield Measure(f"{what} REFRESH", "%", "< 10", [share])
                    yield Measure(f"{what} a tenth of the rows", "times", "< 2", [large / small])


def _costs(shop: Shop, view: View, prefix: str, runs: int) -> Iterator[Measure]:
    topics = [f"{prefix}.public.{table}" for table in view.tables]
    target = f"{prefix}-{view.name}"
    options = ["--key", view.key, "--into", target, "-b", shop.servers]
    options += [f"--latest-rows={topic}" for topic in topics]
    command = raftlog_command("sql", view.query.format(*map(json.dumps, topics)), *options)
    with shop.running(target, command) as program:
        program.run_until(lambda: "created the topic" in program.output())
        with shop.reader(target) as reader:
            program.run_until(lambda: any(not each.error() for each in reader.consume(1, 0)))
            start_s = cpu_s(program.process.pid)
            _, end = reader.get_watermark_offsets(TopicPartition(target, 0))
            reader.assign([TopicPartition(target, 0, end)])
            for table in view.tables:
                _change_ms(shop, program, reader, table, count=1)
                samples = [_change_ms(shop, program, reader, table) for _ in range(runs)]
                what = f"{view.name} of {shop.row_count:,} rows: CPU time of a change in {table}"
                yield Measure(what, "ms", samples=samples)
        yield Measure("  CPU time of the start", "s", samples=[start_s])
        yield Measure("  peak memory", "MiB", "< 600", [program.peak_mebibytes()])


def _change_ms(
    shop: Shop, program: Program, reader: Consumer, table: str, count: int = SAMPLE_CHANGES
) -> float:
    """Return all CPU time of the view for each change, with its polls and its commit."""
    used_s = cpu_s(program.process.pid)
    with shop.connect() as connection:
        for _ in range(count):
            connection.execute(CHANGES[table])
            program.run_until(lambda: any(each.key() == b"1" for each in reader.consume(1000, 0)))
    return max(1000 * (cpu_s(program.process.pid) - used_s) / count, 1)


def _refresh(shop: Shop, view: View, runs: int) -> Measure:
    refresh = Measure("  CPU time of one REFRESH MATERIALIZED VIEW in PostgreSQL", "ms")
    query = view.query.format(*view.tables)
    with shop.connect() as connection:
        connection.execute("VACUUM ANALYZE orders, customers")
        connection.execute(f'CREATE MATERIALIZED VIEW "{view.name}" AS {query} WITH NO DATA')
        # The time of parallel workers would be missing in that of the backend.
        connection.execute("SET max_parallel_workers_per_gather = 0")
        backend = connection.info.backend_pid
        for _ in range(runs):
            used_s = cpu_s(backend)
            connection.execute(f'REFRESH MATERIALIZED VIEW "{view.name}"')
            refresh.samples.append(max(1000 * (cpu_s(backend) - used_s), 1))
    return refresh
