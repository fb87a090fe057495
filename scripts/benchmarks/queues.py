"""Measure the CPU time of a job: `raftlog.work` on one node, beside one server of NATS JetStream.

Each worker drains a full queue, and its jobs do nothing. NATS needs `nats-server` on the PATH.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import logging
import shutil
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import nats
from clusters.local_cluster import HOST, LocalCluster, cpu_s, running_cluster, wait_until
from nats.js.api import ConsumerConfig

import raftlog
from benchmarks.client import BATCH_BYTES, RECORD_BYTES, SAMPLE_TIMEOUT_S, admin_of
from benchmarks.cluster import measure_and_print
from benchmarks.measures import Measure
from benchmarks.shared import ONE_NODE, pids_of
from benchmarks.sharing import produce
from raftlog.local.ports import free_ports
from raftlog.local.processes import start_process, stop_processes

AT_A_TIME: Final = 32
WAITING: Final = 1_000
WAIT_S: Final = 60  # Longer than a sample, so that the failed jobs wait throughout.
WARM_UP_JOBS: Final = 2 * WAITING + 200
JOBS: Final = WARM_UP_JOBS + 16_000


class Load(NamedTuple):
    waiting: int = 0
    batch_bytes: int = BATCH_BYTES

    def fails(self, number: int) -> bool:
        """Every other job fails at first. Scattered jobs need the most state."""
        return number < 2 * self.waiting and number % 2 == 0


class Meter:
    """Counts jobs, and takes the CPU times of server and worker after the warm-up."""

    def __init__(self, server_pid: int) -> None:
        self.done = threading.Event()
        self._server_pid = server_pid
        self._numbers = itertools.count(1)
        self._times_s: list[tuple[float, float]] = []

    def count(self) -> None:
        number = next(self._numbers)
        if number in (WARM_UP_JOBS, JOBS):
            self._times_s.append((cpu_s(self._server_pid), time.process_time()))
        if number == JOBS:
            self.done.set()

    def costs_us(self) -> list[float]:
        """Return the CPU time of a job in the server and in the worker."""
        times_s = zip(*self._times_s, strict=True)
        return [1e6 * (after - before) / (JOBS - WARM_UP_JOBS) for before, after in times_s]


def on_raftlog(cluster: LocalCluster, name: str, load: Load) -> list[float]:
    servers = cluster.bootstrap_servers
    backoff = {"share.release.backoff.mode": "fixed", "share.release.backoff.ms": f"{WAIT_S}000"}
    with admin_of(cluster) as admin:
        admin.create_topic(name, partitions=1, replication_factor=1)
        admin.alter_configs("group", name, configs=backoff)
    produce(servers, name, partitions=1, count=JOBS, batch_bytes=load.batch_bytes)
    meter = Meter(*pids_of(cluster))

    def handle(job: raftlog.ConsumedRecord) -> None:
        meter.count()
        if load.fails(job.offset):
            raise ConnectionError

    raftlog.work(
        name, handle, group=name, threads=AT_A_TIME, stop=meter.done, bootstrap_servers=servers
    )
    if not meter.done.is_set():
        raise KeyboardInterrupt  # The worker has taken the signal.
    return meter.costs_us()


def on_nats(port: int, pid: int, name: str, load: Load) -> list[float]:
    meter = Meter(pid)

    async def run() -> None:
        async with await nats.connect(f"nats://{HOST}:{port}") as connection:
            streams = connection.jetstream(timeout=SAMPLE_TIMEOUT_S)
            await streams.add_stream(name=name, subjects=[name])  # It is stored in files.
            for number in reversed(range(JOBS)):
                # Only the stream's `publish` waits until the server has stored the job.
                sender = connection if number % 1000 else streams
                await sender.publish(name, bytes(RECORD_BYTES))
            config = ConsumerConfig(max_ack_pending=2 * WAITING)
            queue = await streams.pull_subscribe(name, durable=name, config=config)
            numbers = itertools.count()
            while not meter.done.is_set():
                for job in await queue.fetch(AT_A_TIME, timeout=SAMPLE_TIMEOUT_S):
                    meter.count()
                    await (job.nak(delay=WAIT_S) if load.fails(next(numbers)) else job.ack())
            await streams.delete_stream(name)

    asyncio.run(run())
    return meter.costs_us()


@contextmanager
def running_nats(directory: Path) -> Iterator[tuple[int, int]]:
    """Yield the port and the process id of a NATS server."""
    port = free_ports(1)[0]
    log = directory / "nats.log"
    options = ["--jetstream", "--store_dir", str(directory), "--addr", HOST, "--port", str(port)]
    process = start_process(["nats-server", *options], log)
    try:
        wait_until(
            lambda: b"Server is ready" in log.read_bytes(), what="NATS", timeout_s=SAMPLE_TIMEOUT_S
        )
        yield port, process.pid
    finally:
        stop_processes([process])


def measure(runs: int, measures: list[Measure]) -> None:
    with ExitStack() as stack:
        cluster = stack.enter_context(running_cluster(1, settings=ONE_NODE))
        ours = partial(on_raftlog, cluster)
        cases = [
            ("raftlog", ours, Load(), "≤ 2 times NATS"),
            (f"raftlog, {WAITING:,} waiting", ours, Load(WAITING), "≤ 20 % more"),
            ("raftlog, jobs sent one by one", ours, Load(batch_bytes=1), ""),
        ]
        if shutil.which("nats-server") is None:
            print("NATS is not measured: nats-server is not on the PATH", file=sys.stderr)
        else:
            theirs = partial(on_nats, *stack.enter_context(running_nats(cluster.directory)))
            cases.append(("NATS", theirs, Load(), ""))
            cases.append((f"NATS, {WAITING:,} waiting", theirs, Load(WAITING), ""))
        rows = [
            (Measure(f"{what}: server's CPU per job", "µs", target), Measure("  worker's", "µs"))
            for what, _, _, target in cases
        ]
        measures.extend(itertools.chain(*rows))
        for run in range(runs):
            for index, (_, sample, load, _) in enumerate(cases):
                costs_us = sample(f"jobs-{run}-{index}", load)
                for row, cost_us in zip(rows[index], costs_us, strict=True):
                    row.samples.append(cost_us)


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/bench queue", description=__doc__)
    parser.add_argument("--runs", type=int, default=3, help="samples of each row (default 3)")
    parser.add_argument("--json", action="store_true", help="print the samples as JSON")
    options = parser.parse_args()
    logging.getLogger("raftlog.work").setLevel(logging.CRITICAL)  # It logs each failed job.
    return measure_and_print(
        "queue", partial(measure, options.runs), nats.errors.Error, as_json=options.json
    )


if __name__ == "__main__":
    sys.exit(main())
