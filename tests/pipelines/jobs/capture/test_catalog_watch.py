"""Checkpoints and heartbeats pass a position only after a look at the catalog."""

from __future__ import annotations

import math
import time
from contextlib import closing

import pytest

from raftlog.clients.records.captured.definitions import definitions_topic
from raftlog.pipelines.jobs.capture.catalog_watch import Look
from raftlog.pipelines.jobs.capture.checkpoints import Checkpoints
from raftlog.pipelines.jobs.capture.database import Database as Captured
from raftlog.pipelines.jobs.capture.events import Batch
from raftlog.pipelines.jobs.capture.options import CaptureOptions
from raftlog.pipelines.jobs.capture.state import Identity, LastRecord, Position, State, TableState
from tests.waiting import eventually

from .captures import Pipeline, read_messages
from .databases import Database

SCHEMA = """
CREATE SCHEMA other; CREATE TYPE mood AS ENUM ('good'); CREATE TYPE pair AS (a int);
CREATE TABLE plain (id int PRIMARY KEY, mood mood, pair pair);
CREATE TABLE parts (id int PRIMARY KEY) PARTITION BY RANGE (id);
CREATE TABLE low PARTITION OF parts FOR VALUES FROM (0) TO (9);
CREATE TABLE other.spare (id int PRIMARY KEY);
CREATE PUBLICATION raftlog_shop FOR TABLE plain, parts
"""
HARMLESS = (
    "INSERT INTO plain VALUES (1)",
    "VACUUM ANALYZE plain, parts",
    "CREATE TEMPORARY TABLE gone (id int)",
    "CREATE TABLE unrelated (id int)",
    "TRUNCATE other.spare",
)
MIGRATIONS = (
    "ALTER TABLE plain RENAME id TO number",
    "ALTER TABLE plain ALTER number TYPE int USING number + 1",
    "ALTER TYPE mood RENAME VALUE 'good' TO 'fine'",
    "ALTER TYPE mood ADD VALUE 'bad' BEFORE 'fine'",
    "ALTER TYPE pair ADD ATTRIBUTE b int",
    "ALTER TABLE plain DROP CONSTRAINT plain_pkey",
    "CREATE TABLE other.child () INHERITS (plain)",
    "TRUNCATE low",
    "ALTER TABLE parts ATTACH PARTITION other.spare DEFAULT",
    "ALTER TABLE parts DETACH PARTITION other.spare",
    "ALTER TABLE parts DETACH PARTITION low CONCURRENTLY",
    "ALTER PUBLICATION raftlog_shop DROP TABLE ONLY plain",
    "ALTER TABLE unrelated RENAME TO gone",
    "ALTER SCHEMA public RENAME TO old; ALTER SCHEMA other RENAME TO public",
)


def captured(database: Database) -> closing[Captured]:
    database.run(SCHEMA)
    options = CaptureOptions(url=database.url, name="shop", prefix="shop", tables=("public.*",))
    return closing(Captured(options))


def test_only_migrations_of_its_tables_change_a_look(database: Database) -> None:
    known = {"public.gone": TableState("public", "gone", "shop.public.gone")}
    with captured(database) as source:
        digest = source.survey(known).look.digest
        for statement in HARMLESS:
            database.run(statement)
            assert source.watch.look().digest == digest, statement
        for statement in MIGRATIONS:
            digest = source.survey(known).look.digest
            database.run(statement)
            assert source.watch.look().digest != digest, statement


def test_the_end_of_the_wal_does_not_stay_within_a_record(database: Database) -> None:
    """A stream can't reach such an end, so heartbeats would wait for the next commit."""
    flushed = "SELECT (pg_current_wal_flush_lsn() - '0/0')::int8"
    next_xid = "SELECT pg_snapshot_xmax(pg_current_snapshot())::text::int8"
    with captured(database) as source, database.server.connect(database.name) as importer:
        importer.execute("BEGIN")

        def has_committed_at_a_page_end() -> bool:
            importer.execute("SELECT pg_logical_emit_message(true, 'x', repeat('x', 9000))")
            written = importer.execute("SELECT (pg_current_wal_insert_lsn() - '0/0')::int8")
            (end,) = written.fetchone()
            eventually(lambda: database.value(flushed) > end - 8192)
            xid = database.value(next_xid)
            is_within_record = source.wal_lsn() < end - 40
            if is_within_record:
                assert database.value(next_xid) > xid
                eventually(lambda: database.value(flushed) >= end)
            return is_within_record

        eventually(has_committed_at_a_page_end)


def test_a_look_waits_for_no_lock(database: Database) -> None:
    with captured(database) as source, database.server.connect(database.name) as other:
        digest = source.survey({}).look.digest
        other.execute("BEGIN; DROP TABLE plain, parts")
        assert source.watch.look().digest == digest
        other.execute("LOCK pg_enum")
        assert source.watch.look() is None
        other.execute("ROLLBACK")
        assert source.watch.look().digest == digest


def test_a_grant_holds_no_checkpoint_until_the_regular_survey(
    pipeline: Pipeline, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftlog.pipelines.jobs.capture.attempt.SURVEY_INTERVAL_S", math.inf)
    monkeypatch.setattr("raftlog.pipelines.jobs.capture.attempt.EARLY_SURVEY_SHARE_MAX", math.inf)
    pipeline.database.run("CREATE TABLE plain (id int PRIMARY KEY)")

    def has_checkpoint_of_row() -> bool:
        messages = read_messages(pipeline.servers, definitions_topic(pipeline.database.name))
        checkpoints = [each.value() for each in messages if each.key().startswith(b"checkpoint")]
        return any(b'{"0":' in each for each in checkpoints)

    with pipeline.running("plain") as capture:
        capture.wait_until_caught_up()
        assert not has_checkpoint_of_row()
        pipeline.database.run("GRANT SELECT ON plain TO PUBLIC", "INSERT INTO plain VALUES (1)")
        capture.wait_for(has_checkpoint_of_row)


class Timeline:
    """A capture that commits one event for each transaction. Transaction N ends at the LSN N."""

    def __init__(self) -> None:
        self.snapshot = "1:1:"
        self.digest = "first"
        self.state = State(Identity(1, "id", "shop", "json"))
        self.checkpoints = Checkpoints("shop", is_continuous=True, is_awaited=lambda: True)
        self.review()
        assert self.commit().keys() == {"checkpoint"}

    def look(self) -> Look:
        return Look(time.monotonic(), self.snapshot, (self.digest,))

    def review(self) -> None:
        self.checkpoints.note_survey(self.look())
        self.checkpoints.note_review(self.look, self.state)

    def commit(self, *xids: int) -> dict[str, bytes]:
        batch = Batch()
        batch.xids += xids
        for xid in xids:
            self.state.position = Position(xid)
            self.state.last_records["shop.t"] = {0: LastRecord(xid - 1, 0)}
        self.checkpoints.check_catalog(self.state, batch)
        records = self.checkpoints.records(self.state, batch)
        return {key.decode().partition("/")[0]: value for key, value in records}


@pytest.fixture
def timeline(monkeypatch: pytest.MonkeyPatch) -> Timeline:
    monkeypatch.setattr("raftlog.pipelines.jobs.capture.checkpoints.LOOK_SHARE_MAX", math.inf)
    return Timeline()


def test_a_checkpoint_waits_until_queries_see_its_transactions(timeline: Timeline) -> None:
    timeline.snapshot = "5:5:"
    assert not timeline.commit(5)
    # With a synchronous standby, a busy database always has a commit that is not visible yet.
    timeline.snapshot = "6:8:6"
    assert b'{"0":5}' in timeline.commit(6, 7)["checkpoint"]
    timeline.snapshot = "8:8:"
    timeline.digest = "transaction 6 was a migration"
    assert not timeline.commit()
    assert not timeline.checkpoints.has_news_at(timeline.state.position)
    timeline.review()
    assert b'{"0":7}' in timeline.commit()["checkpoint"]


def test_a_heartbeat_waits_for_the_review_of_a_migration(timeline: Timeline) -> None:
    timeline.digest = "second"
    timeline.checkpoints.probe(lambda: 0)
    assert not timeline.commit()
    assert not timeline.checkpoints.has_news_at(timeline.state.position)
    timeline.review()
    assert timeline.commit().keys() == {"heartbeat"}
