"""The database and the cluster of the benchmarks of PostgreSQL, and the programs between them."""

from __future__ import annotations

import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import psutil
import psycopg
from clusters import debezium
from clusters.kafka_cluster import OPTIONS
from clusters.local_cluster import cpu_s, peak_memory_bytes
from clusters.postgres_server import PostgresServer
from confluent_kafka import OFFSET_BEGINNING, Consumer, TopicPartition

from benchmarks.measures import MEBIBYTE
from raftlog.clients.children.processes import kill_processes, raftlog_command, start_process
from raftlog.clients.connection.errors import ClientError

DATABASE: Final = "shop"
POLL_S: Final = 0.02
WAIT_S_MAX: Final = 1800  # Enough for ten million rows.
TABLES: Final = """
CREATE TABLE orders (
    id bigint PRIMARY KEY, customer int, item text, total numeric(12, 2), weight float8,
    is_paid boolean, ordered_at timestamptz, reference uuid
);
CREATE TABLE marks (id bigint PRIMARY KEY);
INSERT INTO marks VALUES (0);
CREATE PROCEDURE add_orders(first bigint, last bigint, step bigint) LANGUAGE plpgsql AS $$
BEGIN
    FOR start IN first..last BY step LOOP
        INSERT INTO orders
        SELECT n, n % 9973, 'item number ' || n % 1000, n % 100000 / 100.0, n % 5000 / 7.0,
            n % 2 = 0, clock_timestamp(), md5(n::text)::uuid
        FROM generate_series(start, least(start + step - 1, last)) AS n;
        COMMIT;
    END LOOP;
END $$
"""


@dataclass(frozen=True)
class Program:
    process: subprocess.Popen[bytes]
    log: Path

    def output(self) -> str:
        return self.log.read_text(encoding="utf-8")

    def pause(self) -> None:
        psutil.Process(self.process.pid).suspend()

    def run_until(self, is_done: Callable[[], object]) -> float:
        """Let the program run, and return the CPU time that it took. Raises ClientError."""
        used_s = cpu_s(self.process.pid)
        deadline_s = time.monotonic() + WAIT_S_MAX
        psutil.Process(self.process.pid).resume()
        while not is_done():
            if self.process.poll() is not None or time.monotonic() > deadline_s:
                raise ClientError(f"{self.log.stem} has not finished: {self.output()[-1000:]}")
            time.sleep(POLL_S)
        return max(cpu_s(self.process.pid) - used_s, 0.01)

    def peak_mebibytes(self) -> float:
        return peak_memory_bytes(self.process.pid) / MEBIBYTE


@contextmanager
def running(command: Sequence[str], log: Path) -> Iterator[Program]:
    process = start_process(command, log)
    try:
        yield Program(process, log)
    finally:
        kill_processes([process])


class Shop:
    """A new database. A row in `marks` follows each backlog, and shows when that has arrived."""

    def __init__(self, server: PostgresServer, servers: str, directory: Path) -> None:
        self.server = server
        self.servers = servers
        self.directory = directory
        self.url = server.url(DATABASE)
        self.row_count = 0
        server.create_database(DATABASE)
        with self.connect() as connection:
            connection.execute(TABLES)

    def connect(self) -> psycopg.Connection[Any]:
        return self.server.connect(DATABASE)

    def add_rows(self, count: int, *, transaction_rows: int) -> None:
        first = self.row_count + 1
        self.row_count += count
        with self.connect() as connection:
            connection.execute(f"CALL add_orders({first}, {self.row_count}, {transaction_rows})")
            connection.execute("INSERT INTO marks VALUES (%s)", [self.row_count])

    @contextmanager
    def reader(self, topic: str) -> Iterator[Consumer]:
        """Yield a consumer of committed records. The topic must exist."""
        settings = {"group.id": "bench", "enable.auto.commit": False, "fetch.wait.max.ms": 100}
        with closing(Consumer({"bootstrap.servers": self.servers, **settings})) as consumer:
            consumer.assign([TopicPartition(topic, 0, OFFSET_BEGINNING)])
            yield consumer

    def catch_up(self, program: Program, prefix: str = DATABASE) -> float:
        """Run a program until it has delivered all rows, and return its CPU time."""
        mark = b'{"id":%d}' % self.row_count
        with self.reader(f"{prefix}.public.marks") as reader:
            return program.run_until(
                lambda: any(each.key() == mark for each in reader.consume(100, 0))
            )

    def running(self, name: str, command: Sequence[str]) -> AbstractContextManager[Program]:
        return running(command, self.directory / f"{name}.log")

    @contextmanager
    def capture(
        self, prefix: str = DATABASE, more_tables: Sequence[str] = ()
    ) -> Iterator[tuple[Program, float]]:
        """Yield a capture after its snapshot, and the CPU time for the rows of `orders`."""
        tables = ("orders", "marks", *more_tables)
        arguments = ("capture", self.url, *tables, "--prefix", prefix, "-b", self.servers)
        with self.running(prefix, raftlog_command(*arguments)) as program:
            program.run_until(lambda: "orders: copying" in program.output())
            used_s = program.run_until(
                lambda: program.output().count("following its") == len(tables)
            )
            yield program, used_s

    @contextmanager
    def debezium(self, jars: str, prefix: str) -> Iterator[Program]:
        """Yield Debezium after its snapshot. The heap is that of Kafka's connect-standalone.sh."""
        connector = debezium.connector_settings(self.server, DATABASE, prefix=prefix)
        command = ["java", "-Xms256M", "-Xmx2G", *OPTIONS, "-cp", jars]
        command += debezium.worker_arguments(self.directory, self.servers, connector)
        with self.running("debezium", command) as program:
            program.run_until(lambda: debezium.is_streaming(self.server))
            self.catch_up(program, prefix)
            yield program
