"""Tables with mixed and changed types open whole, and their sinks continue.

`sink-mixed-4` has an appended and an upserted table in Delta, in Iceberg and as a dump of
PostgreSQL 18. 0.9.0 has written them in two runs, with version 4 of the layout.
"""

from __future__ import annotations

import json
import sqlite3
from contextlib import closing
from decimal import Decimal
from pathlib import Path

import fastavro
import pytest
from stored_cluster import unpack

from raftlog.clients.connection.errors import ClientError
from raftlog.pipelines.jobs.sink.postgres.store import Database, PostgresStore
from tests.pipelines.jobs.capture.fixtures import database, server, template_of, version
from tests.pipelines.jobs.sink.in_memory import MemoryTopic
from tests.pipelines.tables.lakes import Lake

__all__ = ["database", "server", "template_of", "version"]

WRITTEN_IN = "/tmp/sample/mixed"
STORED = {
    "price": [10, 20, None, 2.5],
    "code": [49, None, None, None],
    "title": ["Up", None, None, "1776"],
    "note": ["n/a", None, None, None],
    "id": [2**60 + 1, None, None, Decimal("0.5")],
    "count": [1, None, None, None],
}


def relocate_iceberg(directory):
    """Iceberg names each file by its absolute path."""

    def moved(value):
        if isinstance(value, dict):
            value = {name: moved(each) for name, each in value.items()}
            if "manifest_length" in value:
                manifest = Path(value["manifest_path"].removeprefix("file://"))
                value["manifest_length"] = manifest.stat().st_size
        return value.replace(WRITTEN_IN, str(directory)) if isinstance(value, str) else value

    for path in directory.rglob("*.metadata.json"):
        path.write_text(moved(path.read_text()))
    for path in sorted(directory.rglob("*.avro"), key=lambda each: each.name.startswith("snap")):
        with path.open("rb") as file:
            reader = fastavro.reader(file)
            entries = list(map(moved, reader))
        with path.open("wb") as file:
            schema = json.loads(reader.metadata["avro.schema"])
            fastavro.writer(file, schema, entries, metadata=reader.metadata)
    with closing(sqlite3.connect(directory / "iceberg" / "catalog.db")) as catalog, catalog:
        catalog.execute(
            "UPDATE iceberg_tables SET metadata_location = replace(metadata_location, ?, ?)",
            (WRITTEN_IN, str(directory)),
        )


@pytest.mark.parametrize("name", ["appended", "upserted"])
@pytest.mark.parametrize("form", ["delta", "iceberg", "postgres"])
def test_a_table_without_bytes_continues(form, name, tmp_path, request):
    directory = unpack(Path(__file__).with_name("sink-mixed-4") / "279599ce.tar.zst", tmp_path)
    topic = MemoryTopic(*json.loads((directory / "records.json").read_bytes()))
    lake = Lake(form, directory / form / name)
    if form == "iceberg":
        relocate_iceberg(directory)
    if form == "postgres":
        target = request.getfixturevalue("database")
        target.run((directory / "postgres.sql").read_text())

    def sink(*types):
        store = PostgresStore(Database(target.url), name) if form == "postgres" else lake.store()
        with closing(store):
            topic.sink(store, *types, upserts=name == "upserted")

    def column(field):
        if form == "postgres":
            return [cell for (cell,) in target.run(f"SELECT {field} FROM {name} ORDER BY _offset")]
        return lake.column(field)

    sink()
    assert {field: column(field) for field in STORED} == STORED
    is_json = name == "appended" and form != "postgres"
    assert column("room") == ["101", "102", '"12B"' if is_json else "12B", None]

    later = {"price": 3, "code": "n/a", "title": 7, "id": 0.25, "count": 1.5, "new": "x"}
    topic.send(later | {"room": 5})
    sink()
    expected = later | {"code": None, "title": "7"}
    for field, cell in expected.items():
        assert column(field) == [*STORED.get(field, [None] * 4), cell]
    assert column("room")[2:] == ['"12B"' if is_json else "12B", None, "5"]

    # The table no longer knows that its second code was "NA".
    topic.send({"code": "DE"})
    with pytest.raises(ClientError, match=r"offset 5.*--types code=string"):
        sink()
    sink("code=string")
    assert column("code") == ["49", None, None, None, None, "DE"]
