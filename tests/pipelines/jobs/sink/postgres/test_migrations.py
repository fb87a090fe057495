"""After any migration, each kind of copy has the columns, types and rows of its source."""

from __future__ import annotations

import itertools
import random
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psycopg
import pyarrow as pa
import pytest
from psycopg.rows import dict_row

import raftlog
from raftlog.pipelines.jobs.capture import rereads
from raftlog.pipelines.jobs.runtime import retries
from tests.pipelines.jobs.capture.captures import Pipeline, read_messages
from tests.pipelines.tables.lakes import FORMATS, Lake
from tests.seeds import seeds, sized
from tests.waiting import eventually

# For each type: a value that depends on a number N, and the type in a lake.
TYPES = {
    "integer": ("N", pa.int64()),
    "bigint": ("N * 10000000000", pa.int64()),
    "boolean": ("N % 2 = 0", pa.bool_()),
    "text": ("'t' || N", pa.string()),
    "character varying(9)": ("'v' || N", pa.string()),
    "double precision": ("N / 7::float8", pa.float64()),
    "numeric(10,2)": ("N / 4.0", pa.decimal128(38, 2)),
    "date": ("date '2026-01-01' + N::int", pa.date32()),
    "timestamp with time zone": ("to_timestamp(N * 1000)", pa.timestamp("us", "UTC")),
}
NAMES = ["a", "b", "c", "zip code", "größe", "Total"]
ROUND_COUNT = sized(ci=4, soak=7)
COMPACTED = ("segment.ms=1", "min.cleanable.dirty.ratio=0", "min.compaction.lag.ms=0")
long = pytest.mark.long


def value_of(kind: str, number: str) -> str:
    return f"({TYPES[kind][0].replace('N', f'({number})')})::{kind}"


class Copies:
    """Copies of the table `t` in Delta, Iceberg and another schema of its database."""

    def __init__(self, pipeline: Pipeline, directory: Path, schema: str = "copy") -> None:
        self._pipeline = pipeline
        self._database = pipeline.database
        self._schema = schema
        self._lakes = [Lake(form, directory / schema / form) for form in FORMATS]
        self._database.run(f"CREATE SCHEMA {schema}")

    def follow(self) -> None:
        table = ("--postgres", self._database.url, "--table", f"{self._schema}.t")
        for where in (table, *(lake.option for lake in self._lakes)):
            notes = self._pipeline.command(
                "sink", self._pipeline.topic("t"), *where, "--upsert", "--until-end"
            )
            assert "bad record" not in notes

    def check(self) -> None:
        types = columns_of(self._pipeline, "public.t")
        rows = self._rows_of("public.t")
        assert columns_of(self._pipeline, f"{self._schema}.t") == types
        assert self._rows_of(f"{self._schema}.t") == rows
        for lake in self._lakes:
            found = lake.read().sort_by("id")
            found = found.select([name for name in found.column_names if name[0] != "_"])
            plain = {pa.large_string(): pa.string(), pa.string_view(): pa.string()}
            assert {each.name: plain.get(each.type, each.type) for each in found.schema} == {
                name: TYPES[kind][1] for name, kind in types.items()
            }
            assert found.to_pylist() == rows

    def _rows_of(self, table: str) -> list[dict[str, Any]]:
        listed = ", ".join(f'"{name}"' for name in columns_of(self._pipeline, table))
        with self._database.server.connect(self._database.name) as connection:
            cursor = connection.cursor(row_factory=dict_row)
            return cursor.execute(f"SELECT {listed} FROM {table} ORDER BY id").fetchall()


def columns_of(pipeline: Pipeline, table: str) -> dict[str, str]:
    return dict(
        pipeline.database.run(
            "SELECT attname::text, format_type(atttypid, atttypmod) FROM pg_attribute "
            f"WHERE attrelid = '{table}'::regclass AND attnum > 0 AND NOT attisdropped "
            "AND attname !~ '^_'"
        )
    )


def random_migration(chance: random.Random, columns: list[str]) -> str:
    kind = chance.choice(list(TYPES))
    choices = [
        f'DROP TABLE t; CREATE TABLE t (id integer PRIMARY KEY, "{chance.choice(NAMES)}" {kind})',
        "TRUNCATE t",
        f"ALTER TABLE t ALTER id TYPE {chance.choice(['integer', 'bigint'])}",
    ]
    free = [name for name in NAMES if name not in columns]
    new = chance.choice(free) if free else None
    if new:
        add = f'ALTER TABLE t ADD "{new}" {kind}'
        choices += [add, f"{add} DEFAULT {value_of(kind, '3')}"] * 2
    if columns:
        old = chance.choice(columns)
        retype = f"TYPE {kind} USING {value_of(kind, 'id + 1')}"
        choices += [f'ALTER TABLE t ALTER "{old}" DROP DEFAULT, ALTER "{old}" {retype}'] * 3
        choices += [
            f'ALTER TABLE t DROP "{old}"',
            f'ALTER TABLE t DROP "{old}", ADD "{old}" {kind}',
        ]
        choices += [f'ALTER TABLE t RENAME "{old}" TO "{new}"'] * 3 if new else []
    return chance.choice(choices)


def random_writes(chance: random.Random, types: dict[str, str], ids: Iterator[int]) -> list[str]:
    first = next(ids)
    values = ", ".join("n" if name == "id" else value_of(kind, "n") for name, kind in types.items())
    listed = ", ".join(f'"{name}"' for name in types)
    statements = [
        f"INSERT INTO t ({listed}) SELECT {values} FROM generate_series({first}, {first + 4}) n",
        f"DELETE FROM t WHERE id % 7 = {chance.randrange(7)}",
        *(
            f'UPDATE t SET "{name}" = {value_of(kind, f"id + {first}")} WHERE id % 3 = 0'
            for name, kind in types.items()
            if name != "id"
        ),
    ]
    return [each for each in statements if chance.random() < 0.6]


@pytest.mark.parametrize("seed", seeds(12, short=0, long=1))
def test_random_migrations(pipeline: Pipeline, tmp_path: Path, seed: int) -> None:
    chance = random.Random(seed)
    database = pipeline.database
    ids = itertools.count(0, 5)
    options = ["--partitions", str(1 + seed % 3)]
    options += [f"--topic-config={each}" for each in COMPACTED]
    options += ["--format", "avro", "--registry", "local"] if seed % 2 else []
    database.run("CREATE TABLE t (id integer PRIMARY KEY, a text)")
    copies = Copies(pipeline, tmp_path)
    pipeline.capture("t", *options)
    copies.follow()
    copies.check()

    for number in range(ROUND_COUNT):
        database.run(f"CREATE VIEW copy.v{number} AS TABLE copy.t")
        for _ in range(chance.randint(1, 4)):
            types = columns_of(pipeline, "public.t")
            statements = random_writes(chance, types, ids)
            statements.append(random_migration(chance, [name for name in types if name != "id"]))
            print(*statements, sep=";\n")
            database.run(*statements)
            if chance.random() < 0.3:
                pipeline.capture("t", *options)
        database.run("SELECT", *random_writes(chance, columns_of(pipeline, "public.t"), ids))
        pipeline.capture("t", *options)
        copies.follow()
        copies.check()
        assert database.value("SELECT count(*) FROM copy.v0") == database.value(
            "SELECT count(*) FROM t"
        )

    def records() -> set[tuple[int, int]]:
        messages = read_messages(pipeline.servers, pipeline.topic("t"))
        return {(message.partition(), message.offset()) for message in messages}

    def update_all_rows() -> None:
        database.run("INSERT INTO t (id) VALUES (0) ON CONFLICT DO NOTHING", "UPDATE t SET id = id")
        pipeline.capture("t", *options)

    earlier = records()
    update_all_rows()
    replaced = records() - earlier
    update_all_rows()
    update_all_rows()  # Compaction leaves out the active segment.
    eventually(lambda: replaced.isdisjoint(records()), "compaction")
    late = Copies(pipeline, tmp_path, "late")
    late.follow()
    late.check()


@long
def test_copies_have_the_names_of_an_empty_table_and_then_its_new_types(
    pipeline: Pipeline, tmp_path: Path
) -> None:
    copies = Copies(pipeline, tmp_path)
    for statement in (
        'CREATE TABLE t (id integer PRIMARY KEY, "zip code" float8, "größe" date)',
        # No decimal type holds this remainder.
        "INSERT INTO t VALUES (1, 0.1::float8 + 0.2::float8 - 0.3::float8, '2026-02-01')",
        'ALTER TABLE t ALTER "zip code" TYPE numeric(10,2), ALTER "größe" TYPE timestamptz',
    ):
        pipeline.database.run(statement)
        pipeline.capture("t", "--format", "avro", "--registry", "local")
        copies.follow()
        copies.check()


@pytest.mark.parametrize(("form", "has_begun"), [("json", True), ("avro", False)])
def test_copies_of_a_large_table_follow_what_changes_no_value(
    pipeline: Pipeline, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, form: str, has_begun: bool
) -> None:
    monkeypatch.setattr(rereads, "TABLE_BYTES_MAX", -1)
    monkeypatch.setenv("KAFKA_BOOTSTRAP_SERVERS", pipeline.servers)
    database = pipeline.database
    options = ("--format", "avro", "--registry", "local") if form == "avro" else ()
    database.run(
        'CREATE TABLE t (id int PRIMARY KEY, a varchar(9), pad text, "größe" text, n numeric(5,2))',
        'ALTER TABLE t ALTER pad SET STORAGE EXTERNAL, ALTER "größe" SET STORAGE EXTERNAL',
        "INSERT INTO t SELECT n, 'a', repeat('p', 5000), repeat('g', 5000), n "
        "FROM generate_series(1, 2) n",
    )
    copies = Copies(pipeline, tmp_path)
    pipeline.capture("t", *options)
    if has_begun:
        copies.follow()
    snapshot = pipeline.definition("t").snapshot
    database.run(
        "UPDATE t SET a = 'before' WHERE id = 1",
        "ALTER TABLE t ALTER a TYPE text, DROP pad, ALTER n TYPE numeric(10,2), ADD c text",
        'ALTER TABLE t RENAME "größe" TO b',
        "INSERT INTO t VALUES (3, 'longer than nine', 'b', 12345, 'c')",
    )
    pipeline.capture("t", *options)
    assert pipeline.definition("t").snapshot == snapshot
    copies.follow()
    copies.check()
    latest = raftlog.read(pipeline.topic("t"), latest="rows").read_all().sort_by("id").to_pylist()
    rows = [tuple(value for name, value in row.items() if name[0] != "_") for row in latest]
    assert rows == database.run("TABLE t ORDER BY id")

    # Earlier events have other values under this name.
    database.run("ALTER TABLE t ADD pad text")
    assert "has taken the name pad" in pipeline.capture("t", *options)


def test_writes_during_migrations_leave_no_large_table_differing(
    pipeline: Pipeline, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rereads, "TABLE_BYTES_MAX", -1)
    database = pipeline.database
    changes = {
        "a": "ADD c text",
        "b": "DROP b",
        "c": "ALTER b TYPE text",
        "d": "DROP b, ADD c text",
    }
    for table in changes:
        database.run(f"CREATE TABLE {table} (id int PRIMARY KEY, b varchar(9))")
    pipeline.capture("public.*")
    with psycopg.connect(database.url) as migration:
        migration.execute("SELECT txid_current()")  # Its id is lower than those of the writes.
        for table, change in changes.items():
            database.run(f"INSERT INTO {table} VALUES (1, 'b')")
            migration.execute(f"ALTER TABLE {table} {change}; INSERT INTO {table} VALUES (2)")
    pipeline.capture("public.*")
    assert [pipeline.ops(table) for table in changes] == ["cc", "cc", "cc", "ccrr"]
    assert not any(pipeline.definition(table).difference for table in changes)


def test_copies_with_a_foreign_key_catch_up(pipeline: Pipeline) -> None:
    database = pipeline.database
    tables = (
        "CREATE TABLE {0}.parent (id int PRIMARY KEY); "
        "CREATE TABLE {0}.child (id int PRIMARY KEY, p int REFERENCES {0}.parent)"
    )
    database.run("CREATE SCHEMA copy", tables.format("public"), tables.format("copy"))
    load = "INSERT INTO parent VALUES (1), ({0}); INSERT INTO child VALUES (1, 1)"
    move = (
        "INSERT INTO parent VALUES ({0}); UPDATE child SET p = {0}; "
        "DELETE FROM parent WHERE id < {0}"
    )

    def sink(table: str, status: int = 0) -> None:
        target = ("--postgres", database.url, "--table", f"copy.{table}", "--upsert", "--until-end")
        with pytest.MonkeyPatch.context() as patch:
            if status:
                patch.setattr(retries, "RETRY_S_MAX", -1)
            pipeline.command("sink", pipeline.topic(table), *target, status=status)

    for statements, must_wait in [
        ([load.format(2)], False),
        (["TRUNCATE parent, child", load.format(3)], True),
        (["DELETE FROM child; DELETE FROM parent", load.format(2)], True),
        ([move.format(4), move.format(5)], True),
        (["ALTER TABLE parent ADD n int DEFAULT 0", move.format(6)], True),
    ]:
        database.run(*statements)
        pipeline.capture("public.*")
        sink("parent", status=int(must_wait))
        sink("child")
        if must_wait:
            sink("parent")
        for query in ("SELECT id FROM {}.parent ORDER BY 1", "SELECT p FROM {}.child"):
            assert database.run(query.format("copy")) == database.run(query.format("public"))


def test_another_spelling_needs_a_snapshot_even_without_a_rewrite(pipeline: Pipeline) -> None:
    database = pipeline.database
    database.run("CREATE TABLE t (id int PRIMARY KEY, at timestamp); INSERT INTO t VALUES (1)")
    pipeline.capture("t")
    database.run("SET TimeZone = 'UTC'", "ALTER TABLE t ALTER at TYPE timestamptz")
    pipeline.capture("t")
    assert pipeline.ops("t") == "rr"


def test_a_copy_follows_a_rename_with_its_views(pipeline: Pipeline) -> None:
    database = pipeline.database
    sink = ("sink", pipeline.topic("t"), "--postgres", database.url, "--table", "copy")
    database.run("CREATE TABLE t (id int PRIMARY KEY, a int)", "INSERT INTO t VALUES (1, 1)")
    pipeline.capture("t")
    pipeline.command(*sink, "--upsert", "--until-end")
    database.run(
        "CREATE VIEW report AS SELECT a FROM copy",
        "ALTER TABLE t RENAME a TO paid",
        "ALTER TABLE t ALTER paid TYPE boolean USING paid <> 0",
    )
    pipeline.capture("t")
    assert "a is renamed to paid" in pipeline.command(*sink, "--upsert", "--until-end")
    assert database.run("SELECT paid FROM copy") == database.run("TABLE report") == [(True,)]


@long
def test_a_dumped_copy_allows_null_when_its_source_does(pipeline: Pipeline) -> None:
    database = pipeline.database
    sink = ("sink", pipeline.topic("t"), "--postgres", database.url, "--table", "copy")
    database.run("CREATE TABLE t (id int PRIMARY KEY, a int NOT NULL, b int NOT NULL)")
    database.run("CREATE TABLE copy (LIKE t INCLUDING ALL)", "INSERT INTO t VALUES (1, 1, 1)")
    for statement in (
        "SELECT",
        "ALTER TABLE t ALTER a DROP NOT NULL, DROP b; UPDATE t SET a = NULL",
    ):
        database.run(statement)
        pipeline.capture("t")
        pipeline.command(*sink, "--upsert", "--until-end")
    assert database.run("SELECT id, a FROM copy") == [(1, None)]


@long
def test_the_copy_of_a_renamed_table_stays_beside_the_new_one(
    pipeline: Pipeline, tmp_path: Path
) -> None:
    sink = ("sink", pipeline.topic("public.*"), "--delta", str(tmp_path), "--upsert", "--until-end")
    pipeline.database.run("CREATE TABLE t (id int PRIMARY KEY)", "INSERT INTO t VALUES (1)")
    for statement in ("SELECT", "ALTER TABLE t RENAME TO u", "INSERT INTO u VALUES (2)"):
        pipeline.database.run(statement)
        pipeline.capture("public.*")
        notes = pipeline.command(*sink)
    assert "is now public.u" in notes
    assert [Lake("delta", tmp_path / name).column("id") for name in "tu"] == [[1], [1, 2]]


@long
def test_a_view_gets_no_other_column_of_a_table_that_is_created_again(pipeline: Pipeline) -> None:
    database = pipeline.database
    sink = ("sink", pipeline.topic("t"), "--postgres", database.url, "--table", "copy")
    for name in ("email", "salary"):
        database.run(
            f"DROP TABLE IF EXISTS t; CREATE TABLE t (id int PRIMARY KEY, {name} text)",
            f"INSERT INTO t VALUES (1, '{name}')",
        )
        pipeline.capture("t")
        pipeline.command(*sink, "--upsert", "--until-end")
        if name == "email":
            database.run("CREATE VIEW emails AS SELECT email FROM copy")
    assert database.value("SELECT email FROM emails") is None
    assert database.value("SELECT salary FROM copy") == "salary"


@long
def test_an_excluded_column_leaves_the_copy_at_once(pipeline: Pipeline, tmp_path: Path) -> None:
    lake = Lake("delta", tmp_path / "t")
    pipeline.database.run("CREATE TABLE t (id int PRIMARY KEY, secret text)")
    for number, options in enumerate([(), (), ("--exclude-column", "t.secret")]):
        pipeline.database.run(f"INSERT INTO t VALUES ({number}, 'x')")
        pipeline.capture("t", *options)
        pipeline.command("sink", pipeline.topic("t"), *lake.option, "--upsert", "--until-end")
    assert "secret" not in lake.read().column_names


@long
def test_a_sink_refuses_the_captured_table_itself(pipeline: Pipeline) -> None:
    database = pipeline.database
    database.run("CREATE TABLE t (id int PRIMARY KEY)")
    pipeline.capture("t")
    sink = ("sink", pipeline.topic("public.*"), "--postgres", database.url, "--upsert")
    assert "another database" in pipeline.command(*sink, "--until-end", status=1)
    assert database.run("INSERT INTO t VALUES (1) RETURNING *") == [(1,)]
