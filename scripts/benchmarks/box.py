"""Measure a small box: `raftlog up` with one node, three queries, two Delta sinks and a mirror.

This needs Linux. PSS divides a library's pages among all processes that use it, so no other program
of this environment should run. For the same reason, this file imports neither Arrow nor DuckDB.
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Final

import psutil
from clusters.imitated_device import ImitatedDevice
from clusters.local_cluster import HOST, cpu_s, running_cluster, wait_until
from raftlog_cli.terminal.output import print_table

from benchmarks.client import write
from benchmarks.disk import DAY_S, WARM_UP_WRITES
from benchmarks.measures import MEBIBYTE, Measure
from benchmarks.results import this_machine
from raftlog import Admin
from raftlog.clients.children.processes import raftlog_command, start_process, stop_processes
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.wire import WireClient
from raftlog.node.storage.journal.layout import FOLDER

TOPIC: Final = "clicks"
MEMORY_MIB_MAX: Final = 600
REST_S: Final = 60
TIMEOUT_S: Final = 300
JOB_COUNT: Final = 6
JOBS: Final = """
[slow]
sql = "select id, page from clicks where ms > 900"
into = "slow"
{interval}
[visits]
sql = "select id, page, country from clicks"
into = "visits"
{interval}
[pages]
sql = "select page, count(*) n, median(ms) m from clicks group by page"
window = "1m"
key = "page"
into = "pages"
{interval}
[lake]
sink = "clicks"
delta = "lake"
[second-lake]
sink = "clicks"
delta = "second-lake"
[uplink]
mirror = "clicks"
from = "{box}"
to = "{centre}"
"""


def click(number: int) -> str:
    return json.dumps(
        {
            "id": number,
            "page": f"/page/{number % 100}",
            "ms": 1 + number * 7919 % 1000,
            "user": f"user-{number * 31 % 100_000}",
            "country": ("de", "fr", "us")[number % 3],
            "is_mobile": number % 7 == 0,
        }
    )


class Box:
    """The box runs until `stack` is closed. The mirror's target is no part of it."""

    def __init__(self, directory: Path, port: int, stack: ExitStack) -> None:
        self._directory = directory
        self._port = port
        self._stack = stack
        self._address = f"{HOST}:{port}"

    def _start(self) -> None:
        options = (
            "--nodes=1",
            "--no-console",
            f"--base-port={self._port}",
            f"--dir={self._directory}",
        )
        self._up = start_process(
            raftlog_command("up", *options), self._directory.with_suffix(".log")
        )
        self._stack.callback(stop_processes, [self._up])
        self._admin = wait_until(self._connect, what="the node", timeout_s=TIMEOUT_S)

    def _connect(self) -> Admin:
        admin = self._stack.enter_context(Admin(self._address))
        admin.list_topics()
        return admin

    def fill(self, record_count: int) -> None:
        self._start()
        self._admin.create_topic(TOPIC, partitions=1)
        self._admin.produce(TOPIC, [click(number) for number in range(record_count)])
        stop_processes([self._up])

    def start_jobs(self, centre: str, interval_s: float | None) -> None:
        interval = "" if interval_s is None else f"interval = {interval_s}"
        text = JOBS.format(box=self._address, centre=centre, interval=interval)
        (self._directory / "jobs.toml").write_text(text, encoding="utf-8")
        self._start()
        wait_until(self._has_caught_up, what="the end of the backlog", timeout_s=TIMEOUT_S)

    def _has_caught_up(self) -> bool:
        time.sleep(2)  # Each look costs the node CPU time.
        states = [(job.state, job.lag_records) for job in self._admin.list_jobs()]
        return states == [("running", 0)] * JOB_COUNT

    def memory(self) -> Iterator[Measure]:
        """Yield the memory of all processes, and then the costs of each one."""
        up = psutil.Process(self._up.pid)
        processes = [up, *up.children(recursive=True)]
        sizes_mib = {each: each.memory_full_info().pss / MEBIBYTE for each in processes}
        label = "memory (PSS), a minute after the backlog"
        yield Measure(label, "MiB", f"at most {MEMORY_MIB_MAX}", [sum(sizes_mib.values())])
        for process, size_mib in sizes_mib.items():
            yield Measure(f"  {name_of(process)}", "MiB", "", [size_mib])
        yield Measure("CPU time until then", "s", "", [sum(cpu_s(each.pid) for each in processes)])

    def _has_journal(self) -> bool:
        return any(self._directory.rglob(f"{FOLDER}/*.v*"))

    def wear(self, device: ImitatedDevice, seconds: int) -> Measure:
        # The creation of the journal is no part of a usual day.
        self._admin.create_topic("warm-up", partitions=1)
        with WireClient(HOST, self._port, timeout_s=TIMEOUT_S) as client:
            for _ in range(WARM_UP_WRITES):
                write(client, "warm-up")
        wait_until(self._has_journal, what="the journal", timeout_s=10)
        device.write_back()
        before = device.counters().written_bytes
        began_s = time.monotonic()
        for second in range(seconds):
            self._admin.produce(TOPIC, [click(second)])
            time.sleep(max(0, began_s + second + 1 - time.monotonic()))
        device.write_back()
        gigabytes = (device.counters().written_bytes - before) / 1e9
        return Measure("one record a second", "GB a day", "", [gigabytes * DAY_S / seconds])


def name_of(process: psutil.Process) -> str:
    """Return the name of the job, or else that of the command."""
    words = list(filter(None, process.cmdline()))
    jobs = (word.replace("--job=", "job ") for word in words if word.startswith("--job="))
    module, *arguments = words[words.index("-m") + 1 :]
    return next(jobs, arguments[0] if module == "raftlog_cli" else module)


def measure(options: argparse.Namespace) -> list[Measure]:
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="raftlog-box-")))
        device = (
            stack.enter_context(closing(ImitatedDevice(directory))) if options.seconds else None
        )
        ports = range(options.port - 3, options.port)
        centre = stack.enter_context(running_cluster(1, ports=ports))
        box = Box((device.path if device else directory) / "box", options.port, stack)
        box.fill(options.records)
        box.start_jobs(centre.bootstrap_servers, options.interval)
        if device:
            return [box.wear(device, options.seconds)]
        time.sleep(REST_S)
        return list(box.memory())


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/bench box", description=__doc__)
    parser.add_argument("--records", type=int, default=100_000, help="the size of the backlog")
    parser.add_argument("--interval", type=float, help="the --interval of the queries")
    parser.add_argument("--seconds", type=int, default=0, help="count writes instead, this long")
    parser.add_argument("--port", type=int, default=19_392, help="the port of the box's node")
    options = parser.parse_args()
    if options.records < 1 or options.seconds < 0:
        parser.error("--records must be at least 1, and --seconds at least 0")
    print(f"machine: {this_machine()}", flush=True)
    try:
        measures = measure(options)
    except (ClientError, KeyboardInterrupt) as error:
        print(f"bench: {str(error) or 'interrupted'}", file=sys.stderr)
        return 1
    print_table(
        ["what", "median", "min", "max", "runs", "target"], [each.row() for each in measures]
    )
    return 0 if options.seconds or measures[0].samples[0] <= MEMORY_MIB_MAX else 1


if __name__ == "__main__":
    sys.exit(main())
