"""Real clients react to injected faults as they do to the same faults of a real broker."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator
from typing import Any

import pytest
from confluent_kafka import Consumer, KafkaError, Producer

from raftlog.node.server.node import Node
from raftlog.testing import Cluster

TIMEOUT_S = 60
SETTINGS = {
    # A silent node is replaced soon.
    "broker.heartbeat.interval.ms": 100,
    "broker.session.timeout.ms": 1000,
    # A client of one test must not create its topics again in the next one.
    "auto.create.topics.enable": False,
}


@pytest.fixture(scope="module")
def started() -> Iterator[Cluster]:
    with Cluster(settings=SETTINGS) as cluster:
        yield cluster


@pytest.fixture
def cluster(started: Cluster) -> Iterator[Cluster]:
    started.create_topic("orders")
    started.create_topic("bills")
    yield started
    started.reset()


def producer_for(cluster: Cluster, **settings: Any) -> Producer:
    quick = {
        "linger.ms": 0,
        "retry.backoff.ms": 10,
        "retry.backoff.max.ms": 50,
        "socket.timeout.ms": 1000,
        "request.timeout.ms": 900,
    }
    return Producer({"bootstrap.servers": cluster.bootstrap_servers, **quick, **settings})


def send(producer: Producer, topic: str, value: str) -> int:
    """Return the offset, or raise the error."""
    results: list[Any] = []
    producer.produce(
        topic, value, callback=lambda error, message: results.append(error or message.offset())
    )
    assert producer.flush(TIMEOUT_S) == 0
    if isinstance(results[0], KafkaError):
        raise AssertionError(results[0])
    return int(results[0])


def consumer_for(cluster: Cluster, group: str, **settings: Any) -> Consumer:
    return Consumer(
        {
            "bootstrap.servers": cluster.bootstrap_servers,
            "group.id": group,
            "auto.offset.reset": "earliest",
            "fetch.error.backoff.ms": 10,
            **settings,
        }
    )


def receive(consumer: Consumer, count: int) -> list[str]:
    messages = consumer.consume(count, TIMEOUT_S)
    assert [message.error() for message in messages] == [None] * count
    return [message.value().decode() for message in messages]


def test_an_idempotent_producer_leaves_one_copy_of_each_record(cluster: Cluster) -> None:
    producer = producer_for(cluster, **{"enable.idempotence": True})
    with cluster.fail("Produce", topic="orders", error="NOT_ENOUGH_REPLICAS", times=2) as refused:
        assert send(producer, "bills", "unaffected") == 0
        assert refused.hits == 0
        assert send(producer, "orders", "after two errors") == 0
        assert refused.hits == 2
    with cluster.lose_response("Produce", times=1) as lost:
        assert send(producer, "orders", "after a lost response") == 1
        assert lost.hits == 1
    with cluster.disconnect("Produce", times=1) as closed:
        assert send(producer, "orders", "after a closed connection") == 2
        assert closed.hits == 1
    cluster.delay("Produce", seconds=0.1)  # Ends with the test.
    assert send(producer, "orders", "late") == 3
    consumer = consumer_for(cluster, "copies")
    consumer.subscribe(["orders"])
    with (
        cluster.fail("Fetch", topic="orders", error="NOT_LEADER_OR_FOLLOWER", times=2),
        cluster.fail("JoinGroup", group="other", error=16),
    ):
        assert receive(consumer, 4) == [
            "after two errors",
            "after a lost response",
            "after a closed connection",
            "late",
        ]
    consumer.close()


@pytest.mark.parametrize("protocol", ["classic", "consumer"])
def test_a_consumer_survives_a_rebalance(cluster: Cluster, protocol: str) -> None:
    producer = producer_for(cluster)
    changes: list[str] = []
    settings = {"heartbeat.interval.ms": 100} if protocol == "classic" else {}
    consumer = consumer_for(
        cluster, "billing", **settings, **{"group.protocol": protocol, "enable.auto.commit": False}
    )

    def revoked(consumer: Consumer, partitions: Any) -> None:
        changes.append("revoked")
        consumer.commit(asynchronous=False)

    consumer.subscribe(
        ["orders"],
        on_assign=lambda _, partitions: changes.extend("assigned" for _ in partitions),
        on_revoke=revoked,
    )
    send(producer, "orders", "before")
    assert receive(consumer, 1) == ["before"]
    cluster.rebalance("billing")
    while changes != ["assigned", "revoked", "assigned"]:
        assert consumer.poll(0.05) is None
    send(producer, "orders", "after")
    assert receive(consumer, 1) == ["after"]
    consumer.close()
    with pytest.raises(ValueError, match="group 'billing' has no members"):
        cluster.rebalance("billing")


def test_the_others_go_on_without_a_paused_node(cluster: Cluster) -> None:
    producer = producer_for(cluster)
    assert send(producer, "orders", "before") == 0
    leader = cluster.leader_of("orders")
    with cluster.pause(leader):
        assert send(producer, "orders", "by another leader") == 1
        assert cluster.leader_of("orders") != leader
        cluster.create_topic("more")
    cluster.wait_until(lambda: len(cluster.in_sync_replicas("orders")) == 3)
    assert cluster.running == [1, 2, 3]


def test_a_leader_that_is_cut_off_loses_what_only_it_has(cluster: Cluster) -> None:
    producer = producer_for(cluster)
    hasty = producer_for(cluster, acks=1)
    assert send(producer, "orders", "on all nodes") == 0
    # Now it knows this leader, and writes to it even if another is elected first.
    assert send(hasty, "orders", "copied later") == 1
    cluster.records("orders", count=2)
    leader = cluster.leader_of("orders")
    with cluster.cut_off(leader):
        assert send(hasty, "orders", "on one node") == 2
        cluster.wait_until(lambda: cluster.leader_of("orders") != leader)
    cluster.wait_until(lambda: len(cluster.in_sync_replicas("orders")) == 3)
    assert send(producer, "orders", "after it") == 2
    consumer = consumer_for(cluster, "survivors")
    consumer.subscribe(["orders"])
    assert receive(consumer, 3) == ["on all nodes", "copied later", "after it"]
    consumer.close()


def test_a_node_with_a_broken_disk_stops_and_can_be_restarted(cluster: Cluster) -> None:
    producer = producer_for(cluster)
    assert send(producer, "orders", "before") == 0
    leader = cluster.leader_of("orders")
    with cluster.fill_disk(leader):
        assert send(producer, "orders", "on a full disk") == 1
        cluster.wait_until(lambda: leader not in cluster.running)
    cluster.restart(leader)
    controller = cluster.active_controller()
    with cluster.fail_fsync(controller):
        cluster.create_topic("more")  # The metadata log is flushed with each change.
        cluster.wait_until(lambda: controller not in cluster.running)
    cluster.restart(controller)
    with cluster.kill(leader):
        assert cluster.running == [node_id for node_id in (1, 2, 3) if node_id != leader]
    assert cluster.running == [1, 2, 3]


def test_a_restart_waits_until_the_failed_node_has_ended(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    steps: list[str] = []
    kill, start = Node.kill, Node.start

    async def kill_slowly(node: Node) -> None:
        await asyncio.sleep(0.5)
        await kill(node)
        steps.append("ended")

    async def note_start(node: Node) -> None:
        steps.append("starts")
        await start(node)

    monkeypatch.setattr(Node, "kill", kill_slowly)
    monkeypatch.setattr(Node, "start", note_start)
    producer = producer_for(cluster)
    leader = cluster.leader_of("orders")
    with cluster.fill_disk(leader):
        producer.produce("orders", "on a full disk")
        cluster.wait_until(lambda: leader not in cluster.running)
    cluster.restart(leader)
    assert steps == ["ended", "starts"]
    assert producer.flush(TIMEOUT_S) == 0


def test_mistakes_get_a_clear_error(cluster: Cluster) -> None:
    for arguments, message in {
        ("Prodcue", 19, "topic"): "unknown API 'Prodcue': did you mean Produce?",
        (
            "Produce",
            "NOT_ENOUGH_REPLICA",
            "topic",
        ): "unknown error 'NOT_ENOUGH_REPLICA': did you mean NOT_ENOUGH_REPLICAS?",
        ("Heartbeat", 16, "topic"): "Heartbeat requests can't be selected by topic",
        ("Produce", 19, "topics"): "unknown selection 'topics': did you mean topic?",
    }.items():
        api, error, selection = arguments
        with pytest.raises((TypeError, ValueError)) as raised:
            cluster.fail(api, error=error, **{selection: "orders"})  # type: ignore[arg-type]
        assert str(raised.value) == message
    with pytest.raises(ValueError, match="no node 4: the cluster has 1, 2, 3"):
        cluster.pause(4)


def test_a_killed_controller_fences_nobody_and_logs_no_error(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    stop_tasks = Node._stop_tasks

    async def stop_tasks_late(node: Node) -> None:
        await asyncio.sleep(1)  # On a busy machine, the parts of a killed node end this late.
        await stop_tasks(node)

    with Cluster(nodes=3) as cluster, monkeypatch.context() as patches:
        victim = cluster.active_controller()
        patches.setattr(Node, "_stop_tasks", stop_tasks_late)
        caplog.clear()
        cluster.kill(victim)
        errors = [each for each in caplog.records if each.levelno >= logging.ERROR]
        fencings = [each for each in caplog.messages if each.startswith("fencing broker")]
    assert errors == []
    assert all(f"broker {victim}:" in each for each in fencings)
