"""A query compares numbers as numbers or stops, and an extreme number does not fail it."""

from __future__ import annotations

import json
from collections.abc import Callable
from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest

from raftlog import Admin
from tests.in_process import run_here
from tests.tables.test_read import avro_file, read
from tests.tables.test_types import decimal, objects, sql

TopicWith = Callable[..., str]
HUGE = int("9" * 37 + "7")
LONG_MAX = 2**63 - 1
CSV = "id,price,zip,plz\n1,9.50,01234,99999\n2,100.00,99999,10115\n3,,1,20095\n10,n/a,5,80331\n"


def refusal(query: str, *options: str, status: int = 2) -> str:
    return run_here("sql", query, "--timeout", "30", *options, status=status)[1]


def test_a_number_of_38_digits_fails_no_query(topic_with: TopicWith) -> None:
    topic = topic_with(*objects("x", 1, 2, HUGE, HUGE))
    found, warning = sql(f"select x from {topic} where x > 1.25 order by x")
    assert found == [2, HUGE, HUGE]
    assert "overflows with x, of type decimal128(38, 0)" in warning
    assert "partition 0, offset 2; so it computes with the type double" in warning
    assert sql(f"select max(x), count(x) from {topic} where x > 1") == ([HUGE], "")
    for query, expected in {
        "select sum(x) from {}": 2e38,
        "select avg(t.x) from {} t": 5e37,
        "select max(x*x) from {}": 1e76,
        "select max(y + 0.5) from (select x as y from {})": 1e38,
        "select count(*) from {} where x in (1.5, 2)": 1,
    }.items():
        (number,), _ = sql(query.format(topic))
        assert float(number) == pytest.approx(expected)


def test_a_long_fraction_fails_no_query(topic_with: TopicWith) -> None:
    topic = topic_with(*objects("x", 3), '{"x": 0.123456789123456789123456789123}')
    assert sql(f"select max(x * x) from {topic} where x < 1000000000")[0] == [9]


def test_only_the_extreme_column_is_widened(topic_with: TopicWith) -> None:
    rows = [{"id": 2**64 - 1, "a": {"x": HUGE}}, {"id": 2**64 - 2, "a": {"x": 2}}]
    topic = topic_with(*map(json.dumps, rows))
    query = f"select count(a.x + 0.5) from {topic} where id = {2**64 - 1}"
    assert json.loads(run_here("sql", query, "--json")[0]) == {"count((a.x + 0.5))": 1}


def test_the_largest_long_is_multiplied_exactly(topic_with: TopicWith) -> None:
    topic = topic_with(*objects("x", 3, LONG_MAX))
    assert sql(f"select x * x from {topic}")[0] == [9, LONG_MAX**2]
    assert "offset 1; write x::double" in refusal(f"select x * x * x from {topic}", status=1)


def test_a_late_decimal_repeats_no_row(topic_with: TopicWith, admin: Admin, tmp_path: Path) -> None:
    topic = topic_with()
    schema = avro_file(tmp_path, x=decimal(38, 0))
    admin.produce(topic, objects("x", *["2"] * 20_000, str(HUGE)), registry="local", schema=schema)
    found, warning = sql(f"select x from {topic} where x > 1.25", "--sample", "2")
    assert found == [2] * 20_000 + [HUGE]
    assert "offset 20000" in warning


@pytest.fixture
def prices(topic_with: TopicWith) -> str:
    run_here("produce", topic := topic_with(), "--csv", stdin=CSV)
    return topic


def test_quantities_from_a_csv_are_numbers(prices: str) -> None:
    found, warning = sql(f"select max(price) from {prices}")
    assert found == [100]
    assert "--types price=string keeps the text" in warning
    assert "offset 3" in warning
    assert sql(f"select sum(price) from {prices} where id < 5")[0] == [Decimal("109.5")]
    assert sql(f"select id from {prices} order by all")[0] == [1, 2, 3, 10]
    assert sql(f"select max(coalesce(price, '0')) as price from {prices}")[0] == [100]
    assert sql(f"select count(*) from {prices} where plz > 50000")[0] == [2]


def test_codes_and_other_uses_keep_their_text(prices: str, topic_with: TopicWith) -> None:
    other = topic_with(*objects("id", 1, 10))
    for query, expected in {
        "select zip from {} order by zip": ["01234", "1", "5", "99999"],
        "select max(plz) from {}": ["99999"],
        "select price from {} where price = '9.50'": ["9.50"],
        "select max(id::varchar) from {}": ["3"],
        "select max(try_cast(price as double)) from {}": [100],
        f"select p.id from {{}} p join {other} o on p.id = o.id::text order by o.id": ["1", "10"],
    }.items():
        assert sql(query.format(prices)) == (expected, "")
    assert sql(f"select max(id) from {prices}", "--types", "id=string") == (["3"], "")
    assert sql(f"select id::int as id from {prices} order by id")[0] == [1, 2, 3, 10]
    assert sql(f"select max(id) from (select * replace (id::int as id) from {prices})")[0] == [10]


@pytest.mark.parametrize(
    ("values", "query"),
    [
        (["9.50", "100.00", "n/a"], "select max(x) as x from {} where x <> 'n/a'"),
        (["9.50", "100.00", ""], "select max(nullif(x, '')) from {}"),
        (["9.50", "100.00", "1,300.25"], "select max(x) from {}"),
        (["7", "8", "100", "8", "9"], "select max(x) from {}"),
        ([None, "9.50", "100.00", None], "select max(x) from {}"),
    ],
)
def test_a_query_stops_if_it_would_compare_text(values: list[Any], query: str, topic_with: TopicWith) -> None:
    topic = topic_with(*objects("x", *values))
    sample = "2" if len(values) > 3 else "10"
    refused = refusal(query.format(topic), "--sample", sample)
    assert "x has numbers that this query would compare as text" in refused
    assert "--types x=double or try_cast(x as double) compares numbers" in refused
    assert sql(f"select max(x) from {topic}", "--types", "x=double")[0] == [100]


def test_plain_values_and_files_stop_too(topic_with: TopicWith, tmp_path: Path) -> None:
    (path := tmp_path / "a.csv").write_text("id,value\n1,9\n2,100\n3,n/a\n")
    for table in (topic_with("9", "100", "n/a"), f"'{path}'"):
        assert "would compare as text" in refusal(f"select max(value) from {table} where value <> 'n/a'")


def test_numbers_in_lists_and_unions(topic_with: TopicWith, admin: Admin, tmp_path: Path) -> None:
    items = topic_with(*objects("items", [{"price": "9.50"}, {"price": "100.00"}]))
    assert sql(f"select max(i.price) from (select unnest(items) i from {items})")[0] == [100]
    union = topic_with()
    schema = avro_file(tmp_path, x=["null", "string", "long"], code="string")
    rows = [{"x": 9, "code": "9"}, {"x": 100, "code": "100"}]
    admin.produce(union, map(json.dumps, rows), registry="local", schema=schema)
    assert "--types x=double" in refusal(f"select max(x) from {union}")
    assert sql(f"select max(code) from {union}")[0] == ["9"]


@pytest.mark.parametrize("stray", ["n/a", "7", True, {"a": 1}])
def test_stray_json_leaves_the_numbers_of_a_schema(stray: Any, topic_with: TopicWith, admin: Admin, tmp_path: Path) -> None:
    topic = topic_with(*objects("x", stray))
    admin.produce(topic, objects("x", 9, 100), registry="local", schema=avro_file(tmp_path, x="long"))
    found, warning = sql(f"select x from {topic} order by x desc")
    assert found == [100, 9, None]
    assert "offset 0" in warning
    assert "--types x=" in warning
    with pytest.warns(RuntimeWarning, match="offset 0"):
        assert read(topic)["x"].to_pylist() == [None, 9, 100]


def test_mostly_text_stays_text_beside_a_schema(topic_with: TopicWith, admin: Admin, tmp_path: Path) -> None:
    topic = topic_with(*objects("x", "b", "a"))
    admin.produce(topic, objects("x", 9), registry="local", schema=avro_file(tmp_path, x="long"))
    assert sql(f"select x from {topic} order by x")[0] == ["9", "a", "b"]
