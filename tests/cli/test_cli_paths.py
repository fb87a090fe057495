"""Paths that the shell has not expanded."""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import reduce
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import typer
from raftlog_cli.main import make_app, run

from raftlog.base.system.shells import PosixShell, PowerShell
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.records.text.input import opened
from tests.in_process import run_here


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    return tmp_path / "home"


@pytest.mark.parametrize(
    "line",
    [
        "up --dir",
        "start -c",
        "sink --delta",
        "sink --iceberg",
        "sql --output",
        "produce --file",
        "produce --client-config",
        "log dump files",
    ],
)
def test_a_tilde_is_the_home_directory(home: Path, line: str) -> None:
    *names, flag = line.split()
    command: Any = typer.main.get_command(make_app(names[:1]))
    for name in names:
        command = command.commands[name]
    (parameter,) = (parameter for parameter in command.params if flag in parameter.opts)
    read = {
        value: Path(parameter.type.convert(value, parameter, None))
        for value in ("~", "~/x", "./~/x", "~x")
    }
    assert read == {"~": home, "~/x": home / "x", "./~/x": Path("~/x"), "~x": Path("~x")}


def test_a_folder_named_tilde_is_not_created_but_still_found(
    home: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert (
        run(
            [
                "quorum",
                "init",
                "--node-id",
                "1",
                "--voters",
                "1@127.0.0.1:2",
                "--listener",
                "127.0.0.1:1",
                "--dir=~/one",
            ]
        )
        == 0
    )
    assert (home / "one/server.properties").exists()
    assert not Path("~").exists()
    Path("~/old").mkdir(parents=True)
    assert run(["status", "--dir=~/old"]) == 1
    assert f"not running in {Path('~/old').absolute()}\n" in capsys.readouterr().out


def test_dump_expands_patterns(home: Path, capsys: pytest.CaptureFixture[str]) -> None:
    Path("[d]").mkdir()
    for name in ("1.index", "2.index"):
        Path("[d]", name).touch()
    assert run(["log", "dump", "[d]/*.index"]) == 0
    assert capsys.readouterr().out == "[d]/1.index:\n[d]/2.index:\n"
    assert run(["log", "dump", "[d]/*.timeindex"]) == 1
    assert "no such file" in capsys.readouterr().err


def test_a_directory_is_called_one_also_on_windows(tmp_path: Path) -> None:
    denied = mock.patch.object(Path, "open", side_effect=PermissionError(13, "Permission denied"))
    with pytest.raises(ClientError, match="is a directory"), denied, opened(tmp_path):
        pass


def test_the_scripts_of_kafka_are_those_of_the_system() -> None:
    assert PosixShell().kafka_script("kafka-server-start") == "bin/kafka-server-start.sh"
    assert (
        PowerShell().command(PowerShell().kafka_script("kafka-server-start"), "FILE")
        == r"bin\windows\kafka-server-start.bat FILE"
    )


def path_options(command: Any, *names: str) -> Iterator[list[str]]:
    """Yield each option whose help calls its value a path, a file or a directory."""
    for parameter in command.params:
        is_path = (
            re.search("PATH|FILE|DIR", parameter.metavar or "") or "--archive" in parameter.opts
        )
        if parameter.param_type_name == "option" and (is_path or parameter.type.name == "path"):
            yield from ([*names, flag] for flag in parameter.opts)
    for name, member in getattr(command, "commands", {}).items():
        yield from path_options(member, *names, name)


def test_no_option_takes_the_next_option_as_its_path(home: Path) -> None:
    program: Any = typer.main.get_command(make_app())
    lines = list(path_options(program))
    assert ["up", "-d"] in lines
    for *names, flag in lines:
        # Only parse, so that no command runs if this fails.
        command = reduce(lambda group, name: group.commands[name], names, program)
        root = program.make_context("raftlog", [*names, flag, "--json"], resilient_parsing=True)
        with pytest.raises(Exception, match="needs a path, but the option --json follows"):
            command.make_context("command", [flag, "--json"], parent=root)


def test_a_path_can_still_begin_with_dashes(home: Path) -> None:
    for words in (["--dir=--x"], ["-d", "./--x"], ["-d--x"]):
        assert "--x\n" in run_here("status", *words, status=1)[0]
    assert "-x\n" in run_here("status", "-d", "-x", status=1)[0]
    assert "needs a path" in run_here("status", "-d", "-h", status=2)[1]
    assert "--detach" in run_here("up", "-d", "--secure", "--nodes", "0", status=2)[1]
    assert not list(Path().iterdir())
