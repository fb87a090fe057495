"""Programs and libraries that we did not write send to `raftlog http`.

Chromium's test shares the browser of tests/conformance/console/test_console_results.py.
"""

from __future__ import annotations

import base64
import json
import re
import shlex
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from datetime import UTC, datetime
from http.client import HTTPConnection
from pathlib import Path
from typing import Any, Final

import pytest

from raftlog.clients.children.processes import start_process, stop_processes
from raftlog.testing import Cluster
from tests.in_process import run_here
from tests.manual_pages import ROOT, blocks, typed_lines
from tests.pipelines.jobs.http.senders.servers import HOST, HttpServer, post
from tests.waiting import WAIT_S

TOKEN: Final = "token-of-the-senders"
TOPICS: Final = ("curl", "clicks", "metrics", "spans", "segment", "events")
LINES: Final = b'{"n":1}\n{"n":2}\n'
# From 1 MiB on, curl waits for "100 Continue".
LARGE_VALUES: Final = [b'{"text":"%b"}' % (b"x" * 400_000)] * 3
COLLECTD: Final = shutil.which("collectd") or shutil.which("/usr/sbin/collectd")
COLLECTD_CONFIG: Final = """
Hostname "till"
FQDNLookup false
BaseDir "{directory}"
Interval 0.1
LoadPlugin memory
LoadPlugin write_http
<Plugin write_http>
  <Node "raftlog">
    URL "{url}"
    User "collectd"
    Password "{token}"
    Format "JSON"
  </Node>
</Plugin>
"""
OLD_SECRET, NEW_SECRET, OTHER_SECRET = (
    "whsec_" + base64.b64encode(word * 8).decode() for word in (b"old", b"new", b"any")
)
EVENT: Final = '{\n  "id": "evt_1",\n  "type": "invoice.paid",\n  "name": "Zoë"\n}\n'
# The secrets that sign EVENT, the age of the signature, and the body that arrives.
DELIVERIES: Final = (
    ([NEW_SECRET], 0, EVENT),
    ([OLD_SECRET], 0, EVENT),
    ([OTHER_SECRET, NEW_SECRET], 0, EVENT),
    ([NEW_SECRET], 200, EVENT),
    ([NEW_SECRET], 310, EVENT),
    ([OTHER_SECRET], 0, EVENT),
    ([NEW_SECRET], 0, EVENT.strip()),
)

needs_curl = pytest.mark.skipif(shutil.which("curl") is None, reason="curl is not installed")


@pytest.fixture(scope="module")
def server(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[HttpServer]:
    directory = tmp_path_factory.mktemp("http")
    with HttpServer(cluster.bootstrap_servers, directory, *TOPICS, secret=TOKEN) as started:
        yield started


def curl(url: str, *arguments: str, stdin: bytes = b"") -> Any:
    command = ["curl", "-sS", "--noproxy", "*", "--oauth2-bearer", TOKEN, *arguments, url]
    done = subprocess.run(command, input=stdin, capture_output=True, check=True, timeout=WAIT_S)
    return json.loads(done.stdout)


def rows_of(cluster: Cluster, query: str) -> list[Any]:
    output, _ = run_here("sql", query, "--json", "-b", cluster.bootstrap_servers)
    return [json.loads(line) for line in output.splitlines()]


@needs_curl
@pytest.mark.parametrize(
    ("arguments", "stdin", "values"),
    [
        pytest.param("--json @-", LINES, LINES.split(), id="lines"),
        pytest.param("-d @-", LINES, LINES.split(), id="as a form without newlines"),
        pytest.param("-T -", LINES, LINES.split(), id="chunked PUT"),
        pytest.param("--http2 --json @-", LINES, LINES.split(), id="offering HTTP 2"),
        pytest.param("--http1.0 --json @-", LINES, LINES.split(), id="HTTP 1.0"),
        pytest.param("--data-binary @-", b"\xff\0\n\1", [b"\xff\0\n\1"], id="bytes"),
        pytest.param("--json @-", b"[%b]" % b",".join(LARGE_VALUES), LARGE_VALUES, id="large"),
    ],
)
def test_curl(
    cluster: Cluster, server: HttpServer, arguments: str, stdin: bytes, values: list[bytes]
) -> None:
    first = len(cluster.records("curl"))
    answer = curl(server.url_of("curl"), *arguments.split(), stdin=stdin)
    assert answer == {"records": len(values)}
    assert [record.value for record in cluster.records("curl")[first:]] == values


def test_a_load_balancer_asks_with_head(server: HttpServer) -> None:
    with closing(HTTPConnection(HOST, server.port, timeout=WAIT_S)) as connection:
        connection.request("HEAD", "/health")
        assert connection.getresponse().status == 200


@needs_curl
def test_sql_sees_the_fields_with_all_digits(cluster: Cluster, server: HttpServer) -> None:
    clicks = [{"page": "/tea", "id": 2**53 + 1}, {"page": "/café", "id": 2**63 - 1}]
    curl(server.url_of("clicks"), "--json", json.dumps(clicks, indent=2))
    assert rows_of(cluster, "select page, id from clicks order by id") == clicks


@pytest.mark.skipif(COLLECTD is None, reason="needs `apt install collectd-core libyajl2`")
def test_collectd(cluster: Cluster, server: HttpServer, tmp_path: Path) -> None:
    config = tmp_path / "collectd.conf"
    url = server.url_of("metrics")
    config.write_text(COLLECTD_CONFIG.format(directory=tmp_path, url=url, token=TOKEN))
    command = [COLLECTD, "-f", "-C", str(config)]
    collectd = start_process(command, tmp_path / "collectd.log", variables={"no_proxy": "*"})
    try:
        cluster.records("metrics", count=20, timeout=WAIT_S)
    finally:
        stop_processes([collectd])
    query = """select distinct host, plugin from metrics where "values"[1] > 0"""
    assert rows_of(cluster, query) == [{"host": "till", "plugin": "memory"}]


def test_the_exporter_of_opentelemetry(cluster: Cluster, server: HttpServer) -> None:
    from opentelemetry.exporter.otlp.proto.http import Compression
    from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
    from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import SpanExportResult

    span = TracerProvider(shutdown_on_exit=False).get_tracer("shop").start_span("checkout")
    span.end()
    exporter = OTLPSpanExporter(
        server.url_of("spans"),
        headers={"Authorization": f"Bearer {TOKEN}"},
        compression=Compression.Gzip,
        timeout=WAIT_S,
    )
    assert exporter.export([span]) is SpanExportResult.SUCCESS
    exporter.shutdown()
    (record,) = cluster.records("spans")
    (resource,) = ExportTraceServiceRequest.FromString(record.value).resource_spans
    assert resource.scope_spans[0].spans[0].name == "checkout"


def test_the_guide_for_segment_and_cloud_events(
    cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("no_proxy", "*")
    page = (ROOT / "raftlog/docs/messaging/http.md").read_text(encoding="utf-8")
    (section,) = re.findall(r"^## Collect events.*?(?=^## )", page, re.MULTILINE | re.DOTALL)
    start, *queries = (shlex.split(line)[2:] for line in typed_lines(section))
    # If --port is given twice, the last one is used.
    with HttpServer(cluster.bootstrap_servers, tmp_path, *start) as server:
        for language, text in blocks(section):
            if language == "python":
                assert f"{HOST}:8085" in text
                exec(text.replace(":8085", f":{server.port}"), {})
    assert [rows_of(cluster, query) for (query,) in queries] == [
        [{"event": "Viewed", "n": 2}],
        [{"type": "order.paid", "item": "tea", "n": 1}],
    ]


def test_segment_with_a_token(
    cluster: Cluster, server: HttpServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    from segment.analytics import Client

    monkeypatch.setenv("no_proxy", "*")
    host = server.url_of("segment").replace("//", f"//any:{TOKEN}@")
    analytics = Client("shop", host=host, gzip=True, upload_size=4, max_retries=0)
    for number in range(10):
        analytics.track(f"user-{number}", "Viewed")
    analytics.shutdown()
    query = "select count(distinct e.userId) n from (select unnest(batch) e from segment)"
    assert rows_of(cluster, query) == [{"n": 10}]
    assert not any(TOKEN.encode() in record.value for record in cluster.records("segment"))


def test_the_kafka_binding_of_cloud_events_reads_what_its_http_binding_sends(
    cluster: Cluster, server: HttpServer
) -> None:
    from cloudevents.core.bindings import http, kafka
    from cloudevents.core.v1.event import CloudEvent

    attributes = {
        "type": "paid",
        "source": "/shop",
        "subject": 'Zoë\'s "100%" 🍵',
        "partitionkey": "k",
    }
    sent = []
    for to_message in (http.to_binary_event, http.to_structured_event):
        for label, data in (
            ("application/json", {"item": "tea"}),
            ("text/plain", "tea"),
            ("image/png", b"\xff\0"),
            ("application/json", None),
        ):
            sent.append(CloudEvent({**attributes, "datacontenttype": label}, data))
            message = to_message(sent[-1])
            assert (
                post(server.port, f"events?token={TOKEN}", message.body, message.headers).status
                == 200
            )

    for event, record in zip(sent, cluster.records("events"), strict=True):
        stored = kafka.KafkaMessage(dict(record.headers), record.key, record.value)
        read = kafka.from_kafka_event(stored)
        assert (read.get_attributes(), read.get_data()) == (
            event.get_attributes(),
            event.get_data(),
        )


def check_webhooks(
    cluster: Cluster,
    directory: Path,
    scheme: str,
    sign: Callable[[list[str], int], dict[str, str]],
    accepts: Callable[[str, dict[str, str], str], bool],
) -> None:
    """The server accepts exactly the deliveries that the sender's own library accepts."""
    known = [OLD_SECRET, NEW_SECRET]
    arguments = cluster.bootstrap_servers, directory, scheme, "--verify", scheme
    with HttpServer(*arguments, secret="\n".join(known)) as server:
        for secrets, age_s, body in DELIVERIES:
            headers = sign(secrets, int(time.time()) - age_s)
            is_valid = any(accepts(body, headers, secret) for secret in known)
            answer = post(server.port, scheme, body.encode(), headers)
            assert answer.status == (200 if is_valid else 401), (secrets, age_s, answer)
    assert [record.value for record in cluster.records(scheme)] == [EVENT.encode()] * 4


def test_stripe(cluster: Cluster, tmp_path: Path) -> None:
    from stripe import SignatureVerificationError, Webhook, WebhookSignature

    def sign(secrets: list[str], time_s: int) -> dict[str, str]:
        each = [WebhookSignature.generate_signature_header(EVENT, one, time_s) for one in secrets]
        fields = dict.fromkeys(",".join(each).split(","))  # The time stands only once.
        return {"Stripe-Signature": ",".join(fields)}

    def accepts(body: str, headers: dict[str, str], secret: str) -> bool:
        header = headers["Stripe-Signature"]
        try:
            WebhookSignature.verify_header(body, header, secret, Webhook.DEFAULT_TOLERANCE)
        except SignatureVerificationError:
            return False
        return True

    check_webhooks(cluster, tmp_path, "stripe", sign, accepts)


def test_standard_webhooks(cluster: Cluster, tmp_path: Path) -> None:
    from standardwebhooks import Webhook, WebhookVerificationError

    def sign(secrets: list[str], time_s: int) -> dict[str, str]:
        moment = datetime.fromtimestamp(time_s, UTC)
        signatures = [Webhook(secret).sign("msg_1", moment, EVENT) for secret in secrets]
        return {
            "Webhook-Id": "msg_1",
            "Webhook-Timestamp": str(time_s),
            "Webhook-Signature": " ".join(signatures),
        }

    def accepts(body: str, headers: dict[str, str], secret: str) -> bool:
        try:
            Webhook(secret).verify(body, headers)
        except WebhookVerificationError:
            return False
        return True

    check_webhooks(cluster, tmp_path, "standard", sign, accepts)
