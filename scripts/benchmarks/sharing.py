"""Measure share groups.

The results are how fast workers finish records, and how long a record takes from the producer until
it is accepted.
"""

from __future__ import annotations

import selectors
import statistics
import struct
import threading
import time
import uuid
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any, Final

from clusters.local_cluster import LocalCluster, cpu_s, wait_until
from confluent_kafka import Producer, ShareConsumer

from benchmarks.client import BATCH_BYTES, RECORD_BYTES, SAMPLE_TIMEOUT_S, admin_of
from benchmarks.comparing import ROUND_S, Comparison, Kinds, in_turns, joined, timed, warm
from benchmarks.measures import Measure
from benchmarks.replication import SENT_AT
from benchmarks.requests import Client
from benchmarks.shared import pids_of, shared_clusters
from benchmarks.warming import JVM_LONG_S_MIN
from raftlog.base.ids import parse_uuid
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.messages import decode_response, encode_request
from raftlog.base.text.display import counted
from raftlog.clients.admin.queries.configs import Resource, alter_configs, parse_changes
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.session import Session

SHAPES: Final = ((10, 1), (100, 10))  # Workers and partitions.
BACKLOG: Final = 500_000  # Records that wait for the workers.
PACE_PER_S: Final = 500
PACED: Final = 2 * PACE_PER_S  # The records of one sample.
JOIN_S_MAX: Final = 60.0
VERSION: Final = 2
FETCH: Final = {
    # As Java's client.
    "max_wait": 500, "min_bytes": 1, "max_bytes": 50 * 2**20, "max_records": 500, "batch_size": 500,
    "share_acquire_mode": 0, "is_renew_ack": False, "forgotten_topics_data": [],
}  # fmt: skip
ACCEPT: Final = 1


class Fetches:
    """The requests of a worker that only accepts its records, with its next fetch.

    A worker costs far less CPU here than in any client library, so that the broker is the limit.
    """

    def __init__(self, group: str, topic_id: uuid.UUID, partitions: int) -> None:
        self._fields = {**FETCH, "group_id": group, "member_id": str(uuid.uuid4())}
        self._topic_id = topic_id
        self._partitions: Sequence[Mapping[str, Any]] = [
            {"partition_index": index, "acknowledgement_batches": []} for index in range(partitions)
        ]
        self._epoch = 0
        self.taken = 0  # The records of the last response.

    def next(self) -> bytes:
        topics = (
            [{"topic_id": self._topic_id, "partitions": self._partitions}]
            if self._partitions
            else []
        )
        fields = {**self._fields, "share_session_epoch": self._epoch, "topics": topics}
        frame = encode_request(ApiKey.SHARE_FETCH, VERSION, self._epoch, "worker", fields)
        self._epoch += 1
        return struct.pack(">i", len(frame)) + frame

    def check(self, response: bytes, number: int) -> None:
        """Raises ClientError if this is not the good response to the request with this number."""
        correlation_id, fields = decode_response(ApiKey.SHARE_FETCH, VERSION, response[4:])
        found = [one for topic in fields.responses for one in topic.partitions]
        codes = {
            fields.error_code,
            *(code for one in found for code in (one.error_code, one.acknowledge_error_code)),
        }
        if correlation_id != number or codes != {0}:
            raise ClientError(
                f"the response to fetch {number} has the correlation id {correlation_id} and the "
                f"error codes {codes}"
            )
        self.taken = sum(
            run.last_offset - run.first_offset + 1 for one in found for run in one.acquired_records
        )
        self._partitions = [
            {
                "partition_index": one.partition_index,
                "acknowledgement_batches": [
                    {
                        "first_offset": run.first_offset,
                        "last_offset": run.last_offset,
                        "acknowledge_types": [ACCEPT],
                    }
                    for run in one.acquired_records
                ],
            }
            for one in found
            if one.acquired_records
        ]


def finish(workers: Sequence[Client[Fetches]], count: int) -> float:
    """Let the workers accept this many records.

    Return the seconds until the last was taken. Raises ClientError.

    The time does not include the fetches that accept the last records, because these wait in vain
    for more.
    """
    began_s = ended_s = time.monotonic()
    with selectors.DefaultSelector() as selector:
        for worker in workers:
            selector.register(worker.socket, selectors.EVENT_READ, worker)
            worker.send(1)
        while selector.get_map():
            if time.monotonic() - began_s > SAMPLE_TIMEOUT_S:
                raise ClientError(
                    f"{count} records were not accepted within {SAMPLE_TIMEOUT_S:.0f} s"
                )
            for key, _ in selector.select(SAMPLE_TIMEOUT_S):
                if not key.data.receive():
                    continue
                if taken := key.data.requests.taken:
                    count = count - taken
                    ended_s = time.monotonic()
                if taken or count > 0:
                    key.data.send(1)
                else:
                    selector.unregister(key.fileobj)
    return ended_s - began_s


class Worker(threading.Thread):
    """A member of a share group that accepts all that it gets."""

    def __init__(self, servers: str, group: str, topic: str) -> None:
        super().__init__(daemon=True)
        self.times_ms: list[float] = []  # From the send time in each value.
        self.is_over = False
        self._consumer = ShareConsumer(
            {
                "bootstrap.servers": servers,
                "group.id": group,
                "share.acknowledgement.mode": "explicit",
                "log_level": 3,
            }
        )
        self._topic = topic

    def run(self) -> None:
        self._consumer.subscribe([self._topic])
        while not self.is_over:
            messages = list(self._consumer.poll(0.1))
            if not messages:
                continue
            for message in messages:
                self._consumer.acknowledge(message)
            self._consumer.commit_sync()
            now_s = time.monotonic()
            for message in messages:
                (sent_s,) = SENT_AT.unpack_from(message.value())
                self.times_ms.append(1000 * (now_s - sent_s))
        self._consumer.close()


def produce(
    servers: str,
    topic: str,
    *,
    partitions: int,
    count: int,
    rate_per_s: float = 0.0,
    batch_bytes: int = BATCH_BYTES,
) -> None:
    """Write records to all partitions in turn, as fast as possible if the rate is 0."""
    producer = Producer(
        {
            "bootstrap.servers": servers,
            "linger.ms": 0 if rate_per_s else 5,
            "batch.size": batch_bytes,  # A member gets whole batches.
            "queue.buffering.max.messages": 1_000_000,
            "log_level": 2,
        }
    )
    producer.list_topics(topic, timeout=SAMPLE_TIMEOUT_S)
    began_s = time.monotonic()
    for number in range(count):
        # A record's own timestamp has whole milliseconds, which is more than a delivery takes.
        value = SENT_AT.pack(time.monotonic()).ljust(RECORD_BYTES)
        producer.produce(topic, value, partition=number % partitions)
        while rate_per_s and (left_s := began_s + number / rate_per_s - time.monotonic()) > 0:
            producer.poll(left_s)  # Returns early when a record has arrived.
    if producer.flush(SAMPLE_TIMEOUT_S):
        raise ClientError("some records were not acknowledged")


class Queue:
    """A topic of a cluster, and a share group with the same name."""

    def __init__(self, cluster: LocalCluster, *, workers: int, partitions: int) -> None:
        self._cluster = cluster
        self._workers = workers
        self._partitions = partitions
        self.topic = f"jobs-{workers}"
        with admin_of(cluster) as admin:
            admin.create_topic(self.topic, partitions=partitions, replication_factor=1)
            self._topic_id = parse_uuid(admin.describe_topic(self.topic).topic_id or "")
        with Brokers(Session(cluster.bootstrap_servers)) as brokers:
            alter_configs(
                brokers,
                {
                    Resource("group", self.topic): parse_changes(
                        ["share.auto.offset.reset=earliest"]
                    )
                },
            )
        # Raw fetches work only after a member has joined.
        with working(cluster.bootstrap_servers, self.topic, 1) as team:
            self.paced(team, partitions)

    def backlog(self) -> list[float]:
        """Fill the topic, and let raw workers empty it.

        Return the records per second, and the broker's CPU time for each in µs.
        """
        seconds = 0.0

        def load(cluster: LocalCluster) -> int:
            nonlocal seconds
            clients = [
                Client(cluster.nodes[1], Fetches(self.topic, self._topic_id, self._partitions))
                for _ in range(self._workers)
            ]
            seconds = finish(clients, BACKLOG)
            for client in clients:
                client.socket.close()
            return BACKLOG

        produce(
            self._cluster.bootstrap_servers, self.topic, partitions=self._partitions, count=BACKLOG
        )
        cost_us = timed(self._cluster, load).cost_us
        return [BACKLOG / seconds, cost_us]

    def paced(self, team: Sequence[Worker], count: int) -> list[float]:
        """Write records steadily.

        Return the milliseconds until the team had accepted each. Raises ClientError.
        """
        for worker in team:
            worker.times_ms.clear()
        produce(
            self._cluster.bootstrap_servers,
            self.topic,
            partitions=self._partitions,
            count=count,
            rate_per_s=PACE_PER_S,
        )
        wait_until(
            lambda: sum(len(worker.times_ms) for worker in team) >= count,
            what="the records to be accepted",
            timeout_s=JOIN_S_MAX,
        )
        return [each for worker in team for each in worker.times_ms]


def sharing(runs: int, kinds: Kinds) -> Comparison:
    """Workers of a share group with a full topic, and then with one that gets records steadily.

    The latter are confluent-kafka's.
    """
    with shared_clusters(kinds) as clusters:
        return joined(
            *(
                one_shape(runs, clusters, workers=workers, partitions=partitions)
                for workers, partitions in SHAPES
            )
        )


def one_shape(
    runs: int, clusters: Sequence[LocalCluster], *, workers: int, partitions: int
) -> Comparison:
    what = f"share group: {workers} workers, {counted(partitions, 'partition')}"
    queues = {
        cluster: Queue(cluster, workers=workers, partitions=partitions) for cluster in clusters
    }

    def load(cluster: LocalCluster) -> int:
        queues[cluster].backlog()
        return BACKLOG

    def p99(cluster: LocalCluster) -> list[float]:
        (pid,) = pids_of(cluster)
        before_s = cpu_s(pid)
        times_ms = queues[cluster].paced(teams[cluster], PACED)
        cost_us = 1e6 * (cpu_s(pid) - before_s) / PACED
        return [statistics.quantiles(times_ms, n=100)[-1], cost_us]

    warm(clusters, load)
    rows = (
        Measure(f"{what}, records accepted", "/s"),
        Measure("  CPU of the broker per record", "µs"),
    )
    rates = in_turns(runs, list(queues.values()), Queue.backlog, *rows)
    with ExitStack() as stack:
        teams = {
            cluster: stack.enter_context(working(cluster.bootstrap_servers, queue.topic, workers))
            for cluster, queue in queues.items()
        }
        warm(
            clusters,
            lambda cluster: queues[cluster].paced(teams[cluster], int(ROUND_S * PACE_PER_S)),
            jvm_s_min=JVM_LONG_S_MIN,
        )
        return joined(
            rates,
            in_turns(
                runs,
                clusters,
                p99,
                Measure(f"{what}, {PACE_PER_S} records/s: p99 until accepted", "ms"),
                Measure("  CPU of the broker per record", "µs"),
            ),
        )


@contextmanager
def working(servers: str, topic: str, count: int) -> Iterator[list[Worker]]:
    """Run workers of confluent-kafka until the end of the block.

    The group is called like the topic.
    """
    team = [Worker(servers, topic, topic) for _ in range(count)]
    for worker in team:
        worker.start()
    try:
        yield team
    finally:
        for worker in team:
            worker.is_over = True
        for worker in team:
            worker.join()
