"""The JSON that is written for the rows of a table."""

from __future__ import annotations

from decimal import Decimal

import pyarrow as pa
import pytest

from raftlog import InvalidArgument
from raftlog.base.text import exact_json
from raftlog.pipelines.tables.formats.types import UNKNOWN
from raftlog.pipelines.tables.json_texts import json_objects
from raftlog.pipelines.tables.rows import json_rows, json_values

COLUMNS = [
    pa.array([0, 2**64 - 1, None], pa.uint64()),
    pa.array([True, False, None]),
    pa.array([1.0, -0.0, 1e22, float("nan"), float("-inf"), None]),
    pa.array([Decimal("1.50"), Decimal("0.00"), None]),
    pa.array([[{"a": "b, c"}, None], [], None]),
    pa.array(["a", "b\n", None]).dictionary_encode(),
    pa.array(["1", '{"a":1.0,\n"b":[1,2]}', None], pa.json_()),
    pa.array([b"", b"\xff\n", None]),
    pa.array([0, 1500, None], pa.timestamp("ms", "UTC")),
    pa.nulls(2),
    *(pa.array(["", f"é{chr(code)}😀", None]) for code in (0, 10, 31, 32, 34, 47, 92, 127, 0x2028)),
]


@pytest.mark.parametrize("column", COLUMNS, ids=lambda column: str(column.type))
def test_columns_give_the_same_bytes_as_rows(column: pa.Array) -> None:
    whole = pa.record_batch({'a "b"\n': column, "ü": column})
    for batch in (whole, whole[1:], whole[:1], whole[1:2], whole[:0], whole.select([])):
        expected = list(map(exact_json.dumps, json_rows(batch)))
        assert json_objects(batch, UNKNOWN, is_avro=False) == expected


@pytest.mark.parametrize(
    ("kind", "number", "text"),
    [
        (pa.timestamp("ns"), -1, "1969-12-31T23:59:59.999999999"),
        (pa.timestamp("ns", "Asia/Tokyo"), 120_000, "1970-01-01T00:00:00.000120Z"),
        (pa.timestamp("us"), 100_000, "1970-01-01T00:00:00.100"),
        (pa.timestamp("s"), 253_402_300_800, "+10000-01-01T00:00:00"),
        (pa.timestamp("us"), 2**63 - 1, "infinity"),
        (pa.date64(), -1, "1969-12-31"),
        (pa.time64("us"), 86_400 * 10**6, "24:00:00"),
    ],
)
def test_times(kind: pa.DataType, number: int, text: str) -> None:
    assert json_values(pa.array([None, number], pa.int64()).view(kind)) == [None, text]


def test_text_that_is_not_utf_8_is_refused() -> None:
    batch = pa.record_batch({"name": pa.array([b"\xff"]).view(pa.string())})
    with pytest.raises(InvalidArgument, match="column name"):
        json_objects(batch, UNKNOWN, is_avro=False)
