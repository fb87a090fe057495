"""`write(read(topic))` gives records with the same meaning, in the same partitions."""

from __future__ import annotations

import gc
import json
import warnings
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path
from random import Random
from typing import Any

import pandas
import polars
import pyarrow as pa
import pytest
from kafka.partitioner.default import murmur2

from raftlog import Admin, ClientError, InvalidArgument, Record
from raftlog.clients.records.librdkafka_producer.partitioners import (
    java_partition,
    librdkafka_partition,
)
from raftlog.clients.records.schemas.registry import SchemaRegistry
from raftlog.testing import Cluster
from tests.in_process import run_here
from tests.pipelines.tables.test_commands import run
from tests.pipelines.tables.test_read import NOON, NOON_MS, avro_file, read, records_of, write
from tests.seeds import seeds

pytestmark = pytest.mark.filterwarnings("error::RuntimeWarning")
TopicWith = Callable[..., str]
KEYS = [f"c{number}" for number in range(30)]


def places_in(admin: Admin, topic: str) -> set[tuple[bytes | None, int | None]]:
    return {(record.key, record.partition) for record in admin.consume(topic)}


def java_places(count: int) -> set[tuple[bytes | None, int | None]]:
    return {(key.encode(), (murmur2(key.encode()) & 0x7FFFFFFF) % count) for key in KEYS}


@pytest.fixture
def levels(topic_with: TopicWith, admin: Admin) -> str:
    """A topic with three partitions that a program in Java has filled."""
    topic = topic_with(partitions=3)
    admin.produce(
        topic,
        [Record(json.dumps({"id": key, "level": 1}), key=key) for key in KEYS],
        partitioner="java",
    )
    return topic


def test_each_way_to_send_has_both_partitioners(
    levels: str, topic_with: TopicWith, admin: Admin, tmp_path: Path
) -> None:
    frame = pa.table({"id": KEYS})
    lines = "".join(f"{key}:1\n" for key in KEYS)
    (properties := tmp_path / "client.conf").write_text(
        "partitioner=murmur2_random\nacks=all\ngroup.id=billing\n"
    )
    topics = [topic_with(partitions=3) for _ in range(5)]
    write(topics[0], frame, key="id", partitioner="java")
    write(topics[1], frame, key="id", client_config=properties)
    run_here("produce", topics[2], "-K", ":", "--partitioner", "java", stdin=lines)
    assert (
        "no effect"
        not in run_here(
            "produce", topics[3], "-K", ":", "--client-config", str(properties), stdin=lines
        )[1]
    )
    write(topics[4], frame, key="id")
    assert [places_in(admin, topic) for topic in (levels, *topics[:4])] == [java_places(3)] * 5
    assert places_in(admin, topics[4]) == {
        (key.encode(), librdkafka_partition(key.encode(), 3)) for key in KEYS
    }
    assert (
        "must be java, librdkafka"
        in run_here("produce", levels, "--partitioner", "go", status=2)[1]
    )


def test_our_hash_is_that_of_java() -> None:
    rng = Random(0)
    for key in (rng.randbytes(size) for size in range(40)):
        assert java_partition(key, 1009) == (murmur2(key) & 0x7FFFFFFF) % 1009


def test_ignored_client_properties_get_a_warning(topic_with: TopicWith, cluster: Cluster) -> None:
    topic = topic_with()
    config = {
        "linger.ms": 50,
        "partitioner.class": "x",
        "isolation.level": "read_uncommitted",
        "acks": -1,
    }
    more: dict[str, Any] = {"client_config": config, "bootstrap_servers": cluster.bootstrap_servers}
    with pytest.warns(
        RuntimeWarning, match="on sending.*: linger.ms, partitioner.class; write partitioner=java"
    ):
        write(topic, pa.table({"n": [1]}), **more)
    with pytest.warns(RuntimeWarning, match="on reading.*: isolation.level$"):
        read(topic, **more)


@pytest.mark.parametrize(
    "convert",
    [pa.table, polars.DataFrame, pandas.DataFrame.from_arrow],
    ids=["arrow", "polars", "pandas"],
)
@pytest.mark.parametrize("key", [None, "id"], ids="key={}".format)
def test_changed_rows_replace_their_latest_records(
    convert: Any, key: str | None, levels: str
) -> None:
    rows = read(levels, latest=True)
    write(levels, convert(rows.set_column(1, "level", pa.array([2] * len(KEYS)))), key=key)
    assert read(levels, latest=True)["level"].to_pylist() == [2] * len(KEYS)


def test_mirroring_keeps_the_partitions_that_it_can(
    levels: str, topic_with: TopicWith, admin: Admin, tmp_path: Path
) -> None:
    rows = read(levels)
    write(f"{levels}-new", rows, create=True)
    run("consume", levels, "--output", tmp_path / "a.parquet")
    run("produce", f"{levels}-file", "--file", tmp_path / "a.parquet")
    larger = topic_with(partitions=5)
    with pytest.raises(ClientError, match=r"has 5 partitions, .* with 3, .* drop that column"):
        write(larger, rows)
    write(larger, rows.drop_columns("_partition"), partitioner="java")
    assert places_in(admin, larger) == java_places(5)
    admin.add_partitions(f"{levels}-new", total=5)
    write(f"{levels}-new", rows)  # The rows return to their keys.
    for topic in (f"{levels}-new", f"{levels}-file"):
        assert places_in(admin, topic) == java_places(3)
    with pytest.warns(
        RuntimeWarning, match="only 2 partitions, so the keys choose the partitions of all rows"
    ):
        write(smaller := topic_with(partitions=2), rows, partitioner="java")
    assert places_in(admin, smaller) == java_places(2)
    run(
        "produce",
        larger := topic_with(partitions=5),
        "--file",
        tmp_path / "a.parquet",
        "--partition",
        "-1",
        "--partitioner",
        "java",
    )
    assert places_in(admin, larger) == java_places(5)
    write(rekeyed := topic_with(partitions=3), rows, key="level")
    assert places_in(admin, rekeyed) == {(b"1", librdkafka_partition(b"1", 3))}


def test_a_partitioner_that_the_rows_override_gets_a_warning(
    levels: str, topic_with: TopicWith, admin: Admin, tmp_path: Path
) -> None:
    rows = read(levels)
    write(topic_with(partitions=3), rows, partitioner="java")  # It agrees with the rows.
    for topic in (topic_with(partitions=3), f"{levels}-made"):
        with pytest.warns(
            RuntimeWarning, match="the partitioner librdkafka has no effect .* drop that column"
        ):
            write(topic, rows, partitioner="librdkafka", create=True)
        assert places_in(admin, topic) == java_places(3)
    run("consume", levels, "--output", file := tmp_path / "a.parquet")
    assert (
        "fnv1a has no effect"
        in run_here("produce", levels, "--file", str(file), "--partitioner", "fnv1a")[1]
    )


def test_a_correction_is_not_dropped_without_a_word(topic_with: TopicWith, admin: Admin) -> None:
    source = topic_with('{"price": 1}', '{"price": "n/a"}', '{"price": "free"}')
    with pytest.warns(RuntimeWarning):
        rows = polars.DataFrame(read(source, types="price=long"))
    corrected = rows.with_columns(polars.col("price").fill_null(0))
    with pytest.warns(RuntimeWarning, match="changes to their fields are lost; set it to null"):
        write(topic := topic_with(), corrected)
    write(topic, corrected.with_columns(_raw_value=None))
    prices = [json.loads(record.value or "")["price"] for record in admin.consume(topic)]
    assert prices == [1, 0, "free", 1, 0, 0]


# --- Optional fields and evolved schemas ----------------------------------------------------------

VALUES: dict[str, list[Any]] = {
    "long": [0, -7, 2**62],
    "string": ["", "tea", "7"],
    "boolean": [True, False],
    "double": [0.5, -1e300],
}
IN_JSON = {"long": "integer", "string": "string", "boolean": "boolean", "double": "number"}
IN_PROTOBUF = {"long": "int64", "string": "string", "boolean": "bool", "double": "double"}


def schema_text(suffix: str, kinds: dict[str, str]) -> str:
    """Each field is at the top, and in the items of the list `parts`.

    All are optional, and none takes null.
    """
    if suffix == ".proto":
        numbered = " ".join(
            f"optional {IN_PROTOBUF[kind]} {name} = {int(name[1:]) + 2};"
            for name, kind in kinds.items()
        )
        return (
            f'syntax = "proto3"; message Row {{ repeated Part parts = 1; '
            f"{numbered} }} message Part {{ {numbered} }}"
        )
    if suffix == ".json":
        part: dict[str, Any] = {
            "type": "object",
            "additionalProperties": False,
            "properties": {name: {"type": IN_JSON[kind]} for name, kind in kinds.items()},
        }
        return json.dumps(
            part
            | {
                "properties": part["properties"] | {"parts": {"type": "array", "items": part}},
                "required": ["parts"],
            }
        )
    fields = [
        {"name": name, "type": kind, "default": VALUES[kind][1]} for name, kind in kinds.items()
    ]
    parts = {
        "name": "parts",
        "type": {"type": "array", "items": {"type": "record", "name": "Part", "fields": fields}},
    }
    return json.dumps({"type": "record", "name": "Row", "fields": [*fields, parts]})


@pytest.mark.parametrize("suffix", [".avsc", ".json", ".proto"])
@pytest.mark.parametrize("seed", seeds(20, short=1, long=1))
def test_the_rows_of_all_versions_keep_their_meaning(
    seed: int, suffix: str, topic_with: TopicWith, admin: Admin, tmp_path: Path
) -> None:
    rng = Random(seed)
    topic = topic_with(partitions=3)
    schema = tmp_path / f"row{suffix}"
    kinds = {"f0": "long", "f1": "string"}

    def fields() -> dict[str, Any]:
        return {
            name: rng.choice(VALUES[kind]) for name, kind in kinds.items() if rng.random() < 0.7
        }

    for version in range(4):
        schema.write_text(schema_text(suffix, kinds))
        values = [
            json.dumps(fields() | {"parts": [fields() for _ in range(rng.randrange(3))]})
            for _ in range(6)
        ]
        records = [
            Record(
                value,
                key=rng.choice([None, *KEYS]),
                partition=rng.randrange(3),
                headers={"v": str(version)},
            )
            for value in values
        ]
        admin.produce(
            topic, [*records, Record(None, key="c0", partition=1)], registry="local", schema=schema
        )
        kinds[f"f{version + 2}"] = rng.choice(list(VALUES))
        if suffix != ".json" and rng.random() < 0.6:  # A closed object can't lose a property.
            del kinds[rng.choice(list(kinds))]
    rows = read(topic)
    originals = list(admin.consume(topic, registry="local"))
    write(topic, rng.choice([pa.table, polars.DataFrame])(rows))
    both = list(admin.consume(topic, registry="local"))
    for partition in range(3):
        before, after = (
            [record for record in each if record.partition == partition]
            for each in (originals, both)
        )
        for original, copy in zip(before, after[len(before) :], strict=True):
            assert (copy.key, copy.headers, copy.timestamp_ms) == (
                original.key,
                original.headers,
                original.timestamp_ms,
            )
            assert_same_meaning(
                json.loads(original.value or "null"),
                json.loads(copy.value or "null"),
                has_defaults=suffix == ".avsc",
            )


def assert_same_meaning(original: Any, copy: Any, *, has_defaults: bool) -> None:
    """In Avro, the mirror may have the default of a field that the original's version lacks."""
    if isinstance(original, list):
        for pair in zip(original, copy, strict=True):
            assert_same_meaning(*pair, has_defaults=has_defaults)
    elif isinstance(original, dict):
        for name, value in original.items():
            assert_same_meaning(value, copy[name], has_defaults=has_defaults)
        assert all(
            has_defaults and copy[name] in [values[1] for values in VALUES.values()]
            for name in copy.keys() - original.keys()
        )
    else:
        assert copy == original


def test_each_message_of_protobuf_stays_what_it_is(
    topic_with: TopicWith, admin: Admin, tmp_path: Path
) -> None:
    messages = (
        "message Opened { int32 id = 1; oneof by { string name = 2; int32 number = 3; "
        "} } message Closed { int32 id = 1; string why = 2; }"
    )
    (schema := tmp_path / "row.proto").write_text(f'syntax = "proto3"; {messages}')
    admin.produce(
        topic := topic_with(),
        ['{"id": 1, "number": 0}', '{"id": 2, "why": "x"}', '{"id": 3}'],
        registry="local",
        schema=schema,
    )
    write(topic, read(topic))
    values = [record.value for record in admin.consume(topic)]
    assert values[3:] == values[:3]


def test_null_is_the_default_only_in_the_rows_of_a_topic(
    topic_with: TopicWith, admin: Admin, tmp_path: Path
) -> None:
    (schema := tmp_path / "row.avsc").write_text(schema_text(".avsc", {"f0": "string"}))
    frame = pa.table({"f0": pa.array([None], pa.string()), "removed": [None], "parts": [[]]})
    write(
        topic := topic_with(),
        frame.append_column("_tombstone", [[False]]),
        registry="local",
        schema=schema,
    )
    assert read(topic)["f0"].to_pylist() == ["tea"]
    with pytest.raises(ClientError, match="f0: null is not of type string"):
        write(topic, frame.drop_columns("removed"))
    with pytest.raises(ClientError, match="removed: Row has no such field"):
        write(topic, pa.table({"removed": [1], "parts": [[]], "_tombstone": [False]}))


def test_an_export_with_optional_fields_is_sent_again(
    topic_with: TopicWith, admin: Admin, tmp_path: Path
) -> None:
    def closed(**properties: Any) -> dict[str, Any]:
        return {
            "type": "object",
            "properties": properties,
            "required": list(properties),
            "additionalProperties": False,
        }

    text = {"type": "string"}
    nullable = {"type": ["string", "null"]}
    payment = {"oneOf": [closed(card=text, holder=nullable), closed(iban=text)]}
    (schema := tmp_path / "row.json").write_text(
        json.dumps({"properties": {"id": text, "note": text, "by": payment}, "required": ["id"]})
    )
    values = [
        {"id": "1", "note": "a", "by": {"card": "x", "holder": None}},
        {"id": "2", "by": {"iban": "y"}},
        {"id": "3"},
    ]
    admin.produce(topic := topic_with(), map(json.dumps, values), registry="local", schema=schema)
    run("consume", topic, "--output", tmp_path / "a.parquet")
    run("produce", topic, "--file", tmp_path / "a.parquet")
    assert [
        json.loads(record.value or "") for record in admin.consume(topic, registry="local")
    ] == values * 2
    with pytest.raises(ClientError, match="'id' is a required property"):
        write(topic, pa.table({"id": [None]}))


# --- Keys, times and headers ----------------------------------------------------------------------


def test_keys_of_several_columns(
    topic_with: TopicWith, admin: Admin, cluster: Cluster, tmp_path: Path
) -> None:
    frame = pa.table({"shop": ["a"], "id": [7.0]})
    write(topic := topic_with(), frame, key=["shop", "id"])
    assert [record.key for record in admin.consume(topic)] == [b'{"shop": "a", "id": 7}']
    registry = SchemaRegistry({"url": cluster.schema_registry_url}, timeout_s=30)
    for key, kinds in (
        ("id", {"number": "long"}),
        (["shop", "id"], {"id": "long", "shop": "string"}),
    ):
        registry._registered(f"{(topic := topic_with())}-key", avro_file(tmp_path, **kinds), "")
        write(topic, frame, key=key, schema="derive")
        assert read(topic)["_key"].to_pylist() == [
            {"number": 7} if key == "id" else {"id": 7, "shop": "a"}
        ]


def test_times_in_any_unit() -> None:
    fine = pandas.Timestamp(NOON) + pandas.Timedelta(999_999, "ns")
    for times in (
        [fine],
        [NOON_MS],
        [float(NOON_MS)],
        ["2026-01-31T13:00:00.0005+01:00"],
        pandas.Series([NOON]).dt.as_unit("s"),
    ):
        assert [
            record.timestamp_ms
            for record in records_of(pandas.DataFrame({"n": [1], "_timestamp": times}))
        ] == [NOON_MS]
    for number, unit in ((NOON_MS // 1000, "seconds"), (NOON_MS * 1000, "microseconds")):
        with pytest.warns(RuntimeWarning, match=f"seem to be {unit}"):
            assert (
                records_of(pa.table({"n": [1], "_timestamp": [number]}))[0].timestamp_ms == number
            )
    assert (
        records_of(pa.table({"_timestamp": [datetime(1970, 1, 20, tzinfo=UTC)]}))[0].timestamp_ms
        == 19 * 86_400_000
    )


def test_headers_in_the_usual_forms() -> None:
    dicts = [{"a": "x", "n": 1}, {"b": "y"}, None]
    pairs = [[("a", "x"), ("n", "1")], [("b", "y")], None]
    mixed = [[("a", b"x"), ("n", 1)], [{"key": "b", "value": "y"}], None]
    columns = (dicts, pairs, pa.array(pairs, pa.map_(pa.string(), pa.string())))
    for frame in (
        *(pa.table({"_headers": each}) for each in columns),
        *(pandas.DataFrame({"_headers": each}) for each in (dicts, mixed)),
    ):
        assert [record.headers for record in records_of(frame)] == [
            [("a", b"x"), ("n", b"1")],
            [("b", b"y")],
            [],
        ]
    for wrong in ([[{"key": "a", "val": "x"}]], ["a=x"], [[["a", "b", "c"]]]):
        with pytest.raises(InvalidArgument, match="column _headers: each row must have"):
            records_of(pa.table({"_headers": wrong}))


def test_no_socket_is_left_to_the_garbage_collector(
    topic_with: TopicWith, cluster: Cluster
) -> None:
    topic = topic_with()
    gc.collect()
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", ResourceWarning)
        write(topic, pa.table({"n": [1]}), schema="derive")
        read(topic)
        gc.collect()
    # The warnings are those of the whole process, so only connections to this cluster count.
    port = cluster.bootstrap_servers.rpartition(":")[2]
    assert [str(each.message) for each in caught if f", {port})>" in str(each.message)] == []


def test_schemas_of_other_subjects_are_not_dropped_silently(
    topic_with: Callable[..., str], admin: Admin, tmp_path: Path
) -> None:
    schema = tmp_path / "order.avsc"
    schema.write_text(
        json.dumps({"type": "record", "name": "Order", "fields": [{"name": "id", "type": "int"}]})
    )
    admin.produce(other := topic_with(), ['{"id": 1}'], registry="local", schema=schema)
    topic = topic_with(*(record.value for record in admin.consume(other)))
    with pytest.warns(
        RuntimeWarning, match=f"sent without a schema, .* other subjects than {topic}-value"
    ):
        write(topic, read(topic))
