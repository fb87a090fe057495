"""The types of columns in `read`, `sql` and `produce --csv`: inferred ones, and declared ones."""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from datetime import UTC, date, datetime
from decimal import Decimal
from io import BytesIO
from pathlib import Path
from typing import Any

import fastavro
import pyarrow as pa
import pytest

from raftlog import Admin, ClientError, InvalidArgument, Record
from raftlog.clients.records.schemas.declared_types import (
    parse_declaration,
    parse_place,
    text_of_place,
)
from tests.in_process import run_here
from tests.pipelines.tables.test_read import MILLIS, NOON, NOON_MS, avro_file, fields_of, read

pytestmark = pytest.mark.filterwarnings("error::RuntimeWarning")
TopicWith = Callable[..., str]


def sql(query: str, *options: str) -> tuple[list[Any], str]:
    """Return the first column, and the warnings."""
    printed, warnings = run_here("sql", query, "--json", "--timeout", "30", *options)
    rows = [json.loads(line, parse_float=Decimal) for line in printed.splitlines()]
    return [next(iter(row.values())) for row in rows], warnings


def objects(name: str, *values: Any) -> list[str]:
    return [json.dumps({name: value}) for value in values]


def decimal(precision: int, scale: int) -> dict[str, Any]:
    return {"type": "bytes", "logicalType": "decimal", "precision": precision, "scale": scale}


@pytest.fixture
def avro_topic(topic_with: TopicWith, admin: Admin, tmp_path: Path) -> Callable[..., str]:
    """Create a topic whose records have the field x."""

    def create(kind: Any, *values: Any) -> str:
        topic = topic_with()
        admin.produce(
            topic, objects("x", *values), registry="local", schema=avro_file(tmp_path, x=kind)
        )
        return topic

    return create


@pytest.mark.parametrize("scale", [2, 30, 50], ids="scale={}".format)
def test_a_decimal_with_too_many_digits_is_a_number(
    scale: int, avro_topic: Callable[..., str]
) -> None:
    topic = avro_topic(decimal(100, scale), "9.50", "100.00", "1" + "0" * 40)
    found, warning = sql(f"select max(x) from {topic}")
    assert found == [100]
    assert re.search(
        "offset 2: .* x: .* has more digits .*; --types x=double would hold it", warning
    )
    assert sql(f"select max(x) from {topic}", "--types", "x=double") == ([Decimal("1e40")], "")


def test_a_declared_time_checks_the_unit_of_an_avro_number(avro_topic: Callable[..., str]) -> None:
    topic = avro_topic("long", NOON_MS)
    found, warning = sql(f"select x from {topic}", "--types", "x=timestamp")
    assert found == [None]
    assert "it has another unit; --types 'x=timestamp(ms)' would hold it" in warning
    assert read(topic, types="x=timestamp(ms)")["x"].to_pylist() == [NOON]
    found, warning = sql(f"select x from {avro_topic('int', 1, 20260131)}", "--types", "x=date")
    assert found == ["1970-01-02", None]
    assert "does not seem to count days" in warning


def test_bytes_that_are_declared_as_text_must_be_text(avro_topic: Callable[..., str]) -> None:
    topic = avro_topic("bytes", "\xc3\xa9", "\xe9")
    found, warning = sql(f"select x from {topic}", "--types", "x=string")
    assert found == ["é", None]
    assert "--types x=binary would hold it" in warning


def test_numbers_do_not_become_text_without_a_word(topic_with: TopicWith) -> None:
    plain = topic_with("9", "100")
    assert sql(f"select max(columns('^value')) from {plain}") == ([100], "")
    strings = topic_with(*objects("x", "9.50", "100.00", "", "n/a"))
    assert sql(f"select max(x) from {strings}") == ([100], "")
    assert sql(f"select x from {strings} where x = '9.50'") == (["9.50"], "")
    assert sql(f"select max(value) from {plain}", "--types", "value=double") == ([100], "")
    rare = topic_with(*objects("x", None, None, 9.5, None, None))
    assert sql(f"select max(x) from {rare}", "--sample", "2") == ([9.5], "")


@pytest.mark.usefixtures("cluster")
@pytest.mark.parametrize("odd", ["n/a", "9,50", "$7"])
def test_numbers_of_a_local_csv_do_not_become_text_without_a_word(odd: str, tmp_path: Path) -> None:
    (path := tmp_path / "prices.csv").write_text(
        f"id;zip;price\n1;01234;9.50\n2;01235;100.00\n3;99999;{odd}\n"
    )
    assert (
        "price has cells that are not plain numbers"
        in sql(f"select max(price::varchar) from '{path}'")[1]
    )
    assert sql(f"select try_cast(price as double) from '{path}'")[0] == [9.5, 100, None]
    if odd == "n/a":
        assert sql(f"select max(price) from '{path}'")[0] == [100]
    else:
        assert (
            f"price has numbers such as '{odd}'"
            in run_here("sql", f"select max(price) from '{path}'", status=2)[1]
        )
    assert sql(f"select max(id), max(zip) from '{path}'") == ([3], "")


@pytest.mark.parametrize(
    "query",
    [
        "select max(value) from {}",
        "select value from {} where value > '10'",
        "select value from {} t where t.VALUE between 10 and 200",
        "select value from {} order by 1 desc limit 1",
        "select value as v from {} order by v desc limit 1",
        "select arg_max(value, value) from {}",
        "select sum(value) - 9 from {}",
    ],
)
def test_plain_numbers_are_compared_as_numbers(
    query: str, topic_with: TopicWith, tmp_path: Path
) -> None:
    expected = [100] if query.startswith(("select max", "select sum")) else ["100"]
    is_computed = "order by" not in query
    assert sql(query.format(topic_with("9", "100", "n/a"))) == (expected, "")
    (path := tmp_path / "a.csv").write_text("id,value\n1,9\n2,100\n3,n/a\n4,\n")
    found, warning = sql(query.format(f"'{path}'"))
    assert found == expected
    assert ("1 row without a number. The first is row 3, with 'n/a'" in warning) == is_computed


def test_plain_numbers_stay_text_in_other_queries(topic_with: TopicWith) -> None:
    topic = topic_with("9.50", "100", "n/a")
    assert sql(f"select value from {topic} order by _offset")[0] == ["9.50", "100", "n/a"]
    assert sql(f"select max(value::double) from {topic} where value <> 'n/a'")[0] == [100]


def test_a_key_that_is_not_text_names_its_option(topic_with: TopicWith) -> None:
    topic = topic_with(*(Record("{}", key=key) for key in (b"a", b"a", b"\xff", b"a", b"a")))
    assert (
        "--types _key=binary would hold it" in sql(f"select _key from {topic}", "--sample", "2")[1]
    )


def test_csv_checks_items_and_fractions(topic_with: TopicWith, admin: Admin) -> None:
    topic = topic_with()
    command = ("produce", topic, "--csv", "--types")
    assert (
        "'a' is not of type long"
        in run_here(*command, "x=list<long>", stdin='n,x\na,"[""a""]"\n', status=1)[1]
    )
    precise = "2026-01-31T12:00:00.000000789Z"
    assert (
        "has a fraction"
        in run_here(*command, "x=timestamp(s)", stdin="n,x\na,2026-01-31T12:00:00.5Z\n", status=1)[
            1
        ]
    )
    run_here(
        *command,
        "x=map<list<long>>,at=timestamp(ns)",
        stdin=f'x,at\n"{{""a"": [""7"", null]}}",{precise}\n',
    )
    assert [json.loads(record.value or b"") for record in admin.consume(topic)] == [
        {"x": {"a": [7, None]}, "at": precise}
    ]


@pytest.mark.parametrize(
    "name", ["x" + "[]" * 3000, "\udc80", "a\0"], ids=["deep", "bytes", "zero"]
)
def test_a_name_that_no_column_can_have_is_refused(name: str) -> None:
    with pytest.raises(InvalidArgument):
        parse_place(name)


def test_unions_keep_numbers_and_text(avro_topic: Callable[..., str]) -> None:
    assert sql(f"select max(x) from {avro_topic(['null', 'int', 'double'], 9, 100.5, None)}") == (
        [Decimal("100.5")],
        "",
    )
    color = {"type": "enum", "name": "Color", "symbols": ["RED"]}
    assert read(avro_topic(["null", "string", color], "blue", {"Color": "RED"}))[
        "x"
    ].to_pylist() == ["blue", "RED"]
    mixed = avro_topic(["null", "string", "long"], "tea", 7)
    assert sql(f"select x from {mixed}")[0] == ["tea", "7"]
    with pytest.warns(RuntimeWarning, match="x has values of several types, so it is JSON"):
        assert read(mixed)["x"].to_pylist() == ['"tea"', "7"]


def test_a_query_for_json_gets_json(topic_with: TopicWith, avro_topic: Callable[..., str]) -> None:
    union = avro_topic(["null", "string", "long"], "tea", 7)
    assert sql(f"select x ->> '$' from {union}")[0] == ["tea", "7"]
    assert sql(f"select json_type(t.x) from {union} t")[0] == ["VARCHAR", "UBIGINT"]
    assert sql(f"select x[1]->>'$' from {topic_with(*objects('x', [1], ['n/a'], [2]))}")[0] == [
        "1",
        "n/a",
        "2",
    ]
    rare = topic_with(*objects("x", None, {"a": 1}, None))
    assert sql(f"select count(X -> 'a') from {rare}", "--sample", "2")[0] == [1]
    assert sql(f"""select x ->> 'a' from {topic_with(*objects("x", '{"a": "text"}'))}""") == (
        ["text"],
        "",
    )


@pytest.mark.parametrize(
    "name",
    ["timestamp-millis", "local-timestamp-millis", "timestamp-micros", "timestamp-nanos", "date"],
)
def test_an_extreme_time_fails_no_query(name: str, avro_topic: Callable[..., str]) -> None:
    bits = 31 if name == "date" else 63
    kind = {"type": "int" if name == "date" else "long", "logicalType": name}
    extremes = [-(2**bits), 2**bits - 1, 1 - 2**bits]
    topic = avro_topic(kind, 0, *extremes)
    found, warning = sql(
        f"select year(x), x::varchar, date_trunc('day', x) from {topic} where x > '1960-01-01'"
    )
    assert found[0] in (1969, 1970)
    assert re.search("offset 1: .* x: SQL has no times .*; --types x=string would", warning)
    assert sql(f"select count(x) from {topic}", "--types", "x=string") == ([4], "")
    nested = avro_topic({"type": "array", "items": kind}, [0], [0, *extremes], [])
    assert sql(f"select len(x), x::varchar from {nested}")[0] == [1, None, 0]


def test_declared_columns_take_other_forms(topic_with: TopicWith) -> None:
    first = {
        "price": "7.00",
        "at": "2026-01-31T12:00:00Z",
        "ms": NOON_MS,
        "user": {"id": "5"},
        "items": [{"code": 7}],
        "a.b": "yes",
    }
    topic = topic_with(
        Record(json.dumps(first), key="12"),
        '{"price": 1300.25, "day": "2026-01-31", "user": {"id": ""}, "tags": {"a": 1}}',
    )
    declared = (
        "price=decimal(9, 2), at=timestamp,ms=timestamp(ms), user.id=long, items[].code=string, "
        '"a.b"=bool'
    )
    table = read(
        topic,
        types=[
            declared,
            {"day": pa.date32(), "tags": "map<double>", "rare": float, "_key": "long"},
        ],
    )
    assert fields_of(table).to_pydict() == {
        "price": [Decimal("7.00"), Decimal("1300.25")],
        "at": [NOON, None],
        "ms": [NOON, None],
        "user": [{"id": 5}, {"id": None}],
        "items": [[{"code": "7"}], None],
        "a.b": [True, None],
        "day": [None, date(2026, 1, 31)],
        "tags": [None, [("a", 1.0)]],
        "rare": [None, None],
    }
    assert table["_key"].to_pylist() == [12, None]
    with pytest.warns(
        RuntimeWarning,
        match=r"declare long, or it has another unit; types='ms=timestamp\(ms\)' would",
    ):
        read(topic_with(*objects("ms", NOON_MS)), types="ms=timestamp")
    with pytest.warns(
        RuntimeWarning,
        match="a type is declared for prize, which the sample does not have; it has price",
    ):
        read(topic_with('{"price": 1}'), types="prize=double")
    assert read(topic_with("9", "100"), types=pa.schema({"value": pa.int16()}))[
        "value"
    ].to_pylist() == [9, 100]


def test_a_query_of_several_topics_names_them(topic_with: TopicWith) -> None:
    first = topic_with(*objects("x", "9", "100"))
    second = topic_with(*objects("x", 1, 2, "3"))
    query = f"select max(a.x) + max(b.x) from {first} a, {second} b"
    assert f"--types {first}:x=long" in run_here("sql", query, "--types", "x=long", status=2)[1]
    mixed = f"select max(b.x) from {first} a, {topic_with(*objects('x', 1, '3B'), name='mixed')} b"
    assert "--types mixed:x=string" in run_here("sql", mixed, status=1)[1]
    assert sql(query, "--types", f"{first}:x=long", "--types", f"{second}:x=long") == ([103], "")


@pytest.mark.parametrize("source", ["file", "subject"])
def test_a_declared_schema_decodes_values_without_a_prefix(
    source: str, topic_with: TopicWith, admin: Admin, tmp_path: Path
) -> None:
    schema = avro_file(tmp_path, a="long", b="long", price=decimal(9, 2), at=MILLIS)
    # The first two begin like a prefix and like JSON.
    rows = [{"a": a, "b": 0, "price": Decimal("9.50"), "at": NOON} for a in (0, -62, 7, 8)]
    texts = [json.dumps(row | {"price": 9.5, "at": "2026-01-31T12:00:00Z"}) for row in rows]
    owner = topic_with()
    topic = topic_with()
    admin.produce(owner, texts[3:], registry="local", schema=schema)
    for row in rows[:2]:
        fastavro.schemaless_writer(bare := BytesIO(), json.loads(schema.read_text()), row)
        admin.produce(topic, [bare.getvalue()])
    admin.produce(topic, [texts[2], *(record.value for record in admin.consume(owner))])
    declared = str(schema) if source == "file" else f"subject:{owner}-value"
    assert fields_of(read(topic, types=declared)).to_pylist() == rows
    assert sql(f"select sum(price) from {topic}", "--types", declared) == ([38], "")


def test_declared_protobuf_and_json_schema(topic_with: TopicWith, tmp_path: Path) -> None:
    (proto := tmp_path / "m.proto").write_text(
        'syntax = "proto3"; message M { string name = 1; int64 n = 2; }'
    )
    topic = topic_with(b"\x0a\x03tea\x10\x07", b"", '{"name": "cup", "n": "8"}', b"\xff")
    with pytest.warns(RuntimeWarning, match="offset 3: the value does not fit the declared schema"):
        assert fields_of(read(topic, types=proto)).to_pydict() == {
            "name": ["tea", "", "cup", None],
            "n": [7, 0, 8, None],
        }
    properties = {"price": {"type": "number"}, "at": {"type": "string", "format": "date-time"}}
    (schema := tmp_path / "m.json").write_text(
        json.dumps({"type": "object", "properties": properties})
    )
    table = fields_of(read(topic_with('{"price": 2, "other": 1}'), types=schema))
    assert table.schema.types == [pa.float64(), pa.int64(), pa.timestamp("us", "UTC")]


CSV = "id,price,paid,at,zip\n1,7.00,yes,2026-01-31T12:00:00Z,01234\n2,1300.25,,,99999\n"


def test_csv_gets_declared_types(topic_with: TopicWith, admin: Admin, tmp_path: Path) -> None:
    def produced(*options: str) -> list[bytes | None]:
        topic = topic_with()
        run_here("produce", topic, "--csv", *options, stdin=CSV)
        return [record.value for record in admin.consume(topic)]

    assert json.loads(produced()[0] or b"")["price"] == "7.00"
    wanted = [
        b'{"id": 1, "price": 7.00, "paid": true, "at": "2026-01-31T12:00:00Z", "zip": "01234"}',
        b'{"id": 2, "price": 1300.25, "paid": null, "at": null, "zip": "99999"}',
    ]
    assert (
        produced("--types", "id=long,price=decimal(9,2)", "--types", "paid=boolean,at=timestamp")
        == wanted
    )
    schema = avro_file(
        tmp_path,
        id="long",
        price=decimal(9, 2),
        paid=["null", "boolean"],
        at=["null", MILLIS],
        zip="string",
    )
    assert produced("--types", str(schema)) == wanted
    owner = topic_with()
    run_here("produce", owner, "--csv", "--registry", "local", "--schema", str(schema), stdin=CSV)
    assert produced("--types", f"subject:{owner}-value") == wanted
    assert (
        "has a schema"
        in run_here(
            "produce",
            owner,
            "--csv",
            "--types",
            "id=long",
            "--registry",
            "local",
            stdin=CSV,
            status=2,
        )[1]
    )


def test_a_cell_that_does_not_fit_is_named(
    topic_with: TopicWith, admin: Admin, tmp_path: Path
) -> None:
    topic = topic_with()
    command = ("produce", topic, "--csv", "--types")
    assert (
        "a type is declared for 'cost', but the columns are id, "
        in run_here(*command, "cost=long", stdin=CSV, status=1)[1]
    )
    refusal = run_here(
        *command, "price=long", "--rejects", str(tmp_path / "refused"), stdin=CSV, status=1
    )[1]
    assert "line 3, column price: '1300.25' is not of type long" in refusal
    assert len(list(admin.consume(topic))) == 1
    assert "--types needs --csv" in run_here("produce", topic, "--types", "id=long", status=2)[1]


@pytest.mark.parametrize("name", ["a", "a.b", "a[].b[][]", '"a.b"."c ""d"""', '""'])
def test_the_name_in_advice_is_read_again(name: str) -> None:
    assert text_of_place(parse_place(name)) == name


@pytest.mark.parametrize(
    "text",
    [
        "",
        "price",
        "price=",
        "=long",
        "a..b=long",
        "a=decimal(39,2)",
        "a=list<",
        'a"=long',
        "a=long,a=date",
        "subject:",
    ],
)
def test_a_wrong_declaration_is_refused(text: str) -> None:
    with pytest.raises(InvalidArgument):
        parse_declaration([text])


def test_wrong_sources_of_types(topic_with: TopicWith, tmp_path: Path) -> None:
    topic = topic_with("{}")
    for declared in (
        7,
        {"a": pa.float16()},
        "_offset=string",
        ["a.avsc", "b.avsc"],
        tmp_path / "missing.avsc",
        "subject:missing",
    ):
        with pytest.raises(ClientError):
            read(topic, types=declared)


def test_plain_json_and_a_later_schema_share_their_columns(
    topic_with: TopicWith, admin: Admin, tmp_path: Path
) -> None:
    value = '{"at": "2026-01-31T12:00:00Z", "price": "2.50"}'
    topic = topic_with(value)
    admin.produce(
        topic, [value], registry="local", schema=avro_file(tmp_path, at=MILLIS, price=decimal(9, 2))
    )
    assert (
        fields_of(read(topic)).to_pylist()
        == [{"at": datetime(2026, 1, 31, 12, tzinfo=UTC), "price": Decimal("2.50")}] * 2
    )
