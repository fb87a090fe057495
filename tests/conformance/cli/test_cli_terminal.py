"""Tables, progress bars and questions on a terminal."""

from __future__ import annotations

import json
import os
import pty
import re
import subprocess
from pathlib import Path

import pytest
from command_line import TIMEOUT_S, Served, command_for, from_json, output, unique

from raftlog import Admin

# `consume` shows and erases this line only if it runs for long, as on a busy machine.
PROGRESS_LINE = re.compile(r"\r[^\r\n]*\x1b\[K")


class Terminal:
    """Runs commands in a pseudo-terminal."""

    def __init__(self, cluster: Served) -> None:
        self._command = command_for(cluster)

    def run(
        self, *arguments: str, typed: str = "", stdout: int | None = None, columns: int = 120
    ) -> tuple[int, str]:
        """Run a command.

        Returns its exit status and its output on the terminal. `stdout` redirects standard output
        to a file descriptor.
        """
        ours, theirs = pty.openpty()
        environment = {**os.environ, "TERM": "xterm", "COLUMNS": str(columns)}
        with subprocess.Popen(
            [*self._command, *arguments],
            stdin=theirs,
            stdout=stdout or theirs,
            stderr=theirs,
            env=environment,
        ) as process:
            os.close(theirs)
            os.write(ours, typed.encode())
            shown = b""
            while True:
                try:
                    part = os.read(ours, 4096)
                except OSError:  # The other end of the terminal is closed.
                    part = b""
                if not part:
                    break
                shown += part
            os.close(ours)
            text = shown.decode(errors="replace")
            return process.wait(TIMEOUT_S), PROGRESS_LINE.sub("", text)


@pytest.fixture
def terminal(admin_cluster: Served) -> Terminal:
    return Terminal(admin_cluster)


def test_destructive_commands_ask_for_confirmation(
    terminal: Terminal, admin_cluster: Served
) -> None:
    topic = unique("asked")
    output(admin_cluster, "topics", "create", "--if-not-exists", topic)
    status, shown = terminal.run("topics", "delete", topic, typed="n\n")
    assert (status, "Delete" in shown, "raftlog: nothing was done" in shown) == (1, True, True)
    assert topic in output(admin_cluster, "topics", "list")
    status, shown = terminal.run("topics", "delete-records", topic, "--all", "--yes")
    assert status == 0
    assert "[y/N]" not in shown
    status, shown = terminal.run("topics", "delete", topic, typed="y\n")
    assert status == 0
    assert f"deleted topic {topic}" in shown
    assert topic not in output(admin_cluster, "topics", "list")
    status, shown = terminal.run("topics", "delete", topic)
    assert status == 1, "there is nothing to delete"
    assert "[y/N]" not in shown, "there is nothing to delete"


def test_deleting_records_says_how_many(terminal: Terminal, admin_cluster: Served) -> None:
    topic = unique("counted")
    with Admin(admin_cluster.bootstrap_servers) as admin:
        admin.create_topic(topic, partitions=1)
        admin.produce(topic, ["x"] * 10)
    for choice, typed, question in (
        (("--before", "-1d"), "n\n", "Delete 0 records of 1 partition?"),
        (("--offset", "3"), "y\n", "Delete up to 3 records of 1 partition?"),
        (("--all",), "n\n", "Delete up to 7 records of 1 partition?"),
    ):
        _, shown = terminal.run("topics", "delete-records", topic, *choice, typed=typed)
        assert question in shown


def test_a_refused_record_is_shown_before_the_next_one_is_typed(
    terminal: Terminal, admin_cluster: Served
) -> None:
    topic = unique("typed")
    output(
        admin_cluster, "topics", "create", "--if-not-exists", topic, "-c", "cleanup.policy=compact"
    )
    status, shown = terminal.run("produce", topic, typed="a\nb\n\x04")
    assert status == 1
    assert re.search("^raftlog: topic .*each record needs a key", shown, re.MULTILINE)


def test_tables_on_a_terminal(terminal: Terminal, admin_cluster: Served) -> None:
    status, shown = terminal.run("cluster", "brokers")
    assert status == 0
    assert "─" in shown
    assert "active" in shown
    # Without colours.
    shown = re.sub(r"\x1b\[[\d;]*m", "", terminal.run("quorum", "status", columns=40)[1])
    assert "log end" in shown
    assert "last caught up ms" in shown.partition("too narrow for: ")[2]
    assert all(len(line) <= 40 for line in shown.partition("The terminal")[0].splitlines())
    status, shown = terminal.run("--json", "cluster", "brokers")
    assert status == 0
    assert shown.startswith("[{")
    assert "\x1b" not in shown


@pytest.mark.long
def test_a_command_says_why_it_prints_nothing(terminal: Terminal, admin_cluster: Served) -> None:
    topic = unique("quiet")
    output(admin_cluster, "topics", "create", "--if-not-exists", topic, "-p", "1")
    status, shown = terminal.run("consume", topic)
    assert (status, shown) == (0, "there are no records to print\r\n")
    output(admin_cluster, "produce", topic, "-k", "a", stdin="1\n2\n")
    assert terminal.run("consume", topic, "--key", "b")[1].endswith(
        "none of the 2 records matches\r\n"
    )


def test_the_progress_bar_is_on_standard_error(
    terminal: Terminal, admin_cluster: Served, tmp_path: Path
) -> None:
    topic = unique("barred")
    output(admin_cluster, "topics", "create", "--if-not-exists", topic, "-r", "1")
    (tmp_path / "records").write_text("x\n" * 1000)
    with (tmp_path / "out").open("wb") as out:
        status, shown = terminal.run(
            "--json", "produce", topic, "--file", str(tmp_path / "records"), stdout=out.fileno()
        )
        assert status == 0
        assert "━" in shown
        assert "1,000 acknowledged" in shown
        status, shown = terminal.run(
            "topics",
            "reassign",
            topic,
            "-r",
            "3",
            "--execute",
            "--watch",
            "--yes",
            stdout=out.fileno(),
        )
        assert status == 0
    written = (tmp_path / "out").read_text()
    assert '"acknowledged": 1000' in written
    assert "complete" in written
    assert "\x1b" not in written
    assert (
        len(from_json(admin_cluster, "topics", "describe", topic)["partitions"][0]["replicas"]) == 3
    )


@pytest.mark.long
def test_control_characters_are_escaped_only_on_a_terminal(
    terminal: Terminal, admin_cluster: Served
) -> None:
    """A record or a name must not be able to change the window title or hide what was printed
    before.
    """
    topic = unique("title")
    group = unique("\x1b]0;owned\x07")
    attack = "\x1b]0;owned\x07\x9b2J\x7f"
    output(admin_cluster, "topics", "create", "--if-not-exists", topic, "-p", "1")
    line = json.dumps({"key": attack, "value": f"{attack}\té", "headers": {attack: attack}})
    output(admin_cluster, "produce", topic, "--json-lines", stdin=line)
    escaped = r"\u001b]0;owned\u0007\u009b2J\u007f"
    shown = terminal.run("consume", topic, "--format", "\x1b[1m%k\x1b[0m %v %h\\n")[1]
    # Escape codes in the user's format are kept.
    assert shown == f"\x1b[1m{escaped}\x1b[0m {escaped}\té {escaped}={escaped}\r\n"
    shown = terminal.run("--json", "consume", topic)[1]
    assert shown.rstrip("\r\n").isprintable()
    assert json.loads(shown)["key"] == attack
    assert output(admin_cluster, "consume", topic, "--format", "%k") == attack
    output(admin_cluster, "groups", "reset-offsets", group, "-t", topic, "--to-latest", "--execute")
    for arguments in (("list",), ("describe", group), ("describe", group + "?")):
        shown = terminal.run("groups", *arguments)[1]
        assert r"\u001b]0;owned\u0007" in shown
        assert "\x07" not in shown
