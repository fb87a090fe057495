"""A start converts events as columns. That gives the same rows as to convert them one by one."""

from typing import Any

import pyarrow as pa
import pytest
from msgspec import Raw

from raftlog.tables.changes.arrow_rows import convert_rows, table_of, table_of_whole
from raftlog.tables.changes.change import NO_FORM, Change
from raftlog.tables.changes.layout import ChangeLayout, Column
from raftlog.tables.changes.whole_rows import WholeRows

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
