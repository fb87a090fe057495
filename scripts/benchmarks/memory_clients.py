"""The clients of `scripts/bench memory`. Each runs in a thread, and most are a bare socket."""

from __future__ import annotations

import os
import socket
import ssl
import struct
import threading
import time
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from typing import Any, Final
from uuid import UUID

from clusters.local_cluster import HOST, wait_until
from confluent_kafka import Consumer, TopicPartition

from benchmarks.client import CLIENT_ID
from benchmarks.load import error_at, produce_frame
from benchmarks.measures import MEBIBYTE
from benchmarks.memory_node import PARTITIONS, TOPIC, LimitedCluster
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.batches import Record, encode_batch
from raftlog.base.protocol.compression import Compression
from raftlog.base.protocol.messages import encode_request
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.wire import WireClient, check

# A client that gets nothing for so long has starved. It is librdkafka's socket.timeout.ms.
PATIENCE_S: Final = 60
RECORD_BYTES: Final = 100_000  # In a backlog, each batch is one such record.
FETCH_BYTES_MAX: Final = 50 * MEBIBYTE  # The default of librdkafka and Java.
FETCH_VERSION: Final = 11  # The last one with fields of a fixed size.
ACCEPT: Final = 1
# Length, correlation id, throttle time, error, session, number of topics.
_FETCH_RESPONSE: Final = struct.Struct(">iiihii")
# Index, error, three offsets, number of aborted transactions, read replica, size of the records.
_FETCHED_PARTITION: Final = struct.Struct(">ihqqqiii")
_DISCARDED: Final = bytearray(MEBIBYTE)  # All threads receive records into it. None reads it.


def batch_of(count: int, *, random_bytes: int, zero_bytes: int = 0) -> bytes:
    """Return a batch of `count` records. It is compressed if the records have zeros."""
    now_ms = time.time_ns() // 1_000_000
    values = (os.urandom(random_bytes) + bytes(zero_bytes) for _ in range(count))
    records = [Record(0, now_ms, None, value) for value in values]
    return encode_batch(records, compression=Compression.ZSTD if zero_bytes else Compression.NONE)


BACKLOG_BATCH_BYTES: Final = len(batch_of(1, random_bytes=RECORD_BYTES))


def produce_frames(batch: bytes) -> list[bytes]:
    """Return a request with this batch for each partition."""
    return [
        produce_frame(TOPIC, index, batch, acks=1, client_id=CLIENT_ID)
        for index in range(PARTITIONS)
    ]


def frame_of(api: ApiKey, version: int, fields: Mapping[str, Any]) -> bytes:
    frame = encode_request(api, version, 0, CLIENT_ID, fields)
    return struct.pack(">i", len(frame)) + frame


def fetch_frame(offsets: Mapping[int, int], *, is_committed: bool = True) -> bytes:
    partitions = [
        {"partition": index, "fetch_offset": offset, "partition_max_bytes": MEBIBYTE}
        for index, offset in offsets.items()
    ]
    fields = {
        "replica_id": -1,
        "max_wait": 500,
        "min_bytes": 1,
        "max_bytes": FETCH_BYTES_MAX,
        "isolation_level": int(is_committed),
        "session_epoch": -1,
        "topics": [{"topic": TOPIC, "partitions": partitions}],
    }
    return frame_of(ApiKey.FETCH, FETCH_VERSION, fields)


# Each step of a client yields the bytes of records that it has moved.
Steps = Generator[int]


class Clients:
    """Opens the connections of one row, and closes them all when its block ends."""

    def __init__(self, cluster: LimitedCluster) -> None:
        self._cluster = cluster
        self._open = ExitStack()
        self._tls = None
        if cluster.has_tls:
            self._tls = ssl.create_default_context(cafile=cluster.authority_file)

    def __enter__(self) -> Clients:
        return self

    def __exit__(self, *_: object) -> None:
        self._open.close()

    def connect(self) -> socket.socket:
        connection = socket.create_connection((HOST, self._cluster.client_port), PATIENCE_S)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if self._tls:
            connection = self._tls.wrap_socket(connection, server_hostname=HOST)
        return self._open.enter_context(connection)

    def consumer(self, settings: Mapping[str, Any]) -> Consumer:
        """Return a confluent-kafka consumer that knows the topic."""
        own = {
            "bootstrap.servers": f"{HOST}:{self._cluster.client_port}",
            "group.id": "none",
            "enable.auto.commit": False,
            "log_level": 0,
        }
        if self._tls:
            own["security.protocol"] = "SSL"
            own["ssl.ca.location"] = str(self._cluster.authority_file)
        consumer = self._open.enter_context(closing(Consumer({**own, **settings})))
        consumer.list_topics(TOPIC, PATIENCE_S)
        return consumer

    def wire_client(self) -> WireClient:
        client = WireClient(HOST, self._cluster.client_port, timeout_s=PATIENCE_S)
        return self._open.enter_context(client)

    def run(self, *kinds: Sequence[Steps], to_the_end: bool = False) -> None:
        """Run all clients at once. Note their errors, and the throughput of each kind.

        Unless `to_the_end`, a client stops when it has made progress and the plan's time is up.
        """
        result = self._cluster.result
        seconds = PATIENCE_S if to_the_end else self._cluster.plan.seconds
        moved_bytes = {steps: 0 for kind in kinds for steps in kind}
        ended_s: dict[Steps, float] = {}
        go = threading.Event()

        def drive(steps: Steps) -> None:
            go.wait()
            try:
                for size_bytes in steps:
                    moved_bytes[steps] += size_bytes
                    limit_s = seconds if moved_bytes[steps] else PATIENCE_S
                    if time.monotonic() - began_s > limit_s:
                        if to_the_end:
                            raise ClientError(f"not finished after {limit_s:.0f} s")
                        break
                    if not size_bytes and not self._cluster.are_all_running():
                        break
            except (OSError, ClientError) as error:
                result.errors.append(str(error))
            ended_s[steps] = time.monotonic()
            steps.close()

        threads = [threading.Thread(target=drive, args=(s,), daemon=True) for s in moved_bytes]
        for thread in threads:
            thread.start()
        began_s = time.monotonic()
        go.set()
        for thread in threads:
            thread.join()

        result.starved_count += list(moved_bytes.values()).count(0)
        for kind in kinds:
            took_s = max(ended_s[steps] for steps in kind) - began_s
            result.mb_per_s.append(sum(moved_bytes[steps] for steps in kind) / took_s / 1e6)

    @contextmanager
    def stuck(self, count: int, data: bytes) -> Iterator[None]:
        """Let `count` clients send these bytes, and then neither send nor read."""

        def send(connection: socket.socket) -> None:
            with suppress(OSError):  # The node may close such a connection.
                connection.sendall(data)

        connections = [self.connect() for _ in range(count)]
        threads = [threading.Thread(target=send, args=(c,), daemon=True) for c in connections]
        for thread in threads:
            thread.start()
        try:
            yield
        finally:
            for connection in connections:
                with suppress(OSError):
                    connection.shutdown(socket.SHUT_RDWR)
            for thread in threads:
                thread.join()


def produce(connection: socket.socket, frames: Iterable[bytes]) -> Steps:
    """Send each request when the one before it has been answered."""
    for frame in frames:
        connection.sendall(frame)
        length = _receive(connection, 4)
        response = length + _receive(connection, int.from_bytes(length, "big"))
        check(struct.unpack_from(">h", response, error_at(TOPIC))[0], None)
        yield len(frame)


def fetch(connection: socket.socket, *, end_offset: int, is_committed: bool = True) -> Steps:
    """Read the backlog of all partitions up to `end_offset`, and discard it as it arrives."""
    offsets = dict.fromkeys(range(PARTITIONS), 0)
    while offsets:
        connection.sendall(fetch_frame(offsets, is_committed=is_committed))
        for index, size_bytes in _fetched_partitions(connection):
            if batch_count := size_bytes // BACKLOG_BATCH_BYTES:
                # As in Java's consumer, a partition that was served goes to the end of the list.
                offset = offsets.pop(index) + batch_count
                if offset < end_offset:
                    offsets[index] = offset
                try:
                    yield batch_count * BACKLOG_BATCH_BYTES
                except GeneratorExit:
                    connection.close()  # Otherwise this would become a client that never reads.
                    raise
        yield 0


def _fetched_partitions(connection: socket.socket) -> Iterator[tuple[int, int]]:
    """Receive a response. Yield the index of each partition, and the size of its records."""
    *_, error, _, topic_count = _FETCH_RESPONSE.unpack(_receive(connection, _FETCH_RESPONSE.size))
    check(error, None)
    for _ in range(topic_count):
        topic = _receive(connection, 2 + len(TOPIC) + 4)
        for _ in range(int.from_bytes(topic[-4:], "big")):
            header = _receive(connection, _FETCHED_PARTITION.size)
            index, error, *_, size_bytes = _FETCHED_PARTITION.unpack(header)
            check(error, None)
            _discard(connection, size_bytes)
            yield index, max(0, size_bytes)


def _receive(connection: socket.socket, size_bytes: int) -> bytes:
    data = b""
    while len(data) < size_bytes:
        if not (part := connection.recv(size_bytes - len(data))):
            raise ClientError("the node closed the connection")
        data += part
    return data


def _discard(connection: socket.socket, size_bytes: int) -> None:
    while size_bytes > 0:
        if not (count := connection.recv_into(_DISCARDED, min(size_bytes, len(_DISCARDED)))):
            raise ClientError("the node closed the connection")
        size_bytes -= count


def consume(consumer: Consumer, *, end_offset: int) -> Steps:
    """Read the backlog of all partitions with confluent-kafka."""
    consumer.assign([TopicPartition(TOPIC, index, 0) for index in range(PARTITIONS)])
    left_count = PARTITIONS * end_offset
    while left_count:
        records = consumer.consume(min(left_count, 100), 0.1)
        for record in records:
            if record.error():
                raise ClientError(str(record.error()))
        left_count -= len(records)
        yield len(records) * RECORD_BYTES


def join_share_group(client: WireClient, group_id: str) -> dict[str, str]:
    """Create a group that reads from the start. Return the fields that identify its member."""
    starts = [{"partition_index": index, "start_offset": 0} for index in range(PARTITIONS)]
    fields = {"group_id": group_id, "topics": [{"topic_name": TOPIC, "partitions": starts}]}

    def set_offsets() -> bool:
        # The first such request creates the topic of the groups.
        client.request(ApiKey.FIND_COORDINATOR, {"coordinator_keys": [group_id]})
        response = client.request(ApiKey.ALTER_SHARE_GROUP_OFFSETS, fields)
        check(response.error_code, response.error_message)
        for partition in response.responses[0].partitions:
            check(partition.error_code, partition.error_message)
        return True

    wait_until(set_offsets, what="a share group", timeout_s=PATIENCE_S)
    member = {"group_id": group_id, "member_id": "only"}
    join = {**member, "member_epoch": 0, "subscribed_topic_names": [TOPIC]}
    check(client.request(ApiKey.SHARE_GROUP_HEARTBEAT, join).error_code, None)
    return member


def share_fetch(
    client: WireClient, member: Mapping[str, str], topic_id: UUID, *, end_offset: int
) -> Steps:
    """Acquire the backlog with the limits of Java's consumer. Each fetch accepts the last one's."""
    limits = {"max_wait": 500, "min_bytes": 1, "max_bytes": FETCH_BYTES_MAX}
    limits |= {"max_records": 500, "batch_size": 500}
    partitions: list[dict[str, Any]] = [{"partition_index": i} for i in range(PARTITIONS)]
    left_count = PARTITIONS * end_offset
    epoch = 0
    while left_count > 0:
        topics = [{"topic_id": topic_id, "partitions": partitions}] if partitions else []
        fields = {**member, **limits, "share_session_epoch": epoch, "topics": topics}
        partitions, count = _acceptances(client.request(ApiKey.SHARE_FETCH, fields))
        epoch += 1
        left_count -= count
        yield count * RECORD_BYTES


def _acceptances(response: Any) -> tuple[list[dict[str, Any]], int]:
    """Return the partitions that accept all acquired records, and the number of the records."""
    check(response.error_code, response.error_message)
    partitions = []
    count = 0
    for partition in (each for topic in response.responses for each in topic.partitions):
        check(partition.error_code, partition.error_message)
        check(partition.acknowledge_error_code, partition.acknowledge_error_message)
        ranges = [(each.first_offset, each.last_offset) for each in partition.acquired_records]
        count += sum(last - first + 1 for first, last in ranges)
        batches = [
            {"first_offset": first, "last_offset": last, "acknowledge_types": [ACCEPT]}
            for first, last in ranges
        ]
        if batches:
            index = partition.partition_index
            partitions.append({"partition_index": index, "acknowledgement_batches": batches})
    return partitions, count


def repeated(client: Callable[[], Steps]) -> Steps:
    while True:
        yield from client()
