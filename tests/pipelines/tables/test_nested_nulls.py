"""Values that are always null keep their number within lists and maps."""

from datetime import timedelta

import duckdb
import fastavro
import pyarrow as pa
import pytest

from raftlog.base.text.file_kinds import AVRO
from raftlog.pipelines.tables.formats.nested_casts import cast_rows
from raftlog.pipelines.tables.intervals import with_durations
from raftlog.pipelines.tables.row_files import read_rows
from raftlog.pipelines.tables.rows import json_values
from tests.pipelines.tables.test_commands import rows_of
from tests.pipelines.tables.test_read import fields_of, read, write

GAPS = [None] * 9  # More than there are rows.
ROWS = [{"a": {"n": 1, "gaps": GAPS}}, None, {"b": None, "c": {"n": 2, "gaps": GAPS}}]


def maps_with(number):
    item = pa.struct({"n": number, "gaps": pa.list_(pa.null())})
    return pa.array(ROWS, pa.map_(pa.string(), item))[1:]


@pytest.mark.parametrize("number", [pa.int8(), pa.int64()])
@pytest.mark.parametrize("list_of", [pa.list_, pa.large_list, lambda item: pa.list_(item, 3)])
def test_a_cast_keeps_them(number, list_of):
    def table_with(kind):
        lists = pa.array([ROWS[::-1], None, ROWS], list_of(maps_with(kind).type))
        return pa.table({"lists": lists[1:]})

    wanted = table_with(number)
    found = cast_rows(table_with(pa.int8()), wanted.schema)
    found.validate(full=True)
    assert found == wanted


def test_a_cast_refuses_other_names():
    rows = pa.table({"a": [GAPS]})
    with pytest.raises(ValueError, match="the columns are"):
        cast_rows(rows.rename_columns(["b"]), rows.schema)


def test_a_required_field_gets_no_null_from_its_parent():
    kind = pa.struct([pa.field("n", pa.int8(), nullable=False), ("gap", pa.null())])
    rows = pa.table({"a": [{"n": 1, "gap": None}, None]})
    found = cast_rows(rows, pa.schema({"a": kind}))
    assert found.to_pylist() == rows.to_pylist()
    assert found["a"].chunk(0).field("n").null_count == 0


def test_json_has_them():
    assert json_values(maps_with(pa.int8())) == ROWS[1:]


def test_frames_with_them_are_written_and_read(topic_with):
    frame = pa.table({"maps": maps_with(pa.int8())})
    write(topic := topic_with(), frame, schema="derive")
    write(topic, pa.table({"maps": maps_with(pa.int64())}))
    assert fields_of(read(topic)).to_pylist() == frame.to_pylist() * 2


def test_results_of_sql_have_them(topic_with):
    query = "select [null, null] as gaps"
    write(topic := topic_with(), duckdb.connect().sql(query))
    assert rows_of(query) == rows_of(f"select gaps from {topic}") == [{"gaps": [None, None]}]


def test_a_sink_stores_them(lake, topic_with):
    write(topic := topic_with(), pa.table({"gaps": [GAPS]}))
    lake.sink(topic)
    assert lake.column("gaps") == [GAPS]


def test_they_stay_beside_intervals():
    query = "select [{span: interval 1 day, gap: null} for i in range(9)]"
    column = duckdb.connect().sql(query).to_arrow_table()[0].combine_chunks()
    assert with_durations(column).to_pylist() == [[{"span": timedelta(days=1), "gap": None}] * 9]


def test_an_avro_file_has_them(tmp_path):
    field = {"name": "gaps", "type": {"type": "array", "items": "null"}}
    rows = [{"gaps": GAPS}]
    with (tmp_path / "gaps.avro").open("w+b") as file:
        fastavro.writer(file, {"type": "record", "name": "Row", "fields": [field]}, rows)
        file.seek(0)
        table = read_rows(file, AVRO).rows.read_all()
    table.validate(full=True)
    assert table.to_pylist() == rows
