"""`Admin`'s methods about transactions, and its diagnosis."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import timedelta

import pytest
from confluent_kafka import KafkaException, Producer

from raftlog.api import Admin
from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.batches import Record, encode_batch
from raftlog.clients.admin.queries.transactions import hanging_among, open_transactions
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, InvalidArgument, NotFound, Refused
from raftlog.clients.connection.session import Session
from raftlog.testing import Cluster

TIMEOUT_S = 60
PRODUCE = 0
UNKNOWN_PRODUCER = 10**9


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(
        1,
        {
            "transaction.partition.verification.enable": False,
            "transaction.state.log.num.partitions": 1,
        },
    ) as started:
        yield started


@pytest.fixture
def admin(cluster: Cluster) -> Iterator[Admin]:
    with Admin(cluster.bootstrap_servers, timeout_s=TIMEOUT_S) as opened:
        yield opened


def begin(cluster: Cluster, name: str) -> Producer:
    """Create a topic, and write to it in a transaction with the same name."""
    cluster.create_topic(name)
    producer = Producer({"bootstrap.servers": cluster.bootstrap_servers, "transactional.id": name})
    producer.init_transactions(TIMEOUT_S)
    producer.list_topics(name, TIMEOUT_S)
    producer.begin_transaction()
    producer.produce(name, b"1")
    assert producer.flush(TIMEOUT_S) == 0
    return producer


def test_an_open_transaction_is_listed_described_and_aborted(
    cluster: Cluster, admin: Admin
) -> None:
    producer = begin(cluster, "pay")
    found = admin.describe_transaction("pay")
    assert (found.state, found.coordinator, found.partitions) == ("ongoing", 1, (("pay", 0),))
    assert [
        (each.transactional_id, each.producer_id)
        for each in admin.list_transactions(states="ongoing")
    ] == [("pay", found.producer_id)]
    assert (
        admin.list_transactions(longer_than_ms="1h")
        == admin.list_transactions(longer_than_ms=timedelta(hours=1))
        == []
    )
    assert [
        (each.producer_id, each.last_sequence, each.transaction_start_offset)
        for each in admin.list_producers(("pay", 0))
    ] == [(found.producer_id, 0, 0)]
    admin.abort_transaction("pay")
    with pytest.raises(KafkaException):
        producer.commit_transaction(TIMEOUT_S)
    cluster.wait_until(lambda: admin.list_producers(("pay", 0))[0].transaction_start_offset is None)
    assert cluster.records("pay") == []
    with pytest.raises(Refused, match="transactional id pay: no transaction is open"):
        admin.abort_transaction("pay")


def test_a_hanging_transaction_is_diagnosed_found_and_aborted(
    cluster: Cluster, admin: Admin
) -> None:
    producer = begin(cluster, "ship")
    batch = encode_batch(
        [Record(0, 1000, None, b"x")],
        producer_id=UNKNOWN_PRODUCER,
        producer_epoch=0,
        base_sequence=0,
        transactional=True,
    )
    topics = [{"name": "ship", "partition_data": [{"index": 0, "records": batch}]}]
    # No real client writes without a coordinator.
    with Brokers(Session(cluster.bootstrap_servers, timeout_s=TIMEOUT_S)) as brokers:
        brokers.ask(
            PRODUCE,
            {"transactional_id": "nobody", "acks": -1, "timeout": 10_000, "topic_data": topics},
            version_max=11,
        )
    (hanging,) = admin.find_hanging_transactions(partitions="ship", older_than_ms=0)
    assert (hanging.partition, hanging.start_offset, hanging.producer_id) == (
        ("ship", 0),
        1,
        UNKNOWN_PRODUCER,
    )

    (finding,) = (each for each in admin.diagnose() if each.check == "transactions")
    assert (finding.level, finding.subjects) == ("problem", ("ship-0",))
    assert "--start-offset 1" in finding.fixes[0].command
    assert str(finding) == f"PROBLEM (transactions): {finding.text}"
    assert "transactions" not in [each.check for each in admin.diagnose(ignore="transactions")]

    with pytest.raises(ClientError, match="belongs to the transactional id ship"):
        admin.abort_hanging_transaction(("ship", 0), start_offset=0)
    admin.abort_hanging_transaction(hanging.partition, start_offset=hanging.start_offset)
    assert admin.find_hanging_transactions() == []
    producer.commit_transaction(TIMEOUT_S)
    assert [record.value for record in cluster.records("ship", count=1)] == [b"1"]


def test_a_transaction_that_has_just_ended_is_not_hanging(cluster: Cluster, admin: Admin) -> None:
    producer = begin(cluster, "count")
    key = TopicPartition("count", 0)
    with Brokers(Session(cluster.bootstrap_servers, timeout_s=TIMEOUT_S)) as brokers:
        (seen,) = open_transactions(brokers, [key])[key]
        producer.commit_transaction(TIMEOUT_S)
        cluster.wait_until(lambda: not admin.describe_transaction("count").partitions)
        assert hanging_among(brokers, [seen]) == []


def test_a_check_that_is_refused_is_skipped(cluster: Cluster, admin: Admin) -> None:
    with cluster.fail("DescribeLogDirs", error="CLUSTER_AUTHORIZATION_FAILED"):
        assert "disk-space" in [each.check for each in admin.diagnose().skipped]


def test_what_is_missing_or_wrong(admin: Admin) -> None:
    for call in (admin.describe_transaction, admin.abort_transaction):
        with pytest.raises(NotFound, match="transactional id missing: "):
            call("missing")
    with pytest.raises(NotFound, match="missing-0: "):
        admin.list_producers(("missing", 0))
    with pytest.raises(InvalidArgument, match="has no unit"):
        admin.find_hanging_transactions(older_than_ms="15")
    with pytest.raises(InvalidArgument, match="'speed' is none of"):
        admin.diagnose(ignore=["speed"])
