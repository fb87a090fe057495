"""The stored source types of a query that compares strings as numbers.

Later releases must read these samples.
"""

from pathlib import Path

import pyarrow as pa
import pytest

from raftlog.pipelines.jobs.query.source_types import SourceTypes
from tests.pipelines.tables.readers import Readers

SAMPLE = Path(__file__).with_name("query-numbers-1") / "types.txt"
WITH_SUMMARIES = Path(__file__).with_name("query-numbers-2") / "types.txt"
WITH_TYPED = Path(__file__).with_name("query-numbers-3") / "types.txt"


def test_the_fields_with_numbers_and_their_scales_are_read():
    types = SourceTypes.of(SAMPLE.read_text(encoding="ascii"))
    assert types.fields == pa.struct(
        {"price": pa.string(), "after": pa.struct({"count": pa.string()})}
    )
    scales = {place: summary.scale for place, summary in types.summaries.items()}
    assert scales == {("price",): 2, ("after", "count"): 0}


@pytest.mark.parametrize("sample", [SAMPLE, WITH_SUMMARIES, WITH_TYPED])
def test_a_stored_query_continues_to_compute_with_numbers(sample):
    topic = Readers(*(f'{{"price": {price}}}' for price in ('"9.50"', '"100"', '"free"', 0.125)))
    types = sample.read_text(encoding="ascii")
    rows, failures = topic.followed("select max(price), sum(price) from t", types=types)
    assert [each[0].as_py() for each in rows.columns] == [100, 109.625]
    assert list(failures) == [2]


def test_the_fields_whose_types_a_header_has_named_are_read():
    assert SourceTypes.of(WITH_TYPED.read_text(encoding="ascii")).typed == {("total",)}
