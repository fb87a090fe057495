"""`cluster history`: the events of the metadata log, through any broker and for any user."""

from __future__ import annotations

import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import mock

import pytest

from raftlog import Admin, InvalidArgument, Refused
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.frames import MalformedFrame
from raftlog.clients.admin.event_text import sentence_of
from raftlog.clients.admin.queries import history as queries
from raftlog.node.controller import history as controller_history
from raftlog.node.quorum import own_snapshots
from raftlog.node.server.dispatch.router import Router
from raftlog.testing import Cluster
from tests.in_process import run_here
from tests.waiting import WAIT_S, catch_up, eventually

pytestmark = pytest.mark.failover

OPEN_ACLS = {
    "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    "allow.everyone.if.no.acl.found": True,
}


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with Cluster(1, OPEN_ACLS) as started:
        yield started


@pytest.fixture
def admin(cluster: Cluster) -> Iterator[Admin]:
    with Admin(cluster.bootstrap_servers, timeout_s=WAIT_S) as opened:
        yield opened


def story(admin: Admin, *topics: str, **options) -> list[str]:
    return [sentence_of(event) for event in admin.cluster_history(topics, **options)]


def test_every_node_tells_who_took_over_and_why() -> None:
    with Cluster(3) as cluster, Admin(cluster.bootstrap_servers, timeout_s=WAIT_S) as admin:
        old = cluster.active_controller()
        new = old % 3 + 1
        admin.create_topic("t", assignment=[[old, new]])
        with cluster.kill(old):
            eventually(lambda: cluster.leader_of("t", 0) == new)
        eventually(lambda: f"node {old} has restarted" in story(admin))
        told = story(admin)
        assert told[0] == "the history begins with the cluster's first entry"
        created = told.index("topic t is created")
        fenced = next(
            index
            for index in range(created, len(told))
            if told[index].startswith(f"node {old} is fenced: ")
        )
        assert any(line.endswith(f"node {old} is the active controller") for line in told[:created])
        assert any(line.startswith("term ") for line in told[created:fenced])
        assert told[fenced + 1] == (
            f"t-0: leader {old} -> {new}, epoch 1, ISR {new} (node {old} is fenced)"
        )
        assert told[fenced + 1] in story(admin, "t*", node=new)
        assert told[fenced + 1] not in story(admin, node=new % 3 + 1)

        catch_up(cluster)
        for address in cluster.bootstrap_servers.split(","):
            with Admin(address, timeout_s=WAIT_S) as other:
                assert story(other)[: len(told)] == told

        survivor = cluster.bootstrap_servers.split(",")[0]
        with cluster.kill(2), cluster.kill(3):

            def warns() -> bool:
                output, warning = run_here("cluster", "history", "-b", survivor)
                return told[fenced + 1] in output and "no active controller" in warning

            eventually(warns)
            _, warning = run_here("cluster", "describe", "-b", survivor)
            assert "may be out of date: no quorum" in warning


def test_the_history_can_be_followed_and_cut_by_time(cluster: Cluster, admin: Admin) -> None:
    admin.create_topic("first")
    events = admin.cluster_history("second", follow=True)
    assert next(events).kind == "begin"
    with ThreadPoolExecutor(1) as thread:
        followed = thread.submit(next, events)
        admin.create_topic("second")
        created = followed.result(WAIT_S)
    assert (created.kind, created.topic) == ("topic-created", "second")

    assert "topic second is created" in story(admin, since=created.time_ms)
    assert "topic second is created" not in story(admin, until=created.time_ms, follow=True)
    assert story(admin, since=created.time_ms + 1) == []
    with pytest.raises(InvalidArgument, match="before the start"):
        story(admin, since="now", until="-1h")
    _, warning = run_here("cluster", "history", "scond", "-b", cluster.bootstrap_servers)
    assert "matches 'scond' (did you mean 'second'?)" in warning
    output, _ = run_here("cluster", "history", "second", "--json", "-b", cluster.bootstrap_servers)
    assert [json.loads(line)["kind"] for line in output.splitlines()] == [
        "begin",
        "topic-created",
        "partition-created",
    ]


def test_a_user_sees_no_secret_and_only_what_the_rights_allow(admin: Admin) -> None:
    for topic in ("open", "hidden", "gone"):
        admin.create_topic(topic)
        admin.alter_configs("topic", topic, configs={"retention.ms": 123456789})
    admin.delete_topic("gone")
    admin.set_password("anna", password="swordfish")
    everything = repr(list(admin.cluster_history()))
    assert all(word in everything for word in ("hidden", "gone", "anna", "retention.ms"))
    assert "swordfish" not in everything

    admin.create_acls("other", operations="all", topics=["hidden", "gone"])
    admin.create_acls("ANONYMOUS", operations="describe", topics="open")
    admin.create_acls("other", operations="all", cluster=True)
    visible = [("begin", None), ("topic-created", "open"), ("partition-created", "open")]
    eventually(lambda: [(each.kind, each.topic) for each in admin.cluster_history()] == visible)


def test_the_history_says_where_it_begins_after_a_snapshot(tmp_path: Path) -> None:
    settings = {"metadata.log.max.record.bytes.between.snapshots": 4096}
    with (
        Cluster(1, settings, directory=str(tmp_path)) as cluster,
        Admin(cluster.bootstrap_servers, timeout_s=WAIT_S) as admin,
        mock.patch.object(controller_history, "PAGE_BYTES", 1),
        mock.patch.object(controller_history, "IMAGES_KEPT_MAX", 1),
    ):
        admin.create_topic("old")
        for number in range(120):
            admin.alter_configs("topic", "old", configs={"retention.ms": 10**9 + number})
        admin.add_partitions("old", total=2)
        told = story(admin)
    assert told[0] == "the history begins here: a snapshot has replaced the older entries"
    assert {line.partition(" from ")[0] for line in told[1:-1]} == {
        "topic old: retention.ms changed"
    }
    assert told[-1] == "old-1: created, leader 1, ISR 1"

    (directory,) = tmp_path.glob("**/__cluster_metadata-0")
    output, _ = run_here("log", "dump", str(directory))
    dumped = [line.split(" ", 4)[4] for line in output.splitlines() if line.startswith("  = ")]
    assert dumped[0] == told[0]
    assert any(line.startswith(f"{told[-1]}, by user ") for line in dumped)


def test_a_cut_of_the_log_leaves_the_latest_history(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(own_snapshots, "EARLY_BYTES_MIN", 1000)
    settings = {"metadata.log.max.record.bytes.between.snapshots": 4096}
    with (
        Cluster(1, settings) as cluster,
        Admin(cluster.bootstrap_servers, timeout_s=WAIT_S) as admin,
    ):
        admin.create_topic("t")
        for number in range(100):
            admin.alter_configs("topic", "t", configs={"retention.ms": 10**9 + number})
            begin, *changes = admin.cluster_history()
            assert len(changes) > 5
    assert begin.offset > 0


def test_a_cluster_without_a_history_says_so() -> None:
    dispatch = Router.dispatch

    def like_kafka(router, context, body, **options):
        if context.api_key == ApiKey.RAFTLOG_READ_HISTORY:
            raise MalformedFrame("not supported")
        return dispatch(router, context, body, **options)

    with (
        mock.patch.object(Router, "dispatch", like_kafka),
        Cluster(1) as kafka,
        Admin(kafka.bootstrap_servers, timeout_s=WAIT_S) as admin,
    ):
        with pytest.raises(Refused, match=r"runs Apache Kafka"):
            story(admin)
        with (
            mock.patch.object(queries, "is_raftlog", return_value=False),
            pytest.raises(Refused, match="can't tell its history: only raftlog"),
        ):
            story(admin)


def test_another_broker_answers_in_place_of_one_of_kafka() -> None:
    dispatch = Router.dispatch

    def dispatch_by_node(router, context, body, **options):
        if context.api_key == ApiKey.RAFTLOG_READ_HISTORY and router._identity[1] == 1:
            raise MalformedFrame("not supported")
        return dispatch(router, context, body, **options)

    with mock.patch.object(Router, "dispatch", dispatch_by_node), Cluster(2) as cluster:
        kafka, _ = cluster.bootstrap_servers.split(",")
        with Admin(kafka, timeout_s=WAIT_S) as admin:
            assert "node 2 has registered as a broker" in story(admin)
