"""`raftlog sql` and `raftlog.read` follow the definitions of captured tables."""

from __future__ import annotations

import time
import warnings
from collections.abc import Iterator
from contextlib import closing
from datetime import UTC, datetime
from typing import Any

import msgspec
import pyarrow as pa
import pytest

import raftlog
from raftlog import Admin, Record
from raftlog.clients.records.captured.definitions import (
    Definition,
    Snapshot,
    encode_definition,
    places_of,
)
from raftlog.pipelines.tables.client import TableClient
from tests.in_process import run_here
from tests.pipelines.jobs.capture.captures import Pipeline
from tests.pipelines.tables.envelopes import change

long = pytest.mark.long


@pytest.fixture
def admin(pipeline: Pipeline) -> Iterator[Admin]:
    with Admin(pipeline.servers) as opened:
        yield opened


def latest_rows(pipeline: Pipeline, **options: Any) -> pa.Table:
    """Return the source's columns of the table `t`. A warning is an error."""
    with warnings.catch_warnings():
        warnings.simplefilter("error", RuntimeWarning)
        rows = raftlog.read(
            pipeline.topic("t"), latest="rows", bootstrap_servers=pipeline.servers, **options
        ).read_all()
    return rows.select([name for name in rows.column_names if name[0] != "_"]).sort_by("id")


def query(pipeline: Pipeline, selection: str, *options: str) -> str:
    text = f'select {selection} from "{pipeline.topic("t")}"'
    return pipeline.command("sql", text, "--format", "csv", *options)


def publish(pipeline: Pipeline, admin: Admin, **changes: Any) -> None:
    """Replace parts of the definition of `t`, as a capture would."""
    with closing(TableClient(pipeline.servers)) as client:
        definition = client.definitions.of(pipeline.topic("t"))
    assert isinstance(definition, Definition)
    ((topic, key),) = places_of(pipeline.topic("t"))
    value = encode_definition(msgspec.structs.replace(definition, **changes))
    admin.produce(topic, [Record(value, key=key)])


def test_an_empty_table_has_its_columns(pipeline: Pipeline) -> None:
    pipeline.database.run("CREATE TABLE t (id int PRIMARY KEY, total numeric(8,2))")
    pipeline.capture("t")
    assert latest_rows(pipeline).schema.types == [pa.int64(), pa.decimal128(38, 2)]
    printed = query(pipeline, "count(total) as n", "--latest-rows", pipeline.topic("t"))
    assert printed.split() == ['"n"', "0"]


@long
@pytest.mark.parametrize("form", [pytest.param("json", marks=pytest.mark.soak), "avro"])
def test_the_latest_rows_follow_migrations(pipeline: Pipeline, form: str) -> None:
    run = pipeline.database.run
    run('CREATE TABLE t (id int PRIMARY KEY, old text, due date, paid int, "zip code" text)')
    run("INSERT INTO t VALUES (1, 'a', '2026-02-01', 1, '0150')")
    pipeline.capture("t", "--format", form)
    before = latest_rows(pipeline)
    before_ms = int(time.time() * 1000) + 1
    assert latest_rows(pipeline, types={"zip code": "string"}) == before

    for migration in (
        "ALTER TABLE t DROP old, ADD note text",
        'ALTER TABLE t ADD "größe" int NOT NULL DEFAULT 7; ALTER TABLE t RENAME note TO remark',
        "ALTER TABLE t ALTER due TYPE timestamp, ALTER paid TYPE boolean USING paid <> 0",
    ):
        run(migration)
        pipeline.capture("t", "--format", form)
        rows = latest_rows(pipeline)
        assert rows.column_names == pipeline.database.value(
            "SELECT array_agg(attname::text ORDER BY attnum) FROM pg_attribute "
            "WHERE attrelid = 't'::regclass AND attnum > 0 AND NOT attisdropped"
        )
        assert [tuple(row.values()) for row in rows.to_pylist()] == run("TABLE t")
    assert latest_rows(pipeline, until=before_ms) == before


@long
def test_an_event_may_be_newer_than_the_definition(pipeline: Pipeline, admin: Admin) -> None:
    pipeline.database.run("CREATE TABLE t (id int PRIMARY KEY)")
    pipeline.capture("t")
    admin.produce(pipeline.topic("t"), [change("c", 1, n=2, big="a")])
    assert latest_rows(pipeline).to_pylist() == [{"id": 1, "n": 2, "big": "a"}]


@long
@pytest.mark.parametrize(
    ("changes", "warning"),
    [
        ({"difference": "no column", "has_right_values": True}, "differs from the table public.t"),
        ({"status": "removed", "final_offsets": {0: 99}}, "later changes are missing"),
        ({"version": 99}, "needs a newer raftlog"),
    ],
)
def test_a_topic_that_is_not_its_table_causes_a_warning(
    pipeline: Pipeline, admin: Admin, changes: dict[str, Any], warning: str
) -> None:
    pipeline.database.run("CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1)")
    pipeline.capture("t")
    assert "warning" not in query(pipeline, "count(*)")
    publish(pipeline, admin, **changes)
    assert warning in query(pipeline, "count(*)")
    assert warning in query(pipeline, "id", "--latest-rows", pipeline.topic("t"))
    for latest in (False, "rows"):
        with pytest.warns(RuntimeWarning, match=warning):
            raftlog.read(pipeline.topic("t"), latest=latest, bootstrap_servers=pipeline.servers)


def test_latest_rows_that_are_wrong_are_refused(pipeline: Pipeline, admin: Admin) -> None:
    pipeline.database.run("CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1)")
    pipeline.capture("t")
    whole = {"snapshot": pipeline.definition("t").snapshot, "status": "followed", "difference": ""}
    count = "sql", "select count(*) n from t", "--latest-rows", pipeline.topic("t")
    for changes, reason in (
        ({"snapshot": Snapshot(9)}, "try again when the capture"),
        ({"snapshot": Snapshot(9, end_offsets={0: 99})}, "is not complete"),
        ({"snapshot": Snapshot(9), "status": "dropped"}, "is not complete"),
        ({"difference": "rows were rewritten"}, "rows were rewritten"),
        ({"status": "dropped"}, "public.t was dropped"),
        ({"status": "renamed", "renamed_to": "public.u"}, "public.t is now public.u"),
    ):
        publish(pipeline, admin, **whole | changes)
        assert reason in pipeline.command(*count, status=1)
        assert reason in pipeline.command(*count[:2], "--latest", count[-1], status=1)
        assert reason in pipeline.command(*count, "--accept-loss")
        with pytest.raises(raftlog.ClientError, match=f"{reason}.*`until`"):
            latest_rows(pipeline)
        with pytest.warns(RuntimeWarning, match="public.t"):
            rows = raftlog.read(
                pipeline.topic("t"),
                latest="rows",
                until=datetime.now(UTC),
                bootstrap_servers=pipeline.servers,
            )
        assert rows.read_all()["id"].to_pylist() == [1]
        assert reason in query(pipeline, "count(*)")  # The events can be read.
    publish(pipeline, admin, **whole)
    assert pipeline.command(*count, "--format=csv").split() == ['"n"', "1"]


@long
def test_a_view_differs_while_its_topic_does(pipeline: Pipeline, admin: Admin) -> None:
    pipeline.database.run("CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1)")
    pipeline.capture("t")
    publish(pipeline, admin, difference="rows were rewritten")
    topic = pipeline.topic("t")
    options = "--latest-rows", topic, "--into", f"{pipeline.database.name}_n", "--until-end"
    text = f'select count(*) n from "{topic}"'
    assert "rewritten" in run_here("sql", text, *options, "-b", pipeline.servers, status=1)[1]


@long
def test_the_decimals_of_events_can_be_cast_or_declared(pipeline: Pipeline) -> None:
    pipeline.database.run("CREATE TABLE t (id int PRIMARY KEY, total numeric(8,2))")
    pipeline.database.run("INSERT INTO t VALUES (1, 0.10), (2, 0.20)")
    pipeline.capture("t")
    assert "VARCHAR" in query(pipeline, "typeof(after.total)")
    assert "0.30" in query(pipeline, "sum(after.total::decimal(8,2))")
    assert "0.30" in query(pipeline, "sum(after.total)", "--types", "after.total=decimal(8,2)")


@long
@pytest.mark.parametrize(
    ("table", "migration"),
    [
        ("t (id int PRIMARY KEY)", "ALTER id TYPE bigint USING id + 1000"),
        ("t (id int NOT NULL); ALTER TABLE t REPLICA IDENTITY FULL", "ADD PRIMARY KEY (id)"),
    ],
)
def test_the_latest_rows_have_no_keys_from_before_the_snapshot(
    pipeline: Pipeline, table: str, migration: str
) -> None:
    run = pipeline.database.run
    run(f"CREATE TABLE {table}; INSERT INTO t VALUES (1), (2)")
    pipeline.capture("t")
    run(f"ALTER TABLE t {migration}")
    pipeline.capture("t")
    assert latest_rows(pipeline).to_pylist() == [{"id": id_} for (id_,) in run("TABLE t")]
