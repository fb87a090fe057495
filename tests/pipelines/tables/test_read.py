"""`raftlog.read` and `raftlog.write` with a cluster."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Callable
from datetime import UTC, date, datetime
from decimal import Decimal
from itertools import pairwise
from pathlib import Path
from typing import Any

import duckdb
import pandas
import polars
import pyarrow as pa
import pytest
from confluent_kafka import Producer
from flights_demo import flights

import raftlog
from raftlog import Admin, ClientError, InvalidArgument, NotFound, Record
from raftlog.clients.records.record_reader.reader import Events
from raftlog.pipelines.tables.client import TableClient
from raftlog.pipelines.tables.columns import OF_RECORD
from raftlog.pipelines.tables.files import read_parquet
from raftlog.pipelines.tables.frames import stream_of
from raftlog.pipelines.tables.table import Cut
from raftlog.pipelines.tables.writing import Rows
from raftlog.testing import Cluster

pytestmark = pytest.mark.filterwarnings("error::RuntimeWarning")
TopicWith = Callable[..., str]
MILLIS = {"type": "long", "logicalType": "timestamp-millis"}
NOON = datetime(2026, 1, 31, 12, tzinfo=UTC)
NOON_MS = int(NOON.timestamp() * 1000)


def read(topic: str, **options: Any) -> pa.Table:
    return raftlog.read(topic, timeout_s=30, **options).read_all()


def write(topic: str, frame: Any, **options: Any) -> int:
    return raftlog.write(topic, frame, timeout_s=30, **options).count


def records_of(frame: Any, key: str | None = None) -> list[Any]:
    with stream_of(frame) as stream:
        return list(Rows(stream, key).records())


def fields_of(table: pa.Table) -> pa.Table:
    return table.drop_columns(list(OF_RECORD))


def avro_file(folder: Path, **types: Any) -> Path:
    fields = [
        {"name": name, "type": kind} | ({"default": None} if isinstance(kind, list) else {})
        for name, kind in types.items()
    ]
    (path := folder / "schema.avsc").write_text(
        json.dumps({"type": "record", "name": "Order", "fields": fields})
    )
    return path


def test_a_record_is_a_row(topic_with: TopicWith) -> None:
    headers = [("a", b"1"), ("a", None)]
    topic = topic_with(
        Record('{"n": 1, "_Offset": "mine"}', key="k", headers=headers, timestamp_ms=NOON),
        Record(None, timestamp_ms=NOON),
    )
    nothing = {
        "_partition": 0,
        "_timestamp": NOON,
        "_error": None,
        "_raw_key": None,
        "_raw_value": None,
    }
    listed = [{"key": "a", "value": b"1"}, {"key": "a", "value": None}]
    assert read(topic).to_pylist() == [
        {
            "n": 1,
            "_Offset_": "mine",
            "_offset": 0,
            "_key": "k",
            "_headers": listed,
            "_tombstone": False,
            **nothing,
        },
        {
            "n": None,
            "_Offset_": None,
            "_offset": 1,
            "_key": None,
            "_headers": [],
            "_tombstone": True,
            **nothing,
        },
    ]


@pytest.mark.parametrize(
    ("values", "kind"),
    [([b"a", b"7"], pa.string()), ([b"a", b"\xff"], pa.binary())],
    ids=["text", "binary"],
)
def test_keys_and_values_without_fields_stay_whole(
    values: list[bytes], kind: pa.DataType, topic_with: TopicWith
) -> None:
    table = read(topic_with(*(Record(value, key=value) for value in values)))
    assert table["value"].equals(pa.chunked_array([values], kind))
    assert table["_key"].equals(table["value"])


def test_an_empty_topic_has_no_rows(topic_with: TopicWith) -> None:
    table = read(topic_with())
    assert (len(table), table.column_names) == (0, list(OF_RECORD))


def test_inferred_types_keep_every_digit(topic_with: TopicWith) -> None:
    table = read(
        topic_with(
            '{"a": 9007199254740993, "b": 1, "c": 1, "d": {"x": [1]}}',
            '{"a": 1.5, "b": 0.1, "c": ["x"], "d": {"y": true}}',
        )
    )
    assert fields_of(table).to_pydict() == {
        "a": [Decimal(9007199254740993), Decimal("1.5")],
        "b": [1.0, 0.1],
        "c": ["1", '["x"]'],
        "d": [{"x": [1], "y": None}, {"x": None, "y": True}],
    }


def test_what_does_not_fit_keeps_its_bytes_and_is_counted(topic_with: TopicWith) -> None:
    odd = [
        b'{"a": 1}{"a": 2}',
        b"",
        b'{"a": 1.5, "b": "stays"}',
        b'{"a": "7B"}',
        b'{"a": 3, "\\u0000": 1}',
        b"[1]",
        b"[" * 100_000,
    ]
    usual = [Record(b'{"a": 0, "b": ""}', key="k")] * 3
    topic = topic_with(
        *usual[:1],
        *odd,
        Record(b'{"a": 4}', key=b"\xff"),
        Record(b'{"a": 5}', timestamp_ms=2**62),
        *usual,
    )
    with pytest.warns(
        RuntimeWarning, match="9 records do not fit the columns.* offset 1: the value .* not JSON"
    ):
        table = read(topic, sample=2, types={"a": "long"})
    assert table["a"].to_pylist() == [0, None, None, None, None, 3, None, None, 4, 5, 0, 0, 0]
    assert table["b"][3].as_py() == "stays"
    assert table["_raw_value"].drop_null().to_pylist() == odd
    assert table["_raw_key"].drop_null().to_pylist() == [b"\xff"]
    assert table["_error"].null_count == 4
    assert str(2**62) in table["_error"][9].as_py()


def test_all_versions_of_a_schema_share_their_columns(
    topic_with: TopicWith, admin: Admin, tmp_path: Path
) -> None:
    topic = topic_with()
    price = {"type": "bytes", "logicalType": "decimal", "precision": 20, "scale": 2}
    first = avro_file(tmp_path, n="int", price=price, gone="string")
    admin.produce(
        topic,
        ['{"n": 3, "price": "123456789012345678.91", "gone": "x"}'],
        registry="local",
        schema=first,
    )
    second = avro_file(
        tmp_path,
        n="long",
        price=price,
        at=["null", {"type": "long", "logicalType": "timestamp-millis"}],
    )
    admin.produce(
        topic,
        ['{"n": 9007199254740993, "price": "0.10", "at": "2026-01-31T12:00:00Z"}'],
        registry="local",
        schema=second,
    )
    assert fields_of(read(topic)).to_pylist() == [
        {"n": 3, "price": Decimal("123456789012345678.91"), "at": None, "gone": "x"},
        {"n": 9007199254740993, "price": Decimal("0.10"), "at": NOON, "gone": None},
    ]
    assert read(topic, registry="none")["value"].to_pylist() == [
        record.value for record in admin.consume(topic)
    ]


def test_keys_with_a_schema_and_ids_in_headers(
    topic_with: TopicWith, cluster: Cluster, admin: Admin
) -> None:
    from confluent_kafka.schema_registry import Schema, SchemaRegistryClient

    topic = topic_with()
    registry = SchemaRegistryClient({"url": cluster.schema_registry_url})
    key_id, value_id = (
        registry.register_schema(f"{topic}-{part}", Schema(text, "AVRO"))
        for part, text in (("key", '"long"'), ("value", '"string"'))
    )
    assert write(topic, pa.table({"value": ["tea"], "_key": [7]})) == 1
    admin.produce(
        topic,
        [
            Record(
                b"\x06cup",
                key=b"\0" + key_id.to_bytes(4) + b"\x10",
                headers={"__value_schema_id": b"\0" + value_id.to_bytes(4)},
            )
        ],
    )
    assert read(topic, registry=cluster.schema_registry_url).select(
        ["_key", "value"]
    ).to_pydict() == {"_key": [7, 8], "value": ["tea", "cup"]}


def test_values_with_an_unknown_schema_stay_bytes(topic_with: TopicWith) -> None:
    with pytest.warns(RuntimeWarning, match="seem to have a schema"):
        assert read(topic_with(b"\0\0\1\0\0tea"))["value"].to_pylist() == [b"\0\0\1\0\0tea"]


def test_times_select_records_in_any_order(topic_with: TopicWith) -> None:
    topic = topic_with(
        *(Record(str(ms), timestamp_ms=NOON_MS + ms, partition=0) for ms in (0, 2, 9, 1, 3, 4)),
        partitions=2,
    )
    assert read(topic, since=NOON_MS + 2, until=NOON_MS + 4)["value"].to_pylist() == ["2", "3"]
    assert len(read(topic, partitions=1)) == len(read(topic, since=NOON_MS + 10)) == 0


def test_latest_has_the_last_value_of_each_key(topic_with: TopicWith) -> None:
    pairs = [
        ("a", "1"),
        ("b", "2"),
        (None, "3"),
        ("a", "4"),
        ("b", None),
        ("c", None),
        ("c", "5"),
        (None, "6"),
    ]
    topic = topic_with(
        *(
            Record(value, key=key, timestamp_ms=NOON_MS + index)
            for index, (key, value) in enumerate(pairs)
        )
    )
    assert read(topic, latest=True)["value"].to_pylist() == ["3", "4", "5", "6"]
    assert read(topic, latest=True, until=NOON_MS + 3)["value"].to_pylist() == ["1", "2", "3"]


def test_chunks_have_committed_records_and_cover_all_offsets(
    topic_with: TopicWith, cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftlog.pipelines.tables.scan.ROWS_MAX", 3)
    topic = topic_with(partitions=2)
    producer = Producer(
        {
            "bootstrap.servers": cluster.bootstrap_servers,
            "transactional.id": topic,
            "compression.type": "zstd",
        }
    )
    producer.init_transactions()
    for word in ("kept", "aborted", "kept", "aborted", "open"):
        producer.begin_transaction()
        for index in range(14):
            producer.produce(topic, word * 20, partition=index % 2)
        producer.flush()
        if word != "open":
            (producer.commit_transaction if word == "kept" else producer.abort_transaction)()
    with TableClient(cluster.bootstrap_servers, timeout_s=30) as client:
        cluster.wait_until(lambda: client.find(topic).offsets == {0: range(32), 1: range(32)})
        table = client.open(client.find(topic), Events(), registry=None)
        producer.commit_transaction()
        chunks = list(table.chunks(Cut({0: range(2, 32), 1: range(32)}), Events()))
    assert [value for batch, _ in chunks for value in batch["value"].to_pylist()] == [
        "kept" * 20
    ] * 26
    for batch, offsets in chunks:
        assert len(batch) <= 3
        assert all(row["_offset"] in offsets[row["_partition"]] for row in batch.to_pylist())
    for partition, start in ((0, 2), (1, 0)):
        covered = [offsets[partition] for _, offsets in chunks if partition in offsets]
        assert (covered[0].start, covered[-1].stop) == (start, 32)
        assert all(one.stop == other.start for one, other in pairwise(covered))


def test_records_that_vanish_before_they_are_read_are_an_error(
    topic_with: TopicWith, admin: Admin
) -> None:
    topic = topic_with("a", "b")
    first = raftlog.read(topic, timeout_s=30)
    second = raftlog.read(topic, timeout_s=30)
    admin.delete_records(topic, before_offset=1)
    with pytest.raises(ClientError, match="deleted before it could be read"):
        first.read_all()
    admin.delete_topics(topic)
    topic_with("c", "d", name=topic)
    with pytest.raises(ClientError, match="deleted and created again"):
        second.read_all()


@pytest.mark.parametrize(
    "has_schema", [False, pytest.param(True, marks=pytest.mark.soak)], ids="has_schema={}".format
)
def test_sums_over_the_flights_are_those_of_the_file(
    has_schema: bool, topic_with: TopicWith, admin: Admin, tmp_path: Path
) -> None:
    count = 4000
    topic = topic_with(partitions=3)
    (schema := tmp_path / "flight.avsc").write_text(json.dumps(flights.avro_schema()))
    records = (Record(event.value, key=event.key) for event in flights.events(count))
    admin.produce(topic, records, **({"registry": "local", "schema": schema} if has_schema else {}))
    wanted = flights.sums(("distance", "arr_delay"), count)
    in_polars = polars.from_arrow(raftlog.read(topic, timeout_s=30))
    in_pandas = pandas.DataFrame.from_arrow(raftlog.read(topic, timeout_s=30))
    assert [
        [frame[name].sum() for name in ("distance", "arr_delay")]
        for frame in (in_polars, in_pandas)
    ] == [wanted] * 2
    assert (
        list(
            duckdb.connect()
            .from_arrow(raftlog.read(topic, timeout_s=30))
            .aggregate("sum(distance), sum(arr_delay)")
            .fetchall()[0]
        )
        == wanted
    )


ORDER = pa.table(
    {
        "id": [2**62 + 1, -1],
        "price": pa.array([Decimal("12345678901234567.89"), None], pa.decimal128(20, 2)),
        "at": pa.array([NOON_MS + 1, 0], pa.timestamp("ms", "UTC")),
        "day": [date(2026, 1, 31), date(1, 1, 1)],
        "data": [b"\xff\0", b""],
        "share": [0.1, float("inf")],
        "items": [[{"name": "é"}], []],
        "tags": pa.array([{"a": 1}, {}], pa.map_(pa.string(), pa.int64())),
    }
)
ORDER_IN_AVRO = {
    "id": "long",
    "price": ["null", {"type": "bytes", "logicalType": "decimal", "precision": 20, "scale": 2}],
    "at": {"type": "long", "logicalType": "timestamp-millis"},
    "day": {"type": "int", "logicalType": "date"},
    "data": "bytes",
    "share": "double",
    "items": {
        "type": "array",
        "items": {"type": "record", "name": "Item", "fields": [{"name": "name", "type": "string"}]},
    },
    "tags": {"type": "map", "values": "long"},
}
ORDER_IN_PROTOBUF = """syntax = "proto3"; import "google/protobuf/timestamp.proto";
message Order { int64 id = 1; google.protobuf.Timestamp at = 2; bytes data = 3; double share = 4; repeated Item items = 5;
map<string, int64> tags = 6; }
message Item { string name = 1; }"""  # noqa: E501
ORDER_IN_JSON = {
    "properties": {
        "at": {"type": "string", "format": "date-time"},
        "day": {"type": "string", "format": "date"},
    },
    "type": "object",
}


@pytest.mark.parametrize("kind", ["avsc", "proto", "json"])
def test_what_is_written_with_a_schema_is_read_again(
    kind: str, topic_with: TopicWith, tmp_path: Path
) -> None:
    topic = topic_with()
    schema = avro_file(tmp_path, **ORDER_IN_AVRO).with_suffix(f".{kind}")
    table = ORDER
    if kind != "avsc":
        schema.write_text(ORDER_IN_PROTOBUF if kind == "proto" else json.dumps(ORDER_IN_JSON))
        table = ORDER.drop_columns(
            ["price", "day"] if kind == "proto" else ["data", "share", "tags"]
        )
    assert write(topic, table, key="id", registry="local", schema=schema) == 2
    assert write(topic, polars.from_arrow(table), key="id") == 2  # It finds the schema itself.
    found = read(topic)
    assert fields_of(found).to_pylist() == table.to_pylist() * 2
    assert found["_key"].to_pylist() == [str(2**62 + 1), "-1"] * 2


def test_rows_without_a_schema_are_json(topic_with: TopicWith, admin: Admin) -> None:
    topic = topic_with()
    write(topic, ORDER[:1])
    write(
        topic,
        pandas.DataFrame({"n": [1.5, None], "c": pandas.Categorical(["x", "y"])}, index=[7, 3]),
        key="c",
    )
    assert [(record.key, record.value.decode()) for record in admin.consume(topic)] == [
        (
            None,
            '{"id": 4611686018427387905, "price": 12345678901234567.89, "at": '
            '"2026-01-31T12:00:00.001Z", "day": "2026-01-31", "data": "/wA=", '
            '"share": 0.1, "items": [{"name": "é"}], "tags": {"a": 1}}',
        ),
        (b"x", '{"n": 1.5, "c": "x"}'),
        (b"y", '{"n": null, "c": "y"}'),
    ]


def test_a_table_that_was_read_is_written_as_a_mirror(topic_with: TopicWith, admin: Admin) -> None:
    values = ['{"a": 1}', '{"a": [{"b": 1.10}]}', None, b"\xff"]
    original = topic_with(*(Record(value, key="k", headers={"h": "1"}) for value in values))
    copy = topic_with()
    with (
        pytest.warns(RuntimeWarning, match="1 record does not fit"),
        pytest.warns(RuntimeWarning, match="sent with these bytes"),
    ):
        write(copy, raftlog.read(original, timeout_s=30))
    old, new = (
        [(each.key, each.value, each.headers, each.timestamp_ms) for each in admin.consume(topic)]
        for topic in (original, copy)
    )
    assert old == new


@pytest.mark.parametrize(
    ("column", "kind", "reason"),
    [
        (pa.array([1001], pa.timestamp("us", "UTC")), ORDER_IN_AVRO["at"], "more than 3 digits"),
        (pa.array([1000], pa.timestamp("us")), ORDER_IN_AVRO["at"], "needs times with a time zone"),
        (pa.array([0.123456789012]), "float", "can't keep the digits"),
        (pa.array([Decimal("0.12345678901234567890123")]), "double", "can't keep the digits"),
        (pa.array([0.123456789012]), ["null", "float", "string"], "is not of type"),
        (
            pa.array([1001], pa.timestamp("us", "UTC")),
            ["null", MILLIS, "boolean"],
            "is not of type",
        ),
        (pa.array([1], pa.timestamp("ms")), ["null", MILLIS, "boolean"], "is not of type"),
        (pa.array(["2023-11-14T22:13:20.123456Z"]), MILLIS, "more than 3 digits"),
        (pa.array(["2023-11-14T22:13:20"]), MILLIS, "needs times with a time zone"),
        (
            pa.array([1001], pa.time64("us")),
            {"type": "int", "logicalType": "time-millis"},
            "more than 3 digits",
        ),
        (
            pa.array([1], pa.timestamp("ns")),
            {"type": "int", "logicalType": "date"},
            "has a time of day",
        ),
        (pa.array(["0.123456789012"]), "float", "can't keep the digits"),
        (
            pa.array([{"a": 0.123456789012}]),
            {"type": "map", "values": "float"},
            "can't keep the digits",
        ),
        (pa.array([1.5]), "long", "has a fraction"),
    ],
)
def test_write_rounds_nothing(
    column: pa.Array,
    kind: Any,
    reason: str,
    topic_with: TopicWith,
    tmp_path: Path,
    cluster: Cluster,
) -> None:
    with pytest.raises(ClientError, match=reason):
        write(
            topic_with(),
            pa.table({"x": column}),
            registry=cluster.schema_registry_url,
            schema=avro_file(tmp_path, x=kind),
        )


def test_write_rounds_nothing_for_protobuf(topic_with: TopicWith, tmp_path: Path) -> None:
    topic = topic_with()
    schema = tmp_path / "m.proto"
    schema.write_text(
        'syntax="proto3"; import "google/protobuf/timestamp.proto"; message M {float a_b=1; '
        "google.protobuf.Timestamp at=2;}"
    )
    for name, value, reason in (
        ("aB", 0.123456789012, "digits"),
        ("at", "2026-01-31 12:00", "zone"),
        ("at", "2026-01-31T12:00:00.0000000001Z", "digits"),
    ):
        with pytest.raises(ClientError, match=reason):
            write(topic, pa.table({name: [value]}), registry="local", schema=schema)
    assert write(topic, pa.table({"aB": [0.1, 0.10000000149011612]})) == 2


def test_the_index_of_pandas_is_a_field_if_it_has_a_name(tmp_path: Path) -> None:
    frame = pandas.DataFrame({"v": ["a", "b"]}, index=pandas.RangeIndex(101, 105, 2, name="id"))
    frame.to_parquet(path := tmp_path / "a.parquet")
    table = pa.Table.from_pandas(frame)
    with path.open("rb") as file:
        for stream in (frame, pa.concat_tables([table[:1], table[1:]]), read_parquet(file)):
            assert [record.value for record in records_of(stream)] == [
                b'{"v": "a", "id": 101}',
                b'{"v": "b", "id": 103}',
            ]
    for wrong, reason in (
        (table[1:], "can't be matched"),
        (frame.set_axis(pandas.date_range("2024-01-01", periods=2)), "has no name"),
        (frame.set_axis(pandas.Index([7, 3], name="v")), "twice"),
    ):
        with pytest.raises(InvalidArgument, match=reason):
            records_of(wrong)


@pytest.mark.parametrize(
    "values",
    [
        pytest.param([b'{"value": "on"}', b'{"value": null}', None], id="field-named-value"),
        pytest.param([b"on", b"", None], id="no-json"),
        pytest.param([b'{"id": 1, "ID": 2, "_key": 3}'], id="clashing-names"),
    ],
)
def test_mirroring_keeps_fields_and_whole_values(
    values: list[bytes | None], topic_with: TopicWith
) -> None:
    stream = raftlog.read(topic_with(*(Record(value, key="k") for value in values)), timeout_s=30)
    assert [record.value for record in records_of(stream)] == values


def test_tables_whose_values_would_change_are_refused(topic_with: TopicWith) -> None:
    unimported = pa.field("m", pa.int64(), metadata={"ARROW:extension:name": "some.period"})
    for frame, reason in (
        (polars.from_arrow(read(topic_with('{"value": "on"}'))), "a field or the whole value"),
        (
            read(topic_with("on"))
            .select(["value"])
            .take([None, 0])
            .append_column("_tombstone", [[False, False]]),
            "_tombstone is false",
        ),
        (
            pandas.DataFrame({"m": pandas.period_range("2024-01", periods=1, freq="M")}),
            "pandas.period is not supported",
        ),
        (pa.table({"x": pa.array([[648]], pa.list_(unimported))}), "some.period is not supported"),
        (
            pa.table({"m": pa.array([[("a", 1), ("a", 2)]], pa.map_(pa.string(), pa.int64()))}),
            "the key 'a' twice",
        ),
    ):
        with pytest.raises(ClientError, match=reason):
            records_of(frame)


def test_latest_keeps_a_record_without_key_and_value(topic_with: TopicWith) -> None:
    assert read(topic_with(Record(None), "x"), latest=True)["value"].to_pylist() == [None, "x"]


def test_wrong_arguments(topic_with: TopicWith) -> None:
    topic = topic_with()
    for options in (
        {"latest": "no"},
        {"sample": 0},
        {"since": "soon"},
        {"partitions": -1},
        {"bootstrap_servers": 7},
        {"client_config": 7},
    ):
        with pytest.raises(InvalidArgument):
            read(topic, **options)
    for frame, options in (
        ([{"a": 1}], {}),
        (ORDER, {"key": "nothing"}),
        (pa.table([[1], [2]], ["a", "a"]), {}),
        (pa.table({"_timestamp": ["x"]}), {}),
    ):
        with pytest.raises(InvalidArgument):
            write(topic, frame, **options)
    for call in (lambda: read("missing"), lambda: write("missing", ORDER)):
        with pytest.raises(NotFound):
            call()


def test_the_packages_are_loaded_late_and_named_if_they_are_missing() -> None:
    program = """if True:
        import sys, raftlog
        assert not any(name.startswith(("raftlog.", "pyarrow")) for name in sys.modules)
        sys.modules["pyarrow"] = None
        from raftlog_cli.main import run
        assert run(["sql", "select 1"]) == run(["consume", "t", "--output", "t.csv"]) == 1
        try:
            raftlog.read("t")
        except raftlog.ClientError as error:
            print(error, file=sys.stderr)
    """
    lines = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, check=True
    ).stderr.splitlines()
    assert len(lines) == 3
    assert all("needs the package pyarrow; install it with" in line for line in lines)


def test_reading_and_writing_do_not_load_duckdb():
    program = (
        "import sys; from raftlog.pipelines.tables import client, frames; "
        "print('duckdb' in sys.modules)"
    )
    assert subprocess.check_output([sys.executable, "-c", program], text=True).strip() == "False"
