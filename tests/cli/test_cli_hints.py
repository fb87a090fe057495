"""The options of other tools get a hint, and what a hint names exists."""

from __future__ import annotations

import re
from itertools import takewhile
from typing import Any

import pytest
import typer
from raftlog_cli.hints import GENERAL_HINTS, HINTS
from raftlog_cli.main import MEANT, make_app

from tests.in_process import run_here


@pytest.fixture(scope="module")
def commands() -> dict[str, Any]:
    found = {}
    waiting: list[tuple[str, Any]] = [("", typer.main.get_command(make_app()))]
    for name, command in waiting:
        found[name] = command
        members = getattr(command, "commands", {})
        waiting += ((f"{name} {word}".strip(), member) for word, member in members.items())
    return found


def options_of(command: Any) -> set[str]:
    return {name for parameter in command.params for name in parameter.opts}


def named_in(text: str) -> set[str]:
    return set(re.findall(r"(?<!\S)--?[a-z][\w-]*", text))


@pytest.mark.parametrize(
    ("line", "advice"),
    [
        ("consume orders --max-messages 3", "--count"),
        ("consume orders -e", "--follow"),
        ("consume orders -X a=b", "--client-config"),
        ("topics list --config a.properties", "--client-config"),
        ("consume orders --timestamp 5", "--from"),
        ("http orders --host 127.0.0.1", "--listen"),
        ("chaos run --bootstrap 127.0.0.1:1", "--bootstrap-server"),
        ("consume orders --property print.key=true", "--format"),
        ("consume orders --since=1h", "--from"),
        ("consume --topic orders", "raftlog consume orders"),
        ("produce orders --property parse.key=true", "--key-separator"),
        ("--brokers a:1 topics list", "--bootstrap-server"),
        ("topics list --brokers a:1", "--bootstrap-server"),
        ("topics --list", "raftlog topics list"),
        ("groups describe --group g", "raftlog groups describe GROUP"),
        ("cluster history --since 1h", "--from"),
        ("-b a:1 -L", "raftlog topics describe"),
        ("up -d", "--detach"),
        ("history", "cluster history"),
        ("reset-offsets", "groups reset-offsets"),
    ],
)
def test_a_first_attempt_fails_and_gets_a_way_forward(line: str, advice: str) -> None:
    (error,) = run_here(*line.split(), status=2)[1].splitlines()
    assert advice in error


def test_the_format_of_kcat_is_not_taken_for_a_topic() -> None:
    assert "--format" in run_here("-b", "127.0.0.1:1", "consume", "t", "-f", r"%s\n", status=1)[1]


def test_a_hint_names_no_option_that_the_command_lacks_or_ignores() -> None:
    assert "--from" not in run_here("topics", "list", "--since", "1h", status=2)[1]
    assert "--bootstrap" not in run_here("status", "--brokers", "a:1", status=2)[1]


def test_each_hint_is_shown_and_can_be_followed(commands: dict[str, Any]) -> None:
    for name, hints in HINTS.items():
        for options, hint in hints.items():
            for option in options.split():
                with pytest.raises(Exception, match=re.escape(hint)):
                    commands[name].make_context(f"raftlog {name}", [option])
            for line in re.findall("`raftlog (.*?)`", hint):
                words = takewhile(re.compile("[a-z][a-z-]*").fullmatch, line.split())
                path = ""
                for word in words:
                    if hasattr(commands[path], "commands"):
                        path = f"{path} {word}".strip()
                assert named_in(line) <= options_of(commands[path]), hint
            assert named_in(re.sub("`.*?`", "", hint)) <= options_of(commands[name]), hint


def test_general_hints_and_meant_commands_exist(commands: dict[str, Any]) -> None:
    for hint in GENERAL_HINTS.values():
        assert any(named_in(hint) <= options_of(each) for each in commands.values()), hint
    assert set(MEANT.values()) - {"list", "docs tutorial"} <= commands.keys()
