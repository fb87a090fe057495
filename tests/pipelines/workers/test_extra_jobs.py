"""A worker fetches several quick jobs at once, but keeps none from the others."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Iterator
from itertools import count
from typing import Any

import pytest

import raftlog
from raftlog import Admin
from raftlog.base.codes import ApiKey
from raftlog.pipelines.workers import extra_jobs, worker
from raftlog.pipelines.workers.extra_jobs import EXTRA_MAX, QUICK_COUNT_MIN, ROUND_S, ExtraJobs
from raftlog.testing import Cluster
from tests.pipelines.workers.workers import QUICK_RETRIES, working
from tests.waiting import WAIT_S, eventually

NUMBERS = count()
JOB_COUNT = 150
ODD_JOB = 90  # A worker has extra jobs behind this one.
# This worker asks for extra jobs in each fetch after its first.
CRASHING = f"""
import os, sys, raftlog
from raftlog.pipelines.workers import extra_jobs, worker
extra_jobs.ExtraJobs.count = extra_jobs.EXTRA_MAX
worker.WAIT_S_MAX = worker.GIVE_BACK_S_MAX = {WAIT_S}
def handle(job):
    if job.offset == {ODD_JOB}:
        os._exit(9)
raftlog.work(sys.argv[2], handle, group=sys.argv[2], bootstrap_servers=sys.argv[1])
"""


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(1) as started:
        yield started


@pytest.fixture
def name(cluster: Cluster) -> str:
    """The name of a new topic with jobs, and of its group."""
    cluster.create_topic(topic := f"jobs-{next(NUMBERS)}")
    with Admin(cluster.bootstrap_servers, timeout_s=30) as admin:
        admin.produce(topic, map(str, range(JOB_COUNT)))
        admin.alter_configs(
            "group", topic, configs={"share.delivery.count.limit": 3, **QUICK_RETRIES}
        )
    return topic


@pytest.fixture
def all_quick(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let all jobs count as quick, also on a busy machine."""
    monkeypatch.setattr(extra_jobs, "ROUND_S", 1000 * WAIT_S)


def test_the_count_follows_the_duration_of_the_jobs() -> None:
    extra = ExtraJobs(threads=2)
    for _ in range(QUICK_COUNT_MIN):
        extra.succeeded(took_s=0)
    assert extra.count == 0
    for _ in range(2 * EXTRA_MAX):
        extra.succeeded(took_s=0)
    assert extra.count == EXTRA_MAX
    extra.succeeded(took_s=ROUND_S / 4)
    assert extra.count == 2 * 3
    extra.succeeded(took_s=ROUND_S)
    extra.succeeded(took_s=0)
    assert extra.count == 0


@pytest.mark.usefixtures("all_quick")
@pytest.mark.parametrize("is_async", [False, True])
def test_quick_jobs_share_fetches_and_keep_their_order(
    cluster: Cluster, name: str, monkeypatch: pytest.MonkeyPatch, is_async: bool
) -> None:
    monkeypatch.setattr(worker, "WAIT_S_MAX", WAIT_S)
    runs = []

    def handle(job: Any) -> None:
        runs.append((job.offset, job.attempt))

    async def handle_in_loop(job: Any) -> None:
        handle(job)

    def fetch_count() -> int:
        return Counter(each.api_key for each in cluster.transcript().exchanges)[ApiKey.SHARE_FETCH]

    before = fetch_count()
    options: dict[str, Any] = {
        "group": name,
        "until_empty": True,
        "bootstrap_servers": cluster.bootstrap_servers,
    }
    if is_async:
        asyncio.run(raftlog.awork(name, handle_in_loop, **options))
    else:
        raftlog.work(name, handle, **options)
    assert runs == [(offset, 1) for offset in range(JOB_COUNT)]
    assert fetch_count() - before < JOB_COUNT / 2


@pytest.mark.usefixtures("all_quick")
def test_the_jobs_behind_a_slow_one_go_to_another_worker(cluster: Cluster, name: str) -> None:
    runs = []
    is_slow, may_end = threading.Event(), threading.Event()

    def handle(job: Any) -> None:
        runs.append((job.offset, job.attempt))
        if job.offset == ODD_JOB:
            is_slow.set()
            may_end.wait()

    with working(cluster.bootstrap_servers, name, handle):
        try:
            assert is_slow.wait(WAIT_S)
            with working(cluster.bootstrap_servers, name, handle):
                eventually(lambda: len(runs) == JOB_COUNT)
        finally:
            may_end.set()
    assert sorted(runs) == [(offset, 1) for offset in range(JOB_COUNT)]


@pytest.mark.usefixtures("all_quick")
def test_no_extra_job_begins_after_a_stop(cluster: Cluster, name: str) -> None:
    runs = []
    stop = threading.Event()

    def handle(job: Any) -> None:
        runs.append((job.offset, job.attempt))
        if job.offset == ODD_JOB:
            stop.set()

    options: dict[str, Any] = {"group": name, "bootstrap_servers": cluster.bootstrap_servers}
    raftlog.work(name, handle, stop=stop, **options)
    assert len(runs) == ODD_JOB + 1
    raftlog.work(name, handle, until_empty=True, **options)
    assert runs == [(offset, 1) for offset in range(JOB_COUNT)]


@pytest.mark.failover
def test_a_job_that_kills_its_workers_takes_no_extra_job_with_it(
    cluster: Cluster, name: str
) -> None:
    for _ in range(3):
        command = [sys.executable, "-c", CRASHING, cluster.bootstrap_servers, name]
        assert subprocess.run(command, check=False, timeout=WAIT_S).returncode == 9
    with working(cluster.bootstrap_servers, name, id):
        cluster.wait_until_consumed(name, timeout=WAIT_S)
    assert [each.value for each in cluster.records(f"dlq.{name}", count=1)] == [b"%d" % ODD_JOB]
