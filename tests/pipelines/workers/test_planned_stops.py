"""Running jobs stay with their workers when a node stops in order."""

from __future__ import annotations

import threading
from typing import Any

import pytest

from raftlog import Admin
from raftlog.node.broker.sharing import leader
from raftlog.testing import Cluster
from tests.pipelines.workers.workers import working
from tests.waiting import WAIT_S, eventually


def test_a_restart_repeats_no_job_and_holds_up_no_other(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leader, "RESERVE_MS", 3_600_000)  # So only a claim can finish a job.
    runs = []
    may_end = {b"ends in the gap": threading.Event(), b"ends later": threading.Event()}

    def handle(job: Any) -> None:
        runs.append((job.value, job.attempt))
        if job.value in may_end:
            may_end[job.value].wait(WAIT_S)

    with Cluster(1) as cluster, Admin(cluster.bootstrap_servers, timeout_s=30) as admin:
        cluster.create_topic("jobs")
        admin.produce("jobs", list(may_end))
        with working(cluster.bootstrap_servers, "jobs", handle, threads=2):
            eventually(lambda: len(runs) == 2)
            with working(cluster.bootstrap_servers, "jobs", handle, threads=2):
                cluster.stop(1)
                may_end[b"ends in the gap"].set()
                cluster.restart(1)
                admin.produce("jobs", ["new"])
                eventually(lambda: (b"new", 1) in runs)
                may_end[b"ends later"].set()
                cluster.wait_until_consumed("jobs", timeout=WAIT_S)
    assert sorted(runs) == [(b"ends in the gap", 1), (b"ends later", 1), (b"new", 1)]
