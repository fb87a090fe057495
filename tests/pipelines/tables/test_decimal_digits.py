"""Wherever two decimals meet, they keep all their digits, or the query says that they do not."""

from __future__ import annotations

from collections.abc import Iterator
from decimal import Decimal
from typing import Any

import duckdb
import pyarrow as pa
import pytest

from raftlog.clients.connection.errors import InvalidArgument
from raftlog.pipelines.tables.sql.decimals.widening import with_all_digits

CENTS = Decimal("0.01")
FINE = Decimal("0.0149")
LARGE = Decimal("1234567890123456789012345678901234567")
COLUMNS = {"cents": (CENTS, 2), "fine": (FINE, 4), "large": (LARGE, 0)}
# Each of these gives FINE.
VALUES = (
    "case when id = 1 then fine else cents end",
    "case when id = 1 then cents * 1.49 else cents end",
    "coalesce(fine, cents)",
    "coalesce(null, 0.0149, cents)",
    "coalesce(nullif(cents, cents), '0.0149')",
    "coalesce(coalesce(fine, cents), cents * 1.0)",
    "coalesce(fine::decimal(38,4), fine::decimal(38,1))",
    "coalesce(sum(fine), sum(cents), 0)",
    "coalesce((select max(fine) from t), cents)",
    "ifnull(fine, cents)",
    "if(id = 1, fine, cents)",
    "greatest(cents, fine)",
    "least(fine, cents + 1, id)",
    "nullif(fine, cents)",
    "lag(cents, 1, fine) over ()",
    "lead(id, 1, 0.0149) over ()",
    "lag(cents::decimal(4,2), 1, '0.0149') over ()",
    "[cents, fine][2]",
    "(array[cents, fine])[2]",
    "([cents] || [fine])[2]",
    "list_append([cents], fine)[2]",
    "coalesce([fine], [cents])[1]",
    "list_transform([fine], lambda x: coalesce(x, cents))[1]",
    "coalesce({'a': fine, 'b': 'x'}, {'a': cents, 'b': 'y'}).a",
    "coalesce(map {1: fine}, map {1: cents})[1]",
    "(cents > 0 and fine > 0)::int * fine",
    "(cents between 0 and 1 or fine is null)::int * (cents < 1)::int * fine",
    "fine % (cents + 1)",
    "(select max(x) from (select cents x union all select fine))",
)
QUERIES = (
    *(f"select {each} from t" for each in VALUES),
    "select cents from t union select fine from t order by cents desc",
    "select fine from t except select cents from t",
    "select max(x) from (select id, cents x from t union all by name select fine x from t)",
    "with a as (select cents x from t), b as (select fine from t) "
    "select max(x) from (from a union all from b union all select null)",
    "select max(x) from (values (0.01::decimal(38,2)), (0.0149)) v(x)",
    "select max(x) from (select cents x from t) a full join (select fine x from t) b using (x)",
    "select max(fine) from t natural full join (select cents fine from t)",
    "select coalesce(t.fine, cents) from t group by coalesce(fine, cents)",
    "select coalesce(fine, cents) x from t group by x having x > 0 order by x",
    'select "COALESCE(fine, cents)" from (select coalesce(fine, cents) from t)',
    "select coalesce(x, cents) from (select greatest(fine, cents) x, cents from t)",
)
UNEQUAL = (
    "fine = cents",
    "cents = '0.0149'",
    "cents in (fine, 5)",
    "cents in ('0.0149', '5')",
    "cents between fine and 1",
    "fine in (select cents from t)",
    "cents >= all(select fine from t)",
    "cents = any([fine])",
    "(id, cents) = (1, fine)",
    "(id, cents) in (select id, fine from t)",
    "[cents] = [fine]",
    "list_contains([cents], fine)",
    "exists (select cents from t intersect select fine from t)",
    "exists (from (select cents x from t) join (select fine x from t) using (x))",
)


@pytest.fixture(scope="module")
def database() -> Iterator[Any]:
    columns = {name: pa.array([n], pa.decimal128(38, s)) for name, (n, s) in COLUMNS.items()}
    with duckdb.connect() as opened:
        opened.register("t", pa.table({"id": [1], **columns}))
        yield opened


def first_value(database: Any, text: str, way: str | None = None) -> tuple[Any, list[str]]:
    warnings: list[str] = []
    rows = database.sql(with_all_digits(database, text, warnings.append, way))
    assert rows.columns == database.sql(text).columns
    return rows.fetchall()[0][0], warnings


@pytest.mark.parametrize("text", QUERIES)
def test_a_value_keeps_its_digits(database: Any, text: str) -> None:
    assert first_value(database, text) == (FINE, [])


@pytest.mark.parametrize("condition", UNEQUAL)
def test_a_comparison_sees_all_digits(database: Any, condition: str) -> None:
    assert first_value(database, f"select {condition} from t") == (False, [])


def test_a_query_that_loses_nothing_stays_as_it_is(database: Any) -> None:
    text = "select sum(large + 1), coalesce(max(large), 0), max(fine)::decimal(9,2) from t"
    assert with_all_digits(database, text, pytest.fail) == text


def test_describe_shows_the_wider_type(database: Any) -> None:
    text = with_all_digits(database, "describe select coalesce(cents, fine) from t", pytest.fail)
    assert database.sql(text).fetchall()[0][1] == "DECIMAL(38,4)"


def test_digits_that_do_not_fit_are_an_error(database: Any) -> None:
    with pytest.raises(duckdb.ConversionException):
        first_value(database, "select coalesce(large, fine) from t")


def test_rounding_that_remains_is_refused(database: Any) -> None:
    text = (
        "with recursive r(n, x) as (select 1, {} from t union all "
        "select n + 1, x * 1.49 from r where n < 2) select max(x) from r"
    )
    with pytest.raises(InvalidArgument, match="cast both to one type"):
        first_value(database, text.format("cents"))
    advised = text.format("cents::decimal(38,12)").replace("x * 1.49", "(x * 1.49)::decimal(38,12)")
    assert first_value(database, advised) == (FINE, [])


def test_a_stored_query_that_rounds_says_how_to_continue(database: Any) -> None:
    with pytest.raises(InvalidArgument, match=r"^fine: .*accept it$"):
        first_value(database, "select coalesce(fine, cents) from t", "accept it")
