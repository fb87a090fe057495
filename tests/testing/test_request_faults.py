"""Injected errors have the right form in every API and version."""

from __future__ import annotations

import uuid
from collections.abc import Iterator, Mapping
from typing import Any

import pytest
from confluent_kafka import Consumer, TopicPartition

from raftlog.base.errors import ErrorCode
from raftlog.base.protocol.apis import ApiKey, api_name
from raftlog.base.protocol.batches import Record, encode_batch
from raftlog.base.protocol.schemas import FieldSpec, api_message
from raftlog.node.network.listener import OsNetwork
from raftlog.node.network.peers import PeerConnection, PeerUnreachable
from raftlog.node.server.apis.repair import UNADVERTISED
from raftlog.testing import Cluster
from raftlog.testing.faults.requests import BY_TOPIC
from raftlog.testing.transcripts.facts import facts_of

BATCH = encode_batch([Record(0, 1, None, b"value")])
TIMEOUT_MS = 60_000


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(1) as cluster:
        cluster.create_topic("orders")
        cluster.create_topic("bills")
        consumer = Consumer({"bootstrap.servers": cluster.bootstrap_servers, "group.id": "billing"})
        # So there is such a group.
        consumer.commit(offsets=[TopicPartition("bills", 0, 0)], asynchronous=False)
        consumer.close()
        yield cluster


async def connect(cluster: Cluster) -> PeerConnection:
    host, _, port = cluster.bootstrap_servers.partition(":")
    return await PeerConnection.open(
        OsNetwork(), host, int(port), client_id="test", timeout_ms=TIMEOUT_MS
    )


def request_about(
    specs: Mapping[str, FieldSpec], topic_ids: Mapping[str, uuid.UUID]
) -> dict[str, Any]:
    """Return a request for the first partition of each topic. Other fields have their defaults."""
    fields: dict[str, Any] = {}
    for name, spec in specs.items():
        if (
            spec.struct is not None
            and spec.is_array
            and {"name", "topic", "topic_id"} & spec.struct.specs.keys()
        ):
            fields[name] = [
                topic(spec.struct.specs, name, topic_id) for name, topic_id in topic_ids.items()
            ]
        elif name == "groups":
            fields[name] = (
                [{"group_id": "billing", **request_about(spec.struct.specs, topic_ids)}]
                if spec.struct
                else ()
            )
        elif name == "topic_names":
            fields[name] = list(topic_ids)
        elif name in ("acks", "group_id"):
            fields[name] = {"acks": 1, "group_id": "billing"}[name]
    return fields


def topic(specs: Mapping[str, FieldSpec], name: str, topic_id: uuid.UUID) -> dict[str, Any]:
    known = {
        "name": name,
        "topic": name,
        "topic_id": topic_id,
        "partition_indexes": [0],
        "count": 2,
        "num_partitions": 1,
        "replication_factor": 1,
    }
    fields = {field: value for field, value in known.items() if field in specs}
    for field in ("partitions", "partition_data"):
        if field in specs:
            struct = specs[field].struct
            one = {"index": 0, "partition": 0, "partition_index": 0, "records": BATCH}
            fields[field] = (
                [0]
                if struct is None
                else [{inner: value for inner, value in one.items() if inner in struct.specs}]
            )
    return fields


def test_only_the_topic_that_was_named_fails(cluster: Cluster) -> None:
    image = cluster.run(cluster.newest_image)
    topic_ids = {name: image.topics[name].topic_id for name in ("orders", "bills")}
    names = {topic_id: name for name, topic_id in topic_ids.items()}
    # It needs a session: see the test of a work queue in tests/kit.
    asked = BY_TOPIC - {ApiKey.SHARE_ACKNOWLEDGE}

    async def ask_all() -> None:
        connection = await connect(cluster)
        for api_key in sorted(asked, key=lambda key: (key == ApiKey.DELETE_TOPICS, key)):
            low, high = connection.versions[api_key]
            if api_key == ApiKey.ADD_PARTITIONS_TO_TXN:
                high = 3  # Later versions are for brokers.
            for version in range(3 if api_key == ApiKey.PRODUCE else low, high + 1):
                request = request_about(
                    api_message(api_key, True).version(version).specs, topic_ids
                )
                response = await connection.request(
                    api_key, request, version=version, timeout_ms=TIMEOUT_MS
                )
                facts = list(facts_of(response, names))
                where = f"{api_name(api_key)} v{version}: {facts}"
                assert {
                    fact.subject.partition("-")[0]
                    for fact in facts
                    if fact.value == "POLICY_VIOLATION"
                } == {"orders"}, where
                assert any(fact.subject.startswith("bills") for fact in facts), where
        request = request_about(api_message(ApiKey.PRODUCE, True).version(9).specs, topic_ids) | {
            "acks": 0
        }
        # There is no other answer with acks=0.
        with pytest.raises(PeerUnreachable, match="closed the connection"):
            await connection.request(ApiKey.PRODUCE, request, version=9, timeout_ms=TIMEOUT_MS)

    faults = [
        cluster.fail(api_name(api_key), topic="orders", error="POLICY_VIOLATION")
        for api_key in asked
    ]
    cluster.call(ask_all())
    for fault in faults:
        assert fault.hits
        fault.end()


def test_a_whole_request_fails(cluster: Cluster) -> None:
    async def ask_all() -> None:
        connection = await connect(cluster)
        for api_key in whole:
            low, high = connection.versions[api_key]
            for version in range(low, high + 1):
                plan = api_message(api_key, False).version(version)
                if "error_code" in plan.specs:
                    response = await connection.request(
                        api_key, {}, version=version, timeout_ms=TIMEOUT_MS
                    )
                    assert response.error_code == ErrorCode.policy_violation, (
                        f"{api_name(api_key)} v{version}"
                    )
        connection.close()

    advertised = cluster.run(lambda: cluster.running_nodes[0].broker.router.advertised)  # type: ignore[union-attr]
    logins = {ApiKey.SASL_HANDSHAKE, ApiKey.SASL_AUTHENTICATE, ApiKey.API_VERSIONS}
    whole = [
        api_key for api_key in advertised if api_key not in BY_TOPIC | logins | set(UNADVERTISED)
    ]
    for api_key in whole:
        cluster.fail(api_name(api_key), error="POLICY_VIOLATION")
    cluster.call(ask_all())
