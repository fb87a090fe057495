"""The clicks of the benchmarks of continuous SQL, the programs that read them, and their check."""

from __future__ import annotations

import json
import secrets
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, NamedTuple

import duckdb
import psutil
from clusters.local_cluster import LocalCluster, cpu_s, peak_memory_bytes
from confluent_kafka import OFFSET_BEGINNING, Consumer, Message, Producer, TopicPartition

from benchmarks.client import SAMPLE_TIMEOUT_S, admin_of
from benchmarks.measures import MEBIBYTE
from raftlog.clients.admin.queries.groups import commits_of
from raftlog.clients.children.processes import kill_processes, raftlog_command, start_process
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.session import Session
from raftlog.pipelines.jobs.query.options import group_of

RAFTLOG: Final = "raftlog"
QUIX: Final = "Quix Streams"
QUIX_PYTHON: Final = Path(sys.prefix) / "streams" / "bin" / "python"
PROGRAMS: Final = (RAFTLOG, QUIX) if QUIX_PYTHON.exists() else (RAFTLOG,)
QUERIES: Final = {
    "filter": "select id, page from {} where ms > 900",
    "window": "select page, count(*) n, median(ms) m from {} group by page",
    "projection": "select id, page from {}",
}
PARTITIONS: Final = 4
WINDOW_MS: Final = 60_000
POLL_S: Final = 0.05
CATCH_UP_TIMEOUT_S: Final = 900
FETCH_ROWS: Final = 1000
FIELDS: Final = """
    range as id, '/page/' || hash(range) % 100 as page, 1 + hash(range || 'ms') % 1000 as ms,
    'user-' || hash(range || 'user') % 100000 as user, ['de', 'fr', 'us'][1 + range % 3] as country,
    range % 7 = 0 as is_mobile
"""


class Clicks:
    """A new topic for `count` clicks, whose timestamps begin with a window and rise steadily."""

    def __init__(self, cluster: LocalCluster, *, count: int, per_s: int) -> None:
        self.name = f"clicks_{secrets.token_hex(4)}"
        self.cluster = cluster
        self.count = count
        self.sent_count = 0
        self._per_s = per_s
        self._first_ms = int(time.time() - count / per_s) * 1000 // WINDOW_MS * WINDOW_MS
        self._table = f"(select {FIELDS} from range({count}))"
        with admin_of(cluster) as admin:
            admin.create_topic(self.name, partitions=PARTITIONS, replication_factor=1)
        self._producer = Producer(
            {
                "bootstrap.servers": cluster.bootstrap_servers,
                "enable.idempotence": True,
                "log_level": 2,
            }
        )
        self._unsent = duckdb.connect().execute(
            f"select page, to_json(click), {self._time_ms} from {self._table} click"
        )

    @property
    def _time_ms(self) -> str:
        return f"({self._first_ms} + id * 1000 // {self._per_s})"

    @property
    def _window_ms(self) -> str:
        return f"{self._time_ms} // {WINDOW_MS} * {WINDOW_MS}"

    def send_until(self, count: int) -> None:
        while self.sent_count < count:
            rows = self._unsent.fetchmany(min(count - self.sent_count, FETCH_ROWS))
            for page, value, time_ms in rows:
                self._producer.produce(self.name, value, page, timestamp=time_ms)
            self.sent_count += len(rows)
            while len(self._producer) > 50 * FETCH_ROWS:
                self._producer.poll(0.01)
            self._producer.poll(0)

    def flush(self) -> None:
        if self._producer.flush(SAMPLE_TIMEOUT_S):
            raise ClientError("not all records were acknowledged")

    def answer(self, query: str) -> list[tuple[Any, ...]]:
        """Return DuckDB's rows, sorted. Those of a window begin with its start."""
        text = QUERIES[query].format(self._table)
        if query == "window":
            text = text.replace("select", f"select {self._window_ms} as start,", 1) + ", start"
        return sorted(duckdb.sql(text).fetchall())

    def ids_by_window(self) -> dict[tuple[int, str], list[int]]:
        """Return the ids of the clicks in each window and page, in the order of the topic."""
        text = f"select {self._window_ms}, page, list(id order by id) from {self._table}"
        rows = duckdb.sql(f"{text} group by all").fetchall()
        return {(start_ms, page): ids for start_ms, page, ids in rows}


class Cost(NamedTuple):
    cpu_s: float
    elapsed_s: float
    memory_mib: float  # The peak since the start of the process.


@dataclass(frozen=True)
class Job:
    """A running program that writes the rows of a query into `target`. Raises ClientError."""

    program: str
    query: str
    clicks: Clicks
    target: str
    process: subprocess.Popen[bytes]
    log: Path

    def pause(self) -> None:
        psutil.Process(self.process.pid).suspend()

    def catch_up(self) -> Cost:
        """Let it run until it has committed the offsets of all clicks that were sent."""
        pid = self.process.pid
        used_s = cpu_s(pid)
        began_s = time.monotonic()
        deadline_s = began_s + CATCH_UP_TIMEOUT_S
        psutil.Process(pid).resume()
        with Brokers(Session(self.clicks.cluster.bootstrap_servers)) as brokers:
            while True:
                commits = commits_of(brokers, group_of(self.target))
                if sum(each.offset for each in commits.values()) >= self.clicks.sent_count:
                    memory_mib = peak_memory_bytes(pid) / MEBIBYTE
                    return Cost(cpu_s(pid) - used_s, time.monotonic() - began_s, memory_mib)
                if self.process.poll() is not None or time.monotonic() > deadline_s:
                    output = self.log.read_text(encoding="utf-8")[-1000:]
                    raise ClientError(f"{self.program} did not catch up. Its output ends: {output}")
                time.sleep(POLL_S)

    def reader(self) -> Consumer:
        """Return a consumer of the target's committed rows."""
        consumer = Consumer(
            {
                "bootstrap.servers": self.clicks.cluster.bootstrap_servers,
                "group.id": "unused",
                "enable.auto.commit": False,
                "enable.partition.eof": True,
                "isolation.level": "read_committed",
                "log_level": 2,
            }
        )
        consumer.assign(
            [TopicPartition(self.target, each, OFFSET_BEGINNING) for each in range(PARTITIONS)]
        )
        return consumer

    def row_of(self, message: Message) -> tuple[Any, ...]:
        row = json.loads(message.value())
        if self.query == "window":
            return message.timestamp()[1], row["page"], row["n"], row["m"]
        return row["id"], row["page"]

    def check(self) -> None:
        """Raise ClientError unless the target has exactly DuckDB's rows."""
        expected = self.clicks.answer(self.query)
        if self.query == "window" and self.program == QUIX:
            # It writes a window only when its page gets a later record.
            last_ms = {page: start_ms for start_ms, page, *_ in expected}
            expected = [row for row in expected if row[0] < last_ms[row[1]]]
        found = list(self._rows())
        if self.query == "window":
            found = list({row[:2]: row for row in found}.values())
        if sorted(found) != expected:
            raise ClientError(
                f"the {self.query} of {self.program} is wrong: it has {len(found):,} rows, and "
                f"lacks {len(set(expected) - set(found)):,} of DuckDB's {len(expected):,}"
            )

    def _rows(self) -> Iterator[tuple[Any, ...]]:
        ended = set()
        with closing(self.reader()) as reader:
            while len(ended) < PARTITIONS:
                message = reader.poll(SAMPLE_TIMEOUT_S)
                if message is None:
                    raise ClientError(f"{self.target} can't be read")
                if message.error():
                    ended.add(message.partition())
                else:
                    yield self.row_of(message)


@contextmanager
def running_job(program: str, query: str, clicks: Clicks) -> Iterator[Job]:
    """Start a query for the first time, and check its rows at the end."""
    cluster = clicks.cluster
    servers = cluster.bootstrap_servers
    target = f"{query}_{secrets.token_hex(4)}"
    if program == RAFTLOG:
        options = ["--window", "1m", "--key", "page"] if query == "window" else []
        text = QUERIES[query].format(clicks.name)
        command = raftlog_command("sql", text, *options, "--into", target, "-b", servers)
    else:
        with admin_of(cluster) as admin:
            admin.create_topic(target, partitions=PARTITIONS, replication_factor=1)
        script = Path(__file__).with_name("continuous_quix.py")
        command = [str(QUIX_PYTHON), "-P", str(script), servers, str(cluster.directory / target)]
        command += [query, clicks.name, target, group_of(target)]
    log = cluster.directory / f"{target}.log"
    process = start_process(command, log)
    try:
        job = Job(program, query, clicks, target, process, log)
        yield job
        job.check()
    finally:
        kill_processes([process])
