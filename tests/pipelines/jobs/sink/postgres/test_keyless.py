"""--upsert copies a captured table that has no key."""

from __future__ import annotations

import re
import shlex
from random import Random

import pytest

from raftlog import Admin
from raftlog.pipelines.jobs.sink import output
from raftlog.pipelines.jobs.sink.upserts import builder
from raftlog.pipelines.tables.changes.keyless import digest_of, row_key
from tests.pipelines.jobs.verify.test_verify import FORMATS, Copies
from tests.pipelines.jobs.verify.test_verify import copies as copies
from tests.seeds import seeds

LOG = "CREATE TABLE log (n int, word text, day date); ALTER TABLE log REPLICA IDENTITY FULL"
ROWS = "INSERT INTO log (n) SELECT n % 3 FROM generate_series(1, 12) n"
LARGE = "(SELECT string_agg(md5(n::text), '') FROM generate_series(1, 300) n)"


def one_row(n: int) -> str:
    return f"WHERE ctid = (SELECT min(ctid) FROM log WHERE n = {n})"


def follow(copies: Copies, format: str, *statements: str, status: int = 0) -> str:
    copies.source.run(*statements)
    copies.pipeline.capture("public.*")
    return sink(copies, format, status=status)


def sink(copies: Copies, format: str, *options: str, status: int = 0) -> str:
    arguments = (*copies.arguments(format), "--upsert", "--until-end", *options)
    return copies.pipeline.command(*arguments, status=status)


def test_the_stored_form_of_a_key_stays() -> None:
    digest = digest_of({"word": "é", "n": 1, "day": None}, {"n": 1, "word": 2, "day": 3})
    assert row_key(7, digest) == "000000000000007-c6aaa2eae34579978cf1139a"


@pytest.mark.parametrize(
    ("format", "events"), [("postgres", "json"), ("delta", "json"), ("iceberg", "avro")]
)
def test_a_change_takes_one_of_equal_rows(copies: Copies, format: str, events: str) -> None:
    for statements in (
        (LOG, ROWS, f"INSERT INTO log VALUES (NULL, NULL), (7, {LARGE})"),
        (
            "ALTER TABLE log ADD extra real",
            f"DELETE FROM log {one_row(0)}",
            f"UPDATE log SET n = 2 {one_row(1)}",
            "UPDATE log SET n = n WHERE n = 2; DELETE FROM log WHERE n IS NULL",
            "UPDATE log SET extra = 9e9 WHERE n = 7",
        ),
        ("ALTER TABLE log DROP word", "DELETE FROM log WHERE n = 7"),
    ):
        copies.source.run(*statements)
        copies.fill(format, f"--format={events}")
        found = copies.verify(status=0)["log"]
    assert found["copy_rows"] == 11


@pytest.mark.parametrize("seed", seeds(5, short=0, long=1))
@pytest.mark.parametrize("format", FORMATS)
@pytest.mark.soak_except(format="iceberg")
def test_random_changes_and_migrations(
    copies: Copies, format: str, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(builder, "CHUNK_BYTES_MAX", 5000)
    monkeypatch.setattr(output, "BUFFER_BYTES", 100_000)
    rng = Random(seed)

    def change() -> str:
        where = one_row(rng.randrange(3))
        update = f"UPDATE log SET n = {rng.randrange(3)} {where}"
        return rng.choices([ROWS, update, f"DELETE FROM log {where}"], [1, 4, 4])[0]

    follow(copies, format, LOG, "ALTER TABLE log ALTER word SET DEFAULT 'a'", ROWS)
    migrations = [
        "TRUNCATE log",
        "ALTER TABLE log RENAME word TO name",
        "ALTER TABLE log ADD third numeric DEFAULT 1 / 3.0",
        "ALTER TABLE log ALTER n TYPE bigint",
        "UPDATE log SET day = '2026-01-01'",
    ]
    for migration in rng.sample(migrations, len(migrations)):
        changes = [change() for _ in range(60)]
        assert "lacks a row" not in follow(copies, format, *changes[:30], migration, *changes[30:])
        copies.verify(status=0)


def test_a_bad_row_counts_until_the_source_changes_it(copies: Copies) -> None:
    follow(copies, "postgres", LOG, "INSERT INTO log VALUES (1), (2)")
    copies.target.run("CREATE UNIQUE INDEX once ON log (n)", "ALTER TABLE log ADD CHECK (n < 9)")
    insert = "INSERT INTO log VALUES (1), (9), (9)"
    assert "lacks 3 rows" in follow(copies, "postgres", insert, status=1)
    changes = (f"DELETE FROM log {one_row(1)}", f"UPDATE log SET n = 3 {one_row(9)}")
    assert "lacks 1 row " in follow(copies, "postgres", *changes, status=1)
    copies.target.run("DROP INDEX once", "ALTER TABLE log DROP CONSTRAINT log_n_check")
    sink(copies, "postgres", "--repair")
    assert copies.target.run("SELECT n FROM log ORDER BY n") == [(1,), (2,), (3,), (9,)]


def test_a_key_goes_and_comes(copies: Copies) -> None:
    add_key = "ALTER TABLE log ADD PRIMARY KEY (n)"
    other = "CREATE TABLE other (n int PRIMARY KEY)"
    copies.source.run(LOG, add_key, other, "INSERT INTO log VALUES (1), (2), (3)")
    copies.fill("postgres", "--partitions=3")
    copies.source.run("ALTER TABLE log DROP CONSTRAINT log_pkey", "INSERT INTO other VALUES (1)")
    said = copies.pipeline.capture("public.*")
    assert "its topic is compacted" in sink(copies, "postgres", status=1)
    assert copies.target.run("SELECT n FROM other") == [(1,)]

    copies.pipeline.command(*shlex.split(re.findall(r"or run `raftlog (.*?)`", said)[0]))
    follow(copies, "postgres", ROWS)
    follow(copies, "postgres", "TRUNCATE log", ROWS, f"DELETE FROM log {one_row(1)}")
    assert copies.verify(status=0)["log"]["copy_rows"] == 11
    follow(copies, "postgres", "DELETE FROM log", "INSERT INTO log VALUES (5)", add_key)
    assert copies.target.run("SELECT n, _key FROM log") == [(5, '{"n":5}')]


def test_after_retention_only_a_new_copy_needs_a_snapshot(copies: Copies) -> None:
    pipeline = copies.pipeline
    follow(copies, "postgres", LOG, ROWS)
    with Admin(pipeline.servers) as admin:
        admin.delete_records(pipeline.topic("log"), before_offset=12)
    follow(copies, "postgres", "DELETE FROM log WHERE n = 0")
    assert copies.verify(status=0)["log"]["copy_rows"] == 8

    copies.target.run("DROP TABLE log")
    assert "raftlog jobs snapshot" in sink(copies, "postgres", status=1)
    pipeline.command("jobs", "snapshot", copies.source.name, "public.log")
    copies.fill("postgres")
    assert copies.verify(status=0)["log"]["copy_rows"] == 8
