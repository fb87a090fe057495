"""A start converts events as columns. That gives the same rows as to convert them one by one."""

import json
from contextlib import closing
from decimal import Decimal
from typing import Any

import pyarrow as pa
import pytest
from msgspec import Raw

from raftlog.base.ids import NO_UUID
from raftlog.clients.records.captured.values import COLUMNS_HEADER
from raftlog.pipelines.jobs.query.options import Options
from raftlog.pipelines.jobs.query.query import Query
from raftlog.pipelines.jobs.query.table_rows import ChangedRows
from raftlog.pipelines.tables.changes.arrow_rows import convert_rows, table_of, table_of_whole
from raftlog.pipelines.tables.changes.change import NO_FORM, Change
from raftlog.pipelines.tables.changes.layout import ChangeLayout, Column
from raftlog.pipelines.tables.changes.whole_rows import WholeRows
from raftlog.pipelines.tables.client import NO_REGISTRY
from raftlog.pipelines.tables.rows import json_values
from raftlog.pipelines.tables.scan import Topic
from raftlog.pipelines.tables.unpacking import RAW

NUMBERS = (1, 2**63, Raw(b"1.5"), "-0.5", "12", "1.234", "1e2", "9" * 37, "9" * 20 + ".5", "NaN")
OTHERS = (None, True, "", "-", ".", "2026-01-31", [1])


@pytest.mark.parametrize(
    "kind", ["bigint", "boolean", "text", "numeric", "numeric(12,2)", "date", "integer[]"]
)
def test_columns_equal_rows(kind: str) -> None:
    layout = ChangeLayout(is_upsert=True, columns=(Column("a", "a", kind),))
    raw = pa.record_batch({"partition": [1], "offset": [2], "timestamp_ms": [3], "key": [b"k"]})
    value: Any
    for value in (*NUMBERS, *OTHERS):
        changes = [Change(1, 2, 3, "k", row={"a": value}, event_us=4)]
        expected = None if convert_rows(changes, layout) else table_of(changes, layout)
        whole = WholeRows(NO_FORM, ["c"], [4], {"a": [value]})
        assert table_of_whole(raw, whole, layout) == expected, value


def updates(ids: range, version: int) -> pa.RecordBatch:
    headers = [(COLUMNS_HEADER, b'{"id": "bigint", "version": "bigint"}')]
    rows = []
    for n in ids:
        event = {"op": "u", "source": {}, "after": {"id": n, "version": version}}
        rows.append((0, 1000 * version + n, 1, b"%d" % n, json.dumps(event).encode(), headers))
    return pa.RecordBatch.from_struct_array(pa.array(rows, pa.struct(RAW)))


def test_chunks_that_are_stored_together_keep_their_order() -> None:
    options = Options(text="select id, version from a", latest_rows=("a",), registry=NO_REGISTRY)
    chunks = (range(1), range(600), range(300), range(5, 6), range(200, 400), range(350, 700))
    with closing(Query(options, ["a"], warn=print)) as query:
        table = ChangedRows(None, Topic("a", NO_UUID, {0: range(9999)}), query, options, print)
        table.begin(None)
        expected = {}
        for version, ids in enumerate(chunks):
            table.apply(updates(ids, version))
            expected |= dict.fromkeys(ids, version)
        assert len(table.rows) == 600
        table.flush()
        rows = table.rows.select(["id", "version"]).sort_by("id")
    assert rows.to_pydict() == {"id": list(expected), "version": list(expected.values())}


@pytest.mark.parametrize("scale", [0, 2, 6, 7])
def test_decimals_are_written_without_an_exponent(scale: int) -> None:
    numbers = [Decimal(f"{digits}e-{scale}") for digits in (0, 1, -1, 1000, 10**38 - 1)]
    found = json_values(pa.array([*numbers, None], pa.decimal128(38, scale)))
    assert found == [*(Raw(f"{each:f}".encode()) for each in numbers), None]
