"""The help, and the answers to unknown commands and pages."""

import pytest

from tests.in_process import run_here


def test_an_example_and_the_commands_come_before_the_options() -> None:
    text, _ = run_here("--help")
    assert text.index("raftlog up") < text.index("  docs ") < text.index("--bootstrap-server")


@pytest.mark.parametrize(
    ("line", "command"),
    [
        ("help", ""),
        ("help help", ""),
        ("--json help topics", "topics"),
        ("help topics create", "topics create"),
        ("topics help create", "topics create"),
        ("help docs tutorial --profile", "docs"),
    ],
)
def test_help_as_a_command(line: str, command: str) -> None:
    assert run_here(*line.split()) == run_here(*command.split(), "--help")


@pytest.mark.parametrize(
    ("line", "meant"),
    [
        ("schemas", "registry"),
        ("help prodcue", "produce"),
        ("topics ls", "list"),
        ("help tutorial", "docs tutorial"),
        ("export", "consume"),
        ("version", "raftlog --version"),
    ],
)
def test_an_unknown_command_gets_one_suggestion(line: str, meant: str) -> None:
    assert f"Did you mean {meant!r}?" in run_here(*line.split(), status=2)[1]


def test_an_unknown_page_names_only_similar_ones() -> None:
    _, error = run_here("docs", "tutorail", status=1)
    assert "(similar: tutorial); `raftlog docs` lists all pages" in error
