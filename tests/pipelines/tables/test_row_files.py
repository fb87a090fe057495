"""`raftlog produce --file` with Avro and Arrow files."""

from __future__ import annotations

import io
import json
import math
from collections.abc import Callable
from decimal import Decimal
from importlib import import_module
from pathlib import Path
from random import Random
from typing import Any

import cramjam
import fastavro
import pandas
import polars
import pyarrow as pa
import pytest

from raftlog import Admin, ClientError
from raftlog.base.text.file_kinds import ARROW, AVRO
from raftlog.clients.records.formats.values import varint, zigzag
from raftlog.pipelines.tables.row_files import read_rows
from tests.pipelines.tables.test_commands import run
from tests.pipelines.tables.test_read import NOON, fields_of, read

TopicWith = Callable[..., str]
FIELDS: dict[str, Any] = {
    "id": "long",
    "price": {"type": "bytes", "logicalType": "decimal", "precision": 6, "scale": 2},
    "sold": {"type": "long", "logicalType": "timestamp-millis"},
    "note": ["null", "long", "string"],
}
SCHEMA = {
    "type": "record",
    "name": "Order",
    "fields": [{"name": name, "type": kind} for name, kind in FIELDS.items()],
}
LONG_DIGITS = "1234567890" * 3 + "." + "1234567891" * 3
ORDERS = [
    {"id": number, "price": Decimal("9.50"), "sold": NOON, "note": (None, 7, "7")[number % 3]}
    for number in range(20)
]


def avro_bytes(codec: str = "null") -> bytes:
    fastavro.writer(
        file := io.BytesIO(),
        SCHEMA,
        ORDERS,
        codec=codec,
        sync_interval=50,
        sync_marker=bytes(range(16)),
    )
    return file.getvalue()


def table_in(path: Path, kind: str) -> pa.Table:
    with path.open("rb") as file:
        return read_rows(file, kind).rows.read_all()


@pytest.mark.parametrize(
    ("schema", "values", "problem"),
    [
        (SCHEMA | {"fields": []}, [{}], "have no fields"),
        (["null", SCHEMA], [ORDERS[0], None], "row 2 is null"),
    ],
)
def test_avro_values_that_are_no_rows_are_refused(
    schema: Any, values: list[Any], problem: str, tmp_path: Path
) -> None:
    with (path := tmp_path / "odd.avro").open("wb") as file:
        fastavro.writer(file, schema, values)
    with pytest.raises(ClientError, match=problem):
        table_in(path, AVRO)


@pytest.mark.parametrize("codec", ["null", "deflate", "snappy", "bzip2", "xz", "zstandard"])
def test_each_compression_of_avro_is_read(
    codec: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def write_zstandard(encoder: Any, block: bytes, level: int | None) -> None:
        packed = bytes(cramjam.zstd.compress(block))
        encoder.write(varint(zigzag(len(packed))) + packed)

    # fastavro's own needs another package.
    monkeypatch.setitem(
        import_module("fastavro._write").BLOCK_WRITERS, "zstandard", write_zstandard
    )
    (path := tmp_path / "a.avro").write_bytes(avro_bytes(codec))
    assert table_in(path, AVRO).drop_columns("note") == pa.Table.from_pylist(
        ORDERS, table_in(path, AVRO).drop_columns("note").schema
    )


def test_an_avro_file_is_sent_as_json_or_with_its_schema(
    topic_with: TopicWith, admin: Admin, tmp_path: Path
) -> None:
    (path := tmp_path / "a.avro").write_bytes(avro_bytes())
    run("produce", topic := topic_with(), "--file", path, "--key-field", "id,price")
    record = list(admin.consume(topic))[1]
    assert (record.key, record.value) == (
        b'{"id": 1, "price": 9.5}',
        b'{"id": 1, "price": 9.50, "sold": "2026-01-31T12:00:00Z", "note": 7}',
    )
    run("produce", topic := topic_with(), "--file", path, "--schema", "derive")
    run("produce", topic, "--file", path)
    assert [
        fastavro.schemaless_reader(io.BytesIO((each.value or b"")[5:]), SCHEMA, None)
        for each in admin.consume(topic)
    ] == ORDERS * 2
    assert (
        "needs a Parquet, Arrow or Avro file"
        in run("produce", topic, "--schema", "derive", status=2)[1]
    )


POINT = {"type": "record", "name": "Point", "fields": [{"name": "x", "type": "double"}]}


def long_decimal(precision: int) -> dict[str, Any]:
    return {"type": "bytes", "logicalType": "decimal", "precision": precision, "scale": 30}


@pytest.mark.parametrize(
    ("kind", "value", "sent"),
    [
        pytest.param(["null", "long", "double"], math.inf, '"Infinity"', marks=pytest.mark.soak),
        pytest.param(
            ["string", "double"], -math.inf, '{"double": "-Infinity"}', marks=pytest.mark.soak
        ),
        pytest.param(
            ["float", "double"], ("double", math.nan), '{"double": "NaN"}', marks=pytest.mark.soak
        ),
        pytest.param(["string", "double"], "NaN", '"NaN"', marks=pytest.mark.soak),
        (["long", {"type": "array", "items": POINT}], [{"x": math.inf}], '[{"x": "Infinity"}]'),
        (["null", POINT], {"x": math.inf}, '{"x": "Infinity"}'),
        (["null", long_decimal(64)], Decimal(LONG_DIGITS), LONG_DIGITS),
        (["null", long_decimal(1000)], Decimal("9" * 80 + LONG_DIGITS), "9" * 80 + LONG_DIGITS),
        ({"type": "array", "items": long_decimal(77)}, [Decimal(LONG_DIGITS)], f"[{LONG_DIGITS}]"),
    ],
    ids=range(9),
)
def test_every_number_of_an_avro_file_is_sent(
    kind: Any, value: Any, sent: str, topic_with: TopicWith, admin: Admin, tmp_path: Path
) -> None:
    schema = SCHEMA | {"fields": [{"name": "n", "type": kind}]}
    with (path := tmp_path / "a.avro").open("wb") as file:
        fastavro.writer(file, schema, [{"n": value}])
    fastavro.schemaless_writer(encoded := io.BytesIO(), schema, {"n": value})
    run("produce", topic := topic_with(), "--file", path)
    run("produce", topic, "--file", path, "--schema", "derive")
    as_json, as_avro = (record.value or b"" for record in admin.consume(topic))
    assert as_json.decode() == f'{{"n": {sent}}}'
    assert as_avro[5:] == encoded.getvalue()


def test_an_avro_file_of_polars_needs_no_name(topic_with: TopicWith, tmp_path: Path) -> None:
    rows = [{"id": 1, "tags": ["a"]}, {"id": None, "tags": []}]
    polars.DataFrame(rows).write_avro(path := tmp_path / "a.avro", name="")
    run("produce", topic := topic_with(), "--file", path, "--schema", "derive")
    assert fields_of(read(topic)).to_pylist() == rows


@pytest.mark.parametrize("new", [pa.ipc.new_file, pa.ipc.new_stream])
def test_an_arrow_file_keeps_its_types(new: Any, topic_with: TopicWith, tmp_path: Path) -> None:
    table = pa.table(
        {"n": pa.array([1, None], pa.uint8()), "wait": pa.array([5, 6], pa.duration("s"))}
    )
    with new(
        tmp_path / "a", table.schema, options=pa.ipc.IpcWriteOptions(compression="zstd")
    ) as writer:
        writer.write_table(table, max_chunksize=1)
    run("produce", topic := topic_with(), "--file", tmp_path / "a", "--schema", "derive")
    assert fields_of(read(topic)) == table


def test_the_index_in_a_feather_file_is_a_field(
    topic_with: TopicWith, admin: Admin, tmp_path: Path
) -> None:
    pandas.DataFrame({"n": [5, 6]}).rename_axis("id").to_feather(tmp_path / "a.feather")
    run("produce", topic := topic_with(), "--file", tmp_path / "a.feather")
    assert [json.loads(record.value or "") for record in admin.consume(topic)] == [
        {"n": 5, "id": 0},
        {"n": 6, "id": 1},
    ]


def test_a_damaged_file_gets_one_error(tmp_path: Path) -> None:
    rng = Random(0)
    path = tmp_path / "a"
    pandas.DataFrame({"text": ["a", "bc"]}).to_feather(path, compression="uncompressed")
    for kind, whole in (
        (ARROW, path.read_bytes()),
        (AVRO, avro_bytes()),
        (AVRO, avro_bytes("deflate")),
        (AVRO, avro_bytes("snappy")),
    ):
        path.write_bytes(whole[:-3])
        with pytest.raises(ClientError, match="can't be read as"):
            table_in(path, kind)
        for _ in range(60):
            damaged = bytearray(whole)
            damaged[rng.randrange(8, len(whole))] = rng.choice((0, 0x7F, 0xFF))
            path.write_bytes(damaged)
            try:
                table_in(path, kind).validate(full=True)
            except ClientError as error:
                assert "can't be read" in str(error)
