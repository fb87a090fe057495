"""Measure the bytes that a leader reads for each byte that it sends. Needs Linux.

Each topic has one full segment, written directly and without a seal, as Apache Kafka leaves it.
"""

from __future__ import annotations

import argparse
import os
import shutil
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from itertools import islice, repeat
from typing import Final

import psutil
from clusters.local_cluster import LocalCluster, running_cluster, wait_until

from benchmarks.aged_data import Batch, History, encode
from benchmarks.cluster import measure_and_print
from benchmarks.measures import MEBIBYTE, Measure
from raftlog import Admin
from raftlog.base.ids import TopicPartition, parse_uuid
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.batches import Record, encode_batch
from raftlog.base.protocol.control_records import encode_end_marker
from raftlog.clients.connection import lookups
from raftlog.clients.connection.errors import ClientError
from raftlog.node.storage.side_files import checkpoints
from raftlog.ops.local.files.node_files import DATA_DIRECTORY

OVERHEAD_BYTES: Final = 100  # For the headers of a batch, its key, and its share of a marker.
FETCH_BYTES: Final = 64 * 1024
FIRST_FETCHES: Final = 5
LATER_FETCHES: Final = 200
BATCHES_PER_TRANSACTION: Final = 4
TRANSACTIONS_PER_ABORT: Final = 10
SEGMENT_MIB_MAX: Final = 1024
TIMEOUT_S: Final = 300
TARGET: Final = "< 3"
COMPACTED: Final = "compacted"
SETTINGS: Final = {
    "log.scrub.interval.ms": "0",  # Its reads would count as those of a fetch.
    "log.segment.delete.delay.ms": "1000",
    "broker.session.timeout.ms": "60000",
}


def plain(count: int, value: bytes) -> Iterator[Batch]:
    return repeat(encode([(None, value)]), count)


def compacted(count: int, value: bytes) -> Iterator[Batch]:
    """Compaction has removed every other batch."""
    for number in range(count):
        yield replace(encode([(b"%d" % number, value)]), gap_before=1)


def transactional(count: int, value: bytes) -> Iterator[Batch]:
    now_ms = time.time_ns() // 1_000_000
    records = [Record(0, now_ms, None, value)]
    sequences = iter(range(count))
    for number in range(1, count // BATCHES_PER_TRANSACTION + 1):
        for sequence in islice(sequences, BATCHES_PER_TRANSACTION):
            content = encode_batch(
                records, producer_id=0, producer_epoch=0, base_sequence=sequence, transactional=True
            )
            yield Batch(content, 1)
        commits = number % TRANSACTIONS_PER_ABORT > 0
        marker = encode_end_marker(
            0, 0, committed=commits, coordinator_epoch=0, timestamp_ms=now_ms
        )
        yield Batch(marker, 1)


TOPICS: Final = {"plain": plain, COMPACTED: compacted, "transactional": transactional}


class ReadCosts:
    """Three nodes, and topics whose only replica begins on node 1."""

    def __init__(
        self, cluster: LocalCluster, admin: Admin, *, segment_bytes: int, batch_bytes: int
    ) -> None:
        self._cluster = cluster
        self._admin = admin
        self._segment_bytes = segment_bytes
        # The whole log fits into the active segment of a new replica.
        self._batch_count = segment_bytes // batch_bytes
        self._value = os.urandom(batch_bytes - OVERHEAD_BYTES)

    def measure(self, *, pause_s: float) -> Iterator[Measure]:
        self._fill()
        first_fetches = partial(self._fetch, count=FIRST_FETCHES)
        yield from self._ratios("first fetches, without a seal", first_fetches)
        self._scrub()
        self._cluster.stop()
        self._start()
        yield from self._ratios("first fetches after a start", first_fetches)
        time.sleep(pause_s)
        yield from self._ratios("later fetches", partial(self._fetch, count=LATER_FETCHES))
        yield from self._ratios("first move", partial(self._move, node_id=2))
        yield from self._ratios("second move", partial(self._move, node_id=3), leader=2)
        self._scrub()

    def _fill(self) -> None:
        topic_ids = {}
        for topic in TOPICS:
            policy = "compact" if topic == COMPACTED else "delete"
            configs = {"segment.bytes": self._segment_bytes, "cleanup.policy": policy}
            self._admin.create_topic(topic, assignment=[[1]], configs=configs)
            topic_ids[topic] = parse_uuid(self._admin.describe_topic(topic).topic_id)
        self._cluster.stop()

        data = self._cluster.nodes[1].directory / DATA_DIRECTORY
        history = History([data], topic_ids)
        for topic, batches in TOPICS.items():
            name = TopicPartition(topic, 0)
            shutil.rmtree(data / str(name))
            full = batches(self._batch_count, self._value)
            history.write(name, [full, [encode([(b"last", b"")])]])
        history.finish()
        cleaned = {TopicPartition(COMPACTED, 0): 2 * self._batch_count}
        (data / checkpoints.CLEANED_OFFSETS).write_bytes(checkpoints.format_offsets(cleaned))
        self._start()

    def _start(self) -> None:
        def are_led() -> bool:
            topics = self._admin.describe_topics(list(TOPICS)).values()
            return all(topic.partitions[0].end_offset for topic in topics)

        self._cluster.start()
        self._cluster.wait_ready()
        wait_until(are_led, what="the leaders", timeout_s=TIMEOUT_S)

    def _scrub(self) -> None:
        result = self._admin.scrub()
        if not result.is_intact or result.damage:
            raise ClientError(f"the scrub has failed: {result}")

    def _ratios(
        self, what: str, send: Callable[[str], int], *, leader: int = 1
    ) -> Iterator[Measure]:
        """Count all that the leader's process reads, also from sockets and with `sendfile`."""
        process = psutil.Process(self._cluster.nodes[leader].process.pid)
        for topic in TOPICS:
            before_bytes = process.io_counters().read_chars
            sent_bytes = send(topic)
            read_bytes = process.io_counters().read_chars - before_bytes
            yield Measure(f"{what}: {topic}", "times", TARGET, [read_bytes / sent_bytes])

    def _fetch(self, topic: str, *, count: int) -> int:
        """Fetch with `read_committed` from all over the segment. Return the bytes received."""
        name = TopicPartition(topic, 0)
        end_offset = self._admin.describe_topic(topic).partitions[0].end_offset
        size_bytes = 0
        with self._cluster.client(self._cluster.nodes[1]) as client:
            client.timeout_s = TIMEOUT_S

            def fetch(offset: int) -> int:
                request = lookups.fetch_request(
                    name, offset, size_bytes=FETCH_BYTES, is_committed=True
                )
                answer = client.request(
                    ApiKey.FETCH, request, version_max=lookups.BY_NAME_VERSION_MAX
                )
                found = answer.responses[0].partitions[0]
                if found.error_code:
                    raise ClientError(f"a fetch from {name} got the error {found.error_code}")
                return len(found.records or b"")

            for number in range(count):
                attempt = partial(fetch, number * end_offset // count)
                size_bytes += wait_until(attempt, what="records", timeout_s=TIMEOUT_S)
        return size_bytes

    def _move(self, topic: str, *, node_id: int) -> int:
        """Move the only replica to a node. Return the size of its log."""
        self._admin.reassign({(topic, 0): [node_id]})
        replica = self._cluster.nodes[node_id].directory / DATA_DIRECTORY / f"{topic}-0"
        return sum(path.stat().st_size for path in replica.glob("*.log"))


def read_costs(*, segment_bytes: int, batch_bytes: int, pause_s: float) -> Iterator[Measure]:
    with (
        running_cluster(3, settings=SETTINGS) as cluster,
        Admin(cluster.bootstrap_servers, timeout_s=TIMEOUT_S) as admin,
    ):
        costs = ReadCosts(cluster, admin, segment_bytes=segment_bytes, batch_bytes=batch_bytes)
        yield from costs.measure(pause_s=pause_s)


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/bench reads", description=__doc__)
    parser.add_argument(
        "--segment-mib",
        type=int,
        default=128,
        help="the size of a segment (default 128); the disk needs room for six",
    )
    parser.add_argument(
        "--batch-bytes", type=int, default=32_000, help="the size of a batch (default 32000)"
    )
    parser.add_argument(
        "--pause",
        type=float,
        default=65,
        help="seconds before the later fetches, in which cached checks expire (default 65)",
    )
    parser.add_argument("--json", action="store_true", help="print the samples as JSON")
    options = parser.parse_args()
    if not 1 <= options.segment_mib <= SEGMENT_MIB_MAX:
        parser.error(f"--segment-mib must be from 1 to {SEGMENT_MIB_MAX}")
    if not OVERHEAD_BYTES <= options.batch_bytes <= FETCH_BYTES:
        parser.error(f"--batch-bytes must be from {OVERHEAD_BYTES} to {FETCH_BYTES}")

    def measure(measures: list[Measure]) -> None:
        segment_bytes = options.segment_mib * MEBIBYTE
        measures.extend(
            read_costs(
                segment_bytes=segment_bytes,
                batch_bytes=options.batch_bytes,
                pause_s=max(0, options.pause),
            )
        )

    return measure_and_print("reads", measure, OSError, as_json=options.json)


if __name__ == "__main__":
    sys.exit(main())
