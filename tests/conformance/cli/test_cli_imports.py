"""An import that fails, and is run again as its error advises, has each row once."""

from __future__ import annotations

import gzip
import json
import os
import sys
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from command_line import CommandLine, options_for, output, refusal, unique
from raftlog_cli.commands.records.produce_input import Input

import raftlog
from raftlog.clients.connection.errors import ClientError
from tests.in_process import run_here
from tests.waiting import eventually

COUNTS = "day,north,south\n" + "".join(f"{n},5\n" if n == 15 else f"{n},5,6\n" for n in range(20))


@pytest.fixture
def topic(cli: CommandLine) -> str:
    name = unique("import")
    cli("topics", "create", name, "-p", "1")
    return name


def rows_of(cli: CommandLine, topic: str) -> list[Any]:
    text = output(cli.cluster, "consume", topic, "--isolation", "read-committed")
    return [json.loads(line) for line in text.splitlines()]


def days_of(cli: CommandLine, topic: str) -> list[int]:
    return [int(row["day"]) for row in rows_of(cli, topic)]


def piped(cli: CommandLine, text: bytes, *arguments: str, status: int = 0) -> str:
    """Run `produce` with a pipe as its input, and return its errors."""
    reading, writing = os.pipe()
    os.write(writing, text)
    os.close(writing)
    with open(reading) as pipe, mock.patch.object(sys, "stdin", pipe):
        return cli._run(("produce", *arguments, "--json"), status)[1]


@pytest.mark.parametrize("way", ["plain", "gzip", "redirected"])
def test_a_file_is_checked_first(cli: CommandLine, topic: str, tmp_path: Path, way: str) -> None:
    file = tmp_path / "counts"
    file.write_bytes(gzip.compress(COUNTS.encode()) if way == "gzip" else COUNTS.encode())
    command = ("produce", topic, "--csv", *(() if way == "redirected" else ("--file", str(file))))
    assert refusal(cli.cluster, *command, stdin=COUNTS).endswith("--short-rows; nothing was sent\n")
    output(cli.cluster, *command, "--short-rows", stdin=COUNTS)
    assert days_of(cli, topic) == list(range(20))


def test_a_refused_file_creates_no_topic_and_prints_its_counts(cli: CommandLine) -> None:
    name = unique("never")
    command = (*options_for(cli.cluster), "produce", name, "--csv", "--json")
    refused = json.loads(run_here(*command, stdin=COUNTS, status=1)[0])
    assert name not in cli("topics", "list")
    assert refused["sent"] == 0
    assert refused.keys() == json.loads(run_here(*command, "--short-rows", stdin=COUNTS)[0]).keys()


def test_python_checks_a_file_first(cli: CommandLine, topic: str, tmp_path: Path) -> None:
    file = tmp_path / "counts.csv"
    file.write_text(COUNTS)
    with raftlog.Admin(cli.cluster.bootstrap_servers, timeout_s=60) as admin:
        with pytest.raises(ClientError, match="short_rows"):
            admin.produce(topic, raftlog.RecordFile(file, format="csv"))
        admin.produce(topic, raftlog.RecordFile(file, format="csv", short_rows=True))
    assert days_of(cli, topic) == list(range(20))


def test_parquet_is_checked_against_its_schema(
    cli: CommandLine, topic: str, tmp_path: Path
) -> None:
    import pyarrow as pa
    import pyarrow.parquet as pq

    file = tmp_path / "days.parquet"
    pq.write_table(pa.table({"day": [1, 2, 2**40]}), file)
    schema = tmp_path / "day.avsc"
    schema.write_text('{"type":"record","name":"Day","fields":[{"name":"day","type":"int"}]}')
    options = ("--file", str(file), "--registry", "local", "--schema", str(schema))
    assert "record 3" in refusal(cli.cluster, "produce", topic, *options)
    assert rows_of(cli, topic) == []


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"key": None}, "needs a key"),
        ({"value": "x" * 2000}, "max.message.bytes=1000"),
        ({"partition": 1}, "no such partition"),
    ],
)
def test_a_file_is_checked_against_its_topic(
    cli: CommandLine, topic: str, change: dict[str, Any], reason: str
) -> None:
    cli("configs", "set", "topic", topic, "cleanup.policy=compact", "max.message.bytes=1000")
    good = {"key": "k", "value": "1"}
    lines = f"{json.dumps(good)}\n{json.dumps(good | change)}\n"
    error = refusal(cli.cluster, "produce", topic, "-J", stdin=lines)
    assert error.startswith("raftlog: record 2: ")
    assert reason in error
    assert rows_of(cli, topic) == []


@pytest.mark.parametrize(
    ("options", "skip"),
    [((), "15"), (("--transactional-id", "import", "--transaction-size", "10"), "10")],
)
def test_a_pipe_continues(
    cli: CommandLine, topic: str, options: tuple[str, ...], skip: str
) -> None:
    error = piped(cli, COUNTS.encode(), topic, "--csv", *options, status=1)
    assert error.endswith(f"--skip {skip}\n")
    piped(cli, COUNTS.encode(), topic, "--csv", "--short-rows", "--skip", skip)
    eventually(lambda: days_of(cli, topic) == list(range(20)))


def test_skip_counts_rejected_rows(cli: CommandLine, topic: str, tmp_path: Path) -> None:
    text = COUNTS.encode() + b'20,"5"x,6\n'
    command = (topic, "--csv", "--rejects")
    assert piped(cli, text, *command, str(tmp_path / "a"), status=1).endswith("--skip 20\n")
    piped(cli, text.replace(b"x", b""), *command, str(tmp_path / "b"), "--skip", "20")
    assert days_of(cli, topic) == [day for day in range(21) if day != 15]
    assert "only 1 record" in piped(cli, b"a\n", topic, "--skip", "20", status=1)


def test_a_point_is_not_guessed_next_to_decimal_commas(
    cli: CommandLine, topic: str, tmp_path: Path
) -> None:
    text = "day;price;code\n31.01.2026;1.250;1,5\n01.02.2026;9,50;1.2.2026\n"
    command = ("produce", topic, "--csv", "--types", "day=date,price=decimal(8,2)")
    for options in ((), ("--rejects", str(tmp_path / "rejects"))):
        error = refusal(cli.cluster, *command, *options, stdin=text)
        assert "--decimal-mark comma for 1250" in error
    output(cli.cluster, *command, "--decimal-mark", "comma", stdin=text)
    assert rows_of(cli, topic) == [
        {"day": "2026-01-31", "price": 1250, "code": "1,5"},
        {"day": "2026-02-01", "price": 9.5, "code": "1.2.2026"},
    ]


@pytest.mark.parametrize(
    ("text", "kind"),
    [
        ("id;n\na;1.200\nb;950\n", "double"),
        ("id;n\na;1.000\n", "long"),
        ('id,n\na,9.50\nb,"1,2345"\n', "double"),
    ],
)
def test_a_doubtful_number_stops_a_file(cli: CommandLine, topic: str, text: str, kind: str) -> None:
    command = ("produce", topic, "--csv", "--types", f"n={kind}")
    assert "--decimal-mark" in refusal(cli.cluster, *command, stdin=text)
    assert rows_of(cli, topic) == []


def test_commas_or_another_number_show_a_decimal_point(cli: CommandLine, topic: str) -> None:
    command = (topic, "--csv", "--types", "n=double")
    piped(cli, b"id,n\na,1.250\n", *command)
    for text in ("id\tn\na\t1.250\n", "id;n\na;1.250\nb;0.5\n"):
        output(cli.cluster, "produce", *command, stdin=text)
    assert [row["n"] for row in rows_of(cli, topic)] == [1.25, 1.25, 1.25, 0.5]


def test_a_pipe_stops_before_a_doubtful_number(cli: CommandLine, topic: str) -> None:
    text = b"id;n\na;950\nb;1.200\nc;9,50\n"
    command = (topic, "--csv", "--types", "n=double")
    assert piped(cli, text, *command, status=1).endswith("same order, continue with --skip 1\n")
    assert piped(cli, text, *command, "--skip", "1", status=1).endswith("--skip 1\n")
    piped(cli, text, *command, "--skip", "1", "--decimal-mark", "comma")
    assert [row["n"] for row in rows_of(cli, topic)] == [950, 1200, 9.5]


def test_rejects_keep_their_separator(cli: CommandLine, topic: str, tmp_path: Path) -> None:
    file = tmp_path / "rejects"
    text = "day;n\n31.01.26;1.250\n"
    piped(
        cli, text.encode(), topic, "--csv", "--types", "day=date", "--rejects", str(file), status=1
    )
    assert file.read_text() == text


@pytest.mark.parametrize(
    ("text", "options"),
    [
        (b'id,n\na,1.250\nb,"9,50"\n', ("--csv", "--types", "n=double")),
        (b'{"topic": "far", "value": "1"}\n{"valu": 2}\n', ("-J",)),
        (gzip.compress((b"x" * 999 + b"\n") * 400)[:-8] + bytes(8), ()),
    ],
    ids=["misread", "unordered", "damaged"],
)
def test_skip_is_not_advised(
    cli: CommandLine, topic: str, text: bytes, options: tuple[str, ...]
) -> None:
    assert piped(cli, text, topic, *options, status=1).endswith("with an empty topic\n")


def test_skip_passes_an_invalid_line(cli: CommandLine, topic: str) -> None:
    piped(cli, COUNTS.encode(), topic, "--csv", "--skip", "16")
    assert days_of(cli, topic) == [16, 17, 18, 19]


def test_a_check_registers_no_schema(cli: CommandLine, topic: str, tmp_path: Path) -> None:
    file = tmp_path / "rooms.csv"
    file.write_text("room\n101\n12B\n")
    schema = tmp_path / "room.avsc"
    schema.write_text('{"type":"record","name":"R","fields":[{"name":"room","type":"int"}]}')
    command = ("produce", topic, "--csv", "-f", str(file), "--registry", "local", "--schema")
    assert "line 3" in refusal(cli.cluster, *command, str(schema))
    with raftlog.Admin(cli.cluster.bootstrap_servers, timeout_s=60) as admin:
        with pytest.raises(ClientError, match="line 3"):
            admin.produce(
                topic, raftlog.RecordFile(file, format="csv"), registry="local", schema=schema
            )
        schema.write_text(schema.read_text().replace("int", "string"))
        output(cli.cluster, *command, str(schema))
    text = output(cli.cluster, "consume", topic, "--registry", "local")
    assert [json.loads(line)["room"] for line in text.splitlines()] == ["101", "12B"]


def test_a_file_beyond_the_defaults_creates_no_topic(cli: CommandLine) -> None:
    name = unique("never")
    assert "--compression" in refusal(cli.cluster, "produce", name, stdin="x" * 2**21)
    assert "no such partition" in refusal(cli.cluster, "produce", name, "-p", "99", stdin="x")
    assert name not in cli("topics", "list")


def test_the_batches_of_a_file_fit_its_topic(cli: CommandLine, topic: str) -> None:
    cli("configs", "set", "topic", topic, "max.message.bytes=1000")
    output(cli.cluster, "produce", topic, stdin="".join(f"{n}\n" for n in range(2000)))
    assert rows_of(cli, topic) == list(range(2000))


def test_a_pipe_counts_only_stored_records_as_acknowledged(cli: CommandLine, topic: str) -> None:
    cli("configs", "set", "topic", topic, "max.message.bytes=1000")
    reading, writing = os.pipe()
    os.write(writing, b"1\n" * 300 + b"9" * 2000 + b"\n")
    os.close(writing)
    with open(reading) as pipe, mock.patch.object(sys, "stdin", pipe):
        counts = json.loads(cli._run(("produce", topic, "--json"), 1)[0])
    assert (counts["sent"], counts["acknowledged"], counts["failed"]) == (301, 300, 1)
    assert rows_of(cli, topic) == [1] * 300


def test_an_interrupted_file_continues(cli: CommandLine, topic: str) -> None:
    records = Input.records

    def interrupted(*arguments: Any) -> Any:
        yield next(records(*arguments))
        raise KeyboardInterrupt

    command = (*options_for(cli.cluster), "produce", topic)
    with (
        mock.patch.object(Input, "records", interrupted),
        mock.patch("raftlog.clients.records.librdkafka_producer.sender.INTERRUPTED_S_MAX", 60),
    ):
        assert run_here(*command, stdin="1\n2\n", status=130)[1].endswith("--skip 1\n")
    run_here(*command, "--skip", "1", stdin="1\n2\n")
    assert rows_of(cli, topic) == [1, 2]


def test_a_file_that_shrinks_is_reported(cli: CommandLine, topic: str, tmp_path: Path) -> None:
    file = tmp_path / "lines"
    file.write_text("1\n2\n")
    records = Input.records

    def truncated(*arguments: Any) -> Any:
        file.write_text("1\n")
        return records(*arguments)

    with mock.patch.object(Input, "records", truncated):
        error = piped(cli, b"", topic, "--file", str(file), status=1)
    assert "truncated" in error
    assert "--skip" not in error
