"""Measure `raftlog capture` and the sinks of its topics, and compare capture with Debezium."""

from __future__ import annotations

import argparse
import json
import re
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import psutil
import psycopg
from clusters.debezium import installed_classpath
from clusters.kafka_cluster import Skipped
from clusters.local_cluster import running_cluster
from clusters.postgres_server import PostgresServer, installations
from confluent_kafka import Consumer, KafkaException
from matrix.programs import DEBEZIUM, DEBEZIUM_JARS, built_with_maven

from benchmarks.archive import positive, print_markdown
from benchmarks.client import SAMPLE_TIMEOUT_S
from benchmarks.cluster import print_measures
from benchmarks.measures import Measure
from benchmarks.postgres_changes import one_change
from benchmarks.postgres_copies import whole_database
from benchmarks.postgres_setup import DATABASE, Program, Shop
from benchmarks.postgres_view import beside_refresh
from benchmarks.shared import ONE_NODE, SETTINGS
from raftlog.clients.children.processes import raftlog_command
from raftlog.clients.connection.errors import ClientError

TOPIC: Final = f"{DATABASE}.public.orders"
TRANSACTION_ROWS: Final = 1000
LARGE_ROWS: Final = 10_000_000
LAG_ROWS_PER_S: Final = 200
LAG_SAMPLE_S: Final = 3
JVM_WARMING_RUNS: Final = 3
# A paused program must keep its stream.
SERVER_SETTINGS: Final = {"wal_sender_timeout": "0", "autovacuum": "off"}


class Plan(NamedTuple):
    """`row_count` is the size of a sample."""

    shop: Shop
    runs: int
    row_count: int


def snapshot(plan: Plan) -> Iterator[Measure]:
    rate = Measure("a snapshot, in one CPU second", "rows", "> 50,000")
    memory = Measure("  peak memory", "MiB", "< 100")
    yield from (rate, memory)
    plan.shop.add_rows(plan.row_count, transaction_rows=plan.row_count)
    for run in range(plan.runs):
        with plan.shop.capture(f"run{run}") as (capture, used_s):
            rate.samples.append(plan.row_count / used_s)
            memory.samples.append(capture.peak_mebibytes())


def stream(plan: Plan, *, transaction_rows: int, target: str) -> Iterator[Measure]:
    size = "one row" if transaction_rows == 1 else f"{transaction_rows:,} rows"
    rate = Measure(f"a stream with {size} a transaction, in one CPU second", "rows", target)
    memory = Measure("  peak memory", "MiB", "< 100")
    yield from (rate, memory)
    with plan.shop.capture() as (capture, _):
        for _ in range(plan.runs):
            capture.pause()
            plan.shop.add_rows(plan.row_count, transaction_rows=transaction_rows)
            rate.samples.append(plan.row_count / plan.shop.catch_up(capture))
        memory.samples.append(capture.peak_mebibytes())


def large(plan: Plan) -> Iterator[Measure]:
    table = Measure(f"peak memory for a table of {LARGE_ROWS:,} rows", "MiB", "< 100")
    transaction = Measure("  and then for a transaction of as many", "MiB", "< 100")
    yield from (table, transaction)
    plan.shop.add_rows(LARGE_ROWS, transaction_rows=LARGE_ROWS)
    with plan.shop.capture() as (capture, _):
        table.samples.append(capture.peak_mebibytes())
        plan.shop.add_rows(LARGE_ROWS, transaction_rows=LARGE_ROWS)
        plan.shop.catch_up(capture)
        transaction.samples.append(capture.peak_mebibytes())


def write_steadily(shop: Shop, count: int) -> None:
    """Commit single rows. Each has the time before its INSERT as its weight."""
    began_s = time.monotonic()
    with shop.connect() as connection:
        for number in range(count):
            time.sleep(max(began_s + number / LAG_ROWS_PER_S - time.monotonic(), 0))
            shop.row_count += 1
            row = (shop.row_count, time.monotonic())
            connection.execute("INSERT INTO orders (id, weight) VALUES (%s, %s)", row)


def lags_s(shop: Shop, reader: Consumer, count: int) -> list[float]:
    """Write rows at a steady rate, and return how long each takes to reach the reader."""
    found: list[float] = []
    with ThreadPoolExecutor() as pool:
        writing = pool.submit(write_steadily, shop, count)
        while len(found) < count:
            message = reader.poll(SAMPLE_TIMEOUT_S)
            if message is None or message.error():
                writing.result()
                raise ClientError(f"only {len(found)} of {count} rows have arrived")
            found.append(time.monotonic() - json.loads(message.value() or "")["after"]["weight"])
    return found


def lag(plan: Plan) -> Iterator[Measure]:
    p99 = Measure(f"from commit to readable at {LAG_ROWS_PER_S} rows/s, p99", "ms", "< 250")
    yield p99
    with plan.shop.capture(), plan.shop.reader(TOPIC) as reader:
        lags_s(plan.shop, reader, LAG_ROWS_PER_S)  # The clients connect meanwhile.
        for _ in range(plan.runs):
            found = lags_s(plan.shop, reader, LAG_SAMPLE_S * LAG_ROWS_PER_S)
            p99.samples.append(1000 * statistics.quantiles(found, n=100, method="inclusive")[-1])


def has_written(sink: Program, row_count: int) -> bool:
    return sum(map(int, re.findall(r'"rows": ?(\d+),', sink.output()))) >= row_count


def way_back(plan: Plan) -> Iterator[Measure]:
    rate = Measure("the way back with --upsert, in one CPU second", "rows", "> 100,000")
    memory = Measure("  peak memory", "MiB")
    yield from (rate, memory)
    shop = plan.shop
    options = ("--postgres", shop.server.url(), "--upsert", "--json", "-b", shop.servers)
    shop.add_rows(TRANSACTION_ROWS, transaction_rows=TRANSACTION_ROWS)
    with (
        shop.capture() as (capture, _),
        shop.running("sink", raftlog_command("sink", TOPIC, *options)) as sink,
    ):
        sink.run_until(partial(has_written, sink, shop.row_count))
        for _ in range(plan.runs):
            sink.pause()
            shop.add_rows(plan.row_count, transaction_rows=TRANSACTION_ROWS)
            shop.catch_up(capture)
            used_s = sink.run_until(partial(has_written, sink, shop.row_count))
            rate.samples.append(plan.row_count / used_s)
        memory.samples.append(sink.peak_mebibytes())


def copies(plan: Plan, *, form: str) -> Iterator[Measure]:
    return whole_database(plan.shop, form, runs=plan.runs, row_count=plan.row_count)


def view(plan: Plan) -> Iterator[Measure]:
    return beside_refresh(plan.shop, runs=plan.runs, row_count=10 * plan.row_count)


def view_change(plan: Plan) -> Iterator[Measure]:
    return one_change(plan.shop, runs=plan.runs, row_count=plan.row_count)


def beside_debezium(plan: Plan) -> Iterator[Measure]:
    shop = plan.shop
    try:
        jars = installed_classpath() or built_with_maven(shop.directory / "jars", DEBEZIUM_JARS)
    except Skipped as reason:
        print(f"Debezium is skipped: {reason}", file=sys.stderr)
        return
    theirs = Measure(f"Debezium {DEBEZIUM}, 1,000 rows a transaction, in one CPU second", "rows")
    memory = Measure("  peak memory", "MiB")
    ratio = Measure("  the capture's rows, divided by these", "times", "> 2")
    yield from (theirs, memory, ratio)
    with shop.capture() as (capture, _), shop.debezium(jars, "theirs") as debezium:
        for run in range(JVM_WARMING_RUNS + plan.runs):
            capture.pause()
            debezium.pause()
            shop.add_rows(plan.row_count, transaction_rows=TRANSACTION_ROWS)
            our_s = shop.catch_up(capture)
            their_s = shop.catch_up(debezium, "theirs")
            if run >= JVM_WARMING_RUNS:
                theirs.samples.append(plan.row_count / their_s)
                ratio.samples.append(their_s / our_s)
        memory.samples.append(debezium.peak_mebibytes())


PARTS: Final[Mapping[str, Callable[[Plan], Iterator[Measure]]]] = {
    "snapshot": snapshot,
    "stream": partial(stream, transaction_rows=TRANSACTION_ROWS, target="> 40,000"),
    "single": partial(stream, transaction_rows=1, target="> 20,000"),
    "lag": lag,
    "back": way_back,
    "copy-postgres": partial(copies, form="postgres"),
    "copy-delta": partial(copies, form="delta"),
    "copy-iceberg": partial(copies, form="iceberg"),
    "view": view,
    "view-change": view_change,
    "debezium": beside_debezium,
    "large": large,
}


def measure(name: str, options: argparse.Namespace, measures: list[Measure]) -> bool:
    """Run a part on a new server and cluster. If it fails, print a line and return False."""
    began_s = time.monotonic()
    try:
        with (
            tempfile.TemporaryDirectory(prefix="raftlog-capture-") as directory,
            PostgresServer(max(installations()), SERVER_SETTINGS) as server,
            running_cluster(1, settings=SETTINGS | ONE_NODE) as cluster,
        ):
            shop = Shop(server, cluster.bootstrap_servers, Path(directory))
            measures.extend(PARTS[name](Plan(shop, options.runs, options.rows)))
    except (ClientError, KafkaException, OSError, psutil.Error, psycopg.Error) as error:
        print(f"bench: {name}: {error}", file=sys.stderr, flush=True)
        return False
    print(f"measured {name} in {time.monotonic() - began_s:.0f} s", file=sys.stderr, flush=True)
    return True


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/bench postgres", description=__doc__)
    parser.add_argument(
        "--only",
        action="append",
        choices=PARTS,
        help="run only this part (can be repeated; default: all but large)",
    )
    parser.add_argument(
        "--runs", type=positive(int), default=3, help="samples of each row (default 3)"
    )
    parser.add_argument(
        "--rows", type=positive(int), default=100_000, help="rows of a sample (default 100,000)"
    )
    form = parser.add_mutually_exclusive_group()
    form.add_argument(
        "--markdown",
        action="store_true",
        help="print the results as a Markdown table",
    )
    form.add_argument("--json", action="store_true", help="print all samples as JSON")
    options = parser.parse_args()
    if not installations():
        parser.error("PostgreSQL is not installed; POSTGRES_PATH can name its programs")
    names = options.only or [name for name in PARTS if name != "large"]
    measures: list[Measure] = []
    try:
        passed = [measure(name, options, measures) for name in dict.fromkeys(names)]
        return 0 if all(passed) else 1
    finally:
        if options.markdown:
            print_markdown(measures)
        else:
            print_measures(measures, as_json=options.json)


if __name__ == "__main__":
    sys.exit(main())
