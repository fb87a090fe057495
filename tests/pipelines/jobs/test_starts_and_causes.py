"""When a job counts as running, and how many findings one cause gets."""

from __future__ import annotations

import json
import shlex
import threading
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from raftlog_cli.terminal import waiting

from raftlog import ClientError
from raftlog.base.codes import Code
from raftlog.base.protocol.batches import Record
from raftlog.base.text.pasting import joined, tidied, to_paste
from raftlog.clients.connection.errors import Refused
from raftlog.ops.doctor.checks.jobs import check_jobs, job_findings
from raftlog.ops.doctor.facts import Facts
from raftlog.ops.doctor.findings import Diagnosis
from raftlog.ops.doctor.metrics import JobMetrics
from raftlog.pipelines.job_state.links import Link
from raftlog.pipelines.job_state.problems import Cause, Level, Problem
from raftlog.pipelines.job_state.reports import JobStatus
from raftlog.pipelines.job_state.status import KEY, decode, encode
from raftlog.pipelines.jobs.runtime import observed
from raftlog.pipelines.jobs.runtime.failures import explained, failure_of
from raftlog.pipelines.jobs.runtime.health import Health
from raftlog.pipelines.jobs.runtime.paused import Paused
from raftlog.pipelines.jobs.runtime.query_syntax import syntax_errors
from raftlog.pipelines.jobs.runtime.work import WorkReport
from raftlog.pipelines.jobs.verify import catching_up

JOB = JobStatus(name="a", kind="sink", state="running", host="h", reported_ms=1)


@pytest.mark.parametrize(
    ("report", "state"),
    [
        (WorkReport(lag_records=5), "starting"),
        (WorkReport(lag_records=0, is_checking=True), "starting"),
        (WorkReport(staged_count=5, is_checking=True), "starting"),
        (WorkReport(lag_records=0), "running"),
        (WorkReport(lag_records=5, copied_count=1), "running"),
        (WorkReport(failure=Problem(Cause.ERROR)), "retrying"),
    ],
)
def test_only_progress_ends_a_start(report: WorkReport, state: str) -> None:
    health = Health(now_s=0)
    health.note_report(report, now_s=1)
    assert health.state(now_s=2)[0] == state


def test_earlier_releases_read_a_start_as_running() -> None:
    job = replace(JOB, state="starting")
    assert json.loads(encode(job))["state"] == "running"
    assert decode("a", Record(0, 1, KEY, encode(job))) == job


def test_a_restart_does_not_make_an_old_failure_young() -> None:
    health = Health(now_s=0)
    health.note_earlier_failure(300)
    health.note_failure(Problem(Cause.ERROR), now_s=1)
    assert health.failing_s(now_s=2) == 301
    health.note_report(WorkReport(copied_count=1), now_s=3)
    assert health.failing_s(now_s=4) == 0


def test_a_long_pause_is_no_error(monkeypatch: pytest.MonkeyPatch) -> None:
    paused = Paused(Mock(), None)
    monkeypatch.setattr(observed, "time", SimpleNamespace(monotonic=lambda: 1e12))
    assert paused.look()[:2] == ("paused", None)


def test_only_queries_that_can_not_be_parsed_are_refused() -> None:
    texts = {
        "a": "from unknown",
        "b": "selct 1",
        "c": "select * from web-clicks",
        "d": "drop view v",
    }
    errors = syntax_errors(texts)
    assert errors.keys() == {"b", "c", "d"}
    assert 'needs double quotes: "web-clicks"' in errors["c"]


def test_a_wait_is_printed_without_a_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    lines: list[str] = []
    has_printed = threading.Event()
    monkeypatch.setattr(waiting, "QUIET_S", 0)
    monkeypatch.setattr(waiting, "print_warning", lambda x: (lines.append(x), has_printed.set()))
    with waiting.waiting("reading"):
        has_printed.wait()
    assert lines[0].startswith("still reading (")


def test_verify_does_not_wait_for_a_copy_that_it_can_not_read(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(catching_up, "UNREADABLE_S_MAX", -1)
    monkeypatch.setattr(catching_up, "is_running", lambda *_: True)
    monkeypatch.setattr(catching_up, "read_status", lambda *_: JOB)
    table = Mock(topic="t", copy_offsets=Mock(side_effect=ClientError("permission denied")))
    reasons = catching_up.catch_up(Mock(), Mock(), [table], sink="a", on_wait=pytest.fail)
    assert reasons == {"t": "its position can't be read: permission denied"}


def test_statements_keep_their_lines_within_other_messages() -> None:
    inner = joined([f"a: run{to_paste('ALTER a')}", f"b: run{to_paste('ALTER b')}"])
    job = replace(JOB, state="retrying", last_error=inner, problems=(Problem(Cause.ERROR),))
    texts = [tidied(f"{inner}; trying again")]
    texts += (next(job_findings(Facts(), job, is_short=each)).meaning for each in (True, False))
    for text in texts:
        assert "a: run\n    ALTER a;\nb: run\n    ALTER b;\n" in text + "\n"


def test_records_that_wait_for_an_error_are_part_of_its_finding() -> None:
    problems = (Problem(Cause.ERROR, detail="no"), Problem(Cause.STANDS_STILL, "t", "5 wait"))
    (finding,) = job_findings(Facts(), replace(JOB, state="retrying", problems=problems))
    assert (finding.code, finding.level) == (Cause.ERROR, Level.PROBLEM)
    assert "5 wait" in finding.meaning


def test_one_changed_producer_is_one_finding() -> None:
    fields = [Problem(Cause.FIELD_MISSING, "t", name, {"field": name}) for name in "xy"]
    other_topic = Problem(Cause.FIELD_MISSING, "u", "z", {"field": "z"})
    jobs = [
        replace(JOB, problems=tuple(fields)),
        replace(JOB, name="b", problems=(fields[0], other_topic)),
    ]
    first, second = check_jobs(Facts(jobs=jobs))
    assert (first.subjects, second.subjects) == (("job a", "job b"), ("job b",))
    assert "the field y in job a and the field x in job b" in first.meaning


def stage(name: str, kind: str, source: str, problem: Problem) -> JobStatus:
    """Return a job whose target has its name."""
    links = (Link(source, name),)
    return replace(JOB, name=name, kind=kind, state="differs", links=links, problems=(problem,))


def test_a_wrong_topic_and_the_jobs_after_it_are_one_finding() -> None:
    reason = "its topic lacks rows"
    jobs = [
        stage("lake", "sink", "total", Problem(Cause.INHERITED, "lake", "it follows total")),
        stage("own", "sql", "shop", Problem(Cause.DIFFERS, "own", "values are missing")),
        stage("shop", "capture", "public.t", Problem(Cause.DIFFERS, "public.t", reason)),
        stage("total", "sql", "shop", Problem(Cause.DIFFERS, "total", f"shop differs: {reason}")),
    ]
    own, joint = check_jobs(Facts(jobs=jobs))
    assert (own.subjects, joint.subjects) == (("job own",), ("job shop", "job lake", "job total"))
    assert [each.command for each in joint.fixes] == ["raftlog docs capture"]

    families = {each.name: each for each in JobMetrics(jobs, Diagnosis((own, joint), ())).collect()}
    labels = [each.labels for each in families["raftlog_problem"].samples]
    assert [(each["subject"], each["code"]) for each in labels] == [
        (f"job {job.name}", job.problems[0].code) for job in jobs
    ]


def test_jobs_in_a_circle_keep_their_findings() -> None:
    jobs = [stage(one, "sql", other, Problem(Cause.INHERITED, one)) for one, other in ("ab", "ba")]
    assert len(list(check_jobs(Facts(jobs=jobs)))) == 2


def test_tables_that_fail_alike_are_one_finding() -> None:
    reasons = {"/l/one": "disk is full", "/l/two": "disk is full", "/l/three": "another reason"}
    problems = (Problem(Cause.ERROR, table, f"{table}: {why}") for table, why in reasons.items())
    first, _ = job_findings(Facts(), replace(JOB, state="differs", problems=tuple(problems)))
    assert "/l/two" in first.meaning


def test_a_stuck_job_whose_records_wait_has_one_finding() -> None:
    problems = (Problem(Cause.STUCK), Problem(Cause.STANDS_STILL, "calls", "records wait"))
    (finding,) = job_findings(Facts(), replace(JOB, state="stuck", problems=problems))
    assert finding.code == Cause.STUCK
    assert "Meanwhile, records wait." in finding.meaning


def first_fix(problem: Problem) -> list[str]:
    job = replace(JOB, kind="capture", state="retrying", origin="db:5432/crm", problems=(problem,))
    (finding,) = job_findings(Facts(), job)
    return shlex.split(finding.fixes[0].command)


def test_the_advice_names_the_limit_of_timestamps() -> None:
    refusal = explained(Refused(Code.INVALID_TIMESTAMP, "Invalid timestamp"), topic="all")
    assert f"message.timestamp.before.max.ms={2**63 - 1}" in first_fix(failure_of(refusal))


def test_the_advice_ends_a_prepared_transaction_in_its_own_database() -> None:
    figures = {"system": "postgres", "gid": "it's", "database": "shop"}
    words = first_fix(Problem(Cause.TABLE_LOCKED, figures=figures))
    assert words[:5] == ["psql", "-c", r"\connect shop", "-c", "ROLLBACK PREPARED 'it''s'"]
