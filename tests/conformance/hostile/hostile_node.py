"""Helpers for tests with hostile requests.

They are a check of the node's log, a normal client that runs meanwhile, and raw connections.
"""

from __future__ import annotations

import contextlib
import logging
import os
import socket
import struct
import threading
import time
import traceback
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from confluent_kafka import Consumer, Producer
from hostile_requests import NODE_ID

from raftlog.base.ids import format_uuid
from raftlog.base.protocol.apis import API_VERSIONS, ApiKey
from raftlog.base.protocol.messages import Fields, MalformedFrame, decode_response, encode_request
from raftlog.testing import Cluster
from tests import seeds

SEED = int(os.environ.get("HOSTILE_SEED", seeds.SEED))
# Per round, each API and version gets one valid and two damaged requests.
ROUNDS = int(os.environ.get("HOSTILE_ROUNDS", seeds.sized(ci=1, soak=2)))
HOST = "127.0.0.1"
ANSWER_TIMEOUT_S = 120.0
BYSTANDER_TIMEOUT_S = 120.0
BYSTANDER_PAUSE_S = 0.05
MEMORY_GROWTH_BYTES_MAX = 150 * 2**20
# These APIs may wait as long as the request allows, which may be weeks.
WAITS_FOR_OTHERS = frozenset({ApiKey.JOIN_GROUP, ApiKey.SYNC_GROUP})
WAIT_FOR_OTHERS_S = 0.2
# Produce with acks=0 has no response, and a waiting fetch ends with its client.
MAY_CLOSE = WAITS_FOR_OTHERS | {ApiKey.PRODUCE, ApiKey.FETCH, ApiKey.SHARE_FETCH}
RAFT_API_KEY = 32001
UNKNOWN_SERVER_ERROR = -1
LINE_CHARS_MAX = 1500


class LogCheck(logging.Handler):
    """Collects tracebacks, failed handlers and log entries with several lines."""

    def __init__(self) -> None:
        super().__init__()
        self.faults: list[str] = []
        self.lines = 0
        self.longest = 0

    def emit(self, record: logging.LogRecord) -> None:
        if record.levelno < logging.INFO:
            return
        text = record.getMessage()
        self.lines += 1
        self.longest = max(self.longest, len(text))
        refused_a_voter = record.name == "raftlog.node.quorum.peers.transport"
        if (
            record.exc_info
            or "\n" in text
            or len(text) > LINE_CHARS_MAX
            or (record.levelno >= logging.ERROR and not refused_a_voter)
        ):
            cause = f": {record.exc_info[1]!r}" if record.exc_info else ""
            self.faults.append(f"{record.name}: {text[:500]!r}{cause}")
            if record.exc_info and record.exc_info[1] is not None:
                self.faults.append("".join(traceback.format_exception(record.exc_info[1]))[-2000:])


class NormalClient:
    """A normal client that runs during the test.

    Its records must all arrive in order, without any error.
    """

    def __init__(self, bootstrap_servers: str, topic: str) -> None:
        self._topic = topic
        self._errors: list[str] = []
        timeouts = dict.fromkeys(("socket.timeout.ms", "api.version.request.timeout.ms"), 120_000)
        client = {
            "bootstrap.servers": bootstrap_servers,
            "error_cb": lambda error: self._errors.append(str(error)),
            **timeouts,
        }
        self._producer = Producer({**client, "enable.idempotence": True, "linger.ms": 5})
        self._consumer = Consumer({**client, "group.id": topic, "auto.offset.reset": "earliest"})
        self._consumer.subscribe([topic])
        self._sent = self._acknowledged = self._consumed = 0
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._work, name="bystander", daemon=True)

    def __enter__(self) -> NormalClient:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join(2 * BYSTANDER_TIMEOUT_S)
        self._consumer.close()

    def check(self) -> int:
        """Stop, and return the number of records. Raises AssertionError."""
        self.__exit__()
        assert not self._errors, self._errors[:10]
        assert self._sent == self._acknowledged == self._consumed, (
            self._sent,
            self._acknowledged,
            self._consumed,
        )
        return self._consumed

    def _work(self) -> None:
        while not self._stop.is_set():
            self._producer.produce(self._topic, value=str(self._sent), on_delivery=self._delivered)
            self._sent += 1
            self._producer.poll(0)
            self._stop.wait(BYSTANDER_PAUSE_S)
            self._consume(0)
        if self._producer.flush(BYSTANDER_TIMEOUT_S):
            self._errors.append("some records were not acknowledged")
        deadline_s = time.monotonic() + BYSTANDER_TIMEOUT_S
        while self._consumed < self._sent and time.monotonic() < deadline_s:
            self._consume(0.1)

    def _consume(self, timeout_s: float) -> None:
        message = self._consumer.poll(timeout_s)
        if message is None:
            return
        if message.error() is not None:
            self._errors.append(str(message.error()))
        elif message.value() != str(self._consumed).encode():
            self._errors.append(f"record {self._consumed} has the value {message.value()!r}")
        self._consumed += 1

    def _delivered(self, error: Any, _: Any) -> None:
        if error is not None:
            self._errors.append(str(error))
        self._acknowledged += 1


@contextlib.contextmanager
def watching(cluster: Cluster) -> Iterator[LogCheck]:
    """Run the normal client and collect log entries during a test. Check both at the end."""
    print(f"HOSTILE_SEED={SEED}")
    watch = LogCheck()
    logging.getLogger().addHandler(watch)
    before = memory_bytes()
    try:
        topic = f"bystander-{uuid.uuid4().hex[:8]}"
        cluster.create_topic(topic, partitions=1, replicas=1)
        with NormalClient(cluster.bootstrap_servers, topic) as bystander:
            yield watch
            assert bystander.check() > 0, f"seed {SEED}"
    finally:
        logging.getLogger().removeHandler(watch)
    assert not watch.faults, f"seed {SEED}: {len(watch.faults)} faults:\n" + "\n".join(
        list(dict.fromkeys(watch.faults))[:30]
    )
    assert memory_bytes() - before < MEMORY_GROWTH_BYTES_MAX, f"seed {SEED}"


def port_of(cluster: Cluster, listener: str) -> int:
    node = cluster.node(NODE_ID)
    role = node.broker if listener == "broker" else node.controller
    assert role is not None
    (found,) = role.listeners.values()
    return found.port


# Raw requests.


def frame(content: bytes) -> bytes:
    return struct.pack(">i", len(content)) + content


def send(
    port: int, content: bytes, *, api_key: int | None, half_close: bool = True
) -> bytes | None:
    """Send one frame and return the response.

    Return None if the node closed the connection or would wait for others.
    """
    # A node stops replaying its history for a client that has closed its side.
    if not half_close or api_key == ApiKey.RAFTLOG_READ_HISTORY:
        with (
            socket.create_connection((HOST, port), timeout=ANSWER_TIMEOUT_S) as opened,
            opened.makefile("rb") as stream,
        ):
            opened.sendall(frame(content))
            return stream.read(struct.unpack(">i", stream.read(4))[0])
    waits = api_key in WAITS_FOR_OTHERS or api_key is None
    received = exchange(port, frame(content), patience_s=WAIT_FOR_OTHERS_S if waits else None)
    return received[4:] if received else None


def exchange(
    port: int, sent: bytes, *, half_close: bool = True, patience_s: float | None = None
) -> bytes:
    """Return all that the node sends until it closes the connection.

    Raises AssertionError after a timeout.

    The client closes its side after sending, so that the node does not wait for more. With
    `patience_s` it stops after this time.
    """
    received = bytearray()
    with socket.create_connection((HOST, port)) as opened:
        opened.settimeout(patience_s or ANSWER_TIMEOUT_S)
        try:
            opened.sendall(sent)
            if half_close:
                opened.shutdown(socket.SHUT_WR)
            while piece := opened.recv(2**20):
                received += piece
        except (ConnectionResetError, BrokenPipeError, OSError) as error:
            if isinstance(error, TimeoutError):
                assert patience_s is not None, (
                    f"seed {SEED}: neither a response nor a closed connection: {sent[:200]!r}"
                )
    return bytes(received)


def advertised(port: int) -> dict[int, tuple[int, int]]:
    answer = send(
        port,
        encode_request(
            ApiKey.API_VERSIONS,
            3,
            1,
            "c",
            {"client_software_name": "a", "client_software_version": "1"},
        ),
        api_key=18,
    )
    assert answer is not None
    _, fields = decode_response(ApiKey.API_VERSIONS, 3, answer)
    # ApiVersions advertises old versions of Produce that have no schema.
    return {
        item.api_key: (max(item.min_version, API_VERSIONS[item.api_key][0]), item.max_version)
        for item in fields.api_keys
    }


def ask(port: int, api_key: int, version: int, fields: dict[str, Any]) -> Any:
    answer = send(
        port,
        encode_request(api_key, version, 1, "hostile", fields),
        api_key=api_key,
        half_close=False,
    )
    assert answer is not None
    return decode_response(api_key, version, answer)[1]


def create_coordinators(cluster: Cluster) -> None:
    """Create the topics of all coordinators.

    Otherwise each request to one would wait for its leader.
    """
    for key_type, key in enumerate(
        ("group", "transaction", f"group:{format_uuid(uuid.uuid4())}:0")
    ):
        (found,) = ask(
            port_of(cluster, "broker"),
            ApiKey.FIND_COORDINATOR,
            6,
            {"key_type": key_type, "coordinator_keys": [key]},
        ).coordinators
        assert not found.error_code, found


def fault_of(api_key: int, version: int, answer: bytes | None) -> str:
    """Return what is wrong with the response to a valid request, or ""."""
    if answer is None:
        return "" if api_key in MAY_CLOSE else "got no response"
    try:
        _, fields = decode_response(api_key, version, answer)
    except MalformedFrame as error:
        return f"got the response {answer[:300]!r}, {error}"
    return "got UNKNOWN_SERVER_ERROR" if UNKNOWN_SERVER_ERROR in codes_in(fields) else ""


def codes_in(fields: Any) -> Iterator[int]:
    if isinstance(fields, tuple):
        for item in fields:
            yield from codes_in(item)
    elif isinstance(fields, Fields):
        for name, value in vars(fields).items():
            if name == "error_code":
                yield int(value)
            else:
                yield from codes_in(value)


def memory_bytes() -> int:
    return int(Path("/proc/self/statm").read_text(encoding="ascii").split()[1]) * os.sysconf(
        "SC_PAGE_SIZE"
    )
