"""From a table through `raftlog capture` and `raftlog sink` to other tables."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

import raftlog
from raftlog.testing import Cluster
from tests.in_process import run_here
from tests.pipelines.jobs.capture.databases import Database
from tests.pipelines.tables.envelopes import UNCHANGED
from tests.pipelines.tables.lakes import FORMATS, Lake

EVERY_TYPE = (Path(__file__).parents[2] / "capture/every_type.sql").read_text(encoding="utf-8")
# Their odd values are more than Delta and Iceberg can hold.
AS_TEXT = "a_numeric a_decimal a_date a_timestamp a_timestamptz ints texts decimals times"
LARGE = "(SELECT string_agg(md5(n::text), '') FROM generate_series(1, 1000) n)"


@pytest.fixture
def copy(
    database: Database, cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Database]:
    monkeypatch.setenv("KAFKA_BOOTSTRAP_SERVERS", cluster.bootstrap_servers)
    database.server.create_database(f"{database.name}_copy")
    yield (created := Database(database.server, f"{database.name}_copy"))
    created.drop()


def texts(database: Database, table: str, columns: list[str]) -> list[dict[str, str]]:
    """Return the values as PostgreSQL prints them. A cast to text would differ for some types."""
    listed = ", ".join(f"format('%L', {name})" for name in columns)
    rows = database.run(f"SELECT {listed} FROM {table} ORDER BY id")
    return [dict(zip(columns, row, strict=True)) for row in rows]


@pytest.mark.parametrize("form", ["json", pytest.param("avro", marks=pytest.mark.long)])
def test_every_type_arrives_with_its_exact_value(
    database: Database, copy: Database, form: str, tmp_path: Path
) -> None:
    database.run(
        EVERY_TYPE,
        f"""INSERT INTO every_type (id, a_text, a_bytea, ints, texts, doubles) SELECT 7, {LARGE},
        {LARGE}::bytea, array_agg(hashint4(n)), array_agg(md5(n::text)), array_agg(sqrt(n))
        FROM generate_series(1, 3000) n""",
    )
    topic = f"{database.name}.public.every_type"
    columns = database.value(
        "SELECT array_agg(attname::text) FROM pg_attribute "
        "WHERE attrelid = 'every_type'::regclass AND attnum > 0"
    )
    lakes = [Lake(each, tmp_path / each) for each in FORMATS]
    types = [f"{name}=string" for name in AS_TEXT.split()]
    for statement in (
        "SELECT 1",
        "UPDATE every_type SET a_bool = false; DELETE FROM every_type WHERE id = 2",
    ):
        database.run(statement)
        options = ("--format", form, "--partitions", "2", "--until-end")
        run_here("capture", database.url, "every_type", *options)
        assert not run_here("sink", topic, "--postgres", copy.url, "--upsert", "--until-end")[1]
        assert texts(copy, "every_type", columns) == texts(database, "every_type", columns)

        latest = raftlog.read(topic, latest="rows", types=types).read_all().sort_by("id")
        assert latest["a_text"].to_pylist() == [
            text for (text,) in database.run("SELECT a_text FROM every_type ORDER BY id")
        ]
        for lake in lakes:
            assert not lake.notes(topic, "--upsert", "--types", ",".join(types))
            rows = lake.read().sort_by("id").select(columns)
            # NaN is equal only as text.
            assert str(rows.to_pylist()) == str(latest.select(columns).to_pylist())


@pytest.mark.long
def test_an_avro_field_stays_with_its_column(database: Database, copy: Database) -> None:
    topic = f"{database.name}.public.t"
    for statement in (
        'CREATE TABLE t (id int PRIMARY KEY, "n$" int, "n#" int); INSERT INTO t VALUES (1, 0, 7)',
        'ALTER TABLE t DROP "n$"; INSERT INTO t VALUES (2, 8)',
    ):
        database.run(statement)
        run_here("capture", database.url, "t", "--format", "avro", "--until-end")
    run_here("sink", topic, "--postgres", copy.url, "--upsert", "--until-end")
    assert copy.run('SELECT "n#" FROM t ORDER BY id') == [(7,), (8,)]


@pytest.mark.long
@pytest.mark.parametrize("form", ["json", pytest.param("avro", marks=pytest.mark.soak)])
def test_a_value_that_equals_the_placeholder(database: Database, copy: Database, form: str) -> None:
    topic = f"{database.name}.public.t"
    columns = ["id", "note", "data", "tags", "doc", "body"]
    text = f"'{UNCHANGED}'"
    for statement in (
        "CREATE TABLE t "
        "(id int PRIMARY KEY, note text, data bytea, tags text[], doc json, body text);"
        f"INSERT INTO t SELECT n, 'a', 'a', '{{}}', '1', {LARGE} FROM generate_series(1, 4) n",
        f"""INSERT INTO t VALUES (5, {text}), (6, 'a');
        UPDATE t SET data = {text}, doc = '{{"{UNCHANGED}":"{UNCHANGED}"}}' WHERE id = 6;
        UPDATE t SET note = {text} WHERE id = 1;
        UPDATE t SET note = {text}, id = 7 WHERE id = 2;
        UPDATE t SET note = {text} WHERE id = 3; UPDATE t SET tags = ARRAY[{text}] WHERE id = 3;
        UPDATE t SET body = {text} WHERE id = 4""",
    ):
        database.run(statement)
        run_here("capture", database.url, "t", "--format", form, "--until-end")
        run_here("sink", topic, "--postgres", copy.url, "--upsert", "--until-end")
    assert texts(copy, "t", columns) == texts(database, "t", columns)
    latest = raftlog.read(topic, latest="rows").read_all().sort_by("id")
    assert latest["note"].to_pylist() == [
        each for (each,) in copy.run("SELECT note FROM t ORDER BY id")
    ]

    # The first update of row 3 has both a real placeholder and a value that looks like one.
    run_here("sink", topic, "--postgres", copy.url, "--table", "log", "--until-end")
    assert copy.run("SELECT note, _unavailable FROM log WHERE id = 3 ORDER BY _offset")[1:] == [
        (UNCHANGED, ["body"]),
        (UNCHANGED, None),
    ]
