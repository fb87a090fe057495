"""Drive nodes with produce requests from a client in C (load.c).

This client leaves nearly all CPU time to the nodes. Needs Linux and a compiler.
"""

from __future__ import annotations

import struct
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

from clusters.compiler import compiled

from benchmarks.client import RECORD_BYTES, TIMEOUT_MS
from raftlog.base.protocol.batches import Record, encode_batch
from raftlog.base.protocol.messages import encode_request
from raftlog.clients.connection.errors import ClientError

PRODUCE: Final = 0
VERSION: Final = 12  # The last one that names topics.


class Target(NamedTuple):
    """Where one connection writes: the leader's port, the topic and the partition."""

    port: int
    topic: str
    partition: int


class Driven(NamedTuple):
    """How many requests were answered, and in what time."""

    requests: int
    seconds: float


def program() -> Path:
    """Return the compiled client. Raises NoCompiler."""
    return compiled(Path(__file__).with_suffix(".c"))


def produce_frame(topic: str, partition: int, batch: bytes, *, acks: int, client_id: str) -> bytes:
    """Return a request with its length. Its correlation id is 0."""
    data = [{"name": topic, "partition_data": [{"index": partition, "records": batch}]}]
    frame = encode_request(
        PRODUCE,
        VERSION,
        0,
        client_id,
        {"transactional_id": None, "acks": acks, "timeout": TIMEOUT_MS, "topic_data": data},
    )
    return struct.pack(">i", len(frame)) + frame


def error_at(topic: str) -> int:
    """Return where the error code is in a response with its length.

    The topic's name has at most 126 characters.
    """
    return 4 + 4 + 1 + 1 + 1 + len(topic) + 1 + 4


def drive(
    targets: Sequence[Target],
    *,
    seconds: float,
    in_flight: int = 1,
    records: int = 1,
    record_bytes: int = RECORD_BYTES,
    acks: int = 1,
    requests_per_s: float = 0.0,
) -> Driven:
    """Write to each target on a connection of its own, without idempotence.

    Each request has one batch of `records`.

    `requests_per_s` limits all connections together; 0 is no limit. `acks` is 1 or -1. Before the
    time begins, each connection sends one request that is not counted. Raises NoCompiler, and
    ClientError for a response with an error or a wrong correlation id.
    """
    now_ms = time.time_ns() // 1_000_000
    value = b"v" * record_bytes
    batch = bytes(encode_batch([Record(offset, now_ms, None, value) for offset in range(records)]))
    described = b"".join(
        struct.pack(">ii", port, error_at(topic))
        + produce_frame(topic, partition, batch, acks=acks, client_id="load")
        for port, topic, partition in targets
    )
    done = subprocess.run(
        [program(), str(in_flight), str(seconds), str(requests_per_s)],
        input=described,
        capture_output=True,
        check=False,
    )
    if done.returncode:
        raise ClientError(
            done.stderr.decode() or f"the client in C ended with status {done.returncode}"
        )
    requests, passed_s = done.stdout.split()
    return Driven(int(requests), float(passed_s))
