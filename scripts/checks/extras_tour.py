"""README's uses, and a step through each library. scripts/packages runs this file with pytest.

A test that needs an extra beyond README's has it in its name. Commands run in this process, so
that the large libraries are loaded only once.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import threading
import urllib.request
from collections.abc import Iterator
from contextlib import chdir
from datetime import timedelta
from decimal import Decimal
from pathlib import Path
from typing import Any
from unittest import mock

import confluent_kafka
import deltalake
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from in_process import run_here
from opentelemetry.proto.metrics.v1.metrics_pb2 import MetricsData
from postgres_server import PostgresServer, installations

import raftlog
from raftlog.node.server import otlp
from raftlog.ops.local.ports import free_ports
from raftlog.testing import Cluster

TIMEOUT_S = 120
ORDERS = [{"item": "tea", "n": 2}, {"item": "cup", "n": 1}, {"item": "tea", "n": 3}]
SCHEMAS = {
    "avsc": '{"type": "record", "name": "Order", "fields": '
    '[{"name": "item", "type": "string"}, {"name": "n", "type": "int"}]}',
    "json": '{"type": "object", "properties": '
    '{"item": {"type": "string", "pattern": "^[a-z]+$"}, "n": {"type": "integer"}}}',
    # raftlog brings the imported files, and they must suit the installed protobuf.
    "proto": 'edition = "2023"; import "google/protobuf/cpp_features.proto"; '
    'import "google/protobuf/go_features.proto"; import "google/protobuf/java_features.proto"; '
    "message Order { string item = 1; int32 n = 2; }",
}


def run(*arguments: object, stdin: str = "") -> str:
    return run_here("--timeout", str(TIMEOUT_S), *map(str, arguments), stdin=stdin)[0]


def up(*options: object) -> None:
    """`--detach` forks, so this command needs a process of its own."""
    program = Path(sys.executable).with_name("raftlog")
    subprocess.run([program, "up", "--detach", *map(str, options)], check=True, timeout=TIMEOUT_S)


def rows(*arguments: object) -> list[Any]:
    return [json.loads(line) for line in run(*arguments).splitlines()]


def send_orders(topic: str, *options: object) -> None:
    run("produce", topic, *options, stdin="\n".join(map(json.dumps, ORDERS)))


def page(port: int, path: str, body: bytes | None = None) -> str:
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"http://127.0.0.1:{port}{path}", body, timeout=TIMEOUT_S) as response:
        return str(response.read().decode())


@pytest.fixture(scope="module", autouse=True)
def ports(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, int]]:
    """Run `raftlog up` with the topic orders, as the default cluster of all commands."""
    broker, _, metrics, console = free_ports(4)
    with (
        chdir(tmp_path_factory.mktemp("tour")),
        mock.patch.dict(os.environ, KAFKA_BOOTSTRAP_SERVERS=f"127.0.0.1:{broker}"),
    ):
        options = ("--nodes", 1, "--base-port", broker, "--console-port", console)
        # A busy machine must not fence the broker.
        up(*options, "--set", "broker.session.timeout.ms=60000")
        try:
            send_orders("orders")
            yield {"metrics": metrics, "console": console}
        finally:
            run("down")


def test_help_and_a_wrong_option() -> None:
    assert "Topics and records" in run("--help")
    assert "--window" in run("sql", "--help")
    assert "--colour" in run_here("consume", "--colour", status=2)[1]


def test_the_kit(raftlog_cluster: Cluster) -> None:
    producer = confluent_kafka.Producer({"bootstrap.servers": raftlog_cluster.bootstrap_servers})
    producer.produce("orders", b"tea", b"anna")
    producer.flush()
    with raftlog_cluster.kill(raftlog_cluster.leader_of("orders")):
        assert [record.value for record in raftlog_cluster.records("orders")] == [b"tea"]


def test_simulate() -> None:
    from raftlog.testing import exactly_once, simulate
    from raftlog.testing.simulation import example

    passed = simulate(
        lambda run: example.fixed_billing(run.bootstrap_servers, run.effects),
        {"orders": example.ORDERS},
        checks=[exactly_once],
        seeds=range(1),
    )
    assert passed.effects == len(example.ORDERS)


@pytest.mark.parametrize("codec", ["gzip", "snappy", "lz4", "zstd"])
def test_compression(codec: str) -> None:
    line = "tea" * 1000 + "\n"
    run("produce", codec, "--compression", codec, stdin=line)
    assert run("consume", codec) == line


def test_a_consumer_group() -> None:
    assert rows("consume", "orders", "--group", "readers", "-n", 3) == ORDERS


def test_a_work_queue() -> None:
    handled = []
    stop = threading.Event()

    def handle(job: Any) -> None:
        handled.append(job.data)
        if len(handled) == len(ORDERS):
            stop.set()

    raftlog.work("orders", handle, group="billing", value_type=dict, stop=stop, timeout_s=TIMEOUT_S)
    assert handled == ORDERS


@pytest.mark.parametrize("suffix", SCHEMAS)
def test_a_schema(suffix: str) -> None:
    schema = Path(f"order.{suffix}")
    schema.write_text(SCHEMAS[suffix], encoding="utf-8")
    topic = f"orders_{suffix}"
    send_orders(topic, "--registry", "local", "--schema", schema)
    assert rows("consume", topic, "--registry", "local") == ORDERS
    assert rows("--json", "sql", f"select item, n from {topic}") == ORDERS


def test_a_frame_keeps_its_types() -> None:
    frame = pa.table({"price": [Decimal("1.50"), None], "tags": [["hot"], []]})
    raftlog.write(
        "frames", frame, create=True, schema="derive", registry="local", timeout_s=TIMEOUT_S
    )
    found = raftlog.read("frames", timeout_s=TIMEOUT_S).read_all()
    assert found.select(frame.column_names).to_pylist() == frame.to_pylist()


def test_a_map_in_parquet_keeps_its_types() -> None:
    run("sql", "select map {1: interval 2 day} m", "--output", "map.parquet")
    assert pq.read_table("map.parquet").to_pylist() == [{"m": [(1, timedelta(days=2))]}]


def test_text_that_is_no_json() -> None:
    run("produce", "greetings", stdin="hello\n")
    assert rows("--json", "sql", "select value from greetings") == [{"value": "hello"}]


def test_a_continuous_query() -> None:
    query = "select item, sum(n) n from orders group by item"
    run("sql", query, "--window", "1m", "--key", "item", "--into", "sales", "--until-end")
    assert rows("--json", "sql", "select sum(n)::int n from sales where item = 'tea'") == [{"n": 5}]


def test_records_over_http() -> None:
    (port,) = free_ports(1)
    program = Path(sys.executable).with_name("raftlog")
    command = [str(program), "http", "clicks", "--port", str(port)]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as server:
        try:
            assert server.stdout is not None
            assert b"writing to clicks" in server.stdout.readline()
            answer = page(port, "/topics/clicks", json.dumps(ORDERS).encode())
        finally:
            server.terminate()
    assert json.loads(answer) == {"records": len(ORDERS)}
    assert rows("consume", "clicks") == ORDERS


def test_a_database_is_copied() -> None:
    assert installations(), "PostgreSQL is not installed; POSTGRES_PATH can name its programs"
    with PostgresServer(min(installations())) as server, server.connect() as database:
        database.execute("create table items (id int primary key, price numeric(9, 2))")
        for change in (
            "insert into items values (1, 2), (2, 3.5)",
            "delete from items where id = 1",
        ):
            database.execute(change)
            run("capture", server.url(), "public.*", "--prefix", "shop", "--until-end")
            run("sink", "shop.public.*", "--delta", "lake", "--upsert", "--until-end")
        target = ("--postgres", server.url(), "--table", "copy")
        run("sink", "shop.public.items", *target, "--upsert", "--until-end")
        assert database.execute("select id, price from copy").fetchall() == [(2, Decimal("3.50"))]
    lake = deltalake.QueryBuilder().register("items", deltalake.DeltaTable("lake/items"))
    copied = pa.table(lake.execute("select id, price from items").read_all())
    assert copied.to_pylist() == [{"id": 2, "price": Decimal("3.50")}]


def test_iceberg() -> None:
    from pyiceberg.table import StaticTable

    run("sink", "orders", "--iceberg", "iceberg/orders", "--until-end")
    metadata = max(Path("iceberg/orders").absolute().rglob("*.metadata.json"))
    table = StaticTable.from_metadata(str(metadata))
    assert table.scan(selected_fields=("item", "n")).to_arrow().to_pylist() == ORDERS


def test_the_console_and_the_metrics(ports: dict[str, int]) -> None:
    assert "orders" in page(ports["console"], "/topics")
    assert "kafka_" in page(ports["metrics"], "/metrics")


def test_the_metrics_of_a_client() -> None:
    data = MetricsData()
    metric = data.resource_metrics.add().scope_metrics.add().metrics.add(name="queued")
    metric.gauge.data_points.add(as_int=7)
    (point,) = otlp.decode(data.SerializeToString())
    assert (point.name, point.value) == ("queued", 7)


def test_a_secure_cluster() -> None:
    port, *_ = free_ports(3)
    up("--secure", "--no-console", "--nodes", 1, "--dir", "secure", "--base-port", port)
    try:
        login = ("-b", f"127.0.0.1:{port}", "--client-config", "secure/security/admin.properties")
        send_orders("secrets", *login)
        assert rows("consume", "secrets", *login) == ORDERS
    finally:
        run("down", "--dir", "secure")
