"""Prepares the files and topics that a command of interfaces_cases.py names, and times it."""

from __future__ import annotations

import itertools
import os
import shlex
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final, NamedTuple

from clusters.local_cluster import LocalCluster, cpu_s, peak_memory_bytes

from benchmarks import interfaces_programs
from benchmarks.http_input import serving
from benchmarks.interfaces_cases import Side
from benchmarks.interfaces_data import (
    CONVERSIONS,
    LIMIT,
    MADE_TOPIC,
    NARROW,
    Shape,
    write_lines,
    write_topics,
)
from raftlog import Admin
from raftlog.clients.children.processes import raftlog_command
from raftlog.ops.local.ports import free_ports

PROGRAM: Final = (sys.executable, "-P", interfaces_programs.__file__)
# The command that fills each kind of topic.
FILLERS: Final = {
    "source": "produce_lines {topic} {lines}",
    "keyed": "produce_by_key {topic} {lines} {key}",
    "encoded": "raftlog produce {topic} --registry local --schema {avsc} --file {lines}",
}
DAY_MS: Final = 86_400_000


class RunFailed(Exception):
    """A command has failed, or has moved the wrong number of records."""


class Sample(NamedTuple):
    seconds: float
    cpu_s: float
    memory_bytes: int
    moved: int = 0


class Runner:
    """Runs commands against one cluster. Files and topics with rows are made once, on demand."""

    def __init__(self, cluster: LocalCluster, admin: Admin, port: int | None = None) -> None:
        self._cluster = cluster
        self._admin = admin
        self._port = port
        self._numbers = itertools.count()
        self._sources: set[str] = set()
        self._output = cluster.directory / "output"

    def sample(self, side: Side, shape: Shape, count: int) -> Sample:
        """Run one side of a case. Raises RunFailed and ClientError."""
        with ExitStack() as stack:
            values = self._values(side, shape, count)
            if side.moved is None:
                values["target"] = stack.enter_context(self._empty_topic())
            for kind in ("wanted", "applied"):
                if f"{{{kind}}}" in side.command + side.needs:
                    values[kind] = stack.enter_context(self._topics_file(count, kind == "applied"))
            for path in self._cluster.directory.glob("saved.*"):
                path.unlink()
            server = None
            if side.server is not None:
                command = arguments_of(side.server, values)
                port = int(values["port"])
                server = stack.enter_context(serving(self._cluster, command, port, {}))
            if side.warm_up is not None:
                self._run(arguments_of(side.warm_up, values))

            before_s = 0 if server is None else cpu_s(server.pid)
            sample = self._run(arguments_of(side.command, values), side.status)

            if server is not None:
                used_s = cpu_s(server.pid) - before_s
                sample = Sample(sample.seconds, used_s, peak_memory_bytes(server.pid))
            if side.moved is None:
                return sample._replace(moved=self._records_in(values["target"]))
            return sample._replace(moved=side.moved(self._output))

    def _values(self, side: Side, shape: Shape, count: int) -> dict[str, str]:
        """Return the values of the placeholders, except for the target."""
        values = {
            "count": str(count),
            "key": shape.key,
            "number": shape.number,
            "limit": str(LIMIT),
            "group": f"group-{next(self._numbers)}",
            "port": str(self._port or free_ports(1)[0]),
            "servers": self._cluster.bootstrap_servers,
            "other": self._topic_of("other", "source", NARROW, 1),
            "saved": os.fspath(self._cluster.directory / "saved"),
        }
        for kind in FILLERS:
            if f"{{{kind}}}" in side.command:
                values[kind] = self._topic_of(f"{kind}_{shape.name}_{count}", kind, shape, count)
        return values | self._files_in(side.command, shape, count)

    def _files_in(self, command: str, shape: Shape, count: int) -> dict[str, str]:
        kinds = (kind for kind in ("lines", *CONVERSIONS) if f"{{{kind}}}" in command)
        return {kind: os.fspath(self._file_of(kind, shape, count)) for kind in kinds}

    def _file_of(self, kind: str, shape: Shape, count: int) -> Path:
        path = self._cluster.directory / f"{shape.name}_{count}.{kind}"
        if path.exists():
            return path
        if kind == "lines":
            write_lines(path, shape, count)
        else:
            CONVERSIONS[kind](path, self._file_of("lines", shape, count))
        return path

    def _topic_of(self, name: str, kind: str, shape: Shape, count: int) -> str:
        if name not in self._sources:
            self._admin.create_topic(name, partitions=1)
            files = self._files_in(FILLERS[kind], shape, count)
            self._run(arguments_of(FILLERS[kind], {"topic": name, "key": shape.key, **files}))
            self._sources.add(name)
        return name

    @contextmanager
    def _empty_topic(self) -> Iterator[str]:
        name = f"target_{next(self._numbers)}"
        self._admin.create_topic(name, partitions=1)
        try:
            yield name
        finally:
            self._admin.delete_topics([name])

    @contextmanager
    def _topics_file(self, count: int, is_applied: bool) -> Iterator[str]:
        """Yield a file for `apply` whose topics all differ, and delete them afterwards."""
        prefix = f"{MADE_TOPIC}{next(self._numbers)}_"
        topics = {f"{prefix}{n}": {"retention.ms": str(DAY_MS * (n + 1))} for n in range(count)}
        path = self._cluster.directory / "cluster.toml"
        write_topics(path, topics)
        if is_applied:
            self._run([*PROGRAM, "create_topics", os.fspath(path)])
        try:
            yield os.fspath(path)
        finally:
            self._admin.delete_topics(list(topics), on_error=lambda _name, _error: None)

    def _records_in(self, topic: str) -> int:
        return sum(record.offset + 1 for record in self._admin.consume(topic, offset=-1))

    def _run(self, command: list[str], status: int = 0) -> Sample:
        """Time a command, whose output goes into a file. Raises RunFailed."""
        report = self._cluster.directory / "report"
        variables = os.environ | {"KAFKA_BOOTSTRAP_SERVERS": self._cluster.bootstrap_servers}
        # Containers often set this. A script would then make a system call for each line.
        variables.pop("PYTHONUNBUFFERED", None)
        with self._output.open("wb") as output:
            done = subprocess.run(
                [*PROGRAM, "timed", report, *command],
                env=variables,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.PIPE,
                text=True,
                check=False,
            )
        if done.returncode != status:
            raise RunFailed(f"`{shlex.join(command)}` has failed: {done.stderr.strip()}")
        seconds, used_s, memory_bytes = report.read_text().split()
        return Sample(float(seconds), float(used_s), int(memory_bytes))


def arguments_of(command: str, values: Mapping[str, str]) -> list[str]:
    name, *arguments = (word.format_map(values) for word in shlex.split(command))
    if name == "raftlog":
        return list(raftlog_command(*arguments))
    return [name, *arguments] if name == "kcat" else [*PROGRAM, name, *arguments]
