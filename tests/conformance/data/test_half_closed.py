"""A client closes its side of the connection after its request, as netcat and some proxies do."""

from __future__ import annotations

import socket
import struct
import threading
from collections.abc import Callable
from typing import Any

import pytest

from raftlog import Admin, Record
from raftlog.base.protocol.batches import decode_records
from raftlog.base.protocol.messages import ApiKey, decode_response, encode_request
from raftlog.node.broker.replication.leader.cold_reads import ColdReads
from raftlog.node.broker.replication.partitions.partition import Partition
from raftlog.node.network.connection import ServerConnection
from raftlog.testing import Cluster
from tests.waiting import until


def test_a_fetch_gets_records_that_are_not_cached(
    raftlog_cluster_factory: Callable[..., Cluster], monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = raftlog_cluster_factory(nodes=1)
    cluster.create_topic("t")
    with Admin(cluster.bootstrap_servers) as admin:
        admin.produce("t", [Record(value=b"cold")])
    ended = threading.Event()
    eof_received = ServerConnection.eof_received
    read_cold = ColdReads.serve

    def note_end(connection: ServerConnection) -> bool | None:
        if connection.requests_in_flight and connection.listener_name != "CONTROLLER":
            ended.set()
        return eof_received(connection)

    async def read_after_the_end(*arguments: Any) -> None:
        await until(ended.is_set)
        await read_cold(*arguments)

    monkeypatch.setattr(Partition, "read", lambda *_, **__: None)
    monkeypatch.setattr(ServerConnection, "eof_received", note_end)
    monkeypatch.setattr(ColdReads, "serve", read_after_the_end)
    topics = [
        {
            "topic": "t",
            "partitions": [{"partition": 0, "fetch_offset": 0, "partition_max_bytes": 1000}],
        }
    ]
    fields = {
        "replica_id": -1,
        "max_wait": 60_000,
        "min_bytes": 1,
        "max_bytes": 1000,
        "isolation_level": 0,
        "topics": topics,
    }
    request = encode_request(ApiKey.FETCH, 4, 1, "test", fields)
    host, _, port = cluster.bootstrap_servers.rpartition(":")
    with (
        socket.create_connection((host, int(port)), timeout=60) as client,
        client.makefile("rb") as stream,
    ):
        client.sendall(struct.pack(">i", len(request)) + request)
        client.shutdown(socket.SHUT_WR)
        response = stream.read()
    assert response
    (partition,) = decode_response(ApiKey.FETCH, 4, response[4:])[1].responses[0].partitions
    assert [record.value for record in decode_records(partition.records)] == [b"cold"]
