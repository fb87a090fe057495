"""`read(write(frame))` has the values of the frame, and with a derived schema also its types."""

from __future__ import annotations

import io
import json
import math
from collections.abc import Callable
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from pathlib import Path
from random import Random
from typing import Any

import duckdb
import fastavro
import pandas
import polars
import polars.testing
import pyarrow as pa
import pytest

import raftlog
from raftlog import Admin, InvalidArgument, NotFound, Record
from raftlog.pipelines.tables.columns import OF_RECORD
from raftlog.pipelines.tables.frame_schema import derive_schema
from tests.pipelines.tables.random_frames import (
    NAMES,
    SIMPLE_TYPES,
    exact_values,
    random_array,
    random_type,
)
from tests.pipelines.tables.test_commands import rows_of
from tests.pipelines.tables.test_read import fields_of, read, write
from tests.seeds import seeds

pytestmark = pytest.mark.filterwarnings("error::RuntimeWarning")
TopicWith = Callable[..., str]
RELEASED = Path(__file__).parents[2] / "released" / "frame-schema-1" / "row.avsc"


def assert_same(found: pa.Table, frame: pa.Table) -> None:
    assert found.schema.names == frame.schema.names
    for name in frame.schema.names:
        assert (name, found[name].type) == (name, frame[name].type)
        assert exact_values(found[name]) == exact_values(frame[name]), frame[name].type


@pytest.mark.parametrize("seed", seeds(40, short=1, long=1))
def test_a_derived_schema_keeps_all_types_of_arrow(seed: int, topic_with: TopicWith) -> None:
    rng = Random(seed)
    topic = topic_with()
    kinds = [*SIMPLE_TYPES, *(random_type(rng) for _ in range(40))]
    rng.shuffle(kinds)
    names = [*NAMES, *(f"c{number}" for number in range(len(kinds) - len(NAMES)))]
    frame = pa.table(
        {name: random_array(rng, kind, 14) for name, kind in zip(names, kinds, strict=True)}
    )[2:]
    write(topic, frame, schema="derive")
    first = read(topic)
    assert_same(fields_of(first), frame)
    write(topic, first)
    assert_same(fields_of(read(topic))[len(frame) :], frame)


def test_a_field_may_have_the_name_of_a_branch(topic_with: TopicWith) -> None:
    frame = pa.table({"counts": [{"null": 1}, {"null": None}, None]})
    write(topic := topic_with(), frame, schema="derive")
    assert_same(fields_of(read(topic)), frame)


def test_pandas_gets_its_types_back(topic_with: TopicWith) -> None:
    times = pandas.to_datetime(
        ["2026-01-31 12:00:00.000000001", None, "1700-01-01"], format="ISO8601"
    )
    frame = pandas.DataFrame(
        {
            "small": pandas.Series([1, -2, 3], dtype="int8"),
            "nullable": pandas.array([2**63 - 1, None, 0], dtype="Int64"),
            "float": [math.nan, -math.inf, 0.1],
            "flag": pandas.array([True, None, False], dtype="boolean"),
            "text": ["a", None, ""],
            "size": pandas.Categorical(["S", "L", None], ["S", "M", "L"], ordered=True),
            "city": pandas.Categorical(["Oslo", "Bern", "Oslo"]),
            "naive": times,
            "zoned": times.tz_localize("UTC").tz_convert("Asia/Tokyo"),
            "span": pandas.to_timedelta([1, None, -(10**15)]),
            "month": pandas.PeriodIndex(["2026-01", None, "1999-12"], freq="M"),
            "bins": pandas.arrays.IntervalArray.from_breaks([0, 1, 2, 5]),
            "price": [Decimal("1.50"), None, Decimal("-7.25")],
        }
    )
    write(topic := topic_with(), frame, schema="derive")
    pandas.testing.assert_frame_equal(
        raftlog.read(topic, timeout_s=30).read_pandas().drop(columns=list(OF_RECORD)), frame
    )


def test_categories_of_intervals_return_as_intervals(topic_with: TopicWith) -> None:
    bins = pandas.cut([1, 5, 9], 3)
    write(topic := topic_with(), pandas.DataFrame({"bin": bins}), schema="derive")
    assert list(raftlog.read(topic, timeout_s=30).read_pandas()["bin"]) == list(bins)


def test_polars_gets_its_types_back(topic_with: TopicWith) -> None:
    frame = polars.DataFrame(
        {
            "big": polars.Series([2**64 - 1, None], dtype=polars.UInt64),
            "float": polars.Series([math.nan, None], dtype=polars.Float32),
            "size": polars.Series(["L", None], dtype=polars.Enum(["S", "L"])),
            "city": polars.Series(["Oslo", "Bern"], dtype=polars.Categorical),
            "sizes": polars.Series([["L", "S"], None], dtype=polars.List(polars.Enum(["S", "L"]))),
            "vector": polars.Series([[1, 2], None], dtype=polars.Array(polars.Int8, 2)),
            "item": [{"name": "tea", "tags": ["a"]}, None],
            "clock": [time(23, 59, 59, 999999), None],
            "span": [timedelta(days=-1, microseconds=1), None],
            "day": [date(1, 1, 1), None],
            "bytes": [b"\xff", b""],
            "nothing": [None, None],
        }
    )
    write(topic := topic_with(), frame.lazy(), schema="derive")
    polars.testing.assert_frame_equal(
        polars.DataFrame(raftlog.read(topic, timeout_s=30)).drop(OF_RECORD), frame
    )


@pytest.mark.parametrize("units", [("us", "ns"), ("ns", "us")])
def test_times_of_another_library_keep_their_meaning(
    units: tuple[str, str], topic_with: TopicWith
) -> None:
    topic = topic_with()
    row = {"clock": [time(1, 2, 3)], "span": timedelta(seconds=-100)}
    for unit, schema in zip(units, ("derive", None), strict=True):
        write(
            topic,
            pa.Table.from_pylist(
                [row], pa.schema({"clock": pa.list_(pa.time64(unit)), "span": pa.duration(unit)})
            ),
            schema=schema,
        )
    assert fields_of(read(topic)).to_pylist() == [row, row]


def test_integers_of_128_bits_are_decimals(topic_with: TopicWith) -> None:
    write(
        topic := topic_with(),
        polars.DataFrame({"n": polars.Series([10**37, None], dtype=polars.Int128)}),
    )
    assert read(topic)["n"].to_pylist() == [10**37, None]
    with pytest.raises(InvalidArgument, match="column n: a number has more than 38 digits"):
        write(topic, polars.DataFrame({"n": polars.Series([2**127 - 1], dtype=polars.Int128)}))


def test_other_programs_and_sql_read_a_derived_schema(topic_with: TopicWith, admin: Admin) -> None:
    frame = (
        duckdb.connect()
        .sql("select 9.50 as \"unit price\", timestamptz '2026-01-31 12:00:00Z' as sold")
        .to_arrow_table()
    )
    frame = frame.append_column("wait", pa.array([1500], pa.duration("ms")))
    write(topic := topic_with(), frame, schema="derive")
    (record,) = admin.consume(topic)
    schema = json.loads(derive_schema(frame.schema, None).text)
    found = fastavro.schemaless_reader(io.BytesIO((record.value or b"")[5:]), schema, None)
    assert found == {
        "unit_x20price": Decimal("9.50"),
        "sold": datetime(2026, 1, 31, 12, tzinfo=UTC),
        "wait": Decimal("1.5"),
    }
    assert rows_of(f"select sum(unit_x20price + wait) as total from {topic}") == [{"total": 11}]


def test_frames_may_change_their_columns_and_categories(topic_with: TopicWith) -> None:
    topic = topic_with()
    for first in (0, 100):
        cities = pandas.Categorical([f"city {number}" for number in range(first, first + 100)])
        frame = pandas.DataFrame(
            {
                "city": cities,
                "n": pandas.Series(range(100), dtype="int8" if first else "int16")
                * (1 if first else 100),
            }
        )
        write(topic, frame.assign(new=True) if first else frame, schema="derive")
    found = read(topic)
    assert found["city"].to_pylist() == [f"city {number}" for number in range(200)]
    assert pa.types.is_dictionary(found["city"].type)
    assert found["n"].type == pa.int32()
    assert found["n"][99].as_py() == 9900
    assert found["new"].to_pylist() == [None] * 100 + [True] * 100


def test_equal_types_add_no_version_and_no_values_to_the_schema() -> None:
    def text_of(frame: Any) -> str:
        table = pa.table(frame)
        return derive_schema(table.schema, table.to_batches()[0]).text

    for library in (pandas, polars):
        assert text_of(library.DataFrame({"a": ["a long and secret text"]})) == text_of(
            library.DataFrame({"a": ["x", "y"]})
        )


def test_a_value_that_the_frame_could_not_have_keeps_its_bytes(
    topic_with: TopicWith, admin: Admin
) -> None:
    write(
        topic := topic_with(),
        pa.table({"n": pa.array([1], pa.int8()), "text": ["a"]}),
        schema="derive",
    )
    with pytest.raises(
        InvalidArgument,
        match=r"column n: the schema was derived for the type int8 .* derive it again",
    ):
        write(topic, pa.table({"n": [300]}))
    admin.produce(topic, ['{"n": 300, "text": "b"}'], registry="local")
    with pytest.warns(RuntimeWarning, match="offset 1: .* n: it is not of type int8"):
        found = read(topic)
    assert fields_of(found).to_pylist() == [{"n": 1, "text": "a"}, {"n": None, "text": "b"}]
    assert found["_raw_value"][1].as_py() == list(admin.consume(topic))[1].value


def test_the_released_form_of_a_derived_schema_is_read(topic_with: TopicWith, admin: Admin) -> None:
    admin.produce(
        topic := topic_with(),
        [Record('{"unit_x20price": 7, "wait": "1.5", "size": "L"}')],
        registry="local",
        schema=RELEASED,
    )
    size = pa.DictionaryArray.from_arrays(pa.array([1], pa.int8()), ["S", "L"], ordered=True)
    assert fields_of(read(topic)) == pa.table(
        {
            "unit price": pa.array([7], pa.uint8()),
            "wait": pa.array([1500], pa.duration("ms")),
            "size": size,
        }
    )


@pytest.mark.parametrize("seed", seeds(20, short=1, long=2))
def test_without_a_schema_numbers_stay_numbers(seed: int, topic_with: TopicWith) -> None:
    rng = Random(seed)
    kinds = [
        kind
        for kind in SIMPLE_TYPES
        if pa.types.is_integer(kind)
        or kind in (pa.float64(), pa.decimal32(5, 2), pa.decimal64(18, 0))
    ]
    frame = pa.table({str(kind): random_array(rng, kind, 30) for kind in kinds})
    write(topic := topic_with(), frame)
    found = read(topic)
    for name in frame.schema.names:
        assert (
            pa.types.is_integer(found[name].type)
            or pa.types.is_floating(found[name].type)
            or pa.types.is_decimal(found[name].type)
        )
        for given, returned in zip(frame[name].to_pylist(), found[name].to_pylist(), strict=True):
            assert repr(given) == repr(returned) or Decimal(str(given)) == Decimal(str(returned))


@pytest.mark.usefixtures("cluster")
def test_a_topic_is_created_on_request_and_for_a_valid_table(admin: Admin) -> None:
    with pytest.raises(NotFound, match="create=True"):
        write("made", pa.table({"n": [1]}), schema="derive")
    with pytest.raises(InvalidArgument, match="_timestamp"):
        write("made", pa.table({"n": [1], "_timestamp": ["never"]}), create=True)
    with pytest.raises(NotFound):
        read("made")
    assert [
        write("made", pa.table({"n": [1]}), create=True, schema="derive") for _ in range(2)
    ] == [1, 1]
    assert read("made")["n"].to_pylist() == [1, 1]
