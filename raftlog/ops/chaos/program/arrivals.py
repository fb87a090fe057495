"""Finds the ids of a program's records: in a topic, in printed lines, or with a command."""

from __future__ import annotations

import math
import re
import subprocess
import threading
import time
from collections.abc import Callable, Collection, Iterator, Sequence, Set
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryFile
from typing import IO, Any, Final

from raftlog.base.system.processes import end_group, start_child
from raftlog.base.text import exact_json
from raftlog.clients.admin.connected import connect
from raftlog.clients.children.processes import wait_for_end
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.records.admin import RecordAdmin
from raftlog.clients.records.text.field_paths import MISSING, field_of

from ..librdkafka_clients import quiet_settings
from ..roles import PARTITIONS
from .ledger import Arrival

POLL_S: Final = 0.05
POLL_RECORDS_MAX: Final = 1000
QUERY_EVERY_S: Final = 1.0
QUERY_TIMEOUT_S: Final = 60.0
REASON_CHARACTERS_MAX: Final = 300


class OutputTopic:
    """Reads the committed records of a topic in a thread of its own, until `close`."""

    def __init__(
        self, servers: str, topic: str, *, field: str | None, now_s: Callable[[], float]
    ) -> None:
        from confluent_kafka import OFFSET_BEGINNING, Consumer, TopicPartition

        settings = {
            "group.id": "chaos-results",
            "enable.auto.commit": False,
            "isolation.level": "read_committed",
            "auto.offset.reset": "earliest",
            "fetch.wait.max.ms": 100,
        }
        self._consumer = Consumer(quiet_settings(servers) | settings)
        self._consumer.assign(
            [TopicPartition(topic, number, OFFSET_BEGINNING) for number in range(PARTITIONS)]
        )
        self._field = field
        self._now_s = now_s
        self.arrivals: list[Arrival] = []
        self.newest: tuple[bytes | None, bytes | None] = (None, None)  # A key and its value.
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._read, name="results", daemon=True)
        self._thread.start()

    def _read(self) -> None:
        while not self._stop.is_set():
            for record in self._consumer.consume(POLL_RECORDS_MAX, POLL_S):
                if record.error() is None:
                    self.newest = record.key(), record.value()
                    id_ = id_in(*self.newest, field=self._field)
                    self.arrivals.append(Arrival(id_, self._now_s(), record.partition() or 0))
        self._consumer.close()

    def close(self) -> None:
        self._stop.set()
        self._thread.join()


def id_in(key: bytes | None, value: bytes | None, *, field: str | None) -> str | None:
    """Return the id of a record as text. It is in this field of the value, or else the key."""
    if field is None:
        return None if key is None else key.decode(errors="replace").strip('"')
    found = field_of(_parsed(value), field)
    return None if found in (MISSING, None) else exact_json.text_of(exact_json.whole(found))


def ids_in_topic(brokers: Brokers, topic: str, ids: Set[str]) -> set[str]:
    """Return the ids that are a key or a word of a value in a topic. Raises ClientError."""
    found: set[str] = set()
    for record in connect(RecordAdmin, brokers).consume(topic):
        words = {*re.findall(r"[\w-]+", (record.value or b"").decode(errors="replace"))}
        found.update(ids & words.union([id_in(record.key, None, field=None) or ""]))
    return found


def fields_with(ids: Collection[str], value: bytes | None) -> Iterator[str]:
    """Yield the fields of a value that have one of these ids."""

    def paths(document: Any) -> Iterator[str]:
        for name, each in document.items() if isinstance(document, dict) else ():
            yield name
            yield from (f"{name}.{inner}" for inner in paths(each))

    return (path for path in paths(_parsed(value)) if id_in(None, value, field=path) in ids)


def _parsed(value: bytes | None) -> Any:
    with suppress(ValueError, RecursionError):
        return exact_json.loads(value or b"")
    return None


class Query:
    """A command of the user's that prints the id of each record that has arrived."""

    def __init__(self, command: Sequence[str], sleep: Callable[[float], None] = time.sleep) -> None:
        """`sleep` is called while the command runs. It may call `refresh`, or raise an error."""
        self._command = command
        self._sleep = sleep
        self._due_s = 0.0
        self.arrivals: list[Arrival] = []
        self.failure: str | None = None  # Why the last call has failed.

    def refresh(self, *, is_forced: bool = False) -> None:
        """Run the command if that is due. After a failure, the earlier arrivals stay."""
        if time.monotonic() < self._due_s and not is_forced:
            return
        self._due_s = math.inf
        with TemporaryFile() as output, TemporaryFile() as errors:
            problem = self._run(output, errors)
            self.failure = problem and f"the command of --arrived {problem}"
            if problem is None:
                self.arrivals = [Arrival(line.strip()) for line in _text_of(output).splitlines()]
        self._due_s = time.monotonic() + QUERY_EVERY_S

    def _run(self, output: IO[bytes], errors: IO[bytes]) -> str | None:
        """Return None if the command succeeds, and otherwise what went wrong."""
        try:
            process = start_child(
                self._command, stdin=subprocess.DEVNULL, stdout=output, stderr=errors
            )
        except OSError as error:
            return f"can't be started: {error.strerror}"
        try:
            if wait_for_end([process], timeout_s=QUERY_TIMEOUT_S, sleep=self._sleep):
                return f"has not ended within {QUERY_TIMEOUT_S:.0f} s"
        finally:
            if process.poll() is None:
                end_group(process, is_forced=True)
                process.wait()
        if not process.returncode:
            return None
        reason = " ".join(_text_of(errors).split())[-REASON_CHARACTERS_MAX:]
        return f"has ended with {process.returncode}: {reason or 'it has printed no error'}"


def _text_of(file: IO[bytes]) -> str:
    file.seek(0)
    return file.read().decode(errors="replace")


class PrintedIds:
    """Reads the ids in the new lines of growing files."""

    def __init__(self, pattern: str) -> None:
        self._pattern = re.compile(pattern)
        self._positions: dict[Path, int] = {}

    def take(self, path: Path) -> list[str]:
        """Return the ids of the lines that are complete now. The file need not exist yet."""
        position = self._positions.get(path, 0)
        try:
            with path.open("rb") as file:
                position = position if position <= path.stat().st_size else 0  # It was replaced.
                file.seek(position)
                lines, end, _ = file.read().rpartition(b"\n")
        except FileNotFoundError:
            return []
        self._positions[path] = position + len(lines) + len(end)
        matches = map(self._pattern.search, lines.decode(errors="replace").splitlines())
        ids = (each[min(1, self._pattern.groups)] for each in matches if each)
        return list(filter(None, ids))
