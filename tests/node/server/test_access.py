"""The log of denied requests, and the address that ACLs check for a forwarded request."""

from __future__ import annotations

import asyncio
import logging
import types
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from raftlog.base.config.loading import load
from raftlog.base.config.node import STANDARD_AUTHORIZER
from raftlog.base.protocol.acls import Operation, ResourceType
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.headers import RequestHeader
from raftlog.base.protocol.messages import decode_request, encode_request_body
from raftlog.base.protocol.principals import Principal
from raftlog.node.network.addresses import host_of
from raftlog.node.network.connection import RequestContext
from raftlog.node.server import run
from raftlog.node.server.apis import APIS
from raftlog.node.server.apis.controllers import ForwardedContext
from raftlog.node.server.authorization import guards
from raftlog.node.server.authorization.access import Access, denials
from raftlog.node.server.authorization.needs import rule_of

SETTINGS = load(
    overrides={
        "node.id": "1",
        "controller.quorum.voters": "1@127.0.0.1:1",
        "listeners": "PLAINTEXT://127.0.0.1:2,CONTROLLER://127.0.0.1:1",
        "authorizer.class.name": STANDARD_AUTHORIZER,
    }
)


def sent_by(name: str) -> RequestContext:
    connection: Any = types.SimpleNamespace(peer="10.0.0.1:5000")
    return RequestContext(
        connection, ApiKey.PRODUCE, 9, 1, "c", "PLAINTEXT", Principal("User", name)
    )


@pytest.fixture
def log(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> Iterator[Path]:
    monkeypatch.setattr(run, "DENIALS_BYTES_MAX", 2000)
    caplog.set_level(logging.INFO, denials.name)
    run.log_denials(tmp_path / run.DENIALS_FILE)
    yield tmp_path / run.DENIALS_FILE
    for handler in list(denials.handlers):
        denials.removeHandler(handler)
        handler.close()
    denials.propagate = True


def test_a_denied_request_is_one_line_in_the_log(log: Path) -> None:
    access = Access(SETTINGS)
    assert not access.allows(
        sent_by("mallory\ndenied User:admin"),
        Operation.WRITE,
        ResourceType.TOPIC,
        "orders\n" + 10_000 * "x",
    )
    assert not access.allows(
        sent_by("mallory"), Operation.DESCRIBE, ResourceType.TOPIC, "seen", is_logged=False
    )
    (line,) = log.read_text().splitlines()
    assert "'User:mallory\\ndenied User:admin' from 10.0.0.1: WRITE on TOPIC 'orders\\nxxx" in line
    assert line.endswith("for Produce")
    assert len(line) < 1000


def test_the_log_of_denied_requests_is_limited(log: Path) -> None:
    access = Access(SETTINGS)
    for number in range(200):
        access.allows(sent_by("mallory"), Operation.WRITE, ResourceType.TOPIC, f"orders-{number}")
    sizes = [path.stat().st_size for path in log.parent.iterdir()]
    assert len(sizes) == 2
    assert max(sizes) <= 2000
    assert "orders-199" in log.read_text()


def test_the_offsets_of_a_topic_with_an_empty_name_are_hidden() -> None:
    group = {"group_id": "billing", "topics": [{"name": "", "partitions": []}], "error_code": 0}
    assert asyncio.run(guards._visible_offsets(Access(SETTINGS), sent_by("ann"), group, [])) == {
        **group,
        "topics": [],
    }


@pytest.mark.parametrize(
    ("peer", "host"),
    [
        ("10.0.0.1:5000", "10.0.0.1"),
        ("[::1]:5000", "0:0:0:0:0:0:0:1"),
        ("[fe80::1%eth0]:5000", "fe80:0:0:0:0:0:0:1"),
        ("[::ffff:10.0.0.1]:5000", "10.0.0.1"),
    ],
)
def test_addresses_are_written_as_in_kafka(peer: str, host: str) -> None:
    assert host_of(peer) == host


def test_a_forwarded_request_has_the_address_of_the_client() -> None:
    header = RequestHeader(ApiKey.CREATE_TOPICS, 7, 1, "c", 0)
    forwarded = ForwardedContext(
        sent_by("broker"), header, Principal("User", "alice"), bytes([192, 168, 0, 7])
    )
    assert (forwarded.client_host, str(forwarded.principal)) == ("192.168.0.7", "User:alice")


def test_an_item_with_an_empty_name_is_refused() -> None:
    topics = [{"name": "", "partitions": [{"partition_index": 0, "offset": 0}]}]
    request = decode_request(
        ApiKey.DELETE_RECORDS,
        2,
        memoryview(encode_request_body(ApiKey.DELETE_RECORDS, 2, {"topics": topics, "timeout": 1})),
    )
    (api,) = (api for api in APIS if api.key == ApiKey.DELETE_RECORDS)
    items = rule_of(api.needs).items
    assert items is not None
    assert len(asyncio.run(items.take_denied(Access(SETTINGS), sent_by("mallory"), request))) == 1
    assert request.topics == ()
