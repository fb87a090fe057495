"""Schema changes that the registry accepts keep old and new records in one table.

This is checked in `read`, in SQL and in both sinks.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from functools import reduce
from operator import getitem
from pathlib import Path
from random import Random
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from confluent_kafka.schema_registry import SchemaRegistryClient

from raftlog import Admin, ClientError
from raftlog.clients.records.schemas.codec import Codec
from raftlog.testing import Cluster
from tests.in_process import run_here
from tests.pipelines.tables.evolving_schemas import (
    Avro,
    Dialect,
    Fields,
    JsonSchema,
    Protobuf,
    meaning_of,
)
from tests.pipelines.tables.lakes import FORMATS, Lake
from tests.pipelines.tables.test_read import fields_of, read
from tests.seeds import seeds, sized

pytestmark = pytest.mark.filterwarnings("error::RuntimeWarning")
VERSIONS = sized(ci=3, soak=5)


def is_text_of(cell: Any, number: Any) -> bool:
    return cell == str(number) or (cell, number) in (("false", 0), ("true", 1))


def check_record(
    cells: dict[str, Any],
    value: dict[int, Any],
    newest: Fields,
    default: Callable[[Any], Any] | None,
) -> None:
    """Compare the fields of the newest version.

    Without `default`, those that the record lacks are not compared.
    """
    for field in newest:
        if field.number not in value and default is None:
            continue
        wanted = value[field.number] if field.number in value else default and default(field)
        found = cells[field.name]
        if field.is_list and wanted is not None:
            pairs = list(zip(found, wanted if isinstance(wanted, list) else [wanted], strict=True))
        else:
            pairs = [(found, wanted)]
        for cell, one in pairs:
            if field.kind == "record" and one is not None:
                check_record(cell, one, field.fields, default)
            elif default is None and is_text_of(cell, one):
                # In a sink's column that also has the symbols of an enum, other values are text.
                assert field.kind in Protobuf.VARINTS
            else:
                assert meaning_of(cell) == one, (field, cells, value)


def check_table(
    table: pa.Table,
    values: list[dict[int, Any]],
    newest: Fields,
    default: Callable[[Any], Any] | None,
) -> None:
    for cells, value in zip(table.to_pylist(), values, strict=True):
        check_record(cells, value, newest, default)


def rows_after_warnings(lake: Lake, notes: str) -> list[dict[str, Any]]:
    """Return the rows. Where the sink has warned that it keeps an old column, join the two."""
    rows = lake.read().to_pylist()
    for place, new in re.findall(r"has renamed (\S+) to (\w+);", notes):
        *outer, old = place.split(".")
        assert re.search(rf"--types \W*{re.escape(place)}\b", notes), "it was not declared"
        for row in rows:
            cells = reduce(getitem, outer, row)
            if cells[old] is not None:
                cells[newest_name(cells, new)] = cells[old]
    return rows


def newest_name(cells: dict[str, Any], name: str) -> str:
    """Each renaming appends an x."""
    return max(each for each in cells if each.rstrip("x") == name.rstrip("x"))


def sink_with_advice(lake: Lake, topic: str) -> str:
    """Where the table can't follow, the sink must stop and name a declaration with which it
    continues. Return what it has printed.
    """
    declared: list[str] = []
    notes = ""
    while True:
        try:
            return notes + lake.notes(topic, *declared)
        except AssertionError as failure:
            notes += str(failure)
            advice = re.search(
                r"stopped before .* --types \W*([\w.\[\]]+=[\w(),<>]+)\W* would hold it",
                str(failure),
            )
            assert advice is not None, failure
            assert advice[1] not in declared, failure
            declared = ["--types", advice[1]]


@pytest.mark.parametrize("seed", seeds(40, short=1, long=1))
@pytest.mark.parametrize("kind", [Avro, Protobuf, JsonSchema])
def test_all_versions_are_rows_of_one_table(
    kind: type[Dialect], seed: int, topic_with: Callable[..., str], admin: Admin, tmp_path: Path
) -> None:
    dialect = kind(Random(seed))
    topic = topic_with()
    schema = tmp_path / f"row.{kind.SUFFIX}"
    lakes = [Lake(form, tmp_path / form / "rows") for form in FORMATS]
    notes = dict.fromkeys(lakes, "")
    newest = fields = dialect.first()
    values: list[dict[int, Any]] = []
    while len(values) < 2 * VERSIONS:
        new = [dialect.value(fields), dialect.value(fields)]
        schema.write_text(dialect.text(fields))
        try:
            admin.produce(
                topic,
                [json.dumps(dialect.record(fields, value)) for value in new],
                registry="local",
                schema=schema,
            )
        except ClientError as refusal:
            assert "incompatible" in str(refusal)
        else:
            newest = fields
            values = values + new
            for lake in lakes:
                notes[lake] += sink_with_advice(lake, topic)
        fields = dialect.changed(dialect.changed(dialect.changed(newest)))
    check_table(read(topic), values, newest, dialect.default)
    assert (
        "do not fit"
        not in run_here("sql", f"from {topic}", "--output", str(tmp_path / "rows.parquet"))[1]
    )
    check_table(pq.read_table(tmp_path / "rows.parquet"), values, newest, dialect.default)
    for lake in lakes:
        assert not lake.errors.path.exists()
        for cells, value in zip(rows_after_warnings(lake, notes[lake]), values, strict=True):
            check_record(cells, value, newest, None)


def test_aliases_and_defaults_stay_on_the_fast_path(
    topic_with: Callable[..., str], admin: Admin, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    topic = topic_with()
    schema = tmp_path / "row.avsc"
    first = [{"name": "a", "type": "int"}, {"name": "b", "type": "string"}]
    second = [
        {"name": "c", "type": "long", "aliases": ["a"]},
        {"name": "d", "type": {"type": "map", "values": "int"}, "default": {"k": 1}},
    ]
    for fields, value in ((first, '{"a": 1, "b": "x"}'), (second, '{"c": 2, "d": {}}')):
        schema.write_text(json.dumps({"type": "record", "name": "Row", "fields": fields}))
        admin.produce(topic, [value], registry="local", schema=schema)
    monkeypatch.delattr(Codec, "decode")
    assert fields_of(read(topic)).to_pydict() == {
        "c": [1, 2],
        "d": [[("k", 1)], []],
        "b": ["x", None],
    }


def record(name: str, *fields: dict[str, Any]) -> dict[str, Any]:
    return {"type": "record", "name": name, "fields": list(fields)}


@pytest.fixture
def columns_of(
    topic_with: Callable[..., str], cluster: Cluster, admin: Admin, tmp_path: Path
) -> Callable[..., dict[str, Any]]:
    """Send one value with each schema to a subject without compatibility, and read them."""

    def send_and_read(suffix: str, *versions: tuple[str, str]) -> dict[str, Any]:
        topic = topic_with()
        schema = tmp_path / f"row.{suffix}"
        with SchemaRegistryClient({"url": cluster.schema_registry_url}) as registry:
            registry.set_compatibility(f"{topic}-value", "NONE")
        for text, value in versions:
            schema.write_text(text)
            admin.produce(topic, [value], registry="local", schema=schema)
        return dict(fields_of(read(topic)).to_pydict())

    return send_and_read


def test_another_event_supplies_no_defaults(columns_of: Callable[..., dict[str, Any]]) -> None:
    number = {"name": "id", "type": "int"}
    carrier = {"name": "carrier", "type": "string", "default": "UPS"}
    count = {"name": "count", "type": "int", "default": 1}
    schemas = [
        record("Created", number),
        record("Created", number, count),
        record("Shipped", number, carrier),
    ]
    found = columns_of("avsc", *((json.dumps(schema), '{"id": 7}') for schema in schemas))
    assert (found["carrier"], found["count"]) == ([None, None, "UPS"], [1, 1, None])


def test_a_record_in_two_places_changes_in_each(columns_of: Callable[..., dict[str, Any]]) -> None:
    before = record("Address", {"name": "street", "type": "string"})
    after = record("Address", {"name": "road", "type": "string", "aliases": ["street"]})
    first = record("Row", {"name": "work", "type": before}, {"name": "home", "type": "Address"})
    second = record("Row", {"name": "home", "type": after})
    old_value = '{"work": {"street": "a"}, "home": {"street": "b"}}'
    found = columns_of(
        "avsc", (json.dumps(first), old_value), (json.dumps(second), '{"home": {"road": "c"}}')
    )
    assert found == {"home": [{"road": "b"}, {"road": "c"}], "work": [{"street": "a"}, None]}


def test_a_number_for_another_encoding_is_no_renaming(
    columns_of: Callable[..., dict[str, Any]],
) -> None:
    first, second = (
        f'syntax = "proto3"; message Row {{ {field} = 1; }}'
        for field in ("string name", "int64 count")
    )
    found = columns_of("proto", (first, '{"name": "tea"}'), (second, '{"count": 2}'))
    assert found == {"count": [0, 2], "name": ["tea", None]}
