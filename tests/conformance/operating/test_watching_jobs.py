"""The places that show jobs: Admin, the doctor, the console, and the metrics with their alerts."""

from __future__ import annotations

import json
import subprocess
import sys
import threading
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import pytest
from command_line import output
from operating.prometheus_programs import check_query
from prometheus_client.parser import text_string_to_metric_families
from raftlog_cli.commands.local.status_jobs import jobs_view
from starlette.testclient import TestClient

from raftlog import Admin
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.session import Session
from raftlog.clients.registry.web import listen
from raftlog.ops.console.server import make_app
from raftlog.ops.doctor.findings import Level
from raftlog.ops.doctor.metrics import JobMetricsServer
from raftlog.pipelines.job_state import status
from raftlog.testing import Cluster
from raftlog.types import Difference, JobStatus
from tests.waiting import eventually

MARKUP: Final = "<script>alert(1)</script>"
REPORTS: Final[dict[str, dict[str, Any]]] = {
    "edge": {"state": "retrying", "host": MARKUP, "last_error": MARKUP, "warnings": (MARKUP,)},
    "lake": {"state": "running", "lag_records": 1200, "lag_s": 0.0, "retention_left_s": 7200.0},
}


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    """A cluster with the REPORTS, and a job `mute` that has never reported."""
    with Cluster(1) as started, Brokers(session_of(started)) as brokers:
        for name, fields in REPORTS.items():
            defaults = {"name": name, "kind": "mirror", "host": "a", "reported_ms": 1}
            status.StatusWriter(brokers).write(JobStatus(**defaults | fields))
        status.ensure_job_topic(brokers, "mute")
        yield started


@pytest.fixture(autouse=True)
def _reports_stay_fresh(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(status, "DEAD_AFTER_S", 86_400)


def session_of(cluster: Cluster) -> Session:
    return Session(cluster.bootstrap_servers, timeout_s=60)


def scrape(address: str) -> str:
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(address) as response:
        return str(response.read().decode())


def scrape_once(session: Session, warnings: list[str]) -> str:
    with JobMetricsServer(listen("127.0.0.1", 0), session, warn=warnings.append) as server:
        answering = threading.Thread(target=server.handle_request)
        answering.start()
        try:
            return scrape(f"http://127.0.0.1:{server.socket.getsockname()[1]}/metrics")
        finally:
            answering.join()


def test_admin_lists_jobs_and_the_doctor_names_those_that_fail(cluster: Cluster) -> None:
    with Admin(cluster.bootstrap_servers, timeout_s=60) as admin:
        states = [(job.name, job.state) for job in admin.list_jobs()]
        found = admin.diagnose()
    assert states == [("edge", "retrying"), ("lake", "running"), ("mute", "dead")]
    assert [each.text for each in found if each.check == "jobs"] == [
        "job edge is retrying after an error"
    ]
    assert ["job mute" in each.reason for each in found.skipped if each.check == "jobs"] == [True]
    assert any("is unknown" in note and note.endswith("mute") for note in found.notes)


def test_the_list_has_the_health_and_the_codes(cluster: Cluster) -> None:
    jobs = json.loads(output(cluster, "jobs", "--json"))
    assert [job["health"] for job in jobs] == ["warning", "good", "unknown"]
    assert [each["code"] for job in jobs for each in job["problems"]] == ["job-error"]
    assert "run" not in jobs[0]


def test_status_fails_only_for_a_job_that_can_not_start(cluster: Cluster, tmp_path: Path) -> None:
    view = jobs_view(tmp_path, session_of(cluster))
    assert [each.code for each in view.findings] == ["job-error"]
    assert view.can_all_start

    (tmp_path / "jobs.toml").write_text('[typo]\nsnik = "orders"\n')
    view = jobs_view(tmp_path, session_of(cluster))
    assert not view.can_all_start
    assert json.loads(json.dumps(view.document()))["jobs_without_report"] == ["typo"]


def test_the_doctor_does_not_call_a_job_dead_that_the_user_may_not_read() -> None:
    settings = {
        "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        "allow.everyone.if.no.acl.found": "true",
    }
    with Cluster(1, settings) as cluster, Admin(cluster.bootstrap_servers, timeout_s=60) as admin:
        with Brokers(session_of(cluster)) as brokers:
            job = JobStatus(name="lake", kind="sink", state="running", host="a", reported_ms=1)
            status.StatusWriter(brokers).write(job)
        output(cluster, "acls", "allow", "ANONYMOUS", "describe", "--topic", "_jobs.lake")
        eventually(lambda: all(job.state != "running" for job in admin.list_jobs()))
        assert [each for each in admin.diagnose() if each.check == "jobs"] == []


def test_each_place_names_the_tables_that_differ() -> None:
    differences = (
        Difference("orders", MARKUP),
        Difference("orders", "b"),
        Difference("items", "c"),
    )
    job = JobStatus(
        name="lake", kind="sink", state="differs", host="a", reported_ms=1, differences=differences
    )
    with Cluster(1) as cluster, Admin(cluster.bootstrap_servers, timeout_s=60) as admin:
        session = session_of(cluster)
        with Brokers(session) as brokers:
            status.StatusWriter(brokers).write(job)
        (found,) = admin.list_jobs()
        findings = [each for each in admin.diagnose() if each.check == "jobs"]
        listed = output(cluster, "jobs")
        with TestClient(make_app(session), base_url="http://localhost:8080") as browser:
            page = browser.get("/jobs").text
        metrics = scrape_once(session, []).splitlines()

    assert (found.state, found.differences) == ("differs", differences)
    assert {(each.level, each.text) for each in findings} == {
        (Level.PROBLEM, "job lake: orders differs from its source"),
        (Level.PROBLEM, "job lake: items differs from its source"),
    }
    assert "lake: items differs from its source: c" in listed
    assert MARKUP not in page
    assert "<bdi>items</bdi> differs from its source: <bdi>c</bdi>" in page
    assert '<span class="bad">differs</span>' in page
    assert 'raftlog_job_state{kind="sink",name="lake",state="differs"} 1.0' in metrics
    assert 'raftlog_job_health{health="problem",kind="sink",name="lake"} 1.0' in metrics
    problems = [line for line in metrics if line.startswith("raftlog_problem")]
    assert [line for line in problems if "disk-space" not in line] == [
        'raftlog_problem{code="copy-differs",level="problem",subject="job lake"} 1.0'
    ]
    assert [line for line in metrics if line.startswith("raftlog_job_table_differs")] == [
        'raftlog_job_table_differs{kind="sink",name="lake",table="orders"} 1.0',
        'raftlog_job_table_differs{kind="sink",name="lake",table="items"} 1.0',
    ]


def test_the_console_shows_reports_as_text(cluster: Cluster) -> None:
    with TestClient(make_app(session_of(cluster)), base_url="http://localhost:8080") as browser:
        page = browser.get("/jobs").text
        searched = browser.get("/jobs?search=lake&sort=-lag").text
    assert MARKUP not in page
    assert page.count("&lt;script&gt;alert(1)&lt;/script&gt;") == 3
    assert '<span class="muted">unknown</span>' in page
    assert "1970" not in page
    assert ">1,200<" in searched
    assert "retrying" not in searched


def test_a_mirror_topic_is_marked(cluster: Cluster) -> None:
    cluster.create_topic("plain")
    output(cluster, "topics", "create", "copy", "--config", "mirror.source=old/orders")
    with TestClient(make_app(session_of(cluster)), base_url="http://localhost:8080") as browser:
        for topic, is_mirror in (("copy", True), ("plain", False)):
            assert ("Mirror of" in browser.get(f"/topics/{topic}/summary").text) == is_mirror
            assert ("mirror of" in output(cluster, "topics", "describe", topic)) == is_mirror


def test_an_unknown_figure_has_no_series(cluster: Cluster) -> None:
    text = scrape_once(session_of(cluster), [])
    samples = {family.name: family.samples for family in text_string_to_metric_families(text)}
    states = [each.labels for each in samples["raftlog_job_state"] if each.value]
    assert [(labels["name"], labels["state"]) for labels in states] == [
        ("edge", "retrying"),
        ("lake", "running"),
        ("mute", "dead"),
    ]
    lags = samples["raftlog_job_lag_seconds"]
    assert [(each.labels["name"], each.value) for each in lags] == [("lake", 0)]
    times = samples["raftlog_job_report_timestamp_seconds"]
    assert [each.labels["name"] for each in times] == ["edge", "lake"]


def test_a_scrape_fails_without_the_cluster() -> None:
    warnings: list[str] = []
    with listen("127.0.0.1", 0) as silent:
        session = Session(f"127.0.0.1:{silent.getsockname()[1]}", timeout_s=0.1)
        with pytest.raises(urllib.error.HTTPError) as raised:
            scrape_once(session, warnings)
    with raised.value as response:
        assert response.code == 503
    assert len(warnings) == 1


@pytest.mark.long
def test_the_command_serves_the_metrics(cluster: Cluster) -> None:
    options = ["--port", "0", "--json", "--timeout", "60", "-b", cluster.bootstrap_servers]
    command = [sys.executable, "-m", "raftlog_cli", "metrics", "jobs", *options]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            address = json.loads(process.stdout.readline())["address"]
            assert 'name="lake"' in scrape(address)
        finally:
            process.terminate()


def test_when_the_alerts_fire(tmp_path: Path) -> None:
    series = {
        'up{job="raftlog-jobs"}': "0x6",
        'raftlog_problem{level="problem",subject="group mail"}': "1x6",
        'raftlog_problem{level="warning",subject="job edge"}': "1x6",
        'raftlog_problem{code="falls-behind",level="warning",subject="group slow"}': "1x6",
        'raftlog_oldest_due_age_seconds{subject="group slow"}': "400x6",
        'raftlog_oldest_due_age_seconds{subject="group catching-up"}': "4000x6",
        'raftlog_job_state{name="well",state="running"}': "1x6",
        'raftlog_job_state{name="well",state="dead"}': "0x6",
        'raftlog_job_state{name="over",state="ended"}': "1x6",
        'raftlog_job_state{name="lost",state="stopped"}': "1x6",
        'raftlog_job_state{name="copy",state="differs"}': "1x6",
        # A change between two bad states must not delay the alert.
        'raftlog_job_state{name="edge",state="retrying"}': "1 1 1 0 0 0 0",
        'raftlog_job_state{name="edge",state="dead"}': "0 0 0 1 1 1 1",
        'raftlog_job_retention_left_seconds{name="well"}': "3600x6",
        'raftlog_job_lag_seconds{name="well"}': "7200x6",
        'raftlog_job_retention_left_seconds{name="slow"}': "3600x6",
        'raftlog_job_lag_seconds{name="slow"}': "12000x6",
        'raftlog_job_retention_left_seconds{name="edge"}': "3600x6",
    }
    firing = (
        '{alertname="PipelineProblem"}',
        '{alertname="RecordsLate"}',
        '{alertname="JobStatusUnknown"}',
        '{alertname="JobStopped",name="lost"}',
        '{alertname="JobFails",name="edge"}',
        '{alertname="JobFails",name="copy"}',
        '{alertname="JobLosesRecordsSoon",name="slow"}',
        '{alertname="JobLosesRecordsSoon",name="edge"}',
    )
    query = 'count by (alertname, name) (ALERTS{alertstate="firing"})'
    check_query(tmp_path, series, query, dict.fromkeys(firing, 1), at="6m")
