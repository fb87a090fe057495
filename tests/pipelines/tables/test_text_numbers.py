"""Each use of a column of text with numbers gets its own form. No test here has a cluster."""

from __future__ import annotations

import json
import re
from decimal import Decimal

import pytest

from raftlog import ClientError
from raftlog.pipelines.tables.late_values import LateValues
from tests.pipelines.tables.readers import Readers

ROOMS = ["101", "9", "12B", "20"]
SORTED = ["9", "20", "101", "12B"]
HOTEL = [
    json.dumps({"room": room, "n": n, "door": {"room": room}, "items": [room]})
    for n, room in enumerate([101, 9, "12B", 20])
]
NAMES = "(values ('12B'), ('9')) names(name)"
OF_HOTEL = {
    "select format('{}', room) from t": ROOMS,
    "select room from t union all select 'total'": [*ROOMS, "total"],
    "select room from t where room <> n": ROOMS,
    "select room from t where room not in (select n from t) order by n": ROOMS,
    "select room ->> '$' from t": ROOMS,
    "from t left join (select 9 room) using (room) order by room": SORTED,
    "select * from t order by 1": SORTED,
    "select distinct room from t order by all": SORTED,
    "select r.room x, count(*) from t r group by all order by r.room": SORTED,
    "select room as n from t order by n desc": ["101", "20", "9", "12B"],
    "select room from t union select 50 order by 1": ["9", "20", "50", "101", "12B"],
    "select rank() over (order by room) from t order by n": [3, 1, 4, 2],
    "select string_agg(room, ' ' order by room) from t where n > 1": ["20 12B"],
    "select room from t where room = '12B'": ["12B"],
    "select room from t where room <> 101": ROOMS[1:],
    "select room from t where room in (9, '12B', '20')": ROOMS[1:],
    "select room from t where room like '1%'": ["101", "12B"],
    "select room from t where room in (select n + 7 from t)": ["9"],
    f"select room from t where room in (from {NAMES}) order by 1": ["9", "12B"],
    f"select room from t join {NAMES} on room = name order by 1": ["9", "12B"],
    "select a.room from t a join t b using (room) order by 1": SORTED,
    "select case when n > 0 then room else 'none' end from t": ["none", *ROOMS[1:]],
    "select count(distinct room) from t": [4],
    "select door.room from t order by door.room": SORTED,
    "select i from t, unnest(items) u(i) order by i": SORTED,
    "select sum(room) from t where room <> '12B'": [130],
    "select sum(try_cast(room as int)) from t": [130],
    "select max(door['room']) + list_sum(first(items)) from t where n < 2": [202],
    "with u(a) as (from t) select sqrt(a) from u where a = 9": [3],
    "select count from (summarize select room from t)": [4],
}


@pytest.mark.parametrize("query", OF_HOTEL)
def test_a_word_fails_no_use_that_needs_no_number(query):
    assert Readers(*HOTEL).column(query) == OF_HOTEL[query]


@pytest.mark.parametrize(
    "use",
    [
        "sum(room)",
        "max(room)",
        "room > 10",
        "sqrt(door.room)",
        "list_sum(items)",
    ],
)
def test_a_word_fails_each_computation_and_the_advice_works(use):
    topic = Readers(*HOTEL)
    with pytest.raises(ClientError, match=r'"12B" in \S+ of t is no number; use try_cast') as error:
        topic.sql(f"select {use} from t", sample=2)
    if use == "max(room)":
        advice = re.search(r"--types (\S+)", str(error.value))[1]
        assert topic.column(f"select {use} from t", types=[advice]) == ["9"]


@pytest.mark.parametrize(
    ("values", "query", "expected"),
    [
        ([10, 20, 30, "12.50", "100"], "select [sum(v), max(v)] from t", [[172.5, 100]]),
        (["9", "9", "10.125", "9", "9"], "select max(v) from t", [Decimal("10.125")]),
        (["1e2", "+5", " 7", ".5", "n/a"], "select sum(v) from t", [Decimal("112.5")]),
        (["1.9", "1.10"], "select max(v) from t", [Decimal("1.9")]),
        (["80331", "", "01234"], "select min(v) from t", ["01234"]),
        (["Up", "42", "Nan", "7"], "select [min(v), max(v)] from t", [["7", "Up"]]),
        (["Up", "42", "Nan", "7"], "select v from t order by v desc", ["Up", "Nan", "42", "7"]),
        (["Up", "42", "Nan", "7"], "select v from t where v > 'O'", ["Up"]),
        (["Up", "42"], "select max(v) over () m from t order by m", ["Up", "Up"]),
        (["Up", "42"], "select max(v) m, 1 from t group by all order by m", ["Up"]),
        (["Up", "42"], "select max(coalesce(v, v)) from t", ["Up"]),
        (["12", "7", "12a", "9"], "select count from (summarize select v from t)", [4]),
        (["12", "7", "9"], "select max from (summarize select v from t)", ["12"]),
        ([1, 2, "12B", 4, 5], "select v from t where v like '12%'", ["12B"]),
        ([10, "n/a", 10.0], "select count(*) from t where v <> 'n/a' group by v", [2]),
        (["phone", ["case"], "phone"], "select count(*) from t where v = 'phone'", [2]),
        ([True, "maybe", False], "select count(*) from t where v = 'true'", [1]),
    ],
    ids=str,
)
@pytest.mark.parametrize("sample", [2, 100])
def test_the_answer_does_not_depend_on_the_sample(values, query, expected, sample):
    assert Readers.of(*values).column(query, sample=sample) == expected


@pytest.mark.parametrize("values", [[1, "12.5", 2, 4], ["1", "12.5", "2", "4"]], ids=str)
def test_the_last_attempt_checks_all_records(values):
    late = LateValues(restarts_max=0)
    assert Readers.of(*values).column("select sum(v) from t", sample=2, late=late) == [19.5]


def test_a_topic_of_plain_numbers_computes_with_them():
    topic = Readers("1.1", "9", "1.10", "10")
    assert topic.column("select value from t order by 1") == ["1.1", "1.10", "9", "10"]
    assert topic.column("select sum(value) from t", sample=2) == [Decimal("21.2")]


@pytest.mark.parametrize(
    ("values", "query", "expected"),
    [
        ([101, "12B"], "select count(*) from t where v = 101", 1),
        ([101, "12B"], "select count(distinct v) from t", 2),
        ([101, "12B"], "select v from t order by _offset desc", "12B"),
        (["Up", 1776], "select max(v) from t", "Up"),
        (["9", "10.25"], "select max(v) from t", 10.25),
        (["n/a", 9], "select count(v) from t", 1),
    ],
    ids=str,
)
def test_a_guess_makes_no_record_of_a_continuous_query_bad(values, query, expected):
    rows, failures = Readers.of(*values, chunk_rows=1).followed(query)
    assert (rows[0][0].as_py(), failures) == (expected, {})


@pytest.mark.parametrize("name", ["a.csv", "a.jsonl"])
@pytest.mark.parametrize("word_count", [1, 9])
def test_a_local_file_has_the_same_rule(name, word_count, tmp_path):
    values = [100, 9, *["XL"] * word_count]
    lines = ["id,v", *(f"1,{each}" for each in values)]
    if name == "a.jsonl":
        lines = [json.dumps({"v": each}) for each in values]
    (path := tmp_path / name).write_text("\n".join(lines))
    topic = Readers()
    assert topic.column(f"select distinct v from '{path}' order by v") == ["9", "100", "XL"]
    assert topic.column(f"select sum(v) from '{path}' where v <> 'XL'") == [109]
    with pytest.raises(ClientError, match=r'"XL" in v of .* is no number'):
        topic.sql(f"select sum(v) from '{path}'")


@pytest.mark.parametrize(
    "values", [[101, 9, "12B"], ["101", "9", "12B"], [101, "9", "n/a"]], ids=str
)
@pytest.mark.parametrize("use", ["max(v)", "sum(v)", "list(v order by v)", "count_if(v = 9)"])
def test_latest_rows_have_the_same_rule(values, use):
    def outcome(**options):
        try:
            return Readers.of(*values).column(f"select {use} from t", **options)
        except ClientError as error:
            return str(error)

    assert outcome(latest_rows=["t"]) == outcome()
