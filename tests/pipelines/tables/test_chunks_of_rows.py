"""The rows of a table become the same records in chunks as they do one by one."""

from __future__ import annotations

from typing import Any

import pyarrow as pa
import pytest

from raftlog.clients.records.text.record_types import Chunk, parts_of
from raftlog.pipelines.tables.writing import ROWS_PER_CHUNK, Rows

COUNT = ROWS_PER_CHUNK + 1


@pytest.mark.parametrize(
    ("name", "usual", "last", "is_chunked"),
    [
        ("city", "Köln", None, True),
        ("_key", "a", "b", True),
        ("_partition", 1, 1, True),
        ("_key", "a", None, False),
        ("_partition", 1, 2, False),
        ("_timestamp", 1_700_000_000_000, 1_700_000_000_001, False),
        ("_tombstone", False, True, False),
    ],
)
def test_only_rows_that_are_alike_share_a_chunk(
    name: str, usual: Any, last: Any, is_chunked: bool
) -> None:
    table = pa.table({"n": range(COUNT), name: [usual] * (COUNT - 1) + [last]})
    parts = list(parts_of(Rows(table.to_reader()).records_in_chunks()))
    assert [isinstance(part, Chunk) for part in parts] == (
        [True, True] if is_chunked else [False] * COUNT
    )
    expected = [record._replace(line=b"") for record in Rows(table.to_reader()).records()]
    found = Rows(table.to_reader()).records_in_chunks()
    assert [record._replace(line=b"") for record in found] == expected
