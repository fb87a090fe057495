"""Values are written exactly, or refused with the name of their column.

The tests use values that pandas, Polars, DuckDB, Parquet or Protobuf would change.
"""

from __future__ import annotations

import json
import shlex
from collections.abc import Callable
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

import duckdb
import numpy
import pandas
import polars
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import raftlog
from raftlog import Admin, ClientError, InvalidArgument, Record
from raftlog.pipelines.tables.files import read_parquet
from tests.pipelines.tables.test_commands import run
from tests.pipelines.tables.test_read import avro_file, read, records_of, write

pytestmark = pytest.mark.filterwarnings("error::RuntimeWarning")
TopicWith = Callable[..., str]


def rows_of(frame: Any) -> list[Any]:
    return [record.value and json.loads(record.value) for record in records_of(frame)]


def rows_in(path: Path) -> list[Any]:
    with path.open("rb") as file:
        return rows_of(read_parquet(file))


def test_the_times_of_spark_keep_their_year_and_their_digits(tmp_path: Path) -> None:
    def saved(**columns: Any) -> Path:
        pq.write_table(
            pa.table(columns),
            tmp_path / "a.parquet",
            use_deprecated_int96_timestamps=True,
            store_schema=False,
        )
        return tmp_path / "a.parquet"

    far = [datetime(9999, 12, 31), datetime(1, 1, 1)]
    fine = pa.array([1, None], pa.timestamp("ns"))
    assert rows_in(saved(a=far)) == [{"a": "9999-12-31T00:00:00"}, {"a": "0001-01-01T00:00:00"}]
    assert rows_in(saved(a=[{"n": 1, "b": far[:1]}])) == [
        {"a": {"n": 1, "b": ["9999-12-31T00:00:00"]}}
    ]
    maps = pa.array([[("k", far[0])]], pa.map_(pa.string(), pa.timestamp("us")))
    assert rows_in(saved(a=maps)) == [{"a": {"k": "9999-12-31T00:00:00"}}]
    assert rows_in(saved(b=fine)) == [{"b": "1970-01-01T00:00:00.000000001"}, {"b": None}]
    with pytest.raises(InvalidArgument, match=r"column a: .* nanoseconds of b"):
        rows_in(saved(a=far, b=fine))


@pytest.mark.parametrize(
    "objects",
    [
        pytest.param([date(2020, 1, 1), datetime(2020, 1, 1, 12, 30)], id="date-and-datetime"),
        pytest.param([time(1, tzinfo=UTC)], id="time-with-zone"),
        pytest.param(
            [datetime(2020, 1, 1), datetime(2020, 1, 1, tzinfo=UTC)], id="naive-and-aware"
        ),
        pytest.param([{"b": [time(1, tzinfo=UTC)]}], id="nested-time-with-zone"),
        pytest.param([date(2020, 1, 1), 5], id="date-and-int"),
        pytest.param([1.5, True], id="float-and-bool"),
        pytest.param([numpy.ma.array([1, -9999], mask=[0, 1])], id="masked-array"),
        pytest.param(["a", b"b"], id="str-and-bytes"),
        pytest.param([Decimal("1.5"), Decimal("Infinity")], id="infinite-decimal"),
    ],
)
def test_objects_that_arrow_would_change_are_refused(objects: list[Any]) -> None:
    column = pandas.Series(objects, dtype=object, name="a")
    for frame in (
        column.to_frame(),
        pandas.DataFrame({"n": 1}, index=pandas.Index(column, dtype=object)),
    ):
        with pytest.raises(InvalidArgument, match="column a: "):
            records_of(frame)


def test_other_objects_are_sent() -> None:
    frame = pandas.DataFrame(
        {
            "u": [UUID(int=1), None],
            "d": [date(2020, 1, 1), pandas.NaT],
            "o": [{"l": [1, 2.5]}, {"l": []}],
        }
    )
    assert rows_of(frame) == [
        {"u": str(UUID(int=1)), "d": "2020-01-01", "o": {"l": [1, 2.5]}},
        {"u": None, "d": None, "o": {"l": []}},
    ]


def test_types_that_arrow_does_not_get_are_refused(tmp_path: Path) -> None:
    database = duckdb.connect()
    relations = [
        database.sql(f"select {value} a")
        for value in ("1::uhugeint", "timetz '10:00:00+02'", "['101'::bit]")
    ]
    for frame in (
        polars.DataFrame([{"a": UUID(int=1)}]),
        pandas.DataFrame({"a": pandas.arrays.SparseArray([1, 0])}),
        *relations,
    ):
        with pytest.raises(InvalidArgument, match=r"column a\b"):
            records_of(frame)
    database.sql("select interval 2 day a").write_parquet(str(tmp_path / "a.parquet"))
    with pytest.raises(InvalidArgument, match=r"column a: .*INTERVAL"):
        rows_in(tmp_path / "a.parquet")


def test_json_and_large_integers_survive_frames(topic_with: TopicWith) -> None:
    rows = [
        {"id": 1234567890123456789, "v": 1, "o": {"m": {}}},
        {"id": 1, "v": "x", "o": {"m": {}}},
        None,
    ]
    table = read(
        topic_with(*(Record(row and json.dumps(row), key="k") for row in rows)), types="v=json"
    )
    for frame in (
        table.to_reader().read_pandas(types_mapper=pandas.ArrowDtype),
        polars.from_arrow(table),
        duckdb.connect().from_arrow(table),
    ):
        assert rows_of(frame) == rows
    for name in ("v", "o"):
        with pytest.raises(InvalidArgument, match=f"column {name}: pandas has made strings"):
            records_of(pandas.DataFrame.from_arrow(table)[[name]])
    frame = pandas.DataFrame.from_arrow(table)[["v", "_tombstone"]]
    assert rows_of(frame[:1].assign(v=[{"parsed": "yes"}])) == [{"v": {"parsed": "yes"}}]
    with pytest.warns(RuntimeWarning, match="column w is sent as strings"):
        records_of(frame.rename(columns={"v": "w"}))


def test_a_whole_float_is_the_key_of_its_integer() -> None:
    assert [
        record.key for record in records_of(pandas.DataFrame({"id": [1, None, 1.5]}), "id")
    ] == [b"1", None, b"1.5"]
    with pytest.raises(InvalidArgument, match=r"column id: .* may be rounded"):
        records_of(pandas.DataFrame({"id": [2**53 + 1, None]}), "id")


def test_a_number_is_the_same_key_beside_any_other() -> None:
    assert [
        record.key
        for record in records_of(
            pandas.DataFrame({"id": pandas.Series([1, None]).astype("category")}), "id"
        )
    ] == [b"1", None]
    decimals = pandas.DataFrame(
        {"id": [Decimal(30), Decimal("1.5"), Decimal("1E-10"), Decimal(0), None]}
    )
    assert [record.key for record in records_of(decimals, "id")] == [
        b"30",
        b"1.5",
        b"0.0000000001",
        b"0",
        None,
    ]


def test_an_infinite_time_becomes_no_date() -> None:
    relation = duckdb.connect().sql("select 'infinity'::date d, '-infinity'::timestamp t")
    assert rows_of(relation) == [{"d": "infinity", "t": "-infinity"}]
    assert rows_of(pandas.DataFrame({"t": [pandas.Timestamp.max]})) == [
        {"t": "2262-04-11T23:47:16.854775807"}
    ]


def test_embeddings_and_a_time_in_a_repeated_hour_are_sent() -> None:
    times = [
        datetime(2024, 1, 1, tzinfo=UTC),
        datetime(2024, 10, 27, 2, 30, tzinfo=ZoneInfo("Europe/Berlin")),
    ]
    frame = pandas.DataFrame(
        {
            "t": pandas.Series(times, dtype=object),
            "e": list(numpy.array([[0.5], [2.0]], numpy.float32)),
        }
    )
    assert rows_of(frame)[1] == {"t": "2024-10-27T00:30:00Z", "e": [2.0]}


def test_null_needs_presence_in_protobuf(topic_with: TopicWith, tmp_path: Path) -> None:
    topic = topic_with()
    schema = tmp_path / "m.proto"
    schema.write_text('syntax = "proto3"; message M { optional int32 a = 1; }')
    write(
        topic,
        pa.table({"a": [None, 1], "_tombstone": [False, True]}),
        registry="local",
        schema=schema,
    )
    schema.write_text(
        'syntax = "proto3"; message M { optional int32 a = 1; double price = 2; '
        "repeated M parts = 3; }"
    )
    for path, columns in (
        ("price", {"price": [1.0, None]}),
        ("parts", {"parts": [None]}),
        ("parts.price", {"parts": [[{"price": None}]]}),
    ):
        with pytest.raises(ClientError, match=f"column {path}: .* no presence"):
            write(topic_with(), pa.table(columns), registry="local", schema=schema)
    write(topic, pa.table({"price": [1.5]}), registry="local", schema=schema)
    assert write(topic, read(topic)) == 3  # Records of the first version have the price 0.
    with pytest.warns(RuntimeWarning, match="no presence"):
        assert (
            write(topic, pa.table({"price": pa.nulls(1, pa.float64()), "_tombstone": [False]})) == 1
        )


def test_durations_go_through_sql_to_parquet_and_back(
    topic_with: TopicWith, tmp_path: Path
) -> None:
    topic = topic_with()
    schema = tmp_path / "m.proto"
    file = tmp_path / "a.parquet"
    schema.write_text(
        'syntax = "proto3"; import "google/protobuf/duration.proto"; '
        "message M { google.protobuf.Duration d = 1; }"
    )
    span = timedelta(days=2, seconds=1.5)
    write(
        topic,
        duckdb.connect().sql("select interval '2 days 1.5 seconds' d"),
        registry="local",
        schema=schema,
    )
    run(
        "sql",
        f"select d, [d, null] l, {{'m': map {{1: d}}}} s, null::interval[] z from {topic}",
        "--output",
        file,
    )
    assert pq.read_table(file).to_pylist() == [
        {"d": span, "l": [span, None], "s": {"m": [(1, span)]}, "z": None}
    ]
    pq.write_table(pq.read_table(file, columns=["d"]), file)
    run("produce", topic, "--file", file)  # It finds the schema itself.
    assert read(topic)["d"].to_pylist() == [span, span]
    assert (
        "column m: an interval with months"
        in run("sql", "select interval 1 month m", "--output", tmp_path / "b.parquet", status=2)[1]
    )


def test_a_failed_write_leaves_duckdb_usable(topic_with: TopicWith, tmp_path: Path) -> None:
    topic = topic_with()
    database = duckdb.connect()
    with pytest.raises(ClientError) as kept:  # Its traceback refers to the stream.
        write(
            topic,
            database.sql("select 'x' a from range(3000000)"),
            registry="local",
            schema=avro_file(tmp_path, a="int"),
        )
    assert database.sql("select 1").fetchall() == [(1,)]
    assert kept.value
    with pytest.raises(ClientError, match="stop"):
        write(topic, database.sql("select error('stop') a"))


def test_a_failed_reader_stays_failed(topic_with: TopicWith, admin: Admin) -> None:
    reader = raftlog.read(topic := topic_with("a", "b"), timeout_s=30)
    admin.delete_records(topic, before_offset=1)
    for _ in range(2):
        with pytest.raises(ClientError, match="deleted before it could be read"):
            reader.read_all()


def test_the_advice_for_a_directory_keeps_its_partition_columns(
    topic_with: TopicWith, tmp_path: Path
) -> None:
    pq.write_to_dataset(
        pa.table({"n": [1], "zip": ["01234"]}), tmp_path / "spark", partition_cols=["zip"]
    )
    advice = run("produce", topic_with(), "--file", tmp_path / "spark", status=2)[1].rpartition(
        "raftlog sql "
    )[2]
    assert json.loads(run("sql", shlex.split(advice)[0], "--json")[0]) == {"n": 1, "zip": "01234"}
