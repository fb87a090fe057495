"""`raftlog metrics jobs`: a series for each finding, at a limited cost."""

from __future__ import annotations

import base64
import threading
from contextlib import closing
from http import HTTPStatus
from http.client import HTTPConnection
from pathlib import Path

import pytest

from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.session import Session
from raftlog.clients.registry.web import listen
from raftlog.ops.doctor.findings import Diagnosis, Finding, Level
from raftlog.ops.doctor.metrics import SUBJECTS_MAX, JobMetrics, JobMetricsServer
from raftlog.ops.doctor.watch import AGE_S_MAX, Watch
from raftlog.ops.local.security.metrics_password import metrics_password
from raftlog.testing import Cluster

PARTITIONS = tuple(f"orders-{number}" for number in range(5000))


@pytest.mark.parametrize(
    ("subjects", "expected"),
    [
        ((), ["cluster"]),
        ((*PARTITIONS, "broker 2"), ["broker 2"]),
        (("group mail", *PARTITIONS), ["group mail"]),
        (PARTITIONS, [*PARTITIONS[:SUBJECTS_MAX], "(others)"]),
    ],
)
def test_the_series_of_a_finding(subjects: tuple[str, ...], expected: list[str]) -> None:
    finding = Finding(Level.PROBLEM, "", "", subjects=subjects, code="code")
    families = {each.name: each for each in JobMetrics([], Diagnosis((finding,), ())).collect()}
    assert [each.labels["subject"] for each in families["raftlog_problem"].samples] == expected


def test_a_finding_about_the_cluster_is_served_unless_it_is_ignored() -> None:
    def answer(*ignored: str, cluster_id: str) -> tuple[HTTPStatus, bytes]:
        session = Session(cluster.bootstrap_servers, timeout_s=60)
        with JobMetricsServer(listen("127.0.0.1", 0), session, warn=print, ignored=ignored) as one:
            return one.answer(cluster_id=cluster_id)

    with Cluster(2) as cluster:
        config = {"unclean.leader.election.enable": True, "min.insync.replicas": 2}
        cluster.create_topic("orders", config=config)
        assert b'code="unclean-elections"' in answer(cluster_id=cluster.cluster_id)[1]
        status, body = answer("unclean-elections", cluster_id=cluster.cluster_id)
        assert (status, b"unclean-elections" in body) == (HTTPStatus.OK, False)
        status, body = answer(cluster_id="another")
        assert status == HTTPStatus.SERVICE_UNAVAILABLE
        assert cluster.cluster_id.encode() in body


@pytest.mark.parametrize(
    ("login", "status"),
    [(None, 401), ("prometheus:wrong", 401), ("other:pw", 401), ("prometheus:pw", 404)],
)
def test_a_request_needs_the_password(login: str | None, status: int) -> None:
    headers = {"Authorization": b"Basic " + base64.b64encode(login.encode())} if login else {}
    listener = listen("127.0.0.1", 0)
    with (
        JobMetricsServer(listener, Session("127.0.0.1:1"), warn=print, password="pw") as server,
        closing(HTTPConnection(*listener.getsockname())) as client,
    ):
        client.request("GET", "/metrics" if status == 401 else "/other", headers=headers)
        server.handle_request()
        assert client.getresponse().status == status


def test_where_the_password_comes_from(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert metrics_password(Session("127.0.0.1:1")) is None
    config = tmp_path / "admin.properties"
    config.write_text(
        "security.protocol=SASL_PLAINTEXT\nsasl.mechanism=PLAIN\nsasl.username=a\nsasl.password=b\n"
    )
    session = Session("127.0.0.1:1", config=config)
    with pytest.raises(ClientError, match="set RAFTLOG_METRICS_PASSWORD"):
        metrics_password(session)
    (tmp_path / "passwords.properties").write_text("prometheus=beside\n")
    assert metrics_password(session) == "beside"
    monkeypatch.setenv("RAFTLOG_METRICS_PASSWORD", "given")
    assert metrics_password(session) == "given"


class Checks:
    """Counts its calls. Each takes `duration_s` on a virtual clock."""

    def __init__(self, duration_s: float) -> None:
        self.now_s = 0.0
        self.count = 0
        self.may_end = threading.Event()
        self.may_end.set()
        self.error: ClientError | None = None
        self.watch = Watch(self._run, now_s=lambda: self.now_s)
        self._duration_s = duration_s

    def _run(self) -> int:
        self.may_end.wait()
        if self.error is not None:
            raise self.error
        self.now_s += self._duration_s
        self.count += 1
        return self.count


@pytest.mark.parametrize(("duration_s", "count"), [(0.5, 40), (6, 10), (60, 5)])
def test_slow_checks_are_repeated_less_often(duration_s: float, count: int) -> None:
    checks = Checks(duration_s)
    for _ in range(40):
        checks.watch.newest(wait_s=None)
        checks.now_s += 15
    assert checks.count == count


def test_the_previous_result_is_served_until_it_is_too_old() -> None:
    checks = Checks(0)
    assert checks.watch.newest(wait_s=None) == 1
    checks.may_end.clear()
    assert checks.watch.newest(wait_s=0) == 1
    checks.now_s += AGE_S_MAX + 1
    with pytest.raises(ClientError, match="still running"):
        checks.watch.newest(wait_s=0)
    checks.may_end.set()
    assert checks.watch.newest(wait_s=None) > 1


def test_an_error_replaces_the_previous_result() -> None:
    checks = Checks(0)
    checks.watch.newest(wait_s=None)
    checks.error = ClientError("unreachable")
    with pytest.raises(ClientError, match="unreachable"):
        checks.watch.newest(wait_s=None)
