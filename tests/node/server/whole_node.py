"""Runs a whole node in this process, with real sockets and files, and sends requests to it."""

from __future__ import annotations

import contextlib
import random
import uuid
from collections.abc import AsyncIterator, Mapping
from pathlib import Path
from typing import Any

from raftlog.base.config.kafka_defaults import KAFKA_BEHAVIOUR
from raftlog.base.config.loading import load
from raftlog.base.config.node import Settings
from raftlog.base.environment import Environment, SystemClock
from raftlog.base.errors import ErrorCode
from raftlog.base.ids import format_uuid
from raftlog.base.protocol.batches import Record, decode_records, encode_batch
from raftlog.base.protocol.messages import ApiKey, Fields
from raftlog.node.network.listener import OsNetwork
from raftlog.node.network.peers import PeerConnection
from raftlog.node.server.node import Node
from raftlog.node.storage.disk.files import OsFiles
from raftlog.ops.local.ports import free_ports

TIMEOUT_MS = 60_000
CLUSTER_ID = format_uuid(uuid.uuid4())


def settings(
    directory: Path, *, node_id: int = 1, voters: str | None = None, **more: str
) -> Settings:
    """Return the settings of a single-node cluster.

    The controller port must be known beforehand.
    """
    (port,) = free_ports(1)
    own = {
        **KAFKA_BEHAVIOUR,
        "node.id": str(node_id),
        "controller.quorum.voters": voters or f"{node_id}@127.0.0.1:{port}",
        "listeners": f"PLAINTEXT://127.0.0.1:0,CONTROLLER://127.0.0.1:{port}",
        "log.dirs": str(directory),
        "offsets.topic.replication.factor": "1",
        "broker.heartbeat.interval.ms": "200",
    }
    return load(
        overrides={**own, **{name.replace("_", "."): value for name, value in more.items()}}
    )


def environment() -> Environment:
    return Environment(
        clock=SystemClock(), random=random.Random(), files=OsFiles(), network=OsNetwork()
    )


@contextlib.asynccontextmanager
async def running(
    node_settings: Settings, *, cluster_id: str | None = CLUSTER_ID, crash: bool = False
) -> AsyncIterator[Node]:
    node = Node(node_settings, environment(), cluster_id=cluster_id)
    await node.start()
    try:
        await node.wait_until_ready()
        yield node
    finally:
        await (node.kill() if crash else node.stop())


async def ask(
    node: Node,
    api_key: int,
    fields: Mapping[str, Any],
    *,
    listener: str = "PLAINTEXT",
    version: int | None = None,
) -> Fields:
    peer = await connect(node, listener)
    try:
        return await peer.request(api_key, fields, version=version, timeout_ms=TIMEOUT_MS)
    finally:
        peer.close()


async def connect(node: Node, listener: str = "PLAINTEXT") -> PeerConnection:
    return await PeerConnection.open(
        OsNetwork(), "127.0.0.1", node.ports[listener], client_id="test", timeout_ms=TIMEOUT_MS
    )


async def create(node: Node, name: str, partitions: int = 1) -> None:
    topic = {
        "name": name,
        "num_partitions": partitions,
        "replication_factor": 1,
        "assignments": [],
        "configs": [],
    }
    answer = await ask(
        node,
        ApiKey.CREATE_TOPICS,
        {"topics": [topic], "timeout": TIMEOUT_MS, "validate_only": False},
    )
    assert answer.topics[0].error_code == ErrorCode.none, answer


async def produce(node: Node, topic: str, value: bytes) -> int:
    partition = {"index": 0, "records": encode_batch([Record(0, 1000, None, value)])}
    fields = {
        "acks": -1,
        "timeout": TIMEOUT_MS,
        "topic_data": [{"name": topic, "partition_data": [partition]}],
    }
    produced = (
        (await ask(node, ApiKey.PRODUCE, fields, version=9)).responses[0].partition_responses[0]
    )
    assert produced.error_code == ErrorCode.none, produced
    base_offset: int = produced.base_offset
    return base_offset


async def fetch_values(node: Node, topic: str) -> list[bytes | None]:
    fields = {
        "topics": [
            {"topic": topic, "partitions": [{"partition": 0, "partition_max_bytes": 1 << 20}]}
        ]
    }
    fetched = (await ask(node, ApiKey.FETCH, fields, version=12)).responses[0].partitions[0]
    assert fetched.error_code == ErrorCode.none, fetched
    return [record.value for record in decode_records(fetched.records)]
