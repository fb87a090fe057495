"""Prompts of commands whose input is a pipe or a file."""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

ASK = f"{shlex.quote(sys.executable)} -c " + shlex.quote(
    """
import sys
from raftlog.clients.connection.errors import ClientError, InvalidArgument
from raftlog_cli.terminal.output import confirm, offer_to_stop
try:
    ask = offer_to_stop if "--harmless" in sys.argv else confirm
    ask("Delete?", yes="--yes" in sys.argv)
    print("done", *sys.argv[1:])
except InvalidArgument as error:
    assert "--yes" in str(error)
    print("unanswered", *sys.argv[1:])
except ClientError:
    print("kept", *sys.argv[1:])
"""
)

pytestmark = pytest.mark.skipif(
    sys.platform != "linux", reason="the input of a pipe can be looked at only on Linux"
)


def shell(script: str) -> list[str]:
    done = subprocess.run(
        ["bash", "-c", script.replace("ASK", ASK)],
        capture_output=True,
        text=True,
        timeout=120,
        stdin=subprocess.DEVNULL,
    )
    assert done.returncode == 0, done.stderr
    assert not done.stderr, done.stderr
    return done.stdout.splitlines()


@pytest.mark.parametrize(
    "script",
    [
        "echo n | ASK",
        "echo No | ASK",
        "printf no | ASK",
        r"printf 'n\r\n' | ASK",
        "(sleep 0.1; echo n) | ASK",
        "yes n 2>/dev/null | ASK",
        "ASK <<< n",
        "echo n | timeout 60 ASK",
    ],
)
def test_a_no_stops_the_command(script: str) -> None:
    assert shell(script) == ["kept"]


@pytest.mark.parametrize(
    ("script", "outcome"),
    [
        ("echo y | ASK", "done"),
        ("yes 2>/dev/null | ASK", "done"),
        ("echo n | ASK --yes", "done"),
        ("echo | ASK", "unanswered"),
        ("true | ASK", "unanswered"),
        ("ASK < /dev/null", "unanswered"),
        ("ASK <&-", "unanswered"),
        ("echo yesterday | ASK", "unanswered"),
        ("sleep 1 | ASK", "unanswered"),
        ("ASK --harmless < /dev/null", "done"),
        ("echo n | ASK --harmless", "kept"),
    ],
)
def test_only_a_harmless_step_needs_no_answer(script: str, outcome: str) -> None:
    assert [line.split()[0] for line in shell(script)] == [outcome]


@pytest.mark.parametrize(
    ("redirection", "typed", "outcome"),
    [("2>&1 | cat", "n", "kept"), ("2>&1 | cat", "y", "done"), ("2>/dev/null", "n", "kept")],
)
def test_the_question_is_asked_at_the_terminal_of_the_input(
    redirection: str, typed: str, outcome: str
) -> None:
    ours, theirs = os.openpty()
    try:
        os.write(ours, f"{typed}\n".encode())
        printed = subprocess.check_output(
            ["bash", "-c", f"{ASK} {redirection}"], stdin=theirs, text=True, timeout=120
        )
        assert printed == f"{outcome}\n"
        os.write(theirs, b"end")
        shown = b""
        while not shown.endswith(b"end"):
            shown += os.read(ours, 1024)
        assert b"Delete? [y/N]" in shown
    finally:
        os.close(ours)
        os.close(theirs)


@pytest.mark.long
@pytest.mark.parametrize("items", [["a", "yes", "b"], ["a", "n"]], ids="-".join)
def test_a_loop_keeps_its_list(items: list[str], tmp_path: Path) -> None:
    loop = "while read -r item; do ASK $item; done"
    expected = [f"unanswered {item}" for item in items]
    listed = tmp_path / "list"
    listed.write_text("".join(f"{item}\n" for item in items))
    assert shell(f"cat {listed} | {loop}") == expected
    assert shell(f"{loop} < {listed}") == expected
    assert (
        shell(f"cat {listed} | while read -r item; do found=$(ASK $item | cat); echo $found; done")
        == expected
    )


def test_a_parent_that_answers_by_a_socket() -> None:
    import socket

    ours, theirs = socket.socketpair()
    with ours, theirs:
        ours.sendall(b"n\n")
        asked = subprocess.Popen(
            ["bash", "-c", f"exec {ASK}"], stdin=theirs, stdout=subprocess.PIPE, text=True
        )
        theirs.close()
        assert asked.communicate(timeout=120)[0] == "kept\n"
