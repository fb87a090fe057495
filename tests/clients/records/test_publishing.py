"""`Admin.produce` in a web service: its deadline, its schemas and its values."""

from __future__ import annotations

import json
import pickle
import socket
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock
from uuid import UUID

import pandas as pd
import pydantic
import pytest
from confluent_kafka.schema_registry import Schema, SchemaRegistryClient
from django.utils.datastructures import MultiValueDict

import raftlog
from raftlog import Admin, ClientError, InvalidArgument, NotFound, Record, Unreachable
from raftlog.clients.connection.deadlines import TimeLimit
from raftlog.clients.records import kept_schemas
from raftlog.clients.records.schemas.registry import SchemaRegistry
from raftlog.testing import Cluster
from tests.waiting import WAIT_S

pytestmark = pytest.mark.failover

NEVER_S = 3 * WAIT_S
PAYMENT = {"id": UUID(int=1), "at": datetime(2026, 3, 1, tzinfo=UTC), "sum": Decimal("1.50")}
PAYMENT_JSON = {"id": str(UUID(int=1)), "at": "2026-03-01T00:00:00Z", "sum": "1.50"}
OUTLIVING = """
import os, sys, raftlog
admin = raftlog.Admin(timeout_s=60)
admin.produce(sys.argv[1], [{"a": 1}], registry="local", schema=sys.argv[2])
reading, writing = os.pipe()
if not os.fork():
    os.close(writing)
    os.read(reading, 1)  # It returns when the parent has ended.
    print(admin.produce(sys.argv[1], [{"a": 2}], registry="local").count)
admin.close()
"""


@dataclass
class Payment:
    id: UUID
    at: datetime
    sum: Decimal


class PaymentModel(pydantic.BaseModel):
    id: UUID
    at: datetime
    amount: Decimal = pydantic.Field(alias="sum")


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(1) as started:
        yield started


@pytest.fixture
def admin(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> Iterator[Admin]:
    monkeypatch.setenv("KAFKA_BOOTSTRAP_SERVERS", cluster.bootstrap_servers)
    with Admin(timeout_s=NEVER_S) as opened:
        yield opened


@pytest.fixture
def topic(cluster: Cluster, tmp_path: Path) -> str:
    cluster.create_topic(tmp_path.name)
    return tmp_path.name


def schema_file(directory: Path, names: str, **types: object) -> Path:
    fields = [{"name": name, "type": "int", "default": 0} for name in names]
    fields += [{"name": name, "type": kind} for name, kind in types.items()]
    path = directory / "value.avsc"
    path.write_text(json.dumps({"type": "record", "name": "Value", "fields": fields}))
    return path


def assert_all_give_up(admin: Admin, topic: str, **options: Any) -> None:
    with ThreadPoolExecutor(8) as threads:
        calls = [
            threads.submit(admin.produce, topic, ["late"], delivery_timeout_s=1, **options)
            for _ in range(8)
        ]
        for call in calls:
            assert isinstance(call.exception(WAIT_S), Unreachable)


def test_each_call_has_its_own_deadline_in_an_outage(
    cluster: Cluster, admin: Admin, topic: str
) -> None:
    admin.produce(topic, ["first"])
    with ThreadPoolExecutor(2) as threads, Admin(timeout_s=0.5) as hasty:
        with cluster.kill(1):
            patient = [
                threads.submit(each.produce, topic, ["kept"], delivery_timeout_s=NEVER_S)
                for each in (admin, hasty)
            ]
            assert_all_give_up(admin, topic)
            with pytest.raises(Unreachable):
                hasty.produce(topic, ["late"])
        assert [call.result(WAIT_S).count for call in patient] == [1, 1]
    assert [each.value for each in cluster.records(topic)] == [b"first", b"kept", b"kept"]


@pytest.mark.parametrize("api", ["ApiVersions", "Metadata", "Produce"])
def test_a_silent_broker_ends_calls_at_their_deadline(
    cluster: Cluster, admin: Admin, topic: str, api: str
) -> None:
    with cluster.delay(api, seconds=NEVER_S):
        assert_all_give_up(admin, topic)


def test_a_silent_registry_ends_calls_at_their_deadline(admin: Admin, topic: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        assert_all_give_up(admin, topic, registry=f"127.0.0.1:{silent.getsockname()[1]}")


def test_the_preparation_shortens_the_wait_for_acknowledgements(
    cluster: Cluster, admin: Admin, topic: str
) -> None:
    limit = TimeLimit(NEVER_S)

    def after_a_long_preparation() -> Iterator[str]:
        limit.left_s = 0.1
        yield "late"

    with (
        mock.patch("raftlog.clients.records.admin.TimeLimit", return_value=limit),
        ThreadPoolExecutor(1) as thread,
        cluster.disconnect("Produce"),
    ):
        records = after_a_long_preparation()
        call = thread.submit(admin.produce, topic, records, delivery_timeout_s=NEVER_S)
        with pytest.raises(Unreachable, match=r"timed out.*1 failed"):
            call.result(WAIT_S)


def test_a_stuck_request_holds_up_no_other(cluster: Cluster, admin: Admin, topic: str) -> None:
    with (
        ThreadPoolExecutor(1) as thread,
        cluster.delay("Metadata", seconds=NEVER_S, times=1) as delay,
    ):
        stuck = thread.submit(admin.list_topics)
        cluster.wait_until(lambda: delay.hits)
        admin.produce(topic, ["passing"], delivery_timeout_s=WAIT_S)
        assert topic in [each.name for each in admin.list_topics()]
        assert not stuck.done()


@pytest.mark.parametrize("is_local", [True, False])
def test_a_schema_is_used_as_soon_as_it_is_registered(
    cluster: Cluster, admin: Admin, topic: str, monkeypatch: pytest.MonkeyPatch, is_local: bool
) -> None:
    monkeypatch.setattr(kept_schemas, "KEPT_S", NEVER_S)
    url = cluster.schema_registry_url
    send = partial(
        admin.produce, topic, [Record("1", key="1")], registry="local" if is_local else url
    )
    with SchemaRegistryClient({"url": url}) as client:
        for part, kind in [("value", '"int"'), ("value", '"long"'), ("key", '"int"')]:
            schema_id = client.register_schema(f"{topic}-{part}", Schema(kind, "AVRO"))
            send()
            [last] = admin.consume(topic, offset=-1)
            assert getattr(last, part)[:5] == schema_id.to_bytes(5)
    with mock.patch.object(SchemaRegistry, "_ask", side_effect=AssertionError):
        send()


def test_new_versions_are_noticed_without_the_topic_of_schemas(
    admin: Admin, topic: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def send(value: dict[str, int]) -> str:
        admin.produce(topic, [value], registry="local")
        [last] = admin.consume(topic, offset=-1, registry="local")
        return "".join(json.loads(last.value or b""))

    monkeypatch.setattr(kept_schemas, "SCHEMAS_TOPIC", "missing")
    monkeypatch.setattr(kept_schemas, "KEPT_S", NEVER_S)
    admin.produce(topic, [], registry="local", schema=schema_file(tmp_path, "a"))
    assert send({"a": 1}) == "a"
    with mock.patch.object(SchemaRegistry, "_ask", side_effect=AssertionError):
        admin.produce(topic, [{"a": 1}], registry="local")
    with pickle.loads(pickle.dumps(admin)) as other:
        other.produce(topic, [], registry="local", schema=schema_file(tmp_path, "ab"))
        assert send({"a": 1, "b": 2}) == "ab"
        other.produce(topic, [], registry="local", schema=schema_file(tmp_path, "abc"))
    monkeypatch.setattr(kept_schemas, "KEPT_S", 0)
    assert send({"a": 1}) == "abc"
    with pytest.raises(ClientError, match="record 2 does not fit"):
        admin.produce(topic, [{"a": 1}, {"a": "x"}], registry="local")


@pytest.mark.filterwarnings("ignore:.*topic")
def test_a_follower_uses_the_schemas_of_a_new_cluster(
    cluster: Cluster, admin: Admin, tmp_path: Path
) -> None:
    value = {"a": 1, "b": 2}
    with closing(admin.consume("feed", follow=True, registry="local")) as feed:
        for names in ("ab", "ba"):
            cluster.reset()
            cluster.create_topic("feed")
            admin.produce("feed", [value], registry="local", schema=schema_file(tmp_path, names))
            assert json.loads(next(feed).value or b"") == value


@pytest.mark.long
@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no fork")
def test_a_forked_child_has_its_own_registry(admin: Admin, topic: str, tmp_path: Path) -> None:
    command = [sys.executable, "-c", OUTLIVING, topic, schema_file(tmp_path, "a")]
    assert subprocess.check_output(command, timeout=WAIT_S) == b"1\n"


def test_objects_are_sent_as_json_or_with_a_schema(
    admin: Admin, topic: str, tmp_path: Path
) -> None:
    values = [PAYMENT, Payment(**PAYMENT), PaymentModel(**PAYMENT)]
    assert Record({"all": values}).value == json.dumps({"all": [PAYMENT_JSON] * 3}).encode()
    assert Record({"at": pd.NaT}, key=PAYMENT["id"]) == Record({"at": None}, key=PAYMENT_JSON["id"])
    schema = schema_file(
        tmp_path,
        "",
        id={"type": "string", "logicalType": "uuid"},
        at={"type": "long", "logicalType": "timestamp-millis"},
        sum={"type": "bytes", "logicalType": "decimal", "precision": 9, "scale": 2},
    )
    admin.produce(topic, values, registry="local", schema=schema)
    stored = admin.consume(topic, registry="local")
    assert [json.loads(each.value or b"") for each in stored] == [PAYMENT_JSON] * 3


@pytest.mark.parametrize("field", [b"a", object(), iter("a"), float("nan"), Payment])
def test_a_field_without_a_json_form_is_refused(field: object) -> None:
    with pytest.raises(InvalidArgument, match="can't be encoded as JSON"):
        Record({"field": field})


def test_a_form_keeps_all_values_of_a_field() -> None:
    assert Record(MultiValueDict({"a": ["1", "2"]})).value == b'{"a": ["1", "2"]}'


def test_a_data_frame_is_not_sent_as_its_column_names(admin: Admin, topic: str) -> None:
    frame = pd.DataFrame({"page": ["/tea"]})
    with pytest.raises(InvalidArgument, match=r"raftlog\.write"):
        admin.produce(topic, frame)
    assert raftlog.write(topic, frame, timeout_s=WAIT_S).count == 1
    assert admin.produce(topic, frame["page"]).end_offsets == {0: 2}


def test_a_record_is_forwarded_to_a_topic_with_fewer_partitions(admin: Admin, topic: str) -> None:
    admin.create_topic("wide", partitions=2)
    record = Record("a", key="k", partition=1)
    admin.produce("wide", [record])
    assert admin.produce(topic, admin.consume("wide")).end_offsets == {0: 1}
    with pytest.raises(NotFound):
        admin.produce(topic, [record])
