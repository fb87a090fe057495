"""The output of confluent-kafka's serializers survives decoding and encoding.

Schemas and values are random.
"""

from __future__ import annotations

import json
from contextlib import suppress
from itertools import takewhile
from random import Random
from typing import Any

import pytest
from confluent_kafka.schema_registry import Schema as Stored
from confluent_kafka.schema_registry import SchemaRegistryClient, header_schema_id_serializer
from confluent_kafka.schema_registry.avro import AvroSerializer
from confluent_kafka.schema_registry.json_schema import JSONSerializer
from confluent_kafka.schema_registry.protobuf import ProtobufSerializer
from confluent_kafka.serialization import SerializationContext
from google.protobuf import json_format
from google.protobuf.message_factory import GetMessageClass

from raftlog.clients.records.formats.avro import Avro
from raftlog.clients.records.schemas.codec import Codec, Schema, Unconvertible, frame_of
from raftlog.clients.registry.formats.protobuf import Protobuf
from tests.generated_schemas import AvroSchema, fill, json_schema, json_value, protobuf_schema
from tests.seeds import seeds

BY_TOPIC = {"subject.name.strategy": lambda context, _name: f"{context.topic}-{context.field}"}


def client() -> Any:
    return SchemaRegistryClient.new_client({"url": "mock://"})


def again(codec: Codec, data: bytes, part: Any) -> bytes:
    frame = frame_of(data)
    assert frame is not None
    return codec.encode(codec.decode(data, part), frame.schema_id, part)


def codec_of(kind: str, text: str) -> Codec:
    return Codec(lambda _id: Schema(kind, text, {}))


def damaged(rng: Random, data: bytes) -> bytes:
    place = rng.randrange(5, len(data) + 1)
    return data[:place] + rng.randbytes(rng.randrange(3)) + data[place + rng.randrange(3) :]


def is_refused(codec: Any, data: bytes) -> bool:
    """Decode a record. Unconvertible is the only error that it may raise."""
    try:
        codec.decode(data)
    except Unconvertible:
        return True
    return False


@pytest.mark.parametrize("seed", seeds(100, short=1, long=1))
def test_avro(seed: int) -> None:
    rng = Random(seed)
    refused = 0
    for _ in range(20):
        schema = AvroSchema(rng)
        part = rng.choice(("key", "value"))
        serialize = AvroSerializer(
            client(), Stored(schema.text_for_fastavro, "AVRO"), conf=BY_TOPIC
        )
        codec = codec_of("AVRO", schema.text)
        for _ in range(10):
            data = serialize(schema.value(), SerializationContext("t", part))
            assert again(codec, data, part) == data, (schema.text, codec.decode(data))
            refused += is_refused(codec, damaged(rng, data))
    assert refused


def test_avro_with_a_fixed_type_of_size_0() -> None:
    """Avro allows it. fastavro does not, so the random schemas lack it."""
    nothing = {"type": "fixed", "name": "Nothing", "size": 0}
    fields = [{"name": "bare", "type": nothing}, {"name": "optional", "type": ["null", "Nothing"]}]
    codec = codec_of("AVRO", json.dumps({"type": "record", "name": "Row", "fields": fields}))
    for branch in (b"\0", b"\2"):
        data = b"\0\0\0\0\1" + branch
        assert again(codec, data, "value") == data


def is_counted_alike(message: Any) -> bool:
    """True if no map precedes a message, so that Java and confluent-kafka agree on its index."""
    siblings = [] if message.containing_type is None else list(message.containing_type.nested_types)
    return not any(
        other.GetOptions().map_entry
        for other in takewhile(lambda other: other is not message, siblings)
    )


@pytest.mark.parametrize("seed", seeds(60, short=1, long=1))
def test_protobuf(seed: int) -> None:
    rng = Random(seed)
    refused = 0
    for _ in range(5):
        text = protobuf_schema(rng)
        pool = Protobuf(text, {}).pool()
        codec = codec_of("PROTOBUF", text)
        for name in (f"shop.M{index}{inner}" for index in range(3) for inner in ("", ".Inner")):
            kind = GetMessageClass(pool.FindMessageTypeByName(name))
            part = rng.choice(("key", "value"))
            serialize = ProtobufSerializer(kind, client(), BY_TOPIC)
            for _ in range(10):
                message = fill(rng, kind())
                data = serialize(message, SerializationContext("t", part))
                start = len(data) - message.ByteSize()
                if is_counted_alike(kind.DESCRIPTOR):
                    written = again(codec, data, part)
                    assert written[:start] == data[:start], "it is the same message"
                else:
                    # The manual's exception: the same message, perhaps at Java's place, or a
                    # refusal with the reason.
                    try:
                        written = again(codec, data, part)
                    except Unconvertible as error:
                        assert "declare nested messages before the maps" in str(error)
                        continue
                    assert written[: start - 1] == data[: start - 1]
                    assert codec.decode(written) == codec.decode(data)
                found = kind.FromString(written[start:])
                assert found.SerializeToString(deterministic=True) == message.SerializeToString(
                    deterministic=True
                ), (text, codec.decode(data))
                refused += is_refused(codec, damaged(rng, data))
    assert refused


@pytest.mark.parametrize("seed", seeds(20, short=1, long=1))
def test_protobuf_is_shown_in_its_own_mapping(seed: int) -> None:
    """Wherever the library's JSON keeps the message, ours is the same."""
    rng = Random(seed)
    compared = 0
    for _ in range(10):
        text = protobuf_schema(rng)
        pool = Protobuf(text, {}).pool()
        codec = codec_of("PROTOBUF", text)
        kind = GetMessageClass(pool.FindMessageTypeByName("shop.M0"))
        for message in (fill(rng, kind()) for _ in range(10)):
            shown = codec.decode(b"\0\0\0\0\1\0" + message.SerializeToString())
            with suppress(json_format.Error, TypeError, ValueError):
                options = {
                    "preserving_proto_field_name": True,
                    "always_print_fields_with_no_presence": True,
                    "descriptor_pool": pool,
                }
                usual = json_format.MessageToDict(message, **options)
                if (
                    json_format.ParseDict(usual, kind(), descriptor_pool=pool) == message
                    and b"@unknown" not in shown
                ):
                    compared += 1
                    assert json.loads(shown) == usual, text
    assert compared > 10


@pytest.mark.parametrize("seed", seeds(20, short=1, long=1))
def test_json_schema(seed: int) -> None:
    rng = Random(seed)
    for _ in range(20):
        schema = json_schema(rng) | {"title": "T"}
        part = rng.choice(("key", "value"))
        serialize = JSONSerializer(json.dumps(schema), client(), conf=BY_TOPIC)
        codec = codec_of("JSON", json.dumps(schema))
        for value in (json_value(rng, schema) for _ in range(5)):
            if value is not None:  # The serializer makes a tombstone of it.
                written = again(codec, serialize(value, SerializationContext("t", part)), part)
                assert repr(json.loads(written[5:])) == repr(value), schema


def test_the_schema_may_be_named_in_a_header() -> None:
    text = 'syntax = "proto3"; message First { int32 id = 1; } message Second { int32 id = 1; }'
    kind = GetMessageClass(Protobuf(text, {}).pool().FindMessageTypeByName("Second"))
    context = SerializationContext("t", "value", [])
    data = ProtobufSerializer(
        kind, client(), BY_TOPIC | {"schema.id.serializer": header_schema_id_serializer}
    )(kind(id=7), context)
    assert (
        codec_of("PROTOBUF", text).decode(data, "value", context.headers)
        == b'{"@type": "Second", "id": 7}'
    )


@pytest.mark.parametrize(
    "kind", ["int", "long", "double", "string", "bytes", {"type": "array", "items": "int"}], ids=str
)
def test_the_shortcut_for_a_simple_union_changes_nothing(kind: object) -> None:
    def outcome(schema: Avro, value: object) -> object:
        try:
            return schema.from_json(json.dumps(value).encode())
        except ValueError as error:
            return repr(error)

    values = [None, 0, 63, 64, 8191, 8192, -1, 2**31, 2**70, 1.5, "12", "é", "\ud800", True]
    for branches in (["null", kind], [kind, "null"], [kind]):
        fast, general = (Avro(json.dumps(branches), {}) for _ in range(2))
        general.types.unions[general.root].only = None
        for value in (*values, *([each] for each in values)):
            assert outcome(fast, value) == outcome(general, value)
