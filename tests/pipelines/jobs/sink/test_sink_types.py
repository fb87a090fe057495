"""The types of a real table: rewrites, schemas, partitions, and the repair of bad records."""

from __future__ import annotations

import json
import re
import tomllib
from collections.abc import Callable
from decimal import Decimal
from io import BytesIO
from pathlib import Path
from typing import Any

import fastavro
import pyarrow as pa
import pytest
from confluent_kafka.schema_registry import Schema, SchemaRegistryClient
from deltalake import write_deltalake

import raftlog
from raftlog import Admin, Record
from raftlog.pipelines.jobs.sink.appends.advice import NEW_TABLE
from raftlog.pipelines.jobs.sink.stores.delta import DeltaStore
from raftlog.pipelines.tables.declared import as_job_key
from raftlog.pipelines.tables.lake_partitions import parse_partitions, unfit_for_partitions
from raftlog.testing import Cluster
from tests.in_process import run_here
from tests.pipelines.jobs.sink.sink_runs import (
    MESSY_COLUMNS,
    MESSY_RUNS,
    STORES,
    before_commit,
    follow,
    numbered,
)
from tests.pipelines.tables.lakes import Lake
from tests.pipelines.tables.test_read import MILLIS, NOON, NOON_MS, avro_file, write
from tests.pipelines.tables.test_types import decimal

TopicWith = Callable[..., str]
REPAIR = ("--types", "n=double", "--repair")


@pytest.mark.parametrize("upserts", [False, True], ids=["append", "upsert"])
def test_a_table_follows_the_types_of_its_records(
    lake: Lake, topic_with: TopicWith, cluster: Cluster, admin: Admin, upserts: bool
) -> None:
    """test_type_rule.py has the decisions. This shows that the real formats carry them out."""
    first, second, third = MESSY_RUNS
    topic = topic_with(*first)
    follow(cluster, topic, lake, lambda: admin.produce(topic, second), upserts=upserts)
    admin.produce(topic, third)
    notes = lake.notes(topic, *["--upsert"] * upserts)
    assert re.search("the column code .*, for the value 'DE'", notes)
    assert lake.read().select(list(MESSY_COLUMNS)).to_pydict() == MESSY_COLUMNS
    assert not lake.errors.path.exists()
    if not upserts:
        assert lake.column("at") == [{"x": [1]}, None, {"x": [0.5, None]}, None]
        raftlog.write(copy := topic_with(), lake.read().drop_columns(["any", "at"]))
        assert [json.loads(each.value)["code"] for each in admin.consume(copy)] == [
            49,
            "NA",
            7,
            "DE",
        ]


@pytest.mark.soak_except(lake="delta")
def test_first_lines_of_text_do_not_make_a_table_of_text(
    lake: Lake, topic_with: TopicWith, admin: Admin
) -> None:
    topic = topic_with("test", "again", '{"value": 9, "_day": 1}', Record(None, key="gone"))
    lake.sink(topic, "--partition-by", "day")
    assert lake.column("value") == ["test", "again", '{"value": 9, "_day": 1}', None]
    admin.produce(topic, ['{"value": 100.5}', '{"value": 2, "at": {"x": 1}}'])
    assert "the values have fields now" in lake.notes(topic)
    admin.produce(topic, ['{"value": 3, "more": true}', "text"])
    lake.sink(topic)
    assert lake.column("_whole_value") == ["test", "again", *[None] * 5]
    assert lake.column("value") == [None, None, 9, None, 100.5, 2, 3]
    assert (lake.column("_day_")[2], lake.errors.column("_raw_value")) == (1, [b"text"])


@pytest.mark.soak_except(lake="iceberg")
def test_records_with_a_schema_follow_a_line_of_text(
    lake: Lake, topic_with: TopicWith, admin: Admin, tmp_path: Path
) -> None:
    lake.sink(topic := topic_with("test"))
    for numbers in ([100], [1]):  # The bytes of the first are not UTF-8.
        admin.produce(
            topic, numbered(*numbers), registry="local", schema=avro_file(tmp_path, n="long")
        )
        lake.sink(topic)
    assert lake.column() == [None, 100, 1]


@pytest.mark.soak_except(lake="delta")
def test_a_schema_in_a_header_follows_a_line_of_text(
    lake: Lake, topic_with: TopicWith, cluster: Cluster, admin: Admin, tmp_path: Path
) -> None:
    lake.sink(topic := topic_with("test"))
    schema = Schema(avro_file(tmp_path, n="long").read_text(), "AVRO")
    registry = SchemaRegistryClient({"url": cluster.schema_registry_url})
    schema_id = registry.register_schema(f"{topic}-value", schema)
    admin.produce(
        topic, [Record(b"\x42", headers={"__value_schema_id": b"\0" + schema_id.to_bytes(4)})]
    )
    lake.sink(topic)
    assert lake.column() == [None, 33]


@pytest.mark.usefixtures("old_tables")
@pytest.mark.soak_except(lake="delta")
def test_fields_in_a_large_table_of_text_get_a_warning(
    lake: Lake, topic_with: TopicWith, admin: Admin, tmp_path: Path
) -> None:
    topic = topic_with("test")
    assert "fill a new table" not in lake.notes(topic)
    admin.produce(topic, ['{"n": 1}', '{\n  "n": 2\n}'])
    assert "the values are JSON objects now" in lake.notes(topic)
    admin.produce(topic, numbered(1), registry="local", schema=avro_file(tmp_path, n="long"))
    assert "the values seem to have a schema now" in lake.notes(topic)


@pytest.mark.soak_except(lake="iceberg")
def test_rows_of_a_table_return_to_their_partitions(
    lake: Lake, topic_with: TopicWith, admin: Admin
) -> None:
    topic = topic_with(
        *(Record('{"n": 1}', key="a", partition=partition) for partition in (0, 1)), partitions=2
    )
    lake.sink(topic)
    write(copy := topic_with(partitions=2), lake.read())
    assert {(record.partition, record.value) for record in admin.consume(copy)} == {
        (0, b'{"n": 1}'),
        (1, b'{"n": 1}'),
    }


def test_the_advice_for_a_pattern_names_the_topic(
    topic_with: TopicWith, admin: Admin, tmp_path: Path
) -> None:
    topic = topic_with(*numbered(1))
    command = ("sink", f"{topic}*", "--delta", str(tmp_path), "--until-end", "--partition-by", "n")
    run_here(*command)
    admin.produce(topic, numbered("12B", 2))
    notes = run_here(*command, status=1)[1]
    assert f"partitioned by n, so only {NEW_TABLE} with --types {topic}:n=string" in notes
    assert re.findall(r"--types (\S+=\w+)", notes)[-1] == f"{topic}:n=long"
    run_here(*command, "--types", f"{topic}:n=long")
    assert Lake("delta", tmp_path / topic).column() == [1, 2]


@pytest.mark.soak_except(lake="iceberg")
def test_bad_records_are_loud(lake: Lake, topic_with: TopicWith, admin: Admin) -> None:
    topic = topic_with(*numbered(1))
    lake.sink(topic, "--types", "n=long")
    admin.produce(topic, [*numbered(2, 1.5, 2.5), "text", *numbered(3)])
    refusal = lake.refusal(topic, "--stop-at-bad")
    assert re.search(
        f"stopped before {topic}-0, offset 2, because it is a bad record: .* n: "
        "1.5 .*--types n=double",
        refusal,
    )
    assert (lake.column(), lake.errors.path.exists()) == ([1, 2], False)
    reason, other, warning = lake.notes(topic).splitlines()
    assert re.search(
        "2 bad records, as in partition 0, offset 2: .* n: 1.5 .*--types n=double would hold it",
        reason,
    )
    assert re.search("1 bad record, as in partition 0, offset 4: .* not JSON", other)
    assert "warning: 3 of 4 records are bad" in warning
    assert lake.column() == [1, 2, 3]


@pytest.fixture
def with_bad_records(lake: Lake, topic_with: TopicWith, admin: Admin) -> str:
    """A topic whose table has 1 and 2, and whose bad records are 1.5, a text and 2.5."""
    topic = topic_with(Record('{"n": 1}', partition=0), partitions=2)
    lake.sink(topic, "--types", "n=long")
    odd = Record('{"n": 1.5}', key="k", headers={"h": "v"}, timestamp_ms=NOON_MS, partition=0)
    admin.produce(
        topic,
        [
            odd,
            Record('{"n": 2}', partition=0),
            Record("text", partition=0),
            Record('{"n": 2.5}', partition=1),
        ],
    )
    lake.sink(topic)
    return topic


def check_repaired(lake: Lake) -> None:
    assert (lake.column(), lake.errors.column("_raw_value")) == ([1, 1.5, 2, 2.5], [b"text"])


def test_a_repair_adds_each_record_once(lake: Lake, with_bad_records: str, admin: Admin) -> None:
    topic = with_bad_records
    admin.delete_records({(topic, 0): 4, (topic, 1): 1})
    assert "repaired 0 bad records" in lake.notes(topic, "--repair")
    assert re.search("repaired 2 bad records; .* still has 1 that", lake.notes(topic, *REPAIR))
    check_repaired(lake)
    row = lake.read().to_pylist()[1]
    assert (row["_offset"], row["_timestamp"], row["_key"], row["_headers"]) == (
        1,
        NOON,
        "k",
        [{"key": "h", "value": b"v"}],
    )
    assert lake.sink(topic, *REPAIR) == []
    admin.produce(topic, [Record('{"n": "3.5"}', partition=1), Record("worse", partition=1)])
    lake.sink(topic)  # The table remembers the declaration.
    assert (lake.column(), lake.errors.column("_raw_value")) == (
        [1, 1.5, 2, 2.5, 3.5],
        [b"text", b"worse"],
    )


@pytest.mark.soak_except(lake="delta")
def test_a_repair_says_that_its_table_does_not_exist(lake: Lake, topic_with: TopicWith) -> None:
    topic = topic_with(*numbered(1))
    assert "does not exist, so it has no bad records" in lake.notes(topic, *REPAIR)
    assert "does not exist" not in lake.notes(topic, *REPAIR)
    assert "was created without partitions" in lake.refusal(
        topic, "--partition-by", "day", status=2
    )


def test_long_json_fits_no_partition() -> None:
    rows = pa.record_batch({"k": pa.array(["1", json.dumps("p" * 300), None], pa.json_())})
    assert unfit_for_partitions(rows, parse_partitions(["k"]), null_texts=()).keys() == {1}


def crash() -> None:
    raise OSError("the disk is full")


@pytest.mark.parametrize("step", ["retype", "add", "remove"])
@pytest.mark.parametrize("event", ["crash", "rival"])
@pytest.mark.soak_except("delta-crash-retype", "delta-crash-remove", "iceberg-rival-add")
def test_a_repair_that_is_disturbed_adds_each_record_once(
    lake: Lake, with_bad_records: str, step: str, event: str
) -> None:
    topic = with_bad_records
    table, method = {
        "retype": (lake, "_rewrite"),
        "add": (lake, "_commit"),
        "remove": (lake.errors, "_rewrite"),
    }[step]
    with before_commit(
        table, crash if event == "crash" else lambda: lake.sink(topic, *REPAIR), method
    ):
        notes = lake.refusal(topic, *REPAIR, status=1 if event == "crash" else 0)
    assert ("the disk is full" if event == "crash" else "another sink has written") in notes
    if event == "crash":
        lake.sink(topic)
        lake.sink(topic, *REPAIR)
    check_repaired(lake)


@pytest.mark.soak_except(lake="iceberg")
def test_a_running_sink_follows_a_repair(
    lake: Lake, with_bad_records: str, cluster: Cluster, admin: Admin
) -> None:
    topic = with_bad_records
    follow(
        cluster,
        topic,
        lake,
        lambda: (
            lake.sink(topic, *REPAIR),
            admin.produce(topic, [Record('{"n": 3.5}', partition=1)]),
        ),
    )
    assert (lake.column(), lake.errors.column("_raw_value")) == ([1, 1.5, 2, 2.5, 3.5], [b"text"])


@pytest.mark.soak_except(lake="delta")
def test_a_repair_in_several_commits_may_empty_the_bad_records(
    lake: Lake, topic_with: TopicWith, monkeypatch: pytest.MonkeyPatch
) -> None:
    topic = topic_with(*numbered(1, 1.5, 2.5))
    lake.sink(topic, "--types", "n=long")
    monkeypatch.setattr("raftlog.pipelines.jobs.sink.output.BUFFER_BYTES", 1)
    monkeypatch.setattr("raftlog.pipelines.tables.scan.ROWS_MAX", 1)
    assert [commit["rows"] for commit in lake.sink(topic, *REPAIR)] == [1, 1]
    assert (lake.column(), lake.errors.column("_offset"), lake.sink(topic, *REPAIR)) == (
        [1, 1.5, 2.5],
        [],
        [],
    )


def set_back(lake: Lake) -> Callable[[], object]:
    """Return the function that restores the present version."""
    if lake.form == "delta":
        version = lake.open().version()
        return lambda: lake.open().restore(version)
    snapshot_id = lake.open().current_snapshot().snapshot_id
    return lambda: lake.open().manage_snapshots().rollback_to_snapshot(snapshot_id).commit()


def test_a_table_that_is_set_back_loses_no_repaired_record(
    lake: Lake, with_bad_records: str
) -> None:
    topic = with_bad_records
    before_retyping = set_back(lake)
    lake.sink(topic, "--types", "n=double")
    restore_main = set_back(lake)
    restore_errors = set_back(lake.errors)
    lake.sink(topic, "--repair")
    restore_main()
    assert "lacks 2 repaired records" in lake.refusal(topic)
    restore_errors()
    lake.sink(topic, "--repair")
    check_repaired(lake)
    before_retyping()
    assert (
        "lacks 2 repaired" if lake.form == "delta" else "before a column changed its type"
    ) in lake.refusal(topic)


def test_delta_has_its_new_types_without_the_property(
    topic_with: TopicWith, admin: Admin, tmp_path: Path
) -> None:
    lake = Lake("delta", tmp_path / "orders")
    topic = topic_with(*numbered(1))
    lake.sink(topic)
    write_deltalake(
        lake.path, pa.table({"note": ["of another program"]}), mode="append", schema_mode="merge"
    )
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(DeltaStore, "_set_layout", lambda *_: crash())
        lake.refusal(topic, "--types", "n=double")
    admin.produce(topic, numbered(1.5))
    assert lake.notes(topic) == ""
    assert (lake.column(), lake.column("note")) == (
        [1, 1.5, None],
        [None, None, "of another program"],
    )


@pytest.mark.soak_except(lake="iceberg")
def test_the_table_keeps_a_declared_schema(
    lake: Lake, topic_with: TopicWith, admin: Admin, tmp_path: Path
) -> None:
    topic = topic_with()
    schema = avro_file(tmp_path, n="long", price=decimal(9, 2))
    for n, options in enumerate((("--types", str(schema)), ())):
        fastavro.schemaless_writer(
            bare := BytesIO(), json.loads(schema.read_text()), {"n": n, "price": Decimal("2.50")}
        )
        admin.produce(topic, [bare.getvalue()])
        lake.sink(topic, *options)
    assert (lake.column(), lake.column("price")) == ([0, 1], [Decimal("2.50")] * 2)


# Each type with a value, and a later type with a value that the first column holds and one that it
# does not.
CHANGES = {
    "double": ("long", 1, "double", 2.0, 2.5),
    "string": ("int", 1, ["int", "string"], 2, "x"),
    "decimal(38,4)": (decimal(10, 2), "1.00", decimal(12, 4), "2.5000", "2.0001"),
    "binary": ("string", "a", "bytes", "b", "\xff"),
}


@pytest.mark.usefixtures("old_tables")
@pytest.mark.parametrize("needed", CHANGES)
@pytest.mark.soak_except(lake="delta")
def test_a_large_table_stops_at_a_type_that_it_cannot_hold(
    needed: str, lake: Lake, topic_with: TopicWith, admin: Admin, tmp_path: Path
) -> None:
    old, first, new, *values = CHANGES[needed]
    topic = topic_with()
    for kind, each in ((old, [first]), (new, values)):
        schema = avro_file(tmp_path, n=kind)
        schema.write_text(schema.read_text().replace(', "default": null', ""))
        admin.produce(topic, numbered(*each), registry="local", schema=schema)
        refusal = lake.refusal(topic, status=0 if kind is old else 1)
    assert re.search(
        f"offset 2, because its schema has a type .* n: .*--types '?n={re.escape(needed)}'? would",
        refusal,
    )
    assert lake.column("_offset") == [0, 1]
    lake.sink(topic, "--types", f"n={needed}")
    assert (lake.column("_offset"), lake.errors.path.exists()) == ([0, 1, 2], False)


@pytest.mark.soak_except(lake="delta")
def test_a_union_that_gains_a_record_keeps_the_first_one(
    lake: Lake, topic_with: TopicWith, admin: Admin, tmp_path: Path
) -> None:
    first, second = (
        {"type": "record", "name": name, "fields": [{"name": name.lower(), "type": "int"}]}
        for name in "AB"
    )
    topic = topic_with()
    admin.produce(
        topic, numbered({"a": 1}), registry="local", schema=avro_file(tmp_path, n=["null", first])
    )
    lake.sink(topic)
    admin.produce(
        topic,
        numbered({"a": 2}, {"b": 3}),
        registry="local",
        schema=avro_file(tmp_path, n=["null", first, second]),
    )
    assert "--types n=json" in lake.refusal(topic)
    assert lake.column() == [{"a": 1}, {"a": 2}]
    lake.sink(topic, "--types", "n=json")
    assert list(map(json.loads, lake.column())) == [{"a": 1}, {"a": 2}, {"b": 3}]


@pytest.mark.soak_except(lake="iceberg")
def test_plain_json_may_get_a_schema(
    lake: Lake, topic_with: TopicWith, admin: Admin, tmp_path: Path
) -> None:
    value: dict[str, Any] = {"at": "2026-01-31T12:00:00Z", "price": 2.5, "ms": NOON_MS}
    topic = topic_with(json.dumps(value))
    lake.sink(topic)
    admin.produce(
        topic,
        [json.dumps(value)],
        registry="local",
        schema=avro_file(tmp_path, at=MILLIS, price=decimal(9, 2), ms=MILLIS),
    )
    lake.sink(topic)
    assert lake.read().select(list(value)).to_pylist() == [value] * 2


def test_a_time_of_json_schema_may_gain_nanoseconds(
    topic_with: TopicWith, admin: Admin, tmp_path: Path
) -> None:
    lake = Lake("delta", tmp_path / "orders")
    topic = topic_with()
    schema = tmp_path / "n.json"
    schema.write_text(
        json.dumps(
            {"type": "object", "properties": {"n": {"type": "string", "format": "date-time"}}}
        )
    )
    times = ["2026-01-31T12:00:00Z", "2026-01-31T12:00:00.123456789Z"]
    for time in times:
        admin.produce(topic, numbered(time), registry="local", schema=schema)
        lake.sink(topic)
    assert lake.column() == times


@pytest.mark.parametrize("is_young", [True, False], ids="is_young={}".format)
@pytest.mark.soak_except(lake="iceberg")
def test_the_first_key_decides(
    is_young: bool, lake: Lake, topic_with: TopicWith, cluster: Cluster, admin: Admin, request: Any
) -> None:
    if not is_young:
        request.getfixturevalue("old_tables")
    topic = topic_with(*numbered(1))
    lake.sink(topic, "--registry", "local")
    key_id = SchemaRegistryClient({"url": cluster.schema_registry_url}).register_schema(
        f"{topic}-key", Schema('"long"', "AVRO")
    )
    admin.produce(
        topic,
        [
            Record('{"n": 2}', key=b"\0" + key_id.to_bytes(4) + key)
            for key in (b"\x0e", b"\x90\x03")
        ],
    )
    lake.sink(topic, "--registry", "local")
    assert lake.column("_key") == ([None, 7, 200] if is_young else [None, "7", "200"])


@pytest.mark.usefixtures("old_tables")
@pytest.mark.soak_except(lake="iceberg")
def test_a_large_table_keeps_its_names_and_types_its_lists(
    lake: Lake, topic_with: TopicWith, admin: Admin, tmp_path: Path
) -> None:
    topic = topic_with('{"tags": [], "sizes": []}')
    admin.produce(topic, ['{"old": 1}'], registry="local", schema=avro_file(tmp_path, old="int"))
    lake.sink(topic)
    renamed = {
        "type": "record",
        "name": "Order",
        "fields": [{"name": "new", "aliases": ["old"], "type": "int"}],
    }
    (schema := tmp_path / "renamed.avsc").write_text(json.dumps(renamed))
    admin.produce(topic, ['{"new": 2}'], registry="local", schema=schema)
    admin.produce(topic, ['{"tags": ["a"], "sizes": [1]}'])
    notes = lake.notes(topic)
    assert "has renamed old to new" in notes
    assert (
        lake.column("old")[1],
        lake.column("new")[2],
        lake.column("tags")[3],
        lake.column("sizes")[3],
    ) == (1, 2, ["a"], [1])


@pytest.mark.parametrize("declared", ["cost", "price"])
@pytest.mark.soak_except(lake="iceberg")
def test_a_declared_column_keeps_its_name_with_a_warning(
    declared: str, lake: Lake, topic_with: TopicWith, admin: Admin, tmp_path: Path
) -> None:
    topic = topic_with()
    schema = avro_file(tmp_path, cost="int", count="int")
    admin.produce(topic, ['{"cost": 1, "count": 2}'], registry="local", schema=schema)
    lake.sink(topic)
    fields = [
        {"name": "price", "aliases": ["cost"], "type": "int"},
        {"name": "amount", "aliases": ["count"], "type": "int"},
    ]
    schema.write_text(json.dumps({"type": "record", "name": "Order", "fields": fields}))
    admin.produce(topic, ['{"price": 3, "amount": 4}'], registry="local", schema=schema)
    notes = lake.notes(topic, "--types", f"{declared}=double")
    assert (
        notes.count("has renamed cost to price; the old column stays, but gets no new values") == 1
    )
    assert "has renamed count" not in notes
    assert (lake.column("cost"), lake.column("price")) == ([1, None], [None, 3])
    assert lake.column("amount") == [2, 4]


def partitions_of(lake: Lake) -> set[tuple[str, ...]]:
    """Return the directories of the table's files."""
    table = lake.open()
    files = (
        table.file_uris()
        if lake.form == "delta"
        else [task.file.file_path for task in table.scan().plan_files()]
    )
    return {tuple(part for part in Path(file).parts if "=" in part) for file in files}


def test_a_table_is_partitioned_by_day_and_by_a_column(
    lake: Lake, topic_with: TopicWith, admin: Admin
) -> None:
    def order(n: float, city: str | None, days: int = 0) -> Record:
        return Record(
            json.dumps({"n": n, "city": city, "_day": "mine"}),
            timestamp_ms=NOON_MS + days * 86_400_000,
        )

    topic = topic_with(order(1, "Rome"), order(2, "Rome", 1))
    options = ("--partition-by", "day", "--partition-by", "city")
    assert "Repeat the option" in lake.refusal(topic, "--partition-by", "day,city", status=2)
    for wrong, reason in (
        ("town", "there is no column town"),
        ("day(city)", "city=timestamp"),
        ("_headers", "partitions need"),
    ):
        assert reason in lake.refusal(topic, "--partition-by", wrong, status=2)
    lake.sink(topic, *options)
    assert partitions_of(lake) == {
        ("_day=2026-01-31", "city=Rome"),
        ("_day=2026-02-01", "city=Rome"),
    }
    cities = ["Oslo", None, "a/b c%:é", "", "é" * 50]
    admin.produce(topic, [order(2.5, city) for city in cities])
    lake.sink(topic)
    assert lake.column("city") == ["Rome", "Rome", *cities[: 3 if lake.form == "delta" else 4]]
    assert (lake.column()[:3], lake.column("_day_")[0]) == ([1, 2, 2.5], "mine")
    assert all(
        "the table is partitioned by city" in reason for reason in lake.errors.column("_error")
    )
    assert lake.sink(topic, *options) == []
    assert "by day and city; --partition-by can't change" in lake.refusal(
        topic, "--partition-by", "day", status=2
    )
    assert "is partitioned by city" in lake.refusal(topic, "--types", "city=json")


def test_the_days_of_a_table_are_not_written_back(
    lake: Lake, topic_with: TopicWith, admin: Admin
) -> None:
    value = {"at": "2026-02-03T23:00:00Z", "_day": "mine"}
    topic = topic_with(json.dumps(value))
    copy = topic_with()
    lake.sink(
        topic, "--types", "at=timestamp", "--partition-by", "day", "--partition-by", "day(at)"
    )
    raftlog.write(copy, lake.read())
    if lake.form == "iceberg":  # It has no columns for the days, which would explain the name.
        value["_day_"] = value.pop("_day")
    assert [json.loads(record.value or b"") for record in admin.consume(copy)] == [value]


@pytest.mark.soak_except(lake="delta")
def test_a_field_with_other_days_is_written_back(
    lake: Lake, topic_with: TopicWith, admin: Admin
) -> None:
    topic = topic_with('{"_day": "2020-01-01"}')
    copy = topic_with()
    lake.sink(topic, "--types", "_day=date")
    raftlog.write(copy, lake.read())
    assert [record.value for record in admin.consume(copy)] == [b'{"_day": "2020-01-01"}']


def test_small_files_are_merged_in_their_partitions(
    lake: Lake, topic_with: TopicWith, admin: Admin, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(f"{STORES[lake.form].__module__}.SMALL_FILES_MIN", 2)
    topic = topic_with()
    for _ in range(2):
        admin.produce(topic, numbered("1969-12-31T23:00:00Z", "2026-01-31T23:59:59-01:00"))
        lake.sink(topic, "--types", "n=timestamp", "--partition-by", "day(n)")
    assert (partitions_of(lake), lake.file_count(), len(lake.column())) == (
        {("_day_of_n=1969-12-31",), ("_day_of_n=2026-02-01",)},
        2,
        4,
    )


def test_the_advice_for_a_job_is_a_value_of_its_file() -> None:
    declaration = '"größe.cm"=json'
    value, _, rest = as_job_key(declaration).partition(" in ")
    assert tomllib.loads(f"types = {value}") == {"types": declaration}
    assert "--types" not in rest
