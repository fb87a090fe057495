"""Only a job commits in its group."""

from __future__ import annotations

import time
from collections.abc import Iterator
from dataclasses import replace
from functools import partial

import pytest

import raftlog
from raftlog import Admin, Refused
from raftlog.base.ids import SINK_MARK, SQL_MARK, TopicPartition
from raftlog.clients.admin.queries.groups import commit_offsets, commits_of
from raftlog.clients.connection.brokers import Brokers
from raftlog.ops.console.pages.group import carry_out
from raftlog.pipelines.job_state.links import Link
from raftlog.pipelines.job_state.reports import JobStatus
from raftlog.pipelines.job_state.status import StatusWriter, job_topic
from raftlog.testing import Cluster
from tests.in_process import run_here

ORDERS = TopicPartition("orders", 0)


@pytest.fixture(scope="module")
def admin(cluster: Cluster) -> Iterator[Admin]:
    with Admin(cluster.bootstrap_servers, timeout_s=30) as opened:
        for topic in ("orders", "paid", "live"):
            opened.create_topic(topic, partitions=1)
        opened.produce("orders", ["1", "2"])
        yield opened


@pytest.mark.parametrize(("group", "mark"), [("sql-paid", SQL_MARK), ("lake", SINK_MARK)])
def test_others_cannot_commit(admin: Admin, brokers: Brokers, group: str, mark: str) -> None:
    commit_offsets(brokers, group, {ORDERS: 1}, mark)
    before = commits_of(brokers, group)
    work = partial(raftlog.work, "orders", print, group=group, until_empty=True)
    for change in (
        partial(admin.reset_offsets, group, to=0),
        partial(admin.reset_offsets, group, to=0, partitions="paid", dry_run=True),
        partial(carry_out, brokers, group, {ORDERS: 0}),
        work,
        partial(work, ordered=True),
    ):
        with pytest.raises(Refused, match=f"position.*raftlog groups delete {group}") as refusal:
            change()
        text = str(refusal.value)
        assert ("gets the rows twice" in text) == ("topics delete" in text)
    assert "another group" in run_here("consume", "orders", "--group", group, status=1)[1]
    run_here("consume", "orders", "--share-group", group, status=1)
    assert commits_of(brokers, group) == before
    run_here("groups", "delete", group, "--yes")
    assert admin.reset_offsets(group, to=0, partitions="orders").changes


@pytest.mark.parametrize(("group", "mark"), [("sql-orders", ""), ("sql-gone", SQL_MARK)])
def test_a_group_that_no_job_needs_can_be_changed(
    admin: Admin, brokers: Brokers, group: str, mark: str
) -> None:
    commit_offsets(brokers, group, {ORDERS: 1}, mark)
    admin.reset_offsets(group, to=0)
    assert commits_of(brokers, group)[ORDERS].offset == 0


def test_a_position_is_deleted_only_after_its_query_ends(admin: Admin, brokers: Brokers) -> None:
    commit_offsets(brokers, "sql-live", {ORDERS: 1}, SQL_MARK)
    links = (Link("orders", "live", "sql-live"),)
    now_ms = int(time.time() * 1000)
    status = JobStatus(
        name="q", kind="sql", state="running", host="a", reported_ms=now_ms, links=links
    )
    StatusWriter(brokers).write(status)
    with pytest.raises(Refused, match="job q still needs"):
        admin.delete_group("sql-live")
    run_here("groups", "delete", "sql-live", "--yes", status=1)
    with pytest.raises(Refused, match="position of a query"):
        admin.delete_offsets("sql-live", partitions="orders")
    assert "instance" in run_here("consume", "orders", "--group", job_topic("q"), status=1)[1]

    StatusWriter(brokers).write(replace(status, state="ended"))
    admin.delete_group("sql-live")
    assert not commits_of(brokers, "sql-live")
