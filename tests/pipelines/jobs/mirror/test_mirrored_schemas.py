"""Every id that a mirrored record may name means the same schema on the target."""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import httpx2
import pytest
from confluent_kafka import Producer
from confluent_kafka.schema_registry import SchemaRegistryClient, record_subject_name_strategy
from confluent_kafka.schema_registry.avro import AvroDeserializer, AvroSerializer
from confluent_kafka.serialization import MessageField, SerializationContext

from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.session import Session
from raftlog.clients.records.schemas.registry import Missing, SchemaRegistry
from raftlog.clients.registry.embedded import EmbeddedRegistry
from raftlog.pipelines.jobs.mirror.checks import check_mirror
from raftlog.pipelines.jobs.mirror.options import MirrorOptions
from raftlog.pipelines.jobs.mirror.registries import ServerRegistry
from raftlog.pipelines.jobs.mirror.schemas import NO_SCHEMAS, SchemaCopier
from raftlog.pipelines.jobs.runtime.work import PossibleLoss
from raftlog.testing import Cluster
from tests.pipelines.jobs.mirror.mirror_helpers import Pair, create, read
from tests.waiting import PATIENT, WAIT_S, eventually

pytestmark = pytest.mark.failover


def avro(name: str, *fields: str, kind: str = "string") -> str:
    listed = [{"name": field, "type": ["null", kind], "default": None} for field in fields]
    return json.dumps({"type": "record", "name": name, "fields": listed})


class Side:
    """A cluster, and its registry, which starts at the first use."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.servers = cluster.bootstrap_servers
        self.session = Session(self.servers, timeout_s=WAIT_S)

    def ask(self, method: str, path: str, **body):
        url = f"{self.cluster.schema_registry_url}/{path}"
        return httpx2.request(method, url, json=body or None, timeout=WAIT_S).json()

    def register(self, subject: str, schema: str, **more) -> int:
        return self.ask("POST", f"subjects/{subject}/versions", schema=schema, **more)["id"]

    def versions(self) -> list[tuple]:
        listed = self.ask("GET", "schemas?deleted=true&subjectPrefix=:*:")
        return [(each["subject"], each["version"], each["id"], each["deleted"]) for each in listed]

    def client(self) -> SchemaRegistryClient:
        return SchemaRegistryClient({"url": self.cluster.schema_registry_url, "timeout": WAIT_S})

    def produce(self, topic: str, schema: str, value: dict, **settings) -> None:
        with self.client() as client:
            content = AvroSerializer(client, schema, conf=settings)(value, context(topic))
        producer = Producer({"bootstrap.servers": self.servers})
        producer.produce(topic, content, partition=0)
        assert producer.flush(WAIT_S) == 0

    def values(self, topic: str) -> list[dict]:
        with self.client() as client:
            decode = AvroDeserializer(client)
            return [decode(record[2], context(topic)) for record in read(self.servers, topic)]

    def topics(self) -> list[str]:
        with Brokers(self.session) as brokers:
            return [topic.name for topic in brokers.metadata().topics]


def context(topic: str) -> SerializationContext:
    return SerializationContext(topic, MessageField.VALUE)


@pytest.fixture
def source() -> Iterator[Side]:
    with Cluster(1, PATIENT) as cluster:
        yield Side(cluster)


@pytest.fixture
def target() -> Iterator[Side]:
    with Cluster(1, PATIENT) as cluster:
        yield Side(cluster)


def copier(source: Side, target: Side, *, by_url: bool = False, **options) -> closing[SchemaCopier]:
    if by_url:
        options["source_registry"] = source.cluster.schema_registry_url
        options["target_registry"] = target.cluster.schema_registry_url
    chosen = MirrorOptions(patterns=("orders",), **options)
    return closing(SchemaCopier(source.session, target.session, chosen))


def copy(source: Side, target: Side, **options) -> list[str]:
    with copier(source, target, **options) as opened:
        return opened.copy(["orders"])


def fill(source: Side) -> None:
    """Register references, deleted versions, a context, and settings."""
    source.ask("PUT", "config", compatibility="FULL")
    source.register("orders-value", avro("Order", "a"))
    source.register("zone", avro("Zone", "z"))
    needs = [{"name": "Zone", "subject": "zone", "version": 1}]
    source.register("address", avro("Address", "zone", kind="Zone"), references=needs)
    source.register("orders-value", avro("Order", "a", "b"))
    source.register(":.shop:x", 'syntax = "proto3"; message X {}', schemaType="PROTOBUF")
    for path in ("orders-value/versions/1", "address", "zone"):
        source.ask("DELETE", f"subjects/{path}")


@pytest.mark.long
def test_an_application_reads_and_writes_after_a_move(source: Side, target: Side) -> None:
    create(source.servers, "orders")
    source.register("other-value", avro("Other"))
    source.produce("orders", avro("Order", "a"), {"a": "1"})
    by_record = {"subject.name.strategy": record_subject_name_strategy}
    source.produce("orders", avro("Refund", "r"), {"r": "2"}, **by_record)
    source.ask("DELETE", "subjects/orders-value/versions/1")

    pair = Pair(source.servers, target.servers)
    pair.copy("orders", "--schemas")
    target.ask("PUT", "mode/orders-value?force=true", mode="IMPORT")  # As after a kill.
    pair.command("promote", "--force", "--yes", "--schemas")
    target.produce("orders", avro("Order", "a", "b"), {"a": "3", "b": "4"})
    assert target.values("orders") == [{"a": "1"}, {"r": "2"}, {"a": "3", "b": "4"}]


@pytest.mark.parametrize("by_url", [False, True])
def test_versions_references_and_settings_follow(source: Side, target: Side, by_url: bool) -> None:
    fill(source)
    with copier(source, target, by_url=by_url) as opened:
        assert opened.copy(["orders"]) == []
        assert target.versions() == source.versions()
        source.register("orders-value", avro("Order", "a", "b", "c"))
        assert opened.copy(["orders"]) == []
    assert target.versions() == source.versions()
    assert target.ask("GET", "config/orders-value")["compatibilityLevel"] == "FULL"
    assert target.ask("GET", "config")["compatibilityLevel"] == "BACKWARD"

    written = read(target.servers, "_schemas")
    assert copy(source, target, by_url=by_url) == []
    assert read(target.servers, "_schemas") == written


def test_an_unchanged_registry_costs_few_requests(source: Side, target: Side, monkeypatch) -> None:
    source.register("orders-value", avro("Order", "a"))
    paths = []
    request = SchemaRegistry.request

    def noting(self, method, path, *arguments, **query):
        paths.append(path)
        return request(self, method, path, *arguments, **query)

    monkeypatch.setattr(SchemaRegistry, "request", noting)
    with copier(source, target, by_url=True) as opened:
        for _ in range(3):
            paths.clear()
            opened.copy(["orders"])
    assert paths == ["subjects", "schemas/ids/1"]


def test_a_registry_without_the_list_of_schemas(source: Side, target: Side, monkeypatch) -> None:
    def refuse(*_, **__):
        raise Missing("no such path")

    monkeypatch.setattr(ServerRegistry, "_listed", refuse)
    fill(source)
    assert copy(source, target, by_url=True) == []
    assert target.versions() == source.versions()


def test_nothing_is_created_without_schemas(source: Side, target: Side) -> None:
    assert copy(source, target) == [NO_SCHEMAS]
    assert source.topics() == target.topics() == []


def test_a_conflict_stops_all_imports_and_a_prefix_avoids_it(source: Side, target: Side) -> None:
    create(source.servers, "orders")
    source.produce("orders", avro("Order", "a"), {"a": "1"})
    source.register("a-value", avro("A"))
    target.register("orders-value", avro("Order", "n", kind="long"))
    with pytest.raises(PossibleLoss, match=r"id 1 of orders-value .* --prefix"):
        copy(source, target)
    options = MirrorOptions(patterns=("orders",), copies_schemas=True)
    (problem,) = check_mirror(source.session, target.session, options)
    assert "means another schema" in problem
    assert target.versions() == [("orders-value", 1, 1, False)]

    Pair(source.servers, target.servers).copy("orders", "--schemas", "--prefix", "site1.")
    assert target.values("site1.orders") == [{"a": "1"}]
    before = target.versions()
    assert (":.site1:site1.orders-value", 1, 1, False) in before
    # A promotion knows only the names.
    assert copy(source, target, names={"orders": "site1.orders"}) == []
    assert target.versions() == before


def test_a_text_in_another_format_is_no_conflict(source: Side, target: Side) -> None:
    key = {"keytype": "SCHEMA", "subject": "orders-value", "version": 1, "magic": 1}
    value = {"subject": "orders-value", "version": 1, "id": 7, "schema": avro("x.Order", "a")}
    create(source.servers, "_schemas")
    producer = Producer({"bootstrap.servers": source.servers})
    producer.produce("_schemas", json.dumps(value), json.dumps(key))
    assert producer.flush(WAIT_S) == 0
    assert copy(source, target, names={"orders": "orders.old"}) == []
    assert target.versions() == [("orders.old-value", 1, 7, False)]


def test_a_subject_that_begins_again_keeps_its_old_ids(source: Side, target: Side) -> None:
    source.register("orders-value", avro("Order", "a"))
    copy(source, target)
    source.ask("DELETE", "subjects/orders-value")
    source.ask("DELETE", "subjects/orders-value?permanent=true")
    source.register("orders-value", avro("Order", "b"))
    assert copy(source, target) == []
    assert target.versions() == [("orders-value", 1, 1, False), ("orders-value", 2, 2, False)]


def test_two_mirrors_and_a_killed_one_leave_no_import_mode(source: Side, target: Side) -> None:
    fill(source)
    with ThreadPoolExecutor() as pool:
        assert list(pool.map(lambda _: copy(source, target), range(2))) == [[], []]
    assert target.versions() == source.versions()
    target.ask("PUT", "mode/orders-value?force=true", mode="IMPORT")
    copy(source, target)
    assert target.register("orders-value", avro("Order", "a", "b", "c")) == 5


def test_the_private_registry_needs_its_password(target: Side) -> None:
    with closing(EmbeddedRegistry(target.session, password="right")) as server:
        statuses = [
            httpx2.get(f"{server.url}/subjects", auth=login, timeout=WAIT_S).status_code
            for login in (None, ("mirror", "wrong"), ("mirror", "right"))
        ]
    assert statuses == [401, 401, 200]


def test_a_new_schema_arrives_before_its_first_record(source: Side, target: Side) -> None:
    create(source.servers, "orders")
    source.produce("orders", avro("Order", "a"), {"a": "1"})
    pair = Pair(source.servers, target.servers)
    with pair.running("orders", copies_schemas=True, interval_s=3600):
        pair.wait_for("orders")
        source.produce("orders", avro("Order", "a", "b"), {"a": "2", "b": "3"})
        pair.wait_for("orders")
    assert target.values("orders") == [{"a": "1"}, {"a": "2", "b": "3"}]


def test_no_record_arrives_whose_new_id_is_taken(source: Side, target: Side) -> None:
    create(source.servers, "orders")
    source.produce("orders", avro("Order", "a"), {"a": "1"})
    pair = Pair(source.servers, target.servers)
    with pair.running("orders", into="all", copies_schemas=True, interval_s=3600) as running:
        eventually(lambda: running.report.copied_count == 1)
        target.register("all-value", avro("Order", "a", "other"))
        source.produce("orders", avro("Order", "a", "b"), {"a": "2", "b": "3"})
        eventually(lambda: running.outcome is not None or running.report.copied_count == 2)
    assert target.values("all") == [{"a": "1"}]
    assert isinstance(running.outcome, PossibleLoss)


def test_records_do_not_wait_for_the_regular_comparison(
    source: Side, target: Side, monkeypatch: pytest.MonkeyPatch
) -> None:
    create(source.servers, "orders")
    source.produce("orders", avro("Order", "a"), {"a": "1"})
    is_comparing = threading.Event()
    may_answer = threading.Event()

    def slow_settings(_registry: ServerRegistry, _subject: str) -> dict:
        is_comparing.set()
        may_answer.wait()
        return {}

    pair = Pair(source.servers, target.servers)
    url = source.cluster.schema_registry_url
    with pair.running("orders", copies_schemas=True, source_registry=url) as running:
        eventually(lambda: running.report.copied_count == 1)
        monkeypatch.setattr(ServerRegistry, "settings", slow_settings)
        monkeypatch.setattr("raftlog.pipelines.jobs.mirror.schemas.REFRESH_S", 0)
        try:
            assert is_comparing.wait(WAIT_S)
            source.produce("orders", avro("Order", "a"), {"a": "2"})
            eventually(lambda: running.report.copied_count == 2)
        finally:
            may_answer.set()


def send(side: Side, topic: str, value: bytes, **more) -> None:
    producer = Producer({"bootstrap.servers": side.servers})
    producer.produce(topic, value, partition=0, **more)
    assert producer.flush(WAIT_S) == 0


def test_a_mirror_without_schemas_stops_before_a_record_that_would_be_misread(
    source: Side, target: Side
) -> None:
    pair = Pair(source.servers, target.servers)
    for topic in ("values", "keys", "headers", "binary"):
        create(source.servers, topic)
    source.register("values-value", avro("Payment", "a"))
    source.register("keys-key", avro("Payment", "a"))
    framed = b"\0\0\0\0\1\0"
    target.register("people-value", avro("Person", "n", kind="long"))
    send(source, "values", b"plain")
    send(source, "values", framed)
    send(source, "keys", b"plain", key=framed)
    send(source, "headers", b"\0", headers={"__value_schema_id": framed[:5]})
    for topic, part in (("values", "value"), ("keys", "key"), ("headers", "value")):
        error = " ".join(pair.copy(topic, status=1).split())
        assert f"the {part} at offset" in error
        assert "means another schema" in error
    assert [each[2] for each in read(target.servers, "values")] == [b"plain"]
    assert not read(target.servers, "keys") + read(target.servers, "headers")

    send(source, "binary", (2**24 + 0x7F7F7F).to_bytes(8), key=bytes(8))
    pair.copy("binary")
    pair.assert_same("binary")

    pair.copy("values", "--schemas", "--prefix", "site1.")
    send(source, "values", framed)
    pair.copy("values", "--prefix", "site1.")
    assert len(read(target.servers, "site1.values")) == 3


def test_a_target_without_a_registry_gets_no_record_whose_id_the_source_knows(
    source: Side, target: Side
) -> None:
    pair = Pair(source.servers, target.servers)
    for topic in ("binary", "orders"):
        create(source.servers, topic)
    send(source, "binary", b"\0\0\0\0\1\0")
    pair.copy("binary")  # No cluster has a registry.
    assert "_schemas" not in source.topics()

    source.produce("orders", avro("Order", "a"), {"a": "1"})
    send(source, "binary", (2**24 + 0x7F7F7F).to_bytes(8), key=bytes(8))
    send(source, "binary", b"\0\0\0\0\2\0")
    pair.copy("binary")
    pair.assert_same("binary")

    error = " ".join(pair.copy("orders", status=1).split())
    assert "Add --schemas" in error
    assert "--from-registry and --to-registry" in error
    assert not read(target.servers, "orders")

    url = source.cluster.schema_registry_url
    pair.copy("orders", "--prefix", "shared.", "--from-registry", url, "--to-registry", url)
    assert read(target.servers, "shared.orders") == read(source.servers, "orders")
    assert "_schemas" not in target.topics()

    pair.copy("orders", "--schemas")
    target.register("people-value", avro("Person", "n", kind="long"))
    assert target.values("orders") == [{"a": "1"}]


def test_a_missing_id_holds_back_only_its_partition_until_it_is_copied(
    source: Side, target: Side
) -> None:
    pair = Pair(source.servers, target.servers)
    for side in (source, target):
        side.register("shared-value", avro("Shared", "a"))
    for topic in ("orders", "shared"):
        create(source.servers, topic)
    source.produce("shared", avro("Shared", "a"), {"a": "1"})
    source.produce("orders", avro("Order", "a"), {"a": "2"})
    with pair.running("orders", "shared") as running:
        pair.wait_for("shared")
        eventually(lambda: running.report and "Add --schemas" in str(running.report))
        assert not read(target.servers, "orders")
        copy(source, target)
        pair.wait_for("orders")
    assert target.values("orders") == [{"a": "2"}]
