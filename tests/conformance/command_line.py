"""The `raftlog` command as its users call it: its output and its exit status."""

from __future__ import annotations

import contextlib
import json
import os
import re
import subprocess
import sys
import uuid
from collections.abc import Iterator
from typing import Any, Final, Protocol

import pytest
from raftlog_cli.main import run

from raftlog.testing import Cluster
from tests.in_process import run_here
from tests.waiting import WAIT_S, catch_up

TIMEOUT_S: Final = WAIT_S
# Tests look for numbers in outputs that also have random names.
LETTERS: Final = str.maketrans("0123456789", "ghjkmpqvwx")
# Clients of earlier tests may still run in this process.
LIBRDKAFKA_LOG: Final = re.compile(r"^%\d\|.*\n", re.MULTILINE)
# The address of an existing cluster with at least three brokers, such as Apache Kafka.
OUTSIDE_VARIABLE: Final = "CLI_BOOTSTRAP_SERVERS"


class Served(Protocol):
    """A running cluster."""

    @property
    def bootstrap_servers(self) -> str: ...


class OutsideCluster:
    """An existing cluster, which the tests do not start."""

    def __init__(self, bootstrap_servers: str) -> None:
        self.bootstrap_servers = bootstrap_servers


def outside_cluster() -> OutsideCluster | None:
    servers = os.environ.get(OUTSIDE_VARIABLE)
    return OutsideCluster(servers) if servers else None


def options_for(cluster: Served) -> list[str]:
    """Return the options with which a command uses this cluster.

    It has enough time for a busy machine.
    """
    return ["-b", cluster.bootstrap_servers, "--timeout", "60"]


def command_for(cluster: Served, *arguments: str) -> list[str]:
    return [sys.executable, "-m", "raftlog_cli", *options_for(cluster), *arguments]


@contextlib.contextmanager
def in_step(cluster: Served) -> Iterator[None]:
    """Let all brokers catch up before and after a command.

    They learn the changes of the test before it, and those of the command after it.
    """
    if isinstance(cluster, Cluster):
        catch_up(cluster)
    yield
    if isinstance(cluster, Cluster):
        catch_up(cluster)


def raftlog(
    cluster: Served, *arguments: str, stdin: str = "", status: int = 0
) -> subprocess.CompletedProcess[str]:
    """Run a command as a process, and check its exit status."""
    with in_step(cluster):
        done = subprocess.run(
            command_for(cluster, *arguments),
            input=stdin,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
        )
    assert done.returncode == status, (done.stdout, done.stderr)
    assert "Traceback" not in done.stderr
    return done


def output(cluster: Served, *arguments: str, stdin: str = "") -> str:
    """Run a command in this process, and return its output."""
    with in_step(cluster):
        return run_here(*options_for(cluster), *arguments, stdin=stdin)[0]


def refusal(cluster: Served, *arguments: str, stdin: str = "") -> str:
    """Run a command that fails in this process, and return its standard error."""
    with in_step(cluster):
        return run_here(*options_for(cluster), *arguments, stdin=stdin, status=1)[1]


def from_json(cluster: Served, *arguments: str) -> Any:
    return json.loads(output(cluster, "--json", *arguments))


class CommandLine:
    """Runs commands in this process, which is faster than a new one."""

    def __init__(self, cluster: Served, capture: pytest.CaptureFixture[str]) -> None:
        self.cluster = cluster
        self._capture = capture

    def __call__(self, *arguments: str, status: int = 0) -> str:
        """Run a command, and return its output. If it succeeds, standard error must be empty."""
        out, err = self._run(arguments, status)
        assert status or not err, err
        return out

    def json(self, *arguments: str, status: int = 0) -> Any:
        """Run a command with --json, and return the document. There must be no other output."""
        out, err = self._run(("--json", *arguments), status)
        assert status or not err, err
        assert out.count("\n") == 1, out
        return json.loads(out)

    def errors(self, *arguments: str, status: int = 1) -> list[str]:
        """Run a command that fails, and return its error lines without `raftlog: `."""
        lines = self._run(arguments, status)[1].splitlines()
        assert lines, lines
        assert all(line.startswith("raftlog: ") for line in lines), lines
        return [line.removeprefix("raftlog: ") for line in lines]

    def _run(self, arguments: tuple[str, ...], status: int) -> tuple[str, str]:
        self._capture.readouterr()
        with in_step(self.cluster):
            found = run([*options_for(self.cluster), *arguments])
        captured = self._capture.readouterr()
        assert found == status, captured
        assert "Traceback" not in captured.err
        return captured.out, LIBRDKAFKA_LOG.sub("", captured.err)


def unique(name: str) -> str:
    """Return a name that no other test uses."""
    return f"{name}-{uuid.uuid4().hex[:8].translate(LETTERS)}"


def produce(
    cluster: Served, topic: str, partitions: dict[int, int], *, first_ms: int = 0, size: int = 1
) -> None:
    """Write this number of records to each partition.

    The timestamps start at `first_ms`, one ms apart, or are the current time if it is 0.
    """
    from confluent_kafka import Producer

    producer = Producer(
        {"bootstrap.servers": cluster.bootstrap_servers, "log_level": 0, "linger.ms": 5}
    )
    for partition, count in partitions.items():
        for number in range(count):
            when = {"timestamp": first_ms + number} if first_ms else {}
            producer.produce(topic, b"x" * size, partition=partition, **when)
            producer.poll(0)
    assert producer.flush(TIMEOUT_S) == 0
