"""`raftlog transactions`, and transactions with `raftlog produce` and `raftlog consume`."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from command_line import CommandLine, raftlog, unique

from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.batches import Record, encode_batch
from raftlog.clients.admin.queries.transactions import open_transactions
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.session import Session
from tests.waiting import eventually

WAIT_S = 60.0
PRODUCE = 0
# With later versions, the partition's leader adds the partition to the transaction.
PRODUCE_VERSION_MAX = 11
VERIFICATION = "transaction.partition.verification.enable"


@pytest.fixture
def topic(cli: CommandLine) -> str:
    name = unique("transactions")
    cli("topics", "create", name, "-p", "2")
    return name


def producer(cli: CommandLine, name: str) -> Any:
    """Return a producer with an open transaction."""
    from confluent_kafka import Producer

    started = Producer(
        {
            "bootstrap.servers": cli.cluster.bootstrap_servers,
            "transactional.id": name,
            "log_level": 0,
        }
    )
    started.init_transactions(WAIT_S)
    started.begin_transaction()
    return started


def test_an_open_transaction_is_listed_described_and_aborted(cli: CommandLine, topic: str) -> None:
    from confluent_kafka import KafkaException

    name = unique("tx")
    open_producer = producer(cli, name)
    open_producer.produce(topic, b"1", partition=1)
    open_producer.flush()
    (listed,) = [
        one
        for one in cli.json("transactions", "list", "--state", "ongoing")
        if one["transaction"] == name
    ]
    assert not [
        one
        for one in cli.json("transactions", "list", "--longer-than", "1h")
        if one["transaction"] == name
    ]
    shown = cli.json("transactions", "describe", name)
    assert (shown["state"], shown["producer"], shown["partitions"], shown["timeout_ms"]) == (
        "ongoing",
        listed["producer"],
        {topic: [1]},
        60_000,
    )
    assert shown["coordinator"].startswith(f"{listed['coordinator']} (")
    assert 0 <= shown["age_ms"] < 10**6
    assert cli("transactions", "describe", name).splitlines()[0].split() == ["transaction", name]

    assert cli("transactions", "abort", name, "--yes").strip() == f"aborted transaction of {name}"
    with pytest.raises(KafkaException):
        open_producer.commit_transaction(WAIT_S)
    assert cli.json("transactions", "describe", name)["state"] == "empty"
    assert cli.errors("transactions", "abort", "--yes", name) == [
        f"transaction of {name}: no transaction is open (state: empty)"
    ]
    assert cli.errors("transactions", "describe", "nobody") == [
        "transactional id nobody: no such transactional id"
    ]
    assert cli.errors("transactions", "abort", "--yes", "nobody") == [
        "transaction of nobody: no such transactional id"
    ]
    cli.errors(
        "transactions", "abort", name, "--topic", f"{topic}:0", "--start-offset", "0", status=2
    )


@contextmanager
def without_verification(cli: CommandLine) -> Iterator[None]:
    cli("configs", "set", "broker", "default", f"{VERIFICATION}=false")
    try:
        yield
    finally:
        cli("configs", "unset", "broker", "default", VERIFICATION)


def write_unknown(brokers: Brokers, partition: TopicPartition, producer_id: int) -> None:
    """Write a record in a transaction that no coordinator knows, as before KIP-890."""
    batch = encode_batch(
        [Record(0, 1000, None, b"x")],
        producer_id=producer_id,
        producer_epoch=0,
        base_sequence=0,
        transactional=True,
    )
    topics = [
        {
            "name": partition.topic,
            "partition_data": [{"index": partition.partition, "records": batch}],
        }
    ]
    fields = {"transactional_id": "nobody", "acks": -1, "timeout": 10_000, "topic_data": topics}

    def ask(node_id: int, _partitions: Any) -> dict[TopicPartition, int]:
        answer = brokers.ask(PRODUCE, fields, node_id=node_id, version_max=PRODUCE_VERSION_MAX)
        return {partition: answer.responses[0].partition_responses[0].error_code}

    deadline_s = time.monotonic() + WAIT_S
    # The broker does not know the new config yet.
    while brokers.ask_leaders([partition], ask)[partition] != 0:
        assert time.monotonic() < deadline_s
        time.sleep(0.05)


def test_a_hanging_transaction_is_found_and_aborted(cli: CommandLine, topic: str) -> None:
    name = unique("tx")
    open_producer = producer(cli, name)
    open_producer.produce(topic, b"1", partition=1)
    open_producer.flush()
    with Brokers(Session(cli.cluster.bootstrap_servers)) as brokers:
        with without_verification(cli):
            write_unknown(brokers, TopicPartition(topic, 1), producer_id=10**9)
        assert cli.json("transactions", "find-hanging", "-t", topic) == [
            {
                "topic": topic,
                "partition": 1,
                "start_offset": 1,
                "producer": 10**9,
                "epoch": 0,
                "last_record": "1970-01-01T00:00:01.000Z",
            }
        ]
        assert (
            len(cli.json("transactions", "find-hanging", "-t", topic, "--older-than", "0s")) == 1
        ), "the other one has a coordinator"
        assert (
            name
            in cli.errors(
                "transactions", "abort", "--yes", "--topic", f"{topic}:1", "--start-offset", "0"
            )[0]
        )
        cli("transactions", "abort", "--yes", "--topic", f"{topic}:1", "--start-offset", "1")
        assert cli.json("transactions", "find-hanging", "-t", topic) == []
        assert (
            len(open_transactions(brokers, [TopicPartition(topic, 1)])[TopicPartition(topic, 1)])
            == 1
        )  # type: ignore[arg-type]
    cli.errors("transactions", "abort", "--yes", "--topic", f"{topic}:1", "--start-offset", "1")
    open_producer.commit_transaction(WAIT_S)


def wait_for_end(cli: CommandLine, topic: str, end_offset: int) -> None:
    """Wait until partition 0 has the marker of its last transaction.

    A producer gets the answer to its commit earlier.
    """
    eventually(
        lambda: cli.json("offsets", f"{topic}:0")["offsets"][0]["latest"] == end_offset,
        "the marker",
    )


def test_produce_in_transactions(cli: CommandLine, topic: str) -> None:
    lines = "".join(f"{number}\n" for number in range(25))
    done = raftlog(
        cli.cluster,
        "--json",
        "produce",
        topic,
        "--transactional-id",
        unique("tx"),
        "--transaction-size",
        "10",
        "-p",
        "0",
        stdin=lines,
    )
    summary = json.loads(done.stdout)
    assert (summary["sent"], summary["acknowledged"], summary["committed"], summary["failed"]) == (
        25,
        25,
        25,
        0,
    )
    wait_for_end(cli, topic, 28)
    assert cli("consume", topic, "--isolation", "read-committed") == lines
    offsets = cli("consume", topic, "--format", "%o ").split()
    assert [int(offset) for offset in offsets] == [*range(10), *range(11, 21), *range(22, 27)], (
        "a marker follows each transaction"
    )
    assert cli("consume", topic, "--tail", "3").split() == ["22", "23", "24"]


def test_the_newest_records_before_aborted_ones(cli: CommandLine, topic: str) -> None:
    """Aborted transactions take offsets, so the newest records may be far from the end."""
    client = producer(cli, unique("tx"))
    for number in range(40):
        client.produce(topic, str(number).encode(), partition=number % 2)
        client.produce(topic, b"x", partition=0)
        client.flush()
        if number < 8:
            client.commit_transaction(WAIT_S)
        else:
            client.abort_transaction(WAIT_S)
        client.begin_transaction()
    committed = ("consume", topic, "--isolation", "read-committed", "--grep", "[0-9]")
    assert sorted(cli(*committed, "--tail", "3").split()) == ["5", "6", "7"]
    assert sorted(cli(*committed, "--tail", "100").split()) == list("01234567")
    assert cli(*committed[:4], "-p", "1", "--offset", "-2").split() == ["5", "7"]
    everything = ("consume", topic, "--isolation", "read-uncommitted")
    assert cli(*everything, "-p", "1", "--offset", "-2").split() == ["37", "39"]


def test_a_transaction_with_a_bad_line_is_aborted(cli: CommandLine, topic: str) -> None:
    lines = "".join(f'{{"value": "{number}"}}\n' for number in range(15)) + "not json\n"
    arguments = (
        "produce",
        topic,
        "--json-lines",
        "--transactional-id",
        unique("tx"),
        "--transaction-size",
        "10",
        "-p",
        "0",
    )
    done = raftlog(cli.cluster, *arguments, stdin=lines, status=1)
    assert "the transaction was aborted; 10 records before it are committed" in done.stderr
    assert cli("consume", topic, "--isolation", "read-committed").split() == [
        str(number) for number in range(10)
    ]
    assert len(cli("consume", topic, "--isolation", "read-uncommitted").split()) in range(10, 16), (
        "records of the aborted transaction may be there"
    )


def test_consume_ends_before_an_open_transaction(cli: CommandLine, topic: str) -> None:
    open_producer = producer(cli, unique("tx"))
    open_producer.produce(topic, b"open", partition=0)
    open_producer.flush()
    raftlog(cli.cluster, "produce", topic, "-p", "0", stdin="plain\n")
    assert cli("consume", topic, "--isolation", "read-uncommitted") == "open\nplain\n"
    ended = raftlog(cli.cluster, "consume", topic)
    assert (ended.stdout, "an open transaction hides" in ended.stderr) == ("", True)
    open_producer.commit_transaction(WAIT_S)
    wait_for_end(cli, topic, 3)
    assert cli("consume", topic, "--isolation", "read-committed") == "open\nplain\n"
