"""The time until Chromium shows the console's map of 500 topics and 50 jobs.

The cluster has the reports and the offsets of the jobs, which do not run. All jobs lag, so that the
console checks each position. Each run starts a new console, whose cache is empty.
"""

from __future__ import annotations

import argparse
import os
import shutil
import statistics
import subprocess
import time

import psutil
from playwright.sync_api import Page, sync_playwright

from raftlog import Admin, Record
from raftlog.base.ids import SINK_MARK, SQL_MARK, TopicPartition
from raftlog.clients.admin.queries.groups import commit_offsets
from raftlog.clients.children.processes import raftlog_command
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.session import Session
from raftlog.pipelines.job_state.links import Link
from raftlog.pipelines.job_state.reports import JobStatus
from raftlog.pipelines.job_state.status import StatusWriter
from raftlog.testing import Cluster

TABLES = [f"shop.public.t{number}" for number in range(200)]
EVENTS = [f"events{number}" for number in range(252)]
QUERIES = [Link(name, f"{name}-sums", f"sql-{name}-sums") for name in EVENTS[:48]]
JOBS = [
    ("shop", "capture", [Link(name.removeprefix("shop."), name) for name in TABLES]),
    ("lake", "sink", [Link(name, f"/lake/{name}", f"sink-{name}") for name in TABLES]),
    *((link.target, "sql", [link]) for link in QUERIES),
]


def fill(admin: Admin, brokers: Brokers) -> None:
    admin.create_topics([*TABLES, *EVENTS, *(link.target for link in QUERIES)], partitions=1)
    for _, kind, links in JOBS[1:]:
        for link in links:
            admin.produce(link.source, [Record(value=b"{}")] * 10)
            mark = SINK_MARK if kind == "sink" else SQL_MARK
            commit_offsets(brokers, link.group or "", {TopicPartition(link.source, 0): 5}, mark)


def report(brokers: Brokers) -> None:
    for name, kind, links in JOBS:
        status = JobStatus(
            name=name,
            kind=kind,
            state="running",
            host="a",
            reported_ms=1,
            lag_records=5,
            links=tuple(links),
        )
        StatusWriter(brokers).write(status)


def measure(page: Page, servers: str, port: int) -> tuple[float, float, float]:
    """Time the first visit, the console's CPU for it, and the second visit."""

    def visit_s() -> float:
        started_s = time.monotonic()
        page.goto(f"http://localhost:{port}/pipeline")
        page.wait_for_selector("#arrows path", state="attached")
        return time.monotonic() - started_s

    command = raftlog_command("console", "-b", servers, "--port", str(port), "--no-open")
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as console:
        try:
            assert console.stdout is not None
            console.stdout.readline()
            page.goto(f"http://localhost:{port}/create-topic")  # It asks for nothing of the map.
            process = psutil.Process(console.pid)
            before_s = sum(process.cpu_times()[:2])
            first_s = visit_s()
            cpu_s = sum(process.cpu_times()[:2]) - before_s
            assert page.locator(".is-job").count() == len(JOBS)
            return first_s, cpu_s, visit_s()
        finally:
            console.terminate()


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/bench map", description=__doc__)
    parser.add_argument("--runs", type=int, default=5)
    parser.add_argument("--port", type=int, default=19092, help="The console gets this plus 10.")
    options = parser.parse_args()
    runs = []
    with (
        Cluster(1, port=options.port) as cluster,
        Admin(cluster.bootstrap_servers, timeout_s=120) as admin,
        Brokers(Session(cluster.bootstrap_servers, timeout_s=120)) as brokers,
        sync_playwright() as playwright,
    ):
        fill(admin, brokers)
        chromium = os.environ.get("CHROMIUM") or shutil.which("chromium")
        page = playwright.chromium.launch(
            executable_path=chromium, args=["--disable-gpu"]
        ).new_page()
        for _ in range(options.runs):
            report(brokers)
            runs.append(measure(page, cluster.bootstrap_servers, options.port + 10))
    names = ("first visit", "the console's CPU time for it", "second visit")
    for name, seconds in zip(names, zip(*runs, strict=True), strict=True):
        print(f"{name}: {statistics.median(seconds):.2f} s, at best {min(seconds):.2f} s")


if __name__ == "__main__":
    main()
