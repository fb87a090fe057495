"""Programs move data between systems exactly once, in spite of failures.

Nodes and the programs themselves are killed (kill -9) meanwhile.

tests/README.md says how to download them.
"""

from __future__ import annotations

import contextlib
import json
import os
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import urllib.request
from collections import defaultdict
from collections.abc import Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any, Final

import pytest
from clusters.local_cluster import HOST, LocalCluster, running_cluster, wait_until
from confluent_kafka.admin import NewTopic
from matrix.client import READ_COMMITTED, Member, Membership, wait_for_members
from matrix.members import ConfluentMember
from matrix.programs import JVM
from matrix.reference import Reference, spread_records

from raftlog import Admin
from raftlog.ops.local.ports import free_ports
from tests.seeds import SEED

pytestmark = pytest.mark.failover

PROGRAMS: Final = Path(__file__).parents[1] / "clients"
PYTHON: Final = Path(sys.prefix) / "streams" / "bin" / "python"
WAIT_S: Final = 180.0
CHANGES: Final = 900
RECORDS: Final = 1000  # Before each kill.
SETTINGS: Final = {
    "offsets.topic.num.partitions": "3",
    "transaction.state.log.num.partitions": "3",
    "broker.session.timeout.ms": "3000",
    "broker.heartbeat.interval.ms": "500",
    "min.insync.replicas": "2",
}


@pytest.fixture
def cluster() -> Iterator[LocalCluster]:
    with running_cluster(3, settings=SETTINGS) as cluster:
        yield cluster


@contextlib.contextmanager
def killed(cluster: LocalCluster, node_id: int) -> Iterator[None]:
    """Kill a node (kill -9) and start it again at the end."""
    cluster.kill(node_id)
    yield
    cluster.start(node_id)
    cluster.wait_ready()


@contextlib.contextmanager
def running(
    log: Path, *argv: object, stop: signal.Signals = signal.SIGTERM, **options: Any
) -> Iterator[subprocess.Popen[bytes]]:
    """Run a program until the end of the block. Print the end of its log if the block fails."""
    with log.open("ab") as file:
        process = subprocess.Popen(
            [str(each) for each in argv],
            stdin=subprocess.DEVNULL,
            stdout=file,
            stderr=file,
            **options,
        )
    try:
        yield process
    except BaseException:
        print(f"{log.name}:\n{log.read_text(encoding='utf-8', errors='replace')[-4000:]}")
        raise
    finally:
        process.send_signal(stop)
        process.wait(WAIT_S)


# Debezium: every change of a table, in the order of its transactions.

POSTGRES: Final = next(
    iter(sorted(Path("/usr/lib/postgresql").glob("*/bin"), reverse=True)),
    Path(shutil.which("initdb") or "").parent,
)
# PostgreSQL does not run as root.
AS_ROOT: Final = {"user": "postgres", "group": "postgres"} if os.getuid() == 0 else {}
TOPIC: Final = "shop.public.items"


class Database:
    """A PostgreSQL server with logical replication."""

    def __init__(self, directory: Path) -> None:
        (self.port,) = free_ports(1)
        self.directory = directory
        self.address = f"postgresql://postgres@{HOST}:{self.port}/postgres"

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        if AS_ROOT:
            shutil.chown(self.directory, **AS_ROOT)
        data = self.directory / "data"
        create = [
            POSTGRES / "initdb",
            "-D",
            data,
            "-U",
            "postgres",
            "-A",
            "trust",
            "-E",
            "UTF8",
            "--no-sync",
        ]
        subprocess.run(create, check=True, capture_output=True, cwd=self.directory, **AS_ROOT)
        options = [
            "-h",
            HOST,
            "-p",
            self.port,
            "-k",
            self.directory,
            "-c",
            "wal_level=logical",
            "-c",
            "fsync=off",
        ]
        command = [POSTGRES / "postgres", "-D", data, *options]
        # Does not wait for clients.
        with running(
            self.directory / "server.log",
            *command,
            stop=signal.SIGINT,
            cwd=self.directory,
            **AS_ROOT,
        ):
            wait_until(
                lambda: self._psql("SELECT 1").returncode == 0,
                what="PostgreSQL to start",
                timeout_s=WAIT_S,
            )
            yield

    def _psql(self, sql: str) -> subprocess.CompletedProcess[str]:
        command = [str(POSTGRES / "psql"), "-XqAt", "-v", "ON_ERROR_STOP=1", self.address]
        return subprocess.run(command, input=sql, capture_output=True, text=True, check=False)

    def run(self, *statements: str) -> str:
        """Run each statement in its own transaction. Return the output."""
        done = self._psql(";\n".join(statements))
        assert done.returncode == 0, done.stderr
        return done.stdout


class Changes:
    """Random changes of a table, and what must be reported of them."""

    def __init__(self, seed: int) -> None:
        self._random = random.Random(seed)
        self.rows: dict[int, dict[str, Any]] = {}
        # Each state of a row, with None for its deletion.
        self.of_row: dict[int, list[Any]] = defaultdict(list)

    def next(self) -> str:
        """Return a statement that inserts, updates or deletes one row."""
        number = self._random.choice([*self.rows, len(self.of_row)])
        if number in self.rows and self._random.random() < 0.3:
            del self.rows[number]
            self.of_row[number].append(None)
            return f"DELETE FROM items WHERE id = {number}"
        row = {
            "id": number,
            "name": f"item {self._random.random()}",
            "price": self._random.randrange(1000),
        }
        is_new = number not in self.rows
        self.rows[number] = row
        self.of_row[number].append(row)
        if is_new:
            return f"INSERT INTO items VALUES ({number}, '{row['name']}', {row['price']})"
        return (
            f"UPDATE items SET name = '{row['name']}', price = {row['price']} WHERE id = {number}"
        )


def worker_settings(cluster: LocalCluster, port: int) -> Mapping[str, object]:
    """Return the settings of a distributed worker of Kafka Connect that writes exactly once."""
    converter = "org.apache.kafka.connect.json.JsonConverter"
    topics = {
        f"{kind}.storage.{key}": value
        for kind in ("config", "offset", "status")
        for key, value in (("topic", f"connect-{kind}"), ("replication.factor", 3))
    }
    return {
        "bootstrap.servers": cluster.bootstrap_servers,
        "group.id": "connect",
        "listeners": f"http://{HOST}:{port}",
        "exactly.once.source.support": "enabled",
        "key.converter": converter,
        "value.converter": converter,
        "key.converter.schemas.enable": "false",
        "value.converter.schemas.enable": "false",
        "offset.storage.partitions": 3,
        "offset.flush.interval.ms": 500,
        "session.timeout.ms": 6000,  # After a kill -9 a new worker takes over after seconds.
        "heartbeat.interval.ms": 1000,
        "scheduled.rebalance.max.delay.ms": 0,
        **topics,
    }


def connector_settings(database: Database) -> Mapping[str, object]:
    return {
        "connector.class": "io.debezium.connector.postgresql.PostgresConnector",
        "exactly.once.support": "required",
        "plugin.name": "pgoutput",
        "database.hostname": HOST,
        "database.port": database.port,
        "database.user": "postgres",
        "database.dbname": "postgres",
        "topic.prefix": "shop",
        "table.include.list": "public.items",
        "tombstones.on.delete": "false",
        "topic.creation.default.partitions": 3,
        "topic.creation.default.replication.factor": 3,
    }


def configure(port: int, name: str, settings: Mapping[str, object]) -> bool:
    """Create a connector. Return False if the worker is not ready."""
    body = json.dumps(settings).encode()
    request = urllib.request.Request(
        f"http://{HOST}:{port}/connectors/{name}/config",
        body,
        {"Content-Type": "application/json"},
        method="PUT",
    )
    try:
        with urllib.request.urlopen(request, timeout=WAIT_S):
            return True
    except OSError:
        return False


@pytest.mark.skipif(
    "DEBEZIUM_CLASSPATH" not in os.environ, reason="Debezium runs in scripts/conformance --all only"
)
@pytest.mark.skipif(not (POSTGRES / "initdb").exists(), reason="PostgreSQL is not installed")
@pytest.mark.skipif(
    not PYTHON.exists(),
    reason="scripts/conformance creates the environment for the program that copies the table",
)
def test_debezium_copies_a_table(cluster: LocalCluster, tmp_path: Path) -> None:
    """Each change of a row is reported once and in order.

    Another table that follows the changes is equal at the end.
    """
    seed = SEED
    print(f"seed {seed}")
    changes = Changes(seed)
    (port,) = free_ports(1)
    worker = tmp_path / "worker.properties"
    worker.write_text(
        "".join(f"{name}={value}\n" for name, value in worker_settings(cluster, port).items()),
        encoding="utf-8",
    )
    start_worker = [
        *JVM,
        "-cp",
        os.environ["DEBEZIUM_CLASSPATH"],
        "org.apache.kafka.connect.cli.ConnectDistributed",
        worker,
    ]
    with (
        tempfile.TemporaryDirectory(prefix="raftlog-postgres-") as directory,
        contextlib.ExitStack() as stack,
    ):
        database = Database(Path(directory))
        stack.enter_context(database.running())
        for table in ("items", "copies"):
            database.run(
                f"CREATE TABLE {table} (id int PRIMARY KEY, name text, price int)",
                f"ALTER TABLE {table} REPLICA IDENTITY FULL",
            )
        stack.enter_context(
            running(
                tmp_path / "copy.log",
                PYTHON,
                PROGRAMS / "copy_table.py",
                cluster.bootstrap_servers,
                database.address,
                TOPIC,
            )
        )
        for node in cluster.nodes:
            with running(tmp_path / "worker.log", *start_worker) as process:
                wait_until(
                    lambda: configure(port, "shop", connector_settings(database)),
                    what="the connector",
                    timeout_s=WAIT_S,
                )
                # The first state of the table is reported as a whole, so start when Debezium
                # follows the changes.
                wait_until(
                    lambda: database.run("SELECT active FROM pg_replication_slots").strip() == "t",
                    what="Debezium",
                    timeout_s=WAIT_S,
                )
                database.run(*(changes.next() for _ in range(CHANGES // 6)))
                wait_for_equal_tables(database)
                with killed(cluster, node):
                    database.run(*(changes.next() for _ in range(CHANGES // 6)))
                    if node == len(cluster.nodes):
                        wait_for_equal_tables(database)
                process.kill()
    reported = defaultdict(list)
    for record in Reference(cluster.bootstrap_servers).stored(TOPIC):
        change = json.loads(str(record.value))
        reported[json.loads(str(record.key))["id"]].append(change["after"])
    assert reported == changes.of_row


def wait_for_equal_tables(database: Database) -> None:
    """Wait until both tables are equal and not empty."""
    different = (
        "SELECT count(*) FROM ((TABLE items EXCEPT TABLE copies) UNION ALL (TABLE copies EXCEPT "
        "TABLE items)) AS rows"
    )
    wait_until(
        lambda: database.run(different).strip() == "0",
        what="the tables to be equal",
        timeout_s=WAIT_S,
    )


# Flink.


@pytest.mark.skipif(
    "FLINK_CLASSPATH" not in os.environ, reason="Flink runs in scripts/conformance --all only"
)
def test_flink_copies_a_topic(cluster: LocalCluster, tmp_path: Path) -> None:
    """The copy equals the original, although each node is killed meanwhile."""
    reference = Reference(cluster.bootstrap_servers)
    create_original_and_copy(reference)
    command = [
        *JVM,
        "-cp",
        os.environ["FLINK_CLASSPATH"],
        "FlinkCopy",
        cluster.bootstrap_servers,
        tmp_path / "checkpoints",
    ]
    reader = ConfluentMember(
        cluster.bootstrap_servers, Membership(["copy"], "reader", isolation=READ_COMMITTED)
    )
    with reader, running(tmp_path / "flink.log", *command):
        for number, node in enumerate(cluster.nodes):
            reference.send("original", spread_records(RECORDS, first=number * RECORDS))
            with killed(cluster, node):
                wait_for_members(
                    partial(has_read, reader, (number + 1) * RECORDS), "the copy", reader
                )
    copied, original = (
        [str(record.value) for record in reference.stored(topic)] for topic in ("copy", "original")
    )
    assert sorted(copied) == sorted(original)


# Spark.

SPARK_VARIABLES: Final = {**os.environ, "SPARK_LOCAL_IP": HOST}


@pytest.mark.skipif(
    "SPARK_CLASSPATH" not in os.environ, reason="Spark is not installed: see tests/README.md"
)
def test_spark_copies_a_topic(cluster: LocalCluster, tmp_path: Path) -> None:
    """Files get each record once. Spark's sink for Kafka promises only at least once."""
    reference = Reference(cluster.bootstrap_servers)
    create_original_and_copy(reference)
    command = [
        *JVM,
        "-Xmx1g",
        "--add-opens=java.base/sun.nio.ch=ALL-UNNAMED",
        "-cp",
        os.environ["SPARK_CLASSPATH"],
        "SparkCopy",
        cluster.bootstrap_servers,
        tmp_path,
    ]
    sent: list[str] = []

    def send_more() -> None:
        records = spread_records(RECORDS, first=len(sent))
        reference.send("original", records)
        sent.extend(str(record.value) for record in records)

    def is_copied() -> bool:
        assert spark.poll() is None, "Spark has ended"
        # librdkafka would ask a killed leader for the end of the topic until its timeout.
        with Admin(cluster.bootstrap_servers, timeout_s=WAIT_S) as admin:
            copied = {record.value.decode() for record in admin.consume("copy")}
        return copied == set(sent) == set(committed_lines(tmp_path / "files"))

    for node in cluster.nodes:
        with running(tmp_path / "spark.log", *command, env=SPARK_VARIABLES) as spark:
            send_more()
            wait_until(is_copied, what="the copies", timeout_s=WAIT_S)
            send_more()
            with killed(cluster, node):
                send_more()
                wait_until(is_copied, what="the copies without a node", timeout_s=WAIT_S)
            if node < len(cluster.nodes):
                send_more()
                spark.kill()
    assert sorted(committed_lines(tmp_path / "files")) == sorted(sent)


def committed_lines(directory: Path) -> list[str]:
    """Return the lines of the files that the log of Spark's sink lists."""
    paths = {
        json.loads(entry)["path"].removeprefix("file://")
        for batch in directory.glob("_spark_metadata/[0-9]*")
        for entry in batch.read_text(encoding="utf-8").splitlines()[1:]
    }
    return [line for path in paths for line in Path(path).read_text(encoding="utf-8").splitlines()]


def create_original_and_copy(reference: Reference) -> None:
    topics = [NewTopic(name, 4, 3) for name in ("original", "copy")]
    for created in reference.admin.create_topics(topics).values():
        created.result(WAIT_S)


def has_read(reader: Member, count: int) -> bool:
    """True if the reader has this many different values."""
    return len(set(reader.values)) == count
