"""An error of a job gets its cause, and the cause its fix."""

from __future__ import annotations

import errno
import shlex
import sqlite3
import ssl
from dataclasses import replace
from types import SimpleNamespace

import pytest

from raftlog.admin.acls import Acl
from raftlog.client.errors import ClientError, Refused, Unreachable
from raftlog.codes import Code
from raftlog.doctor.checks.job_fixes import fixes_of
from raftlog.doctor.facts import Facts
from raftlog.jobs.runtime import retries
from raftlog.jobs.runtime.failures import explained, failure_of
from raftlog.network.security.sasl_client import LoginFailed
from raftlog.pipeline.links import Destination, Link, label_of
from raftlog.pipeline.problems import Cause, Problem
from raftlog.pipeline.reports import JobStatus, Run

LAKE = JobStatus(
    name="lake",
    kind="sink",
    state="retrying",
    host="a",
    reported_ms=1,
    destination=Destination(topics="orders", format="delta", place="/my lake; x"),
    links=(Link("orders", "/my lake; x", "sink-orders"),),
    run=Run(user="anna"),
)
DATABASE = Destination(topics="orders", format="postgres", place="host=db port=5 dbname='a b'")


def first_fix(job: JobStatus, problem: Problem) -> list[str]:
    return shlex.split(fixes_of(Facts(), job, problem)[0].command)


@pytest.mark.parametrize(
    ("inner", "code"),
    [
        (OSError(errno.ENOSPC, "full"), Cause.TARGET_FULL),
        (OSError("Generic LocalFileSystem error: Permission denied"), Cause.NOT_WRITABLE),
        (sqlite3.OperationalError("database is locked"), Cause.TABLE_LOCKED),
        (LoginFailed("no"), Cause.LOGIN_REFUSED),
        (ssl.SSLCertVerificationError("expired"), Cause.LOGIN_REFUSED),
        (Refused(Code.MESSAGE_TOO_LARGE, "no"), Cause.TOO_LARGE),
        (explained(ClientError("no"), Cause.TABLE_LOCKED), Cause.TABLE_LOCKED),
        (ClientError("our own words: permission denied"), Cause.UNREACHABLE),
    ],
)
def test_the_cause_is_found_inside_an_error(inner: Exception, code: Cause) -> None:
    error = Unreachable("it fails")
    error.__context__ = inner
    assert failure_of(error) == Problem(code, detail="it fails")


def test_a_missing_right_gets_its_acl_but_never_for_everybody() -> None:
    problem = failure_of(Refused(Code.TOPIC_AUTHORIZATION_FAILED, "no"))
    allow = "raftlog acls allow anna read describe-configs --topic orders"
    assert first_fix(LAKE, problem) == allow.split()
    assert first_fix(replace(LAKE, run=Run(user="*")), problem) == ["raftlog", "acls", "list"]


@pytest.mark.parametrize(
    ("operation", "name", "fix"),
    [
        ("read", "orders", "remove --user anna --topic orders"),
        ("all", "ord*", "list --topic orders"),
        ("write", "orders", "allow anna read describe-configs --topic orders"),
        ("read", "wages", "allow anna read describe-configs --topic orders"),
    ],
)
def test_a_denial_is_named_before_the_grant(operation: str, name: str, fix: str) -> None:
    acl = Acl(
        user="anna",
        permission="deny",
        operation=operation,
        resource_type="topic",
        resource_name=name,
        host="*",
    )
    problem = failure_of(Refused(Code.TOPIC_AUTHORIZATION_FAILED, "no"))
    assert fixes_of(Facts(denials=[acl]), LAKE, problem)[0].command == f"raftlog acls {fix}"


def test_a_locked_catalog_is_looked_for_beside_the_table() -> None:
    assert first_fix(LAKE, Problem(Cause.TABLE_LOCKED)) == ["lsof", "/my lake; x/../catalog.db"]


def test_an_append_only_table_gets_the_command_that_allows_changes() -> None:
    problem = failure_of(Exception("Remove action with data change but Delta table is append-only"))
    *_, program, table = first_fix(LAKE, problem)
    assert '"delta.appendOnly": "false"' in program
    assert table == "/my lake; x"


def test_a_violated_constraint_is_named_in_its_fix() -> None:
    problem = failure_of(Exception("Failed checks:\n  - check constraint `small`\nPreview"))
    assert first_fix(LAKE, problem)[-2:] == ["small", "/my lake; x"]


def test_a_closed_database_is_opened_from_another_one() -> None:
    error = Exception('FATAL: database "dw" is not currently accepting connections')
    error.sqlstate = None
    words = first_fix(replace(LAKE, destination=DATABASE), failure_of(error))
    assert words[2] == 'ALTER DATABASE "dw" ALLOW_CONNECTIONS true'
    assert words[-2:] == ["-d", "postgres"]


def test_the_values_of_a_report_are_quoted_or_left_out() -> None:
    assert first_fix(LAKE, Problem(Cause.NOT_WRITABLE)) == ["chmod", "-R", "u+rwX", "/my lake; x"]
    job = replace(LAKE, destination=DATABASE)
    locked = Problem(Cause.TABLE_LOCKED, figures={"system": "postgres", "pid": 7})
    command = "psql -c 'SELECT pg_terminate_backend(7)' -h db -p 5 -d 'a b'"
    assert first_fix(job, locked) == shlex.split(command)
    wrong = replace(locked, figures={"system": "postgres", "pid": "pid"})
    assert "terminate" not in str(first_fix(job, wrong))


def test_a_target_database_is_labelled_like_a_source() -> None:
    assert label_of(DATABASE) == "db:5/a b"


def test_until_end_gives_up_at_an_outage_but_not_at_a_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = iter([1, 100, 200])
    monkeypatch.setattr(retries, "time", SimpleNamespace(monotonic=lambda: next(clock)))
    series = retries.Retries(until_end=True)
    assert series.pause_after(retries.StillWaiting("a lock")) is not None
    assert series.pause_after(retries.StillWaiting("a lock")) is not None
    assert series.pause_after(Unreachable("down")) is None
