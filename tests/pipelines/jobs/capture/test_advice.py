"""The advice after a break in PostgreSQL works if it is followed literally."""

from __future__ import annotations

import os
import re
import subprocess
from pathlib import Path

import pytest
from clusters.postgres_server import installations

from raftlog import Admin, ClientError
from raftlog.base.text.pasting import is_to_paste
from raftlog.ops.doctor.checks.jobs import job_findings
from raftlog.ops.doctor.facts import Facts
from raftlog.ops.doctor.findings import Finding
from raftlog.pipelines.job_state.links import Destination
from raftlog.pipelines.job_state.reports import JobStatus
from raftlog.pipelines.jobs.capture.connections import open_connection
from raftlog.pipelines.jobs.runtime.failures import failure_of
from raftlog.pipelines.jobs.sink.destinations import published
from raftlog.pipelines.jobs.sink.refilling import set_aside
from tests.in_process import outcome_of, run_here
from tests.pipelines.jobs.sink.postgres.targets import Target
from tests.waiting import eventually

from .captures import Pipeline
from .databases import Database


@pytest.fixture
def user(database: Database) -> str:
    name = f"user_of_{database.name}"
    database.run(f"CREATE ROLE {name} LOGIN REPLICATION PASSWORD 'secret-word'")
    return name


def log_in(url: str) -> bool:
    open_connection(url, application="test", replication="database").close()
    open_connection(url, application="test").close()
    return True


def finding_for(url: str) -> Finding:
    def refusal() -> ClientError | None:
        try:
            log_in(url)
        except ClientError as error:
            return error
        return None

    problem = failure_of(eventually(refusal))
    job = JobStatus(
        name="copy",
        kind="sink",
        state="retrying",
        host="h",
        reported_ms=1,
        last_error=problem.detail,
        problems=(problem,),
        destination=published(Destination(topics="t", format="postgres", place=url)),
    )
    (finding,) = job_findings(Facts(), job)
    return finding


def shell(database: Database, command: str) -> str:
    path = f"{installations()[database.server.version]}{os.pathsep}{os.environ['PATH']}"
    return subprocess.check_output(command, shell=True, text=True, env=os.environ | {"PATH": path})


def put_first(database: Database, rule: str) -> None:
    file = Path(database.value("SHOW hba_file"))
    file.write_text(f"{rule}\n{file.read_text()}")


@pytest.mark.parametrize(
    "statement",
    [
        "ALTER ROLE {user} NOLOGIN",
        "ALTER ROLE {user} NOREPLICATION",
        "ALTER ROLE {user} CONNECTION LIMIT 0",
        "ALTER DATABASE {database} CONNECTION LIMIT 0",
        "REVOKE CONNECT ON DATABASE {database} FROM PUBLIC",
    ],
)
def test_the_first_fix_lets_a_job_connect(database: Database, user: str, statement: str) -> None:
    database.run(statement.format(user=user, database=database.name))
    url = database.server.url(database.name, user)
    shell(database, finding_for(url).fixes[0].command)
    assert log_in(url)


def test_a_rule_of_pg_hba_is_not_taken_for_a_password(database: Database, user: str) -> None:
    put_first(database, f"host all {user} all reject")
    database.run("SELECT pg_reload_conf()")
    url = database.server.url(database.name, f"{user}:secret-word")
    finding = finding_for(url)
    assert "pg_hba.conf rejects" in finding.meaning
    assert "password" not in finding.meaning

    show, apply = finding.fixes
    assert "pg_hba.conf" in shell(database, show.command)
    put_first(database, show.when.partition("first line: ")[2])
    shell(database, apply.command)
    eventually(lambda: log_in(url), ignoring=ClientError)


def test_the_lines_of_a_first_refusal_can_be_pasted(pipeline: Pipeline, user: str) -> None:
    database = pipeline.database
    database.run("CREATE TABLE a (id int PRIMARY KEY)", "CREATE TABLE b (id int)")
    url = database.server.url(database.name, user)
    capture = ("-b", pipeline.servers, "capture", url, "public.*", "--until-end")
    lines = run_here(*capture, status=1)[1].splitlines()
    assert not any(re.search("ALTER|GRANT|CREATE", each) for each in lines if not is_to_paste(each))
    database.run(*filter(is_to_paste, lines))
    run_here(*capture)


def test_verify_ends_without_a_password_and_finds_it_in_the_file(
    pipeline: Pipeline, user: str, tmp_path: Path
) -> None:
    database = pipeline.database
    database.run("CREATE TABLE a (id int PRIMARY KEY)", "INSERT INTO a VALUES (1)")
    database.run(f"ALTER ROLE {user} SUPERUSER")
    pipeline.capture("public.a")
    url = database.server.url(database.name, user)
    topic = pipeline.topic("a")
    options = (f"--postgres={url}", "--table=copy", "--upsert", f"--name={user}", "--until-end")
    pipeline.command("sink", topic, *options)
    put_first(database, f"host all {user} all scram-sha-256")
    database.run("SELECT pg_reload_conf()")
    finding_for(url)

    verify = ("-b", pipeline.servers, "jobs", "verify", user)
    status, _, error = outcome_of(*verify)
    assert status == 1
    assert re.search("no password supplied.*--file jobs.toml", error)
    file = tmp_path / "jobs.toml"
    file.write_text(f'[{user}]\nsink = "{topic}"\npostgres = "${{COPY}}"')
    file.with_suffix(".env").write_text(f"COPY={url.replace('@', ':secret-word@')}")
    assert "equal" in run_here(*verify, "--file", str(file))[0]


def test_bad_records_show_their_reason_and_a_new_table_takes_them(
    target: Target,
) -> None:
    database = target.database
    target.sink('{"n": 1}', options="--name=refused")
    database.run("ALTER TABLE orders ADD CONSTRAINT small CHECK (n < 5)")
    target.sink('{"n": 77}', '{"n": 88}', options="--name=refused")
    (job,) = (each for each in target.admin.list_jobs() if each.name == "refused")
    assert re.search('All records .* check constraint "small"', job.problems[0].detail)

    destination = Destination(topics=target.topic, format="postgres", place=database.url)
    assert len(set_aside(destination, target.topic)) == 2
    target.sink()
    assert database.run("SELECT n FROM orders ORDER BY n") == [(1,), (77,), (88,)]


def test_a_table_of_the_application_is_not_set_aside(database: Database) -> None:
    database.run("CREATE TABLE orders (id int)")
    with pytest.raises(ClientError, match="is not the table of a sink"):
        set_aside(Destination(topics="orders", format="postgres", place=database.url), "orders")


def test_a_view_of_a_renamed_column_names_the_new_one(pipeline: Pipeline) -> None:
    database = pipeline.database
    database.run("CREATE TABLE t (id int PRIMARY KEY, total int)", "INSERT INTO t VALUES (1, 10)")
    pipeline.capture("t")
    database.run("ALTER TABLE t RENAME total TO amount", "INSERT INTO t VALUES (2, 5)")
    pipeline.capture("t")
    topic = pipeline.topic("t")
    target = f"{database.name}_revenue"

    def view(column: str, *options: str, status: int) -> str:
        query = f'select sum({column})::int revenue from "{topic}"'
        words = (query, "--latest-rows", topic, "--into", target, "--until-end", *options)
        return " ".join(pipeline.command("sql", *words, status=status).split())

    for options in ((), ("--types", "total=long")):
        error = view("total", *options, status=2)
        assert "public.t has the columns id, amount." in error
        assert "--types" not in error
    view("amount", status=0)
    assert pipeline.json_of("consume", target) == {"revenue": 15}

    # A query that runs nevertheless says that the declared column does not exist.
    for number, (query, *options) in enumerate(
        [
            ("select * from {}", "--latest-rows", topic, "--key", "id", "--types", "sum=long"),
            ("select after.sum from {}", "--types", "after.sum=long"),
        ]
    ):
        for job in ((), ("--into", f"{target}{number}", "--until-end")):
            given = [each for each in options if job or each not in ("--key", "id")]
            words = query.format(f'"{topic}"'), *given, *job, "-b", pipeline.servers
            warnings = " ".join(run_here("sql", *words)[1].split())
            assert "declared for sum, but public.t has no such column" in warnings

    # A plain topic beside the table may still lack a field.
    visits = f"{database.name}_visits"
    with Admin(pipeline.servers) as admin:
        admin.create_topic(visits)
        admin.produce(visits, [{"id": 1}])
    query = f'select v.coupon from "{visits}" v join "{topic}" using (id)'
    words = query, "--latest-rows", topic, "--into", f"{visits}_out", "--until-end"
    assert "--types" in pipeline.command("sql", *words, status=2)
    pipeline.command("sql", *words, "--types", f"{visits}:coupon=string")


def test_the_transaction_that_blocks_a_new_table_is_ended(pipeline: Pipeline) -> None:
    database = pipeline.database
    database.run("CREATE TABLE a (id int PRIMARY KEY)", "INSERT INTO a VALUES (1)")
    with pipeline.running("public.*") as capture, database.server.connect(database.name) as blocker:
        capture.wait_until_caught_up()
        blocker.execute("BEGIN; INSERT INTO a VALUES (2)")
        database.run("CREATE TABLE b (id int PRIMARY KEY)", "INSERT INTO b VALUES (1)")
        statement = f"SELECT pg_terminate_backend({blocker.info.backend_pid})"
        (problem,) = capture.wait_for(
            lambda: [each for each in capture.report.problems if statement in each.detail]
        )
        job = JobStatus(
            name="shop",
            kind="capture",
            state="running",
            host="h",
            reported_ms=1,
            origin=database.url.partition("@")[2].partition("?")[0],
            problems=(problem,),
        )
        (finding,) = job_findings(Facts(), job)
        shell(database, f"{finding.fixes[0].command} -U postgres")
        capture.wait_for(lambda: pipeline.ops("b") == "r")
        capture.wait_for(lambda: problem not in capture.report.problems)
        blocker.close()
