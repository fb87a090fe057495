"""The stored source types of a query that compares strings as numbers.

Later releases must read this sample.
"""

from pathlib import Path

import pyarrow as pa

from raftlog.pipelines.jobs.query.source_types import SourceTypes

SAMPLE = Path(__file__).with_name("query-numbers-1") / "types.txt"


def test_the_fields_with_numbers_and_their_scales_are_read():
    types = SourceTypes.of(SAMPLE.read_text(encoding="ascii"))
    assert types.fields == pa.struct(
        {"price": pa.string(), "after": pa.struct({"count": pa.string()})}
    )
    assert types.numbers == ((("price",), 2), (("after", "count"), 0))
