"""The installed librdkafka leaves a broker that has vanished, without the help of its timeouts."""

from __future__ import annotations

from contextlib import closing

import pytest
from confluent_kafka import Consumer, Producer, libversion

from raftlog import Admin
from raftlog.clients.connection.errors import Refused
from raftlog.node.server.apis.vanished_brokers import follows_redirects
from raftlog.testing import Cluster
from tests.waiting import WAIT_S, catch_up, eventually

pytestmark = [pytest.mark.failover, pytest.mark.long]

# With this, a client that waits for a timeout fails the test.
PATIENT = {"socket.timeout.ms": 300_000}
PARTITIONS = range(3)


def test_a_producer_and_a_group_continue_and_follow_the_return() -> None:
    release, _ = libversion()
    is_tested = follows_redirects(("librdkafka", release), checks_identity=False)
    assert is_tested, f"brokers do not redirect librdkafka {release}: see this file's docstring"
    settings = {"offsets.topic.num.partitions": 1}
    with (
        Cluster(3, settings) as cluster,
        Admin(cluster.bootstrap_servers, timeout_s=WAIT_S) as admin,
    ):
        admin.create_topic("t", assignment=[[1, 2, 3], [2, 3, 1], [3, 1, 2]])
        catch_up(cluster)
        common = {"bootstrap.servers": cluster.bootstrap_servers, **PATIENT}
        producer = Producer(common | {"enable.idempotence": True, "request.timeout.ms": 300_000})
        consumer = Consumer(common | {"group.id": "g", "auto.offset.reset": "earliest"})

        def pass_through(value: bytes) -> None:
            for partition in PARTITIONS:
                producer.produce("t", value, partition=partition)
            assert producer.flush(WAIT_S) == 0
            read = [consumer.poll(WAIT_S) for _ in PARTITIONS]
            assert {(each.partition(), each.value()) for each in read} == {
                (partition, value) for partition in PARTITIONS
            }
            consumer.commit(asynchronous=False)

        with closing(consumer):
            consumer.subscribe(["t"])
            pass_through(b"before")
            catch_up(cluster)
            victim = cluster.leader_of("__consumer_offsets")
            with cluster.pause(victim):
                pass_through(b"during")

            def leads_again() -> bool:
                admin.elect_leaders("t")
                return cluster.leader_of("t", victim - 1) == victim

            eventually(leads_again, ignoring=Refused)
            pass_through(b"after")
