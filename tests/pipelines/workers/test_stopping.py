"""A worker stops when it is told."""

from __future__ import annotations

import subprocess
import sys
import threading
from collections.abc import Iterator
from typing import Any

import pytest

import raftlog
from raftlog.clients.records.share_groups.share_sessions import ShareSessions
from raftlog.node.broker.sharing.leader import SharePartitionLeader
from raftlog.pipelines.workers import worker
from raftlog.testing import Cluster
from tests.pipelines.workers.workers import working
from tests.waiting import WAIT_S

LONG_JOB = """
import signal, sys, threading, raftlog
stop = threading.Event()
def handle(job):
    signal.raise_signal(signal.SIGTERM)
    print(job.offset, stop.wait())
_, servers, name = sys.argv
raftlog.work(name, handle, group=name, ordered=name == "log", stop=stop, bootstrap_servers=servers)
"""


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(1) as started:
        yield started


def publish(cluster: Cluster, topic: str) -> None:
    cluster.create_topic(topic)
    with raftlog.Admin(cluster.bootstrap_servers, timeout_s=WAIT_S) as admin:
        admin.produce(topic, ["a", "b"])


@pytest.mark.parametrize("name", ["queue", "log"])
def test_a_long_job_learns_of_sigterm(cluster: Cluster, name: str) -> None:
    publish(cluster, name)
    command = [sys.executable, "-c", LONG_JOB, cluster.bootstrap_servers, name]
    assert subprocess.check_output(command, text=True, timeout=WAIT_S) == "0 True\n"


def test_jobs_that_arrive_after_the_stop_keep_their_attempts(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    receive = ShareSessions.receive
    stop = threading.Event()
    jobs: list[Any] = []

    def stop_at_jobs(self: ShareSessions, wait_s: float) -> Any:
        answer = receive(self, wait_s)
        if answer and any(getattr(item, "acquired_records", ()) for item in answer.items.values()):
            stop.set()
        return answer

    monkeypatch.setattr(ShareSessions, "receive", stop_at_jobs)
    publish(cluster, "late")
    options: Any = {"group": "late", "bootstrap_servers": cluster.bootstrap_servers}
    raftlog.work("late", jobs.append, stop=stop, **options)
    assert not jobs
    raftlog.work("late", jobs.append, until_empty=True, **options)
    assert [(job.value, job.attempt) for job in jobs] == [(b"a", 1), (b"b", 1)]


def test_the_open_fetch_ends(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    wait = SharePartitionLeader.wait
    is_waiting = threading.Event()

    def note_wait(*arguments: Any) -> None:
        wait(*arguments)
        is_waiting.set()

    monkeypatch.setattr(SharePartitionLeader, "wait", note_wait)
    # Neither the fetch nor its connection times out before `working` gives up.
    monkeypatch.setattr(worker, "IDLE_WAIT_S", 2 * WAIT_S)
    cluster.create_topic("idle")
    with working(cluster.bootstrap_servers, "idle", print, timeout_s=2 * WAIT_S):
        assert is_waiting.wait(WAIT_S)
