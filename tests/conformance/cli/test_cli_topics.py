"""`raftlog topics` and `raftlog offsets`."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from command_line import CommandLine, produce, unique
from raftlog_cli.command import CommandSession
from raftlog_cli.commands.records.printer import Printer
from raftlog_cli.commands.topics import changes

from raftlog import Admin
from raftlog.base.ids import TopicPartition
from raftlog.clients.connection.session import Session
from raftlog.clients.records.consuming import COMMAND, ConsumeOptions
from raftlog.clients.records.record_reader.reader import Reader, Selection
from raftlog.clients.records.text.output_formats import compile_format

FIRST_MS = 1_700_000_000_000


def test_change_the_configs_of_topics(cli: CommandLine) -> None:
    first = unique("altered")
    second = unique("altered")
    cli("topics", "create", "--if-not-exists", first, second)
    assert (
        cli("topics", "alter", first, second, "-c", "retention.ms=1000")
        == f"altered topic {first}: retention.ms\naltered topic {second}: retention.ms\n"
    )
    assert cli.json("topics", "describe", first)["configs"] == {"retention.ms": "1000"}
    outcome = cli.json(
        "topics",
        "alter",
        first,
        "nowhere",
        "-c",
        "max.message.bytes=100",
        "-u",
        "retention.ms",
        status=1,
    )
    assert outcome["altered"] == [{"type": "topic", "name": first}]
    assert [item["name"] for item in outcome["failed"]] == ["nowhere"]
    assert cli.json("topics", "describe", first)["configs"] == {"max.message.bytes": "100"}
    (line,) = cli.errors("topics", "alter", first, "-c", "retention.ms=soon")
    assert line.startswith(f"topic {first}: ")
    assert "retention.ms" in line
    cli("topics", "alter", first, "-c", "retention.ms=5000", "--validate-only")
    assert cli.json("topics", "describe", first)["configs"] == {"max.message.bytes": "100"}


def test_errors_say_why_a_topic_cannot_be_written(cli: CommandLine, tmp_path: Path) -> None:
    first = unique("a.b")
    records = tmp_path / "records"
    second = first.replace("a.b", "a_b")
    records.write_text("tea\n")
    cli("topics", "create", first)
    assert cli.errors("produce", second, "--file", str(records)) == [
        (
            f"topic '{second}' does not exist and can't be created: "
            f"Topic '{second}' collides with existing topic: {first}"
        )
    ]
    assert "1 to 249 letters" in cli.errors("produce", "x" * 250, "--file", str(records))[0]
    assert cli.errors("configs", "get", "topic", "nowhere") == ["topic nowhere: no such topic"]


def test_add_partitions(cli: CommandLine) -> None:
    topic = unique("widened")
    cli("topics", "create", "--if-not-exists", topic, "-p", "1", "-r", "2")
    assert (
        cli("topics", "add-partitions", topic, "--to", "3")
        == f"topic {topic} now has 3 partitions\n"
    )
    cli("topics", "add-partitions", topic, "--to", "5", "--replica-assignment", "1:2,3:1")
    described = cli.json("topics", "describe", topic)
    assert [item["replicas"] for item in described["partitions"]][3:] == [[1, 2], [3, 1]]
    assert len(cli.errors("topics", "add-partitions", topic, "--to", "2")) == 1
    outcome = cli.json(
        "topics", "add-partitions", topic, "nowhere", "--to", "6", "--validate-only", status=1
    )
    assert (
        [item["topic"] for item in outcome["altered"]],
        [item["topic"] for item in outcome["failed"]],
    ) == ([topic], ["nowhere"])
    assert len(cli.json("topics", "describe", topic)["partitions"]) == 5


def test_delete_records(cli: CommandLine, tmp_path: Path) -> None:
    topic = unique("shortened")
    cli("topics", "create", "--if-not-exists", topic, "-p", "3", "-c", "retention.ms=-1")
    produce(cli.cluster, topic, {0: 20, 1: 20, 2: 20}, first_ms=FIRST_MS)
    assert cli.json("topics", "delete-records", "--yes", f"{topic}:0,2", "-o", "0=5", "-o", "7")[
        "deleted"
    ] == [
        {"topic": topic, "partition": 0, "low_watermark": 5},
        {"topic": topic, "partition": 2, "low_watermark": 7},
    ]
    cli("topics", "delete-records", "--yes", f"{topic}:1", "--before", str(FIRST_MS + 12))
    plan = tmp_path / "plan.json"
    plan.write_text(
        json.dumps({"version": 1, "partitions": [{"topic": topic, "partition": 2, "offset": 9}]})
    )
    cli("topics", "delete-records", "--yes", "--file", str(plan))
    described = cli.json("topics", "describe", topic)["partitions"]
    assert [(item["start"], item["end"]) for item in described] == [(5, 20), (12, 20), (9, 20)]
    outcome = cli.json(
        "topics", "delete-records", "--yes", topic, "-o", "0=21", "-o", "13", status=1
    )
    assert [item["partition"] for item in outcome["deleted"]] == [1, 2]
    assert [(item["partition"], item["error"]) for item in outcome["failed"]] == [
        (0, "offset out of range")
    ]
    plan.write_text(
        json.dumps(
            {
                "version": 1,
                "partitions": [{"topic": topic, "partition": -1, "offset": 9, "replicas": [1]}],
            }
        )
    )
    for words in (("delete-records", "--file"), ("reassign", "--plan")):
        assert cli.errors("topics", *words, str(plan)) == [f"{plan}: {topic} has no partition -1"]
    cli("topics", "delete-records", "--yes", topic, "--before", "2100-01-01")
    cli("topics", "delete-records", "--yes", topic, "--before", "9999-12-31T23:59:59-12:00")
    assert cli("topics", "delete-records", "--yes", topic, "--all").split().count("20") == 3
    assert cli.errors("topics", "delete-records", "--yes", "nowhere", "--all") == [
        "no such topic: 'nowhere'"
    ]


def test_records_that_arrive_during_the_question_are_kept(
    cli: CommandLine, monkeypatch: pytest.MonkeyPatch
) -> None:
    topic = unique("asked")
    cli("topics", "create", "--if-not-exists", topic, "-p", "1", "-c", "retention.ms=-1")
    produce(cli.cluster, topic, {0: 3}, first_ms=FIRST_MS)
    monkeypatch.setattr(
        changes, "confirm", lambda *_, **__: produce(cli.cluster, topic, {0: 2}, first_ms=FIRST_MS)
    )
    with Admin(cli.cluster.bootstrap_servers, timeout_s=60) as admin:
        assert (
            changes.delete_records(
                CommandSession(cli.cluster.bootstrap_servers, timeout_s=60),
                [topic],
                before="2100-01-01",
            )
            == 0
        )
        assert [record.offset for record in admin.consume(topic)] == [3, 4]


def test_consume_reports_deleted_records(
    cli: CommandLine, capfd: pytest.CaptureFixture[str]
) -> None:
    """Records may be deleted after the command has looked up the start of a partition."""
    topic = unique("late")
    cli("topics", "create", "--if-not-exists", topic, "-p", "1")
    produce(cli.cluster, topic, {0: 10})
    cli("topics", "delete-records", "--yes", topic, "-o", "5")
    printer = Printer(compile_format("%o "), lambda: "", ConsumeOptions(behavior=COMMAND))
    reader = Reader(Session(cli.cluster.bootstrap_servers), [topic], events=printer)
    reader.assign({TopicPartition(topic, 0): 0}, {})
    printer.print_all(reader.chunks(Selection()))
    reader.close()
    problem = (
        "the next record was deleted before it could be read; "
        "continuing at the start of the partition"
    )
    assert capfd.readouterr() == ("5 6 7 8 9 ", f"raftlog: {topic}-0: {problem}\n")


def test_show_offsets(cli: CommandLine) -> None:
    topic = unique("measured")
    cli("topics", "create", "--if-not-exists", topic, "-p", "2", "-c", "retention.ms=-1")
    produce(cli.cluster, topic, {1: 10}, first_ms=FIRST_MS)
    cli("topics", "delete-records", "--yes", f"{topic}:1", "-o", "2")
    assert cli.json("offsets", topic)["offsets"] == [
        {
            "topic": topic,
            "partition": 0,
            "earliest": 0,
            "latest": 0,
            "records_max": 0,
        },
        {
            "topic": topic,
            "partition": 1,
            "earliest": 2,
            "latest": 10,
            "records_max": 8,
        },
    ]
    at_time = cli.json("offsets", f"{topic[:-2]}*:1", "--at", str(FIRST_MS + 4))["offsets"]
    assert at_time == [{"topic": topic, "partition": 1, "offset": 4, "timestamp": FIRST_MS + 4}]
    youngest = cli.json("offsets", topic, "--at", "max-timestamp")["offsets"]
    assert [(item["offset"], item["timestamp"]) for item in youngest] == [
        (None, None),
        (9, FIRST_MS + 9),
    ]
    assert cli("offsets", topic).splitlines()[0].split() == [
        "TOPIC",
        "PARTITION",
        "EARLIEST",
        "LATEST",
        "RECORDS",
        "MAX",
    ]
    assert cli.errors("offsets", f"{topic}:7") == [f"no partition 7 in {topic!r}: it has 0 to 1"]
    assert "__consumer_offsets" not in {item["topic"] for item in cli.json("offsets")["offsets"]}


def test_elect_leaders(cli: CommandLine, tmp_path: Path) -> None:
    topic = unique("led")
    cli("topics", "create", "--if-not-exists", topic, "--replica-assignment", "1:2,2:3")
    outcome = cli.json("topics", "elect-leaders", topic)
    assert (outcome["elected"], outcome["failed"]) == ([], [])
    assert [item["partition"] for item in outcome["unchanged"]] == [0, 1]
    assert cli("topics", "elect-leaders", topic) == "no change for 2 partitions\n"
    plan = tmp_path / "another-order.json"  # Changes only the preferred leader.
    plan.write_text(
        json.dumps(
            {"version": 1, "partitions": [{"topic": topic, "partition": 0, "replicas": [2, 1]}]}
        )
    )
    cli("topics", "reassign", "--plan", str(plan), "--execute", "--watch")
    cli("topics", "elect-leaders", f"{topic}:0")
    assert cli.json("topics", "describe", topic)["partitions"][0]["leader"] == 2
    cli("topics", "elect-leaders", "--all")
    assert cli.errors("topics", "elect-leaders", "nowhere") == ["no such topic: 'nowhere'"]
