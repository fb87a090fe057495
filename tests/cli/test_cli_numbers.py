"""Numeric options: how people write them, and their limits."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
import typer
from raftlog_cli.main import make_app, run
from raftlog_cli.numbers import BITS, NUMBER_TYPES, parse_seconds

from raftlog.clients.admin.queries.configs import parse_change
from raftlog.clients.connection.errors import InvalidArgument


def test_seconds() -> None:
    assert [parse_seconds(text) for text in ("5", "0.5", "500ms", "2m", " 1_000 ")] == [
        5,
        0.5,
        0.5,
        120,
        1000,
    ]
    for text in ("nan", "inf", "-1", "x", "", "1,5", "1e99"):
        with pytest.raises(typer.BadParameter):
            parse_seconds(text)


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        (
            ["topics", "create", "t", "-p", "3000000000"],
            "'3000000000' is out of range: the maximum is 2147483647",
        ),
        (["topics", "add-partitions", "t", "--to", "3000000000"], "the maximum is 2147483647"),
        (["topics", "create", "t", "-r", "70000"], "the maximum is 32767"),
        (["topics", "create", "t", "-p", "1,000"], "write 1000 or 1"),
        (["cluster", "can-stop", "1,2"], "write 1 2"),
        (["cluster", "can-stop", "1,101,102"], "write 1 101 102"),
        (
            ["topics", "create", "t", "-c", "segment.bytes=10MB"],
            "segment.bytes: '10MB' may be 10000000 or 10485760 bytes",
        ),
        (["produce", "t", "--rate", "nan"], "out of range"),
        (["--timeout", "5x", "topics", "list"], "'5x' is not like 90s"),
    ],
)
def test_refused_numbers(
    arguments: list[str], reason: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(arguments) == 2
    assert reason in capsys.readouterr().err


def test_configs_with_units() -> None:
    assert parse_change("retention.ms=7d").value == "604800000"
    assert parse_change("leader.replication.throttled.replicas+=1,000").value == "1,000"
    with pytest.raises(InvalidArgument, match=r"retention\.ms: '7x' is not like"):
        parse_change("retention.ms=7x")


def numeric_parameters(command: Any) -> Iterator[str]:
    yield from (each.name for each in command.params if each.type.name in NUMBER_TYPES)
    for subcommand in getattr(command, "commands", {}).values():
        yield from numeric_parameters(subcommand)


def test_each_size_belongs_to_a_parameter() -> None:
    names = set(numeric_parameters(typer.main.get_command(make_app())))
    assert BITS.keys() - names == set()
