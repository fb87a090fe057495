"""A query keeps text as it is or warns, and an extreme number does not fail it."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest

from raftlog import Admin, Record
from raftlog.pipelines.jobs.query.options import errors_topic_of
from raftlog.pipelines.jobs.query.position import Position
from raftlog.pipelines.jobs.query.source import Source
from raftlog.pipelines.jobs.query.source_types import SourceTypes
from raftlog.pipelines.jobs.query.target import Target
from raftlog.pipelines.tables.sql.overflow import HELD_BYTES_MAX, held
from tests.in_process import run_here
from tests.pipelines.tables.test_read import avro_file, read
from tests.pipelines.tables.test_types import decimal, objects, sql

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
    assert sql(f"select m * m from (select max(x) m from {topic})")[0] == [LONG_MAX**2]
    assert sql(f"select x // 2, x * x from {topic}")[0] == [1, LONG_MAX // 2]
    error = refusal(f"select x // 2, x * x * x from {topic}", status=1)
    assert "offset 1; write x::double" in error


def test_two_extreme_integers_stay_exact(topic_with: TopicWith) -> None:
    topic = topic_with(json.dumps({"x": LONG_MAX, "y": LONG_MAX}))
    assert sql(f"select x * 2 + y * 2 from {topic}")[0] == [4 * LONG_MAX]


def test_a_late_integer_fails_no_query(
    topic_with: TopicWith, monkeypatch: pytest.MonkeyPatch
) -> None:
    topic = topic_with(*objects("x", *[1] * 20_000, LONG_MAX))
    assert sql(f"select x * 2 from {topic}")[0] == [2] * 20_000 + [2 * LONG_MAX]
    monkeypatch.setattr("raftlog.pipelines.tables.sql.engine.HELD_BYTES_MAX", 1)
    assert sql(f"select x - 1 from {topic}")[0] == [0] * 20_000 + [LONG_MAX - 1]


@pytest.mark.usefixtures("cluster")
def test_an_extreme_integer_of_a_file_fails_no_query(tmp_path: Path) -> None:
    found, warning = sql(f"select id + x * x from {file_with(tmp_path, [3, LONG_MAX, 'n/a'])}")
    assert found == [10, LONG_MAX**2 + 1, None]
    assert "a.csv: the query overflows with x" in warning
    assert "overflows with id" not in warning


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


def test_quantities_in_strings_are_compared_as_numbers(prices: str) -> None:
    assert sql(f"select max(price) from {prices}") == ([100], "")
    assert sql(f"select price from {prices} where id > '1.5' order by id") == (
        ["100.00", "", "n/a"],
        "",
    )
    assert sql(f"select zip from {prices} where price < 10") == (["01234"], "")
    assert sql(f"select max(price) from {prices}", "--types", "price=string")[0] == ["n/a"]


def test_money_in_strings_is_added_exactly(topic_with: TopicWith) -> None:
    topic = topic_with(*objects("x", "0.10", "0.20", "12345678901234567.01"))
    query = f"select sum(x)::varchar from {topic} where x <> '0.2' or x > 0"
    assert sql(query) == (["12345678901234567.31"], "")


def test_a_continuous_query_compares_numbers_in_strings(
    topic_with: TopicWith, admin: Admin
) -> None:
    topic = topic_with(*objects("x", "9", "10", "100"))
    words = (f"select x from {topic} where x > 9", "--into", f"{topic}_2", "--until-end")
    run_here("sql", *words)
    admin.produce(topic, objects("x", "9.001", "a", "b", "c", "d", "e", "8", "20"))
    assert "lacks 5 records" in refusal(*words, status=1)
    assert sql(f"select x from {topic}_2 order by x")[0] == ["9.001", "10", "20", "100"]
    assert sql(f'select count(*) from "{errors_topic_of(f"{topic}_2")}"')[0] == [5]


def test_a_stored_query_of_numbers_in_strings_says_how_to_continue(
    topic_with: TopicWith, admin: Admin, monkeypatch: pytest.MonkeyPatch
) -> None:
    topic = topic_with(*objects("x", "9", "100"))
    words = (f"select x from {topic} where x > '50'", "--into", f"{topic}_2", "--until-end")
    text_of = SourceTypes.text.fget

    def without_summaries(types: SourceTypes) -> str:
        return text_of(types._replace(summaries=None))

    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(Source, "_check_texts", lambda *_: None)
        earlier_release.setattr(SourceTypes, "text", property(without_summaries))
        run_here("sql", *words)
    admin.produce(topic, objects("x", "8", "200"))
    assert "start it again, and add --accept-change" in refusal(*words, status=1)
    run_here("sql", *words, "--accept-change")
    run_here("sql", *words)
    assert sql(f"select x from {topic}_2")[0] == ["9", "200"]


def test_strings_that_a_query_has_passed_on_are_numbers(topic_with: TopicWith) -> None:
    topic = topic_with(*(Record(json.dumps({"x": x}), key=x) for x in ("1000", "2500")))
    run_here("sql", f"select _key, x from {topic}", "--into", f"{topic}_2", "--until-end")
    query = f"select count(*) from {topic}_2 where x > '500'"
    assert sql(query) == ([2], "")
    assert sql(query, "--latest-rows", f"{topic}_2") == ([2], "")


def test_strings_beside_numbers_are_not_compared_as_text(topic_with: TopicWith) -> None:
    topic = topic_with(*objects("x", "9", "10", "25", 100))
    query = f"select x from {topic} where x > '50'"
    assert sql(query)[0] == [100]
    run_here("sql", query, "--into", f"{topic}_2", "--until-end")
    assert sql(f"from {topic}_2")[0] == [100]


@pytest.mark.parametrize(
    "query",
    [
        "select x::int as x from {} order by x desc limit 1",
        "select sum(x::int) as x from {} group by _offset order by x desc limit 1",
        "select max(x) from (select * replace (x::int as x) from {})",
        "with a as (select x::int as x from {}), b as (select max(a.x) from a) from b",
        "select max(a.x) from (select x::int as x from {0}) a join {0} b on true",
        "select n from {} join (values (10)) v(n) on n::varchar = x",
    ],
)
def test_a_query_that_compares_no_text_is_not_refused(query: str, topic_with: TopicWith) -> None:
    assert sql(query.format(topic_with(*objects("x", "9", "10")))) == ([10], "")


@pytest.mark.parametrize(
    "query",
    [
        "select x::int as x from {} where x > '9'",
        "select x::int as x from {} t order by t.x desc limit 1",
        "select max(x) from (select *, x::int as x from {})",
        "select (select max(x) from {0}) from (select x::int as x from {0}) limit 1",
        "select max::int from (summarize select x from {})",
    ],
)
def test_each_use_of_numbers_in_strings_is_converted(query: str, topic_with: TopicWith) -> None:
    assert sql(query.format(topic_with(*objects("x", "9", "10")))) == ([10], "")


@pytest.mark.usefixtures("cluster")
def test_a_file_with_short_rows_gets_advice_for_a_query(tmp_path: Path) -> None:
    (path := tmp_path / "a.csv").write_text("a,b\n1,2\n3\n")
    assert "null_padding=true" in refusal(f"select a from '{path}'")
    assert sql(f"select a from read_csv('{path}', null_padding=true)")[0] == [1, 3]


@pytest.mark.parametrize("option", ["--latest", "--latest-rows"])
def test_the_strings_of_a_table_are_compared_as_numbers(
    option: str, topic_with: TopicWith, admin: Admin, monkeypatch: pytest.MonkeyPatch
) -> None:
    topic = topic_with(*(Record(json.dumps({"x": x}), key=x) for x in ("9", "10")))
    words = (f"select max(x) m, 'all' k from {topic}", option, topic)
    assert sql(*words) == ([10], "")
    view = (*words, "--into", f"{topic}_2", "--key", "k", "--until-end")
    run_here("sql", *view)
    assert sql(f"select m from {topic}_2")[0] == [10]

    start = Target.start

    def as_earlier_release(*arguments: Any) -> Position | None:
        stored = start(*arguments)
        return stored and stored.with_facts(has_numbers=False)

    admin.produce(topic, [Record(json.dumps({"x": "10.25"}), key="a")])
    with monkeypatch.context() as patch:
        patch.setattr(Target, "start", as_earlier_release)
        assert "start it again, and add --accept-change" in refusal(*view)
    run_here("sql", *view, "--accept-change")
    assert sql(f"select m from {topic}_2")[0] == [10.25]


@pytest.mark.parametrize(
    "texts",
    [["1.1", "1.10", "9.50"], ["+4917", "+49171", "0171"], ["12", "12a", "7"]],
    ids=["versions", "phone-numbers", "house-numbers"],
)
def test_sorting_keeps_the_characters_of_strings(texts: list[str], topic_with: TopicWith) -> None:
    topic = topic_with(*objects("x", *reversed(texts)))
    assert sql(f"select x from {topic} group by x order by x", "--types=x=string")[0] == texts


@pytest.mark.usefixtures("cluster")
@pytest.mark.parametrize("word", ["XL", "特大"])
def test_sorting_keeps_the_words_of_a_file(word: str, tmp_path: Path) -> None:
    (path := tmp_path / "a.csv").write_text(
        f"size,count\n38,1\n40,1\n42,1\n{word},1\n", encoding="utf-8"
    )
    assert sql(f"select size from '{path}' order by size::varchar")[0] == ["38", "40", "42", word]


@pytest.mark.usefixtures("cluster")
def test_a_file_has_numbers_also_if_most_are_missing(tmp_path: Path) -> None:
    (path := tmp_path / "a.csv").write_text("id,price\n1,9.5\n2,100\n3,n/a\n4,n/a\n5,n/a\n")
    assert sql(f"select max(price) from '{path}'")[0] == [100]
    assert sql(f"select max(price) from '{path}' where price <> 'n/a'")[0] == [100]


def test_sorting_keeps_the_codes_of_a_file(prices: str, tmp_path: Path) -> None:
    (path := tmp_path / "a.csv").write_text("sku,count\n7,1\n12,1\n8,1\n12a,1\n")
    assert sql(f"select sku from '{path}' order by sku::varchar")[0] == ["12", "12a", "7", "8"]


def test_comparing_keeps_the_phone_numbers_of_a_file(prices: str, tmp_path: Path) -> None:
    (path := tmp_path / "a.csv").write_text("id,phone\n1,+4930123\n2,+1415555\n3,+4917012\n")
    assert sql(f"select phone from '{path}' where phone >= '+49' and phone < '+50' order by phone")[
        0
    ] == ["+4917012", "+4930123"]


@pytest.mark.parametrize("stray", ["12B", True, {"a": 1}], ids=["text", "boolean", "object"])
def test_stray_json_leaves_the_numbers_of_a_schema(
    stray: Any, topic_with: TopicWith, admin: Admin, tmp_path: Path
) -> None:
    topic = topic_with(*objects("x", stray))
    admin.produce(
        topic, objects("x", 9, 100), registry="local", schema=avro_file(tmp_path, x="long")
    )
    found, warning = sql(f"select x from {topic} order by x desc")
    assert found == [100, 9, None]
    assert "offset 0" in warning
    assert "--types x=" in warning
    with pytest.warns(RuntimeWarning, match="offset 0"):
        assert read(topic)["x"].to_pylist() == [None, 9, 100]


@pytest.mark.parametrize(
    "query",
    [
        pytest.param("select * from {} order by 2", marks=pytest.mark.soak),
        pytest.param("select *, id from {} order by 2", marks=pytest.mark.soak),
        pytest.param("from {} order by all", marks=pytest.mark.soak),
        pytest.param("from {} order by #2", marks=pytest.mark.soak),
        "select max(columns('price')) from {}",
        "select max(b) from {} t(a, b)",
        "with t(a, b) as (from {}) select max(b) from t",
        "summarize {}",
    ],
)
def test_comparing_unnamed_columns_is_noticed(
    query: str, topic_with: TopicWith, tmp_path: Path
) -> None:
    run_here("produce", topic := topic_with(), "--csv", stdin="id,price\n2,100.00\n1,9.50\n")
    (path := tmp_path / "a.csv").write_text(CSV)
    found, warning = sql(query.format(topic))
    assert not warning
    if "summarize" not in query:
        assert found == ([100] if "max" in query else ["1", "2"])
    found, warning = sql(query.format(f"'{path}'"))
    if "columns" in query or "summarize" in query:
        assert "price has cells that are not plain numbers" in warning
    else:
        assert found[:2] == ([100] if "max" in query else [1, 2])


@pytest.mark.parametrize(
    "query",
    [
        pytest.param(
            "select price from {0} union select price from {0} order by 1 desc",
            marks=pytest.mark.soak,
        ),
        "select max(b) from (select a b from (select price a from {}))",
    ],
)
def test_a_column_is_followed_through_a_query(query: str, prices: str, tmp_path: Path) -> None:
    (path := tmp_path / "a.csv").write_text(CSV)
    assert float(sql(query.format(prices))[0][0]) == 100
    assert float(sql(query.format(f"'{path}'"))[0][0]) == 100


def test_a_query_that_compares_no_text_gets_no_warning(prices: str) -> None:
    assert sql(f"select _offset, *, price from {prices} order by 1") == ([0, 1, 2, 3], "")
    assert sql(f"select count(*) from {prices} order by all") == ([4], "")


def file_with(folder: Path, cells: list[Any]) -> str:
    """Write a CSV file with these cells in its column `x`, and return its name in a query."""
    path = folder / "a.csv"
    path.write_text("id,x\n" + "".join(f"1,{cell}\n" for cell in cells))
    return f"'{path}'"


@pytest.mark.usefixtures("cluster")
def test_numbers_of_a_file_are_found_in_any_form(tmp_path: Path) -> None:
    for cells in (
        ["9", "100", "-", "-", "-"],
        ["n/a"] * 1000 + ["9", "100"],
        [" 9", " 100", "n/a"],
        ["9e0", "1e2", ".5", "n/a"],
    ):
        assert sql(f"select max(x) from {file_with(tmp_path, cells)}")[0] == [100]
    limits = file_with(tmp_path, ["9", "100", "<5", ">1000"])
    assert '"<5" in x' in refusal(f"select sum(x) from {limits}", status=1)
    assert sql(f"select max(try_cast(x as double)) from {limits}")[0] == [100]
    debts = file_with(tmp_path, ["-$9", "-$100"])
    assert "has numbers such as" in refusal(f"select max(x) from {debts}")


@pytest.mark.usefixtures("cluster")
def test_long_integers_of_a_file_are_not_rounded_silently(tmp_path: Path) -> None:
    ids = file_with(tmp_path, [2**64 + 1, 2**64, "n/a"])
    assert sql(f"select distinct x from {ids} order by x")[0] == [str(2**64), str(2**64 + 1), "n/a"]
    extreme = file_with(tmp_path, [9, 10**40, 100])
    assert sql(f"select x from {extreme}")[0] == ["9", str(10**40), "100"]
    assert sql(f"select x, x from {extreme} order by x") == (["9", "100", str(10**40)], "")
    assert sql(f"select sum(x) from {extreme} where x = 9 or x > {10**40 - 1}")[0] == [
        str(10**40 + 9)
    ]
    assert "other arithmetic takes it as a double" in sql(f"select x % 2 from {extreme}")[1]
    found, warning = sql(f"select max(x) from {file_with(tmp_path, [9, 10**40, 'n/a'])}")
    assert found == [10**40]
    assert "x has more than 38 digits, so it is a double" in warning


def test_widening_an_integer_rounds_no_fraction(topic_with: TopicWith, tmp_path: Path) -> None:
    topic = topic_with(*objects("x", None, LONG_MAX))
    assert sql(f"select c * 2, x * x from (select x, coalesce(x, 0.5) c from {topic})")[0][0] == 1
    assert sql(f"select f.x * 2, t.x * t.x from {topic} t, {file_with(tmp_path, [1.5])} f")[0] == [
        3,
        3,
    ]


def test_long_ids_of_a_file_are_not_blamed_for_another_overflow(
    topic_with: TopicWith, tmp_path: Path
) -> None:
    topic = topic_with(*objects("y", LONG_MAX))
    ids = file_with(tmp_path, [2**64, 2**64 + 1])
    assert sql(f"select x - 1, y * y from {topic}, {ids} where x = {2**64 + 1}")[0] == [2**64]


def test_long_ids_of_a_topic_are_not_blamed_for_another_overflow(topic_with: TopicWith) -> None:
    topic = topic_with(*(json.dumps({"x": x, "y": LONG_MAX}) for x in (2**64, 2**64 + 1)))
    assert sql(f"select x, y * y from {topic} where x = {2**64 + 1}")[0] == [2**64 + 1]


def test_the_use_of_an_expression_changes_no_type(prices: str, tmp_path: Path) -> None:
    query = f"select case when zip is not null then price end p from {prices} order by p"
    assert sql(query)[0][:2] == ["9.50", "100.00"]
    file = file_with(tmp_path, [9, 100, "n/a"])
    assert sql(f"select sqrt(case when x > 10 then x else 0 end) from {file}")[0] == [0, 10, 0]
    assert sql(f"select c::int from (select coalesce(x, 0) c from {file} where x > 10)")[0] == [100]
    found, _ = sql(f"select coalesce(x, id::varchar) c from {file} order by c")
    assert found == ["1", "9", "100"]  # Among numbers, n/a is null.


def test_computing_with_integers_needs_no_temporary_file(
    topic_with: TopicWith, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full_disk(*arguments: Any) -> None:
        raise OSError("No space left on device")

    topic = topic_with(*objects("x", 1, 2))
    monkeypatch.setattr("pyarrow.OSFile", full_disk)
    assert sql(f"select x + 1 from {topic}")[0] == [2, 3]


def test_only_a_few_megabytes_of_a_result_are_held_back() -> None:
    batch = pa.record_batch({"x": range(8192)})
    batches = iter([batch] * 1000)
    held(batches, size_bytes_max=HELD_BYTES_MAX)
    held_count = 1000 - len(list(batches))
    assert held_count * batch.nbytes <= 4 * 2**20


def test_widening_a_decimal_leaves_its_namesake_in_a_file(
    topic_with: TopicWith, tmp_path: Path
) -> None:
    topic = topic_with(*objects("x", HUGE))
    file = file_with(tmp_path, [2**53, 2**53 + 1])
    for tables in (f"{topic} t, {file}", f"{topic} t, {file} a"):
        assert sql(f"select a.x - 1, t.x * t.x from {tables}")[0] == [2**53 - 1, 2**53]
