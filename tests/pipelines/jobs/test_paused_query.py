"""The position of a paused or stopped query or sink does not expire."""

from __future__ import annotations

import queue
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from pathlib import Path

import pytest
from raftlog_cli.commands.records.continuous_sql import continuous_task

from raftlog import Admin, ClientError
from raftlog.clients.admin.queries.groups import stable_commits_of
from raftlog.clients.connection.brokers import Brokers
from raftlog.pipelines.job_state.links import Link
from raftlog.pipelines.job_state.reports import JobStatus
from raftlog.pipelines.job_state.status import StatusWriter
from raftlog.pipelines.jobs.query.options import Options
from raftlog.pipelines.jobs.runtime import paused, renewal, runner
from raftlog.pipelines.jobs.runtime.job_file import Job
from raftlog.pipelines.jobs.runtime.work import OnReport, PossibleLoss, Task, WorkReport
from raftlog.testing import Cluster
from tests.in_process import run_here
from tests.pipelines.jobs.deciding import Attempts
from tests.pipelines.jobs.test_own_cluster import in_thread
from tests.waiting import eventually

QUERY = "SELECT n FROM orders"


def test_a_renewed_position_outlasts_the_retention_of_offsets(
    cluster: Cluster, brokers: Brokers, tmp_path: Path
) -> None:
    with Admin(cluster.bootstrap_servers, timeout_s=30) as admin:
        admin.create_topic("orders", partitions=2)
        admin.produce("orders", ['{"n": 1}'])
        run_here("sql", QUERY, "--into", "paid", "--until-end")
        admin.reset_offsets("witness", to=0, partitions="orders")
        before = stable_commits_of(brokers, "sql-paid")
        task = continuous_task(brokers.session, Options(text=QUERY, target="paid"), "json")
        sink = Attempts(cluster.bootstrap_servers, sink="orders", delta=str(tmp_path), group="lake")
        links = sink.run().links
        of_sink = stable_commits_of(brokers, "lake")

        cluster.clock.advance(days=300)
        task.renew_position(())
        sink.task.renew_position(links)
        cluster.clock.advance(days=300)
        assert not stable_commits_of(brokers, "witness")
        assert stable_commits_of(brokers, "sql-paid") == before != {}
        assert stable_commits_of(brokers, "lake") == of_sink != {}


def test_a_failed_renewal_is_shown_and_retried(
    brokers: Brokers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(renewal, "RENEW_DELAY_S", 0.01)
    status = JobStatus(name="q", kind="sql", state="running", host="a", reported_ms=1)
    shown: queue.Queue[JobStatus] = queue.Queue()

    def fail(_links: object) -> None:
        shown.put(turn.completed(status))
        raise ClientError("refused")

    task = Task(brokers.session, open=nullcontext, check=list, renew_position=fail)
    turn = paused.Paused(task, None)
    try:
        turn.recall(brokers, "q")
        assert not shown.get(timeout=30).warnings
        assert renewal.NOT_RENEWED in shown.get(timeout=30).warnings
    finally:
        turn.stop()


@pytest.mark.parametrize("is_partly", [False, True], ids=["at its start", "one topic"])
def test_a_stopped_job_renews_its_groups(
    is_partly: bool, brokers: Brokers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(renewal, "RENEW_DELAY_S", 0.01)
    monkeypatch.setattr(renewal, "RENEW_INTERVAL_S", 0.05)
    links = (Link(source="events", target="table", group="waits"),)
    last = JobStatus(name="waits", kind="sink", state="ended", host="a", reported_ms=1, links=links)
    StatusWriter(brokers).write(last)
    renewed: queue.Queue[Sequence[Link]] = queue.Queue()

    def work(is_stopped: Callable[[], bool], report: OnReport) -> None:
        loss = PossibleLoss("records are gone")
        if not is_partly:
            raise loss
        busy = Link(source="clicks", target="other", group="waits")
        report(WorkReport(links=(*links, busy), problems=(loss.as_problem("events"),)))
        eventually(is_stopped)

    task = Task(
        brokers.session, open=lambda: nullcontext(work), check=list, renew_position=renewed.put
    )
    job = Job("waits", "sink", {}, "/jobs.toml")
    with in_thread(
        lambda is_stopped, log: runner.run_job(job, task, is_stopped=is_stopped, log=log)
    ):
        assert tuple(eventually(lambda: renewed.get(timeout=30))) == links
