"""The server of an HTTP input, and the input as a job. All of it runs in this process."""

from __future__ import annotations

import dataclasses
import json
import shlex
import socket
import ssl
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from http.client import HTTPResponse
from pathlib import Path
from typing import Any
from unittest import mock
from urllib.request import Request, urlopen

import pytest
from raftlog_cli.commands.jobs.tasks import checked_file, task_of
from raftlog_cli.common_options import Given

from raftlog import Admin, Record
from raftlog.base.config.variables import HTTP_SECRET, settings_in
from raftlog.base.system.loops import new_fast_loop, new_loop
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.session import Session
from raftlog.clients.records.librdkafka_producer.partitioners import (
    java_partition,
    librdkafka_partition,
)
from raftlog.clients.records.librdkafka_producer.topics import Topics
from raftlog.clients.registry import records
from raftlog.ops.console.map.boxes import boxes_of
from raftlog.ops.console.map.survey import survey
from raftlog.ops.local.ports import free_ports
from raftlog.ops.local.security.authority import Authority
from raftlog.pipelines.job_state import control
from raftlog.pipelines.job_state.problems import Cause
from raftlog.pipelines.job_state.status import is_running, read_status
from raftlog.pipelines.jobs.http import connections, in_flight, sending
from raftlog.pipelines.jobs.http.input import HttpInput
from raftlog.pipelines.jobs.http.options import BODY_BYTES_MAX, HttpOptions
from raftlog.pipelines.jobs.runtime import runner
from raftlog.pipelines.jobs.runtime.job_file import Job
from raftlog.pipelines.jobs.runtime.work import WorkReport
from raftlog.testing import Cluster
from tests.in_process import run_here
from tests.pipelines.jobs.test_credentials import SECURE, write
from tests.pipelines.jobs.test_own_cluster import codes, in_thread
from tests.waiting import WAIT_S, eventually


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runner, "CHANGE_INTERVAL_S", 0)
    monkeypatch.setattr(runner, "REPORT_INTERVAL_S", 0.5)
    monkeypatch.setattr("raftlog.pipelines.jobs.http.input.LOOK_INTERVAL_S", 0.2)
    monkeypatch.setattr("raftlog.pipelines.jobs.runtime.paused.MEASURED_S_MAX", 0)
    monkeypatch.delenv(HTTP_SECRET, raising=False)


@pytest.fixture
def admin(cluster: Cluster) -> Iterator[Admin]:
    with Admin(cluster.bootstrap_servers, timeout_s=30) as opened:
        yield opened


class Client:
    def __init__(self, topic: str) -> None:
        (self.port,) = free_ports(1)
        self.topic = topic

    def connect(self) -> socket.socket:
        return socket.create_connection(("127.0.0.1", self.port), WAIT_S)

    def head(self, size_bytes: int, *headers: str) -> bytes:
        start = f"POST /topics/{self.topic} HTTP/1.1"
        lines = (start, "Host: 127.0.0.1", f"Content-Length: {size_bytes}", *headers)
        return "\r\n".join((*lines, "", "")).encode()

    def ask(self, request: bytes) -> int:
        with self.connect() as connection:
            connection.sendall(request)
            return status_from(connection)

    def post(self, body: bytes, *headers: str) -> int:
        return self.ask(self.head(len(body), *headers) + body)

    def health(self) -> int:
        return self.ask(b"GET /health HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n")

    def begin_upload(self, size_bytes: int) -> socket.socket:
        """Return when the server has taken the request."""
        connection = self.connect()
        connection.sendall(self.head(size_bytes, "Expect: 100-continue"))
        assert connection.recv(100).startswith(b"HTTP/1.1 100")
        return connection


def status_from(connection: socket.socket) -> int:
    with HTTPResponse(connection) as response:
        response.begin()
        assert ("retry-after" in response.headers) == (response.status == 503)
        response.read()
        return response.status


@contextmanager
def serving(
    cluster: Cluster, client: Client, login: Path | None = None, **options: Any
) -> Iterator[HttpInput]:
    served = HttpInput(
        Session(cluster.bootstrap_servers, config=login, timeout_s=30),
        HttpOptions(port=client.port, **{"topics": (client.topic,), **options}),
        warn=print,
    )
    with served.answering():
        served.prepare()
        with served.accepting():
            yield served


@pytest.fixture(scope="module")
def client(cluster: Cluster) -> Iterator[Client]:
    shared = Client("shared")
    with serving(cluster, shared):
        yield shared


def values(cluster: Cluster, topic: str) -> list[bytes | None]:
    return [each.value for each in cluster.records(topic)]


# --- the server ---


@pytest.mark.parametrize(
    ("hosts", "status"),
    [
        ("", 200),
        ("Host: 127.0.0.1:80\r\n" * 2, 200),
        ("Host: shop.example\r\n", 403),
        ("Host: shop.example\r\n" * 2, 403),
    ],
)
def test_only_a_foreign_host_is_refused(client: Client, hosts: str, status: int) -> None:
    request = f"POST /topics/shared HTTP/1.1\r\n{hosts}Content-Length: 1\r\n\r\na"
    assert client.ask(request.encode()) == status


def test_a_health_check_needs_no_host(client: Client) -> None:
    assert client.ask(b"GET /health HTTP/1.1\r\n\r\n") == 200


def test_an_offer_of_http_2_keeps_the_body(cluster: Cluster, client: Client) -> None:
    assert client.post(b"java", "Connection: Upgrade, HTTP2-Settings", "Upgrade: h2c") == 200
    assert values(cluster, "shared").count(b"java") == 1


def test_a_short_content_length_makes_no_cut_record(cluster: Cluster, client: Client) -> None:
    text = "12 € a month"
    for header in ("Connection: keep-alive", "Connection: close"):
        assert client.ask(client.head(len(text), header) + text.encode()) == 400
        assert client.ask(client.head(2, header) + b"ab\r\n") == 200
    assert text.encode()[: len(text)] not in values(cluster, "shared")


def test_bytes_after_a_written_request_do_not_make_it_a_400(client: Client) -> None:
    send = sending.Sender.send

    async def send_amid_garbage(*arguments: Any) -> None:
        connection.sendall(b"\0\0")
        await send(*arguments)

    with (
        mock.patch.object(sending.Sender, "send", send_amid_garbage),
        client.connect() as connection,
    ):
        connection.sendall(client.head(2) + b"ab")
        assert status_from(connection) == 200
    assert client.ask(b"\0\0") == 400


def test_a_sender_that_closes_still_gets_an_early_refusal(client: Client) -> None:
    assert client.post(bytes(17 * 2**20), "Connection: TE, close") == 413


def test_an_idle_connection_keeps_no_refused_body(cluster: Cluster) -> None:
    client = Client("refused")
    with serving(cluster, client) as served, client.connect() as connection:
        connection.sendall(client.head(200_000, "Origin: null") + bytes(200_000))
        assert status_from(connection) == 403
        (protocol,) = served._server.connections.open
        eventually(lambda: not protocol.latest.body)
        connection.sendall(client.head(1) + b"a")
        assert status_from(connection) == 200


def test_pipelined_requests_are_answered_in_order(cluster: Cluster, client: Client) -> None:
    large = b"p" * 4 * connections.UNREAD_BYTES_MAX
    chunked = b"POST /topics/sh%61red HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n"
    requests = (
        client.head(5) + b"first",
        b"HEAD /health HTTP/1.1\r\n\r\n",
        b"GET /missing HTTP/1.1\r\n\r\n",
        chunked + b"3\r\nsec\r\n3\r\nond\r\n0\r\nOrigin: null\r\n\r\n",
        client.head(len(large), "Connection: close") + large,
    )
    with client.connect() as connection, connection.makefile("rb") as reader:
        connection.sendall(b"".join(requests))
        answers = reader.read().split(b"HTTP/1.1 ")[1:]
    assert [int(answer[:3]) for answer in answers] == [200, 200, 404, 200, 200]
    assert answers[1].endswith(b"\r\n\r\n")
    assert [b"connection: close" in answer for answer in answers] == [False] * 4 + [True]
    assert values(cluster, "shared")[-3:] == [b"first", b"second", large]


def test_http_1_0_closes_after_its_answer(client: Client) -> None:
    with client.connect() as connection:
        connection.sendall(b"GET /health HTTP/1.0\r\nConnection: keep-alive\r\n\r\n")
        assert status_from(connection) == 200
        assert connection.recv(1) == b""


def test_a_failure_before_the_body_is_503(client: Client) -> None:
    with (
        mock.patch("raftlog.pipelines.jobs.http.application._request_of", side_effect=KeyError),
        client.connect() as connection,
    ):
        connection.sendall(client.head(1) + b"a")
        assert connection.recv(100).startswith(b"HTTP/1.1 503 ")


def test_a_request_that_never_fits_is_413(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(in_flight, "LARGE_BYTES_MAX", 150_000)
    assert client.post(bytes(200_000)) == 413


@pytest.mark.parametrize(
    ("topic", "options", "line_count", "status"),
    [("keyed-event", {"key_field": "id"}, 2, 400), ("large-event", {}, 3000, 413)],
)
def test_a_refused_event_of_json_lines_is_accepted_as_its_refusal_advises(
    cluster: Cluster, admin: Admin, topic: str, options: Any, line_count: int, status: int
) -> None:
    admin.create_topic(topic, configs={"max.message.bytes": 20_000})
    client = Client(topic)
    lines = [b'{"id":%d}' % number for number in range(line_count)]
    body = b"\n".join(lines)
    head = client.head(len(body), "ce-specversion: 1.0", "Content-Type: application/x-ndjson")
    with serving(cluster, client, **options):
        with client.connect() as connection, HTTPResponse(connection) as response:
            connection.sendall(head + body)
            response.begin()
            assert response.status == status
            assert b"?split=lines" in response.read()
        assert client.ask(head.replace(b" HTTP/", b"?split=lines HTTP/") + body) == 200
    assert sorted(values(cluster, topic)) == sorted(lines)


@pytest.mark.parametrize("key_field", [None, "id"])
def test_requests_share_their_metadata(cluster: Cluster, key_field: str | None) -> None:
    client = Client("layout")
    counted = mock.patch.object(Topics, "ask", autospec=True, side_effect=Topics.ask)
    with serving(cluster, client, key_field=key_field), counted as ask:
        assert {client.post(b'{"id":1}{"id":2}') for _ in range(3)} == {200}
        assert ask.call_count == 1


def test_heads_are_limited(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    assert client.ask(b"POST / HTTP/1.1\r\nA: ".ljust(connections.HEAD_BYTES_MAX + 1, b"a")) == 400
    assert client.post(b"a", *["A: b"] * connections.HEADERS_MAX) == 400
    monkeypatch.setattr(connections, "HEAD_S_MAX", 0)
    with client.connect() as silent:
        assert silent.recv(1) == b""


def test_silent_connections_give_way(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connections, "CONNECTIONS_MAX", 1)
    with client.begin_upload(9) as silent:
        assert client.post(b"a") == 200
        assert silent.recv(1) == b""


def test_half_a_body_makes_no_record(
    cluster: Cluster, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(in_flight, "SILENT_S_MAX", 0.1)
    assert client.ask(client.head(8) + b"half") == 408
    assert b"half" not in values(cluster, "shared")


def test_a_slow_upload_gives_its_memory_away(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(in_flight, "LARGE_BYTES_MAX", 500_000)
    client = Client("memory")
    with serving(cluster, client) as served, client.begin_upload(400_000) as slow:
        open_requests = served._application.in_flight
        slow.sendall(bytes(399_999))
        eventually(lambda: open_requests.size_bytes > 399_999)
        eventually(lambda: client.post(bytes(200_000)) == 200)
        assert status_from(slow) == 503
        assert open_requests.size_bytes == 0


def test_a_hanging_write_and_our_own_exception_are_503(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(in_flight, "ANSWER_S_MAX", 0.1)
    submit = "raftlog.clients.records.shared_producer.shared_producer.SharedProducer.submit"
    for effect in (None, ZeroDivisionError):
        with mock.patch(submit, side_effect=effect):
            assert client.post(b"a") == 503


def test_a_record_near_the_limit_is_written_or_refused(
    cluster: Cluster, admin: Admin, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a 503, a shipper would send it for ever."""
    monkeypatch.setattr(sending, "PART_RECORDS_MAX", 1)
    admin.create_topic("small", configs={"max.message.bytes": "20000"})
    client = Client("small")
    with serving(cluster, client):
        statuses = [client.post(b'[1,"%s"]' % (b"a" * size)) for size in range(19_920, 19_940)]
    assert set(statuses) == {200, 413}
    assert len(values(cluster, "small")) == 2 * statuses.count(200)


def test_a_created_topic_takes_the_largest_body(cluster: Cluster) -> None:
    client = Client("large")
    with serving(cluster, client):
        assert client.post(bytes(BODY_BYTES_MAX)) == 200
        assert client.ask(client.head(BODY_BYTES_MAX + 1)) == 413


def test_a_raised_limit_applies_at_once(cluster: Cluster, admin: Admin) -> None:
    admin.create_topic("raised")
    client = Client("raised")
    with serving(cluster, client):
        assert client.post(bytes(3_000_000)) == 413
        run_here("topics", "alter", "raised", "--config", "max.message.bytes=4000000")
        assert client.post(bytes(3_000_000)) == 200


def test_an_envelope_gets_its_offsets_in_order(cluster: Cluster, admin: Admin) -> None:
    admin.create_topic("placed", partitions=2)
    client = Client("placed")
    body = json.dumps({"records": [{"value": 1, "partition": each} for each in (1, 0, 1)]})
    url = f"http://127.0.0.1:{client.port}/topics/placed"
    request = Request(url, body.encode(), {"Content-Type": "application/vnd.kafka.json.v2+json"})
    with serving(cluster, client), urlopen(request) as answer:
        offsets = json.load(answer)["offsets"]
    assert [(each["partition"], each["offset"]) for each in offsets] == [(1, 0), (0, 0), (1, 1)]


def test_a_stop_answers_the_requests_that_it_has_taken(cluster: Cluster) -> None:
    client = Client("drained")
    with ExitStack() as server, ThreadPoolExecutor() as threads:
        server.enter_context(serving(cluster, client))
        with client.begin_upload(4) as upload:
            stop = threads.submit(server.close)
            eventually(lambda: client.health() == 503)
            assert client.post(b"late") == 503
            upload.sendall(b"last")
            assert status_from(upload) == 200
        stop.result()
    assert values(cluster, "drained") == [b"last"]


def test_tls_follows_a_renewed_certificate(cluster: Cluster, tmp_path: Path) -> None:
    authority = Authority.create("test")
    context = ssl.create_default_context(cadata=authority.certificate)
    file = tmp_path / "http.pem"
    client = Client("secure")

    def post_to(name: str) -> int:
        with context.wrap_socket(client.connect(), server_hostname=name) as connection:
            connection.sendall(client.head(1) + b"a")
            return status_from(connection)

    file.write_text(authority.issue("http", ("localhost",)))
    with serving(cluster, client, certificate=file) as served:
        assert post_to("localhost") == 200
        file.write_text(authority.issue("http", ("127.0.0.1",)))
        with in_thread(lambda is_stopped, log: served.watch(is_stopped, log)):
            assert eventually(lambda: post_to("127.0.0.1"), ignoring=ssl.SSLError) == 200


def next_report(served: HttpInput) -> WorkReport:
    reports: list[WorkReport] = []
    served.watch(lambda: bool(reports), reports.append)
    return reports[0]


def test_an_expired_certificate_is_an_error(cluster: Cluster, tmp_path: Path) -> None:
    authority = Authority.create("test")
    file = tmp_path / "http.pem"
    with mock.patch("raftlog.ops.local.security.authority.VALID_DAYS", 0):
        file.write_text(authority.issue("http", ("localhost",)))
    with serving(cluster, Client("secure"), certificate=file) as served:
        eventually(lambda: "has expired" in str(next_report(served).error))
        file.write_text(authority.issue("http", ("localhost",)))
        assert next_report(served).error is None


@pytest.mark.parametrize("make_loop", [new_fast_loop, new_loop])
def test_failed_handshakes_of_senders_are_a_problem(
    cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, make_loop: object
) -> None:
    monkeypatch.setattr("raftlog.pipelines.jobs.http.server.new_fast_loop", make_loop)
    authority = Authority.create("test")
    file = tmp_path / "http.pem"
    file.write_text(authority.issue("http", ("localhost",)))
    client = Client("secure")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)

    def send_plain(data: bytes) -> None:
        with client.connect() as connection, suppress(OSError):
            connection.sendall(data)
            connection.shutdown(socket.SHUT_WR)
            connection.recv(1)

    with serving(cluster, client, certificate=file) as served:
        send_plain(b"")
        send_plain(b"GET / HTTP/1.1\r\n\r\n")
        assert next_report(served).traffic.refusal_counts == {}
        for _ in range(3):
            send_plain(client.head(1) + b"a")
        assert "https://" in str(next_report(served).problems)
        with pytest.raises(ssl.SSLError):
            context.wrap_socket(client.connect(), server_hostname="localhost")
        eventually(lambda: "does not trust" in str(next_report(served).problems))

        context.load_verify_locations(cadata=authority.certificate)
        with context.wrap_socket(client.connect(), server_hostname="localhost") as connection:
            connection.sendall(client.head(1) + b"a")
            assert status_from(connection) == 200
        assert not next_report(served).problems


def test_vectors_largest_batch_fits(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(in_flight, "ANSWER_S_MAX", WAIT_S)
    event = b'{"message":"a","timestamp":"2026-01-01T00:00:00.123456789Z"}'
    count = 10_000_000 // len(event)
    with mock.patch.object(sending.Sender, "send") as send:
        assert client.post(b"[%b]" % b",".join([event] * count)) == 200
    assert len(send.call_args.args[1]) == count


def test_a_rotated_password_costs_no_request(tmp_path: Path) -> None:
    file = write(tmp_path / "job", "old")
    root = write(tmp_path / "root", "pw", "PLAIN")
    client = Client("rotated")
    with (
        Cluster(1, SECURE) as cluster,
        Admin(cluster.bootstrap_servers, client_config=root, timeout_s=WAIT_S) as admin,
    ):
        admin.set_password("ann", password="old", mechanism="SCRAM-SHA-512")
        with serving(cluster, client, file) as served:
            assert client.post(b"a") == 200
            admin.set_password("ann", password="new", mechanism="SCRAM-SHA-512")
            write(file, "new")
            assert next_report(served).error is None
            with cluster.disconnect("Produce", times=1):
                assert client.post(b"b") == 200


# --- the job ---


@contextmanager
def running(
    cluster: Cluster, client: Client, file: str = "/jobs.toml", **keys: list[str]
) -> Iterator[list[object]]:
    """Run a job with the name of its topic. The list has an item for each start."""
    keys = {"http": [client.topic], "port": [str(client.port)]} | keys
    job = Job(client.topic, "http", keys, file)
    starts: list[object] = []

    def run(is_stopped: Callable[[], bool], log: Callable[[str], None]) -> None:
        while not is_stopped():
            task = task_of(job, Given(cluster.bootstrap_servers))
            starts.append(task)
            runner.run_job(job, task, is_stopped=is_stopped, log=log)

    with in_thread(run):
        wait_until_ready(client)
        yield starts


def wait_until_ready(client: Client) -> None:
    eventually(lambda: client.health() == 200, ignoring=OSError)


def test_a_resume_waits_for_an_instance_that_starts_late(
    cluster: Cluster, admin: Admin, monkeypatch: pytest.MonkeyPatch
) -> None:
    def has_settled(*_: object) -> bool:
        monkeypatch.setattr(control, "list_jobs", list_once_as_starting)
        return True

    def list_once_as_starting(brokers: Brokers) -> list[Any]:
        monkeypatch.setattr(control, "list_jobs", list_jobs)
        return [dataclasses.replace(job, state="starting") for job in list_jobs(brokers)]

    list_jobs = control.list_jobs
    client = Client("late")
    with running(cluster, client):
        eventually(
            lambda: ("late", "running") in {(job.name, job.state) for job in admin.list_jobs()}
        )
        admin.pause_job("late")
        monkeypatch.setattr(control, "_has_settled", has_settled)
        assert admin.resume_job("late").state == "running"


def test_all_instances_serve_add_up_and_follow_requests(
    cluster: Cluster, brokers: Brokers, admin: Admin
) -> None:
    clients = one, other = Client("web"), Client("web")
    with running(cluster, one) as starts, running(cluster, other) as other_starts:
        assert [each.post(body) for each in clients for body in (b"a", b"")] == [200, 400] * 2
        eventually(
            lambda: read_status(brokers, "web").run.traffic.refusal_counts == {"body": 2},
            ignoring=AttributeError,
        )
        boxes = boxes_of(survey(brokers, deque(), {}))
        (box,) = (each for each in boxes if (each.type, each.name) == ("job", "web"))
        assert (box.health, box.outputs[0].topics) == ("good", ["web"])
        assert box.refusal.startswith("400 body")

        assert admin.pause_job("web").health == "idle"
        assert is_running(brokers, "web")
        assert [(each.post(b"b"), each.health()) for each in clients] == [(503, 503)] * 2
        assert admin.resume_job("web").state == "running"
        for each in clients:
            wait_until_ready(each)
        admin.restart_job("web")
        eventually(lambda: len(starts) == len(other_starts) == 2)
        for each in clients:
            wait_until_ready(each)
            assert each.post(b"c") == 200
    assert len(starts) == len(other_starts) == 2
    assert read_status(brokers, "web").state == "ended"
    assert sorted(values(cluster, "web")) == [b"a", b"a", b"c", b"c"]


@pytest.mark.parametrize(
    ("keys", "partition_of"),
    [({}, librdkafka_partition), ({"partitioner": ["java"], "objects": True}, java_partition)],
)
def test_the_partitioner_places_the_keys(
    cluster: Cluster, admin: Admin, keys: dict[str, Any], partition_of: Callable[[bytes, int], int]
) -> None:
    client = Client(partition_of.__name__)
    admin.create_topic(client.topic, partitions=3)
    body = json.dumps({"records": [{"key": number, "value": {}} for number in range(20)]})
    with running(cluster, client, **keys):
        assert client.post(body.encode(), "Content-Type: application/vnd.kafka.json.v2+json") == 200
        assert client.post(b"[1,") == (400 if keys else 200)
    found = {each.key: each.partition for each in cluster.records(client.topic) if each.key}
    assert found == {b"%d" % number: partition_of(b"%d" % number, 3) for number in range(20)}


def test_a_request_that_would_split_a_key_is_refused_as_a_whole(
    cluster: Cluster, brokers: Brokers, admin: Admin, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftlog.pipelines.jobs.http.sending.PART_RECORDS_MAX", 2)
    client = Client("grown")
    admin.create_topic(client.topic, partitions=3, configs={"cleanup.policy": "compact"})
    admin.produce(client.topic, [Record("1", key=str(key), partition=0) for key in range(20)])
    split = {"key": 1, "value": {}}
    placed = split | {"partition": 0}
    bodies = [json.dumps({"records": each}).encode() for each in ([split], [placed, placed, split])]
    header = "Content-Type: application/vnd.kafka.json.v2+json"
    with running(cluster, client):
        assert [client.post(body, header) for body in bodies] == [503, 503]
        eventually(lambda: "--partitioner" in str(read_status(brokers, client.topic)))
    assert len(cluster.records(client.topic)) == 20
    with running(cluster, client, partitioner=["librdkafka"]):
        assert [client.post(body, header) for body in bodies] == [200, 200]
    assert len(cluster.records(client.topic)) == 24


def test_the_advice_mends_a_changed_secret_and_a_deleted_topic(
    cluster: Cluster, brokers: Brokers, admin: Admin, tmp_path: Path
) -> None:
    def wait_for(*causes: Cause) -> str:
        eventually(lambda: codes(brokers, "hooks") == [*causes])
        return run_here("jobs", "describe", "hooks", "--json")[0]

    file = tmp_path / "tokens"
    file.write_text("old-sesame\n")
    client = Client("hooks")
    login = "Authorization: Bearer new-sesame"
    with running(cluster, client, **{"secret-file": [str(file)]}):
        assert client.post(b"a", login) == 401
        shown = wait_for(Cause.REQUESTS_REFUSED)
        assert json.loads(shown)["health"] == "problem"
        assert "add it to the secret file" in shown
        assert "sesame" not in shown
        file.write_text("old-sesame\nnew-sesame\n")
        eventually(lambda: client.post(b"a", login) == 200)
        wait_for()

        file.write_text("")
        assert "has no secret" in wait_for(Cause.ERROR)
        assert (client.post(b"a"), client.post(b"a", login)) == (401, 200)
        file.write_text("new-sesame")

        admin.delete_topic("hooks")
        assert "raftlog topics create hooks" in wait_for(Cause.TOPIC_MISSING)
        assert client.post(b"a", login) == 503
        admin.create_topic("hooks")
        assert json.loads(wait_for())["health"] == "good"
        assert client.post(b"a", login) == 200


def test_a_refused_known_sender_leaves_a_gap(
    cluster: Cluster, brokers: Brokers, admin: Admin, tmp_path: Path
) -> None:
    def follow(word: str, *options: str) -> None:
        (gap,) = json.loads(run_here("jobs", "describe", "pushes", "--json")[0])["problems"]
        (command,) = (fix["command"] for fix in gap["fixes"] if word in fix["command"].split())
        run_here(*shlex.split(command)[1:], *options)

    def wait_for_gap() -> None:
        eventually(lambda: codes(brokers, "pushes") == [Cause.SENDER_REFUSED])

    (tmp_path / "tokens").write_text("sesame")
    keys = {"secret-file": [str(tmp_path / "tokens")]}
    login = "Authorization: Bearer sesame"
    admin.create_topic("pushes", configs={"max.message.bytes": "2000"})
    client = Client("pushes")
    with running(cluster, client, **keys):
        assert (client.post(bytes(3000), login), client.post(b"a", login)) == (413, 200)
        wait_for_gap()
        follow("dismiss-bad-records", "--yes")
        assert not codes(brokers, "pushes")
        assert client.post(bytes(3000), login) == 413
        wait_for_gap()
        follow("alter")
        assert client.post(bytes(3000), login) == 200

    with running(cluster, client, **keys):
        eventually(lambda: read_status(brokers, "pushes").state == "running")
        admin.pause_job("pushes")
        admin.resume_job("pushes")
        (gap,) = read_status(brokers, "pushes").problems
        assert gap.figures["requests"] == 2
        follow("dismiss-bad-records", "--yes")
    assert not codes(brokers, "pushes")


@pytest.mark.parametrize(
    ("text", "is_terminated"),
    [('[door]\nhttp = "door"', True), ("[door", True), ('[other]\nhttp = "a"', False), ("", False)],
    ids=["deployment", "broken file", "removed section", "last section"],
)
def test_only_a_removal_makes_a_stop_intended(
    cluster: Cluster, brokers: Brokers, tmp_path: Path, text: str, is_terminated: bool
) -> None:
    file = tmp_path / "jobs.toml"
    file.write_text(text)
    with running(cluster, Client("door"), str(file)):
        pass
    job = read_status(brokers, "door")
    assert (job.state, job.run.is_terminated) == ("ended", is_terminated)


@pytest.mark.parametrize(
    ("keys", "advice"),
    [
        ('http = "a"\nlisten = "0.0.0.0"', "add --public"),
        ('http = "a"\nverify = "stripe"', HTTP_SECRET),
        ('http = "a"\nverify = "paypal"', "one of github"),
        ('http = "a"\npartitioner = "scala"', "must be java, librdkafka"),
        ('http = "a"\nsecret-file = "none"', "no such file"),
        ('http = "a"\ncertificate = "jobs.toml"', "needs a PEM file"),
        ('http = "a"\n[next]\nhttp = "b"', "also that of job web"),
        ('http = "a,b"', "each topic by itself"),
        ('http = "_jobs.lake"', "internal topic"),
    ],
)
def test_a_wrong_section(cluster: Cluster, tmp_path: Path, keys: str, advice: str) -> None:
    file = tmp_path / "jobs.toml"
    file.write_text(f"[web]\n{keys}")
    assert advice in run_here("jobs", "check", str(file), status=1)[0]
    (mistake,) = checked_file(file, Given(cluster.bootstrap_servers)).mistakes
    assert advice in mistake.text


def test_a_reload_notices_a_new_secret_in_the_variable(
    cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "jobs.toml"
    file.write_text('[web]\nhttp = "a"')
    given = Given(cluster.bootstrap_servers)
    before = checked_file(file, given).fingerprints["web"]
    monkeypatch.setenv(HTTP_SECRET, "sesame")
    assert checked_file(file, given).fingerprints["web"] != before
    assert settings_in({HTTP_SECRET: "sesame"}) == {}  # The nodes of `up` inherit it.


def test_a_new_secret_in_the_file_needs_no_restart(cluster: Cluster, tmp_path: Path) -> None:
    file = tmp_path / "jobs.toml"
    file.write_text('[web]\nhttp = "a"\nsecret-file = "tokens"')
    fingerprints = set()
    for secret in ("old", "new"):
        (tmp_path / "tokens").write_text(secret)
        fingerprints.add(checked_file(file, Given(cluster.bootstrap_servers)).fingerprints["web"])
    assert len(fingerprints) == 1


def test_a_topic_with_a_schema_is_refused(admin: Admin, tmp_path: Path) -> None:
    file = tmp_path / "jobs.toml"
    file.write_text('[typed]\nhttp = "typed"')
    key = records.encode_key(records.Key(records.SCHEMA, "typed-value", 1))
    admin.create_topic("_schemas", partitions=1)
    for is_deleted, status, text in ((False, 1, "registered schema"), (True, 0, "typed: ok")):
        schema = records.StoredSchema("typed-value", 1, 1, deleted=is_deleted)
        admin.produce("_schemas", [Record(records.encode_value(schema), key=key)])
        assert text in run_here("jobs", "check", str(file), status=status)[0]
