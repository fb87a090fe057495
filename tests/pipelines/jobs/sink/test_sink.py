"""`raftlog sink`, with both formats. tests/ops/chaos/test_sink_chaos.py kills it."""

from __future__ import annotations

import json
import shutil
from collections.abc import Callable
from contextlib import ExitStack, closing
from datetime import UTC, date, datetime
from decimal import Decimal
from pathlib import Path
from typing import Any

import duckdb
import pandas
import polars
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from confluent_kafka import Consumer, Producer, TopicPartition
from deltalake import write_deltalake
from pyiceberg.expressions import EqualTo

from raftlog import Admin, ClientError, Record, read, write
from raftlog.base.codes import Code
from raftlog.clients.connection.errors import NotAuthorized
from raftlog.pipelines.job_state.gaps import read_gaps
from raftlog.pipelines.jobs.sink.stores import store as stores
from raftlog.pipelines.jobs.sink.stores.iceberg_history import KEPT_PROPERTY
from raftlog.pipelines.tables.client import TableClient
from raftlog.pipelines.tables.table import TopicTable
from raftlog.testing import Cluster
from tests.in_process import run_here
from tests.pipelines.jobs.sink.sink_runs import before_commit, follow, numbered
from tests.pipelines.tables.lakes import FORMATS, Lake
from tests.pipelines.tables.test_read import avro_file
from tests.waiting import eventually

pytestmark = pytest.mark.failover

TopicWith = Callable[..., str]


def test_backfill_continues_and_other_programs_read_it(
    lake: Lake, topic_with: TopicWith, admin: Admin
) -> None:
    first = [
        Record(value, key="k", headers={"h": "v"}, timestamp_ms=1000, partition=n % 2)
        for n, value in enumerate(numbered(1, 2, 3))
    ]
    topic = topic_with(*first, Record(None, key="gone", partition=1), partitions=3)
    assert lake.sink(topic) == [{"rows": 4, "errors": 0, "offsets": {"0": 2, "1": 2, "2": 0}}]
    assert lake.sink(topic) == []
    admin.produce(topic, [Record('{"n": 4}', partition=2)])
    assert eventually(lambda: admin.describe_group(f"sink-{lake.form}-orders")).lag >= 1
    assert (
        run_here("sink", topic, *lake.option, "--until-end", "--group", topic)[0]
        == f"added 1 row to {lake.path}\n"
    )
    assert admin.describe_group(topic).lag == 0
    assert (
        lake.refusal(topic, status=0),
        admin.describe_group(f"sink-{lake.form}-orders").lag,
    ) == ("", 0)
    table = lake.read()
    own = {
        lake.partition: 0,
        "_offset": 0,
        "_timestamp": datetime.fromtimestamp(1, UTC),
        "_key": "k",
        "_headers": [{"key": "h", "value": b"v"}],
    }
    assert table.to_pylist()[0] == {"n": 1, **own, "_tombstone": False, "_raw_value": None}
    assert table["_tombstone"].to_pylist() == [False, False, False, True, False]
    frame = (
        polars.read_delta(lake.open())
        if lake.form == "delta"
        else polars.scan_iceberg(lake.open()).collect()
    )
    assert (
        frame["n"].sum()
        == pandas.DataFrame.from_arrow(table)["n"].sum()
        == duckdb.from_arrow(table).sum("n").fetchall()[0][0]
        == 10
    )
    assert not lake.errors.path.exists()


@pytest.mark.soak_except(lake="delta")
def test_a_running_sink_waits_for_records_and_finds_new_partitions(
    lake: Lake, topic_with: TopicWith, cluster: Cluster, admin: Admin
) -> None:
    topic = topic_with()
    assert "was not created" in lake.refusal(topic, status=0)

    def grow() -> None:
        admin.add_partitions(topic, total=3)
        admin.produce(topic, [Record('{"n": 2, "new": true}', partition=2)])

    def is_not_due() -> None:
        assert lake.column() == [1]

    assert (
        follow(
            cluster,
            topic,
            lake,
            lambda: admin.produce(topic, numbered(1)),
            grow,
            is_not_due,
            interval_s=3600,
        )
        == []
    )
    assert (lake.column(), lake.column("new")) == ([1, 2], [None, True])


def test_it_waits_for_a_cluster_that_fails(
    topic_with: TopicWith, cluster: Cluster, admin: Admin, tmp_path: Path
) -> None:
    lake = Lake("delta", tmp_path / "orders")
    topic = topic_with(*numbered(1))
    with ExitStack() as faults:

        def fail() -> None:
            admin.produce(topic, numbered(2))
            faults.enter_context(cluster.fail("ListOffsets", error="UNKNOWN_SERVER_ERROR"))

        (warning,) = follow(cluster, topic, lake, fail, lambda: None, faults.close)
    assert warning.endswith("trying again")
    assert lake.column() == [1, 2]


@pytest.mark.soak_except(lake="delta")
def test_only_committed_transactions_arrive(
    lake: Lake, topic_with: TopicWith, cluster: Cluster
) -> None:
    topic = topic_with(*numbered(1))
    producer = Producer(
        {
            "bootstrap.servers": cluster.bootstrap_servers,
            "transactional.id": topic,
            "transaction.timeout.ms": 600_000,
        }
    )
    producer.init_transactions()
    for n, end in ((2, producer.abort_transaction), (3, producer.commit_transaction)):
        producer.begin_transaction()
        producer.produce(topic, *numbered(n))
        producer.flush()
        lake.sink(topic)
        assert lake.column() == [1]
        end()
        eventually(
            lambda n=n: [
                commit for commit in lake.sink(topic) if commit["offsets"] == {"0": 2 * n - 1}
            ]
        )
    assert lake.column() == [1, 3]


@pytest.mark.usefixtures("old_tables")
@pytest.mark.soak_except(lake="delta")
def test_json_gains_columns_and_keeps_its_kinds(
    lake: Lake, topic_with: TopicWith, admin: Admin
) -> None:
    topic = topic_with('{"n": 1, "price": 1.5, "later": null, "at": {"x": 1}, "items": [{"a": 1}]}')
    lake.sink(topic)
    assert "later" not in lake.read().schema.names
    grown = (
        '{"n": 2, "price": 2, "later": 7, "at": {"x": 2, "y": "z"}, "items": [{"a": 2, "b": 3}], '
        '"N": 5, "a.b c": 6, "_offset": 9}'
    )
    bad = [
        '{"n": true}',
        '{"n": "three"}',
        '{"price": [1]}',
        "no JSON",
        '{"at": {"X": 1}}',
        '{"at": 5}',
    ]
    admin.produce(topic, [grown, *(Record(value, key="k") for value in bad)])
    admin.delete_records({(topic, 0): 1})  # A new sample would give other types.
    assert lake.sink(topic, "--types", "n=long,price=double,at.x=long") == [
        {"rows": 1, "errors": 6, "offsets": {"0": 8}}
    ]
    assert lake.read().select(
        ["n", "price", "later", "at", "items", "N_", "a.b c", "_offset_"]
    ).to_pydict() == {
        "n": [1, 2],
        "price": [1.5, 2.0],
        "later": [None, 7],
        "at": [{"x": 1, "y": None}, {"x": 2, "y": "z"}],
        "items": [[{"a": 1, "b": None}], [{"a": 2, "b": 3}]],
        "N_": [None, 5],
        "a.b c": [None, 6],
        "_offset_": [None, 9],
    }
    errors = lake.errors.read()
    assert (errors["_raw_value"].to_pylist(), set(errors["_raw_key"].to_pylist())) == (
        [value.encode() for value in bad],
        {b"k"},
    )
    assert errors["_error"].null_count == 0


@pytest.mark.soak_except(lake="delta")
def test_avro_grows_with_its_subject(
    lake: Lake, topic_with: TopicWith, admin: Admin, tmp_path: Path
) -> None:
    topic = topic_with()
    price = {"type": "bytes", "logicalType": "decimal", "precision": 30, "scale": 2}
    admin.produce(
        topic,
        ['{"n": 1, "price": "1234567890123456789012345678.91"}'],
        registry="local",
        schema=avro_file(tmp_path, n="int", price=price),
    )
    lake.sink(topic)
    times = {
        "day": "date",
        "clock": "time-micros",
        "at": "timestamp-millis",
        "local": "local-timestamp-micros",
        "fine": "timestamp-nanos",
    }
    kinds = {
        name: ["null", {"type": "int" if name == "day" else "long", "logicalType": kind}]
        for name, kind in times.items()
    }
    value = {
        "n": 2**60 + 1,
        "price": "0.10",
        "day": "0001-01-01",
        "clock": "23:59:59.000001",
        "at": "9999-12-31T23:59:59.999Z",
    }
    value |= {"local": "2026-01-31T12:00:00", "fine": 1, "either": "x"}
    schema = avro_file(
        tmp_path,
        n="long",
        price=price,
        **kinds,
        either=["null", "int", "string"],
        unused=["null", "string"],
    )
    admin.produce(topic, [json.dumps(value)], registry="local", schema=schema)
    assert "name their registry" in lake.refusal(topic, "--registry", "none")
    lake.sink(topic)
    assert lake.column("price") == [Decimal("1234567890123456789012345678.91"), Decimal("0.10")]
    assert lake.read().select(["n", *times, "either", "unused"]).to_pylist()[1] == {
        "n": 2**60 + 1,
        "day": date(1, 1, 1),
        "clock": "23:59:59.000001",
        "at": datetime(9999, 12, 31, 23, 59, 59, 999000, UTC),
        "local": datetime(2026, 1, 31, 12),
        "fine": "1970-01-01T00:00:00.000000001Z",
        "either": "x",
        "unused": None,
    }


def test_types_that_the_formats_lack_keep_their_digits(
    lake: Lake, topic_with: TopicWith, admin: Admin, tmp_path: Path
) -> None:
    topic = topic_with()
    schema = tmp_path / "all.proto"
    imports = (
        'syntax = "proto3"; import "google/protobuf/timestamp.proto"; '
        'import "google/protobuf/duration.proto";'
    )
    fields = (
        "uint64 big = 1; repeated google.protobuf.Timestamp times = 2; map<uint32, "
        "google.protobuf.Duration> spans = 3; float single = 4;"
    )
    schema.write_text(f"{imports} message All {{ {fields} }}", encoding="utf-8")
    value = {
        "big": str(2**64 - 1),
        "times": ["2026-01-31T12:00:00.123456789Z"],
        "spans": {"4294967295": "1.000000001s"},
        "single": "Infinity",
    }
    admin.produce(
        topic, [Record(None, key="k"), "{}", json.dumps(value)], registry="local", schema=schema
    )
    lake.sink(topic)
    assert lake.read().select(list(value)).to_pydict() == {
        "big": [None, 0, 2**64 - 1],
        "times": [None, [], value["times"]],
        "spans": [None, [], [(2**32 - 1, "1.000000001s")]],
        "single": [None, 0, float("inf")],
    }


@pytest.mark.soak_except(lake="iceberg")
def test_text_and_unknown_schemas(lake: Lake, topic_with: TopicWith) -> None:
    topic = topic_with(b"\0\0\0\x77\x77data", "text")
    assert "--registry none" in lake.refusal(topic)
    lake.sink(topic, "--registry", "none")
    assert lake.column("value") == [b"\0\0\0\x77\x77data", b"text"]


@pytest.mark.parametrize("method", ["_create", "_commit"])
def test_a_second_writer_duplicates_nothing(
    lake: Lake, topic_with: TopicWith, cluster: Cluster, admin: Admin, method: str
) -> None:
    topic = topic_with(*numbered(1, 2), "bad")

    def overtake() -> None:
        admin.produce(topic, [*numbered(3), "worse"])
        lake.sink(topic)

    with before_commit(lake, overtake, method):
        (warning,) = follow(cluster, topic, lake, lambda: admin.produce(topic, numbered(4)))
    assert "another sink" in warning
    assert (lake.column(), lake.errors.column("_raw_value")) == ([1, 2, 3, 4], [b"bad", b"worse"])


@pytest.mark.soak_except(lake="iceberg")
def test_two_writers_agree_on_a_new_column(
    lake: Lake, topic_with: TopicWith, cluster: Cluster, admin: Admin
) -> None:
    topic = topic_with(*numbered(1))
    lake.sink(topic)
    admin.produce(topic, ['{"x": 1}'])
    with before_commit(lake, lambda: (admin.produce(topic, ['{"x": 1.5}']), lake.sink(topic))):
        follow(cluster, topic, lake)
    assert lake.column("x") == [None, 1.0, 1.5]


def test_a_crash_between_the_two_tables(
    lake: Lake, topic_with: TopicWith, admin: Admin, monkeypatch: pytest.MonkeyPatch
) -> None:
    topic = topic_with(*numbered(1, 2), "bad", '{"n": 3, "x": 1}', *numbered(4))

    def crash() -> None:
        raise OSError("the disk is full")

    with monkeypatch.context() as patch, before_commit(lake, crash):
        # The record with x is bad only for this sink.
        patch.setattr("raftlog.pipelines.tables.formats.summary.FIELDS_MAX", 1)
        patch.setattr("raftlog.pipelines.jobs.sink.stores.layout.FIELDS_MAX", 1)
        assert lake.refusal(topic) == f"raftlog: {lake.path}: the disk is full\n"
    assert (lake.column(), lake.errors.column("_offset")) == ([], [2, 3])
    admin.produce(topic, ["worse"])
    lake.sink(topic)
    assert (lake.column(), lake.errors.column("_offset")) == ([1, 2, 4], [2, 3, 5])


def test_iceberg_keeps_its_own_column_names(topic_with: TopicWith, tmp_path: Path) -> None:
    lake = Lake("iceberg", tmp_path / "orders")
    lake.sink(topic_with('{"_pos": 1, "_pos_": 2, "_partition": 3, "_topic_partition": 4}'))
    assert lake.read().schema.names[:5] == [
        "_pos_",
        "_pos__",
        "_partition_",
        "_topic_partition_",
        "_topic_partition",
    ]


@pytest.mark.soak_except(lake="delta")
def test_a_topic_that_is_created_again(
    lake: Lake, topic_with: TopicWith, cluster: Cluster, admin: Admin
) -> None:
    topic = topic_with(*numbered(1), "bad")

    def create_again(*values: str) -> None:
        admin.delete_topic(topic)
        topic_with(*values, name=topic)

    with pytest.raises(ClientError, match="created again"):
        follow(cluster, topic, lake, lambda: create_again(*numbered(2, 3), "worse"))
    assert "--accept-loss" in lake.refusal(topic)
    assert lake.column() == [1]
    assert (
        len(follow(cluster, topic, lake, lambda: create_again(*numbered(4)), accepts_loss=True))
        == 2
    )
    assert lake.sink(topic) == []
    assert (sorted(lake.column()), lake.errors.column("_raw_value")) == (
        [1, 2, 3, 4],
        [b"bad", b"worse"],
    )


@pytest.mark.soak_except(lake="delta")
def test_retention_stops_it(lake: Lake, topic_with: TopicWith, admin: Admin) -> None:
    topic = topic_with(*numbered(0, 1))
    admin.delete_records({(topic, 0): 1})
    lake.sink(topic)
    admin.produce(topic, numbered(2, 3, 4))
    admin.delete_records({(topic, 0): 4})
    assert f"{topic}-0: the offsets 2 to 3 were deleted before they were read" in lake.refusal(
        topic
    )
    lake.sink(topic, "--accept-loss")
    assert lake.column() == [1, 4]

    def gaps() -> list[str]:
        found = read_gaps(admin._brokers, f"_gaps.sink-{lake.form}-{lake.path.name}")
        return [gap.link.target for gap in found if gap.link.source == topic]

    lake.sink(topic)
    assert gaps() == [str(lake.path)]
    shutil.rmtree(lake.path.parent)
    lake.sink(topic)
    assert gaps() == []


def test_small_files_and_snapshots_stay_few(
    lake: Lake,
    topic_with: TopicWith,
    cluster: Cluster,
    admin: Admin,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(stores, "TIDY_COMMITS", 4)
    monkeypatch.setattr(f"raftlog.pipelines.jobs.sink.stores.{lake.form}.SMALL_FILES_MIN", 3)
    monkeypatch.setattr(
        "raftlog.pipelines.jobs.sink.stores.iceberg.PROPERTIES", {KEPT_PROPERTY: "2"}
    )
    topic = topic_with(*numbered(0))
    steps = [
        lambda n=n: admin.produce(topic, [json.dumps({"n": n, f"x{n // 6}": [n]})])
        for n in range(1, 9)
    ]
    assert follow(cluster, topic, lake, *steps) == []
    assert (lake.column(), lake.column("x1"), lake.file_count()) == (
        list(range(9)),
        [None] * 6 + [[6], [7], [8]],
        1,
    )
    assert lake.form == "delta" or len(lake.open().snapshots()) == 2
    assert lake.sink(topic) == []


@pytest.mark.soak_except(lake="delta")
def test_a_long_backfill_commits_in_parts(
    lake: Lake, topic_with: TopicWith, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftlog.pipelines.jobs.sink.output.BUFFER_BYTES", 1)
    commits = lake.sink(topic_with(*numbered(*range(40_000))))
    assert len(commits) > 1
    assert lake.column() == list(range(40_000))


@pytest.mark.parametrize("is_in_list", [False, True], ids="is_in_list={}".format)
def test_new_columns_make_chunks_smaller_at_once(
    topic_with: TopicWith,
    admin: Admin,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    is_in_list: bool,
) -> None:
    lake = Lake("delta", tmp_path / "orders")
    topic = topic_with(*numbered(0))
    lake.sink(topic)
    wide = {f"f{n}": n for n in range(90)}
    admin.produce(
        topic,
        [
            json.dumps({"n": 1} | ({"items": [wide]} if is_in_list else wide)),
            *numbered(*range(2, 100)),
        ],
    )
    monkeypatch.setattr(
        f"raftlog.pipelines.tables.scan.{'BYTE_CELLS_MAX' if is_in_list else 'CELLS_MAX'}",
        9000 if is_in_list else 1200,
    )
    sizes = []
    decoded = TopicTable.decoded

    def watched(table: TopicTable, raw: pa.RecordBatch) -> pa.RecordBatch:
        sizes.append(len(raw) if len(table.schema) > 10 else 0)
        return decoded(table, raw)

    monkeypatch.setattr(TopicTable, "decoded", watched)
    lake.sink(topic)
    assert 0 < max(sizes) <= 12
    assert (lake.column(), lake.errors.path.exists()) == (list(range(100)), False)


def test_tables_of_others_are_refused(topic_with: TopicWith, admin: Admin, tmp_path: Path) -> None:
    topic = topic_with(*numbered(1), "bad")
    lake = Lake("delta", tmp_path / "orders")
    write_deltalake(lake.path, pa.table({"n": [1]}))
    assert "no offsets of raftlog sink" in lake.refusal(topic)
    shutil.rmtree(lake.path)
    lake.sink(topic)
    write_deltalake(lake.path, pa.table({"x": [1]}), mode="append", schema_mode="merge")
    admin.produce(topic, ['{"x": 1.5}'])
    assert "the column x has the type int64, but the records need double" in lake.refusal(topic)
    shutil.rmtree(lake.path)
    assert "bad records of an earlier table" in lake.refusal(topic)


@pytest.mark.soak_except(lake="delta")
def test_a_main_table_is_never_a_table_of_bad_records(
    lake: Lake, topic_with: TopicWith, cluster: Cluster, admin: Admin
) -> None:
    topic = topic_with(*numbered(1))
    other = topic_with(*numbered(7))
    follow(cluster, topic, lake, lambda: (lake.errors.sink(other), admin.produce(topic, ["bad"])))
    assert len(Lake(lake.form, Path(f"{lake.errors.path}_")).read()) == 1
    assert (lake.errors.sink(other), lake.errors.column()) == ([], [7])
    second = Lake(lake.form, lake.path.with_name("second"))
    second.sink(topic)
    assert "bad records of another table" in second.errors.refusal(other, "--accept-loss")


def test_a_directory_with_other_files_is_refused(lake: Lake, topic_with: TopicWith) -> None:
    topic = topic_with(*numbered(1))
    other = Lake(next(form for form in FORMATS if form != lake.form), lake.path)
    unfinished = (
        lake.path
        / {
            "delta": "_delta_log/00000000000000000000.json#1",
            "iceberg": "metadata/00000-a.metadata.json",
        }[lake.form]
    )
    unfinished.parent.mkdir(parents=True)
    unfinished.touch()
    lake.sink(topic)
    assert "needs an empty directory" in other.refusal(topic)
    assert lake.path.with_name("catalog.db").exists() == (lake.form == "iceberg")
    assert "this is a file" in Lake(lake.form, next(lake.path.rglob("*.parquet"))).refusal(topic)


def test_iceberg_keeps_null_lists_and_maps(
    topic_with: TopicWith, admin: Admin, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftlog.pipelines.jobs.sink.stores.iceberg.SMALL_FILES_MIN", 2)
    lake = Lake("iceberg", tmp_path / "orders")
    topic = topic_with()
    item = {"type": "record", "name": "Item", "fields": [{"name": "a", "type": "int"}]}
    schema = avro_file(
        tmp_path,
        l=["null", {"type": "array", "items": item}],
        m=["null", {"type": "map", "values": "Item"}],
    )
    for values in (
        ['{"l": null, "m": null}', '{"l": [{"a": 1}], "m": {"k": {"a": 2}}}'],
        ['{"l": [], "m": {}}'],
    ):
        admin.produce(topic, values, registry="local", schema=schema)
        lake.sink(topic)
    (task,) = lake.open().scan().plan_files()
    found = (
        pq.read_table(task.file.file_path.removeprefix("file://"))
        .sort_by("_offset")
        .select(["l", "m"])
    )
    assert found.to_pydict() == {"l": [None, [{"a": 1}], []], "m": [None, [("k", {"a": 2})], []]}


@pytest.mark.soak_except(lake="iceberg")
def test_times_that_a_column_cannot_hold_are_bad(
    lake: Lake, topic_with: TopicWith, admin: Admin, tmp_path: Path
) -> None:
    millis, micros = (
        {"type": "long", "logicalType": f"timestamp-{unit}"} for unit in ("millis", "micros")
    )
    schema = avro_file(
        tmp_path,
        at=millis,
        all={"type": "array", "items": micros},
        day={"type": "int", "logicalType": "date"},
    )
    topic = topic_with()
    good = {"at": 1, "all": [1], "day": 1}
    changes: list[dict[str, Any]] = [
        {},
        {"at": 2**63 - 1},
        {"all": [1, 2**63 - 1]},
        {},
        {"day": -(2**31)},
        {"at": -(2**63)},
    ]
    admin.produce(
        topic, [json.dumps(good | change) for change in changes], registry="local", schema=schema
    )
    lake.sink(topic)
    assert (lake.column("_offset"), lake.errors.column("_offset")) == ([0, 3], [1, 2, 4, 5])
    assert (
        lake.errors.column("_error")[0]
        == "the column at can't hold the value: a time is not within the years 1 to 9999"
    )


def json_schema_file(directory: Path, **properties: Any) -> Path:
    path = directory / "schema.json"
    path.write_text(json.dumps({"type": "object", "properties": properties}), encoding="utf-8")
    return path


def test_a_full_struct_gains_declared_fields(
    topic_with: TopicWith, admin: Admin, tmp_path: Path
) -> None:
    lake = Lake("delta", tmp_path / "orders")
    topic = topic_with()
    for count in (200, 202):
        fields = [{"name": f"f{n}", "type": ["null", "int"], "default": None} for n in range(count)]
        schema = avro_file(tmp_path, at={"type": "record", "name": "At", "fields": fields})
        admin.produce(
            topic, [json.dumps({"at": {f"f{count - 1}": count}})], registry="local", schema=schema
        )
        lake.sink(topic)
    admin.produce(topic, ['{"at": {"undeclared": 1}}'])
    lake.sink(topic)
    assert ([at["f201"] for at in lake.column("at")], lake.errors.column("_offset")) == (
        [None, 202],
        [2],
    )


def prefix_of_schema(
    topic_with: TopicWith, admin: Admin, cluster: Cluster, schema: Path, value: str
) -> bytes:
    """Register a schema for a new topic, and return the bytes that name it."""
    topic = topic_with()
    admin.produce(topic, [value], registry="local", schema=schema)
    return bytes(
        read(topic, bootstrap_servers=cluster.bootstrap_servers, registry="none")
        .read_all()["value"][0]
        .as_py()[:5]
    )


def test_a_schema_of_another_subject_needs_no_majority(
    topic_with: TopicWith, admin: Admin, cluster: Cluster, tmp_path: Path
) -> None:
    prefix = prefix_of_schema(topic_with, admin, cluster, avro_file(tmp_path, x="long"), '{"x": 1}')
    lake = Lake("delta", tmp_path / "orders")
    topic = topic_with(*numbered(1))
    lake.sink(topic)
    bad = [*(b"\0" + (9000 + n).to_bytes(4) for n in range(21)), *[prefix + b"\xff"] * 21, b"text"]
    admin.produce(topic, [*bad, prefix + b"\x0e"])
    lake.sink(topic)
    assert (lake.errors.column("_raw_value"), lake.column("x")) == (bad, [None, 7])


@pytest.mark.parametrize(
    "plain", [numbered(1, 2), [*numbered(1), "text"]], ids=["only-json", "json-and-text"]
)
def test_a_rare_schema_in_the_first_records_gives_its_types(
    topic_with: TopicWith, admin: Admin, cluster: Cluster, tmp_path: Path, plain: list[str]
) -> None:
    schema = json_schema_file(tmp_path, price={"type": "number"})
    prefix = prefix_of_schema(topic_with, admin, cluster, schema, '{"price": 1}')
    lake = Lake("delta", tmp_path / "orders")
    topic = topic_with(prefix + b'{"price": 1}', *plain)
    lake.sink(topic)
    admin.produce(topic, [prefix + b'{"price": 1.5}'])
    lake.sink(topic)
    assert list(filter(None, lake.column("price"))) == [1, 1.5]


def test_a_writer_that_is_overtaken_commits_no_bad_records(
    topic_with: TopicWith, cluster: Cluster, admin: Admin, tmp_path: Path
) -> None:
    lake = Lake("delta", tmp_path / "orders")
    topic = topic_with(*numbered(1))
    with pytest.MonkeyPatch.context() as patch:
        # The record with x is bad only for the first sink.
        patch.setattr("raftlog.pipelines.jobs.sink.stores.layout.FIELDS_MAX", 1)
        follow(
            cluster,
            topic,
            lake,
            lambda: admin.produce(topic, ['{"x": 1}']),
            lambda: (patch.undo(), lake.sink(topic)),
            interval_s=3600,
        )
    assert (lake.column("x"), lake.errors.path.exists()) == ([None, 1], False)


def test_names_that_iceberg_confuses_are_bad(
    lake: Lake, topic_with: TopicWith, admin: Admin
) -> None:
    topic = topic_with(
        '{"a.b": 1, "l": [{"x": 1}], "s": {"value": {"x": 1}, "x": 1}}', '{"a": {"b": 2}}'
    )
    lake.sink(topic)
    admin.produce(
        topic,
        [
            '{"a": {"c": 3}}',
            '{"a": {"b": 4}}',
            '{"l.x": 5}',
            '{"l.element": 6}',
            '{"_headers.key": 7}',
            '{"a_x2Eb": 8}',
        ],
    )
    lake.sink(topic)
    assert lake.column("_offset") == ([0, 2] if lake.form == "iceberg" else list(range(8)))


def test_delta_deletes_replaced_files_without_merging(
    topic_with: TopicWith, admin: Admin, tmp_path: Path
) -> None:
    lake = Lake("delta", tmp_path / "orders")
    topic = topic_with(*numbered(1))
    lake.sink(topic)
    (replaced,) = lake.path.glob("*.parquet")
    lake.open().alter.set_table_properties(
        {"delta.deletedFileRetentionDuration": "interval 0 seconds"}
    )
    lake.open().delete()
    admin.produce(topic, numbered(2))
    lake.sink(topic)
    assert (replaced.exists(), lake.column()) == (False, [2])


@pytest.mark.soak_except(lake="delta")
def test_a_wrong_topic_or_cluster_duplicates_nothing(
    lake: Lake, topic_with: TopicWith, admin: Admin, monkeypatch: pytest.MonkeyPatch
) -> None:
    topic = topic_with(*numbered(1), "bad")
    lake.sink(topic)
    refusal = lake.refusal(topic_with(*numbered(7)), "--accept-loss")
    assert f"has the records of the topic {topic}, not" in refusal
    assert "--accept-loss" not in refusal
    with monkeypatch.context() as patch:
        patch.setattr(
            "raftlog.pipelines.jobs.sink.source.cursor.Cursor.topic_id", "that of another cluster"
        )
        assert "all its records would be added" in lake.refusal(topic)
        lake.sink(topic, "--accept-loss")
    admin.produce(topic, [*numbered(2), "worse"])
    assert lake.sink(topic) == [{"rows": 1, "errors": 1, "offsets": {"0": 4}}]
    assert (lake.column(), lake.errors.column("_offset")) == ([1, 1, 2], [1, 1, 3])


def test_iceberg_has_bounds_for_the_highest_characters(
    topic_with: TopicWith, tmp_path: Path
) -> None:
    lake = Lake("iceberg", tmp_path / "orders")
    last = "\U0010ffff"
    value = {
        "a": "a" * 15 + "\ud7ffz",
        "b": "a" * 14 + "\ud7ff" + last * 2,
        "c": last * 17,
        "d": "\ud7ff" * 5000,
    }
    lake.sink(
        topic_with(
            Record(json.dumps(value), key=b"\xff" * 17),
            Record(json.dumps(dict.fromkeys(value, "a")), key="a"),
        )
    )
    for name, wanted in (value | {"_key": b"\xff" * 17}).items():
        assert lake.open().scan(EqualTo(name, wanted)).to_arrow()[name].to_pylist() == [wanted]


@pytest.mark.soak_except(lake="delta")
def test_a_nested_field_waits_for_its_first_value(
    lake: Lake, topic_with: TopicWith, admin: Admin
) -> None:
    topic = topic_with()
    empty = {"id": 1, "note": None}
    full = {"id": 1, "note": "hi"}
    values = [
        {"before": None, "after": empty, "all": [empty], "tags": []},
        {"before": full, "after": full, "all": [full], "tags": [1]},
    ]
    for value in values:
        admin.produce(topic, [json.dumps(value)])
        lake.sink(topic)
    assert lake.read().select(list(values[0])).to_pylist() == values


def test_protobuf_times_of_all_years_fit(
    topic_with: TopicWith, admin: Admin, tmp_path: Path
) -> None:
    lake = Lake("delta", tmp_path / "orders")
    topic = topic_with()
    schema = tmp_path / "times.proto"
    fields = "T fine = 1; T far = 2; repeated T both = 3; map<string, T> by_name = 4;".replace(
        "T", "google.protobuf.Timestamp"
    )
    schema.write_text(
        f'syntax = "proto3"; import "google/protobuf/timestamp.proto"; message M {{ {fields} }}',
        encoding="utf-8",
    )
    zero = "0001-01-01T00:00:00Z"
    now = "2026-01-31T12:00:00.123456789Z"
    last = "9999-12-31T23:59:59.999999Z"
    for value in (
        {"fine": now, "both": [now]},
        {"far": zero, "both": [zero, last], "by_name": {"k": last}},
    ):
        admin.produce(topic, [json.dumps(value)], registry="local", schema=schema)
        lake.sink(topic)
    wanted = {
        "fine": [now, None],
        "far": [None, zero],
        "both": [[now], [zero, last]],
        "by_name": [[], [("k", last)]],
    }
    assert lake.read().select(list(wanted)).to_pydict() == wanted
    table = read(topic).read_all()
    micros = pa.timestamp("us", "UTC")
    assert table.schema.types[:4] == [
        pa.timestamp("ns", "UTC"),
        micros,
        pa.list_(pa.string()),
        pa.map_(pa.string(), micros),
    ]
    assert (table["far"][1].as_py(), table["_error"].null_count) == (
        datetime(1, 1, 1, tzinfo=UTC),
        2,
    )
    copy = topic_with()
    write(copy, table, registry="local", schema=schema)
    assert read(copy).read_all().select(list(wanted)) == table.select(list(wanted))


def test_it_stops_at_a_schema_that_it_may_not_read(
    topic_with: TopicWith, admin: Admin, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> None:
        raise NotAuthorized(Code.TOPIC_AUTHORIZATION_FAILED, "you may not read the schemas")

    lake = Lake("delta", tmp_path / "orders")
    topic = topic_with(*numbered(1, 2))
    with monkeypatch.context() as patch:
        patch.setattr(TableClient, "registry", refuse)
        lake.sink(topic)
        admin.produce(topic, numbered(3), registry="local", schema=avro_file(tmp_path, n="long"))
        for each in (lake, Lake("delta", tmp_path / "new")):
            assert "may not read the schemas" in each.refusal(topic)
    lake.sink(topic)
    assert (lake.column(), lake.errors.path.exists(), (tmp_path / "new").exists()) == (
        [1, 2, 3],
        False,
        False,
    )


def test_the_group_of_a_consumer_is_not_moved(
    topic_with: TopicWith, cluster: Cluster, admin: Admin, tmp_path: Path
) -> None:
    lake = Lake("delta", tmp_path / "orders")
    topic = topic_with(*numbered(1, 2))
    with closing(
        Consumer({"bootstrap.servers": cluster.bootstrap_servers, "group.id": topic})
    ) as consumer:
        consumer.commit(offsets=[TopicPartition(topic, 0, 1)], asynchronous=False)
    assert "has offsets of another program" in lake.refusal(topic, "--group", topic, status=0)
    assert (lake.column(), admin.describe_group(topic).lag) == ([1, 2], 1)


def test_the_catalog_of_the_user(
    topic_with: TopicWith, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    from pyiceberg import catalog

    monkeypatch.setenv("PYICEBERG_CATALOG__MINE__URI", f"sqlite:///{tmp_path}/mine.db")
    monkeypatch.setenv("PYICEBERG_CATALOG__MINE__WAREHOUSE", f"file://{tmp_path}")
    monkeypatch.setattr(catalog, "_ENV_CONFIG", catalog.Config())
    run_here(
        "sink",
        topic_with(*numbered(1), "bad"),
        "--iceberg",
        "shop.orders",
        "--catalog",
        "mine",
        "--until-end",
    )
    assert [
        len(catalog.load_catalog("mine").load_table(name).scan().to_arrow())
        for name in ("shop.orders", "shop.orders_errors")
    ] == [1, 1]


def test_wrong_arguments(topic_with: TopicWith, tmp_path: Path) -> None:
    topic = topic_with(*numbered(1))
    file = tmp_path / "file"
    file.touch()
    assert run_here("sink", topic, "--iceberg", "shop.orders", "--catalog", "unknown", status=1)[
        1
    ].startswith("raftlog: shop.orders: ")
    for status, *options in (
        (2,),
        (2, "--delta", tmp_path, "--iceberg", tmp_path),
        (2, "--delta", tmp_path, "--catalog", "mine"),
        (2, "--delta", tmp_path, "--interval", "0"),
        (2, "--iceberg", "orders", "--catalog", "mine"),
        (2, "--iceberg", f"file://{tmp_path}/orders"),
        (1, "--delta", file / "orders"),
        (1, "--iceberg", file / "orders"),
    ):
        assert (
            run_here("sink", topic, "--until-end", *map(str, options), status=status)[1].count("\n")
            == 1
        )
