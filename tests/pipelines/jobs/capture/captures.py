"""Runs captures in the process of a test, and reads their topics with librdkafka."""

from __future__ import annotations

import json
import shlex
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, TopicPartition

from raftlog import Admin
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.session import Session
from raftlog.clients.records.captured.definition_reader import DefinitionReader
from raftlog.clients.records.captured.definitions import Definition
from raftlog.pipelines.jobs.capture.capture import Capture
from raftlog.pipelines.jobs.capture.options import CaptureOptions, qualified
from raftlog.pipelines.jobs.runtime.work import WorkReport
from tests.in_process import run_here
from tests.waiting import WAIT_S, eventually

from .databases import Database


class Event(NamedTuple):
    partition: int
    key: Any
    value: Any  # None for a tombstone.
    headers: dict[str, bytes]
    offset: int = 0

    @property
    def op(self) -> str:
        return "-" if self.value is None else self.value["op"]

    @property
    def after(self) -> Any:
        return self.value["after"]


def read_messages(servers: str, topic: str) -> list[Any]:
    """Return the committed records of a topic, which may not exist yet."""
    settings = {"group.id": "test", "enable.partition.eof": True, "fetch.wait.max.ms": 10}
    consumer = Consumer({"bootstrap.servers": servers, "enable.auto.commit": False, **settings})
    try:
        unread = set(consumer.list_topics(timeout=WAIT_S).topics[topic].partitions)
        consumer.assign([TopicPartition(topic, number, OFFSET_BEGINNING) for number in unread])
        messages = []
        while unread:
            message = consumer.poll(WAIT_S)
            assert message is not None
            if message.error() is None:
                messages.append(message)
            elif message.error().code() == KafkaError._PARTITION_EOF:
                unread.discard(message.partition())
        return messages
    except KeyError:
        return []
    finally:
        consumer.close()


def read_events(servers: str, topic: str) -> list[Event]:
    return [
        Event(
            message.partition(),
            json.loads(message.key() or "null"),
            json.loads(message.value() or "null"),
            dict(message.headers() or ()),
            message.offset(),
        )
        for message in read_messages(servers, topic)
    ]


def replay(events: list[Event]) -> list[dict[str, Any]]:
    """Return the rows that a consumer has after these events, in the order of their keys."""
    rows: dict[tuple[Any, ...], Event] = {}
    for event in events:
        if event.op == "t":
            rows = {key: each for key, each in rows.items() if each.partition != event.partition}
        elif event.op in "d-":
            rows.pop(tuple(event.key.values()), None)
        else:
            rows[tuple(event.key.values())] = event
    return [rows[key].after for key in sorted(rows)]


class Running:
    """A capture in a thread."""

    def __init__(self, capture_of: Any) -> None:
        self.said: list[str] = []
        self.report = WorkReport()
        self.error: BaseException | None = None
        self.must_stop = threading.Event()
        self.thread = threading.Thread(target=self._run, args=(capture_of(self.said.append),))
        self.thread.start()

    def _run(self, capture: Capture) -> None:
        try:
            capture.run(self.must_stop.is_set, lambda report: setattr(self, "report", report))
        except BaseException as error:
            self.error = error

    def wait_for(self, condition: Any) -> Any:
        found = eventually(lambda: condition() or self.error, "the capture")
        assert self.error is None, self.error
        return found

    def wait_until_caught_up(self) -> None:
        self.wait_for(lambda: self.report.lag_records == 0)

    def wait_for_error(self) -> str:
        eventually(lambda: self.error, "the capture to fail")
        error, self.error = self.error, None
        return str(error)


class Pipeline(NamedTuple):
    """A database and a cluster. The capture has the name of the database."""

    database: Database
    servers: str

    def command(self, *arguments: str, status: int = 0) -> str:
        """Run any command against the cluster, and return all its output."""
        return "".join(run_here("-b", self.servers, *arguments, status=status))

    def json_of(self, *arguments: str) -> Any:
        """Run a command, and parse its standard output. A slow one also notes its progress."""
        return json.loads(run_here("-b", self.servers, *arguments)[0])

    def follow_advice(self, advice: str, *more: str) -> str:
        """Run a command of `doctor`, or the one with which a note ends."""
        return self.command(*shlex.split(advice.rpartition("run: ")[2])[1:], *more)

    def configs(self, table: str) -> dict[str, str | None]:
        with Admin(self.servers) as admin:
            found = admin.describe_configs("topic", self.topic(table))
        return {name: each.value for name, each in found.items()}

    def capture(self, *arguments: str, status: int = 0, user: str = "postgres") -> str:
        """Run `raftlog capture --until-end`."""
        url = self.database.server.url(self.database.name, user)
        return self.command("capture", url, *arguments, "--until-end", status=status)

    @contextmanager
    def running(self, *tables: str, **more: Any) -> Iterator[Running]:
        name = self.database.name
        options = CaptureOptions(
            url=self.database.url,
            name=name,
            prefix=name,
            tables=tuple(map(qualified, tables)),
            **more,
        )
        session = Session(self.servers, timeout_s=30)
        running = Running(lambda say: Capture(session, options, say=say))
        try:
            yield running
        finally:
            running.must_stop.set()
            running.thread.join()
        if running.error is not None:
            raise running.error

    def topic(self, table: str) -> str:
        return f"{self.database.name}.{qualified(table)}"

    def events(self, table: str) -> list[Event]:
        return read_events(self.servers, self.topic(table))

    def ops(self, table: str) -> str:
        return "".join(event.op for event in self.events(table))

    def definition(self, table: str) -> Definition | None:
        with Brokers(Session(self.servers, timeout_s=30)) as brokers:
            return DefinitionReader(brokers).of(self.topic(table))

    def is_equal(self, table: str) -> bool:
        """True if the events give the rows of a table that has only integers and text."""
        rows = [row for (row,) in self.database.run(f"SELECT to_jsonb(t) FROM {table} t")]
        found = replay(self.events(table))
        return sorted(map(_comparable, rows)) == sorted(map(_comparable, found))


def _comparable(row: dict[str, Any]) -> str:
    return json.dumps(row, sort_keys=True)
