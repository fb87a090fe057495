"""`doctor` names a job that never ends, although its queue looks busy."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from unittest.mock import Mock

import pytest

import raftlog
from raftlog.pipelines.workers.handlers import Handlers
from raftlog.pipelines.workers.locks import Job
from raftlog.testing import Cluster
from tests.pipelines.workers.workers import SHORT_LOCKS, working
from tests.waiting import WAIT_S, eventually


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(1, SHORT_LOCKS) as started:
        yield started


@pytest.mark.parametrize("case", ["hangs", "retries", "ordered-retries"])
def test_the_warning_names_the_job_and_ends_with_it(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, case: str
) -> None:
    for module in (
        "pipelines.workers.handlers",
        "pipelines.workers.ordered.worker",
        "ops.doctor.checks.queues",
    ):
        monkeypatch.setattr(f"raftlog.{module}.GROWING_S", 0.5)
    monkeypatch.setattr("raftlog.clients.admin.holdups.STILL_S", 0.5)
    monkeypatch.setattr("raftlog.pipelines.workers.worker.DELAY_LOOK_S", 0.1)
    may_end = threading.Event()

    def handle(job: raftlog.JobRecord) -> None:
        if job.offset == 1 and case == "hangs":
            may_end.wait(WAIT_S)
        elif job.offset == 1 and not may_end.is_set():
            raise raftlog.Retry(after_s=0.5)

    def named() -> list[tuple[object, object]]:
        own = (each for each in admin.diagnose() if f"group {case}" in each.subjects)
        return [(each.figures.get("partition"), each.figures.get("offset")) for each in own]

    cluster.create_topic(case)
    is_ordered = case.startswith("ordered")
    with raftlog.Admin(cluster.bootstrap_servers, timeout_s=WAIT_S) as admin:
        admin.produce(case, [raftlog.Record(each) for each in (b"a", b"b", b"c")])
        if case == "hangs":
            admin.alter_configs("group", case, configs={"share.record.lock.duration.ms": 4000})
        with working(cluster.bootstrap_servers, case, handle, threads=2, ordered=is_ordered):
            try:
                eventually(lambda: named() == [(f"{case}-0", 1)])
            finally:
                may_end.set()
            eventually(lambda: not named())


@pytest.mark.parametrize(
    ("limit_s", "longest_s", "running_s", "is_hung"),
    [
        (1800, 1, 450, True),
        (1800, 1, 200, False),
        (1800, 300, 450, False),
        (1800, None, 450, False),
        (3600, 1, 450, False),
    ],
    ids=["hangs", "short", "usual", "first", "allowed"],
)
def test_which_long_job_seems_hung(
    monkeypatch: pytest.MonkeyPatch,
    limit_s: int,
    longest_s: int | None,
    running_s: int,
    is_hung: bool,
) -> None:
    handlers = Handlers(print, Mock(), threads=1, time_limit_s=limit_s)
    handlers.longest_s = longest_s
    monkeypatch.setattr(handlers, "running_s", lambda job: running_s)
    assert handlers.seems_hung(Job(None, 1)) == is_hung
