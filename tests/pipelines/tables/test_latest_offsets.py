"""The last records of a topic are read whole, or not at all."""

from __future__ import annotations

import pyarrow as pa
import pytest

from raftlog.clients.connection.errors import ClientError
from raftlog.clients.records.record_reader.reader import Events
from raftlog.pipelines.tables.table import Chunk, Cut, LatestOffsets


def test_a_key_that_compaction_removes_between_the_passes_is_an_error() -> None:
    offsets = {0: range(2)}
    raw = pa.record_batch(
        {
            "partition": pa.array([0, 0], pa.int32()),
            "offset": [0, 1],
            "timestamp_ms": [5, 5],
            "key": [b"a", b"b"],
            "value": [b"1", b"2"],
        }
    )
    latest = LatestOffsets(Cut(offsets, is_latest=True), [Chunk(raw, offsets)])
    assert [len(rows) for rows, _ in latest.chunks([Chunk(raw, offsets)], "t", Events())] == [2]
    with pytest.raises(ClientError, match="1 keys are missing"):
        list(latest.chunks([Chunk(raw[1:], offsets)], "t", Events()))
