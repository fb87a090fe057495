"""Measure the CPU time of a job: `raftlog.work` on one node, beside NATS, Celery and FastStream.

Each worker drains a full queue, and its jobs do nothing. NATS needs `nats-server` on the PATH.
Celery needs `redis-server` on the PATH, and `pip install celery redis`.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import logging
import multiprocessing
import shutil
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Final, NamedTuple

import nats
from clusters.local_cluster import HOST, LocalCluster, cpu_s, running_cluster, wait_until
from faststream.kafka import KafkaBroker
from nats.js.api import ConsumerConfig

import raftlog
from benchmarks.client import BATCH_BYTES, RECORD_BYTES, SAMPLE_TIMEOUT_S, admin_of
from benchmarks.cluster import measure_and_print
from benchmarks.measures import Measure
from benchmarks.shared import ONE_NODE, pids_of
from benchmarks.sharing import produce
from raftlog.clients.children.processes import start_process, stop_processes
from raftlog.ops.local.ports import free_ports

AT_A_TIME: Final = 32
WAITING: Final = 1_000
WAIT_S: Final = 60  # Longer than a sample, so that the failed jobs wait throughout.
WARM_UP_JOBS: Final = 2 * WAITING + 200
JOBS: Final = WARM_UP_JOBS + 16_000
SLOW_JOBS: Final = 2_500  # For workers that take one job at a time.


class Load(NamedTuple):
    waiting: int = 0
    batch_bytes: int = BATCH_BYTES
    jobs: int = JOBS
    threads: int = AT_A_TIME
    partitions: int = 1
    is_ordered: bool = False

    @property
    def worker_target(self) -> str:
        return "≤ FastStream" if self.is_ordered else "≤ Celery"

    def fails(self, number: int) -> bool:
        """Every other job fails at first. Scattered jobs need the most state."""
        return number < 2 * self.waiting and number % 2 == 0


class Meter:
    """Counts jobs, and takes the CPU times of server and worker after the warm-up."""

    def __init__(self, server_pid: int, jobs: int) -> None:
        self._jobs = jobs
        self._warm_up = min(WARM_UP_JOBS, jobs // 5)
        self.done = threading.Event()
        self._server_pid = server_pid
        self._numbers = itertools.count(1)
        self._times_s: list[tuple[float, float]] = []

    def count(self) -> None:
        number = next(self._numbers)
        if number in (self._warm_up, self._jobs):
            self._times_s.append((cpu_s(self._server_pid), time.process_time()))
        if number == self._jobs:
            self.done.set()

    def costs_us(self) -> list[float]:
        """Return the CPU time of a job in the server and in the worker."""
        times_s = zip(*self._times_s, strict=True)
        return [1e6 * (after - before) / (self._jobs - self._warm_up) for before, after in times_s]


def fill(cluster: LocalCluster, name: str, load: Load) -> None:
    with admin_of(cluster) as admin:
        admin.create_topic(name, partitions=load.partitions, replication_factor=1)
    produce(
        cluster.bootstrap_servers,
        name,
        partitions=load.partitions,
        count=load.jobs,
        batch_bytes=load.batch_bytes,
    )


def on_raftlog(cluster: LocalCluster, name: str, load: Load) -> list[float]:
    fill(cluster, name, load)
    backoff = {"share.release.backoff.mode": "fixed", "share.release.backoff.ms": f"{WAIT_S}000"}
    with admin_of(cluster) as admin:
        admin.alter_configs("group", name, configs=backoff)
    meter = Meter(*pids_of(cluster), load.jobs)

    def handle(job: raftlog.ConsumedRecord) -> None:
        meter.count()
        if load.fails(job.offset):
            raise ConnectionError

    raftlog.work(
        name,
        handle,
        group=name,
        ordered=load.is_ordered,
        threads=load.threads,
        stop=meter.done,
        bootstrap_servers=cluster.bootstrap_servers,
    )
    if not meter.done.is_set():
        raise KeyboardInterrupt  # The worker has taken the signal.
    return meter.costs_us()


def on_faststream(cluster: LocalCluster, name: str, load: Load) -> list[float]:
    """Use FastStream's cheapest way: no log lines, and commits in the background."""
    fill(cluster, name, load)
    meter = Meter(*pids_of(cluster), load.jobs)
    broker = KafkaBroker(cluster.bootstrap_servers, logger=None)

    # On a busy machine, its heartbeats come too late for the default session of 10 s.
    @broker.subscriber(name, group_id=name, auto_offset_reset="earliest", session_timeout_ms=120000)
    async def handle(value: bytes) -> None:
        meter.count()

    async def run() -> None:
        async with broker:
            await broker.start()
            if not await asyncio.to_thread(meter.done.wait, SAMPLE_TIMEOUT_S):
                raise TimeoutError("FastStream has not handled all records")

    asyncio.run(run())
    return meter.costs_us()


def on_celery(port: int, pid: int, name: str, load: Load) -> list[float]:
    # A worker of Celery changes global state, so each sample gets a new process.
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
        return process.submit(run_celery, port, pid, name, load).result()


def run_celery(port: int, pid: int, name: str, load: Load) -> list[float]:
    """Run the jobs in the worker's own thread, without results, and acknowledge them afterwards."""
    from celery import Celery
    from celery.worker import state

    meter = Meter(pid, load.jobs)
    app = Celery(broker=f"redis://{HOST}:{port}")
    app.conf.update(task_default_queue=name, worker_prefetch_multiplier=AT_A_TIME)

    @app.task(name="handle", acks_late=True, ignore_result=True)
    def handle(value: str) -> None:
        meter.count()
        if meter.done.is_set():
            state.should_stop = 0  # The exit status.

    for _ in range(load.jobs):
        handle.delay("x" * RECORD_BYTES)
    app.Worker(
        pool="solo", concurrency=1, quiet=True, without_mingle=True, without_gossip=True
    ).start()
    return meter.costs_us()


def on_nats(port: int, pid: int, name: str, load: Load) -> list[float]:
    meter = Meter(pid, load.jobs)

    async def run() -> None:
        async with await nats.connect(f"nats://{HOST}:{port}") as connection:
            streams = connection.jetstream(timeout=SAMPLE_TIMEOUT_S)
            await streams.add_stream(name=name, subjects=[name])  # It is stored in files.
            for number in reversed(range(load.jobs)):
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
def running_server(command: list[str], directory: Path, ready: bytes) -> Iterator[tuple[int, int]]:
    """Yield the port and the process id of a server, once its log contains `ready`."""
    port = free_ports(1)[0]
    log = directory / f"{command[0]}.log"
    process = start_process([*command, "--port", str(port)], log)
    try:
        wait_until(lambda: ready in log.read_bytes(), what=command[0], timeout_s=SAMPLE_TIMEOUT_S)
        yield port, process.pid
    finally:
        stop_processes([process])


def measure(runs: int, measures: list[Measure]) -> None:
    with ExitStack() as stack:
        cluster = stack.enter_context(running_cluster(1, settings=ONE_NODE))
        ours = partial(on_raftlog, cluster)
        directory = cluster.directory
        ordered = Load(threads=1, partitions=4, is_ordered=True)
        cases = [
            ("raftlog", ours, Load(), "≤ 2 times NATS"),
            (f"raftlog, {WAITING:,} waiting", ours, Load(WAITING), "≤ 20 % more"),
            ("raftlog, jobs sent one by one", ours, Load(batch_bytes=1), ""),
            ("raftlog, one thread", ours, Load(jobs=SLOW_JOBS, threads=1), ""),
            ("raftlog, ordered", ours, ordered, ""),
            ("raftlog, ordered, four threads", ours, ordered._replace(threads=4), ""),
            ("FastStream", partial(on_faststream, cluster), ordered, ""),
        ]
        if not (shutil.which("redis-server") and find_spec("celery") and find_spec("redis")):
            print("Celery is not measured: see --help for what it needs", file=sys.stderr)
        else:
            command = ["redis-server", "--dir", str(directory), "--bind", HOST]
            server = stack.enter_context(running_server(command, directory, b"Ready to accept"))
            cases.append(("Celery on Redis", partial(on_celery, *server), Load(jobs=SLOW_JOBS), ""))
        if shutil.which("nats-server") is None:
            print("NATS is not measured: nats-server is not on the PATH", file=sys.stderr)
        else:
            command = ["nats-server", "--jetstream", "--store_dir", str(directory), "--addr", HOST]
            server = stack.enter_context(running_server(command, directory, b"Server is ready"))
            theirs = partial(on_nats, *server)
            cases.append(("NATS", theirs, Load(), ""))
            cases.append((f"NATS, {WAITING:,} waiting", theirs, Load(WAITING), ""))
        rows = [
            (
                Measure(f"{what}: server's CPU per job", "µs", target),
                Measure("  worker's", "µs", load.worker_target if sample is ours else ""),
            )
            for what, sample, load, target in cases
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
