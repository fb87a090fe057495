"""The cluster of a runner knows its jobs, also those that can't start or have another cluster."""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from unittest.mock import Mock

import pytest
from raftlog_cli.commands.jobs.tasks import checked_file
from raftlog_cli.common_options import Given

from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.session import Session
from raftlog.ops.local.ports import free_ports
from raftlog.pipelines.job_state.owners import Pipeline
from raftlog.pipelines.job_state.problems import Cause, Problem
from raftlog.pipelines.job_state.reports import JobStatus, Run, with_problems
from raftlog.pipelines.job_state.status import StatusWriter, read_status, stored_status
from raftlog.pipelines.jobs.runtime import processes
from raftlog.pipelines.jobs.runtime.absences import Absences, Home
from raftlog.pipelines.jobs.runtime.job_file import Job, read_file
from raftlog.pipelines.jobs.runtime.relay import Relay, Sight
from raftlog.pipelines.jobs.runtime.runner import run_job
from raftlog.pipelines.jobs.runtime.work import Link, OtherSource, Task
from raftlog.testing import Cluster
from tests.in_process import run_here
from tests.waiting import eventually

LINKS = (Link("readings", "copy"),)
MIRROR = JobStatus(name="", kind="mirror", state="ended", host="edge", reported_ms=1, links=LINKS)


@contextmanager
def in_thread(run: Callable[..., None]) -> Iterator[None]:
    stop = threading.Event()
    thread = threading.Thread(target=partial(run, is_stopped=stop.is_set, log=print))
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


def codes(brokers: Brokers, name: str) -> list[Cause]:
    return [each.code for each in read_status(brokers, name).problems]


def test_a_wrong_section_stops_only_its_job_until_it_is_corrected(
    brokers: Brokers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(processes, "READ_INTERVAL_S", 0)
    path = tmp_path / "jobs.toml"
    text = '[right]\nsink = "t"\ndelta = "a"\n[wrong]\nsink = "t"\ndelta = "b'
    path.write_text(text)
    started = []

    def crashing(job: Job) -> list[str]:
        started.append(job.name)
        return [sys.executable, "-S", "-c", "import time; time.sleep(0.1); raise SystemExit(3)"]

    read = partial(checked_file, path, Given(brokers.session.bootstrap_servers))
    home = Home(brokers.session, is_chosen=True)
    with in_thread(partial(processes.run_processes, path, read, crashing, home=home)):
        eventually(lambda: codes(brokers, "wrong") == [Cause.CANNOT_START])
        eventually(lambda: codes(brokers, "right") == [Cause.CRASHED])
        assert started == ["right"]
        path.write_text(text + '"')
        eventually(lambda: started == ["right", "wrong"])


def test_a_missing_file_marks_its_jobs_unless_they_run(brokers: Brokers, tmp_path: Path) -> None:
    path = str(tmp_path / "jobs.toml")
    for state in ("ended", "running"):
        StatusWriter(brokers).write(replace(MIRROR, name=state, state=state, run=Run(file=path)))
    run_here("jobs", "run", path, "--timeout=30", status=2)
    status = read_status(brokers, "ended")
    assert (status.state, status.links) == ("dead", LINKS)
    assert codes(brokers, "ended") == [Cause.CANNOT_START]
    assert read_status(brokers, "running").state == "running"


def test_a_cluster_that_was_not_chosen_gets_no_job(brokers: Brokers, tmp_path: Path) -> None:
    path = tmp_path / "jobs.toml"
    path.write_text("[stranger]")
    with closing(Absences(Home(brokers.session, is_chosen=False), path)) as absences:
        absences.note(read_file(path), {})
    assert stored_status(brokers, "stranger") is None


def test_a_job_that_never_reaches_its_cluster_is_reported(brokers: Brokers) -> None:
    address = f"127.0.0.1:{free_ports(1)[0]}"
    task = Task(Session(address, timeout_s=0.1), open=Mock(), check=list)
    job = Job("cut-off", "mirror", {}, "/jobs.toml")
    with in_thread(partial(run_job, job, task, home=brokers.session)):
        eventually(lambda: codes(brokers, job.name) == [Cause.UNREACHABLE])
    status = read_status(brokers, job.name)
    assert (status.state, status.run.cluster) == ("ended", address)


def relay(brokers: Brokers, status: JobStatus, cluster_id: str | None = "centre") -> None:
    source = OtherSource(brokers.session, lambda topic: topic == "readings")
    task = Task(Mock(), open=Mock(), check=list, source=source)
    sight = Sight(status, cluster_id, is_active=True, is_cut_off=False)
    Relay(brokers.session, task, "centre", lambda: sight).close()


def test_a_copy_has_topics_instead_of_links(
    cluster: Cluster, brokers: Brokers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftlog.pipelines.jobs.runtime.relay.SOURCE_S_MAX", 30)
    cluster.create_topic("readings", partitions=1)
    problem = Problem(Cause.DIFFERS, "readings", "readings lacks records")
    relay(brokers, with_problems(replace(MIRROR, name="uplink"), [problem]))
    copy = read_status(brokers, "uplink")
    assert (copy.links, copy.run.topics, copy.problems) == ((), ("readings",), (problem,))

    monkeypatch.setattr(
        "raftlog.pipelines.job_state.owners.lacking_rights", lambda _, topics, __: topics
    )
    (shown,) = (job for job in Pipeline(brokers).reports if job.name == "uplink")
    assert shown.problems[0].code is Cause.DIFFERS
    assert "readings" not in f"{shown} {shown.run}"


def test_a_copy_replaces_no_other_job(brokers: Brokers) -> None:
    own = replace(MIRROR, name="both-ways", run=Run(file="/jobs.toml", work_id="there"))
    StatusWriter(brokers).write(replace(own, host="centre", run=replace(own.run, work_id="back")))
    relay(brokers, own)
    assert read_status(brokers, own.name).host == "centre"


def test_another_address_of_the_same_cluster_needs_no_copy(brokers: Brokers) -> None:
    relay(brokers, replace(MIRROR, name="same"), brokers.metadata(()).cluster_id)
    assert stored_status(brokers, "same") is None
