"""The table reader agrees with the codec, for random schemas and records.

Each row has what the codec reads in its record, or else the record's bytes and a reason. The
comparison shares no code with the reader: it converts Arrow's values to the codec's JSON.
"""

from __future__ import annotations

import base64
import json
import math
import re
import struct
from collections.abc import Sequence
from decimal import Decimal
from io import BytesIO
from random import Random
from typing import Any

import crc32c
import duckdb
import fastavro
import numpy as np
import polars
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from google.protobuf.message_factory import GetMessageClass
from pyarrow import types

from raftlog.base.ids import TopicPartition
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.records.batch_fetcher.unpacking import Batches
from raftlog.clients.records.formats.values import varint, zigzag
from raftlog.clients.records.schemas.codec import Codec, IdInSubject, Schema, Unconvertible
from raftlog.clients.registry.formats.protobuf import Protobuf
from raftlog.pipelines.tables import unpacking
from raftlog.pipelines.tables.decoding import KEPT, Decoder
from raftlog.pipelines.tables.formats import avro_columns, json_values
from raftlog.pipelines.tables.origin import Origin
from raftlog.pipelines.tables.sampling import Survey
from tests.generated_schemas import (
    NAMES,
    TEXTS,
    AvroSchema,
    fill,
    json_schema,
    json_value,
    protobuf_schema,
)
from tests.seeds import seeds

# What a valid record may have that its column can't hold.
EXCUSES = re.compile(
    r"outside the day|JSON does not allow|of type (date32|timestamp|duration|double|string)|"
    r"can't keep the digits|more digits than|null among"
)
TIME = re.compile(r"\d-\d\d-|\d:\d\d:|^-?[\d.]+s$")
# In a row that keeps its bytes, a column of text shows other values as their JSON.
REPORTED_JSON = "reported JSON"


class Registry:
    """The versions of one subject. The id of each is its index."""

    def __init__(self, kind: str, texts: Sequence[str]) -> None:
        self._count = len(texts)
        self.codec = Codec(
            lambda found: (
                Schema(kind, texts[found.number], {})
                if getattr(found, "number", 99) < len(texts)
                else None
            )
        )

    def versions(self, topic: str, part: str) -> list[IdInSubject]:
        return [IdInSubject(number, f"{topic}-{part}") for number in reversed(range(self._count))]


def raw_of(values: Sequence[bytes | None]) -> pa.RecordBatch:
    return pa.RecordBatch.from_struct_array(
        pa.array([(0, 0, 0, None, value, []) for value in values], pa.struct(unpacking.RAW))
    )


def table_of(
    values: Sequence[bytes | None], registry: Any, sample: int
) -> tuple[pa.Table, dict[int, str], Decoder]:
    survey = Survey("t", "value", lambda: registry)
    survey.add(raw_of(values[:sample]))
    decoder = survey.decoder()
    columns, problems = decoder.decode(raw_of(values))
    table = pa.table([*columns, range(len(values))], [*decoder.type.names, "row"])
    table.validate(full=True)
    return table, problems, decoder


def loads(text: bytes | str) -> Any:
    return json.loads(text, parse_float=Decimal, parse_constant=str)


def is_same(cell: pa.Scalar, shown: Any, dialect: str) -> bool:
    kind = cell.type
    is_number = types.is_integer(kind) or types.is_floating(kind) or types.is_decimal(kind)
    if dialect == REPORTED_JSON and is_number and not cell.is_valid and isinstance(shown, str):
        return shown.strip().lower() in ("", "null", "nan", "na")
    if not cell.is_valid or shown is None:
        return not cell.is_valid and shown is None
    if kind == pa.json_():
        return loads(cell.as_py()) == shown
    if types.is_struct(kind) or types.is_map(kind):
        is_wrapped = (
            dialect == "AVRO"
            and len(shown) == 1
            and isinstance(inner := next(iter(shown.values())), dict)
        )
        return is_same_object(cell, shown, dialect) or (
            is_wrapped and is_same_object(cell, inner, dialect)
        )
    if dialect == "AVRO" and isinstance(shown, dict):  # It has the name of a union's branch.
        (shown,) = shown.values()
    if types.is_list(kind):
        # Another version has a repeated field.
        shown = shown if isinstance(shown, list) or dialect != "PROTOBUF" else [shown]
        return len(cell) == len(shown) and all(
            is_same(*pair, dialect) for pair in zip(cell, shown, strict=True)
        )
    if types.is_temporal(kind) and type(shown) is int and dialect == "AVRO":
        return bool(cell.value == shown)
    # Protobuf's JSON has integers of 64 bits as strings.
    if types.is_temporal(kind) and dialect == "PROTOBUF" and re.fullmatch(r"-?\d+", str(shown)):
        seconds = abs(cell.value) / {"us": 10**6, "ns": 10**9}[kind.unit]
        is_near_1970 = types.is_timestamp(kind) and 0 < seconds < 10**8
        return cell.value == int(shown) and not is_near_1970
    if types.is_temporal(kind):
        return (
            nanoseconds_of(shown, kind)
            == cell.value
            * {"D": 86_400 * 10**9, "ms": 10**6, "us": 1000, "ns": 1}[getattr(kind, "unit", "D")]
        )
    value = cell.as_py()
    # Also without a report, a column of text has the JSON of a time that is out of range.
    if dialect != "JSON" and isinstance(value, str) and not isinstance(shown, str):
        return value == str(shown) or loads(value) == shown
    # The same holds if a further version has turned that column into bytes.
    if dialect == "AVRO" and isinstance(value, bytes) and type(shown) is int:
        return value == str(shown).encode()
    if dialect == REPORTED_JSON:
        return is_same(cell, shown, "JSON")
    if (
        dialect != "JSON"
        and type(value) in (int, float, Decimal)
        and (isinstance(shown, bool) or TIME.search(str(shown)))
    ):
        return value in stored_numbers_of(shown)  # Another version has a number in this field.
    if types.is_floating(kind):
        wanted = float(shown)
        single = (
            struct.unpack("f", struct.pack("f", wanted))[0]
            if dialect != "JSON" and abs(wanted) < 3.5e38
            else wanted
        )
        forms = [Decimal(repr(wanted)), Decimal(wanted)]
        if abs(wanted) <= 2**53:
            forms.append(Decimal(f"{wanted:.17g}"))  # As C prints it: 0.10000000000000001
        is_exact = Decimal(shown) in forms if math.isfinite(wanted) else isinstance(shown, str)
        return is_exact and repr(value) in (repr(wanted), repr(single))
    if types.is_binary(kind):
        return shown in (
            value.decode("latin-1"),
            value.decode(errors="replace"),
            base64.b64encode(value).decode(),
        )
    if dialect != "JSON" and isinstance(shown, str) and type(value) in (int, Decimal):
        return value == Decimal(shown)
    return value == shown and isinstance(value, bool) == isinstance(shown, bool)


def stored_numbers_of(shown: str | bool) -> list[int]:
    """Return the number of a boolean, or that of a time in each unit."""
    if isinstance(shown, bool):
        return [shown]
    if shown.endswith("s"):
        return [nanoseconds_of(shown, pa.duration("ns"))]
    nanoseconds = nanoseconds_of(shown, pa.date32() if "-" in shown else pa.time64("us"))
    return [nanoseconds // unit for unit in (86_400 * 10**9, 10**6, 1000, 1)]


def is_same_object(cell: pa.Scalar, shown: Any, dialect: str) -> bool:
    if not isinstance(shown, dict):
        return False
    if types.is_map(cell.type):
        found = {
            key if isinstance(key := entry[0].as_py(), str) else json.dumps(key): entry[1]
            for entry in cell.values
        }
        return list(found) == list(shown) and all(
            is_same(found[key], shown[key], dialect) for key in shown
        )
    is_complete = all(name in cell.type.names for name, value in shown.items() if value is not None)
    try:
        return is_complete and all(
            is_same(cell[name], shown.get(name), dialect) for name in cell.type.names
        )
    except TypeError, ValueError, ArithmeticError, AttributeError, KeyError:
        # It is the wrapper of a union.
        return False


def nanoseconds_of(shown: Any, kind: pa.DataType) -> int:
    if isinstance(shown, int):
        return shown
    if types.is_duration(kind):
        return int(Decimal(shown[:-1]) * 10**9)
    whole, _, fraction = (
        (f"1970-01-01T{shown}" if types.is_time(kind) else shown).removesuffix("Z").partition(".")
    )
    return int(np.datetime64(whole, "s").astype("int64")) * 10**9 + int(fraction.ljust(9, "0"))


def damaged(rng: Random, data: bytes) -> bytes | None:
    place = rng.randrange(len(data) + 1)
    return rng.choice(
        (None, data[:place] + rng.randbytes(rng.randrange(3)) + data[place + rng.randrange(3) :])
    )


def check(rng: Random, valid: list[bytes], dialect: str, texts: Sequence[str]) -> None:
    """The sample has the valid records. Damaged ones follow, mixed with valid ones."""
    registry = Registry(dialect, texts) if texts else None
    values = [*valid, *(damaged(rng, each) if rng.random() < 0.6 else each for each in valid)]
    table, problems, _ = table_of(values, registry, len(valid))
    assert [
        problem
        for row, problem in problems.items()
        if row < len(valid) and problem is not KEPT and not EXCUSES.search(problem)
    ] == [], texts
    rows = (
        table.drop_columns("row").to_struct_array()
        if table.num_columns > 1
        else pa.array([{}] * len(values))
    )
    for row, data in enumerate(values):
        try:
            shown = None if data is None else shown_of(registry, data)
        except Unconvertible, ValueError:
            assert row in problems, (texts, data)
            assert not any(cell.is_valid for cell in rows[row].values()), (texts, data)
            continue
        if dialect == "PROTOBUF" and isinstance(shown, dict):
            shown.pop("@type", None)
        if row in problems:  # Each field is right, or null.
            fields = shown if isinstance(shown, dict) and dialect != "AVRO" else {}
            form = REPORTED_JSON if dialect == "JSON" else dialect
            assert all(
                not cell.is_valid or is_same(cell, fields[name], form)
                for name, cell in rows[row].items()
                if name in fields
            )
        else:
            readings = ({},) if shown is None else ({"value": shown}, shown)
            assert any(
                is_same(rows[row], each, dialect) for each in readings if isinstance(each, dict)
            ), (texts, data, shown, rows[row].type)
    if rng.random() < 0.2:
        pq.write_table(table, file := BytesIO())
        assert pq.read_table(file).num_rows == len(polars.from_arrow(table)) == len(values)
        assert duckdb.connect().from_arrow(table).columns == table.column_names


def shown_of(registry: Any, data: bytes) -> Any:
    if registry is None or data[:1] not in (b"\0", b"\1") or len(data) < 5:
        return loads(data)
    text = registry.codec.decode(data, subject="t-value")
    return (
        text.decode()
        if getattr(registry.codec.format(IdInSubject(data[4], "t-value")), "is_text", False)
        else loads(text)
    )


def framed(number: int, payload: bytes) -> bytes:
    return b"\0" + number.to_bytes(4) + payload


class UsualAvroSchema(AvroSchema):
    """Its unions are optional values, so that the fast path can read most of them."""

    def _union(self, depth: int) -> list[Any]:
        branch = self._type(depth + 1)
        if isinstance(branch, list):
            return branch
        if branch == "null":
            return ["null"]
        return self._rng.choice((["null", branch], [branch, "null"]))


def avro_of(schema: AvroSchema) -> bytes:
    written = json.loads(schema.text_for_fastavro)
    fastavro.schemaless_writer(file := BytesIO(), written, schema.value())
    return file.getvalue()


@pytest.mark.parametrize("seed", seeds(100, short=1, long=1))
def test_avro(seed: int) -> None:
    rng = Random(seed)
    for _ in range(25):
        versions = [
            rng.choice((AvroSchema, UsualAvroSchema, UsualAvroSchema))(rng)
            for _ in range(rng.choice((1, 1, 2, 3)))
        ]
        values = [
            framed(number, avro_of(versions[number]))
            for number in rng.choices(range(len(versions)), k=15)
        ]
        check(rng, values, "AVRO", [version.text for version in versions])


def test_avro_with_a_fixed_type_of_size_0() -> None:
    """Avro allows it. fastavro does not, so the random schemas lack it."""
    nothing = {"type": "fixed", "name": "Nothing", "size": 0}
    fields = [
        {"name": "bare", "type": nothing},
        {"name": "optional", "type": ["null", "Nothing"]},
        {"name": "number", "type": "int"},
    ]
    text = json.dumps({"type": "record", "name": "Row", "fields": fields})
    check(Random(0), [framed(0, b"\0\2"), framed(0, b"\2\4")], "AVRO", [text])


def test_the_fast_path_reads_usual_avro_without_the_codec(monkeypatch: pytest.MonkeyPatch) -> None:
    price = {"type": "bytes", "logicalType": "decimal", "precision": 9, "scale": 2}
    item = {
        "type": "record",
        "name": "Item",
        "fields": [{"name": "price", "type": price}, {"name": "note", "type": ["null", "string"]}],
    }
    fields = [
        {"name": "items", "type": {"type": "array", "items": item}},
        {"name": "tags", "type": {"type": "map", "values": "long"}},
    ]
    schema = {"type": "record", "name": "Order", "fields": fields}
    orders = [
        {
            "items": [{"price": Decimal(f"-{n}.50"), "note": "é" * n or None}] * n,
            "tags": dict.fromkeys("abc"[:n], n),
        }
        for n in range(4)
    ]
    values = []
    for order in orders:
        fastavro.schemaless_writer(file := BytesIO(), schema, order)
        values.append(framed(0, file.getvalue()))
    monkeypatch.delattr(Codec, "decode")
    table, problems, _ = table_of(values, Registry("AVRO", [json.dumps(schema)]), 1)
    assert (table.drop_columns("row").to_pylist(maps_as_pydicts="strict"), problems) == (orders, {})


@pytest.mark.parametrize("seed", seeds(60, short=1, long=1))
def test_protobuf(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    # These versions are unrelated. test_evolution.py has renamed fields.
    monkeypatch.setattr(Origin, "_later", lambda *_: [])
    rng = Random(seed)
    for _ in range(4):
        texts = [protobuf_schema(rng) for _ in range(rng.choice((1, 1, 2)))]
        values = []
        for number, text in enumerate(texts):
            pool = Protobuf(text, {}).pool()
            for index in rng.sample(range(3), rng.choice((1, 1, 2))):
                kind = GetMessageClass(pool.FindMessageTypeByName(f"shop.M{index}"))
                values += [
                    framed(number, bytes((2, 2 * index)) + fill(rng, kind()).SerializeToString())
                    for _ in range(10)
                ]
        check(rng, values, "PROTOBUF", texts)


def test_a_time_fits_a_column_that_two_other_versions_have_made_bytes() -> None:
    texts = ['"bytes"', '"string"', '{"type": "int", "logicalType": "date"}']
    table, problems, _ = table_of([framed(2, b"\2")], Registry("AVRO", texts), 1)
    assert (table["value"].to_pylist(), problems) == ([b"1970-01-02"], {})


@pytest.mark.parametrize("integer", ["int64", "google.protobuf.Int64Value"])
def test_protobuf_milliseconds_do_not_become_a_time_in_1970(integer: str) -> None:
    imports = [f'import "google/protobuf/{file}.proto";' for file in ("timestamp", "wrappers")]
    start = f'syntax = "proto3"; {" ".join(imports)} message M'
    texts = [f"{start} {{ {kind} a = 1; }}" for kind in (integer, "google.protobuf.Timestamp")]
    time_ms = 1_700_000_000_000
    time_ns = time_ms * 10**6
    messages = [b"\x08" + varint(count) for count in (time_ms, time_ns, 0)]
    if integer != "int64":
        messages = [b"\n" + varint(len(inner)) + inner for inner in messages]
    values = [framed(0, b"\0" + message) for message in messages]
    table, problems, _ = table_of(values, Registry("PROTOBUF", texts), 3)
    assert table["a"].cast(pa.int64()).to_pylist() == [None, time_ns, 0]
    assert list(problems) == [0]


def test_a_field_mask_fits_a_column_of_bytes() -> None:
    start = 'syntax = "proto3"; import "google/protobuf/field_mask.proto"; message M'
    texts = [f"{start} {{ {kind} a = 1; }}" for kind in ("google.protobuf.FieldMask", "bytes")]
    table, problems, _ = table_of([framed(0, b"\0\n\3\n\1x")], Registry("PROTOBUF", texts), 1)
    assert (table["a"].to_pylist(), problems) == ([b"x"], {})


@pytest.mark.parametrize("seed", seeds(60, short=1, long=1))
def test_json_schema(seed: int) -> None:
    rng = Random(seed)
    for _ in range(25):
        versions = [json_schema(rng) for _ in range(rng.choice((1, 1, 2)))]
        values = [
            framed(n, json.dumps(json_value(rng, versions[n])).encode())
            for n in rng.choices(range(len(versions)), k=15)
        ]
        check(rng, values, "JSON", [json.dumps(version) for version in versions])


NUMBERS = (
    "0",
    "-7",
    "1.5",
    "2.0",
    "1e2",
    "9007199254740993",
    "9223372036854775808",
    "0.12345678901234567890123",
    "1e400",
    "1e-400",
    "19.99",
)


@pytest.mark.parametrize("seed", seeds(60, short=1, long=1))
def test_plain_json(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(json_values, "STEP_ROWS", 7)
    rng = Random(seed)
    for _ in range(25):
        schemas = {name: json_schema(rng, 1) for name in rng.sample(NAMES, 3)}
        numbers = rng.sample(NUMBERS, 3)

        def text_of(numbers: Sequence[str], names: Sequence[str], schemas: Any = schemas) -> bytes:
            fields = {
                name: json_value(rng, schemas.get(name) or json_schema(rng))
                for name in names
                if rng.random() < 0.9
            }
            return (
                f'{{"number": {rng.choice(numbers)}, '
                f"{json.dumps({'text': rng.choice(TEXTS), **fields})[1:]}"
            ).encode()

        sample = [text_of(numbers, list(schemas)) for _ in range(15)]
        check(rng, sample, "JSON", [])
        later = [text_of(NUMBERS, NAMES[: rng.randrange(3)]) for _ in range(15)]
        table, problems, _ = table_of(sample + later, None, len(sample))
        for row, cell in enumerate(table.drop_columns("row").to_struct_array()):
            data = (sample + later)[row]
            # A row that keeps its bytes may have equal values, as 100 for `1e2`.
            if problems.get(row) is not KEPT:
                assert is_same(cell, loads(data), "JSON") == (row not in problems), data


@pytest.mark.parametrize("number", [b"1152921504606846976", b"1152921504606846976.0"])
def test_a_number_that_a_double_prints_differently_is_a_decimal(number: bytes) -> None:
    table, _, _ = table_of([b'{"x": %s}' % number, b'{"x": 1.5}'], None, 2)
    assert list(map(str, table["x"].to_pylist())) == ["1152921504606846976.0", "1.5"]


def test_a_schema_of_another_subject_must_fit_most_of_the_sample(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(Registry, "versions", lambda *_: [])
    registry = Registry("AVRO", ['"long"'])
    fitting = framed(0, b"\2")
    for values in ([fitting, b"\xff", b"\xfe"], [framed(0, b"\xff")] * 3):
        assert table_of(values, registry, 3)[0]["value"].to_pylist() == values
    assert table_of([fitting, fitting, b"\xff"], registry, 3)[0]["value"].to_pylist() == [
        1,
        1,
        None,
    ]


@pytest.mark.parametrize(
    ("lengths", "is_fast"),
    [((10, 10, 10), True), ((4, 100, 100), False)],
    ids=["within-budget", "over-budget"],
)
def test_nested_avro_lists_share_one_budget_of_passes(
    lengths: tuple[int, ...], is_fast: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    kind: Any = "int"
    value: Any = 1
    data = b"\2"
    passes = []
    simple = avro_columns._simple
    for length in reversed(lengths):
        kind = {"type": "array", "items": kind}
        value = [value] * length
        data = varint(zigzag(length)) + data * length + b"\0"
    monkeypatch.setattr(
        avro_columns,
        "_simple",
        lambda cursor, *rest: passes.append(len(cursor)) or simple(cursor, *rest),
    )
    table, problems, _ = table_of([bytes(5) + data], Registry("AVRO", [json.dumps(kind)]), 1)
    assert table["value"].to_pylist() == [value]
    assert not problems
    assert len(passes) <= avro_columns.PASSES_MAX
    assert any(passes) == is_fast


def batch_of(rng: Random, base_offset: int) -> bytes:
    """Return a batch with gaps between its offsets.

    Some are damaged, and have the right checksum.
    """

    def part(data: bytes | None) -> bytes:
        return b"\1" if data is None else varint(zigzag(len(data))) + data

    def some_bytes() -> bytes | None:
        return rng.choice((None, b"", rng.randbytes(rng.choice((3, 60, 200, 9000)))))

    records = []
    for delta in (deltas := sorted(rng.sample(range(200), rng.randint(1, 5)))):
        headers = [
            part(rng.choice(TEXTS).encode()) + part(some_bytes())
            for _ in range(rng.choice((0, 0, 2)))
        ]
        numbers = b"".join(
            varint(zigzag(number)) for number in (rng.randint(-(10**12), 10**12), delta)
        )
        records.append(
            part(
                b"\0"
                + numbers
                + part(some_bytes())
                + part(some_bytes())
                + varint(zigzag(len(headers)))
                + b"".join(headers)
            )
        )
    content = b"".join(records)
    if rng.random() < 0.1:
        place = rng.randrange(min(len(content), 20))
        content = content[:place] + rng.randbytes(1) + content[place + 1 :]
    rest = (
        struct.pack(
            ">hiqqqhii", rng.choice((0, 8)), deltas[-1], 10**12, 2 * 10**12, -1, -1, -1, len(deltas)
        )
        + content
    )
    return struct.pack(">qiibI", base_offset, len(rest) + 9, 0, 2, crc32c.crc32c(rest)) + rest


def test_the_table_of_steps_has_the_size_of_each_short_record() -> None:
    for size in range(-200, 9000):
        length = varint(zigzag(size))
        steps = {unpacking.STEPS[length[0]][second] for second in length[1:2] or range(256)}
        assert steps == {len(length) + size if 0 <= size < 8192 else 0}


@pytest.mark.parametrize("seed", seeds(60, short=1, long=1))
def test_batches_are_unpacked_as_record_by_record(seed: int) -> None:
    rng = Random(seed)
    key = TopicPartition("t", 3)
    for _ in range(100):
        data = b"".join(batch_of(rng, 200 * index) for index in range(3))
        start = rng.randrange(300)
        end = rng.randrange(300, 700)
        parts = list(Batches(key, data, start).packed(end))
        try:
            wanted = [
                (*record[1:6], [{"key": name, "value": value} for name, value in record.headers])
                for record in Batches(key, data, start).checked(end)
            ]
        except ClientError:
            with pytest.raises(ClientError, match="can't be read"):
                unpacking.unpack(parts)
        else:
            assert [tuple(row.values()) for row in unpacking.unpack(parts).to_pylist()] == wanted
