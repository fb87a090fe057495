"""Every ordinary result of DuckDB comes back with its value, if its records name their types."""

from __future__ import annotations

import json
from collections.abc import Callable
from datetime import UTC, date, datetime
from decimal import Decimal
from math import inf
from pathlib import Path
from typing import Any

import duckdb
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from raftlog import Admin, Record
from raftlog.clients.connection.errors import InvalidArgument
from raftlog.pipelines.tables.duckdb_types import with_json
from raftlog.pipelines.tables.typed_records import TYPES_HEADER, types_header, with_header_types
from raftlog.pipelines.tables.writing import Rows
from tests.in_process import run_here
from tests.pipelines.tables.lakes import Lake
from tests.pipelines.tables.test_read import fields_of, read
from tests.pipelines.tables.test_types import sql

TopicWith = Callable[..., str]
TEN = datetime(2026, 1, 1, 10, tzinfo=UTC)
UUID = "0f6c1d0a-5b7e-4c39-a1d2-e3f405162738"
# For each column: an expression of DuckDB, and the value that a reader gets.
SIMPLE: dict[str, tuple[str, Any]] = {
    "tiny": ("(-128)::tinyint", -128),
    "small": ("65535::usmallint", 65535),
    "count_star()": ("9223372036854775807", 2**63 - 1),
    "unsigned": ("18446744073709551615::ubigint", Decimal(2**64 - 1)),
    "sum(a, b)": (f"{10**30}::hugeint", Decimal(10**30)),
    'a."b"=c': ("12.50::decimal(12,2)", Decimal("12.50")),
    "whole": ("1::double", 1.0),
    "third": ("1 / 3", 1 / 3),
    "huge": ("1.2345678901234567e300", 1.2345678901234567e300),
    "large": ("2::double ** 60", 2.0**60),
    "single": ("0.1::float", 0.1),
    "nan": ("'nan'::double", float("nan")),
    "infinite": ("'-inf'::double", -inf),
    "yes": ("true", True),
    "zip": ("'12345'", "12345"),
    "empty": ("''", ""),
    "like_time": ("'2026-01-01T10:00:00Z'", "2026-01-01T10:00:00Z"),
    "bytes": (r"'\xFF\x00a'::blob", b"\xff\0a"),
    "day": ("date '2026-01-01'", date(2026, 1, 1)),
    "window_start": ("timestamptz '2026-01-01 11:00:00+01'", TEN),
    "naive": ("timestamp '2026-01-01 10:00:00.000001'", TEN.replace(microsecond=1)),
    "seconds": ("timestamp_s '2026-01-01 10:00:00'", TEN),
    "clock": ("time '10:00:00'", "10:00:00"),
    "span": ("interval 90 second", "P0M0DT90S"),
    "id": (f"uuid '{UUID}'", UUID),
    "mood": ("'ok'::enum('ok', 'sad')", "ok"),
    "never": ("null::date", None),
    "nothing": ("null", None),
    "numbers": ("[1.0::double, null]", [1.0, None]),
    "pair": ("[1, 2]::integer[2]", [1, 2]),
    "blobs": (r"['\xFF'::blob]", [b"\xff"]),
    "times": ("[timestamp '2026-01-01 10:00:00']", [TEN]),
    "no_days": ("[]::date[]", []),
    # With these, a plain JSON value would be Debezium's envelope.
    "op": ("'d'", "d"),
    "source": ("'web'", "web"),
    "before": ("null::integer", None),
}
# These also have the JSON that a table of changes holds.
NESTED: dict[str, tuple[str, Any, Any]] = {
    "doc": ("""'{"a":[1]}'::json""", '{"a": [1]}', {"a": [1]}),
    "word": ("""'"a"'::json""", '"a"', "a"),
    "docs": ("['[1]'::json]", ["[1]"], [[1]]),
    "grid": ("[[1], []]", [[1], []], [[1], []]),
    "who": (
        r"{'a b': timestamp '2026-01-01 10:00:00', 'raw': '\xFF'::blob, 'doc': '1'::json}",
        {"a b": TEN, "raw": b"\xff", "doc": "1"},
        {"a b": "2026-01-01T10:00:00Z", "raw": "/w==", "doc": 1},
    ),
    "counts": ("map {1: 2.5}", [("1", Decimal("2.5"))], {"1": 2.5}),
    "by_name": (
        r"map {'a': {'raw': ['\xFF'::blob]}}",
        [("a", {"raw": [b"\xff"]})],
        {"a": {"raw": ["/w=="]}},
    ),
    "items": (
        "[{'day': date '2026-01-01', 'n': 1}]",
        [{"day": date(2026, 1, 1), "n": 1}],
        [{"day": "2026-01-01", "n": 1}],
    ),
}
COLUMNS = SIMPLE | NESTED
VALUES = {name: each[1] for name, each in COLUMNS.items()}


def result_of(query: str) -> pa.Table:
    with duckdb.connect() as connection:
        connection.execute("set TimeZone = 'UTC'")
        relation = connection.sql(query)
        rows = pa.table(relation.arrow())
        kinds = map(with_json, rows.schema.types, relation.types, strict=True)
        return rows.cast(pa.schema(zip(rows.schema.names, kinds, strict=True)))


def records_of(query: str) -> list[Record]:
    rows = with_header_types(result_of(query))
    records = Rows(rows.to_reader(), headers=[types_header(rows.schema)]).records()
    return [Record(key=each.key, value=each.value, headers=each.headers) for each in records]


def all_types() -> list[Record]:
    """Return a record with a value of each type, and then one with only nulls."""
    selected = ", ".join(
        f'{each[0]} as "{name.replace(chr(34), 2 * chr(34))}"' for name, each in COLUMNS.items()
    )
    return records_of(
        f"from (values ('a'), ('b')) keys(_key) left join (select {selected}) on _key = 'a' "
        "order by _key"
    )


def comparable(value: Any) -> Any:
    """Make NaN equal itself, and 1.0 differ from 1."""
    return repr(value) if type(value) is float else value


def check_rows(rows: list[dict[str, Any]], expected: dict[str, Any] = VALUES) -> None:
    full, empty = rows
    for name, value in expected.items():
        assert comparable(full[name]) == comparable(value), name
        assert isinstance(full[name], type(value)), name
        assert empty[name] is None, name
    assert full.get("_error") is None


def check_changed_rows(rows: list[dict[str, Any]], parse: Callable[[Any], Any]) -> None:
    check_rows(rows, {name: VALUES[name] for name in SIMPLE})
    assert {name: parse(rows[0][name]) for name in NESTED} == {
        name: each[2] for name, each in NESTED.items()
    }


def typed(header: str | bytes, value: str, key: str = "a") -> Record:
    data = header.encode() if isinstance(header, str) else header
    return Record(key=key, value=value, headers=[(TYPES_HEADER, data)])


@pytest.fixture
def topic(topic_with: TopicWith) -> str:
    return topic_with(*all_types())


@pytest.mark.parametrize("latest", [False, True])
def test_read(topic: str, latest: bool):
    table = read(topic, latest=latest)
    check_rows(table.to_pylist())
    assert fields_of(table).schema.names == list(COLUMNS)
    assert table["never"].type == pa.date32()
    assert table['a."b"=c'].type == pa.decimal128(12, 2)


def test_latest_rows(topic: str):
    table = read(topic, latest="rows")
    check_changed_rows(table.to_pylist(), json.loads)
    assert table["never"].type == pa.date32()


@pytest.mark.parametrize("option", ["", "--latest", "--latest-rows"])
def test_sql(topic: str, option: str, tmp_path: Path):
    options = (option, topic) if option else ()
    file = tmp_path / "rows.parquet"
    query = f"from {topic} where zip > '1' or zip is null order by _offset"
    _, warnings = run_here("sql", query, "--output", str(file), *options)
    rows = pq.read_table(file).to_pylist()
    check_rows(rows, {name: VALUES[name] for name in SIMPLE})
    if option != "--latest-rows":
        check_rows(rows)
    assert "--types" not in warnings


def test_export(topic: str, tmp_path: Path):
    file = tmp_path / "rows.parquet"
    run_here("consume", topic, "--output", str(file))
    check_rows(pq.read_table(file).to_pylist())


def test_appending_sink(topic: str, lake: Lake):
    lake.sink(topic)
    check_rows(lake.read().to_pylist())


def test_upserting_sink(topic: str, lake: Lake, admin: Admin):
    admin.produce(topic, [typed("tiny=long", '{"tiny":1}', "c"), Record(key="c", value=None)])
    lake.sink(topic, "--upsert")
    check_changed_rows(lake.read().to_pylist(), json.loads)


@pytest.mark.parametrize("latest", [False, "rows"])
def test_declared_types_win(topic_with: TopicWith, latest: Any):
    topic = topic_with(typed("n=long,day=date,b=binary", '{"n":1,"day":"2026-01-01","b":"/w=="}'))
    table = read(topic, latest=latest, types="n=double,day=string,b=string")
    assert repr(table.select(["n", "day", "b"]).to_pylist()) == repr(
        [{"n": 1.0, "day": "2026-01-01", "b": "/w=="}]
    )


@pytest.mark.parametrize("latest", [False, "rows"])
def test_headers_widen_and_other_fields_are_guessed(topic_with: TopicWith, latest: Any):
    topic = topic_with(
        typed("n=long", '{"n":1,"extra":2}'),
        typed("n=decimal(4,2),day=date", '{"n":1.25,"day":"2026-01-01"}', "b"),
    )
    assert read(topic, latest=latest).select(["n", "day", "extra"]).to_pylist() == [
        {"n": Decimal(1), "day": None, "extra": 2},
        {"n": Decimal("1.25"), "day": date(2026, 1, 1), "extra": None},
    ]


def test_only_the_header_makes_bytes_base64(topic_with: TopicWith):
    value = '{"b":"/w=="}'
    topic = topic_with(typed("b=binary", value), typed("b=string", value), value)
    assert read(topic)["b"].to_pylist() == [b"\xff", b"/w==", b"/w=="]
    assert read(topic, types="b=binary")["b"].to_pylist() == [b"\xff", b"/w==", b"/w=="]


def test_a_sink_adds_the_columns_of_a_later_header(topic_with: TopicWith, lake: Lake, admin: Admin):
    topic = topic_with(typed("n=long", '{"n":1}'))
    lake.sink(topic)
    admin.produce(topic, [typed("n=double,day=date", '{"n":1.5,"day":"2026-01-01"}')])
    lake.sink(topic)
    assert lake.column("n") == [1.0, 1.5]
    assert lake.column("day") == [None, date(2026, 1, 1)]


@pytest.mark.parametrize("latest", [False, "rows"])
def test_damaged_headers_are_ignored(topic_with: TopicWith, latest: Any):
    headers = [b"", b"\xff", b"n=date,x", b"n=what", b"~no/such.avsc", b"subject:x", b'"[]"=date']
    topic = topic_with(*(typed(each, '{"n":1}', repr(each)) for each in headers))
    table = read(topic, latest=latest)
    assert table["n"].to_pylist() == [1] * len(headers)
    assert table["_error"].null_count == len(headers)


def test_extreme_times_keep_their_values(topic_with: TopicWith):
    query = "select timestamp_ns '2026-01-01 10:00:00.000000001' fine, 'infinity'::date last"
    table = read(topic_with(*records_of(query)))
    assert table["fine"][0].value == int(TEN.timestamp()) * 10**9 + 1
    assert table["last"].to_pylist() == ["infinity"]


def test_a_single_column_named_value_is_a_field(topic_with: TopicWith):
    records = records_of("from (values ('1'), (null)) t(value)")
    assert [each.value for each in records] == [b'{"value": "1"}', b'{"value": null}']
    assert sql(f"from {topic_with(*records)}")[0] == ["1", None]


def test_the_columns_of_the_record_pass_through():
    rows = result_of("select 1 n, 'k' _key, timestamp '2026-01-01' _timestamp")
    assert with_header_types(rows) == rows
    assert types_header(rows.schema) == (TYPES_HEADER, b"n=long")


def test_a_type_that_readers_would_ignore_is_refused():
    rows = with_header_types(result_of(f"select {'[' * 13}1{']' * 13} deep"))
    with pytest.raises(InvalidArgument, match="cast deeply nested ones to JSON"):
        types_header(rows.schema)
