"""`topics create`, `produce` and `consume` with a real cluster.

Tests of pipes, signals and exit statuses run them as processes.
"""

from __future__ import annotations

import json
import os
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from random import Random
from typing import Any

import pytest
from command_line import (
    TIMEOUT_S,
    CommandLine,
    command_for,
    from_json,
    output,
    raftlog,
    refusal,
    unique,
)
from confluent_kafka import Consumer, Producer, TopicPartition

from raftlog.testing import Cluster
from tests.seeds import SEED
from tests.waiting import PATIENT, eventually

pytestmark = pytest.mark.failover


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(3, PATIENT) as started:
        yield started


@pytest.fixture
def cli(cluster: Cluster, capfd: pytest.CaptureFixture[str]) -> CommandLine:
    return CommandLine(cluster, capfd)


def test_create_describe_and_delete_topics(cluster: Cluster, cli: CommandLine) -> None:
    # --if-not-exists, because brokers repeat a request to the controller if they get no answer in
    # time.
    created = cli(
        "topics",
        "create",
        "--if-not-exists",
        "orders",
        "-p",
        "4",
        "-r",
        "3",
        "-c",
        "min.insync.replicas=2",
    )
    assert created in ("created topic orders\nit keeps records for 7 days\n", "")
    assert refusal(cluster, "topics", "create", "orders").count("\n") == 1
    cli("topics", "create", "orders", "--if-not-exists")
    described = cli.json("topics", "describe", "orders")
    assert described["configs"] == {"min.insync.replicas": "2"}
    assert [sorted(item["replicas"]) for item in described["partitions"]] == [[1, 2, 3]] * 4
    assert {item["topic"] for item in cli.json("topics", "list")} >= {"orders"}
    assert "orders" in cli("topics", "list")
    assert cli("topics", "delete", "--yes", "orders") == "deleted topic orders\n"
    assert refusal(cluster, "topics", "describe", "orders") == "raftlog: no such topic: 'orders'\n"


def test_create_a_topic_with_a_replica_assignment(cluster: Cluster, cli: CommandLine) -> None:
    cli("topics", "create", "--if-not-exists", "placed", "--replica-assignment", "2:3,3:1")
    described = cli.json("topics", "describe", "placed")
    assert [item["replicas"] for item in described["partitions"]] == [[2, 3], [3, 1]]
    assert [item["leader"] for item in described["partitions"]] == [2, 3]


def test_an_invalid_config_gives_one_error_line(cluster: Cluster) -> None:
    line = raftlog(cluster, "topics", "create", "bad", "-c", "no.such.config=1", status=1).stderr
    assert "no.such.config" in line
    assert line.count("\n") == 1


def test_produce_and_consume_lines(cluster: Cluster, cli: CommandLine) -> None:
    cluster.create_topic("lines")
    done = raftlog(
        cluster, "produce", "lines", "-K", ":", "-H", "source=test", stdin="a:1\nb:2\na:3\n"
    )
    assert done.stdout == ""
    assert done.stderr.startswith("3 sent, 3 acknowledged, 0 failed")
    assert cli("consume", "lines") == "1\n2\n3\n"
    assert (
        cli("consume", "lines", "--format", r"%t/%p@%o %k=%v [%h]\n", "-n", "1")
        == "lines/0@0 a=1 [source=test]\n"
    )
    assert cli("consume", "lines", "--offset", "-1") == "3\n"
    assert cli("consume", "lines", "--offset", "1", "--count", "1") == "2\n"
    first = json.loads(cli("consume", "lines", "--json").splitlines()[0])
    assert (first["key"], first["value"], first["headers"]) == ("a", "1", [["source", "test"]])
    assert cli("consume", "lines", "--from", str(first["timestamp"])) == "1\n2\n3\n"
    assert cli("consume", "lines", "--from", "2100-01-01", "--partition", "0") == ""


def random_record(random: Random) -> dict[str, Any]:
    """A record with random content, as arguments for confluent-kafka's `produce`."""

    def content() -> bytes | None:
        return random.choice(
            (
                None,
                b"",
                random.randbytes(random.randrange(1, 40)),
                "".join(random.choices('aä\u2028\x00\x1b"\\ \r\n😀', k=9)).encode(),
            )
        )

    headers = [
        (random.choice(("", "a", "ä b", "=,")), content())
        for _ in range(random.choice((0, 0, 1, 5)))
    ]
    timestamp = random.choice(
        (-1, 1, random.randrange(2**33), 1_700_000_000_000 + random.randrange(10**9))
    )
    return {
        "key": content(),
        "value": content(),
        "headers": headers,
        "partition": random.randrange(3),
        "timestamp": timestamp,
    }


def all_records(cluster: Cluster, topic: str, count: int) -> list[tuple[Any, ...]]:
    """All records of a topic, sorted by partition and offset."""
    consumer = Consumer(
        {
            "bootstrap.servers": cluster.bootstrap_servers,
            "group.id": "all",
            "auto.offset.reset": "error",
        }
    )
    consumer.assign([TopicPartition(topic, partition, 0) for partition in range(3)])
    found: list[tuple[Any, ...]] = []
    while len(found) < count:
        for message in consumer.consume(count, 1.0):
            assert message.error() is None, message.error()
            found.append(
                (
                    message.partition(),
                    message.offset(),
                    message.key(),
                    message.value(),
                    message.headers() or [],
                    message.timestamp(),
                )
            )
    consumer.close()
    return sorted(found, key=lambda record: record[:2])


@pytest.mark.long
@pytest.mark.seeded
def test_a_mirror_through_json_is_exact(cluster: Cluster) -> None:
    random = Random(SEED)
    records = [random_record(random) for _ in range(2000)]
    for topic in ("original", "copy"):
        cluster.create_topic(topic, partitions=3, config={"retention.ms": -1})
    producer = Producer(
        {"bootstrap.servers": cluster.bootstrap_servers, "enable.idempotence": True}
    )
    for record in records:
        producer.produce("original", **record)
    assert producer.flush(TIMEOUT_S) == 0
    cli = f"{sys.executable} -m raftlog_cli -b {cluster.bootstrap_servers} --timeout 20"
    subprocess.run(
        ["bash", "-c", f"set -o pipefail; {cli} --json consume original | {cli} produce copy -J"],
        check=True,
        timeout=TIMEOUT_S,
    )
    original, copy = (all_records(cluster, topic, len(records)) for topic in ("original", "copy"))
    assert copy == original
    assert sorted(str(record[2:5]) for record in original) == sorted(
        str((each["key"], each["value"], each["headers"])) for each in records
    )


@pytest.mark.parametrize(
    ("line", "reason"),
    [
        pytest.param({"id": 1}, "unknown field 'id'", id="unknown-field"),
        pytest.param({"key": "k"}, 'it has no "value"', id="no-value"),
        pytest.param(
            {"value": "v", "partition": "0"},
            "'partition' is not an integer",
            id="partition-as-string",
        ),
    ],
)
def test_an_invalid_json_line_is_refused_before_it_is_sent(
    cluster: Cluster, line: dict[str, Any], reason: str
) -> None:
    topic = unique("strict")
    cluster.create_topic(topic)
    lines = "".join(
        json.dumps(each) + "\n"
        for each in ({"key": "k", "value": None}, line, {"value": "never sent"})
    )
    summary, problem = raftlog(
        cluster, "produce", topic, "-J", stdin=lines, status=1
    ).stderr.splitlines()
    assert summary.startswith("1 sent, 1 acknowledged, 0 failed")
    assert problem.startswith(f"raftlog: line 2 is not a valid record: {reason}")
    assert "; the records before it were sent, nothing after it" in problem
    assert from_json(cluster, "offsets", topic)["offsets"][0]["latest"] == 1


def test_produce_a_file_with_rate_and_compression(
    cluster: Cluster, cli: CommandLine, tmp_path: Path
) -> None:
    cluster.create_topic("filed")
    (tmp_path / "lines").write_text("x\n" * 50)
    arguments = [
        "produce",
        "filed",
        "--file",
        str(tmp_path / "lines"),
        "--rate",
        "500",
        "-z",
        "zstd",
        "--acks",
        "1",
        "--key",
        "k",
    ]
    summary = cli.json(*arguments)
    assert (summary["sent"], summary["acknowledged"], summary["failed"]) == (50, 50, 0)
    assert cli.json(*arguments, "--acks", "0", "--rate", "5000")["acknowledged"] is None
    assert summary["seconds"] >= 49 / 500
    # Without acks=all, the command may end before the followers have the records.
    cluster.records("filed", count=100)
    assert len(cli("consume", "filed").splitlines()) == 100


def test_a_refused_record_gives_exit_status_1(cluster: Cluster) -> None:
    # A batch is refused as a whole, so each record needs a batch, and a partition, of its own.
    cluster.create_topic("small", partitions=2, config={"max.message.bytes": 100})
    lines = (
        json.dumps({"partition": 0, "value": "x" * 500})
        + "\n"
        + json.dumps({"partition": 1, "value": "ok"})
        + "\n"
    )
    done = raftlog(
        cluster, "produce", "small", "--acks", "1", "--json-lines", stdin=lines, status=1
    )
    assert "2 sent, 1 acknowledged, 1 failed" in done.stderr
    assert "first failure:" in done.stderr


def test_reading_a_missing_topic_does_not_create_it(cluster: Cluster) -> None:
    assert (
        raftlog(cluster, "consume", "nowhere", status=1).stderr
        == "raftlog: no such topic: 'nowhere'\n"
    )
    assert "nowhere" not in output(cluster, "topics", "list")


@pytest.mark.long
def test_produce_creates_a_missing_topic(cluster: Cluster) -> None:
    created = raftlog(cluster, "produce", "by-use", stdin="one\n").stderr.splitlines()
    assert (created[0], "1 acknowledged" in created[1]) == (
        "created topic by-use, which did not exist",
        True,
    )
    assert output(cluster, "consume", "by-use") == "one\n"
    with Cluster(nodes=1, settings={"auto.create.topics.enable": "false"}) as strict:
        refused = raftlog(strict, "produce", "by-use", stdin="one\n", status=1).stderr
        assert (
            refused
            == "raftlog: no such topic: 'by-use'; create it with: raftlog topics create by-use\n"
        )
        assert from_json(strict, "topics", "list") == []


def test_input_of_the_wrong_format_creates_no_topic(cluster: Cluster) -> None:
    refused = raftlog(
        cluster, "produce", "by-mistake", "--json-lines", stdin='{"item": "tea"}\n', status=1
    ).stderr
    assert refused == (
        "raftlog: line 1 is not a valid record: unknown field 'item'; without --json-lines, "
        "the whole line is the value; nothing was sent\n"
    )
    assert "by-mistake" not in output(cluster, "topics", "list")


def test_empty_values_can_be_tombstones(cluster: Cluster, cli: CommandLine) -> None:
    cluster.create_topic("tombs", config={"cleanup.policy": "compact"})
    output(cluster, "produce", "tombs", "-K", ":", "--tombstones", stdin="a:1\na:\n")
    assert [
        json.loads(line)["value"]
        for line in output(cluster, "consume", "tombs", "--json").splitlines()
    ] == ["1", None]
    refused = refusal(cluster, "produce", "tombs", stdin="1\n")
    assert "record 1: topic tombs is compacted, so each record needs a key; see " in refused


def test_a_group_continues_at_its_committed_offsets(cluster: Cluster, cli: CommandLine) -> None:
    cluster.create_topic("grouped")
    output(cluster, "produce", "grouped", "-K", ":", stdin="".join(f"{i}:{i}\n" for i in range(30)))
    first = cli("consume", "grouped", "--group", "readers", "--count", "10").splitlines()
    described = cli.json("groups", "describe", "readers")
    assert (described["lag"], described["members"]) == (20, [])
    rest = cli("consume", "grouped", "--group", "readers").splitlines()
    assert sorted(map(int, first + rest)) == list(range(30))
    assert cli.json("groups", "describe", "readers")["lag"] == 0
    (listed,) = [group for group in cli.json("groups", "list") if group["group"] == "readers"]
    assert (listed["state"], listed["type"], listed["protocol"]) == ("empty", "classic", "consumer")
    assert "no such group" in refusal(cluster, "groups", "describe", "nobody")


def test_follow_until_interrupted(cluster: Cluster) -> None:
    cluster.create_topic("live")
    command = command_for(cluster, "consume", "live", "--follow", "--from-beginning")
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as process:
        assert process.stdout is not None
        assert process.stderr is not None
        for word in ("one", "two"):
            output(cluster, "produce", "live", stdin=word + "\n")
            assert process.stdout.readline() == word + "\n"
        process.send_signal(signal.SIGINT)
        assert process.wait(TIMEOUT_S) == 0
        assert process.stderr.read() == ""


def test_select_records(cluster: Cluster, cli: CommandLine) -> None:
    cluster.create_topic("chosen", partitions=3)
    first_ms = int(time.time() - 50 * 3600) * 1000  # Before yesterday.
    lines = [
        {
            "key": f"k{number % 2}",
            "value": {"n": number},
            "partition": number % 3,
            "timestamp": first_ms + number,
        }
        for number in range(20)
    ]
    output(cluster, "produce", "chosen", "-J", stdin="\n".join(map(json.dumps, lines)))

    def read(*options: str) -> list[int]:
        found = cli("consume", "chosen", *options)
        return sorted(json.loads(line)["n"] for line in found.splitlines())

    assert read("--from", str(first_ms + 5), "--until", str(first_ms + 9)) == [5, 6, 7, 8]
    assert read("--until", "yesterday") == list(range(20))
    assert read("--from", "-1h") == read("--until", str(first_ms)) == []
    assert read("--tail", "4") == [16, 17, 18, 19]
    assert read("--tail", "3", "--until", str(first_ms + 9)) == [6, 7, 8]
    assert read("--offset", "start") == list(range(20))
    assert read("--offset", "end") == []
    assert read("--tail", "2", "--key", "k0") == [16, 18]
    assert read("--key", "k1", "--count", "3", "--partition", "1") == [1, 7, 13]
    assert read("--grep", '"n": 1[0-3]') == [10, 11, 12, 13]
    assert read("--where", "n=7") == [7]
    assert cli("consume", "chosen", "--where", "n=7", "--pretty") == '{\n  "n": 7\n}\n'


def test_several_topics_and_patterns(cluster: Cluster, cli: CommandLine) -> None:
    for number, name in enumerate(("many-a", "many-b", "other")):
        cluster.create_topic(name, partitions=2, config={"retention.ms": -1})
        lines = [
            {"key": str(row), "value": row, "timestamp": 1_700_000_000_000 + 10 * row + number}
            for row in range(5)
        ]
        output(cluster, "produce", name, "-J", stdin="\n".join(map(json.dumps, lines)))

    def read(*options: str) -> list[str]:
        return sorted(cli("consume", *options, "--format", r"%t %v\n").splitlines())

    every = [f"{name} {row}" for name in ("many-a", "many-b", "other") for row in range(5)]
    assert read("many-*") == every[:10]
    assert read("many-a", "other") == every[:5] + every[10:]
    assert read("many-*", "other", "--group", "of-many") == every
    assert read("many-*", "--group", "of-many") == []
    assert read("many-*", "other", "--tail", "4") == ["many-a 4", "many-b 4", "other 3", "other 4"]
    assert read("many-*", "--offset", "-1", "--partition", "0", "--count", "9") == read(
        "many-*", "--offset", "-1", "-p", "0"
    )
    assert cli.errors("consume", "many-*", "nope-*") == ["no such topic: 'nope-*'"]


def test_members_of_a_share_group(cluster: Cluster, cli: CommandLine) -> None:
    cluster.create_topic("jobs")
    cli("configs", "set", "group", "workers", "share.auto.offset.reset=earliest")
    output(cluster, "produce", "jobs", stdin="one\ntwo\nthree\n")
    assert (
        cli("consume", "jobs", "--share-group", "workers", "--release", "--count", "1") == "one\n"
    )
    # Empty values count as not given, so that a script can pass its unset variables.
    empty = ("--key", "", "--grep", "", "--group", "", "--from", "", "--until", "")
    assert (
        cli("consume", "jobs", "--share-group", "workers", "--count", "2", *empty) == "one\ntwo\n"
    )
    assert (
        cli("consume", "jobs", "--share-group", "workers", "--reject", "--count", "1") == "three\n"
    )
    (line,) = cli.errors(
        "consume", "jobs", "--share-group", "workers", "--accept", "--reject", status=2
    )
    assert line == "--accept, --release and --reject exclude each other"


def test_the_cause_of_a_refused_record(cluster: Cluster) -> None:
    cluster.create_topic("latest-only", config={"cleanup.policy": "compact"})
    assert "topic latest-only is compacted, so each record needs a key" in refusal(
        cluster, "produce", "latest-only", stdin="no key\n"
    )


def test_refused_lines_go_to_a_file(cluster: Cluster, cli: CommandLine, tmp_path: Path) -> None:
    cluster.create_topic("picky", config={"max.message.bytes": "1000"})
    refused = tmp_path / "refused"
    lines = [
        '{"value": "one"}',
        '{"valu": "two"}',
        json.dumps({"value": "x" * 2000}),
        '{"value": "four"}',
    ]
    done = raftlog(
        cluster,
        "produce",
        "picky",
        "-J",
        "--rejects",
        str(refused),
        stdin="\n".join(lines),
        status=1,
    )
    assert "line 2 is not a valid record: unknown field 'valu'" in done.stderr
    assert f"2 lines refused, see {refused}" in done.stderr
    assert refused.read_text(encoding="utf-8").splitlines() == lines[1:3]
    assert cli("consume", "picky") == "one\nfour\n"
    (line,) = cli.errors("produce", "picky", "--file", str(refused), "--rejects", str(refused))
    assert line == f"{refused}: file exists"

    table = tmp_path / "table.csv"
    said = refusal(
        cluster,
        "produce",
        "picky",
        "--csv",
        "--rejects",
        str(table),
        stdin='id,name\n1,"a, b"\n2,b,c\n3,d\n',
    )
    assert table.read_bytes() == b"id,name\r\n2,b,c\n"
    assert "2 sent, 2 acknowledged" in said
    output(cluster, "produce", "picky", "--rejects", str(tmp_path / "none"), stdin="last\n")
    assert not (tmp_path / "none").exists()


def test_a_closed_pipe_is_not_an_error(cluster: Cluster) -> None:
    cluster.create_topic("piped")
    output(cluster, "produce", "piped", stdin="one\ntwo\n")
    reading_end, writing_end = os.pipe()
    os.close(reading_end)
    command = command_for(cluster, "consume", "piped")
    done = subprocess.run(command, stdout=writing_end, stderr=subprocess.PIPE, timeout=TIMEOUT_S)
    os.close(writing_end)
    assert (done.returncode, done.stderr) == (0, b"")


def test_a_group_commits_only_what_was_written(cluster: Cluster) -> None:
    cluster.create_topic("unread")
    output(cluster, "produce", "unread", stdin="one\ntwo\n")
    with open("/dev/full", "wb") as full_disk:
        command = command_for(cluster, "consume", "unread", "--group", "unlucky")
        done = subprocess.run(
            command, stdout=full_disk, stderr=subprocess.PIPE, text=True, timeout=TIMEOUT_S
        )
    assert (done.returncode, done.stderr) == (1, "raftlog: no space left on device\n")
    assert output(cluster, "consume", "unread", "--group", "unlucky") == "one\ntwo\n"


@pytest.mark.parametrize("words", ["--version >/dev/full 2>&1", "docs nosuch >&-"])
def test_an_output_that_fails_gives_the_status_1(words: str) -> None:
    command = f"{shlex.quote(sys.executable)} -m raftlog_cli {words}"
    done = subprocess.run(command, shell=True, capture_output=True, text=True, timeout=TIMEOUT_S)
    assert done.returncode == 1
    assert "Traceback" not in done.stderr


def test_a_reader_that_is_terminated_leaves_its_group(cluster: Cluster, cli: CommandLine) -> None:
    cluster.create_topic("left")
    output(cluster, "produce", "left", stdin="one\n")
    options = ["--group", "leavers", "--follow", "--from-beginning"]
    command = command_for(cluster, "consume", "left", *options)
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == "one\n"
        process.terminate()
        assert process.wait(TIMEOUT_S) == 0
    described = cli.json("groups", "describe", "leavers")
    assert (described["members"], described["lag"]) == ([], 0)


@pytest.mark.long
def test_a_reader_reports_that_the_cluster_is_gone() -> None:
    with Cluster(nodes=1) as lost:
        lost.create_topic("gone")
        command = command_for(lost, "consume", "gone", "--follow", "--from-beginning")
        process = subprocess.Popen(
            command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
        )
        assert process.stdout is not None
        assert process.stderr is not None
        output(lost, "produce", "gone", stdin="one\n")
        assert process.stdout.readline() == "one\n"
    with process:
        assert process.stderr.readline() == "raftlog: no broker can be reached, still trying\n"
        process.send_signal(signal.SIGINT)
        assert (process.wait(TIMEOUT_S), process.stdout.read()) == (0, "")


def test_an_interrupted_producer_reports_its_records(cluster: Cluster, cli: CommandLine) -> None:
    cluster.create_topic("cut")
    command = command_for(cluster, "produce", "cut")
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as process:
        assert process.stdin is not None
        assert process.stderr is not None
        process.stdin.write("".join(f"{number}\n" for number in range(1000)))
        process.stdin.flush()
        eventually(lambda: cli.json("topics", "describe", "cut")["partitions"][0]["end"])
        process.send_signal(signal.SIGINT)
        assert process.wait(TIMEOUT_S) == 130
        summary, reason = process.stderr.read().splitlines()
    sent = summary.partition(" ")[0]
    assert f"{sent} sent, {sent} acknowledged, 0 failed" in summary
    assert reason == "raftlog: interrupted"
