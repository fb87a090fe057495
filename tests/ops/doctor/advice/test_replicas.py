"""Partitions that lack a leader or replicas, and records that replicas have set aside."""

from __future__ import annotations

import shutil

import pytest

from tests.waiting import eventually

from .stage import Stage
from .table import row

pytestmark = pytest.mark.long

FIVE_TOPICS = [f"topic-{number}" for number in range(5)]


def leave_records_on_a_stopped_broker(stage: Stage) -> None:
    """Broker 3 has the offsets 0 to 4 of `orders`, and is down. Broker 2 has only 0 to 2."""
    stage.start(3, voters=1)
    stage.admin.create_topic("orders", assignment=[[3, 2]], configs={"min.insync.replicas": 1})
    stage.produce("orders", 3)
    stage.cluster.stop(2)
    stage.produce("orders", 2)
    stage.remember()
    stage.cluster.stop(3)
    stage.restart(2)


@row("leaderless")
def test_the_only_complete_replica_is_started(stage: Stage) -> None:
    leave_records_on_a_stopped_broker(stage)
    stage.follow(without=["--unclean"], fill={"FILE": stage.file(3)})


@row("leaderless", "set-aside")
@pytest.mark.parametrize(("without", "count"), [("discard", 5), ("restore", 3)])
def test_an_unclean_election_and_the_records_that_it_sets_aside(
    stage: Stage, without: str, count: int
) -> None:
    leave_records_on_a_stopped_broker(stage)
    stage.follow("no leader", without=["start"], loses=["records orders"])
    assert stage.offsets("orders") == [0, 1, 2]
    stage.restart(3)
    stage.follow("are set aside", without=[f"log {without}"])
    assert len(stage.offsets("orders")) == count
    if without == "discard":
        stage.follow_note("records that were restored")
    assert not list(stage.home(3).glob("data/aside*"))


@row("set-aside")
@pytest.mark.parametrize(
    ("name", "without"),
    [("former-0", ["log discard"]), (f"former-0.{'a' * 32}-stray", [])],
    ids=["unknown topic", "stray"],
)
def test_a_broker_keeps_a_log_that_the_cluster_does_not_use(
    stage: Stage, name: str, without: list[str]
) -> None:
    stage.start()
    stage.topic("orders", 3, "-p", "1")
    stage.cluster.stop(1)
    logs = stage.home(1) / "data"
    copy = shutil.copytree(logs / "orders-0", logs / name)
    (copy / "partition.metadata").write_text("version: 0\ntopic_id: AAAAAAAAAAAAAAAAAAAAEw")
    stage.restart(1)
    stage.follow(without=without)


@row("missing-logs")
def test_the_log_of_a_replica_is_gone(stage: Stage) -> None:
    stage.start(3)
    stage.topic("orders", 3, "-p", "1")
    node = max({1, 2, 3} - {stage.cluster.active_controller()})
    stage.cluster.stop(node)
    shutil.rmtree(stage.home(node) / "data/orders-0")
    stage.restart(node)
    stage.follow(without=["start"])
    eventually(lambda: node in stage.cluster.in_sync_replicas("orders"))


@row("under-replicated")
def test_a_throttle_keeps_a_replica_behind(stage: Stage) -> None:
    stage.start(2, voters=1)
    configs = {"follower.replication.throttled.replicas": "*"}
    stage.admin.create_topic("orders", assignment=[[1, 2]], configs=configs)
    stage.run("configs", "set", "broker", "2", "follower.replication.throttled.rate=1")
    stage.cluster.stop(2)
    for _ in range(6):
        stage.admin.produce("orders", [bytes(range(256)) * 2000])
    stage.restart(2, {"replica.fetch.max.bytes": 1000})
    stage.follow("throttled")


@row("in-sync-minimum")
def test_too_few_replicas_are_in_sync(stage: Stage) -> None:
    stage.start(3, voters=1)
    for topic in FIVE_TOPICS:
        stage.topic(topic, 1, "-p", "1")
    stage.remember()
    for node in (2, 3):
        stage.cluster.stop(node)
        stage.cluster.wait_until(lambda: stage.cluster.newest_image().brokers[node].fenced)  # noqa: B023
    (advice,) = stage.follow()
    stage.produce(FIVE_TOPICS[-1], 1)

    # The advice says how to undo it.
    stage.cluster.restart(2, 3)
    stage.paste(advice.fixes[0][1].split("`")[1])
    assert not any(map(stage.cluster.newest_image().topic_configs, FIVE_TOPICS))


@row("single-replicas")
def test_topics_have_one_replica(stage: Stage) -> None:
    stage.start(3)
    for topic in FIVE_TOPICS:
        stage.topic(topic, 1, "-p", "1", "-r", "1", "--config", "min.insync.replicas=1")
    stage.follow()


@row("internal-topics")
def test_the_offsets_have_one_replica(stage: Stage) -> None:
    stage.start(3, {"auto.replication.factor": 0, "offsets.topic.replication.factor": 1})
    stage.topic("orders")
    stage.commit("billing", "orders", 1)
    stage.follow()
    stage.commit("billing", "orders", 2)


@row("leadership")
def test_a_broker_has_lost_its_leaderships(stage: Stage) -> None:
    stage.start(2, {"auto.leader.rebalance.enable": False}, voters=1)
    stage.topic("orders", 4, "-p", "4")
    stage.restart(2)
    stage.follow()


@row("placement")
def test_a_broker_has_no_replicas(stage: Stage) -> None:
    stage.start(3)
    stage.admin.create_topic("orders", assignment=[[1, 2], [2, 1]] * 5)
    stage.admin.alter_configs("topic", "orders", configs={"min.insync.replicas": 1})
    stage.produce("orders", 20)
    stage.follow()
