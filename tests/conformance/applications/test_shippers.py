"""Real shippers deliver each event at least once, by Kafka's protocol and into `raftlog http`.

Each node and the HTTP input are killed (kill -9) meanwhile. Retries have their defaults.
"""

from __future__ import annotations

import json
import secrets
import shutil
import urllib.request
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Final

import pytest
from clusters.local_cluster import HOST, LocalCluster, running_cluster, wait_until
from opentelemetry.proto.collector.logs.v1.logs_service_pb2 import ExportLogsServiceRequest

import raftlog
from raftlog.ops.local.ports import free_ports
from tests.conformance.applications.test_data_integration import SETTINGS, WAIT_S, killed, running
from tests.pipelines.jobs.http.senders.servers import HttpServer

pytestmark = pytest.mark.failover

# Returns the numbers of the events in a record's value.
type Decoder = Callable[[bytes], Iterable[int]]

EVENTS: Final = 1000  # In each round.
TOKEN: Final = secrets.token_hex()
KAFKA_TOPIC: Final = "by-kafka"
NATIVE_TOPIC: Final = "by-http"  # In the shipper's default format.
JSON_TOPIC: Final = "by-http-json"

TELEGRAF: Final = """
[agent]
flush_interval = "500ms"

[[inputs.tail]]
files = ["{events}"]
initial_read_offset = "beginning"

[[outputs.kafka]]
brokers = {brokers}
topic = "{kafka_topic}"

[[outputs.http]]
url = "{native_url}?split=lines"
content_encoding = "gzip"
headers = {{Authorization = "Bearer {token}"}}

[[outputs.http]]
url = "{json_url}"
data_format = "json"
username = "any"
password = "{token}"
"""
COLLECTOR: Final = """
receivers:
  otlp:
    protocols: {{http: {{endpoint: "{receiver}"}}}}
exporters:
  kafka:
    brokers: {brokers}
    logs: {{topic: {kafka_topic}}}
    producer: {{required_acks: -1}}
  otlp_http:
    endpoint: {native_url}
    headers: {{Authorization: Bearer {token}}}
  otlp_http/json:
    endpoint: {json_url}
    encoding: json
    headers: {{Authorization: Bearer {token}}}
service:
  telemetry: {{metrics: {{level: none}}}}
  pipelines:
    logs: {{receivers: [otlp], exporters: [kafka, otlp_http, otlp_http/json]}}
"""


def needs(program: str) -> pytest.MarkDecorator:
    reason = f"{program} is not installed: see tests/README.md"
    return pytest.mark.skipif(shutil.which(program) is None, reason=reason)


class Destination:
    """A cluster and its HTTP input."""

    def __init__(self, cluster: LocalCluster, server: HttpServer) -> None:
        self._cluster = cluster
        self._server = server

    def configure(self, file: Path, template: str, **more: object) -> Path:
        text = template.format(
            brokers=json.dumps(self._cluster.bootstrap_servers.split(",")),
            kafka_topic=KAFKA_TOPIC,
            native_url=self._server.url_of(NATIVE_TOPIC),
            json_url=self._server.url_of(JSON_TOPIC),
            token=TOKEN,
            **more,
        )
        file.write_text(text, encoding="utf-8")
        return file

    def check_deliveries(
        self, emit: Callable[[range], None], decoders: Mapping[str, Decoder], log: Path
    ) -> None:
        """Emit events in each kind of failure, and wait until each topic has exactly those."""
        count = 0

        def emit_more() -> None:
            nonlocal count
            emit(range(count, count + EVENTS))
            count += EVENTS

        def wait_for_all() -> None:
            wait_until(
                lambda: all(self._events(*each) == set(range(count)) for each in decoders.items()),
                what=f"{count} events in each topic",
                timeout_s=WAIT_S,
            )

        emit_more()
        wait_for_all()
        assert "error" not in log.read_text(encoding="utf-8").lower()
        for node in self._cluster.nodes:
            with killed(self._cluster, node):
                emit_more()
                wait_for_all()
        self._server.kill()
        emit_more()
        refused = f"{self._server.port}: connect: connection refused"
        wait_until(
            lambda: refused in log.read_text(encoding="utf-8"),
            what="the shipper to miss the input",
            timeout_s=WAIT_S,
        )
        self._server.start()
        wait_for_all()

    def _events(self, topic: str, decode: Decoder) -> set[int]:
        with raftlog.Admin(self._cluster.bootstrap_servers, timeout_s=WAIT_S) as admin:
            return {number for record in admin.consume(topic) for number in decode(record.value)}


@pytest.fixture
def destination(tmp_path: Path) -> Iterator[Destination]:
    settings = {**SETTINGS, "num.partitions": "3", "default.replication.factor": "3"}
    with running_cluster(3, settings=settings) as cluster:
        servers = cluster.bootstrap_servers
        with raftlog.Admin(servers, timeout_s=WAIT_S) as admin:
            admin.create_topic(KAFKA_TOPIC)
        with HttpServer(servers, tmp_path, NATIVE_TOPIC, JSON_TOPIC, secret=TOKEN) as server:
            yield Destination(cluster, server)


@needs("telegraf")
def test_telegraf(destination: Destination, tmp_path: Path) -> None:
    def emit(numbers: range) -> None:
        with events.open("a", encoding="utf-8") as file:
            file.writelines(f"visit,page=tea number={number}i\n" for number in numbers)

    def of_line(value: bytes) -> list[int]:
        _, field, _ = value.split()  # A record has exactly one line.
        return [int(field.removeprefix(b"number=").removesuffix(b"i"))]

    def of_json(value: bytes) -> list[int]:
        return [metric["fields"]["number"] for metric in json.loads(value)["metrics"]]

    events = tmp_path / "events"
    events.touch()
    config = destination.configure(tmp_path / "telegraf.conf", TELEGRAF, events=events)
    decoders = {KAFKA_TOPIC: of_line, NATIVE_TOPIC: of_line, JSON_TOPIC: of_json}
    log = tmp_path / "telegraf.log"
    with running(log, "telegraf", "--config", config):
        destination.check_deliveries(emit, decoders, log)


@needs("otelcol")
def test_the_opentelemetry_collector(destination: Destination, tmp_path: Path) -> None:
    def emit(numbers: range) -> None:
        for start in range(0, len(numbers), 50):
            records = [{"body": {"intValue": each}} for each in numbers[start : start + 50]]
            body = json.dumps({"resourceLogs": [{"scopeLogs": [{"logRecords": records}]}]})
            url = f"http://{receiver}/v1/logs"
            request = urllib.request.Request(
                url, body.encode(), {"Content-Type": "application/json"}
            )
            urllib.request.urlopen(request, timeout=WAIT_S).close()

    def of_protobuf(value: bytes) -> list[int]:
        (resource,) = ExportLogsServiceRequest.FromString(value).resource_logs
        return [record.body.int_value for record in resource.scope_logs[0].log_records]

    def of_json(value: bytes) -> list[int]:
        (resource,) = json.loads(value)["resourceLogs"]
        return [
            int(record["body"]["intValue"]) for record in resource["scopeLogs"][0]["logRecords"]
        ]

    (port,) = free_ports(1)
    receiver = f"{HOST}:{port}"
    config = destination.configure(tmp_path / "collector.yaml", COLLECTOR, receiver=receiver)
    decoders = {KAFKA_TOPIC: of_protobuf, NATIVE_TOPIC: of_protobuf, JSON_TOPIC: of_json}
    log = tmp_path / "collector.log"
    with running(log, "otelcol", "--config", f"file:{config}"):
        wait_until(
            lambda: "Everything is ready" in log.read_text(encoding="utf-8"),
            what="the collector",
            timeout_s=WAIT_S,
        )
        destination.check_deliveries(emit, decoders, log)
