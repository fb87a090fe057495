"""Serves the doctor's findings and the figures of jobs to Prometheus: `raftlog metrics jobs`.

Nodes can't do that, because they open no records. A job can't either, because its metrics would
vanish with its machine. So this is a process of its own, which checks the cluster as a client.
"""

from __future__ import annotations

import base64
import hmac
import socket
import threading
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from socketserver import TCPServer
from typing import Final, NamedTuple, get_args, get_type_hints
from urllib.parse import parse_qs

from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.core import GaugeMetricFamily
from prometheus_client.registry import Collector

from raftlog.base.text.decoding import encode_argument
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.session import Session
from raftlog.ops.local.monitoring.prometheus import USER
from raftlog.pipelines.job_state.kinds import properties_of
from raftlog.pipelines.job_state.problems import Cause
from raftlog.pipelines.job_state.reports import JobState, JobStatus
from raftlog.pipelines.job_state.traffic import Traffic

from .checks.jobs import job_findings
from .diagnosis import check_up
from .facts import Facts
from .findings import Diagnosis, Finding
from .watch import Watch

CONTENT_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"
SILENT_S_MAX: Final = 2.0  # Scrapes are answered in turn, so a silent client must not hold them up.
# Prometheus uses the label `job` itself.
LABELS: Final = ("name", "kind")
# Alert rules that are in use fire for each state that they do not know.
STATES: Final = tuple(state for state in get_args(JobState) if state not in ("paused", "starting"))
HEALTHS: Final = get_args(get_type_hints(JobStatus)["health"])
# A dead broker affects thousands of partitions. Each would be a series, and an alert.
SUBJECTS_MAX: Final = 20  # For one code and level. It does not limit ALWAYS_NAMED.
OTHER_SUBJECTS: Final = "(others)"
ALWAYS_NAMED: Final = ("job ", "group ", "topic ", "broker ", "controller ")
TIMEOUT_HEADER: Final = "X-Prometheus-Scrape-Timeout-Seconds"


class Figure(NamedTuple):
    """A metric with one value for each job. It is left out where that value is None."""

    meaning: str
    value: Callable[[JobStatus], float | None]


def _open_bad_records(job: JobStatus) -> int | None:
    counts = [
        each.figures.get("records") for each in job.problems if each.code is Cause.BAD_RECORDS
    ]
    known = [count for count in counts if isinstance(count, int)]
    is_counted = properties_of(job.kind).has_bad_records and len(known) == len(counts)
    return sum(known) if is_counted else None


def _of_traffic(value: Callable[[Traffic], float]) -> Callable[[JobStatus], float | None]:
    return lambda job: None if job.run.traffic is None else value(job.run.traffic)


FIGURES: Final[Mapping[str, Figure]] = {
    "raftlog_job_paused": Figure(
        "1 if the job is paused, and otherwise 0.", lambda job: job.state == "paused"
    ),
    "raftlog_job_open_bad_records": Figure(
        "Bad records that were neither retried nor dismissed.", _open_bad_records
    ),
    "raftlog_job_lag_records": Figure(
        "Records that the job has not delivered yet.", lambda job: job.lag_records
    ),
    "raftlog_job_lag_seconds": Figure(
        "The job has delivered all that its source had this long ago.", lambda job: job.lag_s
    ),
    "raftlog_job_retention_left_seconds": Figure(
        "Time until the source may delete records that the job has not delivered.",
        lambda job: job.retention_left_s,
    ),
    "raftlog_job_retained_wal_bytes": Figure(
        "The WAL that a capture's slot retained in PostgreSQL when the job last looked.",
        lambda job: job.retained_wal_bytes,
    ),
    "raftlog_job_instances": Figure(
        "The instances of an HTTP input that serve.",
        _of_traffic(lambda traffic: traffic.instance_count),
    ),
    "raftlog_job_records_per_second": Figure(
        "The rate at which all instances of an HTTP input write records.",
        _of_traffic(lambda traffic: traffic.records_per_s),
    ),
    "raftlog_job_refused_requests": Figure(
        "Requests that the serving instances of an HTTP input have refused since their start.",
        _of_traffic(lambda traffic: sum(traffic.refusal_counts.values())),
    ),
    "raftlog_job_report_timestamp_seconds": Figure(
        "When the job last reported.", lambda job: job.reported_ms / 1000 or None
    ),
}


class JobMetrics(Collector):
    """The metrics of some jobs, as prometheus_client's families."""

    def __init__(self, jobs: Sequence[JobStatus], diagnosis: Diagnosis | None = None) -> None:
        self._jobs = jobs
        self._diagnosis = Diagnosis((), ()) if diagnosis is None else diagnosis

    def collect(self) -> Iterator[GaugeMetricFamily]:
        states = GaugeMetricFamily(
            "raftlog_job_state",
            "1 for the state that the job is in, 0 for each other state.",
            labels=(*LABELS, "state"),
        )
        for job in self._jobs:
            for state in STATES:
                states.add_metric((job.name, job.kind, state), job.state == state)
        yield states
        yield self._healths()
        yield self._problems()
        yield self._unknown()
        yield self._ages()

        tables = GaugeMetricFamily(
            "raftlog_job_table_differs",
            "1 for each table that differs from its source.",
            labels=(*LABELS, "table"),
        )
        for job in self._jobs:
            for table in dict.fromkeys(each.table for each in job.differences):
                tables.add_metric((job.name, job.kind, table), 1)
        yield tables

        for name, figure in FIGURES.items():
            family = GaugeMetricFamily(name, figure.meaning, labels=LABELS)
            for job in self._jobs:
                value = figure.value(job)
                if value is not None:
                    family.add_metric((job.name, job.kind), value)
            yield family

    def _healths(self) -> GaugeMetricFamily:
        family = GaugeMetricFamily(
            "raftlog_job_health",
            "1 for the health that the job has, 0 for each other one.",
            labels=(*LABELS, "health"),
        )
        for job in self._jobs:
            for health in HEALTHS:
                family.add_metric((job.name, job.kind, health), job.health == health)
        return family

    def _unknown(self) -> GaugeMetricFamily:
        family = GaugeMetricFamily(
            "raftlog_unknown",
            "1 for each job or queue without evidence, and each check that is incomplete.",
            labels=("subject",),
        )
        checks = (f"check {each.check}" for each in self._diagnosis.skipped)
        for subject in dict.fromkeys([*self._diagnosis.unknown_subjects, *checks]):
            family.add_metric((subject,), 1)
        return family

    def _ages(self) -> GaugeMetricFamily:
        family = GaugeMetricFamily(
            "raftlog_oldest_due_age_seconds",
            "How long the oldest due record of a job or a group of workers has waited.",
            labels=("subject",),
        )
        for job in self._jobs:
            if job.run.delay is not None:
                family.add_metric((f"job {job.name}",), job.run.delay.age_s)
        for group, age_s in self._diagnosis.queue_ages_s.items():
            family.add_metric((f"group {group}",), age_s)
        return family

    def _problems(self) -> GaugeMetricFamily:
        family = GaugeMetricFamily(
            "raftlog_problem",
            "1 for each problem or warning that the doctor finds.",
            labels=("code", "level", "subject"),
        )
        findings = self._diagnosis.findings
        subjects = {subject for each in findings for subject in each.subjects}
        # One finding covers all jobs that a cause has hit, but each job keeps its own code.
        named = (job for job in self._jobs if f"job {job.name}" in subjects)
        own = [each for job in named for each in job_findings(Facts(), job)]
        known = {(each.code, each.subjects) for each in own}
        others = (each for each in findings if (each.code, each.subjects[:1]) not in known)
        for labels in dict.fromkeys(_problem_labels((*own, *others))):
            family.add_metric(labels, 1)
        return family


def _problem_labels(findings: Iterable[Finding]) -> Iterator[tuple[str, str, str]]:
    """Yield the code, the level and the subject of each series. Each finding has at least one."""
    counts: Counter[tuple[str, str]] = Counter()
    for finding in findings:
        kind = finding.code, finding.level.value
        # Partitions are named only if nothing else is. They would keep an alert pending through a
        # whole rolling restart, because each broker in turn affects the same ones.
        if named := [subject for subject in finding.subjects if subject.startswith(ALWAYS_NAMED)]:
            yield from ((*kind, subject) for subject in named)
            continue
        for subject in finding.subjects or ["cluster"]:
            counts[kind] += 1
            yield (*kind, subject if counts[kind] <= SUBJECTS_MAX else OTHER_SUBJECTS)


class JobMetricsServer(TCPServer):
    """Answers HTTP requests on a listening socket. `warn` gets each new error of the cluster.

    With a `password`, requests must send it as that of the user `prometheus`.
    """

    def __init__(
        self,
        listener: socket.socket,
        session: Session,
        *,
        warn: Callable[[str], object],
        ignored: Sequence[str] = (),
        password: str | None = None,
    ) -> None:
        super().__init__(listener.getsockname(), _Scrape, bind_and_activate=False)
        self.socket.close()
        self.socket = listener
        self._watch = Watch(partial(check_up, session, ignored=ignored))
        self._warn = warn
        self._problem = ""
        self._login = None if password is None else encode_argument(f"{USER}:{password}")

    def admits(self, authorization: str) -> bool:
        """True if a request with this Authorization header may see the metrics."""
        if self._login is None:
            return True
        scheme, _, encoded = authorization.partition(" ")
        try:
            given = base64.b64decode(encoded.strip(), validate=True)
        except ValueError:
            return False
        return scheme.lower() == "basic" and hmac.compare_digest(given, self._login)

    def answer(
        self, *, cluster_id: str | None = None, wait_s: float | None = None
    ) -> tuple[HTTPStatus, bytes]:
        """Return the status and the body of a response.

        `cluster_id` is the cluster that the client expects. If the checks take longer than
        `wait_s`, the response has the previous result.
        """
        try:
            checkup = self._watch.newest(wait_s=wait_s)
        except ClientError as error:
            # The scrape must fail, because old values or none at all would look healthy.
            return self._failure(f"can't check the cluster: {error}")
        if cluster_id is not None and cluster_id != checkup.cluster_id:
            return self._failure(
                f"Prometheus asks for the cluster {cluster_id!r}, but this command watches "
                f"{checkup.cluster_id!r}: correct --bootstrap-server, or prometheus.yml"
            )
        self._problem = ""
        registry = CollectorRegistry()
        registry.register(JobMetrics(checkup.jobs, checkup.diagnosis))
        return HTTPStatus.OK, generate_latest(registry)

    def _failure(self, problem: str) -> tuple[HTTPStatus, bytes]:
        if problem != self._problem:
            self._warn(problem)
        self._problem = problem
        return HTTPStatus.SERVICE_UNAVAILABLE, f"{problem}\n".encode()


class _Scrape(BaseHTTPRequestHandler):
    server: JobMetricsServer
    timeout = SILENT_S_MAX

    def handle(self) -> None:
        # Prometheus disconnects if the cluster takes longer than its scrape timeout.
        with suppress(ConnectionError):
            super().handle()

    def do_GET(self) -> None:
        if not self.server.admits(self.headers.get("Authorization", "")):
            self.send_response(HTTPStatus.UNAUTHORIZED)
            self.send_header("WWW-Authenticate", 'Basic realm="raftlog"')
            self.send_header("Content-Length", "0")
            self.end_headers()
            return
        path, _, query = self.path.partition("?")
        if path != "/metrics":
            self.send_error(HTTPStatus.NOT_FOUND, "The metrics are at /metrics")
            return
        cluster_id = parse_qs(query).get("cluster_id", [None])[0]
        status, body = self.server.answer(cluster_id=cluster_id, wait_s=self._wait_s())
        self.send_response(status)
        self.send_header("Content-Type", CONTENT_TYPE)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def _wait_s(self) -> float | None:
        """Return half the timeout of the scrape, or None if the client names no usable one."""
        try:
            timeout_s = float(self.headers.get(TIMEOUT_HEADER, ""))
        except ValueError:
            return None
        return timeout_s / 2 if 0 < timeout_s < threading.TIMEOUT_MAX else None

    def log_message(self, format: str, *arguments: object) -> None:
        """Log nothing, because a line for each scrape would hide the errors."""
