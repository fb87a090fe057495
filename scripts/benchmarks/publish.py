"""Measure calls that publish one record each: `produce` and `aproduce`, beside confluent-kafka.

Each publisher waits for its acknowledgement before it sends the next record. confluent-kafka has
one idempotent producer with the default settings. A lone thread flushes it. In the other cases, a
further thread polls it.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import threading
import time
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from typing import Final

from clusters.local_cluster import cpu_s, running_cluster
from confluent_kafka import Producer

from benchmarks.client import admin_of
from benchmarks.cluster import measure_and_print
from benchmarks.measures import Measure
from benchmarks.shared import ONE_NODE, pids_of
from raftlog import Record

TOPIC: Final = "published"
VALUE: Final = b"x" * 100
PUBLISHERS: Final = 40
CONCURRENT_CALLS: Final = 8000
LONE_CALLS: Final = 1000


def in_threads(publish: Callable[[], object], publishers: int, calls: int) -> None:
    def repeat(count: int) -> None:
        for _ in range(count):
            publish()

    with ThreadPoolExecutor(publishers) as threads:
        list(threads.map(repeat, [calls // publishers] * publishers))


def in_tasks(publish: Callable[[], Awaitable[object]], publishers: int, calls: int) -> None:
    async def repeat() -> None:
        for _ in range(calls // publishers):
            await publish()

    async def run_all() -> None:
        await asyncio.gather(*(repeat() for _ in range(publishers)))

    asyncio.run(run_all())


@contextmanager
def polled(producer: Producer) -> Iterator[None]:
    stop = threading.Event()

    def poll() -> None:
        while not stop.is_set():
            producer.poll(0.02)

    with ThreadPoolExecutor(1) as thread:
        thread.submit(poll)
        try:
            yield
        finally:
            stop.set()


def confluent_in_threads(producer: Producer, publishers: int, calls: int) -> None:
    def flush() -> None:
        producer.produce(TOPIC, VALUE, on_delivery=lambda *_: None)
        producer.flush()

    def wait() -> None:
        stored = threading.Event()
        producer.produce(TOPIC, VALUE, on_delivery=lambda *_: stored.set())
        stored.wait()

    if publishers == 1:
        in_threads(flush, publishers, calls)
    else:
        with polled(producer):
            in_threads(wait, publishers, calls)


def confluent_in_tasks(producer: Producer, publishers: int, calls: int) -> None:
    async def publish() -> None:
        loop = asyncio.get_running_loop()
        stored = loop.create_future()
        producer.produce(
            TOPIC, VALUE, on_delivery=lambda *_: loop.call_soon_threadsafe(stored.set_result, None)
        )
        await stored

    with polled(producer):
        in_tasks(publish, publishers, calls)


def costs_us(run: Callable[[int, int], None], publishers: int, node_pid: int) -> list[float]:
    """Return the CPU time of a call in the client and in the node, and its duration."""
    calls = LONE_CALLS if publishers == 1 else CONCURRENT_CALLS

    def clocks_s() -> tuple[float, ...]:
        return time.process_time(), cpu_s(node_pid), time.monotonic() * publishers

    run(publishers, calls // 20)
    before_s = clocks_s()
    run(publishers, calls)
    return [1e6 * (end - start) / calls for start, end in zip(before_s, clocks_s(), strict=True)]


def rows_of(name: str, publishers: int) -> list[Measure]:
    lone_target = "≤ 2.5 times" if name.endswith("key") else "≤ 2 times"
    targets = (lone_target, "") if publishers == 1 else ("≤ 3 times", "≤ 1.5 times")
    client_target, node_target = ("", "") if name.startswith("confluent") else targets
    return [
        Measure(f"{name}, {publishers} at once: client's CPU", "µs", client_target),
        Measure("  node's CPU", "µs", node_target),
        Measure("  wait", "µs"),
    ]


def measure(runs: int, port: int | None, measures: list[Measure]) -> None:
    ports = () if port is None else range(port, port + 3)
    with running_cluster(1, settings=ONE_NODE, ports=ports) as cluster, admin_of(cluster) as admin:
        admin.create_topic(TOPIC, partitions=1, replication_factor=1)
        (node_pid,) = pids_of(cluster)
        settings = {"bootstrap.servers": cluster.bootstrap_servers, "enable.idempotence": True}
        producer = Producer(settings | {"log_level": 0})
        keyed = Record(VALUE, key=b"key")
        ways = {
            "confluent-kafka in threads": partial(confluent_in_threads, producer),
            "produce": partial(in_threads, partial(admin.produce, TOPIC, [VALUE])),
            "confluent-kafka in tasks": partial(confluent_in_tasks, producer),
            "aproduce": partial(in_tasks, partial(admin.aproduce, TOPIC, [VALUE])),
            "produce with a key": partial(in_threads, partial(admin.produce, TOPIC, [keyed])),
            "aproduce with a key": partial(in_tasks, partial(admin.aproduce, TOPIC, [keyed])),
        }
        cases = [
            (run, publishers, rows_of(name, publishers))
            for publishers in (PUBLISHERS, 1)
            for name, run in ways.items()
        ]
        measures.extend(row for _, _, rows in cases for row in rows)
        for run, publishers, rows in cases * runs:
            for row, cost_us in zip(rows, costs_us(run, publishers, node_pid), strict=True):
                row.samples.append(cost_us)


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/bench publish", description=__doc__)
    parser.add_argument("--runs", type=int, default=3, help="samples of each row (default 3)")
    parser.add_argument("--port", type=int, help="the first of three ports (default: free ones)")
    parser.add_argument("--json", action="store_true", help="print the samples as JSON")
    options = parser.parse_args()
    run = partial(measure, options.runs, options.port)
    return measure_and_print("publish", run, as_json=options.json)


if __name__ == "__main__":
    sys.exit(main())
