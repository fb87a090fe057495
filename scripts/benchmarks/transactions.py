"""Measure transactions.

The results are what they cost a producer, how fast they are committed, and how fast a coordinator
with many ids is ready.
"""

from __future__ import annotations

import statistics
import struct
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from typing import Any, Final

from clusters.local_cluster import LocalCluster, running_cluster, wait_until
from confluent_kafka import Producer

from benchmarks.client import RECORD_BYTES, SAMPLE_TIMEOUT_S, first_write, pipelined
from benchmarks.comparing import ROUND_S, Comparison, Kinds, in_turns, joined, repeated, warm
from benchmarks.measures import Measure
from benchmarks.shared import ONE_NODE, shared_clusters
from raftlog.base.protocol.messages import encode_request
from raftlog.clients.connection.wire import WireClient, check

TOPIC: Final = "transactions"
TRANSACTION_S: Final = 0.1
IDS: Final = 100_000
# The response to InitProducerId has its length, its header and the throttle time before the error
# code.
INIT_ERROR_AT: Final = 13

FIND_COORDINATOR = 10
INIT_PRODUCER_ID = 22
ADD_PARTITIONS = 24
END_TXN = 26
DESCRIBE_TRANSACTIONS = 65
TRANSACTION_KEY: Final = 1
CONCURRENT_TRANSACTIONS: Final = 51


def transactions(runs: int, kinds: Kinds) -> Comparison:
    """Three nodes: commit latency, and producers with and without transactions of 100 ms."""
    with shared_clusters(kinds, nodes=3) as clusters:
        for cluster in clusters:
            first_write(cluster, TOPIC, acks=-1)
        return joined(commits(runs, clusters), waiting(runs, clusters))


class Producers:
    """Three librdkafka producers of a cluster.

    The first never waits, the second waits for its acknowledgements every 100 ms, and the third
    commits every 100 ms.
    """

    def __init__(self, cluster: LocalCluster) -> None:
        settings = {
            "bootstrap.servers": cluster.bootstrap_servers,
            "enable.idempotence": True,
            "linger.ms": 5,
            "log_level": 2,
        }
        self._free = Producer(settings)
        self._flushing = Producer(settings)
        self._committing = Producer({**settings, "transactional.id": "waiting"})
        self._committing.init_transactions(SAMPLE_TIMEOUT_S)

    def run(self, seconds: float) -> list[tuple[int, float]]:
        """Let one after the other write for this long.

        Return the acknowledged records and the seconds of each.
        """
        ways = (self._write_and_wait, self._write_and_commit)
        return [self.write_freely(seconds), *(self._timed(way, seconds) for way in ways)]

    def write_freely(self, seconds: float) -> tuple[int, float]:
        """Let only the first producer write. Return its acknowledged records and the seconds."""
        return self._timed(lambda: write_for_a_while(self._free), seconds)

    def _timed(self, way: Callable[[], int], seconds: float) -> tuple[int, float]:
        count = 0
        started_s = time.monotonic()
        while time.monotonic() - started_s < seconds:
            count += way()
        self._free.flush(SAMPLE_TIMEOUT_S)
        return count, time.monotonic() - started_s

    def _write_and_wait(self) -> int:
        count = write_for_a_while(self._flushing)
        self._flushing.flush(SAMPLE_TIMEOUT_S)
        return count

    def _write_and_commit(self) -> int:
        self._committing.begin_transaction()
        count = write_for_a_while(self._committing)
        self._committing.commit_transaction(SAMPLE_TIMEOUT_S)
        return count


def write_for_a_while(producer: Producer) -> int:
    """Produce for TRANSACTION_S, and return the number of records."""
    value = b"v" * RECORD_BYTES
    count = 0
    end_s = time.monotonic() + TRANSACTION_S
    while time.monotonic() < end_s:
        try:
            for _ in range(100):
                producer.produce(TOPIC, value, partition=0)
                count += 1
        except BufferError:
            producer.poll(0.001)
    return count


def waiting(runs: int, clusters: Sequence[LocalCluster]) -> Comparison:
    """Compare the rates of the three producers."""
    rows = (
        Measure("one librdkafka producer, acks=all, three replicas", "records/s"),
        Measure("  that waits for its acknowledgements every 100 ms", "records/s"),
        Measure("one librdkafka producer, three replicas, transactions of 100 ms", "records/s"),
    )
    producers = {cluster: Producers(cluster) for cluster in clusters}
    warm(
        clusters,
        lambda cluster: sum(count for count, _ in producers[cluster].run(ROUND_S / len(rows))),
    )
    return in_turns(
        runs,
        clusters,
        lambda cluster: [count / seconds for count, seconds in producers[cluster].run(ROUND_S)],
        *rows,
    )


def commits(runs: int, clusters: Sequence[LocalCluster]) -> Comparison:
    """Compare how long the commit of an empty transaction takes."""
    answered = Measure("commit of an empty transaction, three nodes: to the answer", "ms")
    completed = Measure("  until the producer can begin the next one", "ms")
    warm(clusters, lambda cluster: [answer_ms for answer_ms, _ in commit_many(cluster)])
    return in_turns(
        runs,
        clusters,
        lambda cluster: list(map(statistics.median, zip(*commit_many(cluster), strict=True))),
        answered,
        completed,
    )


def commit_many(cluster: LocalCluster) -> list[tuple[float, float]]:
    """Commit transactions with a partition but no records for one round.

    Return the milliseconds to each answer and to the next begin.
    """

    def commit() -> None:
        check(
            client.request(
                END_TXN, {**producer, "transactional_id": "empty", "committed": True}, version_max=4
            ).error_code
        )

    def one() -> tuple[float, float]:
        started_s = time.monotonic()
        commit()
        answered_s = time.monotonic()
        add_partition(client, producer)
        return 1000 * (answered_s - started_s), 1000 * (time.monotonic() - started_s)

    with coordinator(cluster, "empty") as client:
        producer = wait_until(
            lambda: init_producer(client, "empty"), what="a producer id", timeout_s=SAMPLE_TIMEOUT_S
        )
        add_partition(client, producer)
        times = repeated(one)
        commit()
    return times


def many_ids(runs: int, kinds: Kinds) -> Comparison:
    """Measure the start of a node until its coordinator answers.

    The node has 100,000 transactional ids in one partition.
    """

    def create_missing(cluster: LocalCluster, missing: list[int]) -> bool:
        """Return True if no id is left.

        Apache Kafka refuses some while it waits for its next block of producer ids.
        """

        def frame_of(place: int) -> bytes:
            frame = encode_request(
                INIT_PRODUCER_ID,
                4,
                place,
                "bench",
                {"transactional_id": f"id-{missing[place]}", "transaction_timeout": 60_000},
            )
            return struct.pack(">i", len(frame)) + frame

        missing[:] = [
            missing[place]
            for place in pipelined(cluster.nodes[1], frame_of, len(missing), error_at=INIT_ERROR_AT)
        ]
        return not missing

    def fill(cluster: LocalCluster) -> LocalCluster:
        with coordinator(cluster, "id-0") as client:
            wait_until(
                lambda: init_producer(client, "id-0"),
                what="a producer id",
                timeout_s=SAMPLE_TIMEOUT_S,
            )
        missing = list(range(IDS))
        wait_until(
            lambda: create_missing(cluster, missing),
            what="all transactional ids",
            timeout_s=SAMPLE_TIMEOUT_S,
        )
        cluster.stop()
        return cluster

    def sample(cluster: LocalCluster) -> list[float]:
        started_s = time.monotonic()
        cluster.start()
        wait_until(
            lambda: describe(cluster, f"id-{IDS - 1}"),
            what="the coordinator",
            timeout_s=SAMPLE_TIMEOUT_S,
        )
        seconds = time.monotonic() - started_s
        cluster.stop()
        return [seconds]

    settings = {**ONE_NODE, "transaction.state.log.num.partitions": "1"}
    with ExitStack() as stack:
        clusters = [
            fill(stack.enter_context(running_cluster(1, kind, settings=settings))) for kind in kinds
        ]
        return in_turns(
            runs,
            clusters,
            sample,
            Measure(
                f"start with {IDS:,} transactional ids: to the coordinator's first answer",
                "s",
                "< 5 s",
            ),
        )


def describe(cluster: LocalCluster, transactional_id: str) -> bool:
    """Return True if the coordinator knows the id. Raises ClientError while it is loading."""
    with cluster.client() as client:
        answer = client.request(DESCRIBE_TRANSACTIONS, {"transactional_ids": [transactional_id]})
        check(answer.transaction_states[0].error_code)
        return True


def coordinator(cluster: LocalCluster, key: str, key_type: int = TRANSACTION_KEY) -> WireClient:
    """Connect to the coordinator of a transactional id, or of another type of key."""

    def find() -> int:
        with cluster.client() as client:
            answer = client.request(
                FIND_COORDINATOR,
                {"key_type": key_type, "coordinator_keys": [key]},
                version_min=4,
            )
            check(answer.coordinators[0].error_code)
            return int(answer.coordinators[0].node_id)

    return cluster.client(
        cluster.nodes[wait_until(find, what="a coordinator", timeout_s=SAMPLE_TIMEOUT_S)]
    )


def init_producer(client: WireClient, transactional_id: str) -> dict[str, int]:
    answer = client.request(
        INIT_PRODUCER_ID, {"transactional_id": transactional_id, "transaction_timeout": 60_000}
    )
    check(answer.error_code)
    return {"producer_id": answer.producer_id, "producer_epoch": answer.producer_epoch}


def add_partition(client: WireClient, producer: dict[str, int]) -> None:
    """Begin a transaction, as soon as the last one has ended completely."""
    own: dict[str, Any] = {
        "transactional_id": "empty",
        **producer,
        "topics": [{"name": TOPIC, "partitions": [0]}],
    }
    fields = {f"v3_and_below_{name}": value for name, value in own.items()}
    while True:
        answer = client.request(ADD_PARTITIONS, fields, version_max=3)
        code = answer.results_by_topic_v3_and_below[0].results_by_partition[0].partition_error_code
        if code != CONCURRENT_TRANSACTIONS:
            check(code)
            return
