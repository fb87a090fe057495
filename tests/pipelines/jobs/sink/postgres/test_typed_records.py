"""PostgreSQL gets the types that records name in their header."""

from __future__ import annotations

import psycopg
import pytest
from psycopg.rows import dict_row

from tests.pipelines.tables.test_typed_records import all_types, check_changed_rows

from .targets import Target


@pytest.mark.parametrize("options", ["", "--upsert"])
def test_each_type_keeps_its_value(target: Target, options: str):
    target.sink(*all_types(), options=options)
    with psycopg.connect(target.database.url, row_factory=dict_row) as connection:
        rows = connection.execute("select * from orders order by _offset").fetchall()
    check_changed_rows(rows, lambda value: value)
