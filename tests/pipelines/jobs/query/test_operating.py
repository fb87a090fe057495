"""What a user meets at the terminal, on a cluster with ACLs, and when topics change."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pyarrow as pa
import pytest
from raftlog_cli.commands.records.follow_output import Screen

from raftlog import Admin, Record
from raftlog.pipelines.jobs.query.position import Facts, Position
from raftlog.testing import Cluster
from tests.in_process import run_here
from tests.waiting import WAIT_S

pytestmark = pytest.mark.failover

TEN_MS = 1_767_261_600_000  # 2026-01-01T10:00:00Z
ANYWHERE = Position(Facts(fingerprint="", source_id="", types=""), {})


def at(second: int, **fields: object) -> Record:
    return Record(fields, timestamp_ms=TEN_MS + second * 1000)


def sql(query: str, *options: str, status: int = 0) -> str:
    """Run a continuous query to its end, and return its messages."""
    return run_here("sql", query, "--until-end", *options, status=status)[1]


def column(name: str, query: str, *options: str) -> list[object]:
    output, _ = run_here("sql", query, "--json", *options)
    return [json.loads(line)[name] for line in output.splitlines()]


def test_following_starts_at_a_time_with_whole_windows(topic_with: Callable[..., str]) -> None:
    topic = topic_with(at(0, id=1), at(60, id=2), at(80, id=3), at(120, id=4))
    following = ("--follow", "--until-end", "--from")

    assert column("id", f"select id from {topic}", *following, "2026-01-01T10:01:10Z") == [3, 4]
    assert column("id", f"select id from {topic}", *following, "now") == []
    count = f"select count(*) n from {topic}"
    assert column("n", count, "--window", "1m", *following, "2026-01-01T10:01:10Z") == [2, 1]
    assert "--from needs --follow" in sql(count, "--into", "out", "--from", "now", status=2)


@pytest.mark.long
@pytest.mark.skipif(sys.platform == "win32", reason="only a write finds a closed pipe")
def test_following_a_quiet_topic_ends_with_its_reader(topic_with: Callable[..., str]) -> None:
    query = f"select id from {topic_with(at(0, id=1))}"
    command = [sys.executable, "-m", "raftlog_cli", "sql", query, "--follow", "--json"]
    with subprocess.Popen([*command, "--timeout", str(WAIT_S)], stdout=subprocess.PIPE) as process:
        try:
            assert json.loads(process.stdout.readline()) == {"id": 1}
            process.stdout.close()
            assert process.wait(WAIT_S) == 0
        finally:
            process.kill()


def test_a_heading_is_repeated_only_if_the_columns_move(capsys: pytest.CaptureFixture[str]) -> None:
    screen = Screen("table")
    for page in ("/a", "/b", "/longer"):
        screen.add(pa.table({"page": [page], "n": [1]}))
        screen.commit(ANYWHERE, [])
    assert capsys.readouterr().out == "PAGE  N\n/a    1\n/b    1\nPAGE     N\n/longer  1\n"


def test_a_short_terminal_says_how_many_rows_it_lacks(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    monkeypatch.setattr("shutil.get_terminal_size", lambda: os.terminal_size((80, 5)))
    screen = Screen("table")
    screen.replace(0, pa.table({"n": range(10)}), {})
    screen.commit(ANYWHERE, [])
    screen.close()
    assert "0\n1\nThe terminal is too short for 8 rows" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("columns", "options", "advice"),
    [
        ("_key, count(*)", ("--window", "1m", "--key", "_key"), "_key as source_key"),
        ("id, _offset", (), "_offset as source_offset"),
        ("*", ("--key", "_partition"), "_partition as source_partition"),
        ("id, id::varchar as _timestamp", (), "cast it with ::timestamptz"),
    ],
)
def test_a_column_that_the_target_would_not_get_is_refused(
    topic_with: Callable[..., str], admin: Admin, columns: str, options: tuple[str], advice: str
) -> None:
    grouping = "group by all" if "--window" in options else ""
    query = f"select {columns} from {topic_with(at(0, id=1))} {grouping}"
    assert advice in sql(query, "--into", "refused", *options, status=2)
    assert "refused" not in run_here("topics", "list")[0]


def test_a_mistyped_target_gets_no_advice_to_delete_it(topic_with: Callable[..., str]) -> None:
    source = topic_with(at(0, id=1))
    error = sql(f"select id from {source}", "--into", topic_with("an order"), status=1)
    assert "Choose another target" in error
    assert "topics delete" not in error


def test_a_row_stays_in_its_partition_when_the_target_gets_more(
    topic_with: Callable[..., str], admin: Admin
) -> None:
    records = [at(0, page=number) for number in range(8)]
    source = topic_with(*records)
    query = f"select page, count(*) n from {source} group by page"
    options = ("--window", "1m", "--key", "page", "--into", "grown")
    sql(query, *options)
    run_here("topics", "add-partitions", "grown", "--to", "5")
    admin.produce(source, records)
    sql(query, *options)
    assert column("n", "select n from grown", "--latest", "grown") == [2] * 8


@pytest.mark.long
def test_missing_rights_are_named(tmp_path: Path) -> None:
    settings = {
        "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        "allow.everyone.if.no.acl.found": "true",
    }
    with Cluster(1, settings) as cluster, Admin(cluster.bootstrap_servers, timeout_s=30) as admin:
        cluster.create_topic("clicks", partitions=1)
        admin.produce("clicks", [at(0, id="one")])
        admin.create_acls("ANONYMOUS", operations=["read", "write"], topics="out_errors")
        admin.create_acls("ANONYMOUS", operations=["cluster-action", "alter"], cluster=True)
        connection = ("-b", cluster.bootstrap_servers)
        query = "select id::int id from clicks"
        jobs = tmp_path / "jobs.toml"
        jobs.write_text(f'[out]\nsql = "{query}"\ninto = "out"\n')

        checked = "".join(run_here("jobs", "check", str(jobs), *connection, status=1))
        assert "can't create the topic out_errors" in checked
        error = sql(query, "--into", "out", *connection, status=1)
        assert "CREATE, READ, WRITE and DESCRIBE_CONFIGS on the topics out and out_errors" in error

        admin.create_acls("ANONYMOUS", operations=["all"], topics="out_errors")
        admin.create_acls("ANONYMOUS", operations=["read"], topics="clicks")
        checked = "".join(run_here("jobs", "check", str(jobs), *connection, status=1))
        assert "READ and DESCRIBE_CONFIGS on the topic clicks" in " ".join(checked.split())
