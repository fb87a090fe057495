"""`raftlog produce` and `raftlog consume` with a schema registry.

Programs with confluent-kafka's serializers use the same registry.

`scripts/conformance --all` runs this with Apicurio Registry, other runs with our own.
"""

from __future__ import annotations

import csv
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from decimal import Decimal
from pathlib import Path
from typing import Any, Final

import pytest
from command_line import TIMEOUT_S, CommandLine, Served, output, unique
from confluent_kafka import Consumer, Producer
from confluent_kafka.schema_registry import Schema, SchemaReference, SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroDeserializer, AvroSerializer
from confluent_kafka.schema_registry.json_schema import JSONDeserializer, JSONSerializer
from confluent_kafka.schema_registry.protobuf import ProtobufDeserializer, ProtobufSerializer
from confluent_kafka.serialization import MessageField, SerializationContext
from google.protobuf import json_format
from google.protobuf.message_factory import GetMessageClass
from registries import APICURIO_VARIABLE, apicurio, small_registry

from raftlog.clients.connection.session import Session
from raftlog.clients.registry.embedded import start_registry, stopping_registries
from raftlog.clients.registry.formats.protobuf import Protobuf
from raftlog.ops.local.security.authority import Authority
from raftlog.testing import Cluster
from tests.waiting import eventually

pytestmark = pytest.mark.failover

AVRO: Final = {
    "type": "record",
    "name": "Order",
    "namespace": "shop",
    "fields": [
        {"name": "item", "type": "string"},
        {
            "name": "price",
            "type": {"type": "bytes", "logicalType": "decimal", "precision": 9, "scale": 2},
        },
        {
            "name": "at",
            "type": ["null", {"type": "long", "logicalType": "timestamp-millis"}],
            "default": None,
        },
        {
            "name": "seal",
            "type": ["null", {"type": "fixed", "name": "Seal", "size": 2}],
            "default": None,
        },
        {
            "name": "parts",
            "type": {"type": "array", "items": {"type": "map", "values": "int"}},
            "default": [],
        },
    ],
}
JSON: Final = {
    "type": "object",
    "properties": {"item": {"type": "string"}, "n": {"type": "integer"}},
    "required": ["item"],
}
PROTOBUF: Final = """
syntax = "proto3";
package shop;
import "google/protobuf/timestamp.proto";
message Order { string item = 1; int32 n = 2; google.protobuf.Timestamp at = 3; repeated Part parts = 4; message Part { string name = 1; } }
"""  # noqa: E501
SCHEMAS: Final = {".avsc": json.dumps(AVRO), ".json": json.dumps(JSON), ".proto": PROTOBUF}
ORDERS: Final = {  # As they are printed: with all fields.
    ".avsc": {
        "item": "tea",
        "price": "12.50",
        "at": "2026-01-31T12:00:00Z",
        "seal": "ÿ!",
        "parts": [{"leaf": 7}],
    },
    ".json": {"item": "tea", "n": 2},
    ".proto": {"item": "tea", "n": 2, "parts": [{"name": "leaf"}], "at": "2026-01-31T12:00:00Z"},
}


@pytest.fixture(scope="module")
def registry(admin_cluster: Served, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    is_real = APICURIO_VARIABLE in os.environ
    if not is_real:
        with stopping_registries():
            yield start_registry(Session(admin_cluster.bootstrap_servers))
        return
    with apicurio(
        admin_cluster.bootstrap_servers, tmp_path_factory.mktemp("registry") / "log"
    ) as url:
        yield url


def written(path: Path, text: str) -> str:
    path.write_text(text, encoding="utf-8")
    return str(path)


@pytest.mark.parametrize("kind", SCHEMAS)
def test_produce_and_consume(cli: CommandLine, registry: str, tmp_path: Path, kind: str) -> None:
    topic = unique("orders")
    order = ORDERS[kind]
    cli("topics", "create", topic)
    lines = written(
        tmp_path / "lines", f"7:{json.dumps(order)}\n8:{json.dumps(order | {'item': 'cup'})}\n"
    )
    produce = (
        "produce",
        topic,
        "--registry",
        registry,
        "--file",
        lines,
        "--key-separator",
        ":",
        "--acks",
        "1",
    )
    assert cli.errors(*produce) == [
        (
            f"the schema registry has no schema for the values of {topic} (subject "
            f"{topic}-value); give one with --schema FILE"
        )
    ]
    assert (
        cli.json(*produce, "--schema", written(tmp_path / f"order{kind}", SCHEMAS[kind]))[
            "acknowledged"
        ]
        == 2
    )
    assert cli.json(*produce)["acknowledged"] == 2
    eventually(
        lambda: sum(row["latest"] for row in cli.json("offsets", topic)["offsets"]) == 4,
        "the followers to copy what has acks=1",
    )
    found = cli("consume", topic, "--registry", registry, "--where", "item=tea", "--key", "7")
    assert [json.loads(line) for line in found.splitlines()] == [order] * 2
    if kind == ".avsc" and APICURIO_VARIABLE not in os.environ:
        assert cli("consume", topic, "--registry", "local", "--where", "item=tea") == found, (
            "the schemas are in the cluster"
        )
    (tmp_path / "lines").write_text(json.dumps(order) + '\n{"item": 7}\n')
    (error,) = cli.errors("--json", "produce", topic, "--registry", registry, "--file", lines)
    assert error.startswith("the value of record 2 does not fit schema ")
    assert error.endswith("; nothing was sent")


def test_keys_have_a_schema_if_the_registry_has_one(
    cli: CommandLine, registry: str, tmp_path: Path
) -> None:
    topic = unique("keys")
    cli("topics", "create", topic)
    SchemaRegistryClient({"url": registry}).register_schema(
        f"{topic}-key", Schema('"string"', "AVRO")
    )
    arguments = (
        "--registry",
        registry,
        "--schema",
        written(tmp_path / "order.avsc", '{"type": "long"}'),
    )
    cli.json(
        "produce", topic, *arguments, "--key", "anna", "--file", written(tmp_path / "lines", "7\n")
    )
    assert cli("consume", topic, "--format", "%k").endswith("\x08anna")
    assert (
        cli("consume", topic, "--registry", registry, "--key", "anna", "--format", "%k %v")
        == "anna 7"
    )


def serializers(kind: str, client: SchemaRegistryClient) -> tuple[Any, Any, Any]:
    """Return confluent-kafka's serializer and deserializer, and an order in the form they use."""
    if kind == ".avsc":
        order = {
            "item": "pot",
            "price": Decimal("1.50"),
            "at": None,
            "seal": b"\xff!",
            "parts": [{"lid": 1}],
        }
        return AvroSerializer(client, SCHEMAS[kind]), AvroDeserializer(client), order
    if kind == ".json":
        return (
            JSONSerializer(SCHEMAS[kind], client),
            JSONDeserializer(SCHEMAS[kind]),
            {"item": "pot", "n": 3},
        )
    message = GetMessageClass(Protobuf(PROTOBUF, {}).pool().FindMessageTypeByName("shop.Order"))
    order = json_format.ParseDict({"item": "pot", "at": "2026-01-31T12:00:00Z"}, message())
    return ProtobufSerializer(type(order), client), ProtobufDeserializer(type(order)), order


@pytest.mark.parametrize("kind", SCHEMAS)
def test_programs_with_the_same_registry(
    cli: CommandLine, registry: str, tmp_path: Path, kind: str
) -> None:
    """What a program writes is consumed, produced to another topic, and read there by a program."""
    original = unique("orders")
    copy = unique("copy")
    for topic in (original, copy):
        cli("topics", "create", topic)
    serialize, deserialize, order = serializers(kind, SchemaRegistryClient({"url": registry}))
    producer = Producer({"bootstrap.servers": cli.cluster.bootstrap_servers})
    producer.produce(original, serialize(order, SerializationContext(original, MessageField.VALUE)))
    assert producer.flush(TIMEOUT_S) == 0
    lines = written(tmp_path / "lines", cli("consume", original, "--registry", registry))
    cli.json(
        "produce",
        copy,
        "--registry",
        registry,
        "--schema",
        written(tmp_path / f"order{kind}", SCHEMAS[kind]),
        "--file",
        lines,
    )
    consumer = Consumer(
        {
            "bootstrap.servers": cli.cluster.bootstrap_servers,
            "group.id": copy,
            "auto.offset.reset": "earliest",
        }
    )
    consumer.subscribe([copy])
    message = consumer.poll(TIMEOUT_S)
    consumer.close()
    assert message is not None
    assert message.error() is None
    assert deserialize(message.value(), SerializationContext(copy, MessageField.VALUE)) == order


def test_records_that_cannot_be_converted_do_not_end_the_command(
    cli: CommandLine, registry: str, tmp_path: Path
) -> None:
    topic = unique("mixed")
    cli("topics", "create", topic)
    arguments = (
        "--registry",
        registry,
        "--schema",
        written(tmp_path / "order.avsc", SCHEMAS[".avsc"]),
    )
    cli.json(
        "produce",
        topic,
        *arguments,
        "--file",
        written(tmp_path / "good", json.dumps(ORDERS[".avsc"])),
    )
    good = cli("consume", topic).encode(errors="surrogateescape")
    (tmp_path / "bad").write_bytes(b"plain\nplain\n\0\x7f\0\0\0?\n" + good[:5] + b"?\n" + good)
    cli.json("produce", topic, "--registry", "none", "--file", str(tmp_path / "bad"))
    problems = cli.errors("consume", topic, "--registry", registry, status=0)
    assert [problem.partition(": the value ")[0] for problem in problems] == [
        f"{topic}-0, offset {offset}" for offset in (1, 3, 4)
    ]
    assert [
        "was not written with a schema registry" in problems[0],
        "the registry does not have" in problems[1],
        "does not fit" in problems[2],
    ] == [True] * 3


@pytest.mark.long
def test_a_mirror_gets_the_partitions_and_the_schemas_of_its_original(
    cli: CommandLine, registry: str, tmp_path: Path
) -> None:
    original = unique("orders")
    copy = unique("copy")
    plain = unique("plain")
    cli("topics", "create", original, "--partitions", "4")
    SchemaRegistryClient({"url": registry}).register_schema(
        f"{original}-key", Schema('"long"', "AVRO")
    )
    lines = [
        json.dumps({"key": number, "value": ORDERS[".avsc"], "partition": number})
        for number in range(3)
    ]
    # Apicurio returns a schema without its spaces, and would give that text another id.
    without_spaces = json.dumps(AVRO, separators=(",", ":"))
    schema = ("--schema", written(tmp_path / "order.avsc", without_spaces))
    cli.json(
        "produce",
        original,
        "--json-lines",
        "--registry",
        registry,
        *schema,
        "--file",
        written(tmp_path / "lines", "\n".join(lines)),
    )
    cli.json(
        "produce",
        original,
        "--partition",
        "1",
        "--file",
        written(tmp_path / "lines", "\0\x7f\0\0\0?"),
    )

    def run(*arguments: str, text: str = "") -> subprocess.CompletedProcess[str]:
        command = [
            sys.executable,
            "-m",
            "raftlog_cli",
            "-b",
            cli.cluster.bootstrap_servers,
            *arguments,
        ]
        done = subprocess.run(
            command, input=text, capture_output=True, text=True, timeout=TIMEOUT_S
        )
        assert done.returncode == 0, done.stderr
        return done

    def stored(topic: str) -> list[str]:
        return sorted(cli("consume", topic, "--json").replace(topic, "").splitlines())

    for topic, options in ((plain, ()), (copy, ("--registry", registry))):
        text = run("consume", original, "--json", *options).stdout
        assert (
            '"value_error": "the value has schema 2130706432, which the registry does not have"'
            in text
        ) is bool(options)
        assert (
            f"{topic} has 4 partitions now"
            in run("produce", topic, "--json-lines", *options, text=text).stderr
        )
        assert stored(topic) == stored(original)
        assert cli("consume", topic, "--partition", "3") == "", "also the empty partition is there"


@pytest.mark.long
def test_a_mirror_changes_no_record_silently(
    cli: CommandLine, registry: str, tmp_path: Path
) -> None:
    topic = unique("mixed")
    client = SchemaRegistryClient({"url": registry})
    with_registry = ("--registry", registry)
    first = 'syntax = "proto3"; message A { string name = 1; } message B { string title = 1; }'
    schema = written(tmp_path / "first.proto", first)
    file = tmp_path / "lines"
    client.register_schema(f"{topic}-key", Schema('"string"', "AVRO"))
    copy = unique("copy")
    for name in (topic, copy):
        cli("topics", "create", name)
    cli.json(
        "produce",
        topic,
        *with_registry,
        "--schema",
        schema,
        "-p",
        "0",
        "--key",
        "anna",
        "--file",
        written(file, '{"name": "x"}\n'),
    )
    plain = ("--registry", "none", "--file", written(file, '{"name": "y"}\n'))
    cli.json("produce", topic, "-p", "0", "--key", "plain", *plain)
    raw = cli("consume", topic, "--json")
    decoded = output(cli.cluster, "consume", topic, "--json", *with_registry)
    output(cli.cluster, "produce", copy, "-J", *with_registry, "--schema", schema, stdin=decoded)
    assert cli("consume", copy, "--format", "%k %v") == cli("consume", topic, "--format", "%k %v")
    assert (
        "is encoded already"
        in cli.errors("produce", copy, "-J", *with_registry, "--file", written(file, raw))[-1]
    )
    client.register_schema(
        f"{topic}-value",
        Schema(first.replace("name", "label").replace("title", "name"), "PROTOBUF"),
    )
    client.register_schema(f"{copy}-value", client.get_latest_version(f"{topic}-value").schema)
    assert (
        "would be the message B, but is A"
        in cli.errors("produce", copy, "-J", *with_registry, "--file", written(file, decoded))[-1]
    )


@pytest.mark.long
@pytest.mark.skipif(APICURIO_VARIABLE in os.environ, reason="Apicurio has no contexts")
def test_each_context_has_its_own_ids(cli: CommandLine, registry: str, tmp_path: Path) -> None:
    topic = unique("pay")
    client = SchemaRegistryClient({"url": registry})
    cli("topics", "create", topic)
    client.register_schema(f"{topic}-other", Schema('"long"', "AVRO"))
    client.register_schema(
        f":.{topic}:money",
        Schema(
            '{"type": "record", "name": "Money", "fields": [{"name": "cents", "type": "long"}]}',
            "AVRO",
        ),
    )
    client.register_schema(
        f":.{topic}:{topic}-value",
        Schema('["Money"]', "AVRO", [SchemaReference("Money", "money", 1)]),
    )
    cli.json(
        "produce",
        topic,
        "--registry",
        registry,
        "--file",
        written(tmp_path / "lines", '{"cents": 5}\n'),
    )
    assert json.loads(cli("consume", topic, "--registry", registry)) == {"cents": 5}


def test_a_csv_into_a_schema_and_out_again(cli: CommandLine, registry: str, tmp_path: Path) -> None:
    topic = unique("table")
    cli("topics", "create", topic)
    fields = [{"name": "id", "type": "long"}, {"name": "amount", "type": ["null", "double"]}]
    schema = written(
        tmp_path / "row.avsc", json.dumps({"type": "record", "name": "Row", "fields": fields})
    )
    table = written(tmp_path / "table.csv", "id,amount\n1.0,2.5\n\n2,\n3,much\n")
    error = cli.errors(
        "--json",
        "produce",
        topic,
        "--csv",
        "--registry",
        registry,
        "--schema",
        schema,
        "--file",
        table,
    )[-1]
    assert error.startswith(
        f"{table}, line 5, column amount: 'much' is not of type double (schema "
    )
    corrected = "id,amount\n1.0,2.5\n\n2,\n"
    output(
        cli.cluster,
        "produce",
        topic,
        "--csv",
        "--registry",
        registry,
        "--schema",
        schema,
        stdin=corrected,
    )
    rows = list(
        csv.DictReader(
            cli("consume", topic, "--registry", registry, "--format", "csv").splitlines()
        )
    )
    assert [json.loads(row["value"]) for row in rows] == [
        {"id": 1, "amount": 2.5},
        {"id": 2, "amount": None},
    ]
    assert cli("consume", topic, "--format", "json") == cli("consume", topic, "--json")
    assert (
        "--format hit prints this word"
        in cli.errors("consume", topic, "--format", "hit", status=0)[0]
    )


def test_the_login_and_the_certificate_are_in_the_client_properties(
    cli: CommandLine, tmp_path: Path
) -> None:
    topic = unique("safe")
    cli("topics", "create", topic)
    authority = Authority.create("test")
    issued = Path(written(tmp_path / "registry.pem", authority.issue("registry", ("127.0.0.1",))))
    trusted = written(tmp_path / "ca.pem", authority.certificate)
    lines = written(tmp_path / "lines", "7\n")
    produce = (
        "produce",
        topic,
        "--registry",
        "config",
        "--schema",
        written(tmp_path / "number.avsc", '"long"'),
        "--file",
        lines,
    )
    with small_registry(login="anna:secret", certificate=issued) as url:
        config = written(tmp_path / "client.properties", f"schema.registry.url={url}\n")
        (error,) = cli.errors("--client-config", config, *produce, status=3)
        assert "can't be reached" in error
        assert "certificate verify failed" in error
        written(
            tmp_path / "client.properties",
            f"schema.registry.url={url}\nschema.registry.ssl.truststore.location={trusted}\n",
        )
        (error,) = cli.errors("--client-config", config, *produce)
        assert "it refuses the login; see basic.auth.user.info" in error
        with Path(config).open("a") as properties:
            properties.write(
                "basic.auth.credentials.source=USER_INFO\nbasic.auth.user.info=anna:secret\n"
            )
        assert cli.json("--client-config", config, *produce)["acknowledged"] == 1


def test_a_wrong_address(cli: CommandLine) -> None:
    topic = unique("lost")
    cli("topics", "create", topic)
    with small_registry() as url:
        assert (
            "is the path of the URL complete?"
            in cli.errors("consume", topic, "--registry", f"{url}/v7")[0]
        )
    assert "can't be reached" in cli.errors("consume", topic, "--registry", url, status=3)[0]


@pytest.mark.skipif(
    APICURIO_VARIABLE not in os.environ,
    reason="Apicurio Registry runs in scripts/conformance --all only",
)
def test_apicurio_stores_its_schemas_in_the_cluster(tmp_path: Path) -> None:
    """A schema is there after the leader of the registry's topic was killed and the registry was
    restarted.
    """
    text = '{"type":"fixed","name":"Seal","size":8}'
    with Cluster(3) as cluster:
        with apicurio(cluster.bootstrap_servers, tmp_path / "log") as url:
            cluster.kill(cluster.leader_of("kafkasql-journal"))
            number = SchemaRegistryClient({"url": url}).register_schema(
                "seals", Schema(text, "AVRO")
            )
        with apicurio(cluster.bootstrap_servers, tmp_path / "log") as url:
            assert SchemaRegistryClient({"url": url}).get_schema(number).schema_str == text
