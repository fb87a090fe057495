"""A locked table holds up no other, and its topic becomes right when the lock ends."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from raftlog.pipelines.jobs.capture import rereads, tables
from raftlog.pipelines.jobs.capture.catalog import Table
from raftlog.pipelines.jobs.capture.snapshot import Step

from .captures import Pipeline, Running

TABLES = (
    "CREATE TABLE orders (id serial PRIMARY KEY); "
    "CREATE TABLE posts (id int PRIMARY KEY, views int, body text); "
    "ALTER TABLE posts ALTER body SET STORAGE EXTERNAL; "
    "INSERT INTO posts SELECT n, 0, repeat('x', 5000) FROM generate_series(1, 3) n"
)


@contextmanager
def holding(pipeline: Pipeline, statement: str) -> Iterator[None]:
    database = pipeline.database
    with database.server.connect(database.name) as connection, connection.transaction():
        connection.execute(statement)
        yield


def check_streaming(pipeline: Pipeline, capture: Running) -> None:
    pipeline.database.run("INSERT INTO orders DEFAULT VALUES")
    capture.wait_for(lambda: pipeline.is_equal("orders"))


@pytest.mark.parametrize(
    ("lock", "bytes_max", "ops"),
    [("LOCK posts", 1000, "rrrur"), ("REINDEX TABLE posts", 0, "rrrurrr")],
)
def test_large_values_follow_after_a_lock_and_a_restart(
    pipeline: Pipeline, monkeypatch: pytest.MonkeyPatch, lock: str, bytes_max: int, ops: str
) -> None:
    monkeypatch.setattr(rereads, "TABLE_BYTES_MAX", -1)
    monkeypatch.setattr(tables, "UNFILLED_KEYS_BYTES_MAX", bytes_max)
    pipeline.database.run(TABLES)
    pipeline.capture("*")
    pipeline.database.run("UPDATE posts SET views = 1 WHERE id = 1")
    with holding(pipeline, lock), pipeline.running("*") as capture:
        capture.wait_for(lambda: "a snapshot waits" in "".join(capture.report.warnings))
        check_streaming(pipeline, capture)
        assert "lack large values" in pipeline.definition("posts").difference
    pipeline.capture("*")
    assert pipeline.ops("posts") == ops
    assert pipeline.is_equal("posts")
    assert not pipeline.definition("posts").difference


def test_locked_tables_enter_and_leave_the_publication_later(pipeline: Pipeline) -> None:
    database = pipeline.database
    database.run(TABLES, "CREATE TABLE keyless (id int PRIMARY KEY); CREATE SCHEMA attic")
    pipeline.capture("*")
    database.run(
        "ALTER TABLE posts SET SCHEMA attic; ALTER TABLE keyless DROP CONSTRAINT keyless_pkey",
        "CREATE TABLE added (id int PRIMARY KEY); INSERT INTO added VALUES (1)",
    )
    with holding(pipeline, "LOCK attic.posts, keyless, added"), pipeline.running("*") as capture:
        capture.wait_for(lambda: "the lock on public.added" in "".join(capture.report.warnings))
        check_streaming(pipeline, capture)
    pipeline.capture("*")
    assert pipeline.is_equal("added")
    published = database.run("SELECT tablename::text FROM pg_publication_tables ORDER BY 1")
    assert published == [("added",), ("orders",)]


def test_a_snapshot_skips_a_table_that_is_locked_as_it_begins(
    pipeline: Pipeline, monkeypatch: pytest.MonkeyPatch
) -> None:
    copy = Step.copy

    def copy_with_lock(step: Step, pending: list[Table]) -> None:
        monkeypatch.setattr(Step, "copy", copy)
        with holding(pipeline, "LOCK orders"):
            copy(step, pending)
            assert pipeline.ops("posts") == "rrr"

    monkeypatch.setattr(Step, "copy", copy_with_lock)
    pipeline.database.run(TABLES, "INSERT INTO orders DEFAULT VALUES")
    pipeline.capture("*")
    assert pipeline.ops("orders") == "r"
