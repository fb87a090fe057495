"""Pause, resume and restart through the cluster, with work that the test controls."""

from __future__ import annotations

import json
import re
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from dataclasses import replace
from functools import partial
from unittest import mock

import pytest
from raftlog_cli.commands.jobs.display import remarks_on

from raftlog import Admin
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, InvalidArgument, NotAuthorized, NotFound
from raftlog.clients.connection.session import Session
from raftlog.ops.local.ports import free_ports
from raftlog.pipelines.job_state.assessment import list_jobs
from raftlog.pipelines.job_state.control import JobControl
from raftlog.pipelines.job_state.problems import Cause, Problem
from raftlog.pipelines.job_state.reports import JobStatus, Request, Run
from raftlog.pipelines.job_state.requests import UNANSWERED_MAX, Requests
from raftlog.pipelines.job_state.status import StatusWriter, read_status
from raftlog.pipelines.jobs.mirror.options import MirrorOptions
from raftlog.pipelines.jobs.mirror.paused import NOT_COMPARED, measure_source
from raftlog.pipelines.jobs.runtime import paused, relay, runner
from raftlog.pipelines.jobs.runtime.job_file import Job
from raftlog.pipelines.jobs.runtime.removal import remove_job
from raftlog.pipelines.jobs.runtime.work import Decisions, OnReport, Task, WorkReport
from raftlog.testing import Cluster
from tests.in_process import run_here
from tests.pipelines.jobs.test_job_runner import in_state
from tests.pipelines.jobs.test_own_cluster import in_thread
from tests.waiting import eventually

ENDED = JobStatus(name="", kind="sink", state="ended", host="a", reported_ms=1)


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runner, "CHANGE_INTERVAL_S", 0)
    monkeypatch.setattr(runner, "POLL_S", 0.05)
    monkeypatch.setattr(relay, "LOOK_S", 0.1)
    monkeypatch.setattr(paused, "MEASURE_INTERVAL_S", 0.1)
    monkeypatch.setattr("raftlog.pipelines.jobs.runtime.inbox.RETRY_S", 0.1)
    monkeypatch.setattr("raftlog.pipelines.jobs.runtime.inbox.SLOW_RETRY_S", 0.1)


@pytest.fixture
def admin(cluster: Cluster) -> Iterator[Admin]:
    with Admin(cluster.bootstrap_servers, timeout_s=30) as opened:
        yield opened


class Copy:
    """A job that stops at each of its `losses`."""

    def __init__(self, name: str, *losses: str, kind: str = "sink") -> None:
        self.job = Job(name, kind, {}, "/jobs.toml")
        self.losses = list(losses)
        self.attempts: list[Decisions] = []
        self.log: list[str] = []
        self.process_count = 0
        self.wal_bytes = 0
        self.hangs = False
        self.ends = False
        self.work_id: str | None = None
        self.measured_ms: set[int] = set()

    def measure(self, complete_ms: int) -> WorkReport:
        self.measured_ms.add(complete_ms)
        return WorkReport(retained_wal_bytes=self.wal_bytes)

    def work(self, decided: Decisions, is_stopped: Callable[[], bool], report: OnReport) -> None:
        self.attempts.append(decided)
        self.losses = [each for each in self.losses if each not in decided.accepted_ids]
        if self.losses:
            first = self.losses[0]
            loss = Problem(Cause.POSSIBLE_LOSS, "", f"{first} is lost", {"loss": first})
            report(WorkReport(problems=(loss,)))
            return
        report(WorkReport(lag_records=0, lag_s=0, repaired_count=2 if decided.repairs else None))
        while self.hangs or not (self.ends or is_stopped()):
            time.sleep(0.02)

    @contextmanager
    def running(self, session: Session, home: Session | None = None) -> Iterator[None]:
        task = Task(
            session,
            open=lambda: nullcontext(partial(self.work, Decisions())),
            open_with=lambda decided: nullcontext(partial(self.work, decided)),
            check=list,
            measure=self.measure,
            work_id=self.work_id,
        )

        def run(is_stopped: Callable[[], bool], log: Callable[[str], None]) -> None:
            while not is_stopped():
                self.process_count += 1
                with suppress(runner.Abandoned):
                    runner.run_job(
                        self.job, task, is_stopped=is_stopped, log=self.log.append, home=home
                    )

        with in_thread(run):
            yield


def next_turn(brokers: Brokers, job: JobStatus) -> JobStatus:
    eventually(lambda: read_status(brokers, job.name).run.turn not in (None, job.run.turn))
    return read_status(brokers, job.name)


def test_a_pause_holds_for_a_standby_and_a_restart_happens_once(
    brokers: Brokers, admin: Admin
) -> None:
    standby = Copy("lake")
    with ExitStack() as first:
        first.enter_context(Copy("lake").running(brokers.session))
        in_state(brokers, "lake", "running")
        job = admin.pause_job("lake")
        assert (job.state, job.health, job.problems) == ("paused", "idle", ())
        with standby.running(brokers.session):
            first.close()
            assert next_turn(brokers, job).state == "paused"
            assert json.loads(run_here("jobs", "pause", "lake", "--json")[0])["state"] == "paused"
            assert "raftlog jobs resume lake" in run_here("jobs", "restart", "lake", status=2)[1]
            assert standby.attempts == []
            assert run_here("jobs", "resume", "lake")[0] == "job lake is running\n"
            assert admin.restart_job("lake").state == "running"
    assert (standby.process_count, len(standby.attempts)) == (2, 2)


def test_a_decision_applies_once_to_what_was_shown(brokers: Brokers, admin: Admin) -> None:
    copy = Copy("gaps", "monday", "friday")
    with copy.running(brokers.session):
        shown = in_state(brokers, "gaps", "stopped")
        assert admin.pause_job("gaps").health == "problem"
        assert admin.resume_job("gaps").last_error == "monday is lost"
        with pytest.raises(InvalidArgument, match="shows no change"):
            admin.resume_job("gaps", accept_change=True)
        output, _ = run_here("jobs", "resume", "gaps", "--accept-loss", status=1)
        assert "to accept: monday is lost" in output
        with pytest.raises(InvalidArgument, match="nothing was accepted"):
            admin.resume_job(shown, accept_loss=True)
        assert copy.losses == ["friday"]
        output, _ = run_here("jobs", "resume", "gaps", "--accept-loss", "--repair")
        assert "is running; it has repaired 2 bad records" in output

    restored = Copy("gaps", "friday")
    with restored.running(brokers.session):
        in_state(brokers, "gaps", "stopped")
    assert restored.attempts == [Decisions()]


def test_a_variable_hides_no_part_of_an_id(
    brokers: Brokers, admin: Admin, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SITE", "0")
    copy = Copy("site", "0123456789abcdef-0")
    copy.job = replace(copy.job, values={"sink": ["readings-${SITE}"]})
    with copy.running(brokers.session):
        in_state(brokers, "site", "stopped")
        assert admin.resume_job("site", accept_loss=True).state == "running"


def test_a_restart_ends_no_pause_that_it_has_not_seen(brokers: Brokers, admin: Admin) -> None:
    copy = Copy("race")
    with copy.running(brokers.session):
        in_state(brokers, "race", "running")
        unaware = JobControl(brokers, "race", wait_s=0)
        admin.pause_job("race")
        with pytest.raises(ClientError, match="has not started again"):
            unaware.restart()
        requests = Requests(brokers, "race")
        requests.catch_up()
        assert requests.newest.action == "pause"
    assert len(copy.attempts) == 1


def test_a_wrong_clock_is_named_at_once(
    brokers: Brokers, admin: Admin, monkeypatch: pytest.MonkeyPatch
) -> None:
    with Copy("skewed").running(brokers.session):
        in_state(brokers, "skewed", "running")
        admin.pause_job("skewed")
        clock = mock.Mock(wraps=time, time=lambda: time.time() + 3600)
        monkeypatch.setattr("raftlog.pipelines.job_state.control.time", clock)
        with pytest.raises(ClientError, match="clock is wrong by 3"):
            admin.resume_job("skewed")
        in_state(brokers, "skewed", "running")


def test_a_hung_capture_is_paused_and_its_slot_is_measured(
    brokers: Brokers, admin: Admin, monkeypatch: pytest.MonkeyPatch
) -> None:
    def codes() -> list[Cause]:
        (job,) = (each for each in list_jobs(brokers) if each.name == "shop")
        return [each.code for each in job.problems]

    monkeypatch.setattr(runner, "STOP_S_MAX", 0.1)
    copy = Copy("shop", kind="capture")
    copy.hangs = True
    with copy.running(brokers.session):
        try:
            in_state(brokers, "shop", "running")
            assert admin.pause_job("shop").health == "idle"
        finally:
            copy.hangs = False
        copy.wal_bytes = 1 << 31
        monkeypatch.setattr(runner, "REPORT_INTERVAL_S", 0.2)
        eventually(lambda: codes() == [Cause.SLOT_LARGE])
        assert "raftlog jobs resume shop" in run_here("jobs", "describe", "shop")[0]
    assert codes() == [Cause.SLOT_UNREAD]
    assert (copy.process_count, len(copy.attempts)) == (2, 1)


def test_an_offline_edge_pauses_its_mirror_and_tells_the_centre_later(
    brokers: Brokers, admin: Admin
) -> None:
    copy = Copy("edge", kind="mirror")
    run = Run(file="/jobs.toml", cluster="centre", complete_ms=7)
    StatusWriter(brokers).write(replace(ENDED, name="edge", kind="mirror", run=run))
    with copy.running(Session(f"127.0.0.1:{free_ports(1)[0]}", timeout_s=0.1), brokers.session):
        in_state(brokers, "edge", "retrying")
        assert admin.pause_job("edge").state == "paused"
        eventually(lambda: 7 in copy.measured_ms)
    with (
        Cluster(1) as centre,
        Brokers(Session(centre.bootstrap_servers, timeout_s=30)) as there,
        copy.running(there.session, brokers.session),
    ):
        eventually(lambda: read_status(there, "edge").state == "paused")
        assert copy.attempts == []
        assert JobControl(there, "edge").resume().state == "running"
        requests = Requests(brokers, "edge")
        eventually(lambda: requests.catch_up() or requests.newest.action == "resume")


@pytest.mark.parametrize(
    ("name", "run"),
    [("plain", Run(work_id="1")), ("READ", Run(file="/jobs.toml"))],
)
def test_a_job_that_takes_no_requests_gets_none(brokers: Brokers, name: str, run: Run) -> None:
    StatusWriter(brokers).write(replace(ENDED, name=name, state="running", run=run))
    for action in ("pause", "restart"):
        _, error = run_here("jobs", action, name, status=1)
        assert name in error.partition("answers:")[2]
        assert "was not stored" in error


def test_a_pause_without_a_runner_stays_until_the_job_is_removed(
    brokers: Brokers, admin: Admin, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftlog.pipelines.job_state.control.SUCCESSOR_S_MAX", 0)
    StatusWriter(brokers).write(replace(ENDED, name="down", run=Run(file="/jobs.toml")))
    assert "The pause stays" in run_here("jobs", "pause", "down", "--timeout=2", status=1)[1]
    requests = Requests(brokers, "down")
    requests.catch_up()
    assert requests.newest.action == "pause"
    for _ in range(UNANSWERED_MAX):
        requests.add(Request(action="pause"))
    with pytest.raises(ClientError, match="too many unanswered"):
        admin.resume_job("down")
    remove_job(brokers, "down")
    with pytest.raises(NotFound):
        admin.resume_job("down")


@pytest.mark.parametrize("state", ["ended", "dead"])
def test_a_decision_right_after_a_reload_reaches_the_new_process(
    state: str, brokers: Brokers, admin: Admin, monkeypatch: pytest.MonkeyPatch
) -> None:
    def start_after_the_first_look(asked: Brokers) -> list[JobStatus]:
        jobs = list_jobs(asked)
        monkeypatch.setattr("raftlog.pipelines.job_state.control.list_jobs", list_jobs)
        stack.enter_context(Copy(state, "monday").running(brokers.session))
        return jobs

    StatusWriter(brokers).write(replace(ENDED, name=state, state=state, run=Run(file="/jobs.toml")))
    monkeypatch.setattr("raftlog.pipelines.job_state.control.list_jobs", start_after_the_first_look)
    with ExitStack() as stack:
        assert admin.resume_job(state, accept_loss=True).state == "running"


def test_no_second_runner_is_advised_for_a_job_that_has_one(brokers: Brokers) -> None:
    run = Run(file="/jobs.toml", turn="1")
    StatusWriter(brokers).write(replace(ENDED, name="nightly", kind="capture", run=run))
    output, _ = run_here("jobs", "describe", "nightly")
    assert "raftlog jobs restart nightly" in output
    assert "raftlog jobs run" not in output


def test_no_work_begins_while_a_pause_cannot_be_read(brokers: Brokers) -> None:
    StatusWriter(brokers).write(replace(ENDED, name="blind"))
    copy = Copy("blind")

    def unreadable(_requests: Requests) -> None:
        raise ClientError("no leader")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Requests, "catch_up", unreadable)
        with copy.running(brokers.session):
            assert "whether it is paused" in in_state(brokers, "blind", "retrying").last_error
            assert copy.attempts == []
            patch.undo()
            in_state(brokers, "blind", "running")


def test_the_source_of_a_paused_mirror_is_measured(brokers: Brokers, admin: Admin) -> None:
    admin.create_topic("readings", configs={"retention.ms": "7200000", "retention.bytes": "100"})
    records = "".join(f"{number}\n" for number in range(200))
    run_here("produce", "readings", stdin=records)
    an_hour_ago_ms = int(time.time() * 1000) - 3600_000
    offline = Session(f"127.0.0.1:{free_ports(1)[0]}", timeout_s=0.1)
    found = measure_source(
        brokers.session, offline, MirrorOptions(patterns=("readings",)), an_hour_ago_ms
    )
    assert found.notes == (NOT_COMPARED,)
    assert 3000 < found.retention_left_s <= 3600
    assert [each.code for each in found.problems] == [Cause.SOURCE_EXPIRES]


def test_a_reader_may_not_ask_and_a_job_need_not_read() -> None:
    settings = {
        "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        "allow.everyone.if.no.acl.found": "true",
    }
    with Cluster(1, settings=settings) as cluster, Admin(cluster.bootstrap_servers) as admin:
        for right in ("read", "write"):
            admin.create_topic(f"_jobs.{right}")
            admin.create_acls("ANONYMOUS", operations=right, topics=f"_jobs.{right}")
        with pytest.raises(NotAuthorized, match="lacks Write"):
            admin.pause_job("read")
        copy = Copy("write")
        with copy.running(Session(cluster.bootstrap_servers, timeout_s=30)):
            eventually(lambda: "running" in copy.log)


def test_a_renamed_job_stays_paused_until_it_is_resumed(brokers: Brokers, admin: Admin) -> None:
    old, new, newest, other = map(Copy, ("old", "new", "newest", "other"))
    old.work_id = new.work_id = newest.work_id = "same"
    other.work_id = "other"
    with old.running(brokers.session):
        in_state(brokers, "old", "running")
        paused_ms = admin.pause_job("old").run.paused_ms
    with new.running(brokers.session), other.running(brokers.session):
        in_state(brokers, "other", "running")
        assert in_state(brokers, "new", "paused").run.paused_ms == paused_ms
        assert new.attempts == []
        assert admin.resume_job("new").state == "running"
    with newest.running(brokers.session):
        in_state(brokers, "newest", "running")


def test_later_reports_keep_the_time_at_which_a_job_ended(brokers: Brokers) -> None:
    copy = Copy("once")
    copy.ends = True
    with copy.running(brokers.session):
        first = in_state(brokers, "once", "ended")
    last = read_status(brokers, "once")
    assert last.run.ended_ms == first.run.ended_ms < last.reported_ms
    earlier = replace(last, health="idle", run=Run(ended_ms=last.run.ended_ms - 5 * 3600_000))
    assert re.match(r"it ended 5(\.0)? ?h", next(remarks_on(earlier)))
