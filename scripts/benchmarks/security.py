"""Measure TLS and logins.

The loads are a producer and a consumer over TLS, and 1,000 clients that log in at the same time.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Mapping
from concurrent.futures import Future, ProcessPoolExecutor, ThreadPoolExecutor
from multiprocessing import get_context
from typing import Final

from clusters.local_cluster import LocalCluster, cpu_s, wait_until
from confluent_kafka.admin import (
    AdminClient,
    ScramCredentialInfo,
    ScramMechanism,
    UserScramCredentialUpsertion,
)

from benchmarks.client import (
    RECORD_BYTES,
    SAMPLE_TIMEOUT_S,
    consume_records,
    first_write,
    produce_records,
    write,
)
from benchmarks.cluster import THROUGHPUT_RECORDS
from benchmarks.comparing import Comparison, Kinds, in_turns, joined, timed, warm
from benchmarks.measures import MEBIBYTE, Measure
from benchmarks.shared import pids_of, secure_servers, shared_clusters
from raftlog.clients.connection.login import ClientLogin
from raftlog.clients.connection.wire import WireClient
from raftlog.ops.local.files.node_files import AUTHORITY_FILE
from raftlog.ops.local.security.protection import MECHANISM

TOPIC: Final = "bulk"
USER: Final = "anna"
PASSWORD: Final = "secret"
LOGINS: Final = 1000
ROUND_LOGINS: Final = 200  # In one round of the warm-up.
PROCESSES: Final = 2  # Of the clients that log in.
# Theirs. In reality, they are on other machines, and the broker does not compete with them for the
# processor.
NICENESS: Final = 10
PAUSE_S: Final = 0.005  # Between two writes of the client that is already connected.


def prepare(cluster: LocalCluster) -> dict[str, str]:
    """Create the topic and the user on a shared node.

    Return librdkafka's settings for its listener with TLS and logins.
    """
    first_write(cluster, TOPIC, acks=1)
    admin = AdminClient({"bootstrap.servers": cluster.bootstrap_servers, "log_level": 2})
    change = UserScramCredentialUpsertion(
        USER, ScramCredentialInfo(ScramMechanism.SCRAM_SHA_512, 4096), PASSWORD.encode()
    )
    admin.alter_user_scram_credentials([change])[USER].result(SAMPLE_TIMEOUT_S)
    login = {"sasl.mechanism": MECHANISM, "sasl.username": USER, "sasl.password": PASSWORD}
    client = {
        "bootstrap.servers": secure_servers(cluster),
        "security.protocol": "SASL_SSL",
        "ssl.ca.location": str(cluster.directory / AUTHORITY_FILE),
        **login,
    }
    wait_until(lambda: log_in(client, 1), what="the first login", timeout_s=SAMPLE_TIMEOUT_S)
    return client


def tls(runs: int, kinds: Kinds) -> Comparison:
    """One librdkafka producer and one consumer over TLS: rate, and the broker's CPU time."""

    def compare(role: str, use: Callable[[Mapping[str, str], str, int], object]) -> Comparison:
        def load(cluster: LocalCluster) -> int:
            use(clients[cluster], TOPIC, THROUGHPUT_RECORDS)
            return THROUGHPUT_RECORDS

        def sample(cluster: LocalCluster) -> list[float]:
            work = timed(cluster, load)
            return [work.rate_per_s, work.cost_us / 1000 * MEBIBYTE / RECORD_BYTES]

        warm(clusters, load)
        rate = Measure(f"one librdkafka {role} over TLS, 100-byte records", "records/s")
        return in_turns(
            runs, clusters, sample, rate, Measure("  CPU time of the broker per MiB", "ms")
        )

    with shared_clusters(kinds) as clusters:
        clients = {cluster: prepare(cluster) for cluster in clusters}
        return joined(compare("producer", produce_records), compare("consumer", consume_records))


def logins(runs: int, kinds: Kinds) -> Comparison:
    """1,000 clients log in at the same time, with TLS and SCRAM.

    Another client writes one record after the other meanwhile.
    """

    def sample(cluster: LocalCluster, count: int = LOGINS) -> list[float]:
        (pid,) = pids_of(cluster)
        with cluster.client(cluster.nodes[1]) as writer:
            before_s = cpu_s(pid)
            started_s = time.monotonic()
            bursts = [
                pool.submit(log_in, clients[cluster], count // PROCESSES) for _ in range(PROCESSES)
            ]
            longest_s = 0.0
            while not all(map(Future.done, bursts)):
                sent_s = time.monotonic()
                write(writer, TOPIC, acks=1)
                longest_s = max(longest_s, time.monotonic() - sent_s)
                time.sleep(PAUSE_S)
        return [
            max(each.result() for each in bursts) - started_s,
            1000 * (cpu_s(pid) - before_s) / count,
            1000 * longest_s,
        ]

    def load(cluster: LocalCluster) -> int:
        sample(cluster, ROUND_LOGINS)
        return ROUND_LOGINS

    done = Measure(
        f"{LOGINS:,} clients log in at the same time (TLS, {MECHANISM}): all are served",
        "s",
        "< 10 s",
    )
    cost = Measure("  CPU time of the broker per login", "ms")
    delay = Measure("  longest wait of a connected client for an acknowledgement", "ms", "< 50 ms")
    pool = ProcessPoolExecutor(
        PROCESSES, get_context("spawn"), initializer=os.nice, initargs=(NICENESS,)
    )
    with pool, shared_clusters(kinds) as clusters:
        clients = {cluster: prepare(cluster) for cluster in clusters}
        warm(clusters, load)
        return in_turns(runs, clusters, sample, done, cost, delay)


def log_in(client: Mapping[str, str], count: int) -> float:
    """Let clients connect and log in, each in its own thread.

    Return the monotonic time when the last one was served.
    """
    login = ClientLogin(client)
    host, _, port = client["bootstrap.servers"].rpartition(":")
    with ThreadPoolExecutor(count) as pool:
        connected = list(
            pool.map(
                lambda _: WireClient(host, int(port), timeout_s=SAMPLE_TIMEOUT_S, login=login),
                range(count),
            )
        )
    ended_s = time.monotonic()
    for each in connected:
        each.close()
    return ended_s
