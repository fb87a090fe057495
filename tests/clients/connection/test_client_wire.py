"""The blocking Kafka client, with a simulated server."""

from __future__ import annotations

import contextlib
import socket
import struct
import threading
from collections.abc import Callable

import pytest

from raftlog.base.codes import ApiKey, Code
from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.headers import parse_request_header
from raftlog.base.protocol.messages import decode_response, encode_response
from raftlog.clients.admin.queries.quorum import describe_quorum
from raftlog.clients.connection.errors import ClientError, Unreachable
from raftlog.clients.connection.wire import WireClient
from raftlog.ops.local.up.up_watch import summarise


def serve(answer: Callable[[int, int, int], bytes]) -> int:
    """Accept one connection, and answer each request by its API key, version and correlation id.

    Returns the port.
    """
    listening = socket.create_server(("127.0.0.1", 0))

    def run() -> None:
        with listening, listening.accept()[0] as connection, contextlib.suppress(ConnectionError):
            while size := connection.recv(4, socket.MSG_WAITALL):
                frame = connection.recv(struct.unpack(">i", size)[0], socket.MSG_WAITALL)
                header = parse_request_header(frame)
                connection.sendall(
                    answer(header.api_key, header.api_version, header.correlation_id)
                )

    threading.Thread(target=run, daemon=True).start()
    port: int = listening.getsockname()[1]
    return port


def framed(content: bytes) -> bytes:
    return struct.pack(">i", len(content)) + content


def versions(key: int, low: int, high: int) -> dict[str, object]:
    return {"api_keys": [{"api_key": key, "min_version": low, "max_version": high}]}


def test_versions_are_negotiated_and_the_answer_is_decoded() -> None:
    partition = {
        "partition_index": 0,
        "leader_id": 2,
        "leader_epoch": 5,
        "high_watermark": 9,
        "current_voters": [{"replica_id": 2, "log_end_offset": 9}],
    }

    def answer(key: int, version: int, correlation_id: int) -> bytes:
        if key == ApiKey.DESCRIBE_QUORUM:
            assert version == 1
            fields: dict[str, object] = {
                "topics": [{"topic_name": "__cluster_metadata", "partitions": [partition]}]
            }
        else:
            fields = versions(ApiKey.DESCRIBE_QUORUM, 0, 1)
        return framed(encode_response(key, version, correlation_id, fields))

    with WireClient("127.0.0.1", serve(answer), timeout_s=60) as client:
        found = describe_quorum(client)
    assert (
        found.leader_id,
        found.leader_epoch,
        [voter.replica_id for voter in found.current_voters],
    ) == (2, 5, [2])


def test_an_unsupported_api_gives_a_clear_error() -> None:
    port = serve(
        lambda key, version, correlation_id: framed(
            encode_response(key, version, correlation_id, versions(0, 0, 3))
        )
    )
    with (
        WireClient("127.0.0.1", port, timeout_s=60) as client,
        pytest.raises(ClientError, match="does not support Metadata"),
    ):
        client.request(ApiKey.METADATA, {"topics": None})


@pytest.mark.parametrize(
    ("api_key", "version_min", "release"),
    [
        (ApiKey.LIST_GROUPS, 4, "Kafka 2.6 or later"),
        (ApiKey.OFFSET_DELETE, 0, "Kafka 2.4 or later"),
        (ApiKey.DESCRIBE_QUORUM, 2, "Kafka 3.9 or later, without ZooKeeper"),
        (ApiKey.FETCH, 0, "Kafka 2.1 or later"),
    ],
)
def test_old_kafka_is_told_which_release_is_needed(api_key, version_min, release) -> None:
    def answer(key: int, version: int, correlation_id: int) -> bytes:
        apis = [
            {"api_key": each, "min_version": 0, "max_version": 2}
            for each in (ApiKey.FETCH, ApiKey.LIST_GROUPS)
        ]
        fields = {"error_code": Code.UNSUPPORTED_VERSION} if version > 2 else {"api_keys": apis}
        return framed(encode_response(key, 0, correlation_id, fields))

    with WireClient("127.0.0.1", serve(answer), timeout_s=60) as client:
        assert client.supports(ApiKey.LIST_GROUPS, 2)
        assert not client.supports(ApiKey.LIST_GROUPS, 3)
        with pytest.raises(ClientError, match=f"this needs {release}$"):
            client.request(api_key, {}, version_min=version_min)


def test_a_server_that_is_not_kafka() -> None:
    with (
        WireClient("127.0.0.1", serve(lambda *_: b"HTTP/1.1 400"), timeout_s=60) as client,
        pytest.raises(ClientError, match="does not speak Kafka"),
    ):
        client.request(ApiKey.METADATA, {"topics": None})


def test_a_server_that_does_not_answer_is_unreachable() -> None:
    with (
        WireClient("127.0.0.1", serve(lambda *_: b"\0\0"), timeout_s=0.2) as client,
        pytest.raises(Unreachable, match=r"no answer in 0\.2 s"),
    ):
        client.request(ApiKey.METADATA, {"topics": None})


def test_the_summary_of_a_cluster() -> None:
    def partition(index: int, leader: int, isr: list[int]) -> dict[str, object]:
        return {
            "partition_index": index,
            "leader_id": leader,
            "replica_nodes": [1, 2],
            "isr_nodes": isr,
        }

    topics = [
        {
            "name": "t",
            "partitions": [partition(0, 1, [1, 2]), partition(1, 1, [1]), partition(2, -1, [2])],
        }
    ]
    frame = encode_response(
        ApiKey.METADATA,
        12,
        1,
        {"brokers": [{"node_id": 1, "host": "h", "port": 1}], "topics": topics},
    )
    metadata = decode_response(ApiKey.METADATA, 12, frame)[1]
    assert (
        summarise(metadata, controller=1, added={TopicPartition("t", 1): 1}).under_replicated == 1
    )
    view = summarise(metadata, controller=1, added={})
    assert (view.partitions, view.under_replicated, view.leaderless) == (3, 2, 1)
    assert (view.leads[1], view.in_sync[2], view.brokers) == (2, 2, frozenset({1}))
