"""Measure one sink that copies a whole database, for `scripts/bench postgres`."""

from __future__ import annotations

import re
import time
from collections.abc import Iterator
from functools import partial
from typing import Any, Final

import psycopg
from clusters.local_cluster import cpu_s

from benchmarks.measures import Measure
from benchmarks.postgres_setup import DATABASE, Program, Shop
from raftlog.clients.children.processes import raftlog_command
from raftlog.pipelines.jobs.sink.patterns.pattern_sink import THREAD_COUNT

TABLE_COUNT: Final = 200  # With `orders` and `marks`, which each shop has.
OTHER_TABLES: Final = [f"other{number:03}" for number in range(TABLE_COUNT - 2)]
SMALL_ROWS: Final = 100
IDLE_SAMPLE_S: Final = 10
LOOK_S: Final = 0.25
CONNECTIONS: Final = "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'raftlog sink'"


class Watch:
    """Follows what a sink has committed, and how many connections it has had at a time."""

    def __init__(self, sink: Program, connection: psycopg.Connection[Any]) -> None:
        self.connection_count_max = 0
        self._sink = sink
        self._connection = connection

    def has_written(self, row_count: int) -> bool:
        time.sleep(LOOK_S)
        ((count,),) = self._connection.execute(CONNECTIONS)
        self.connection_count_max = max(self.connection_count_max, count)
        return sum(map(int, re.findall(r'"rows": ?(\d+),', self._sink.output()))) >= row_count


def whole_database(shop: Shop, form: str, *, runs: int, row_count: int) -> Iterator[Measure]:
    """Each thread of the sink begins with a table of `row_count` rows. The others are small."""
    memory = Measure(f"{TABLE_COUNT} tables with --{form} --upsert: peak memory", "MiB", "< 500")
    connections = Measure("  connections to PostgreSQL", "connections", "< 5")
    change = Measure("  CPU time for an update in each table", "s")
    idle = Measure("  idle", "% of a core", "< 5")
    yield from (memory, change, idle)
    if form == "postgres":
        yield connections

    shop.add_rows(row_count, transaction_rows=row_count)
    place = shop.server.url() if form == "postgres" else str(shop.directory / "lake")
    capturing = ("capture", shop.url, "public.*", "-b", shop.servers)
    options = (f"--{form}", place, "--upsert", "--interval", "1", "--json", "-b", shop.servers)
    with shop.connect() as connection:
        written = row_count + 2  # `marks` has two rows.
        for number, table in enumerate(OTHER_TABLES, start=1):
            count = row_count if number < THREAD_COUNT else SMALL_ROWS
            connection.execute(f"CREATE TABLE {table} (LIKE orders INCLUDING ALL)")
            insert = f"INSERT INTO {table} SELECT * FROM orders LIMIT {count}"
            written += connection.execute(insert).rowcount
        with shop.running("capture", raftlog_command(*capturing)) as capture:
            capture.run_until(lambda: capture.output().count("following its") == TABLE_COUNT)
            with shop.running("sink", raftlog_command("sink", f"{DATABASE}.*", *options)) as sink:
                watch = Watch(sink, connection)
                sink.run_until(lambda: watch.has_written(written))
                for _ in range(runs):
                    written += update_each_table(connection)
                    change.samples.append(sink.run_until(partial(watch.has_written, written)))
                    idle.samples.append(idle_percent(sink))
                memory.samples.append(sink.peak_mebibytes())
                connections.samples.append(watch.connection_count_max)


def update_each_table(connection: psycopg.Connection[Any]) -> int:
    """Update one row of each table, and return their number."""
    for table in ("orders", "marks", *OTHER_TABLES):
        connection.execute(f"UPDATE {table} SET id = id WHERE id = (SELECT min(id) FROM {table})")
    return TABLE_COUNT


def idle_percent(sink: Program) -> float:
    time.sleep(IDLE_SAMPLE_S / 2)  # The last tables finish their turns.
    before_s = cpu_s(sink.process.pid)
    time.sleep(IDLE_SAMPLE_S)
    return 100 * (cpu_s(sink.process.pid) - before_s) / IDLE_SAMPLE_S
