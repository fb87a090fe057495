"""Consumer groups that lag or lose records, and transactions that stay open."""

from __future__ import annotations

from contextlib import closing

import pytest
from confluent_kafka import Consumer, Producer

from raftlog import Record
from raftlog.base.codes import ApiKey
from raftlog.base.protocol import batches
from raftlog.base.system.clocks import wall_ms
from raftlog.base.text.display import iso_time
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.session import Session
from raftlog.ops.doctor import gathering, reading
from raftlog.ops.doctor.checks import clients
from tests.arrivals import forget_arrivals
from tests.odd_batches import REFUSED
from tests.waiting import WAIT_S, eventually

from .stage import Stage
from .table import row

pytestmark = pytest.mark.long

DAY_S = 86_400
STOPPED_FIXES = ("reset-offsets", "delete-offsets", "groups delete ")


def consumer_of(stage: Stage, topic: str) -> Consumer:
    """Return a member of the group `billing` that has committed the first record."""
    settings = {"group.id": "billing", "auto.offset.reset": "earliest", "enable.auto.commit": False}
    consumer = Consumer({"bootstrap.servers": stage.cluster.bootstrap_servers, **settings})
    stage.exits.enter_context(closing(consumer))
    consumer.subscribe([topic])
    consumer.commit(consumer.consume(1, WAIT_S)[0], asynchronous=False)
    return consumer


def catch_up(consumer: Consumer, count: int) -> None:
    consumer.commit(consumer.consume(count, WAIT_S)[-1], asynchronous=False)


@row("lost-records")
@pytest.mark.parametrize("chosen", STOPPED_FIXES)
def test_a_stopped_group_has_lost_records(stage: Stage, chosen: str) -> None:
    stage.start()
    for topic in ("orders", "refunds"):
        stage.topic(topic, 10, "-p", "1", "--config", "retention.ms=7d")
        stage.commit("nightly", topic, 2)
    stage.admin.delete_records("orders", before_offset=3)
    stage.follow(without=set(STOPPED_FIXES) - {chosen}, loses=["offsets nightly"])
    if chosen == "reset-offsets":
        assert stage.cluster.committed("nightly") == {("orders", 0): 3, ("refunds", 0): 2}


@row("lost-records")
@pytest.mark.parametrize("age_days", [6.5, 30], ids=["soon", "overdue"])
@pytest.mark.soak_except("overdue")
def test_retention_will_soon_delete_unread_records(stage: Stage, age_days: float) -> None:
    stage.start()
    for topic in ("orders", "refunds"):
        stage.run("topics", "create", topic, "-p", "1")
        stage.produce(topic, 5, age_s=age_days * DAY_S)
        stage.run("topics", "alter", topic, "--config", "retention.ms=7d")
        stage.commit("nightly", topic, 1)
    stage.follow(without=["groups delete"])


@row("lost-records")
def test_a_size_limit_will_soon_delete_unread_records(stage: Stage) -> None:
    stage.start()
    limits = {"retention.bytes": 2_200_000, "segment.bytes": 1 << 20}
    stage.admin.create_topic("orders", partitions=1, configs=limits)
    stage.admin.produce("orders", [bytes(100_000)] * 20, compression="none")
    stage.commit("nightly", "orders", 0)
    stage.follow(without=["groups delete"])


@row("beyond-end")
@pytest.mark.parametrize("without", ["--to-current", "--to-timestamp"])
def test_a_group_is_beyond_the_end(stage: Stage, without: str) -> None:
    stage.start()
    stage.topic("orders", 3, "-p", "1", age_s=60)
    loss_ms = wall_ms() - 30_000
    stage.commit("billing", "orders", 9)
    if without == "--to-current":
        stage.produce("orders", 2)
    stage.follow(without=[without], fill={"TIME": iso_time(loss_ms)}, loses=["offsets billing"])
    assert stage.cluster.committed("billing") == {("orders", 0): 3}


@row("lag")
def test_a_group_is_slow_but_not_the_reader_of_a_fresh_back_fill(stage: Stage) -> None:
    stage.start()
    stage.run("topics", "create", "flights", "-p", "1")
    stage.admin.produce("flights", [Record("a", timestamp_ms=1_357_034_400_000)] * 10)
    consumer = consumer_of(stage, "flights")
    stage.commit("stopped", "flights", 0)
    assert stage.run("doctor").strip() == "nothing is wrong"

    forget_arrivals(stage.cluster)
    stage.follow(then=lambda: catch_up(consumer, 9), loses=["offsets billing"])


@row("rebalances")
def test_a_group_keeps_rebalancing(stage: Stage) -> None:
    for module in (clients, reading):
        stage.patch.setattr(module, "REBALANCING_MS_MIN", 0)
    stage.start(1, {"group.initial.rebalance.delay.ms": 0})
    stage.topic("orders", 10, "-p", "1", age_s=600)
    stage.commit("billing", "orders", 1)
    servers = {"bootstrap.servers": stage.cluster.bootstrap_servers}
    for _ in range(clients.REBALANCES_MIN + 1):
        consumer = Consumer(servers | {"group.id": "billing", "enable.auto.commit": False})
        consumer.subscribe(["orders"])
        consumer.consume(1, WAIT_S)
        if _ < clients.REBALANCES_MIN:
            consumer.close()
    with closing(consumer):
        stage.follow(then=lambda: catch_up(consumer, 8), loses=["offsets billing"])


def send_batch(stage: Stage, batch: bytes, transactional_id: str | None = None) -> None:
    topics = [{"name": "orders", "partition_data": [{"index": 0, "records": batch}]}]
    request = {"transactional_id": transactional_id, "acks": -1, "timeout": 10_000}
    with Brokers(Session(stage.cluster.bootstrap_servers, timeout_s=WAIT_S)) as brokers:
        answer = brokers.ask(ApiKey.PRODUCE, request | {"topic_data": topics}, version_max=11)
    assert not answer.responses[0].partition_responses[0].error_code


@row("bad-batches")
def test_a_group_stands_at_a_malformed_batch(stage: Stage) -> None:
    stage.start(1, {"log.validate.all.batches": False})
    stage.topic("orders", 2, "-p", "1")
    send_batch(stage, REFUSED["value length"])
    stage.produce("orders", 1)
    stage.commit("billing", "orders", 2)
    stage.patch.setattr(stage.cluster, "records", lambda _: [])  # The kit can't read it either.
    stage.follow(loses=["offsets billing"])
    assert '"n"' in stage.run("consume", "orders", "--group", "billing", "--count", "1")


def begin_transaction(stage: Stage) -> Producer:
    settings = {"transactional.id": "shop", "transaction.timeout.ms": 900_000}
    producer = Producer({"bootstrap.servers": stage.cluster.bootstrap_servers, **settings})
    producer.init_transactions(WAIT_S)
    producer.begin_transaction()
    producer.produce("orders", b'{"n": 9}', partition=0)
    producer.flush(WAIT_S)
    return producer


@row("transactions")
def test_a_transaction_stays_open(stage: Stage) -> None:
    for module in (clients, gathering):
        stage.patch.setattr(module, "OPEN_MS_MAX", 0)
    stage.start()
    stage.topic("orders", 2, "-p", "1")
    begin_transaction(stage)
    stage.produce("orders", 1)
    stage.follow()
    eventually(lambda: stage.offsets("orders") == [0, 1, 3])


@row("transactions")
def test_transactions_hang(stage: Stage) -> None:
    stage.start(1, {"transaction.partition.verification.enable": False})
    stage.run("topics", "create", "orders", "-p", "1")
    begin_transaction(stage).commit_transaction(WAIT_S)
    for producer_id in (777, 778):  # No real client writes without a coordinator.
        producer = {"producer_id": producer_id, "producer_epoch": 0, "base_sequence": 0}
        record = batches.Record(0, 1000, None, b"x")
        send_batch(stage, batches.encode_batch([record], transactional=True, **producer), "nobody")
    stage.produce("orders", 1)
    stage.follow()
    eventually(lambda: len(stage.offsets("orders")) == 2)
