"""The clusters and databases of one event, its readers, and what was written for them."""

from __future__ import annotations

import itertools
import shlex
import threading
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from functools import cached_property
from pathlib import Path
from typing import Any, Final

from clusters.postgres_server import PostgresServer

from raftlog import Admin, Record
from raftlog.testing import Cluster
from tests.in_process import run_here
from tests.pipelines.jobs.capture.databases import Database
from tests.waiting import PATIENT, WAIT_S

from .processes import Process, Program
from .readers import READERS, Capture, Mirror, Reader

SETTINGS: Final = PATIENT | {
    "group.initial.rebalance.delay.ms": 0,
    "offsets.topic.num.partitions": 1,
    "transaction.state.log.num.partitions": 1,
    "share.coordinator.state.topic.num.partitions": 1,
}
_COMMANDS: Final = threading.Lock()  # A command in this process replaces `sys.stdout`.


class Site:
    def __init__(self, stack: ExitStack, cluster: AbstractContextManager[Cluster]) -> None:
        self.cluster = stack.enter_context(cluster)
        self.servers = self.cluster.bootstrap_servers
        self.admin = stack.enter_context(Admin(self.servers, timeout_s=WAIT_S))

    def run(self, line: str) -> str:
        """Run a command that must succeed, and return its output."""
        with _COMMANDS:
            return run_here("-b", self.servers, f"--timeout={WAIT_S}", *shlex.split(line))[0]


@dataclass
class Ledger:
    """What has happened to each id. The right answers follow from it."""

    written: set[int] = field(default_factory=set)
    read: set[int] = field(default_factory=set)  # By all readers, before the event.
    expired: set[int] = field(default_factory=set)  # Removed before any reader had them.
    withdrawn: set[int] = field(default_factory=set)  # Read, and then lost by the cluster.
    deleted: set[int] = field(default_factory=set)  # By a tombstone.
    optional: set[int] = field(default_factory=set)  # An answer is right with and without them.
    repeatable: set[int] = field(default_factory=set)  # Handled after the last restore point.


class World:
    """`cells` has the rows that take part. `idle` has the processes that wait, by row."""

    def __init__(
        self,
        stack: ExitStack,
        directory: Path,
        cells: Mapping[str, str],
        *,
        postgres: Callable[[], PostgresServer],
        idle: defaultdict[str, list[Process]],
        wrap: Callable[[Program], Program] = lambda program: program,
    ) -> None:
        self.stack = stack
        self.directory = directory
        self.cells = cells
        self.idle = idle
        self.wrap = wrap
        self.ledger = Ledger()
        self.failures: dict[str, Exception] = {}
        self.cause = ""  # A pattern for the error of each job that stops.
        self.partition_count = 1
        self.is_captured = False  # True if the capture writes the topics of all readers.
        self.readers: list[Reader] = [READERS[row](row, self) for row in cells]
        # What the operator does after accepting a reader's loss.
        self.prevent_repeat: Callable[[Reader], object] = lambda _reader: None
        self._postgres = postgres
        self._log_numbers = itertools.count()

    @cached_property
    def database(self) -> Database:
        return self._new_database("shop")

    @cached_property
    def copies(self) -> Database:
        return self._new_database("copies")

    def _new_database(self, name: str) -> Database:
        self._postgres().create_database(name)
        database = Database(self._postgres(), name)
        self.stack.callback(database.drop)
        return database

    def new_site(self, settings: Mapping[str, Any] = {}, nodes: int = 1, **options: Any) -> Site:
        return Site(self.stack, Cluster(nodes, {**SETTINGS, **settings}, **options))

    def open(
        self,
        settings: Mapping[str, Any] = {},
        *,
        nodes: int = 1,
        ago: timedelta | None = None,
        **topic: Any,
    ) -> None:
        """Start the cluster, with its clock at `ago`. `topic` has arguments of `create_topic`."""
        start_time = ago and datetime.now(UTC) - ago
        self.site = self.new_site(settings, nodes, start_time=start_time)
        self._sites = [self.site]
        if any(isinstance(reader, Mirror) for reader in self.readers):
            self.centre = self.new_site(start_time=start_time)
            self._sites.append(self.centre)
        # The time of the next records. They share a window, unless an event adds a minute.
        self.time = self.site.cluster.clock.now().replace(second=0) - timedelta(minutes=10)
        for reader in self.readers:
            self.stack.callback(reader.kill)
            if self._has_table(reader):
                self.database.run(f"create table {reader.name} (id int primary key)")
            else:
                self.create_topic(reader, **topic)
            reader.prepare()

    def create_topic(self, reader: Reader, configs: Mapping[str, Any] = {}, **topic: Any) -> None:
        configs = {**configs, **reader.topic_configs}
        self.site.admin.create_topic(reader.topic, configs=configs, **topic)

    def advance(self, time: timedelta) -> None:
        for site in self._sites:
            site.cluster.clock.advance(seconds=time.total_seconds())

    def _has_table(self, reader: Reader) -> bool:
        return self.is_captured or isinstance(reader, Capture)

    @property
    def topics(self) -> list[str]:
        """The topics that `write` writes to itself."""
        return [reader.topic for reader in self.readers if not self._has_table(reader)]

    def write(self, count: int) -> set[int]:
        """Give each reader the next ids, and return them."""
        first = len(self.ledger.written) + 1
        ids = range(first, first + count)
        self.time += timedelta(milliseconds=1)
        self.ledger.written.update(ids)
        self.send([self.record(each, {"id": each}) for each in ids])
        for reader in filter(self._has_table, self.readers):
            self.database.run(
                f"insert into {reader.name} select generate_series({first}, {ids[-1]})"
            )
        return set(ids)

    def record(self, key: int, value: Mapping[str, int] | None) -> Record:
        partition = key % self.partition_count
        return Record(value, key=str(key), timestamp_ms=self.time, partition=partition)

    def send(self, records: list[Record]) -> None:
        # A new producer each time, because some events make the cluster forget the last one.
        with Admin(self.site.servers, timeout_s=WAIT_S) as admin:
            for topic in self.topics:
                admin.produce(topic, records)

    def each(self, step: Callable[[Any], object], readers: Iterable[Reader] | None = None) -> None:
        """Take a step with all readers at once. One that fails takes no further steps."""

        def take(reader: Reader) -> None:
            if reader.row in self.failures:
                return
            try:
                step(reader)
            except Exception as error:
                reader.kill()
                for log in sorted(self.directory.glob(f"*-{reader.row}.log")):
                    error.add_note(f"--- {log.name}\n{log.read_text(encoding='utf-8')[-2000:]}")
                self.failures[reader.row] = error

        with ThreadPoolExecutor(len(READERS)) as pool:
            list(pool.map(take, self.readers if readers is None else readers))

    def new_log(self, reader: Reader) -> Path:
        return self.directory / f"{next(self._log_numbers):03}-{reader.row}.log"
