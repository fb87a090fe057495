"""Prepared topics: copied from a cluster, kept in a file, and restored with the same offsets."""

from __future__ import annotations

import json
import zipfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition

from raftlog.base.errors import NotController, RaftlogError, TopicAlreadyExists
from raftlog.node.controller.controller import Controller
from raftlog.testing import Cluster, Snapshot

TIMEOUT_S = 60


def produce(cluster: Cluster, topic: str, *values: str, **settings: Any) -> None:
    producer = Producer(
        {"bootstrap.servers": cluster.bootstrap_servers, "linger.ms": 50, **settings}
    )
    for value in values:
        producer.produce(
            topic,
            value,
            key="k",
            headers={"source": b"test"},
            timestamp=1_700_000_000_000,
            partition=0,
        )
    assert producer.flush(TIMEOUT_S) == 0


def consumer_of(cluster: Cluster, group: str = "readers") -> Consumer:
    return Consumer(
        {
            "bootstrap.servers": cluster.bootstrap_servers,
            "group.id": group,
            "auto.offset.reset": "earliest",
            "fetch.wait.max.ms": 10,
        }
    )


def records(cluster: Cluster, topic: str, count: int) -> list[tuple[Any, ...]]:
    """Return the records of partition 0, and check that there are no more."""
    consumer = consumer_of(cluster)
    consumer.assign([TopicPartition(topic, 0, 0)])
    found = consumer.consume(count, TIMEOUT_S)
    assert (
        consumer.get_watermark_offsets(TopicPartition(topic, 0), TIMEOUT_S)[1]
        == found[-1].offset() + 1
    )
    consumer.close()
    return [
        (
            message.offset(),
            message.value().decode(),
            message.key(),
            message.headers(),
            message.timestamp()[1],
        )
        for message in found
    ]


@pytest.fixture(scope="module")
def source() -> Iterator[Cluster]:
    """A cluster with `orders`, which has two records, and `audit-a`."""
    with Cluster() as cluster:
        cluster.create_topic(
            "orders", partitions=4, config={"retention.ms": -1, "min.insync.replicas": 2}
        )
        cluster.create_topic("audit-a")
        produce(
            cluster,
            "orders",
            "one",
            "two",
            **{"enable.idempotence": True, "compression.type": "zstd"},
        )
        consumer = consumer_of(cluster, "billing")
        consumer.commit(offsets=[TopicPartition("orders", 0, 1, "half")], asynchronous=False)
        consumer.close()
        yield cluster


@pytest.fixture(scope="module")
def snapshot(source: Cluster) -> Snapshot:
    return source.snapshot()


def test_a_new_controller_does_not_create_the_topics_again(
    snapshot: Snapshot, monkeypatch: pytest.MonkeyPatch
) -> None:
    right = Controller.submit
    is_replaced = False

    async def submit(controller: Controller, decide: Any, **options: Any) -> Any:
        """The first decision takes effect, but the controller is replaced before it answers."""
        nonlocal is_replaced
        reply = await right(controller, decide, **options)
        if not is_replaced:
            is_replaced = True
            raise NotController("leadership was lost")
        return reply

    with Cluster() as cluster:
        monkeypatch.setattr(
            Controller,
            "submit",
            lambda self, decide, at_once=False, by=None: (submit if at_once else right)(
                self, decide, at_once=at_once, by=by
            ),
        )
        cluster.load(snapshot)
        assert is_replaced
        assert cluster.snapshot().content.topics.keys() == {"orders", "audit-a"}


@pytest.mark.parametrize("nodes", [1, 3], ids=["one-node", "three-nodes"])
def test_a_new_cluster_has_the_same_records_and_offsets(
    source: Cluster, snapshot: Snapshot, nodes: int
) -> None:
    with Cluster.restore(snapshot, nodes) as cluster:
        assert records(cluster, "orders", 2) == records(source, "orders", 2)
        consumer = consumer_of(cluster, "billing")
        (committed,) = consumer.committed([TopicPartition("orders", 0)], TIMEOUT_S)
        assert (committed.offset, committed.metadata) == (1, "half")
        consumer.close()
        produce(cluster, "orders", "three", **{"enable.idempotence": True})
        assert [record[:2] for record in records(cluster, "orders", 3)] == [
            (0, "one"),
            (1, "two"),
            (2, "three"),
        ]
        assert cluster.snapshot("orders").content.topics["orders"].configs["retention.ms"] == "-1"


def test_a_restored_cluster_survives_a_crash(snapshot: Snapshot) -> None:
    with Cluster.restore(snapshot) as cluster:
        leader = cluster.leader_of("orders")
        cluster.kill(leader)
        cluster.restart(leader)
        assert [record[:2] for record in records(cluster, "orders", 2)] == [(0, "one"), (1, "two")]


def test_a_running_cluster_can_load_it_again_after_a_reset(snapshot: Snapshot) -> None:
    with Cluster() as cluster:
        for _ in range(2):
            cluster.load(snapshot)
            with pytest.raises(TopicAlreadyExists):
                cluster.load(snapshot)
            produce(cluster, "orders", "three", **{"enable.idempotence": True})
            assert len(records(cluster, "orders", 3)) == 3
            cluster.reset()


def test_topics_are_selected_by_pattern(source: Cluster) -> None:
    produce(source, "audit-a", *"abcde", **{"batch.num.messages": 1})
    found = Snapshot.of(source.bootstrap_servers, topics="audit-*", newest=2)
    with Cluster.restore(found, 1) as cluster:
        assert [record[:2] for record in records(cluster, "audit-a", 2)] == [(3, "d"), (4, "e")]
        assert cluster.leader_of("orders") == -1
    with pytest.raises(
        RaftlogError, match="no topic matches 'payments'; the cluster has audit-a, orders"
    ):
        Snapshot.of(source.bootstrap_servers, topics=["payments"])


def test_a_file_keeps_everything(snapshot: Snapshot, tmp_path: Path) -> None:
    snapshot.save(tmp_path / "orders.snapshot")
    loaded = Snapshot.load(tmp_path / "orders.snapshot")
    assert loaded.content == snapshot.content
    assert loaded.time == snapshot.time


def test_a_bad_file_is_refused(snapshot: Snapshot, tmp_path: Path) -> None:
    path = tmp_path / "orders.snapshot"
    with pytest.raises(RaftlogError, match=r"can't be read: No such file"):
        Snapshot.load(path)
    path.write_bytes(b"no archive")
    with pytest.raises(RaftlogError, match="is damaged, or not a snapshot"):
        Snapshot.load(path)
    snapshot.save(path)
    with zipfile.ZipFile(path) as archive:
        files = {name: archive.read(name) for name in archive.namelist()}
    contents = json.loads(files["snapshot.json"])

    def refused(**changes: bytes | str) -> str:
        with zipfile.ZipFile(path, "w") as archive:
            for name, content in {**files, **changes}.items():
                archive.writestr(name, content)
        with pytest.raises(RaftlogError) as caught:
            Snapshot.load(path)
        return str(caught.value)

    batches = files["orders-0.log"]
    assert "has version 99" in refused(**{"snapshot.json": json.dumps({**contents, "version": 99})})
    assert "CRC" in refused(**{"orders-0.log": batches[:-1] + bytes([batches[-1] ^ 1])})
    assert "does not fit" in refused(**{"orders-0.log": batches[:-1]})
    assert "Topic name is invalid" in refused(
        **{
            "snapshot.json": json.dumps(
                {**contents, "topics": {"../up": contents["topics"]["orders"]}}
            )
        }
    )
