"""The position of a paused query or sink does not expire."""

from __future__ import annotations

import queue
from contextlib import nullcontext
from pathlib import Path

import pytest
from raftlog_cli.commands.records.continuous_sql import continuous_task

from raftlog import Admin, ClientError
from raftlog.admin.queries.groups import stable_commits_of
from raftlog.client.brokers import Brokers
from raftlog.jobs.query.options import Options
from raftlog.jobs.runtime import paused
from raftlog.jobs.runtime.work import Task
from raftlog.pipeline.reports import JobStatus
from raftlog.testing import Cluster
from tests.in_process import run_here
from tests.jobs.deciding import Attempts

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
    monkeypatch.setattr(paused, "RENEW_DELAY_S", 0.01)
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
        assert paused.NOT_RENEWED in shown.get(timeout=30).warnings
    finally:
        turn.stop()
