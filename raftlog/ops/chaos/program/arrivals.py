"""Finds the ids of a program's records: in a topic, in printed lines, or with a command."""

from __future__ import annotations

import re
import subprocess
import threading
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from raftlog.base.text import exact_json
from raftlog.clients.records.text.field_paths import MISSING, field_of

from ..librdkafka_clients import quiet_settings
from ..roles import PARTITIONS
from .ledger import Arrival

POLL_S: Final = 0.05
POLL_RECORDS_MAX: Final = 1000
QUERY_EVERY_S: Final = 1.0
QUERY_TIMEOUT_S: Final = 60.0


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

    def __init__(self, command: Sequence[str]) -> None:
        self._command = command
        self._due_s = 0.0
        self.arrivals: list[Arrival] = []
        self.failure: str | None = None  # Why the last call has failed.

    def refresh(self, *, is_forced: bool = False) -> None:
        """Run the command if that is due. After a failure, the earlier arrivals stay."""
        if time.monotonic() < self._due_s and not is_forced:
            return
        try:
            done = subprocess.run(
                self._command,
                stdin=subprocess.DEVNULL,
                capture_output=True,
                encoding="utf-8",
                errors="replace",
                timeout=QUERY_TIMEOUT_S,
                check=False,
            )
        except (OSError, subprocess.TimeoutExpired) as error:
            self.failure = f"the command of --arrived has failed: {error}"
        else:
            last_line = done.stderr.strip().rpartition("\n")[2]
            self.failure = f"the command of --arrived has ended with {done.returncode}: {last_line}"
            if not done.returncode:
                self.failure = None
                self.arrivals = [Arrival(line.strip()) for line in done.stdout.splitlines()]
        self._due_s = time.monotonic() + QUERY_EVERY_S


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
        return [each[min(1, self._pattern.groups)] for each in matches if each]
