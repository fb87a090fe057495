"""Version 1 of the header with a record's types. Later releases must read this sample."""

from datetime import UTC, date, datetime
from decimal import Decimal
from math import inf
from pathlib import Path

import pyarrow as pa

from raftlog.pipelines.tables.sampling import Survey
from raftlog.pipelines.tables.unpacking import RAW

SAMPLE = Path(__file__).with_name("types-header-1") / "record.tsv"


def test_the_record_has_its_types():
    name, header, value = SAMPLE.read_text(encoding="utf-8").split()
    record = {"value": value, "headers": [{"key": name, "value": header}]}
    raw = pa.RecordBatch.from_pylist([record], RAW)
    survey = Survey("results", "value", lambda: None)
    survey.add(raw)
    columns, reasons = survey.decoder().decode(raw)
    assert not reasons
    assert [column[0].as_py() for column in columns] == [
        Decimal(7),
        datetime(2026, 1, 1, 10, tzinfo=UTC),
        b"\xff",
        [{"day": date(2026, 1, 1)}],
        [("a", inf)],
    ]
