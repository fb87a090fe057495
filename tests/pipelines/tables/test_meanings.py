"""A file, or a word for "no value", means the same in every tool."""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from raftlog import Admin, Record
from tests.in_process import run_here
from tests.pipelines.tables.test_read import avro_file, read
from tests.pipelines.tables.test_types import objects, sql

TopicWith = Callable[..., str]
ADVICE = re.compile(r"read_\w+\('.*?'\)")
pytestmark = pytest.mark.usefixtures("cluster")


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def values_of(admin: Admin, topic: str) -> list[Any]:
    return [json.loads(record.value or "") for record in admin.consume(topic)]


def test_a_query_can_still_ask_for_the_word(topic_with: TopicWith) -> None:
    topic = topic_with(*objects("x", 9, "n/a", 100))
    found, warning = sql(f"select x from {topic}")
    assert found == [9, None, 100]
    assert "'n/a' in x, which is null among numbers" in warning
    assert sql(f"select x from {topic}", "--types", "x=string")[0] == ["9", "n/a", "100"]
    assert sql(f"select max(x) from {topic} where x <> 'n/a'", "--sample", "2")[0] == [100]
    assert sql(f"select x from {topic} where x like 'n%'")[0] == ["n/a"]


def test_latest_rows_have_the_same_nulls(topic_with: TopicWith) -> None:
    topic = topic_with(*(Record(json.dumps({"x": x}), key=str(x)) for x in ("n/a", 9.5, 100)))
    with pytest.warns(RuntimeWarning, match="null among numbers"):
        assert read(topic, latest="rows")["x"].to_pylist() == [None, 9.5, 100]
    latest = ("--latest-rows", topic)
    assert sql(f"select count(*) from {topic} where x is null", *latest)[0] == [1]
    assert sql(f"select max(x) from {topic} where x <> 'n/a'", *latest)[0] == [100]


def test_the_first_words_are_like_nulls_for_a_continuous_query(
    topic_with: TopicWith, admin: Admin
) -> None:
    rows = [{"n": n, "land": "NA", "gap": None} for n in ("n/a", "NA", 2, "", "")]
    topic = topic_with(*map(json.dumps, rows))
    into = ("--into", f"{topic}_out", "--until-end", "--sample", "1")
    _, notes = run_here("sql", f"select n + 1 n, land, gap from {topic}", *into)
    assert re.findall(r"(\w+) has had no value yet", notes) == ["land", "gap"]
    found = values_of(admin, f"{topic}_out")
    assert [row["n"] for row in found] == [None, None, 3, None, None]
    assert {row["land"] for row in found} == {"NA"}


def test_nested_numbers_of_a_lookup_are_numbers() -> None:
    rows = [{"o": {"x": x, "y": [{"z": [x]}], "land": "NA"}} for x in ("n/a", "NA", 9, 100)]
    Path("a.json").write_text(json.dumps([*rows, {"o": None}]))
    found, warning = sql(
        "select [max(o.x), max(o.y[1].z[1]), count(o), count(o.land)] from 'a.json'"
    )
    assert found == [[100, 100, 4, 4]]
    assert "o.x is null in 2 rows" in warning
    assert sql("select max(list_max(o.y[1].z)) from 'a.json'")[0] == [100]
    assert sql("select count(*) from 'a.json' where o.x = 'n/a'")[0] == [1]


def test_a_continuous_query_keeps_the_row_and_takes_advice(
    topic_with: TopicWith, admin: Admin
) -> None:
    topic = topic_with(*objects("n", "n/a", 2))
    Path("a.csv").write_bytes("Prices\nunit;price;since\n€;1.004,50;2/1/2026\n".encode("cp1252"))
    Path("b.csv").write_text("b\n1\n")
    query = f"select n * price total, unit, since, b from {topic}, {{}} p, read_csv('b.csv')"
    into = ("--into", f"{topic}_out", "--until-end")
    file = "'a.csv'"
    for problem in ("line 3", "price has numbers", "since has dates"):
        _, refusal = run_here("sql", query.format(file), *into, status=2)
        assert f"a.csv: {problem}" in refusal
        file = ADVICE.findall(refusal)[0]
    assert "'n/a' in n, which is null" in run_here("sql", query.format(file), *into)[1]
    row = {"unit": "€", "since": "2026-02-01", "b": 1}
    assert values_of(admin, f"{topic}_out") == [row | {"total": None}, row | {"total": 2009}]


@pytest.mark.parametrize(
    ("name", "cell", "meanings"),
    [
        ("a.csv", "2/1/2026", ["2026-02-01", "2026-01-02"]),
        ("*.csv", "2/1/2026", ["2026-02-01", "2026-01-02"]),
        ("a.json", "02-01-2026", ["2026-02-01", "2026-01-02"]),
        ("*.json", "02-01-2026", ["2026-02-01", "2026-01-02"]),
        ("a.csv", "31.01.26", ["2026-01-31", "2031-01-26"]),
        ("a.csv", "2/1/2026 01:00:00 PM", ["2026-02-01 13:00:00", "2026-01-02 13:00:00"]),
        ("a.csv", "1.250", ["1250", "1.25"]),
    ],
)
def test_two_meanings_are_refused_with_a_way_to_each(
    name: str, cell: str, meanings: list[str]
) -> None:
    Path("a.csv").write_text(f"id;x\n1;{cell}\n")
    Path("a.json").write_text(json.dumps([{"id": 1, "x": cell}]))
    _, refusal = run_here("sql", f"from '{name}'", status=2)
    assert f"{name}: x has" in refusal
    both = ", ".join(f"(select x::varchar from {call})" for call in ADVICE.findall(refusal))
    assert sql(f"select [{both}]")[0] == [[*meanings, cell] if "dates" in refusal else meanings]
    assert sql(f"select * exclude (x) from '{name}'") == ([1], "")


@pytest.mark.parametrize(
    ("row", "meaning"),
    [("2/1/2026;\n2/13/2026;", "2026-02-01"), ("1.2.2026;", "2026-02-01"), ("1.250;9.5", "1.25")],
)
def test_one_meaning_needs_no_option(row: str, meaning: str) -> None:
    Path("a.csv").write_text(f"x;y\n{row}\n")
    assert sql("select min(x)::varchar from 'a.csv'") == ([meaning], "")


def write_column(name: str, *cells: Any) -> None:
    rows = [{"iso": "2026-01-05", "x": cell} for cell in cells]
    lines = ["x;iso", *(f"{cell};2026-01-05" for cell in cells)]
    Path(name).write_text("\n".join(lines) if name.endswith("csv") else json.dumps(rows))


@pytest.mark.parametrize("name", ["a.csv", "a.json"])
@pytest.mark.parametrize(
    ("cells", "first"),
    [
        (["02-01-2026", "03-25-2026"], "2026-02-01"),
        (["2/1/2026"] * 3000 + ["n/a", "10/13/2026"], "2026-02-01"),
        (["2/13/2026 9:30", "10/1/2026 12:30:05.5"], "2026-02-13 09:30:00"),
        ([1] * 21_000 + [0.5], "0.5"),
    ],
)
@pytest.mark.soak_except(
    "cells0-2026-02-01-a.csv",
    "cells1-2026-02-01-a.json",
    "cells2-2026-02-13 09:30:00-a.json",
    "cells3-0.5-a.csv",
)
def test_all_values_decide(name: str, cells: list[Any], first: str) -> None:
    write_column(name, *cells)
    query = f"select min(x)::varchar from '{name}' where iso = date '2026-01-05'"
    found, warning = sql(query)
    if "compared as text" in warning:
        found, warning = sql(query.replace(f"'{name}'", ADVICE.findall(warning)[0]))
    assert (found, warning) == ([first], "")


def test_sorting_does_not_change_the_type_of_dates() -> None:
    write_column("a.csv", "01/13/2026", "n/a")
    found, warning = sql("select x[1:2] from 'a.csv' where x::varchar = '01/13/2026' order by x")
    assert found == ["01"]
    assert "compared as text" in warning
    assert "as text" in sql("select max(x) from 'a.csv' where iso > strptime('2020', '%Y')")[1]


def test_dates_that_duckdb_reads_have_a_warning_with_a_way_out() -> None:
    Path("a.csv").write_text("k,x\n1,2/13/2026\n")
    Path("b.csv").write_text("k,x\n2,3/1/2026\n")
    assert sql("select x from read_csv('a.csv')") == (["2026-02-13"], "")
    _, warning = sql("select x from read_csv('*.csv', union_by_name=true)")
    assert sql(f"select max(x) from {ADVICE.findall(warning)[0]}") == (["2026-03-01"], "")
    write_column("a.csv", "2/13/2026", "n/a")
    (way,) = re.findall("write (.+?) for", sql("select max(x) from read_csv('a.csv')")[1])
    assert sql(f"select max({way})::date from read_csv('a.csv')") == (["2026-02-13"], "")


def test_late_rows_of_json_keep_text_and_columns() -> None:
    first = '{"a": "x", "n": 1, "p": "n/a", "o": {"b": 1}}\n' * 21_000
    late = [{"a": 5, "n": 0.5, "p": n, "o": {f"f{n}": 1}, f"f{n}": 1} for n in range(60)]
    Path("a.jsonl").write_text(first + "\n".join(map(json.dumps, late)))
    query = "select [count_if(a like 'x%'), sum(n), max(p), sum(o.b), sum(f7)] from 'a.jsonl'"
    assert sql(query)[0] == [[21_000, 21_030, 59, 21_000, 1]]


def test_a_limit_ends_before_a_broken_line() -> None:
    Path("a.jsonl").write_text('{"a": 1, "b": null}\n' * 50_000 + '{"a')
    found, warning = sql("select a from 'a.jsonl' limit 1")
    assert found == [1]
    assert "can't be read to its end" in warning
    assert "Malformed" in run_here("sql", "select sum(a) from 'a.jsonl'", status=1)[1]


def test_dates_in_a_map_are_read() -> None:
    Path("a.json").write_text(json.dumps([{"x": {f"k{n}": "25-03-2026"}} for n in range(300)]))
    found, warning = sql("select max(x['k1']) from 'a.json'")
    assert found == ["2026-03-25"]
    assert sql(f"select max(x['k1']) from {ADVICE.findall(warning)[0]}") == (found, "")


def test_json_type_and_a_join_can_ask_for_the_word() -> None:
    write_column("a.json", 1, "n/a", 2.5)
    assert sql("select count(*) from 'a.json' where json_type(x) = 'VARCHAR'")[0] == [1]
    join = "'a.json' a join 'a.json' b on a.x::varchar = b.x::varchar"
    assert sql(f"select count(*) from {join}")[0] == [3]


def test_doubtful_dates_are_never_silent() -> None:
    write_column("a.csv", "2/1/2026", "4/1/26")
    assert "no format fits" in run_here("sql", "from 'a.csv'", status=2)[1]
    write_column("a.csv", "6/17/47")
    assert "without a century" in sql("select x from 'a.csv'")[1]
    write_column("a.csv", "2/1/2026")
    assert "several meanings" in sql("select x from read_csv(['a.csv'])")[1]
    assert "does not fit" in sql("select x from read_csv('a.csv', dateformat='%d.%m.%Y')")[1]
    write_column("a.json", [{"day": "02-01-2026"}])
    assert "several meanings" in run_here("sql", "select x[1].day from 'a.json'", status=2)[1]


def test_dates_in_text_can_be_passed_on_or_parsed() -> None:
    write_column("a.csv", "2/1/2026", "n/a")
    found, warning = sql("select x from 'a.csv'")
    assert found == ["2/1/2026", "n/a"]
    assert sql(f"select a.x from {ADVICE.findall(warning)[0]}") == (["2026-02-01", None], "")
    assert sql("select max(month(try_strptime(x, '%m/%d/%Y'))) from 'a.csv'") == ([2], "")


def test_only_a_real_use_is_refused(topic_with: TopicWith) -> None:
    write_column("a.csv", "2/1/2026")
    topic = topic_with('{"x": 1}')
    assert sql(f"with p as (from 'a.csv') select t.x from {topic} t, p") == ([1], "")
    for query in (
        "select max(columns('x')) from 'a.csv'",
        "select 1 from 'a.csv' where day(x) = 2",
        "summarize 'a.csv'",
    ):
        assert "several meanings" in run_here("sql", query, status=2)[1]


def test_advice_keeps_the_target_of_a_continuous_query(topic_with: TopicWith, admin: Admin) -> None:
    topic = topic_with('{"n": 1}')
    query = f"select n, a.x from {topic}, {{}}"
    into = ("--into", f"{topic}_out", "--until-end")
    write_column("a.csv", "13/1/2026")
    run_here("sql", query.format("'a.csv'"), *into)
    write_column("a.csv", "2/1/2026")
    admin.produce(topic, ['{"n": 2}'])
    _, refusal = run_here("sql", query.format("'a.csv'"), *into, status=2)
    run_here("sql", query.format(ADVICE.findall(refusal)[1]), *into)
    assert [row["x"] for row in values_of(admin, f"{topic}_out")] == ["2026-01-13", "2026-01-02"]


def test_advised_calls_keep_the_rules_for_numbers() -> None:
    write_column("a.json", 999.5, "n/a", 1200.5)
    assert sql("select max(x) from read_json('a.json', dateformat='%m-%d-%Y')")[0] == [1200.5]
    query = "select max(x) from read_csv('a.csv', decimal_separator=',', thousands='.')"
    write_column("a.csv", "52.5", "9.9937")
    assert sql(query)[0] == [52.5]
    write_column("a.csv", "999,50", "1.200,50", "12.5")
    assert "x has numbers" in run_here("sql", query, status=2)[1]


def test_the_advice_for_amounts_keeps_their_signs() -> None:
    write_column("a.csv", "$1,200.50", "($300.00)", "$5.00", "n/a")
    _, refusal = run_here("sql", "select sum(x) from 'a.csv'", status=2)
    (way,) = re.findall(r", or (.+?) for a decimal point", refusal)
    assert sql(f"select sum({way}) from 'a.csv'") == ([905.5], "")


@pytest.mark.parametrize("name", ["a.csv", "a.json"])
def test_no_value_is_null_in_a_lookup(name: str) -> None:
    write_column(name, 10, 20, "n/a")
    found, warning = sql(f"select [sum(x), count(x), count_if(x is null)] from '{name}'")
    assert found == [[30, 2, 1]]
    assert warning.count("x is null in 1 row") == 1
    assert sql(f"select x::varchar from '{name}'")[0] == ["10", "20", "n/a"]


def test_a_continuous_query_of_numbers_has_no_words(topic_with: TopicWith, admin: Admin) -> None:
    topic = topic_with(*objects("x", 1.5))
    query = f"select x from {topic} where x"
    into = ("--into", f"{topic}_out", "--until-end")
    assert "`is not null`" in run_here("sql", f"{query} <> 'n/a'", *into, status=2)[1]
    admin.produce(topic, objects("x", "n/a"))
    run_here("sql", f"{query} is not null", *into)
    assert values_of(admin, f"{topic}_out") == [{"x": 1.5}]


def test_a_field_that_duckdb_renames_keeps_its_values() -> None:
    Path("a.json").write_text(json.dumps({"id": 1, "ID": 2}))
    assert sql("select #2 from 'a.json'")[0] == [2]


def test_json_keeps_the_columns_from_its_path() -> None:
    Path("day=2026-01-02").mkdir()
    write_column("day=2026-01-02/a.json", "2026-01-02T10:00:00+02:00")
    columns = "[day::varchar, filename[-6:], hour(x at time zone 'UTC')::varchar]"
    assert sql(f"select {columns} from '*/a.json'")[0] == [["2026-01-02", "a.json", "8"]]


@pytest.mark.parametrize("cell", ["1\u00a0234,5", "1.234,5 €", "$1,234.5", "1'234.5"])
def test_the_advice_for_other_numbers_works(cell: str) -> None:
    Path("a.csv").write_text(f"id;x\n1;{cell}\n2;4\n", encoding="utf-8")
    _, refusal = run_here("sql", "select sum(x) from 'a.csv'", status=2)
    comma, point = re.findall(r"(?:write|, or) (.+?) for a decimal", refusal)
    way = comma if ",5" in cell else point
    value, file = ("x", way) if ADVICE.match(way) else (way, "'a.csv'")
    assert sql(f"select sum({value}) from {file}")[0] == [1238.5]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_json_is_the_same_as_input_and_as_a_lookup(encoding: str, topic_with: TopicWith) -> None:
    rows = [{"x": x} for x in ("n/a", "NA", 9, 100)]
    Path("a.json").write_text(json.dumps(rows, indent=2), encoding=encoding)
    run_here("produce", topic := topic_with(), "--file", "a.json")
    for table in (topic, "'a.json'"):
        assert sql(f"select [count(*), max(x)] from {table}")[0] == [[4, 100]]


def test_a_declared_type_applies_to_the_key(topic_with: TopicWith, admin: Admin) -> None:
    Path("a.csv").write_text("id,x\n7,1\n7.0,n/a\n")
    produce = ("produce", topic := topic_with(), "--csv", "--file", "a.csv", "--key-field", "id")
    assert "column x: cells such as 'n/a'" in run_here(*produce, "--types", "id=long,x=long")[1]
    assert "a.csv, line 2, column x" in run_here(*produce, "--types", "x=list<long>", status=1)[1]
    for kind in ("double", "decimal(9,2)"):
        run_here(*produce, "--types", f"id={kind}")
    assert [record.key for record in admin.consume(topic)] == [b"7"] * 6
    Path("a.csv").write_text("id,x\n7.5,1\n7.50,1\n")
    run_here(*produce, "--types", "id=json")
    assert {record.key for record in admin.consume(topic)} == {b"7", b"7.5"}
    for kind, cell in {"timestamp": "2026-01-01 10:00:00", "boolean": "TRUE"}.items():
        Path("a.csv").write_text(f"id,x\n{cell},1\n")
        run_here(*produce, "--types", f"id={kind}")
        assert cell.encode() in {record.key for record in admin.consume(topic)}


@pytest.mark.parametrize(
    "kind",
    [
        "long",
        "double",
        "string",
        {"type": "bytes", "logicalType": "decimal", "precision": 9, "scale": 2},
    ],
)
def test_a_schema_gives_the_same_keys_and_warnings(
    kind: Any, topic_with: TopicWith, admin: Admin, tmp_path: Path
) -> None:
    Path("a.csv").write_text("id,x,land\n7,1,NA\n7.00,n/a,NA\n")
    schema = avro_file(tmp_path, id=kind, x=["null", "long"], land=["null", "string"])
    produce = ("produce", topic := topic_with(), "--csv", "--file", "a.csv", "--key-field", "id")
    _, notes = run_here(*produce, "--registry", "local", "--schema", str(schema))
    assert re.findall(r"column (\w+): cells such as", notes) == ["x"]
    keys = {record.key for record in admin.consume(topic)}
    assert keys == ({b"7", b"7.00"} if kind == "string" else {b"7"})
