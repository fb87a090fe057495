"""The rows of a table become the same records in chunks as they do one by one."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest

from raftlog.clients.records.text.record_types import CHUNK_RECORDS, Chunk, parts_of
from raftlog.pipelines.tables.writing import Rows
from tests.waiting import WAIT_S

COUNT = CHUNK_RECORDS + 1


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
        pytest.param("text", "x" * 5000, "x", False, id="large"),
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


def test_plain_rows_need_no_import_of_pandas(tmp_path: Path) -> None:
    table = pa.table({"n": [1, None], "x": [1.5, 2.0], "text": ["a", '"'], "list": [[1], []]})
    with pa.ipc.new_stream(tmp_path / "rows", table.schema) as file:
        file.write(table)
    program = (
        "import sys, pyarrow; from raftlog.pipelines.tables.writing import Rows;"
        "rows = Rows(pyarrow.ipc.open_stream(sys.argv[1]), 'text');"
        "print(len(list(rows.records_in_chunks())), 'pandas' in sys.modules)"
    )
    command = [sys.executable, "-c", program, str(tmp_path / "rows")]
    assert subprocess.check_output(command, text=True, timeout=WAIT_S).split() == ["2", "False"]
