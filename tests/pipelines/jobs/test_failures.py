"""An error of a job gets its cause, and the cause its fix."""

from __future__ import annotations

import errno
import shlex
import sqlite3
import ssl
import sys
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from raftlog.base.codes import Code
from raftlog.clients.admin.acls import Acl
from raftlog.clients.connection.errors import ClientError, Refused, Unreachable
from raftlog.clients.connection.rights_advice import how_to_allow
from raftlog.clients.connection.session import Session
from raftlog.node.network.security.sasl_client import LoginFailed
from raftlog.ops.doctor import denials
from raftlog.ops.doctor.checks.job_fixes import fixes_of
from raftlog.ops.doctor.facts import Facts
from raftlog.pipelines.job_state.links import Destination, Link, label_of
from raftlog.pipelines.job_state.problems import Cause, Problem
from raftlog.pipelines.job_state.reports import JobStatus, Run
from raftlog.pipelines.jobs.runtime import retries
from raftlog.pipelines.jobs.runtime.failures import explained, failure_of
from raftlog.pipelines.jobs.runtime.job_file import Job
from raftlog.pipelines.jobs.runtime.launcher import Launcher
from raftlog.pipelines.jobs.runtime.processes import _Child
from tests.waiting import eventually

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


def test_the_advice_in_an_error_names_the_user() -> None:
    login = {
        "security.protocol": "SASL_PLAINTEXT",
        "sasl.mechanism": "PLAIN",
        "sasl.username": "anna",
        "sasl.password": "secret",
    }
    session = Session("127.0.0.1:1", inline_config=login)
    assert (
        how_to_allow(session, "write", "--topic", "a") == "raftlog acls allow anna write --topic a"
    )


@pytest.mark.parametrize(("left_s", "last_word"), [(0, "retention.ms=2000"), (None, "lake")])
def test_only_deleted_records_call_for_more_retention(left_s: int | None, last_word: str) -> None:
    facts = Mock(captured={}, groups={}, topic_setting=lambda *_: "1000")
    job = replace(LAKE, state="ended", retention_left_s=left_s)
    assert fixes_of(facts, job, Problem(Cause.POSITION_LOST))[0].command.endswith(last_word)


class DatabaseError(Exception):
    def __init__(self, sqlstate: str, text: str) -> None:
        super().__init__(text)
        self.sqlstate = sqlstate


SECURED = {"role": "anna", "schema": "s", "secured_table": "t", "system": "postgres"}


@pytest.mark.parametrize(
    ("problem", "statement"),
    [
        (failure_of(explained(DatabaseError("55006", "in use"), pid=7)), "pg_terminate_backend(7)"),
        (failure_of(DatabaseError("42883", "CONTEXT: PL/pgSQL function f()")), "FROM pg_trigger"),
        (Problem(Cause.STUCK), "wait_event"),
        (Problem(Cause.RIGHT_MISSING, figures=SECURED), '"s"."t" OWNER TO "anna", NO FORCE ROW'),
    ],
    ids=["taken-slot", "trigger", "lost-standby", "row-security"],
)
def test_a_break_in_a_database_gets_its_statement(problem: Problem, statement: str) -> None:
    assert statement in first_fix(replace(LAKE, destination=DATABASE), problem)[2]


def test_denials_are_read_only_for_a_missing_right(monkeypatch: pytest.MonkeyPatch) -> None:
    acls = [Mock(permission="allow"), Mock(permission="deny")]
    admin = Mock(list_acls=Mock(side_effect=[acls, ClientError("not authorized")]))
    monkeypatch.setattr(denials, "connect", lambda *_: admin)
    refused = replace(LAKE, problems=(Problem(Cause.RIGHT_MISSING),))
    found = [denials.denials_for(Mock(), [job]) for job in (LAKE, refused, refused)]
    assert found == [[], acls[1:], []]


@pytest.mark.parametrize(("status", "reason"), [(2, ": no such file"), (1, "")])
def test_a_process_that_refuses_its_options_says_why(
    tmp_path: Path, status: int, reason: str
) -> None:
    command = [sys.executable, "-c", f"print('raftlog: no such file'); raise SystemExit({status})"]
    child = _Child(
        Job("lake", "sink", {}),
        command,
        tmp_path,
        print,
        has_home=False,
        launcher=Launcher(None, lambda: False),
    )

    def has_crashed() -> bool:
        child.tick()
        return child.recent_crash() is not None

    eventually(has_crashed)
    assert child.recent_crash() == f"its process ended with status {status}{reason}"


def test_a_stopped_capture_is_not_told_to_start_again() -> None:
    job = replace(LAKE, kind="capture", state="stopped", run=Run(file="jobs.toml"))
    assert first_fix(job, Problem(Cause.SLOT_UNREAD)) == ["raftlog", "jobs", "describe", "lake"]


@pytest.mark.parametrize(
    "code", [Cause.ERROR, Cause.STANDS_STILL, Cause.KEYS_SPLIT, Cause.DIFFERS, Cause.TABLE_CHANGED]
)
def test_a_problem_without_a_known_repair_gets_no_command_for_the_job(code: Cause) -> None:
    job = replace(LAKE, run=Run(file="jobs.toml", turn="a"))
    commands = [each.command for each in fixes_of(Facts(), job, Problem(code))]
    assert not [each for each in commands if each.startswith("raftlog jobs")]
