"""Clients for the benchmarks.

They send single writes or many pipelined ones on one connection, or use a librdkafka producer and
consumer.
"""

from __future__ import annotations

import socket
import struct
import time
from collections.abc import Callable, Mapping
from typing import Any, Final

from clusters.local_cluster import HOST, LocalCluster, Node, wait_until
from confluent_kafka import Consumer, Producer, TopicPartition

from raftlog import Admin
from raftlog.base.protocol.batches import Record, encode_batch
from raftlog.base.protocol.messages import encode_request
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.wire import WireClient, check

PRODUCE: Final = 0
PRODUCE_VERSION: Final = 9  # Versions up to 12 name topics; later ones use ids.
CLIENT_ID: Final = "bench"
# Requests in flight. Fewer than a broker reads from one connection before it pauses.
WINDOW: Final = 50
TIMEOUT_MS: Final = 30_000
CORRELATION_ID_AT: Final = 4  # The position in a request header, after key and version.
SAMPLE_TIMEOUT_S: Final = 60.0
RECORD_BYTES: Final = 100
BATCH_BYTES: Final = 16 * 1024


def admin_of(cluster: LocalCluster, *, timeout_s: float = TIMEOUT_MS / 1000) -> Admin:
    return Admin(cluster.bootstrap_servers, timeout_s=timeout_s)


def one_record(value: bytes = b"x") -> bytes:
    return bytes(encode_batch([Record(0, time.time_ns() // 1_000_000, None, value)]))


def write(client: WireClient, topic: str, *, partition: int = 0, acks: int = -1) -> None:
    """Write one record and wait for the acknowledgement. Raises ClientError."""
    data = [{"name": topic, "partition_data": [{"index": partition, "records": one_record()}]}]
    answer = client.request(
        PRODUCE,
        {"transactional_id": None, "acks": acks, "timeout": TIMEOUT_MS, "topic_data": data},
        version_max=PRODUCE_VERSION,
    )
    for response in answer.responses:
        for item in response.partition_responses:
            check(item.error_code, getattr(item, "error_message", None))


def write_to_leader(
    cluster: LocalCluster, topic: str, *, partition: int = 0, acks: int = -1
) -> None:
    """Write one record to the partition's leader and wait for the acknowledgement.

    Raises ClientError.
    """
    leader = cluster.leaders(topic).get(partition, -1)
    if leader not in cluster.nodes:
        raise ClientError(f"{topic}-{partition} has no leader")
    with cluster.client(cluster.nodes[leader]) as client:
        write(client, topic, partition=partition, acks=acks)


def first_write(cluster: LocalCluster, topic: str, *, acks: int) -> None:
    """Create a topic as soon as the cluster accepts it, and write one record.

    Raises ClientError after a minute.
    """
    replicas = len(cluster.nodes) if acks == -1 else 1

    def create() -> bool:
        with admin_of(cluster) as admin:
            admin.create_topic(topic, partitions=1, replication_factor=replicas, if_not_exists=True)
        return True

    wait_until(create, what="a topic to be created", timeout_s=SAMPLE_TIMEOUT_S)
    wait_until(
        lambda: write_to_leader(cluster, topic, acks=acks) is None,
        what="a write to be acknowledged",
        timeout_s=SAMPLE_TIMEOUT_S,
    )


def pipelined_writes(node: Node, topic: str, count: int) -> None:
    """Send `count` produce requests to partition 0, with WINDOW of them in flight.

    Each has one small record, and acks=1.

    Raises ClientError.
    """
    data = [{"name": topic, "partition_data": [{"index": 0, "records": one_record(b"v" * 100)}]}]
    fields = {"transactional_id": None, "acks": 1, "timeout": TIMEOUT_MS, "topic_data": data}
    frame = bytearray(encode_request(PRODUCE, PRODUCE_VERSION, 0, CLIENT_ID, fields))
    frame[:0] = struct.pack(">i", len(frame))

    def numbered(correlation_id: int) -> bytearray:
        struct.pack_into(">i", frame, 4 + CORRELATION_ID_AT, correlation_id)
        return frame

    pipelined(node, numbered, count)


def pipelined(
    node: Node,
    frame_of: Callable[[int], bytes | bytearray],
    count: int,
    *,
    error_at: int | None = None,
) -> list[int]:
    """Send the frames for the correlation ids from 0 to `count` to a node, WINDOW in flight.

    Raises ClientError.

    With the position of the error code in a response, return the correlation ids of the requests
    that were refused.
    """
    sent = received = 0
    refused = []
    pending = bytearray()
    with socket.create_connection((HOST, node.port), timeout=SAMPLE_TIMEOUT_S) as connection:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while received < count:
            outgoing = bytearray()
            while sent < count and sent - received < WINDOW:
                outgoing += frame_of(sent)
                sent += 1
            connection.sendall(outgoing)
            part = connection.recv(1 << 16)
            if not part:
                raise ClientError(
                    f"{node.address} closed the connection after {received} responses; "
                    f"its log is {node.log}"
                )
            pending += part
            while len(pending) >= 8 and len(pending) >= 4 + (
                size := struct.unpack_from(">i", pending)[0]
            ):
                if struct.unpack_from(">i", pending, 4)[0] != received:
                    raise ClientError(f"response {received} is out of order")
                if error_at is not None and struct.unpack_from(">h", pending, error_at)[0]:
                    refused.append(received)
                del pending[: 4 + size]
                received += 1
    return refused


def produce_records(
    client: Mapping[str, Any], topic: str, count: int, *, record_bytes: int = RECORD_BYTES
) -> None:
    """Write records to partition 0 with one librdkafka producer, acks=1. Raises ClientError."""
    own = {
        "acks": 1,
        "batch.size": BATCH_BYTES,
        "linger.ms": 5,
        "queue.buffering.max.messages": 200_000,
        "log_level": 2,
    }
    producer = Producer({**own, **client})
    producer.list_topics(topic, timeout=SAMPLE_TIMEOUT_S)
    value = b"v" * record_bytes
    for _ in range(count):
        while True:
            try:
                producer.produce(topic, value, partition=0)
                break
            except BufferError:
                producer.poll(0.01)
    if producer.flush(SAMPLE_TIMEOUT_S):
        raise ClientError("some records were not acknowledged")


def consume_records(client: Mapping[str, Any], topic: str, count: int) -> None:
    """Read the first records of partition 0 with one librdkafka consumer. Raises ClientError."""
    # Without the last setting, librdkafka pauses for a second whenever its queue is full.
    consumer = Consumer(
        {
            "group.id": "none",
            "enable.auto.commit": False,
            "log_level": 2,
            "fetch.queue.backoff.ms": 1,
            **client,
        }
    )
    consumer.assign([TopicPartition(topic, 0, 0)])
    started_s = time.monotonic()
    found = 0
    while found < count:
        found += len(consumer.consume(10_000, 1.0))
        if time.monotonic() - started_s > SAMPLE_TIMEOUT_S:
            raise ClientError(f"only {found} of {count} records were read")
    consumer.close()
