"""The cluster of 775b18c8 opens whole, is restored, and its mirrors, sinks and capture continue.

Node 1 is the controller and a broker, node 2 a broker, and `source` the cluster that is mirrored.
They have what that release began to store: damaged and repaired logs, restore points in the
archive, mirror topics, jobs, and upsert tables in Delta and PostgreSQL 15. Each copy is a few
records behind its source. `expected.json` has what was in it. The tests change the cluster, and run
in this order.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import closing, contextmanager
from datetime import timedelta
from decimal import Decimal
from pathlib import Path
from typing import Any

import psycopg
import pyarrow as pa
import pytest
from confluent_kafka import Producer, TopicPartition
from stored_cluster import ENVIRONMENT, TIMEOUT_S, reduced, unpack
from stored_nodes import StoredNodes, relocate, rows_of, stored_database

import raftlog
from raftlog.ops.local.ports import free_ports
from tests.in_process import run_here
from tests.waiting import eventually

CHANGES = "shop.public.orders"
ORDER_COLUMNS = ("id", "item", "total", "day", "note")
MIRRORED = (("feed", 0), ("feed", 1), ("feed-compacted", 0))
PORT_COUNT = 8
SOURCE_PORT_INDEX = 5
FRAME = pa.table(
    {
        "small": pa.array([1, None], pa.int8()),
        "large": pa.array([2**64 - 1, 0], pa.uint64()),
        "unit price": pa.array([Decimal("1.50"), None], pa.decimal128(9, 2)),
        "at": pa.array([1_798_000_000_000, None], pa.timestamp("ms", "UTC")),
        "took": pa.array([timedelta(seconds=2), None], pa.duration("ms")),
    }
)

pytestmark = pytest.mark.long


def plain(value: Any) -> Any:
    return json.loads(json.dumps(value, default=str))


class Running(StoredNodes):
    def failure(self, *arguments: str) -> str:
        return run_here("-b", self.server, "--timeout", "60", *arguments, status=1)[0]

    def numbers(self, topic: str) -> list[int]:
        return [int(key[1:]) for _, _, key, _, _ in self.records(topic)[2]]

    def committed(self, topic: str) -> int:
        with closing(self.consumer()) as consumer:
            return consumer.committed([TopicPartition(topic, 0)], TIMEOUT_S)[0].offset

    def jobs(self) -> dict[str, Any]:
        with raftlog.Admin(self.server, timeout_s=TIMEOUT_S) as admin:
            return {job.name: job for job in admin.list_jobs()}

    def mirror(self, source: Running, *arguments: str) -> None:
        ends = ("--from", source.server, "--to", self.server)
        run_here("--timeout", "60", "mirror", *arguments, *ends)

    def lake(self, name: str, *columns: str) -> list[list[Any]]:
        rows = rows_of(self.directory / "lake" / name)
        return sorted([row[column] for column in columns] for row in rows)

    def _table(self, topic: str, **options: Any) -> pa.Table:
        return raftlog.read(
            topic, bootstrap_servers=self.server, timeout_s=60, **options
        ).read_all()

    def _refusals(self, topic: str) -> list[str]:
        errors = []
        producer = Producer({"bootstrap.servers": self.server, "log_level": 0})
        producer.produce(topic, b"x", on_delivery=lambda error, _: errors.append(error))
        producer.flush(TIMEOUT_S)
        return [error.name() for error in errors if error]

    def state(self) -> dict[str, Any]:
        """Return all that must be the same in each later release, and after a restore."""
        latest = self._table(CHANGES, latest="rows").select(ORDER_COLUMNS[:-1])
        found = {
            "offsets of readers": [self.committed("undone"), self.committed("feed")],
            "a producer to a mirror topic": self._refusals("feed"),
            "jobs": {
                name: [job.kind, job.state, job.host, job.reported_ms, job.last_error]
                for name, job in self.jobs().items()
            },
            "the frame has its types": self._table("frame").select(FRAME.column_names) == FRAME,
            "latest rows": latest.sort_by("id").to_pylist(),
        }
        for key in self.expected["cluster"]:
            kind, _, name = key.rpartition(" ")
            if kind == "records of":
                topic, _, partition = name.rpartition("-")
                found[key] = self.summary(topic, int(partition))
            elif kind == "topic":
                described = json.loads(self.run("--json", "topics", "describe", name))
                found[key] = [described["topic_id"], described["configs"].get("mirror.source")]
        return plain(found)


@pytest.fixture(scope="module")
def directory(tmp_path_factory: pytest.TempPathFactory) -> Path:
    packed = Path(__file__).with_name("copies") / "775b18c8.tar.zst"
    return unpack(packed, tmp_path_factory.mktemp("stored"))


@pytest.fixture(scope="module")
def ports(directory: Path) -> list[int]:
    found = list(free_ports(PORT_COUNT))
    former = json.loads((directory / "expected.json").read_bytes())["port"]
    relocate(directory, ("*/server.properties",), former, found)
    return found


@contextmanager
def started(directory: Path, port: int, *nodes: str) -> Iterator[Running]:
    commands = [["start", "-c", str(directory / node / "server.properties")] for node in nodes]
    with closing(Running(directory, port=port)) as running:
        running.start(*commands, broker_count=len(nodes))
        yield running


@pytest.fixture(scope="module")
def cluster(directory: Path, ports: list[int]) -> Iterator[Running]:
    with started(directory, ports[0], "node-1", "node-2") as running:
        yield running


@pytest.fixture(scope="module")
def source(directory: Path, ports: list[int]) -> Iterator[Running]:
    with started(directory, ports[SOURCE_PORT_INDEX], "source") as running:
        yield running


@contextmanager
def rehearsal(directory: Path, name: str, *options: str) -> Iterator[Running]:
    """Restore the archive with one node, and start it."""
    port, *_ = free_ports(3)
    place = ("--dir", str(directory / name), "--nodes", "1", "--base-port", str(port))
    archive = str(directory / "archive")
    report, _ = run_here("--json", "restore", archive, *place, "--read-only", *options)
    assert not json.loads(report).get("damaged_moments")
    with started(directory, port, f"{name}/node-1") as running:
        yield running


def test_the_archive_is_restored(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(directory)
    restore_points = json.loads(run_here("--json", "restore", "archive", "--list")[0])
    with rehearsal(directory, "restored", "--verify", "--keep-later") as running:
        assert reduced(restore_points, running.expected["moments"]) == running.expected["moments"]
        assert running.state() == running.expected["cluster"]


def test_everything_is_as_it_was(cluster: Running) -> None:
    # Ask before any read, so that the answer comes from the stored note.
    loss = cluster.run("--json", "topics", "accept-loss", "closed", "--dry-run", "--force")
    damage = json.loads(loss)["damage"]
    found = {
        "damage": [[row["broker"], row["start_offset"], row["end_offset"]] for row in damage],
        "a reader of closed": [1, cluster.failure("consume", "closed", "--format", "%o ").split()],
    }
    for name in ("orders", "prices", "undone"):
        found[f"table {name}"] = rows_of(cluster.directory / "lake" / name)
    assert reduced(found, cluster.expected["files"]) == cluster.expected["files"]
    assert cluster.state() == cluster.expected["cluster"]


def test_the_known_loss_can_be_accepted(cluster: Running) -> None:
    damage = json.loads(cluster.failure("--json", "cluster", "scrub"))["damage"]
    assert {row["topic"] for row in damage} == {"closed"}
    accept = ("--json", "topics", "accept-loss", "closed", "--yes")
    eventually(lambda: cluster.run(*accept), ignoring=AssertionError)
    for topic in ("lost", "closed"):
        cluster.send(topic, range(150, 151))
        assert cluster.numbers(topic) == [*range(20), *range(30, 151)]


def test_a_mirror_with_new_offsets_repeats_no_record(cluster: Running, source: Running) -> None:
    cluster.mirror(source, "site", "--into", "sites", "--until-end")
    assert cluster.numbers("sites") == list(range(25))


def test_a_sink_remembers_its_options(cluster: Running) -> None:
    cluster.run("sink", "prices", "--delta", cluster.directory / "lake" / "prices", "--until-end")
    expected = [[n, f"{n}.50", "Oslo" if n % 2 else "Köln"] for n in range(15)]
    assert cluster.lake("prices", "n", "price", "city") == expected


def test_the_jobs_continue(
    cluster: Running, source: Running, monkeypatch: pytest.MonkeyPatch
) -> None:
    earlier = {name: job.reported_ms for name, job in cluster.jobs().items()}

    def states() -> dict[str, str]:
        jobs = cluster.jobs().items()
        return {name: job.state for name, job in jobs if job.reported_ms != earlier.get(name)}

    monkeypatch.chdir(cluster.directory)
    monkeypatch.setitem(ENVIRONMENT, "SOURCE", source.server)
    monkeypatch.setitem(ENVIRONMENT, "TARGET", cluster.server)
    with closing(StoredNodes(cluster.directory, port=0)) as jobs:
        jobs.spawn("-b", cluster.server, "--timeout", "60", "jobs", "run", "jobs.toml")
        expected = {"lake": "ended", "overtaken": "stopped", "from-source": "running"}
        jobs.until(lambda: states() == expected)
        jobs.until(lambda: cluster.committed("feed") == source.committed("feed"))
        jobs.until(lambda: all(cluster.summary(*one) == source.summary(*one) for one in MIRRORED))
    assert cluster.lake("orders", *ORDER_COLUMNS) == cluster.expected["captured"]
    cluster.mirror(source, "promote", "feed-compacted", "--yes")
    cluster.send("feed-compacted", range(310, 311))


@pytest.fixture
def database_url(directory: Path) -> Iterator[str]:
    with stored_database(directory) as server:
        yield server.url()


def test_the_capture_continues_without_a_snapshot(cluster: Running, database_url: str) -> None:
    _, end, _ = cluster.records(CHANGES)
    select = f"select {', '.join(ORDER_COLUMNS)} from {{}} order by id"
    options = ("--prefix", "shop", "--exclude-column", "public.orders.card", "--until-end")
    sink = ("sink", CHANGES, "--upsert", "--until-end")
    with psycopg.connect(database_url, autocommit=True) as database:
        database.execute("delete from orders where id = 6")
        cluster.run("capture", database_url, "public.orders", *options)
        cluster.run(*sink, "--postgres", database_url, "--table", "copy")
        rows = database.execute(select.format("orders")).fetchall()
        assert database.execute(select.format("copy")).fetchall() == rows
    cluster.run(*sink, "--delta", cluster.directory / "lake" / "orders")
    assert cluster.lake("orders", *ORDER_COLUMNS) == plain(rows)

    _, _, records = cluster.records(CHANGES)
    events = [(key, value) for offset, _, key, value, _ in records if offset >= end and value]
    changes = [(json.loads(value)["op"], json.loads(key)["id"]) for key, value in events]
    assert changes == [("d", 5), ("c", 50), ("c", 11), ("d", 6)]
    assert not any(b"hidden" in value for _, value in events)


def test_an_archive_with_objects_of_two_releases_has_both_restore_points(cluster: Running) -> None:
    cluster.send("moved", range(45, 46))
    cluster.send("trickle", range(8, 9))
    now = cluster.state()
    with raftlog.Admin(cluster.server, timeout_s=TIMEOUT_S) as admin:
        admin.archive_now()
    cluster.close()
    with rehearsal(cluster.directory, "later", "--verify") as running:
        assert running.state() == now
    with rehearsal(cluster.directory, "before", "--at", cluster.expected["when"]) as running:
        found = {"undone": running.summary("undone"), "readers": running.committed("undone")}
        assert found == cluster.expected["before"]
