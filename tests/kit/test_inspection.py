"""What a test can see of its cluster without a client, while real clients write and read."""

from __future__ import annotations

import threading
from collections.abc import Callable

import confluent_kafka
import pytest
from confluent_kafka import Consumer, Producer
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource

from raftlog.testing import Cluster


def produce(cluster: Cluster, *values: bytes) -> None:
    producer = Producer({"bootstrap.servers": cluster.bootstrap_servers})
    for value in values:
        producer.produce("orders", value, key=b"anna", headers={"source": b"web"})
    assert producer.flush(30) == 0


def consume(cluster: Cluster, *, count: int) -> None:
    settings = {
        "bootstrap.servers": cluster.bootstrap_servers,
        "group.id": "billing",
        "auto.offset.reset": "earliest",
        "enable.auto.commit": False,
    }
    consumer = Consumer(settings)
    consumer.subscribe(["orders"])
    messages = consumer.consume(count, timeout=60)
    assert [message.error() for message in messages] == [None] * count
    consumer.commit(asynchronous=False)
    consumer.close()


def timeout_of(wait: Callable[[], object]) -> str:
    """Return the message of a wait that times out.

    On a busy machine, a short wait may end before its first look at the cluster.
    """
    for _ in range(100):
        with pytest.raises(TimeoutError) as raised:
            wait()
        if "the cluster did not answer" not in str(raised.value):
            break
    return str(raised.value)


def test_records_have_all_that_was_sent(raftlog_shared_cluster: Cluster) -> None:
    produce(raftlog_shared_cluster, b"one", b"two")
    first, second = raftlog_shared_cluster.records("orders")
    assert (first.key, first.value, first.headers, first.partition, first.offset) == (
        b"anna",
        b"one",
        (("source", b"web"),),
        0,
        0,
    )
    assert (second.value, second.offset) == (b"two", 1)
    assert second.timestamp >= first.timestamp > 1_600_000_000_000


def test_only_committed_transactions_are_visible(raftlog_shared_cluster: Cluster) -> None:
    producer = Producer(
        {"bootstrap.servers": raftlog_shared_cluster.bootstrap_servers, "transactional.id": "shop"}
    )
    producer.init_transactions(30)
    for value, end in (
        (b"aborted", producer.abort_transaction),
        (b"committed", producer.commit_transaction),
    ):
        producer.begin_transaction()
        producer.produce("orders", value)
        producer.flush(30)
        end(30)
    producer.begin_transaction()
    producer.produce("orders", b"open")
    assert producer.flush(30) == 0
    # The marker follows the answer.
    raftlog_shared_cluster.wait_until(lambda: len(raftlog_shared_cluster.records("orders")) == 1)
    assert [record.value for record in raftlog_shared_cluster.records("orders")] == [b"committed"]
    assert [
        record.value for record in raftlog_shared_cluster.records("orders", uncommitted=True)
    ] == [b"aborted", b"committed", b"open"]
    assert "committed" in raftlog_shared_cluster.describe()


def test_a_group_is_followed_until_it_has_consumed_everything(
    raftlog_shared_cluster: Cluster,
) -> None:
    produce(raftlog_shared_cluster, b"one", b"two", b"three")
    consume(raftlog_shared_cluster, count=2)
    assert raftlog_shared_cluster.committed("billing") == {("orders", 0): 2}
    assert raftlog_shared_cluster.lag("billing") == 1
    assert "not consumed: 1 of orders-0" in timeout_of(
        lambda: raftlog_shared_cluster.wait_until_consumed("billing", timeout=0.1)
    )
    consume(raftlog_shared_cluster, count=1)
    raftlog_shared_cluster.wait_until_consumed("billing")
    assert raftlog_shared_cluster.lag("billing") == 0


@pytest.mark.skipif(
    not hasattr(confluent_kafka, "ShareConsumer"),
    reason="this version of confluent-kafka has no share consumer",
)
def test_the_workers_of_a_share_group_are_followed(raftlog_shared_cluster: Cluster) -> None:
    cluster = raftlog_shared_cluster
    admin = AdminClient({"bootstrap.servers": cluster.bootstrap_servers})
    earliest = ConfigEntry(
        "share.auto.offset.reset", "earliest", incremental_operation=AlterConfigOpType.SET
    )
    (done,) = admin.incremental_alter_configs(
        [ConfigResource(ConfigResource.Type.GROUP, "workers", incremental_configs=[earliest])]
    ).values()
    done.result(30)
    produce(cluster, b"one", b"two", b"three")
    settings = {
        "bootstrap.servers": cluster.bootstrap_servers,
        "group.id": "workers",
        "share.acknowledgement.mode": "explicit",
    }
    with confluent_kafka.ShareConsumer(settings) as worker:
        worker.subscribe(["orders"])
        messages = []
        while len(messages) < 3:
            messages += worker.poll(1)
        assert [record.value for record in cluster.records_in_flight("orders")] == [
            b"one",
            b"two",
            b"three",
        ]
        assert cluster.records_in_flight("orders", group="others") == []
        worker.acknowledge(messages[1])
        worker.commit_sync()
        assert [
            record.value for record in cluster.records_in_flight("orders", group="workers")
        ] == [b"one", b"three"]
        assert cluster.lag("workers") == 2
        for message in messages[::2]:
            worker.acknowledge(message)
    cluster.wait_until_consumed("workers")
    assert cluster.records_in_flight("orders") == []


def test_a_test_waits_for_records_that_are_written_later(raftlog_shared_cluster: Cluster) -> None:
    with pytest.raises(TimeoutError, match=r"after 0.1 s, there is no topic 'orders'"):
        raftlog_shared_cluster.records("orders", count=1, timeout=0.1)
    later = threading.Timer(0.1, produce, [raftlog_shared_cluster, b"one", b"two"])
    later.start()
    assert [record.value for record in raftlog_shared_cluster.records("orders", count=2)] == [
        b"one",
        b"two",
    ]
    later.join()
    assert "topic 'orders' has 2 of 3 records" in timeout_of(
        lambda: raftlog_shared_cluster.records("orders", count=3, timeout=0.1)
    )


def test_unknown_names_are_named_with_the_known_ones(raftlog_shared_cluster: Cluster) -> None:
    raftlog_shared_cluster.create_topic("orders")
    with pytest.raises(Exception, match="there is no topic 'ordres'; there are: orders"):
        raftlog_shared_cluster.records("ordres")
    with pytest.raises(Exception, match="there is no group 'billing'; there are none"):
        raftlog_shared_cluster.lag("billing")
    with pytest.raises(ValueError, match="node -1 is not running; these are: 1, 2, 3"):
        raftlog_shared_cluster.kill(raftlog_shared_cluster.leader_of("orders", partition=1))


def test_an_error_in_a_with_block_has_the_last_records_in_a_note() -> None:
    with pytest.raises(AssertionError) as caught, Cluster(1) as cluster:
        produce(cluster, b"one", b"\xff\x00")
        assert len(cluster.records("orders")) == 3
    assert caught.value.__notes__ == [
        "topic orders: 1 partition, the last records:\n"
        "  0@0  anna: one  headers {'source': b'web'}\n"
        "  0@1  anna: b'\\xff\\x00'  headers {'source': b'web'}"
    ]


def test_acknowledged_records_are_seen_on_a_new_leader_at_once() -> None:
    with Cluster() as cluster:
        cluster.create_topic("orders")
        produce(cluster, b"one", b"two")
        cluster.kill(cluster.leader_of("orders"))
        assert [record.value for record in cluster.records("orders")] == [b"one", b"two"]


def test_a_topic_without_a_leader_is_described_as_such() -> None:
    with Cluster() as cluster:
        cluster.create_topic("orders", replicas=1)
        cluster.kill(cluster.leader_of("orders"))
        assert cluster.describe() == "topic orders: orders-0 has no leader"
