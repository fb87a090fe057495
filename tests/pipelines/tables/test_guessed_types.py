"""A guessed type never changes or drops a value that is shown, grouped or copied."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from raftlog import Admin, Record
from raftlog.pipelines.tables.formats.json_values import surely_fit
from raftlog.pipelines.tables.late_values import LateValues
from raftlog.pipelines.tables.scan import Scanner
from tests.in_process import run_here
from tests.pipelines.tables.lakes import Lake
from tests.pipelines.tables.test_read import NOON_MS, read, write
from tests.pipelines.tables.test_types import objects, sql

TopicWith = Callable[..., str]
ROOMS = [101, 9, "12B", 20]
SORTED = [9, 20, 101, "12B"]
VERSIONS = ["1.1", "1.10", "9", "10"]
QUERIES = {
    "from rooms": ROOMS,
    "select room, sum(room) from rooms group by room order by room": SORTED,
    "select value from versions group by value order by value": VERSIONS,
    "select sum(r) from (select room r from rooms)": [130],
}
MORE_QUERIES = {
    "select room from rooms union all select 'total'": [*map(str, ROOMS), "total"],
    "select format('{}', room) from rooms": list(map(str, ROOMS)),
    "select room from rooms where room <> n": ROOMS,
    "select room from rooms where room not in (select n from rooms) order by n": ROOMS,
    "select room, list_sort(items) from rooms": ROOMS,
    "select room ->> '$', room -> '$', count(*) over () from rooms": list(map(str, ROOMS)),
    "from rooms left join (select 9 room) using (room) order by room": SORTED,
    "select count(*) from versions a join versions b using (value)": [4],
    "select split_part(value, '.', 2) from versions order by value": ["1", "10", "", ""],
    "select * from rooms order by 1": SORTED,
    "from rooms order by #1": SORTED,
    "select distinct room from rooms order by all": SORTED,
    "select room, count(*) from rooms group by all order by room": SORTED,
    "select r.room x, count(*) from rooms r group by all order by r.room": SORTED,
    "select value from versions group by all order by all": VERSIONS,
    "select first(room), n from rooms group by all order by 1": SORTED,
    "select room, room = n + 8, room in (select 9) from rooms order by n": ROOMS,
    "select room as n from rooms order by n desc": [101, 20, 9, "12B"],
    "select r.* exclude (r.n, ok) rename (room as x) from rooms r order by x": SORTED,
    "select room from rooms union select room from rooms order by room": SORTED,
    "select room from rooms union select 50 order by 1": [9, 20, 50, 101, "12B"],
    "select sum(room) from (select room from rooms union all select 0.5)": [130.5],
    "with t(a) as (from rooms) select a, a + 1 from t order by a": SORTED,
    "with rooms as (select 'x' room) select max(room) from rooms": ["x"],
    "with recursive t(a, i) as (select room, 0 from rooms union all "
    "select a, i + 1 from t where i < 1) select sum(a) from t": [260],
    "select room, sqrt(room), room::int, round(room / 2) from rooms": ROOMS,
    "select room, sum(room) over (order by room range 5 preceding) from rooms order by n": ROOMS,
    "select rank() over (order by room) from rooms order by n": [3, 1, 4, 2],
    "select list(room order by room) from rooms": [SORTED],
    "select string_agg(room, ' ' order by room) from rooms where n > 1": ["20 12B"],
    "select percentile_cont(0.5) within group (order by room) from rooms": [20],
    "select room // 100 from rooms group by room // 100 order by room // 100": [0, 1, None],
    "select room from rooms group by room having room > 10 order by 1": [20, 101],
    "select room from rooms where room = '12B'": ["12B"],
    "select room from rooms where room <> 101": ROOMS[1:],
    "select room from rooms where room in (9, '12B', '20')": ROOMS[1:],
    "select room from rooms where room like '1%'": [101, "12B"],
    "select room from rooms where room = (select max(room) from rooms)": [101],
    "select room from rooms where room in (select n + 7 from rooms)": [9],
    "select room from rooms where room in (select name from names)": [9, "12B"],
    "select name from names where name in (select room from rooms)": ["12B", "9"],
    "select room::varchar || lower(room) from rooms where n = 2": ["12B12b"],
    "select coalesce(room, 0) from rooms": ROOMS,
    "select case when n > 0 then room else 'none' end from rooms": ["none", *ROOMS[1:]],
    "select case room when 9 then 1 else 0 end from rooms": [0, 1, 0, 0],
    "select avg(coalesce(room, 0)) from rooms": [32.5],
    "select sum(nullif(room, 9)) from rooms": [121],
    "select arg_max(n, room) from rooms": [0],
    "select count(distinct room) from rooms": [4],
    "select a.room from rooms a join rooms b on a.room = b.room order by 1": SORTED,
    "select room from rooms join names on room = name order by 1": [9, "12B"],
    "select room from rooms join (select name room from names) using (room) order by 1": [9, "12B"],
    "select room from rooms left join (values (9)) v(room) using (room) order by 1": SORTED,
    "select room from rooms join versions on room = value": [9],
    "select max(value) from names where exists (from versions where value > 9)": ["tea"],
    "select door.room from rooms order by door.room": SORTED,
    "select max(door['room']) + max(items[1]) from rooms": [202],
    "select list_sum(items) from rooms": [101, 9, None, 20],
    "select i from rooms, unnest(items) u(i) order by i": SORTED,
    "select max(s.r) from (select {'r': room} s from rooms)": [101],
    "select max(room) from (select unnest(door) from rooms)": [101],
    "select max(columns('room')) from rooms": [101],
    "select max from (summarize select room from rooms)": ["101"],
    "select room from rooms where ok": [101, "12B"],
    "select ok from rooms": [True, False, True, "maybe"],
    "select count_if(ok) + count(*) filter (ok = false) from rooms": [3],
    "select value, value * 2 from versions where value < 5": VERSIONS[:2],
    "select value from versions where value = '1.10'": ["1.10"],
    "select count(distinct value), sum(value) from versions": [4],
}


@pytest.fixture(scope="module")
def hotel(admin: Admin) -> None:
    rooms = [
        {"room": room, "n": n, "ok": ok, "door": {"room": room}, "items": [room]}
        for n, (room, ok) in enumerate(zip(ROOMS, [True, False, True, "maybe"], strict=True))
    ]
    names = [{"name": "12B", "value": "tea"}, {"name": "9", "value": "cup"}]
    for topic, values in {"rooms": rooms, "names": names, "versions": VERSIONS}.items():
        admin.create_topic(topic, partitions=1)
        admin.produce(topic, values)


@pytest.mark.usefixtures("hotel")
@pytest.mark.parametrize(
    "query", [*QUERIES, *(pytest.param(each, marks=pytest.mark.long) for each in MORE_QUERIES)]
)
def test_each_use_gets_its_own_form(query: str) -> None:
    assert sql(query)[0] == (QUERIES | MORE_QUERIES)[query]


@pytest.mark.usefixtures("hotel")
def test_only_arithmetic_warns_and_columns_keep_their_names() -> None:
    assert sql("from rooms order by room")[1] == ""
    printed, warning = run_here("sql", "select room, room + 1 from rooms where n = 2", "--json")
    assert json.loads(printed) == {"room": "12B", "(room + 1)": None}
    assert "offset 2: the value has '12B' in room, which is null where" in warning
    assert "_error" not in warning


@pytest.mark.usefixtures("hotel")
def test_an_export_warns_and_still_has_numbers(tmp_path: Path) -> None:
    path = tmp_path / "a.parquet"
    assert (
        "--types room=long" in run_here("sql", "select room from rooms", "--output", str(path))[1]
    )
    assert sql(f"select a.room from '{path}' order by room") == (SORTED, "")
    found, warning = sql(f"select max(room) + sum(room) from '{path}'")
    assert (found, "room is null in 1 row" in warning) == ([231], True)


@pytest.mark.parametrize("condition", ["like '12%'", "= '12B'"])
def test_a_query_finds_text_after_the_sample(condition: str, topic_with: TopicWith) -> None:
    topic = topic_with(*objects("x", 1, 2, "12B", 4, 5))
    assert sql(f"from {topic} where x {condition}", "--sample", "2") == (["12B"], "")
    query = f"from {topic_with(*objects('x', *range(5)))} where x {condition}"
    run_here("sql", query, "--sample", "2", status=2 if "like" in condition else 1)


@pytest.mark.usefixtures("hotel")
def test_a_declared_type_applies_everywhere() -> None:
    assert sql("from rooms", "--types", "room=long")[0] == [101, 9, None, 20]
    assert sql("select max(room) from rooms", "--types", "room=string") == (["9"], "")
    assert sql("select count(distinct value) from versions", "--types", "value=double")[0] == [3]


def test_words_get_no_advice_for_numbers(topic_with: TopicWith) -> None:
    topic = topic_with(*objects("kind", "phone", "phone", ["case"]))
    found, warning = sql(f"select count(*) from {topic} where kind = 'phone'")
    assert found == [2]
    assert "--types kind=json" in warning
    assert "double" not in warning


@pytest.mark.usefixtures("cluster")
@pytest.mark.parametrize("cells", [["9.50", "100.00", "n/a"], ["100,00", "9,50", "n/a"]], ids=str)
def test_sorting_keeps_the_cells_of_a_file(cells: list[str], tmp_path: Path) -> None:
    (path := tmp_path / "a.csv").write_text("x;id\n" + "".join(f"{x};a\n" for x in cells[::-1]))
    query = f"from '{path}' order by x"
    if "9,50" in cells:
        assert "compared as text" in run_here("sql", query, status=2)[1]
        query += "::varchar"
    assert sql(query)[0] == cells


@pytest.mark.parametrize("odd", ["12B", 1.5, [1]], ids=str)
def test_a_value_after_the_sample_stays(odd: Any, topic_with: TopicWith) -> None:
    topic = topic_with(*objects("x", 1, 2, odd, 4, 5))
    assert sql(f"from {topic}", "--sample", "2") == ([1, 2, odd, 4, 5], "")
    assert sql(f"select sum(x) from {topic}", "--sample", "2")[0] == [13.5 if odd == 1.5 else 12]


def around(usual: Any, odd: Any) -> list[Any]:
    """Return values of which a sample of two misses the odd one."""
    return [usual, usual, odd, usual, usual]


@pytest.mark.parametrize(
    ("usual", "odd"),
    [
        ({"a": "b"}, "open"),
        ({"a": 1}, [1]),
        (["a"], {"a": 1}),
        ([{"a": 1}], [7]),
        ({"a": {"b": 1}}, {"a": 7}),
    ],
    ids=str,
)
def test_a_query_keeps_a_late_shape(usual: Any, odd: Any, topic_with: TopicWith) -> None:
    topic = topic_with(*around({"x": usual}, {"x": odd}))
    found, warning = sql(f"from {topic} where x is not null", "--sample", "2")
    assert found == around(usual, odd)
    assert "is JSON" in warning
    assert "not fit" not in warning


@pytest.mark.parametrize(
    "query",
    [
        "select sum(door.n) / 4 from {}",
        "select max(items[1]) from {}",
        "select min(i) from {}, unnest(items) u(i)",
        "select max(n) from (select door.* from {})",
        "select d.n + 0 from (select first(door) d from {})",
        "select max(b[1]) from {} t(a, b)",
        "select max(b[1]) from (select * rename (items as b) from {})",
        "select (select first(items) from {})[1]",
        "select max((items::int[])[1]) from {}",
        "select max(u[1]) from (select [0] u union all select items from {})",
    ],
)
def test_a_query_that_needs_a_shape_keeps_it(query: str, topic_with: TopicWith) -> None:
    topic = topic_with(*around({"door": {"n": 3}, "items": [3, 4]}, {"door": "open", "items": 7}))
    found, warning = sql(query.format(topic), "--sample", "2")
    assert found == [3]
    assert "1 record does not fit" in warning


@pytest.mark.parametrize(
    "query", ["select n from {} order by x limit 1", "select arg_min(n, x) from {}"]
)
def test_a_late_shape_does_not_sort_lists_as_text(query: str, topic_with: TopicWith) -> None:
    topic = topic_with(*({"n": n, "x": x} for n, x in enumerate([[10], [9], "none", [11], [100]])))
    assert sql(query.format(topic), "--sample", "2")[0] == [1]


def test_one_misfit_hides_no_other_value(topic_with: TopicWith) -> None:
    topic = topic_with(*around({"n": 1, "x": {"a": 1}}, {"n": "?", "x": "open"}))
    found, _ = sql(f"select x, x ->> 'a' from {topic}", "--sample", "2", "--types", "n=long")
    assert found == around({"a": 1}, "open")


@pytest.mark.parametrize(
    ("query", "expected"),
    [
        ("select * exclude (door) from {}", around(None, 7)),
        ("select sum(new) from {}", [7]),
        ("select max(door.b) from {}", [8]),
        ("select max(lock.c) from {}", [9]),
        ("select count(*) from {} join (select 7 as new) using (new)", [1]),
        ("select * exclude (door, lock) from {}", around(None, 7)),
        ("select max(columns('^new')) from {}", [7]),
    ],
)
def test_a_query_has_a_late_field(query: str, expected: list[Any], topic_with: TopicWith) -> None:
    topic = topic_with(
        *around({"door": {"a": "b"}}, {"door": {"b": 8}, "new": 7, "lock": {"c": 9}})
    )
    assert sql(query.format(topic), "--sample", "2") == (expected, "")


def test_a_query_looks_into_a_field_that_is_null_in_the_sample(topic_with: TopicWith) -> None:
    topic = topic_with(*around({"x": None}, {"x": {"a": 1}}))
    assert sql(f"select x.a from {topic}", "--sample", "2") == (around(None, 1), "")


def test_a_sample_without_fields_gets_late_ones(topic_with: TopicWith) -> None:
    topic = topic_with(*around("{}", {"x": 1}))
    assert sql(f"from {topic}", "--sample", "2") == (around(None, 1), "")
    assert read(topic, sample=2)["x"].to_pylist() == around(None, 1)


def test_a_larger_sample_is_advised_only_if_it_may_help(topic_with: TopicWith) -> None:
    command = ("sql", f"select y from {topic_with(*objects('x', *range(5)))}", "--sample", "2")
    assert "--sample" not in run_here(*command, status=2)[1]
    assert "raise --sample" in run_here(*command, "--types", "x=long", status=2)[1]


@pytest.mark.long
@pytest.mark.parametrize("command", ["consume", pytest.param("sql", marks=pytest.mark.soak)])
def test_an_export_has_late_shapes_and_fields(
    command: str, topic_with: TopicWith, tmp_path: Path
) -> None:
    rows: list[dict[str, Any]] = [{"x": {"a": "b"}}] * 50_000
    rows[20_000] = {"x": "open"}
    rows[44_000] = {"x": [], "new": 7}
    topic = topic_with(*rows)
    path = tmp_path / "a.parquet"
    source = topic if command == "consume" else f"from {topic}"
    _, notes = run_here(command, source, "--output", str(path), "--timeout", "60")
    table = pq.read_table(path)
    assert list(map(json.loads, table["x"].to_pylist())) == [row["x"] for row in rows]
    assert table["new"].to_pylist() == [row.get("new") for row in rows]
    assert "not fit" not in notes
    assert notes.count("x is JSON") == 1


@pytest.mark.parametrize("sample", [2, 100])
@pytest.mark.parametrize("index", [0, 2])
@pytest.mark.soak_except("0-2", "2-100")
def test_a_superseded_value_widens_no_type(index: int, sample: int, topic_with: TopicWith) -> None:
    values: list[Any] = [("a", 1), ("b", 2), ("c", 3), ("d", 4)]
    values.insert(index, ("c", "n/a"))
    topic = topic_with(*(Record(json.dumps({"x": x}), key=key) for key, x in values))
    assert read(topic, latest=True, sample=sample)["x"].to_pylist() == [1, 2, 3, 4]
    query = f"select distinct typeof(x) from {topic}"
    assert sql(query, "--latest", topic, "--sample", str(sample)) == (["BIGINT"], "")


def test_a_latest_value_after_the_sample_stays(topic_with: TopicWith) -> None:
    values = around(1, 2.5)
    topic = topic_with(*(Record(json.dumps({"x": x}), key=str(n)) for n, x in enumerate(values)))
    assert read(topic, latest=True, sample=2)["x"].to_pylist() == values
    assert sql(f"from {topic}", "--latest", topic, "--sample", "2") == (values, "")


def test_the_fields_of_deleted_keys_keep_their_columns(topic_with: TopicWith) -> None:
    deleted = Record('{"old": 1, "x": "n/a"}', key="a")
    topic = topic_with(deleted, Record('{"x": 1}', key="b"), Record(None, key="a"))
    table = read(topic, latest=True, sample=2)
    assert table.select([0, 1]).to_pylist() == [{"old": None, "x": 1}]
    assert table["old"].type == pa.int64()


def test_read_covers_values_after_the_sample(topic_with: TopicWith) -> None:
    usual = {"room": 1, "door": {"a": 1}, "rare": None}
    odd = {"new": True, "room": "12B", "door": "open", "rare": 7}
    with pytest.warns(RuntimeWarning, match="types='room=long"):
        table = read(topic_with(usual, usual, odd, usual, usual), sample=2)
    assert table["_error"].null_count == 5
    assert table.select(list(odd)).to_pylist()[2] == odd | {"room": '"12B"', "door": '"open"'}


@pytest.mark.parametrize("odd", ["9007199254740993", "0.1234567890123456789", "1e-400", "true"])
def test_the_quick_check_passes_only_exact_doubles(odd: str) -> None:
    kind = pa.struct({"x": pa.list_(pa.float64())})
    assert surely_fit(pa.array([b'{"x": [1, 2.5, null]}', None]), kind)
    assert not surely_fit(pa.array([b'{"x": [1, %s]}' % odd.encode()]), kind)


def test_a_late_list_among_objects_is_kept_with_a_warning(topic_with: TopicWith) -> None:
    values = [{"n": 1}, {"n": 2}, [], {"n": 4}, {"n": 5}]
    topic = topic_with(*(Record(json.dumps({"x": x})) for x in values))
    with pytest.warns(RuntimeWarning, match="x is JSON"):
        assert [json.loads(x) for x in read(topic, sample=2)["x"].to_pylist()] == values


def test_a_value_after_until_widens_no_type(topic_with: TopicWith) -> None:
    values = enumerate([1, 2, "12B", 4, 5], NOON_MS)
    topic = topic_with(*(Record(json.dumps({"x": x}), timestamp_ms=ms) for ms, x in values))
    assert read(topic, sample=2, until=NOON_MS + 2)["x"].to_pylist() == [1, 2]


@pytest.fixture
def expiring(topic_with: TopicWith, admin: Admin, monkeypatch: pytest.MonkeyPatch) -> str:
    """A topic that loses its first record as soon as a scan has fetched all five in one chunk."""
    topic = topic_with(*(Record(json.dumps({"n": n}), key=str(n)) for n in (1, 2, 2.5, 4, 5)))
    chunks = Scanner.chunks

    def deleting(*arguments: Any, **options: Any) -> Iterator[Any]:
        for chunk in chunks(*arguments, **options):
            if len(chunk.batch) == 5:
                admin.delete_records(topic, before_offset=1)
            yield chunk

    monkeypatch.setattr(Scanner, "chunks", deleting)
    monkeypatch.setattr("raftlog.pipelines.jobs.sink.appends.reading.SAMPLE_DEFAULT", 2)
    monkeypatch.setattr("raftlog.pipelines.jobs.sink.upserts.builder.FIRST_SAMPLE", 2)
    return topic


def test_read_survives_retention_during_the_check(expiring: str) -> None:
    with pytest.warns(RuntimeWarning, match="oldest records were deleted"):
        assert read(expiring, sample=2)["n"].to_pylist() == [2, 2.5, 4, 5]


@pytest.mark.parametrize("options", [[], ["--upsert"]], ids=str)
@pytest.mark.soak_except("delta-[]", "iceberg-['--upsert']")
def test_a_new_sink_survives_retention_during_the_check(
    options: list[str], lake: Lake, expiring: str
) -> None:
    assert "oldest records were deleted" in lake.notes(expiring, *options)
    assert sorted(map(float, lake.column())) == [2, 2.5, 4, 5]


def test_a_wider_type_holds_the_earlier_values(topic_with: TopicWith) -> None:
    values = [1, 2**53 + 1, 1.5, 4]
    assert read(topic_with(*objects("x", *values)), sample=2)["x"].to_pylist() == values


@pytest.mark.long
def test_a_large_result_has_a_late_value(topic_with: TopicWith) -> None:
    values = [*range(70_000), "12B", *range(6000)]
    topic = topic_with(*objects("x", *values))
    assert sql(f"select x, repeat('a', 500) from {topic}") == (values, "")


@pytest.mark.long
def test_the_last_attempt_checks_all_records(
    topic_with: TopicWith, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "raftlog.pipelines.tables.sql.engine.LateValues", lambda: LateValues(restarts_max=0)
    )
    topic = topic_with(*objects("x", 1, "12B", 1.5, 4))
    assert sql(f"from {topic}", "--sample", "2") == ([1, "12B", 1.5, 4], "")
    assert sql(f"select sum(x) from {topic}", "--sample", "2")[0] == [6.5]


@pytest.mark.long
@pytest.mark.parametrize("options", [[], ["--upsert"]], ids=str)
@pytest.mark.soak_except("delta-[]", "iceberg-['--upsert']")
def test_a_new_table_covers_the_backlog(
    options: list[str], lake: Lake, topic_with: TopicWith
) -> None:
    rows: list[dict[str, Any]] = [{"n": n, "title": "Up"} for n in range(40_000)]
    rows[30_000] = {"n": "12B", "title": 1776}
    topic = topic_with(*(Record(json.dumps(row), key=str(row["n"])) for row in rows))
    assert "--types n=long" in lake.notes(topic, *options)
    assert {each.strip('"') for each in lake.column()} == {str(row["n"]) for row in rows}
    assert set(lake.column("title")) == {"Up", "1776"}


@pytest.mark.long
@pytest.mark.parametrize("command", [pytest.param("consume", marks=pytest.mark.soak), "sql"])
def test_an_export_starts_again(command: str, topic_with: TopicWith, tmp_path: Path) -> None:
    values = [*range(70_000), "12B", *range(6000)]
    topic = topic_with(*objects("x", *values))
    path = tmp_path / "a.parquet"
    source = topic if command == "consume" else f"from {topic}"
    _, notes = run_here(command, source, "--output", str(path), "--timeout", "60")
    assert list(map(json.loads, pq.read_table(path)["x"].to_pylist())) == values
    assert "not fit" not in notes
    assert list(tmp_path.iterdir()) == [path]


@pytest.mark.parametrize("values", [ROOMS, ["Alien", 1776, "Up"]], ids=["numbers", "text"])
def test_a_copy_has_the_same_values(values: list[Any], topic_with: TopicWith, admin: Admin) -> None:
    with pytest.warns(RuntimeWarning, match="types='x="):
        table = read(topic_with(*objects("x", *values)))
    assert table["x"].null_count == 0
    write(copy := topic_with(), table)
    assert [json.loads(record.value or b"")["x"] for record in admin.consume(copy)] == values


def test_a_new_table_has_all_rows(lake: Lake, topic_with: TopicWith) -> None:
    assert "--types n=long" in lake.notes(topic_with(*objects("n", *ROOMS)))
    assert list(map(json.loads, lake.column())) == ROOMS


@pytest.mark.long
def test_an_existing_table_keeps_its_type(lake: Lake, topic_with: TopicWith, admin: Admin) -> None:
    lake.sink(topic := topic_with(*objects("n", 1)))
    admin.produce(topic, objects("n", *ROOMS))
    assert "--types n=long" in lake.refusal(topic)
    lake.sink(topic, "--types", "n=long")
    assert (lake.read()["n"].type, lake.errors.column("_offset")) == (pa.int64(), [3])


@pytest.mark.long
def test_latest_rows_keep_all_values(lake: Lake, topic_with: TopicWith) -> None:
    topic = topic_with(*(Record(value, key=value) for value in objects("n", *ROOMS)))
    assert sql(f"select n from {topic} order by n", "--latest-rows", topic) == (SORTED, "")
    for query in ("sum(n)", "sum(columns('^n$'))"):
        found, warning = sql(f"select {query} from {topic}", "--latest-rows", topic)
        assert (found, "offset 2" in warning) == ([130], True)
    assert "--types n=long" in lake.notes(topic, "--upsert")
    refusal = lake.refusal(topic, "--upsert", "--types", "n=long")
    assert "can't hold '12B'" in refusal
    assert "Traceback" not in refusal
    assert lake.column() == list(map(str, ROOMS))
