"""The commands work with Kafka 2.1 and 2.8 with ZooKeeper, or name the release that they need.

Needs java, and their jars in KAFKA_2_1_CLASSPATH and KAFKA_2_8_CLASSPATH.
"""

from __future__ import annotations

import json
import shlex
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

import pytest
from confluent_kafka import Consumer, Producer

from raftlog import Admin
from raftlog.testing import Cluster
from tests.in_process import outcome_of, run_here
from tests.kafka_node import running_old_kafka
from tests.pipelines.jobs.mirror.mirror_helpers import Pair, create, read, send
from tests.waiting import PATIENT, WAIT_S, eventually

pytestmark = pytest.mark.long

# Each command, with the first release in which it works.
COMMANDS = {
    "acls list": "2.1",
    "acls allow anna read --topic orders": "2.1",
    "cluster apis": "2.1",
    "cluster brokers": "2.1",
    "cluster describe": "2.1",
    "cluster features describe": "2.1",
    "cluster log-dirs": "2.1",
    "cluster rebalance": "2.4",
    "configs get broker 1": "2.1",
    "configs get topic orders": "2.1",
    "configs list": "2.1",
    "configs set topic spare retention.ms=1d": "2.3",
    "consume orders": "2.1",
    "consume orders --group reports --from-beginning --count 1": "2.1",
    "consume orders --share-group workers --count 1": "4.1",
    "groups delete-offsets audit --topic orders --yes": "2.4",
    "groups describe billing": "2.1",
    "groups list": "2.1",
    "groups list --state empty": "2.6",
    "groups reset-offsets unused --topic orders --to-latest --execute": "2.1",
    "groups delete unused --yes": "2.1",
    "jobs list": "2.1",
    "offsets orders": "2.1",
    "offsets orders --at max-timestamp": "3.0",
    "produce spare": "2.1",
    "quorum status": "3.3",
    "quotas list": "2.6",
    "quotas set --user anna producer_byte_rate=1000000": "2.6",
    "sql 'select count(*) from orders'": "2.1",
    "topics add-partitions spare --to 3": "2.1",
    "topics create defaults": "2.1",
    "topics delete defaults --yes": "2.1",
    "topics delete-records spare --offset 0 --yes": "2.1",
    "topics describe orders": "2.1",
    "topics elect-leaders orders": "2.2",
    "topics list": "2.1",
    "topics reassign orders --generate --to-brokers 1": "2.4",
    "transactions describe writer": "3.0",
    "transactions find-hanging": "2.8",
    "transactions list": "3.0",
    "users list": "2.7",
}


class OldKafka(NamedTuple):
    release: str
    servers: str


@pytest.fixture(scope="module", params=["2.1", "2.8"])
def kafka(request, tmp_path_factory) -> Iterator[OldKafka]:
    with running_old_kafka(tmp_path_factory.mktemp("kafka"), request.param) as servers:
        create(servers, "orders")
        create(servers, "spare")
        send(servers, "orders", 10)
        for group, offset in (("billing", "4"), ("audit", "1"), ("shipping", "7")):
            commit(servers, group, "orders", offset)
        yield OldKafka(request.param, servers)


@pytest.fixture
def pair(kafka: OldKafka) -> Iterator[Pair]:
    with Cluster(1, PATIENT) as target:
        yield Pair(kafka.servers, target.bootstrap_servers)


def commit(servers: str, group: str, topic: str, offset: str) -> None:
    place = ("--topic", topic, "--to-offset", offset)
    run_here("groups", "reset-offsets", group, *place, "--execute", "-b", servers)


def lags(servers: str) -> dict[str, int | None]:
    with Admin(servers) as admin:
        return {group.name: group.lag for group in admin.list_groups()}


def test_each_command_works_or_names_its_release(kafka: OldKafka) -> None:
    wrong = {}
    for command, release in COMMANDS.items():
        status, output, errors = outcome_of(*shlex.split(command), "-b", kafka.servers, stdin="a\n")
        if release <= kafka.release:
            is_right = status == 0
        else:
            is_right = status == 1 and f"needs Kafka {release} or later" in " ".join(errors.split())
        if not is_right:
            wrong[command] = status, output, errors
    assert not wrong, json.dumps(wrong, indent=1)


def test_a_member_is_removed_or_the_release_is_named(kafka: OldKafka) -> None:
    with closing(Consumer({"bootstrap.servers": kafka.servers, "group.id": "busy"})) as consumer:
        consumer.subscribe(["orders"])
        eventually(lambda: consumer.poll(0.1) or consumer.assignment())
        command = "groups", "remove-members", "busy", "--all", "--yes", "-b", kafka.servers
        status, _, errors = outcome_of(*command)
    is_too_old = kafka.release < "2.4"
    assert (status, "needs Kafka 2.4" in errors) == (int(is_too_old), is_too_old), errors


def test_a_sink_continues_where_it_ended(kafka: OldKafka, tmp_path: Path) -> None:
    deltalake = pytest.importorskip("deltalake")
    create(kafka.servers, "clicks")
    for count in (5, 10):
        send(kafka.servers, "clicks", 5)
        run_here("sink", "clicks", "--delta", str(tmp_path), "--until-end", "-b", kafka.servers)
        assert deltalake.DeltaTable(tmp_path).to_pyarrow_dataset().count_rows() == count


def test_groups_have_their_lag(kafka: OldKafka) -> None:
    assert lags(kafka.servers).items() >= {"billing": 6, "shipping": 3}.items()


def test_a_new_topic_has_the_defaults_of_the_broker(kafka: OldKafka) -> None:
    run_here("topics", "create", "plain", "-b", kafka.servers)
    with Admin(kafka.servers) as admin:
        assert len(admin.describe_topic("plain").partitions) == 2


def test_the_doctor_checks_the_groups(kafka: OldKafka) -> None:
    _, output, _ = outcome_of("doctor", "-b", kafka.servers)
    skipped = [line.partition(" (")[0] for line in output.splitlines() if "not checked" in line]
    # Transactions are checked only once their topic exists, and listing them needs Kafka 3.0.
    assert set(skipped) <= {"not checked: transactions"}
    assert "nothing is wrong" in output


def test_a_mirror_into_it_works_or_names_its_release(pair: Pair, kafka: OldKafka) -> None:
    back = Pair(pair.target, pair.source)
    create(back.source, "returned")
    send(back.source, "returned", 3)
    is_too_old = kafka.release < "2.8"
    printed = back.copy("returned", status=int(is_too_old))
    assert ("needs Kafka 2.8" if is_too_old else "copied 3 records") in printed


def test_a_move_keeps_old_messages_groups_and_settings(pair: Pair) -> None:
    size_bytes = 200_000
    configs = {
        "message.format.version": "0.10.2",
        "retention.bytes": str(size_bytes),
        "cleanup.policy": "delete,delete",
    }
    create(pair.source, "old.orders", **configs)
    create(pair.source, "old.plans", **{"segment.bytes": "1000", "retention.bytes": "-2"})
    settings = {"compression.type": "gzip", "batch.num.messages": 200, "linger.ms": 1000}
    producer = Producer({"bootstrap.servers": pair.source, **settings})
    for number in range(4000):
        producer.produce("old.orders", f"order {number}, to the front door")
    assert producer.flush(WAIT_S) == 0
    _, errors = run_here("produce", "old.orders", "-b", pair.source, stdin="a\n", status=1)
    assert "--acks 1" in errors
    run_here("produce", "old.orders", "--acks", "1", "-b", pair.source, stdin="a\n")
    commit(pair.source, "packing", "old.orders", "3000")

    pair.copy("old.*", "--groups")
    pair.command("promote")
    pair.assert_same("old.orders")
    assert lags(pair.target) == {"packing": 1001}
    with Admin(pair.target) as admin:
        ((directory,),) = admin.describe_log_dirs(partitions="old.orders").values()
    assert 0 < directory.size_bytes < size_bytes

    # Old Kafka takes any time. By default, raftlog refuses one that is an hour ahead.
    producer = Producer({"bootstrap.servers": pair.target})
    producer.produce("old.plans", "tea", timestamp=4_000_000_000_000)
    assert producer.flush(WAIT_S) == 0
    eventually(lambda: read(pair.target, "old.plans"))
