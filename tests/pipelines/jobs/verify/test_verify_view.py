"""`raftlog jobs verify` compares a view with PostgreSQL's answer."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import psycopg
import pytest

from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.session import Session
from raftlog.pipelines.jobs.runtime.removal import is_running
from raftlog.pipelines.jobs.verify.view_answer import answer_to
from tests.pipelines.jobs.capture.captures import Pipeline
from tests.waiting import eventually

QUERY = (
    "select who, count(*), sum(bills.total) total, avg(id) mean, max(due) due, max(id) {} 2 half, "
    "date_trunc('month', max(due)::date)::date began, max(id) * interval '1 year 90 minutes' span, "
    "to_json(who) quoted "
    "from bills where who like '%' group by who"
)


def test_a_view_is_compared_with_the_answer_to_its_text(pipeline: Pipeline, tmp_path: Path) -> None:
    pipeline.database.run(
        "CREATE TABLE bills (id int PRIMARY KEY, who text, total numeric(9,2), due timestamptz)",
        "INSERT INTO bills VALUES (1, 'a', 1.5, now()), (2, 'a', 2, null), (4, 'a', 1, null), "
        "(5, 'b', null, now())",
    )
    pipeline.capture("bills")
    name = f"{pipeline.database.name}_view"
    text = QUERY.format("/")
    options = ["--latest-rows", pipeline.topic("bills"), "--key=who", "--time-zone=Europe/Berlin"]
    options += ["--types", "who=string"]  # With this, `to_json` has DuckDB's meaning.
    pipeline.command("sql", text, *options, "--into", name, "--until-end")
    file = tmp_path / "jobs.toml"
    file.write_text(f'[{name}]\nsql = "{text}"\ninto = "{name}"\n')

    def verify(*words: str, status: int) -> str:
        return " ".join(pipeline.command("jobs", "verify", name, *words, status=status).split())

    assert "--file" in verify(status=2)
    assert "equal" in verify("--file", str(file), status=0)
    printed = verify("--query", QUERY.format("* 1.0 /"), status=1)
    assert "changed: who=b (half)" in printed
    assert "who=a" not in printed
    assert "PostgreSQL refuses" in verify("--query", QUERY.format("//"), status=2)
    assert "one SELECT" in verify("--query", f"{text}; select 1", status=2)


def test_a_view_with_a_duplicate_key_is_not_awaited(pipeline: Pipeline) -> None:
    pipeline.database.run(
        "CREATE TABLE bills (id int PRIMARY KEY, who text)", "INSERT INTO bills VALUES (1, 'a')"
    )
    pipeline.capture("bills")
    name = f"{pipeline.database.name}_view"
    text = "select who, id from bills"
    words = ["sql", text, "--latest-rows", pipeline.topic("bills"), "--key=who", "--into", name]
    pipeline.command(*words, "--until-end")
    pipeline.database.run("INSERT INTO bills VALUES (2, 'a')")
    command = [sys.executable, "-m", "raftlog_cli", "-b", pipeline.servers, *words]
    with pipeline.running("bills"), subprocess.Popen(command) as view:
        try:
            with Brokers(Session(pipeline.servers, timeout_s=30)) as brokers:
                eventually(lambda: is_running(brokers, name))
            printed = pipeline.command("jobs", "verify", name, "--query", text, status=1)
        finally:
            view.terminate()
    assert "two rows have the same key" in " ".join(printed.split())


def test_the_text_is_one_query_that_only_reads_for_a_limited_time(pipeline: Pipeline) -> None:
    pipeline.database.run("CREATE SEQUENCE numbers")
    with psycopg.connect(pipeline.database.url, autocommit=True) as connection:
        for text, limit_s, error in (
            ("select nextval('numbers')", 60, "read-only"),
            ("select 1; select 2", 60, "multiple commands"),
            ("select pg_sleep(60)", 0.1, "has not answered"),
        ):
            with pytest.raises(ClientError, match=error):
                answer_to(connection, text, zone="UTC", limit_s=limit_s)
