"""No value costs its row. PostgreSQL judges whether a copy has the values of its source."""

from __future__ import annotations

import warnings
from collections.abc import Iterator
from pathlib import Path
from random import Random
from typing import Any

import msgspec
import pyarrow as pa
import pytest

import raftlog
from raftlog.clients.records.captured.values import CONVERTERS
from raftlog.pipelines.jobs.sink.postgres.text import texts_of
from raftlog.pipelines.tables.changes.parsing import ANY_JSON
from raftlog.testing import Cluster
from tests.in_process import run_here
from tests.pipelines.jobs.capture.databases import Database
from tests.pipelines.tables.lakes import FORMATS, Lake
from tests.seeds import seeds

from .random_values import DECLARATIONS, KINDS, SCALARS, quoted

COLUMNS = {f"c{number}": kind for number, kind in enumerate(KINDS)}
ROW_COUNT = 20
# A conversion may fail for only one value in a hundred. Arrays are slow, and convert their items
# in the same way, so most rows have only scalars.
SCALAR_ROW_COUNT = 600


@pytest.fixture(autouse=True)
def _default_cluster(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KAFKA_BOOTSTRAP_SERVERS", cluster.bootstrap_servers)


def literal(value: Any, type_name: str) -> str | None:
    """Return a value of Arrow as text that PostgreSQL reads."""
    if isinstance(value, list):
        items = (literal(each, type_name) for each in value)
        delimiter = ";" if type_name == "box[]" else ","
        return f"{{{delimiter.join('NULL' if each is None else quoted(each) for each in items)}}}"
    if isinstance(value, bytes):
        return f"\\x{value.hex()}"
    return None if value is None else str(value)


def insert(database: Database, table: str, rows: list[list[Any]]) -> None:
    with (
        database.server.connect(database.name) as connection,
        connection.cursor().copy(f"COPY {table} FROM STDIN") as copy,
    ):
        for row in rows:
            copy.write_row(row)


def random_rows(rng: Random, ids: range) -> list[list[Any]]:
    rows = []
    for id in ids:
        kinds = KINDS if id < 2 * ROW_COUNT else SCALARS
        values = [None if rng.random() < 0.1 else kind.make(rng) for kind in kinds]
        rows.append([id, *values, *[None] * (len(KINDS) - len(kinds))])
    return rows


def wrong_cells(database: Database, copy: str, *, holds_all: bool) -> Iterator[tuple[Any, ...]]:
    """Yield cells that differ but are not in `_unavailable`, or that are there needlessly."""
    ids = "SELECT id FROM {} ORDER BY id"
    assert database.run(ids.format(copy)) == database.run(ids.format("t"))
    with database.server.connect(database.name) as connection:
        connection.execute("SET TimeZone = 'UTC'")
        for name, kind in COLUMNS.items():
            is_beyond = "false" if holds_all else kind.is_beyond.format(f"t.{name}")
            is_equal = f"format('%L', t.{name}) = format('%L', c.{name})"
            if not holds_all and kind.type.startswith(("numeric", "ratio")):  # 1.0 equals 1.00.
                is_equal = f"t.{name} IS NOT DISTINCT FROM c.{name}"
            is_named = f"coalesce('{name}' = ANY(_unavailable), false)"
            yield from connection.execute(
                f"SELECT '{copy}', $${kind.type}$$, t.{name}::text, c.{name}::text "
                f"FROM t JOIN {copy} c USING (id) WHERE NOT CASE WHEN {is_beyond} "
                f"THEN {is_named} AND num_nulls(c.{name}) = 1 "
                f"ELSE {is_equal} AND NOT {is_named} END LIMIT 1"
            )


def wrong_in_arrow(database: Database, name: str, rows: pa.Table) -> list[tuple[Any, ...]]:
    # Plain numerics stand in for the others, which would round a wrong value to the right one.
    types = {
        column: "numeric" + "[]" * kind.type.endswith("[]")
        if kind.type.startswith("numeric")
        else kind.type
        for column, kind in COLUMNS.items()
    }
    types = {"id": "int", **types, "_unavailable": "text[]"}
    listed = ", ".join(f"{column} {type_name}" for column, type_name in types.items())
    database.run(f"DROP TABLE IF EXISTS {name}", f"CREATE TABLE {name} ({listed})")
    texts = [[literal(row[each], types[each]) for each in types] for row in rows.to_pylist()]
    insert(database, name, texts)
    return list(wrong_cells(database, name, holds_all=False))


def latest_rows(topic: str, **options: Any) -> tuple[pa.Table, str]:
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        rows = raftlog.read(topic, latest="rows", **options).read_all().sort_by("id")
    return rows, "\n".join(str(each.message) for each in caught)


@pytest.mark.parametrize("seed", seeds(10, short=0, long=1))
@pytest.mark.parametrize("form", [pytest.param("json", marks=pytest.mark.soak), "avro"])
def test_each_value_arrives_or_is_named(
    database: Database, form: str, seed: int, tmp_path: Path
) -> None:
    rng = Random(seed)
    listed = ", ".join(f"{name} {kind.type}" for name, kind in COLUMNS.items())
    database.run(f"ALTER DATABASE {database.name} SET TimeZone = 'UTC'", DECLARATIONS)
    database.run(f"CREATE TABLE t (id int PRIMARY KEY, {listed})")
    topic = f"{database.name}.public.t"
    lakes = [Lake(each, tmp_path / each) for each in FORMATS]
    # The first row comes by a snapshot and decides little, so later values meet existing columns.
    for ids in (range(1), range(1, ROW_COUNT), range(ROW_COUNT // 2, SCALAR_ROW_COUNT)):
        database.run(f"DELETE FROM t WHERE id >= {ids.start}")
        insert(database, "t", random_rows(rng, ids))
        run_here("capture", database.url, "t", "--format", form, "--until-end")

        where = ("--postgres", database.url, "--table", "copy")
        assert not run_here("sink", topic, *where, "--upsert", "--until-end")[1]
        assert list(wrong_cells(database, "copy", holds_all=True)) == []
        rows, _ = latest_rows(topic)
        assert wrong_in_arrow(database, "latest", rows) == []
        differs = rows["_unavailable"].null_count < len(rows)
        for lake in lakes:
            lake.refusal(topic, "--upsert", status=int(differs))
            assert wrong_in_arrow(database, lake.form, lake.read()) == []


@pytest.mark.parametrize(("kind", "name"), [("float4", "real"), ("float8", "double precision")])
def test_a_float_column_takes_each_round_number_that_it_prints(
    database: Database, kind: str, name: str
) -> None:
    printed = database.run(
        f"SELECT (n * base ^ power)::{kind}::text FROM generate_series(1, 200) n, "
        "generate_series(0, 35) power, unnest('{8, 10}'::numeric[]) base"
    )
    event = msgspec.json.encode([CONVERTERS[kind](text) for (text,) in printed])
    texts = texts_of(ANY_JSON.decode(event), name, name).to_pylist()
    assert list(map(float, texts)) == [float(text) for (text,) in printed]
