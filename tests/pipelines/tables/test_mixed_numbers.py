"""A field of numbers that a query gets as JSON gives the results of its declared type.

A query gets such a field as JSON if it asks for its words, as in `price <> 'n/a'`.
"""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from raftlog import Admin, Record
from raftlog.pipelines.tables.formats.types import is_number
from raftlog.pipelines.tables.sampling import Survey
from tests.in_process import run_here
from tests.pipelines.tables.test_types import sql

QUERIES = Path(__file__).with_name("mixed_queries.sql").read_text(encoding="utf-8").splitlines()
TYPES = {
    "o": "price=double,qty=long,room=long,ok=boolean,ts=long,"
    "l[]=long,s.q=long,s.p=double,s.ps[]=double",
    "p": "price=double",
}
ORDERS = [
    (0, 10, 9, 101, True, 1_700_000_000_000),
    (1, 10.0, 100, 9, False, 1_700_000_001_000),
    (2, 9.5, 20, 2, True, 1_700_000_002_000),
    (3, 100.25, None, 101, None, None),
    (4, 0.0, 0, 20, False, 1_700_000_003_000),
]
PRICES = [("x", 10.0), ("101", 9.5), ("9", 0)]


@pytest.fixture(scope="module")
def topics(admin: Admin) -> None:
    orders = [
        {"id": key, "price": price, "qty": qty, "room": room, "ok": ok, "ts": ts}
        | {"l": [qty, 5], "s": {"q": qty, "p": price, "ps": [price]}}
        for key, price, qty, room, ok, ts in ORDERS
    ]
    prices = [{"price": price, "name": name} for name, price in PRICES]
    for topic, key, rows in (("o", "id", orders), ("p", "name", prices)):
        admin.create_topic(topic, partitions=1)
        admin.produce(topic, [Record(json.dumps(row), key=str(row[key])) for row in rows])


def result_of(query: str, *, is_declared: bool) -> list[str]:
    def needs_json(survey: Survey, place: tuple[str, ...], kind: Any) -> bool:
        return is_number(kind) and place != ("id",) and not is_declared

    options = []
    for topic in {"o", *re.findall(r"(?:from|join) (p)\b", query)}:
        if is_declared:
            options += ["--types", f"{topic}:{TYPES[topic]}"]
    with mock.patch.object(Survey, "_needs_json", needs_json):
        lines = run_here("sql", query, "--json", "--timeout", "30", *options)[0].splitlines()
    lines = [re.sub(r"(?<=[0-9])\.0\b", "", line) for line in lines]  # 10.0 is 10.
    return lines if re.search(r"order by (\(.*\)|[^()]*);", query) else sorted(lines)


@pytest.mark.usefixtures("topics")
@pytest.mark.parametrize(("topic", "count"), [("o", 6), ("p", 1)])
def test_only_the_guessed_columns_are_json(topic: str, count: int) -> None:
    columns = f"describe select {topic}.* from o cross join p"
    query = f"select count(*) n from ({columns}) where column_type like '%JSON%'"
    assert json.loads(*result_of(query, is_declared=False)) == {"n": count}
    assert json.loads(*result_of(query, is_declared=True)) == {"n": 0}


@pytest.mark.usefixtures("topics")
@pytest.mark.parametrize(
    "query",
    [
        *(pytest.param(each, marks=pytest.mark.soak) for each in QUERIES[:66]),
        *(pytest.param(each, marks=pytest.mark.long) for each in QUERIES[66:]),
    ],
)
def test_the_result_is_that_of_the_declared_types(query: str) -> None:
    assert result_of(query, is_declared=False) == result_of(query, is_declared=True)


@pytest.mark.long
@pytest.mark.usefixtures("cluster")
@pytest.mark.parametrize(
    ("query", "expected"),
    [
        ("select id from {0} where x = y and x >= 0", [1, 2, 4]),
        ("select id from {0} where x > 0 and x in (select y from {0}) order by id", [1, 2, 5]),
        ("select id from {0} where id * 5 not in (select x from {0}) order by id", [1, 3, 4, 5]),
        ("select avg(nullif(x, 0)) from {0}", [40]),
        ("select max(if(id < 3, x, 0)) from {0}", [100]),
        pytest.param(
            "select x - lag(x, 1, 0) over (order by id) from {0} where id < 3",
            [10, 90],
            marks=pytest.mark.soak,
        ),
        pytest.param("select id from {0} order by x, id", [4, 1, 5, 2, 3], marks=pytest.mark.soak),
        pytest.param(
            "select id from {0} join (select 100 x) using (x) order by x",
            [2],
            marks=pytest.mark.soak,
        ),
        pytest.param(
            "select list_sort(list(x)), max(x) from {0}",
            [[0, 10, 10, 100, None]],
            marks=pytest.mark.soak,
        ),
    ],
)
def test_the_spelling_in_a_file_does_not_matter(
    query: str, expected: list[Any], tmp_path: Path
) -> None:
    (path := tmp_path / "a.csv").write_text(
        "id,x,y\n1,10.0,10\n2,100.00,100\n3,n/a,n/a\n4,0.00,0\n5,10,3\n"
    )
    assert sql(query.format(f"'{path}'"))[0] == expected
