"""Instances of a job in threads, with work that the test controls."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext

import pytest

from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError
from raftlog.pipelines.job_state.reports import JobStatus
from raftlog.pipelines.job_state.status import read_status
from raftlog.pipelines.jobs.runtime import health, runner
from raftlog.pipelines.jobs.runtime.job_file import Job
from raftlog.pipelines.jobs.runtime.rights import reporting_problems
from raftlog.pipelines.jobs.runtime.work import (
    Obstacle,
    OnReport,
    PossibleLoss,
    Task,
    Work,
    WorkReport,
)
from raftlog.testing import Cluster
from tests.waiting import eventually

pytestmark = pytest.mark.failover


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runner, "CHANGE_INTERVAL_S", 0)
    monkeypatch.setattr("raftlog.pipelines.jobs.runtime.retries.PAUSE_MS_FIRST", 20)
    monkeypatch.setattr(runner, "POLL_S", 0.05)


@contextmanager
def instance(
    brokers: Brokers, name: str, work: Work, *, is_orphan: bool = False
) -> Iterator[list[str]]:
    """Run a job, and yield its log."""
    stop = threading.Event()
    log: list[str] = []
    job = Job(name, "sink", {"registry": ["http://user:hunter2@host"]})
    task = Task(brokers.session, open=lambda: nullcontext(work), check=list)
    thread = threading.Thread(
        target=lambda: runner.run_job(
            job, task, is_stopped=stop.is_set, log=log.append, is_orphan=lambda: is_orphan
        )
    )
    thread.start()
    try:
        yield log
    finally:
        stop.set()
        thread.join()


def idle(is_stopped: Callable[[], bool], report: OnReport) -> None:
    while not is_stopped():
        report(WorkReport(lag_records=0, lag_s=0))
        time.sleep(0.02)


def in_state(brokers: Brokers, name: str, state: str) -> JobStatus:
    return eventually(lambda: (found := read_status(brokers, name)).state == state and found, state)


def test_failures_are_retried_and_reported_without_secrets(brokers: Brokers) -> None:
    errors = [ClientError("hunter2 is wrong")]

    def work(is_stopped: Callable[[], bool], report: OnReport) -> None:
        for error in errors:
            raise error
        idle(is_stopped, report)

    with instance(brokers, "failing", work):
        assert in_state(brokers, "failing", "retrying").last_error == "*** is wrong"
        errors.clear()
        assert in_state(brokers, "failing", "running").lag_records == 0
    assert read_status(brokers, "failing").state == "ended"


def test_work_that_can_lose_nothing_is_retried(brokers: Brokers) -> None:
    def blocked(is_stopped: Callable[[], bool], report: OnReport) -> None:
        raise Obstacle("too little memory")

    with instance(brokers, "blocked", blocked):
        assert in_state(brokers, "blocked", "retrying").last_error == "too little memory"


def test_a_standby_waits_at_a_loss_and_takes_over_at_the_end(brokers: Brokers) -> None:
    attempts = []

    def losing(is_stopped: Callable[[], bool], report: OnReport) -> None:
        attempts.append(1)
        raise PossibleLoss("a gap")

    first = instance(brokers, "losing", losing)
    first.__enter__()
    try:
        assert in_state(brokers, "losing", "stopped").last_error == "a gap"
        with instance(brokers, "losing", idle) as log:
            assert eventually(lambda: log) == ["standby: another instance is active"]
            assert read_status(brokers, "losing").state == "stopped"
            first.__exit__(None, None, None)
            in_state(brokers, "losing", "running")
    finally:
        first.__exit__(None, None, None)
    assert attempts == [1]


def test_the_job_of_a_killed_runner_is_dead(brokers: Brokers) -> None:
    with instance(brokers, "orphan", idle, is_orphan=True):
        in_state(brokers, "orphan", "running")
    assert read_status(brokers, "orphan").state == "dead"


def test_work_that_hangs_is_stuck(brokers: Brokers, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(health, "STUCK_AFTER_S", 0.2)
    released = threading.Event()

    def hanging(is_stopped: Callable[[], bool], report: OnReport) -> None:
        report(WorkReport(lag_records=0))
        released.wait()

    with instance(brokers, "hanging", hanging):
        try:
            in_state(brokers, "hanging", "stuck")
        finally:
            released.set()


@pytest.mark.parametrize(
    ("api", "error", "line"),
    [
        ("CreateTopics", "TOPIC_AUTHORIZATION_FAILED", "continuing without a report"),
        ("Produce", "TOPIC_AUTHORIZATION_FAILED", "continuing without a report"),
        ("JoinGroup", "GROUP_AUTHORIZATION_FAILED", "active without its group"),
    ],
)
def test_a_job_without_rights_keeps_working(
    cluster: Cluster, brokers: Brokers, api: str, error: str, line: str
) -> None:
    assert reporting_problems(brokers, api) == []
    with cluster.fail(api, error=error), instance(brokers, api, idle) as log:
        eventually(lambda: "running" in log and any(line in each for each in log), line)
