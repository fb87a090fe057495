"""With --into, or into another kind of cluster, records arrive once and at new offsets."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator

import pytest
from confluent_kafka import Producer

from raftlog import Admin
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.session import Session
from raftlog.pipelines.jobs.mirror import targets, transactions
from raftlog.pipelines.jobs.mirror.mirror import Mirror
from raftlog.pipelines.jobs.mirror.options import MirrorOptions
from raftlog.pipelines.jobs.mirror.positions import positions_topic
from raftlog.pipelines.jobs.mirror.source import cluster_id_of, describe_topics
from raftlog.pipelines.jobs.runtime import writer
from raftlog.pipelines.jobs.runtime.work import Fenced, PossibleLoss
from raftlog.testing import Cluster
from tests.in_process import run_here
from tests.kafka_node import running_kafka
from tests.pipelines.jobs.mirror.mirror_helpers import (
    Pair,
    create,
    delete_records,
    read,
    send,
    transact,
    transactional,
)
from tests.waiting import PATIENT, WAIT_S, catch_up, eventually

pytestmark = pytest.mark.failover


@pytest.fixture(scope="module")
def target() -> Iterator[Cluster]:
    with Cluster(1, PATIENT) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def pair(target: Cluster) -> Iterator[Pair]:
    with Cluster(1, PATIENT) as source:
        yield Pair(source.bootstrap_servers, target.bootstrap_servers)


@pytest.fixture
def foreign(monkeypatch) -> None:
    """Let the mirror take its target for another kind of cluster."""
    monkeypatch.setattr(targets, "is_raftlog", lambda brokers: False)


def contents(servers: str, topic: str, partition: int = 0) -> list[tuple]:
    return [record[1:] for record in read(servers, topic, partition)]


def wait_for_copy(pair: Pair, topic: str, partition: int = 0) -> None:
    wanted = contents(pair.source, topic, partition)
    assert wanted

    def has_all() -> bool:
        return len(contents(pair.target, topic, partition)) >= len(wanted)

    eventually(has_all, f"the copy of {topic}", ignoring=AssertionError)
    assert contents(pair.target, topic, partition) == wanted


def delete(servers: str, topic: str) -> None:
    run_here("topics", "delete", topic, "-y", "-b", servers)


def test_committed_records_keep_their_fields(pair: Pair, topic: str) -> None:
    create(pair.source, topic)
    send(pair.source, topic, 200, **{"compression.type": "lz4"})
    delete_records(pair.source, topic, 130)
    writer = transactional(pair.source, topic)
    transact(writer, topic, ["aborted"], end="abort")
    transact(writer, topic, ["committed"])
    producer = Producer({"bootstrap.servers": pair.source})
    headers = [("null", None), ("empty", b""), ("empty", b"twice")]
    producer.produce(topic, None, b"", headers=headers, timestamp=5)
    producer.flush(WAIT_S)
    producer.produce(topic, b"", None, timestamp=-1)
    producer.flush(WAIT_S)
    eventually(lambda: len(read(pair.source, topic)) == 73)

    assert "at new offsets" in pair.copy(topic, "--into", topic)
    wait_for_copy(pair, topic)
    assert "copied 0 records" in pair.copy(topic, "--into", topic)


def test_the_time_0_does_not_become_the_current_time(pair: Pair, topic: str, monkeypatch) -> None:
    records_of = transactions._records_of

    def at_0(chunk):  # librdkafka can't send such a record to the source either.
        return (record._replace(timestamp_ms=0) for record in records_of(chunk))

    monkeypatch.setattr(transactions, "_records_of", at_0)
    create(pair.source, topic)
    send(pair.source, topic, 1)
    pair.copy(topic, "--into", topic)
    (record,) = eventually(lambda: read(pair.target, topic))
    assert record[-1][1] == 1


def test_two_sites_and_two_topics_share_a_topic(pair: Pair, topic: str) -> None:
    create(pair.target, topic, 2)
    with Cluster(1, PATIENT) as site:
        other = Pair(site.bootstrap_servers, pair.target)
        sources = {"a": (pair, topic), "b": (other, topic), "c": (pair, f"{topic}.more")}
        for each, name in sources.values():
            create(each.source, name, 4)
        with (
            pair.running(topic, into=topic) as first,
            other.running(topic, into=topic) as second,
            pair.running(f"{topic}.more", into=topic) as third,
        ):
            for value, (each, name) in sources.items():
                send(each.source, name, 50, value=value, partition=3)
            eventually(lambda: len(read(pair.target, topic, 1)) >= 150)
            assert [first.outcome, second.outcome, third.outcome] == [None] * 3
    values = [record[2].decode() for record in read(pair.target, topic, 1)]
    for value in sources:
        assert [each for each in values if each[0] == value] == [f"{value}{n}" for n in range(50)]


def test_the_later_of_two_mirrors_continues(pair: Pair, topic: str) -> None:
    create(pair.source, topic)
    send(pair.source, topic, 10)
    # The first looks at the target rarely, so it is a write that finds out.
    with pair.running(topic, into=topic, interval_s=3600) as first:
        wait_for_copy(pair, topic)
        with pair.running(topic, into=topic) as second:
            eventually(lambda: second.said[1:])
            send(pair.source, topic, 10)
            eventually(lambda: first.outcome)
            send(pair.source, topic, 10)
            wait_for_copy(pair, topic)
            assert second.outcome is None
    assert isinstance(first.outcome, Fenced)
    assert not isinstance(first.outcome, PossibleLoss)


@pytest.mark.parametrize("is_unclear", [False, True])
def test_a_lost_commit_response_repeats_nothing(pair, target, topic, monkeypatch, is_unclear):
    finish = writer.finish
    create(pair.source, topic)
    send(pair.source, topic, 1)
    with pair.running(topic, into=topic) as mirror:
        wait_for_copy(pair, topic)
        if is_unclear:  # The mirror gives up before librdkafka has an answer.
            monkeypatch.setattr(writer, "finish", lambda step, *_: finish(step, 0))
        with target.lose_response("EndTxn", **({} if is_unclear else {"times": 2})) as fault:
            send(pair.source, topic, 20)
            eventually(lambda: mirror.report.error if is_unclear else fault.hits == 2)
            monkeypatch.undo()
        send(pair.source, topic, 20)
        wait_for_copy(pair, topic)
        assert mirror.outcome is None


def test_a_fence_without_a_successor_ends_nothing(pair: Pair, target: Cluster, topic: str) -> None:
    """A broker gives the same answer after a transaction has timed out."""
    create(pair.source, topic)
    send(pair.source, topic, 1)
    with pair.running(topic, into=topic) as mirror:
        wait_for_copy(pair, topic)
        with target.fail("EndTxn", error="PRODUCER_FENCED", times=1):
            send(pair.source, topic, 20)
            wait_for_copy(pair, topic)
        assert mirror.outcome is None


def test_an_open_transaction_does_not_hide_the_position(pair: Pair, topic: str) -> None:
    create(pair.source, topic)
    send(pair.source, topic, 5)
    with Brokers(Session(pair.source, timeout_s=WAIT_S)) as brokers:
        positions = positions_topic(cluster_id_of(brokers))
    other = transactional(pair.target, "other")
    with pair.running(topic, into=topic):
        wait_for_copy(pair, topic)
        transact(other, positions, ["open"], end=None)
        send(pair.source, topic, 5)
        wait_for_copy(pair, topic)
    clusters = ("--from", pair.source, "--to", pair.target, "--timeout", "1")
    run_here("mirror", topic, "--into", topic, "--until-end", *clusters, status=1)
    other.abort_transaction(WAIT_S)
    assert "copied 0 records" in pair.copy(topic, "--into", topic)


@pytest.mark.long
def test_killed_mirrors_repeat_nothing(pair: Pair, target: Cluster, topic: str) -> None:
    create(pair.source, topic, 2)
    clusters = ("--from", pair.source, "--to", pair.target, "--timeout", "60")
    command = [sys.executable, "-m", "raftlog_cli", "mirror", topic, "--into", topic, *clusters]
    for inject in (target.disconnect, target.lose_response, target.disconnect):
        send(pair.source, topic, 100)
        with subprocess.Popen(command, stderr=subprocess.DEVNULL) as process:
            try:
                wait_for_copy(pair, topic)
                with inject("EndTxn") as fault:
                    send(pair.source, topic, 3000, partition=1)
                    eventually(lambda fault=fault: fault.hits)
                    process.kill()
                    process.wait()
            finally:
                process.kill()
    pair.copy(topic, "--into", topic)
    wait_for_copy(pair, topic, 0)
    wait_for_copy(pair, topic, 1)


def test_a_target_that_is_created_again_gets_all_records(pair: Pair, topic: str) -> None:
    create(pair.source, topic)
    send(pair.source, topic, 10)
    with pair.running(topic, into=topic, interval_s=3600) as mirror:
        wait_for_copy(pair, topic)
        delete(pair.target, topic)
        create(pair.target, topic)
        send(pair.source, topic, 10)
        eventually(lambda: mirror.report.error)
    pair.copy(topic, "--into", topic)
    wait_for_copy(pair, topic)


def test_a_large_record_waits_for_a_higher_limit(pair: Pair, topic: str) -> None:
    create(pair.source, topic)
    create(pair.target, topic, **{"max.message.bytes": "2000"})
    send(pair.source, topic, 500)
    with pair.running(topic, into=topic) as mirror:
        wait_for_copy(pair, topic)
        send(pair.source, topic, 1, value=os.urandom(5000).hex())
        eventually(lambda: "raise max.message.bytes" in str(mirror.report.error))
        eventually(lambda: "--topic-config" in str(mirror.report.error))
        run_here("configs", "set", "topic", topic, "max.message.bytes=50000", "-b", pair.target)
        wait_for_copy(pair, topic)


def test_a_record_from_before_a_limit_on_times_arrives(pair: Pair, topic: str, foreign) -> None:
    limit = "message.timestamp.after.max.ms"
    create(pair.source, topic, **{limit: str(2**62)})
    producer = Producer({"bootstrap.servers": pair.source})
    producer.produce(topic, "early", timestamp=2**42)
    assert producer.flush(WAIT_S) == 0
    run_here("configs", "set", "topic", topic, f"{limit}=3600000", "-b", pair.source)
    pair.copy(topic)
    assert contents(pair.target, topic) == contents(pair.source, topic)


def test_a_mirror_topic_and_the_source_itself_are_refused(pair: Pair, topic: str) -> None:
    create(pair.source, topic)
    pair.copy(topic)
    assert "is a mirror topic" in pair.copy(topic, "--into", topic, status=1)
    assert "itself" in Pair(pair.source, pair.source).copy(topic, "--into", topic, status=1)


def test_without_into_a_topic_with_records_is_refused(pair: Pair, topic: str, foreign) -> None:
    for servers in (pair.source, pair.target):
        create(servers, topic)
        send(servers, topic, 1)
    assert "begins only in a new topic" in pair.copy(topic, status=1)


def test_the_rights_on_the_target(pair: Pair, topic: str) -> None:
    module = "org.apache.kafka.common.security.plain.PlainLoginModule required {};"
    secure = {
        "listener.security.protocol.map": "PLAINTEXT:SASL_PLAINTEXT,CONTROLLER:PLAINTEXT",
        "inter.broker.listener.name": "PLAINTEXT",
        "sasl.enabled.mechanisms": "PLAIN",
        "sasl.mechanism.inter.broker.protocol": "PLAIN",
        "listener.name.plaintext.plain.sasl.jaas.config": module.format(
            'username="root" password="pw" user_root="pw" user_mirror="pw"'
        ),
        "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        "super.users": "User:root;User:ANONYMOUS",
    }

    def login(user: str) -> dict[str, str]:
        return {
            "security.protocol": "SASL_PLAINTEXT",
            "sasl.mechanism": "PLAIN",
            "sasl.jaas.config": module.format(f'username="{user}" password="pw"'),
        }

    create(pair.source, topic)
    send(pair.source, topic, 5)
    with Cluster(1, PATIENT | secure) as cluster:
        servers = cluster.bootstrap_servers
        with Admin(servers, client_config=login("root"), timeout_s=WAIT_S) as admin:
            operations = ["create", "write", "describe-configs"]
            admin.create_acls("mirror", operations=operations, topics=["all", "_mirror.*"])
            admin.create_acls("mirror", operations=["read"], topics="_mirror.*")
            admin.create_acls("mirror", operations=["write"], transactional_ids="_mirror.*")
        catch_up(cluster)
        source = Session(pair.source, timeout_s=WAIT_S)
        target = Session(servers, inline_config=login("mirror"), timeout_s=WAIT_S)
        options = MirrorOptions(patterns=(topic,), into="all", until_end=True)
        reports = []
        assert Mirror(source, target, options, say=print).run(lambda: False, reports.append)
    assert reports[-1].copied_count == 5


def check_following(pair: Pair, topic: str) -> None:
    create(pair.source, topic, **{"message.timestamp.type": "LogAppendTime"})
    send(pair.source, topic, 300)
    assert "the target is not raftlog" in pair.copy(topic)
    run_here("topics", "add-partitions", topic, "--to", "2", "-b", pair.source)
    run_here(
        "configs", "set", "topic", topic, "retention.ms=1234567890", "--yes", "-b", pair.source
    )
    send(pair.source, topic, 5, partition=1)
    assert "copied 5 records" in pair.copy(topic)

    def with_times(servers: str) -> list[tuple]:
        records = [*read(servers, topic, 0), *read(servers, topic, 1)]
        return [(*record[1:-1], record[-1][1]) for record in records]

    eventually(lambda: with_times(pair.target) == with_times(pair.source))
    get = ("configs", "get", "topic", topic, "retention.ms", "-b", pair.target)
    eventually(lambda: "1234567890" in run_here(*get)[0])


def test_without_into_partitions_and_configs_follow(pair: Pair, topic: str, foreign) -> None:
    check_following(pair, topic)


@pytest.fixture
def kafka(tmp_path) -> Iterator[str]:
    """The address of one node of Apache Kafka."""
    with running_kafka(tmp_path) as address:
        yield address


@pytest.mark.long
def test_apache_kafka_as_the_target(pair: Pair, kafka: str, topic: str) -> None:
    to_kafka = Pair(pair.source, kafka)
    check_following(to_kafka, topic)
    test_committed_records_keep_their_fields(to_kafka, f"{topic}.fields")
    test_the_later_of_two_mirrors_continues(to_kafka, f"{topic}.fenced")


@pytest.mark.long
def test_a_copy_is_as_well_replicated_as_its_source(topic: str, monkeypatch) -> None:
    monkeypatch.setattr(targets, "why_new_offsets", lambda *_: "the target acts as Apache Kafka")
    with Cluster(2, PATIENT | {"default.replication.factor": 1}) as cluster:
        servers = cluster.bootstrap_servers
        configs = ("-c", "min.insync.replicas=2", "-c", "message.timestamp.type=LogAppendTime")
        run_here("topics", "create", topic, "-r", "2", "-p", "1", *configs, "-b", servers)
        printed = Pair(servers, servers).copy(topic, "--as", "copy")
        with Brokers(Session(servers)) as brokers:
            (copy,) = describe_topics(brokers, "copy".__eq__).values()
    assert (copy.replica_count, copy.min_isr) == (2, 2)
    assert "message.timestamp.type=LogAppendTime, unlike its source" in printed
