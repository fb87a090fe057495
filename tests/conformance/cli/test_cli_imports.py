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

import raftlog
from raftlog.client.errors import ClientError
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


def test_a_doubtful_point_gets_one_warning(cli: CommandLine, topic: str) -> None:
    command = (*options_for(cli.cluster), "produce", topic, "--csv", "--types", "n=double")
    assert run_here(*command, stdin="id;n\na;1.250\n")[1].count("--decimal-mark") == 1
    assert "--decimal-mark" not in run_here(*command, stdin="id;n\na;1.250\nb;0.5\n")[1]
